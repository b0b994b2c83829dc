//! An in-memory cluster with a single directory, for unit tests.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use dfs_client::{
    ClusterClock, CreatedFile, DirEntry, DirPage, Error, LockRequest, NewFile, NewNode, RenameFlags,
    Seek, StatFs,
};
use dfs_common::{
    Attr, ErrorCode, FileId, FileKind, InodeId, Layout, SessionId, SetAttr, clock::boot_now_ns,
    lock::Lock,
};
use dfs_proto::convert::NodeAddress;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::backend::{Backend, Outcome, VersionReader, VersionWriter};

/// Clones share the same cluster, like several mounts.
#[derive(Clone, Default)]
pub(super) struct FakeCluster(Arc<Mutex<World>>);

#[derive(Default)]
struct World {
    next: u64,
    /// Inode number of the next file, if it was chosen.
    chosen: Option<InodeId>,
    clock_ns: i64,
    clock: Arc<ClusterClock>,
    nodes: HashMap<InodeId, Node>,
    names: BTreeMap<(InodeId, Vec<u8>), InodeId>,
    /// Number of changes of the directory.
    dir_changes: u32,
    /// Whether the leader does not tell the attributes of the directory with its changes.
    is_old: bool,
    /// How often attributes were requested.
    asked_attrs: usize,
    /// Removed files and replaced versions, which somebody may have open.
    old: Vec<Node>,
    log: Vec<&'static str>,
    /// Number of writers that are being opened, and the highest number so far.
    opening: (usize, usize),
    /// How often a published version was opened for reading.
    opened_readers: usize,
    fail_publish: Option<ErrorCode>,
    /// Whether the answers to saves are lost.
    loses_answers: bool,
    fail_getattr: Option<ErrorCode>,
    fail_open_writer: Option<ErrorCode>,
    /// Holds back the answer to the next publication.
    answer: Option<Arc<Notify>>,
    fail_locks: Option<ErrorCode>,
    fail_reads: Option<ErrorCode>,
    /// How many reads of published versions will still be answered; `None`: all.
    reads_left: Option<usize>,
    is_away: bool,
    session: u64,
    /// The session that the mounts believe to have.
    known_session: u64,
    /// The session in which an owner has taken its first lock on a file.
    locks: HashMap<(InodeId, u64), u64>,
}

#[derive(Clone)]
struct Node {
    attr: Attr,
    content: Arc<Vec<u8>>,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    is_listed: bool,
}

impl Node {
    fn read(&self, cluster: &FakeCluster, file_id: FileId) -> FakeReader {
        let size = self.content.len() as u64;
        let layout = Layout::Replicated {
            file_id,
            size,
            chunk_size: 1 << 22,
            chunks: Vec::new(),
        };
        FakeReader {
            cluster: cluster.clone(),
            attr: self.attr.clone(),
            layout,
            content: Arc::clone(&self.content),
        }
    }
}

impl World {
    /// The time of a change, which its answer tells. The cluster's clock is decades behind that of this machine.
    fn tick(&mut self) -> i64 {
        let asked_ns = boot_now_ns();
        self.clock_ns = i64::try_from(asked_ns)
            .expect("small")
            .max(self.clock_ns + 1);
        self.clock.observe(asked_ns, self.clock_ns);
        self.clock_ns
    }

    /// Attributes of the directory.
    fn dir(&self) -> Attr {
        let mtime_ns = self.dir_changes.into();
        let generation = self.dir_changes.into();
        Attr {
            atime_ns: 0,
            mtime_ns,
            ctime_ns: 0,
            generation,
            ino: InodeId::ROOT,
            ..Self::default().add(FileKind::Directory, 0o755, true)
        }
    }

    /// Notes a change of the directory; returns what its answer tells.
    fn change_dir(&mut self) -> Option<Attr> {
        self.dir_changes += 1;
        (!self.is_old).then(|| self.dir())
    }

    fn node(&mut self, ino: InodeId) -> Outcome<&mut Node> {
        self.nodes.get_mut(&ino).ok_or_else(|| not_found("inode"))
    }

    fn add(&mut self, kind: FileKind, mode: u32, is_listed: bool) -> Attr {
        self.next += 1;
        let now_ns = self.tick();
        let attr = Attr {
            ino: self.chosen.take().unwrap_or(InodeId(self.next + 100)),
            kind,
            mode,
            uid: 0,
            gid: 0,
            size: 0,
            nlink: 1,
            atime_ns: now_ns,
            mtime_ns: now_ns,
            ctime_ns: now_ns,
            rdev: 0,
            generation: 0,
            file_id: None,
        };
        let node = Node {
            attr: attr.clone(),
            content: Arc::default(),
            xattrs: BTreeMap::new(),
            is_listed,
        };
        self.nodes.insert(attr.ino, node);
        attr
    }
}

fn not_found(what: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("no such {what}"))
}

impl FakeCluster {
    /// Calls that writers have made since the last call of this function.
    pub(super) fn take_log(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.0.lock().log)
    }

    /// Published content of a file; `None` if there is none.
    pub(super) fn content(&self, name: &str) -> Option<Vec<u8>> {
        let world = self.0.lock();
        let ino = world
            .names
            .get(&(InodeId::ROOT, name.as_bytes().to_vec()))?;
        let node = &world.nodes[ino];
        node.is_listed.then(|| node.content.to_vec())
    }

    /// Chooses the inode number of the next file.
    pub(super) fn choose_number(&self, ino: InodeId) {
        self.0.lock().chosen = Some(ino);
    }

    /// The highest number of writers that were being opened at the same time.
    pub(super) fn opened_at_once(&self) -> usize {
        self.0.lock().opening.1
    }

    /// How often a published version was opened for reading.
    pub(super) fn opened_readers(&self) -> usize {
        self.0.lock().opened_readers
    }

    /// Makes all later publications fail; `None` ends that.
    pub(super) fn fail_publish(&self, code: Option<ErrorCode>) {
        self.0.lock().fail_publish = code;
    }

    /// Makes all later saves publish without an answer, or ends that.
    pub(super) fn lose_answers(&self, loses_answers: bool) {
        self.0.lock().loses_answers = loses_answers;
    }

    /// Holds back the answer to the next publication until the result is notified.
    pub(super) fn hold_answer(&self) -> Arc<Notify> {
        self.0.lock().answer.insert(Arc::default()).clone()
    }

    /// Makes all later requests for attributes fail; `None` ends that.
    pub(super) fn fail_getattr(&self, code: Option<ErrorCode>) {
        self.0.lock().fail_getattr = code;
    }

    /// Makes all later attempts to open a writer fail; `None` ends that.
    pub(super) fn fail_open_writer(&self, code: Option<ErrorCode>) {
        self.0.lock().fail_open_writer = code;
    }

    /// Makes all later reads of what is not published fail.
    pub(super) fn fail_reads(&self, code: ErrorCode) {
        self.0.lock().fail_reads = Some(code);
    }

    /// Makes the storage nodes answer only so many more reads.
    pub(super) fn answer_reads(&self, count: usize) {
        self.0.lock().reads_left = Some(count);
    }

    fn answers_read(&self) -> bool {
        let mut world = self.0.lock();
        let Some(left) = &mut world.reads_left else {
            return true;
        };
        let answers = *left > 0;
        *left = left.saturating_sub(1);
        answers
    }

    /// Makes all later requests for locks fail.
    pub(super) fn fail_locks(&self, code: ErrorCode) {
        self.0.lock().fail_locks = Some(code);
    }

    /// Makes the metadata nodes stop answering.
    pub(super) fn go_away(&self) {
        self.0.lock().is_away = true;
    }

    /// Waits until the metadata nodes answer, which is at once or never.
    async fn answer(&self) {
        if self.0.lock().is_away {
            std::future::pending::<()>().await;
        }
    }

    /// Ends the session of all writers.
    pub(super) fn end_session(&self) {
        self.end_session_in_sleep();
        self.hear();
    }

    /// Ends the session of all writers while the machine is suspended, so that no mount has heard of it yet.
    pub(super) fn end_session_in_sleep(&self) {
        self.0.lock().session += 1;
    }

    fn hear(&self) {
        let mut world = self.0.lock();
        world.known_session = world.session;
    }

    /// How often attributes were requested since the last call of this function.
    pub(super) fn take_asked(&self) -> usize {
        std::mem::take(&mut self.0.lock().asked_attrs)
    }

    /// Makes an older metadata node the leader, or ends that.
    pub(super) fn set_old(&self, is_old: bool) {
        self.0.lock().is_old = is_old;
    }

    /// Attributes of the directory as another mount sees them.
    pub(super) fn dir(&self) -> Attr {
        self.0.lock().dir()
    }

    /// Attributes as another mount sees them.
    pub(super) fn attr(&self, ino: InodeId) -> Attr {
        self.0.lock().nodes[&ino].attr.clone()
    }

    fn note(&self, call: &'static str) {
        self.0.lock().log.push(call);
    }
}

#[derive(Clone)]
pub(super) struct FakeReader {
    cluster: FakeCluster,
    attr: Attr,
    layout: Layout,
    content: Arc<Vec<u8>>,
}

fn slice(content: &[u8], offset: u64, len: usize) -> Vec<Bytes> {
    let start = usize::try_from(offset).expect("small").min(content.len());
    let end = (start + len).min(content.len());
    if start == end {
        Vec::new()
    } else {
        vec![Bytes::copy_from_slice(&content[start..end])]
    }
}

impl VersionReader for FakeReader {
    fn attr(&self) -> &Attr {
        &self.attr
    }
    fn layout(&self) -> &Layout {
        &self.layout
    }
    async fn read_at(&self, offset: u64, len: usize) -> Outcome<Vec<Bytes>> {
        if !self.cluster.answers_read() {
            std::future::pending::<()>().await;
        }
        Ok(slice(&self.content, offset, len))
    }
    fn seek(&self, offset: u64, what: Seek) -> Option<u64> {
        seek(self.content.len() as u64, offset, what)
    }
    fn apart(&self) -> Self {
        self.clone()
    }
}

/// The whole content counts as data.
fn seek(size: u64, offset: u64, what: Seek) -> Option<u64> {
    let found = if what == Seek::Data { offset } else { size };
    (offset < size).then_some(found)
}

pub(super) struct FakeWriter {
    cluster: FakeCluster,
    session: u64,
    ino: InodeId,
    state: Mutex<WriterState>,
}

struct WriterState {
    content: Vec<u8>,
    dirty: bool,
    attr: Attr,
    /// Whether the pending version has ended. The next write opens a new one.
    ended: bool,
    failure: Option<Error>,
    /// Versions published by saves whose answers were lost.
    unanswered: Vec<FileId>,
    /// What the last publication has told about the directory.
    dir: Option<Attr>,
}

impl WriterState {
    fn new(attr: Attr, content: Vec<u8>, dirty: bool) -> Self {
        Self {
            content,
            dirty,
            attr,
            ended: false,
            failure: None,
            unanswered: Vec::new(),
            dir: None,
        }
    }
}

impl FakeWriter {
    /// Makes the writer fail if its session has ended.
    fn check(&self) -> Outcome<()> {
        if self.has_ended() {
            self.spoil("the session has ended");
        }
        self.failure().map_or(Ok(()), Err)
    }

    fn commit(&self, set: SetAttr) -> Outcome<Attr> {
        let mut state = self.state.lock();
        let mut world = self.cluster.0.lock();
        let has_ended = (self.session != world.session).then_some(ErrorCode::SessionExpired);
        if let Some(code) = world.fail_publish.or(has_ended) {
            let error = Error::new(code, "made to fail");
            // The writer of an empty file whose name belongs to another one can still be used.
            state.failure = Some(error.clone()).filter(|_| code != ErrorCode::AlreadyExists);
            return Err(error);
        }
        let now = world.tick();
        // A removed file lives on while somebody writes it.
        let removed = || {
            world
                .old
                .iter()
                .rev()
                .find(|node| node.attr.ino == self.ino && !state.ended)
        };
        let is_removed = !world.nodes.contains_key(&self.ino);
        let mut node = world
            .nodes
            .get(&self.ino)
            .or_else(removed)
            .ok_or_else(|| not_found("inode"))?
            .clone();
        world.old.push(node.clone());
        node.content = Arc::new(state.content.clone());
        node.attr.size = state.content.len() as u64;
        node.attr.mtime_ns = now;
        super::apply(&mut node.attr, set, now);
        node.attr.file_id = Some(FileId::random());
        if !std::mem::replace(&mut node.is_listed, true) && !is_removed {
            state.dir = world.change_dir();
        }
        state.dirty = false;
        node.attr.nlink = if is_removed { 0 } else { node.attr.nlink };
        state.attr = node.attr.clone();
        if is_removed {
            world.old.push(node);
        } else {
            world.nodes.insert(self.ino, node);
        }
        Ok(state.attr.clone())
    }

    fn end(&self, how: &'static str) {
        if !std::mem::replace(&mut self.state.lock().ended, true) {
            self.cluster.note(how);
        }
    }
}

impl VersionWriter for FakeWriter {
    type Reader = FakeReader;

    async fn share_from(
        &self,
        from: &FakeReader,
        from_offset: u64,
        offset: u64,
        len: u64,
    ) -> Outcome<u64> {
        self.cluster.note("share");
        let whole = len - len % self.chunk_size();
        let bytes = slice(
            &from.content,
            from_offset,
            usize::try_from(whole).expect("small"),
        )
        .concat();
        self.write_at(offset, &bytes).await?;
        Ok(bytes.len() as u64)
    }
    async fn zero_range(&self, offset: u64, len: u64) -> Outcome<()> {
        let end = offset.saturating_add(len).min(self.size());
        self.write_at(
            offset,
            &vec![0; usize::try_from(end.saturating_sub(offset)).expect("small")],
        )
        .await
    }
    async fn seek(&self, offset: u64, what: Seek) -> Outcome<Option<u64>> {
        Ok(seek(self.size(), offset, what))
    }
    async fn write_at(&self, offset: u64, data: &[u8]) -> Outcome<()> {
        self.check()?;
        let mut state = self.state.lock();
        let start = usize::try_from(offset).expect("small");
        let end = usize::try_from(offset).expect("small") + data.len();
        if state.content.len() < end {
            state.content.resize(end, 0);
        }
        state.content[start..end].copy_from_slice(data);
        state.dirty = true;
        if std::mem::take(&mut state.ended) {
            self.cluster.note("reopen");
        }
        Ok(())
    }
    async fn append(&self, data: &[u8]) -> Outcome<()> {
        self.write_at(self.size(), data).await
    }
    async fn read_at(&self, offset: u64, len: usize) -> Outcome<Vec<Bytes>> {
        if let Some(code) = self.cluster.0.lock().fail_reads {
            return Err(Error::new(code, "made to fail"));
        }
        self.check()?;
        Ok(slice(&self.state.lock().content, offset, len))
    }
    async fn truncate(&self, size: u64) -> Outcome<()> {
        self.check()?;
        let mut state = self.state.lock();
        state
            .content
            .resize(usize::try_from(size).expect("small"), 0);
        state.dirty = true;
        Ok(())
    }
    fn size(&self) -> u64 {
        self.state.lock().content.len() as u64
    }
    fn chunk_size(&self) -> u64 {
        1 << 22
    }
    async fn attr(&self) -> Attr {
        self.state.lock().attr.clone()
    }
    fn take_dir(&self) -> Option<Attr> {
        self.state.lock().dir.take()
    }
    fn spoil(&self, why: &str) {
        self.state
            .lock()
            .failure
            .get_or_insert_with(|| Error::new(ErrorCode::Io, why));
    }
    fn is_dirty(&self) -> bool {
        self.state.lock().dirty
    }
    fn is_held(&self) -> bool {
        true
    }
    async fn hold(&self) -> Outcome<()> {
        Ok(())
    }
    fn has_ended(&self) -> bool {
        self.session != self.cluster.0.lock().known_session
    }
    fn may_have_ended(&self) -> bool {
        self.session != self.cluster.0.lock().session
    }
    async fn confirm(&self) {
        self.cluster.answer().await;
        self.cluster.hear();
    }
    fn failure(&self) -> Option<Error> {
        self.state.lock().failure.clone()
    }
    async fn publish(&self, set: SetAttr) -> Outcome<Attr> {
        self.cluster.note("publish");
        let outcome = self.commit(set);
        let answer = self.cluster.0.lock().answer.take();
        if let Some(answer) = answer {
            answer.notified().await;
        }
        outcome
    }
    async fn save(
        &self,
        _current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool + Send,
    ) -> Outcome<Option<Attr>> {
        let (failure, is_lost) = {
            let world = self.cluster.0.lock();
            (world.fail_publish, world.loses_answers)
        };
        if is_lost {
            let before = self.attr().await;
            let made = self.commit(set)?.file_id;
            let mut state = self.state.lock();
            state.attr = before;
            state.dirty = true;
            state.unanswered.extend(made);
            return Err(Error::new(ErrorCode::TimedOut, "no answer"));
        }
        match failure {
            Some(code) => Err(Error::new(code, "made to fail")),
            None if self.is_dirty() && is_wanted() => self.publish(set).await.map(Some),
            None => Ok(None),
        }
    }
    async fn save_last(&self, current: Option<FileId>, set: SetAttr) -> Outcome<Option<Attr>> {
        self.save(current, set, || true).await
    }
    fn may_have_saved(&self, version: FileId) -> bool {
        self.state.lock().unanswered.contains(&version)
    }
    async fn publish_and_finish(&self, set: SetAttr) -> Outcome<Attr> {
        self.cluster.note("publish_and_finish");
        let attr = self.commit(set)?;
        self.state.lock().ended = true;
        Ok(attr)
    }
    async fn finish(&self) {
        self.end("finish");
    }
    async fn abort(&self) {
        self.end("abort");
    }
}

impl Backend for FakeCluster {
    type Reader = FakeReader;
    type Writer = FakeWriter;
    type Pin = ();

    async fn open_version(&self, version: FileId, _last: Attr) -> Outcome<FakeReader> {
        let world = self.0.lock();
        let node = world
            .nodes
            .values()
            .chain(&world.old)
            .find(|node| node.attr.file_id == Some(version));
        Ok(node
            .ok_or_else(|| not_found("version"))?
            .read(self, version))
    }
    fn pin(&self, _version: FileId) {}
    fn clock(&self) -> Arc<ClusterClock> {
        Arc::clone(&self.0.lock().clock)
    }

    // Which locks exclude each other is tested in the metadata.
    async fn take_lock(
        &self,
        ino: InodeId,
        request: LockRequest,
        _wait: bool,
    ) -> Outcome<Option<Lock>> {
        let mut world = self.0.lock();
        if let Some(code) = world.fail_locks {
            return Err(Error::new(code, "made to fail"));
        }
        let session = world.session;
        world.locks.entry((ino, request.owner)).or_insert(session);
        Ok(None)
    }
    async fn test_lock(&self, _ino: InodeId, _request: LockRequest) -> Outcome<Option<Lock>> {
        Ok(None)
    }
    async fn give_up_lock(&self, ino: InodeId, request: LockRequest) {
        self.note("unlock");
        self.0.lock().locks.remove(&(ino, request.owner));
    }
    async fn take_back_lock(&self, _ino: InodeId, _request: LockRequest) {
        self.note("take back");
    }
    fn has_exclusive_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        self.0.lock().locks.contains_key(&(ino, request.owner))
    }
    fn has_lost_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        let world = self.0.lock();
        world
            .locks
            .get(&(ino, request.owner))
            .is_some_and(|session| *session != world.session)
    }

    async fn lookup_published(&self, parent: InodeId, name: &[u8]) -> Outcome<Option<Attr>> {
        Ok(self.lookup(parent, name).await.ok())
    }
    async fn lookup(&self, parent: InodeId, name: &[u8]) -> Outcome<Attr> {
        let world = self.0.lock();
        let ino = world
            .names
            .get(&(parent, name.to_vec()))
            .ok_or_else(|| not_found("name"))?;
        Ok(world.nodes[ino].attr.clone())
    }
    async fn getattr(&self, ino: InodeId) -> Outcome<Attr> {
        self.answer().await;
        self.0.lock().asked_attrs += 1;
        if let Some(code) = self.0.lock().fail_getattr {
            return Err(Error::new(code, "getattr"));
        }
        if ino == InodeId::ROOT {
            return Ok(self.0.lock().dir());
        }
        Ok(self.0.lock().node(ino)?.attr.clone())
    }
    async fn setattr(&self, ino: InodeId, change: SetAttr) -> Outcome<Attr> {
        let mut world = self.0.lock();
        let now_ns = world.tick();
        let attr = &mut world.node(ino)?.attr;
        attr.mode = change.mode.unwrap_or(attr.mode);
        attr.mtime_ns = change.mtime.map_or(attr.mtime_ns, |time| time.at(now_ns));
        Ok(attr.clone())
    }
    async fn readdir(
        &self,
        ino: InodeId,
        after: &[u8],
        limit: u32,
        with_attrs: bool,
    ) -> Outcome<DirPage> {
        // Small pages, so that tests cover several of them.
        let limit = (limit as usize).min(3);
        let world = self.0.lock();
        let mut entries: Vec<DirEntry> = world
            .names
            .iter()
            .filter(|((parent, name), ino)| {
                *parent == InodeId::ROOT && name.as_slice() > after && world.nodes[ino].is_listed
            })
            .map(|((_, name), ino)| {
                let attr = &world.nodes[ino].attr;
                DirEntry {
                    name: name.clone(),
                    ino: *ino,
                    kind: attr.kind,
                    attr: with_attrs.then(|| attr.clone()),
                }
            })
            .collect();
        let end = entries.len() <= limit;
        entries.truncate(limit);
        Ok(DirPage {
            entries,
            end,
            parent: ino,
        })
    }
    async fn readlink(&self, _ino: InodeId) -> Outcome<Vec<u8>> {
        Err(not_found("link"))
    }
    async fn getxattr(&self, ino: InodeId, name: &[u8]) -> Outcome<Vec<u8>> {
        let mut world = self.0.lock();
        world
            .node(ino)?
            .xattrs
            .get(name)
            .cloned()
            .ok_or_else(|| Error::new(ErrorCode::NoAttribute, "none"))
    }
    async fn listxattr(&self, ino: InodeId) -> Outcome<Vec<Vec<u8>>> {
        Ok(self.0.lock().node(ino)?.xattrs.keys().cloned().collect())
    }
    async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        _create: bool,
        _replace: bool,
    ) -> Outcome<()> {
        self.0
            .lock()
            .node(ino)?
            .xattrs
            .insert(name.to_vec(), value.to_vec());
        Ok(())
    }
    async fn removexattr(&self, ino: InodeId, name: &[u8]) -> Outcome<()> {
        self.0.lock().node(ino)?.xattrs.remove(name);
        Ok(())
    }
    async fn statfs(&self) -> Outcome<StatFs> {
        self.answer().await;
        Ok(StatFs {
            capacity_bytes: 1000,
            ..StatFs::default()
        })
    }
    async fn create(&self, parent: InodeId, name: &[u8], file: NewFile) -> Outcome<CreatedFile> {
        let mut world = self.0.lock();
        if let Some(ino) = world.names.get(&(parent, name.to_vec())) {
            if file.exclusive {
                return Err(Error::new(ErrorCode::AlreadyExists, "exists"));
            }
            let attr = world.nodes[ino].attr.clone();
            return Ok(CreatedFile {
                attr,
                file_id: None,
                existed: true,
                session: SessionId(1),
                dir: None,
            });
        }
        let attr = world.add(FileKind::File, file.mode, false);
        world.names.insert((parent, name.to_vec()), attr.ino);
        let dir = world.change_dir();
        Ok(CreatedFile {
            attr,
            file_id: Some(FileId::random()),
            existed: false,
            session: SessionId(1),
            dir,
        })
    }
    async fn mkdir(
        &self,
        parent: InodeId,
        name: &[u8],
        mode: u32,
        _uid: u32,
        _gid: u32,
    ) -> Outcome<Attr> {
        let mut world = self.0.lock();
        if world.names.contains_key(&(parent, name.to_vec())) {
            return Err(Error::new(ErrorCode::AlreadyExists, "exists"));
        }
        let attr = world.add(FileKind::Directory, mode, true);
        world.names.insert((parent, name.to_vec()), attr.ino);
        Ok(attr)
    }
    async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        _target: &[u8],
        _uid: u32,
        _gid: u32,
    ) -> Outcome<Attr> {
        let mut world = self.0.lock();
        let attr = world.add(FileKind::Symlink, 0o777, true);
        world.names.insert((parent, name.to_vec()), attr.ino);
        Ok(attr)
    }
    async fn mknod(&self, parent: InodeId, name: &[u8], node: NewNode) -> Outcome<Attr> {
        let mut world = self.0.lock();
        let attr = world.add(node.kind, node.mode, true);
        world.names.insert((parent, name.to_vec()), attr.ino);
        Ok(attr)
    }
    async fn link(&self, ino: InodeId, parent: InodeId, name: &[u8]) -> Outcome<Attr> {
        let mut world = self.0.lock();
        world.names.insert((parent, name.to_vec()), ino);
        Ok(world.node(ino)?.attr.clone())
    }
    async fn unlink(&self, parent: InodeId, name: &[u8]) -> Outcome<(Attr, Option<Attr>)> {
        let mut world = self.0.lock();
        let ino = world
            .names
            .remove(&(parent, name.to_vec()))
            .ok_or_else(|| not_found("name"))?;
        let node = world.nodes.remove(&ino).ok_or_else(|| not_found("inode"))?;
        let attr = Attr {
            nlink: 0,
            ..node.attr.clone()
        };
        world.old.push(node);
        Ok((attr, world.change_dir()))
    }
    async fn rmdir(&self, parent: InodeId, name: &[u8]) -> Outcome<()> {
        self.unlink(parent, name).await.map(drop)
    }
    async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        _flags: RenameFlags,
    ) -> Outcome<()> {
        let mut world = self.0.lock();
        let ino = world
            .names
            .remove(&(parent, name.to_vec()))
            .ok_or_else(|| not_found("name"))?;
        if let Some(replaced) = world.names.insert((new_parent, new_name.to_vec()), ino) {
            world.nodes.remove(&replaced);
        }
        Ok(())
    }
    async fn open_reader(&self, ino: InodeId) -> Outcome<FakeReader> {
        let mut world = self.0.lock();
        world.opened_readers += 1;
        let node = world.node(ino)?;
        let file_id = node.attr.file_id.ok_or_else(|| not_found("version"))?;
        Ok(node.read(self, file_id))
    }
    async fn open_new_writer(&self, created: &CreatedFile) -> Outcome<FakeWriter> {
        assert!(
            created.file_id.is_some(),
            "a new file has a pending version"
        );
        let state = WriterState::new(created.attr.clone(), Vec::new(), true);
        Ok(FakeWriter {
            cluster: self.clone(),
            session: self.0.lock().session,
            ino: created.attr.ino,
            state: Mutex::new(state),
        })
    }
    async fn open_writer(&self, ino: InodeId, truncate: bool) -> Outcome<FakeWriter> {
        self.note("open_writer");
        {
            let (now, most) = &mut self.0.lock().opening;
            *now += 1;
            *most = (*most).max(*now);
        }
        // Whoever else is ready goes first, as if this took its time.
        tokio::task::yield_now().await;
        let mut world = self.0.lock();
        world.opening.0 -= 1;
        if let Some(code) = world.fail_open_writer {
            return Err(Error::new(code, "made to fail"));
        }
        let node = world.node(ino)?;
        let content = if truncate {
            Vec::new()
        } else {
            node.content.to_vec()
        };
        let is_dirty = truncate || node.attr.file_id.is_none();
        let state = WriterState::new(node.attr.clone(), content, is_dirty);
        let session = world.session;
        drop(world);
        Ok(FakeWriter {
            cluster: self.clone(),
            session,
            ino,
            state: Mutex::new(state),
        })
    }
    async fn layout(&self, ino: InodeId) -> Outcome<(Attr, Layout, Vec<NodeAddress>)> {
        let reader = self.open_reader(ino).await?;
        Ok((reader.attr, reader.layout, Vec::new()))
    }
}
