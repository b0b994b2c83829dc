//! An in-memory cluster with a single directory, for unit tests.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use dfs_client::{
    ClusterClock, CreatedFile, DirEntry, DirPage, Error, LockRequest, MknodOptions, NewFile,
    RenameFlags, Seek, StatFs,
};
use dfs_common::{
    Attr, ErrorCode, FileId, FileKind, InodeId, Layout, SessionId, SetAttr, lock::Lock,
};
use dfs_daemon::clock::boot_now_ns;
use dfs_proto::convert::NodeAddress;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::backend::{Backend, ClientResult, VersionReader, VersionWriter};

/// Clones share the same cluster, like several mounts.
#[derive(Clone, Default)]
pub(super) struct FakeCluster(Arc<Mutex<FakeState>>);

#[derive(Default)]
struct FakeState {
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
    omits_dir_attrs: bool,
    /// How often attributes were requested.
    getattr_count: usize,
    /// Removed files and replaced versions, which somebody may have open.
    old: Vec<Node>,
    log: Vec<&'static str>,
    /// Number of writers that are being opened, and the highest number so far.
    opening: (usize, usize),
    /// How often a published version was opened for reading.
    opened_readers: usize,
    fail_commit: Option<ErrorCode>,
    /// Whether the answers to saves are lost.
    drops_responses: bool,
    fail_getattr: Option<ErrorCode>,
    fail_open_writer: Option<ErrorCode>,
    /// Holds back the answer to the next publication.
    delayed_response: Option<Arc<Notify>>,
    fail_locks: Option<ErrorCode>,
    fail_reads: Option<ErrorCode>,
    /// How many reads of published versions will still be answered; `None`: all.
    reads_left: Option<usize>,
    is_unreachable: bool,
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

impl FakeState {
    /// The time of a change, which its answer tells. The cluster's clock is decades behind that of
    /// this machine.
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
        (!self.omits_dir_attrs).then(|| self.dir())
    }

    fn node(&mut self, ino: InodeId) -> ClientResult<&mut Node> {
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
    Error::rejected(ErrorCode::NotFound, format!("find the {what}"))
}

impl FakeCluster {
    /// Calls that writers have made since the last call of this function.
    pub(super) fn take_log(&self) -> Vec<&'static str> {
        std::mem::take(&mut self.0.lock().log)
    }

    /// Published content of a file; `None` if there is none.
    pub(super) fn content(&self, name: &str) -> Option<Vec<u8>> {
        let cluster_state = self.0.lock();
        let ino = cluster_state
            .names
            .get(&(InodeId::ROOT, name.as_bytes().to_vec()))?;
        let node = &cluster_state.nodes[ino];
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
    pub(super) fn fail_commit(&self, code: Option<ErrorCode>) {
        self.0.lock().fail_commit = code;
    }

    /// Makes all later saves publish without an answer, or ends that.
    pub(super) fn drop_responses(&self, drops_responses: bool) {
        self.0.lock().drops_responses = drops_responses;
    }

    /// Holds back the answer to the next publication until the result is notified.
    pub(super) fn delay_response(&self) -> Arc<Notify> {
        self.0
            .lock()
            .delayed_response
            .insert(Arc::default())
            .clone()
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
    pub(super) fn limit_reads(&self, count: usize) {
        self.0.lock().reads_left = Some(count);
    }

    fn answers_read(&self) -> bool {
        let mut cluster_state = self.0.lock();
        let Some(left) = &mut cluster_state.reads_left else {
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
    pub(super) fn make_unreachable(&self) {
        self.0.lock().is_unreachable = true;
    }

    /// Waits until the metadata nodes answer, which is at once or never.
    async fn wait_if_unreachable(&self) {
        if self.0.lock().is_unreachable {
            std::future::pending::<()>().await;
        }
    }

    /// Ends the session of all writers.
    pub(super) fn end_session(&self) {
        self.end_session_unnoticed();
        self.learn_session();
    }

    /// Ends the session of all writers while the machine is suspended, so that no mount has heard
    /// of it yet.
    pub(super) fn end_session_unnoticed(&self) {
        self.0.lock().session += 1;
    }

    fn learn_session(&self) {
        let mut cluster_state = self.0.lock();
        cluster_state.known_session = cluster_state.session;
    }

    /// How often attributes were requested since the last call of this function.
    pub(super) fn take_getattr_count(&self) -> usize {
        std::mem::take(&mut self.0.lock().getattr_count)
    }

    /// Sets whether mutation responses omit the attributes of the directory.
    pub(super) fn omit_dir_attrs(&self, omits_dir_attrs: bool) {
        self.0.lock().omits_dir_attrs = omits_dir_attrs;
    }

    /// Attributes of the directory as another mount sees them.
    pub(super) fn dir(&self) -> Attr {
        self.0.lock().dir()
    }

    /// Attributes as another mount sees them.
    pub(super) fn attr(&self, ino: InodeId) -> Attr {
        self.0.lock().nodes[&ino].attr.clone()
    }

    fn record_call(&self, call: &'static str) {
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
    async fn read_at(&self, offset: u64, len: usize) -> ClientResult<Vec<Bytes>> {
        if !self.cluster.answers_read() {
            std::future::pending::<()>().await;
        }
        Ok(slice(&self.content, offset, len))
    }
    fn seek(&self, offset: u64, what: Seek) -> Option<u64> {
        seek(self.content.len() as u64, offset, what)
    }
    fn clone_cursor(&self) -> Self {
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
    unacknowledged: Vec<FileId>,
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
            unacknowledged: Vec::new(),
            dir: None,
        }
    }
}

impl FakeWriter {
    /// Makes the writer fail if its session has ended.
    fn check(&self) -> ClientResult<()> {
        if self.is_session_expired() {
            self.poison("the session has ended");
        }
        self.failure().map_or(Ok(()), Err)
    }

    fn apply_commit(&self, set: SetAttr) -> ClientResult<Attr> {
        let mut state = self.state.lock();
        let mut cluster_state = self.cluster.0.lock();
        let has_ended =
            (self.session != cluster_state.session).then_some(ErrorCode::SessionExpired);
        if let Some(code) = cluster_state.fail_commit.or(has_ended) {
            let error = Error::rejected(code, "pass the injected fault");
            // The writer of an empty file whose name belongs to another one can still be used.
            state.failure = Some(error.clone()).filter(|_| code != ErrorCode::AlreadyExists);
            return Err(error);
        }
        let now = cluster_state.tick();
        // A removed file lives on while somebody writes it.
        let removed = || {
            cluster_state
                .old
                .iter()
                .rev()
                .find(|node| node.attr.ino == self.ino && !state.ended)
        };
        let is_removed = !cluster_state.nodes.contains_key(&self.ino);
        let mut node = cluster_state
            .nodes
            .get(&self.ino)
            .or_else(removed)
            .ok_or_else(|| not_found("inode"))?
            .clone();
        cluster_state.old.push(node.clone());
        node.content = Arc::new(state.content.clone());
        node.attr.size = state.content.len() as u64;
        node.attr.mtime_ns = now;
        super::apply(&mut node.attr, set, now);
        node.attr.file_id = Some(FileId::random());
        if !std::mem::replace(&mut node.is_listed, true) && !is_removed {
            state.dir = cluster_state.change_dir();
        }
        state.dirty = false;
        node.attr.nlink = if is_removed { 0 } else { node.attr.nlink };
        state.attr = node.attr.clone();
        if is_removed {
            cluster_state.old.push(node);
        } else {
            cluster_state.nodes.insert(self.ino, node);
        }
        Ok(state.attr.clone())
    }

    fn end(&self, how: &'static str) {
        if !std::mem::replace(&mut self.state.lock().ended, true) {
            self.cluster.record_call(how);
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
    ) -> ClientResult<u64> {
        self.cluster.record_call("share");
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
    async fn zero_range(&self, offset: u64, len: u64) -> ClientResult<()> {
        let end = offset.saturating_add(len).min(self.size());
        self.write_at(
            offset,
            &vec![0; usize::try_from(end.saturating_sub(offset)).expect("small")],
        )
        .await
    }
    async fn seek(&self, offset: u64, what: Seek) -> ClientResult<Option<u64>> {
        Ok(seek(self.size(), offset, what))
    }
    async fn write_at(&self, offset: u64, data: &[u8]) -> ClientResult<()> {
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
            self.cluster.record_call("reopen");
        }
        Ok(())
    }
    async fn append(&self, data: &[u8]) -> ClientResult<()> {
        self.write_at(self.size(), data).await
    }
    async fn read_at(&self, offset: u64, len: usize) -> ClientResult<Vec<Bytes>> {
        if let Some(code) = self.cluster.0.lock().fail_reads {
            return Err(Error::rejected(code, "pass the injected fault"));
        }
        self.check()?;
        Ok(slice(&self.state.lock().content, offset, len))
    }
    async fn truncate(&self, size: u64) -> ClientResult<()> {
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
    fn poison(&self, why: &str) {
        self.state
            .lock()
            .failure
            .get_or_insert_with(|| Error::WriterPoisoned {
                reason: why.to_owned(),
            });
    }
    fn is_dirty(&self) -> bool {
        self.state.lock().dirty
    }
    fn has_lease(&self) -> bool {
        true
    }
    async fn acquire_lease(&self) -> ClientResult<()> {
        Ok(())
    }
    fn is_session_expired(&self) -> bool {
        self.session != self.cluster.0.lock().known_session
    }
    fn session_may_be_expired(&self) -> bool {
        self.session != self.cluster.0.lock().session
    }
    async fn verify_session(&self) {
        self.cluster.wait_if_unreachable().await;
        self.cluster.learn_session();
    }
    fn failure(&self) -> Option<Error> {
        self.state.lock().failure.clone()
    }
    async fn commit(&self, set: SetAttr) -> ClientResult<Attr> {
        self.cluster.record_call("publish");
        let outcome = self.apply_commit(set);
        let answer = self.cluster.0.lock().delayed_response.take();
        if let Some(answer) = answer {
            answer.notified().await;
        }
        outcome
    }
    async fn background_commit(
        &self,
        _current: Option<FileId>,
        set: SetAttr,
        is_wanted: impl Fn() -> bool + Send,
    ) -> ClientResult<Option<Attr>> {
        let (failure, is_lost) = {
            let cluster_state = self.cluster.0.lock();
            (cluster_state.fail_commit, cluster_state.drops_responses)
        };
        if is_lost {
            let before = self.attr().await;
            let made = self.apply_commit(set)?.file_id;
            let mut state = self.state.lock();
            state.attr = before;
            state.dirty = true;
            state.unacknowledged.extend(made);
            return Err(Error::rejected(ErrorCode::TimedOut, "reach the leader"));
        }
        match failure {
            Some(code) => Err(Error::rejected(code, "pass the injected fault")),
            None if self.is_dirty() && is_wanted() => self.commit(set).await.map(Some),
            None => Ok(None),
        }
    }
    async fn commit_before_takeover(
        &self,
        current: Option<FileId>,
        set: SetAttr,
    ) -> ClientResult<Option<Attr>> {
        self.background_commit(current, set, || true).await
    }
    fn may_have_committed(&self, version: FileId) -> bool {
        self.state.lock().unacknowledged.contains(&version)
    }
    async fn commit_and_finish(&self, set: SetAttr) -> ClientResult<Attr> {
        self.cluster.record_call("publish_and_finish");
        let attr = self.apply_commit(set)?;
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

    async fn open_version(&self, version: FileId, _last: Attr) -> ClientResult<FakeReader> {
        let cluster_state = self.0.lock();
        let node = cluster_state
            .nodes
            .values()
            .chain(&cluster_state.old)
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
    ) -> ClientResult<Option<Lock>> {
        let mut cluster_state = self.0.lock();
        if let Some(code) = cluster_state.fail_locks {
            return Err(Error::rejected(code, "pass the injected fault"));
        }
        let session = cluster_state.session;
        cluster_state
            .locks
            .entry((ino, request.owner))
            .or_insert(session);
        Ok(None)
    }
    async fn test_lock(&self, _ino: InodeId, _request: LockRequest) -> ClientResult<Option<Lock>> {
        Ok(None)
    }
    async fn unlock(&self, ino: InodeId, request: LockRequest) {
        self.record_call("unlock");
        self.0.lock().locks.remove(&(ino, request.owner));
    }
    async fn revoke_lock(&self, _ino: InodeId, _request: LockRequest) {
        self.record_call("take back");
    }
    fn has_exclusive_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        self.0.lock().locks.contains_key(&(ino, request.owner))
    }
    fn has_lost_lock(&self, ino: InodeId, request: LockRequest) -> bool {
        let cluster_state = self.0.lock();
        cluster_state
            .locks
            .get(&(ino, request.owner))
            .is_some_and(|session| *session != cluster_state.session)
    }

    async fn lookup_committed(&self, parent: InodeId, name: &[u8]) -> ClientResult<Option<Attr>> {
        Ok(self.lookup(parent, name).await.ok())
    }
    async fn lookup(&self, parent: InodeId, name: &[u8]) -> ClientResult<Attr> {
        let cluster_state = self.0.lock();
        let ino = cluster_state
            .names
            .get(&(parent, name.to_vec()))
            .ok_or_else(|| not_found("name"))?;
        Ok(cluster_state.nodes[ino].attr.clone())
    }
    async fn getattr(&self, ino: InodeId) -> ClientResult<Attr> {
        self.wait_if_unreachable().await;
        self.0.lock().getattr_count += 1;
        if let Some(code) = self.0.lock().fail_getattr {
            return Err(Error::rejected(code, "getattr"));
        }
        if ino == InodeId::ROOT {
            return Ok(self.0.lock().dir());
        }
        Ok(self.0.lock().node(ino)?.attr.clone())
    }
    async fn setattr(&self, ino: InodeId, change: SetAttr) -> ClientResult<Attr> {
        let mut cluster_state = self.0.lock();
        let now_ns = cluster_state.tick();
        let attr = &mut cluster_state.node(ino)?.attr;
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
    ) -> ClientResult<DirPage> {
        // Small pages, so that tests cover several of them.
        let limit = (limit as usize).min(3);
        let cluster_state = self.0.lock();
        let mut entries: Vec<DirEntry> = cluster_state
            .names
            .iter()
            .filter(|((parent, name), ino)| {
                *parent == InodeId::ROOT
                    && name.as_slice() > after
                    && cluster_state.nodes[ino].is_listed
            })
            .map(|((_, name), ino)| {
                let attr = &cluster_state.nodes[ino].attr;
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
    async fn readlink(&self, _ino: InodeId) -> ClientResult<Vec<u8>> {
        Err(not_found("link"))
    }
    async fn getxattr(&self, ino: InodeId, name: &[u8]) -> ClientResult<Vec<u8>> {
        let mut cluster_state = self.0.lock();
        cluster_state
            .node(ino)?
            .xattrs
            .get(name)
            .cloned()
            .ok_or_else(|| Error::rejected(ErrorCode::NoAttribute, "get the attribute"))
    }
    async fn listxattr(&self, ino: InodeId) -> ClientResult<Vec<Vec<u8>>> {
        Ok(self.0.lock().node(ino)?.xattrs.keys().cloned().collect())
    }
    async fn setxattr(
        &self,
        ino: InodeId,
        name: &[u8],
        value: &[u8],
        _create: bool,
        _replace: bool,
    ) -> ClientResult<()> {
        self.0
            .lock()
            .node(ino)?
            .xattrs
            .insert(name.to_vec(), value.to_vec());
        Ok(())
    }
    async fn removexattr(&self, ino: InodeId, name: &[u8]) -> ClientResult<()> {
        self.0.lock().node(ino)?.xattrs.remove(name);
        Ok(())
    }
    async fn statfs(&self) -> ClientResult<StatFs> {
        self.wait_if_unreachable().await;
        Ok(StatFs {
            capacity_bytes: 1000,
            ..StatFs::default()
        })
    }
    async fn create(
        &self,
        parent: InodeId,
        name: &[u8],
        file: NewFile,
    ) -> ClientResult<CreatedFile> {
        let mut cluster_state = self.0.lock();
        if let Some(ino) = cluster_state.names.get(&(parent, name.to_vec())) {
            if file.exclusive {
                return Err(Error::rejected(
                    ErrorCode::AlreadyExists,
                    "create the entry",
                ));
            }
            let attr = cluster_state.nodes[ino].attr.clone();
            return Ok(CreatedFile {
                attr,
                file_id: None,
                existed: true,
                session: SessionId(1),
                dir: None,
            });
        }
        let attr = cluster_state.add(FileKind::File, file.mode, false);
        cluster_state
            .names
            .insert((parent, name.to_vec()), attr.ino);
        let dir = cluster_state.change_dir();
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
    ) -> ClientResult<Attr> {
        let mut cluster_state = self.0.lock();
        if cluster_state.names.contains_key(&(parent, name.to_vec())) {
            return Err(Error::rejected(
                ErrorCode::AlreadyExists,
                "create the entry",
            ));
        }
        let attr = cluster_state.add(FileKind::Directory, mode, true);
        cluster_state
            .names
            .insert((parent, name.to_vec()), attr.ino);
        Ok(attr)
    }
    async fn symlink(
        &self,
        parent: InodeId,
        name: &[u8],
        _target: &[u8],
        _uid: u32,
        _gid: u32,
    ) -> ClientResult<Attr> {
        let mut cluster_state = self.0.lock();
        let attr = cluster_state.add(FileKind::Symlink, 0o777, true);
        cluster_state
            .names
            .insert((parent, name.to_vec()), attr.ino);
        Ok(attr)
    }
    async fn mknod(&self, parent: InodeId, name: &[u8], node: MknodOptions) -> ClientResult<Attr> {
        let mut cluster_state = self.0.lock();
        let attr = cluster_state.add(node.kind, node.mode, true);
        cluster_state
            .names
            .insert((parent, name.to_vec()), attr.ino);
        Ok(attr)
    }
    async fn link(&self, ino: InodeId, parent: InodeId, name: &[u8]) -> ClientResult<Attr> {
        let mut cluster_state = self.0.lock();
        cluster_state.names.insert((parent, name.to_vec()), ino);
        Ok(cluster_state.node(ino)?.attr.clone())
    }
    async fn unlink(&self, parent: InodeId, name: &[u8]) -> ClientResult<(Attr, Option<Attr>)> {
        let mut cluster_state = self.0.lock();
        let ino = cluster_state
            .names
            .remove(&(parent, name.to_vec()))
            .ok_or_else(|| not_found("name"))?;
        let node = cluster_state
            .nodes
            .remove(&ino)
            .ok_or_else(|| not_found("inode"))?;
        let attr = Attr {
            nlink: 0,
            ..node.attr.clone()
        };
        cluster_state.old.push(node);
        Ok((attr, cluster_state.change_dir()))
    }
    async fn rmdir(&self, parent: InodeId, name: &[u8]) -> ClientResult<()> {
        self.unlink(parent, name).await.map(drop)
    }
    async fn rename(
        &self,
        parent: InodeId,
        name: &[u8],
        new_parent: InodeId,
        new_name: &[u8],
        _flags: RenameFlags,
    ) -> ClientResult<()> {
        let mut cluster_state = self.0.lock();
        let ino = cluster_state
            .names
            .remove(&(parent, name.to_vec()))
            .ok_or_else(|| not_found("name"))?;
        if let Some(replaced) = cluster_state
            .names
            .insert((new_parent, new_name.to_vec()), ino)
        {
            cluster_state.nodes.remove(&replaced);
        }
        Ok(())
    }
    async fn open_reader(&self, ino: InodeId) -> ClientResult<FakeReader> {
        let mut cluster_state = self.0.lock();
        cluster_state.opened_readers += 1;
        let node = cluster_state.node(ino)?;
        let file_id = node.attr.file_id.ok_or_else(|| not_found("version"))?;
        Ok(node.read(self, file_id))
    }
    async fn open_new_writer(&self, created: &CreatedFile) -> ClientResult<FakeWriter> {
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
    async fn open_writer(&self, ino: InodeId, truncate: bool) -> ClientResult<FakeWriter> {
        self.record_call("open_writer");
        {
            let (now, most) = &mut self.0.lock().opening;
            *now += 1;
            *most = (*most).max(*now);
        }
        // Whoever else is ready goes first, as if this took its time.
        tokio::task::yield_now().await;
        let mut cluster_state = self.0.lock();
        cluster_state.opening.0 -= 1;
        if let Some(code) = cluster_state.fail_open_writer {
            return Err(Error::rejected(code, "pass the injected fault"));
        }
        let node = cluster_state.node(ino)?;
        let content = if truncate {
            Vec::new()
        } else {
            node.content.to_vec()
        };
        let is_dirty = truncate || node.attr.file_id.is_none();
        let state = WriterState::new(node.attr.clone(), content, is_dirty);
        let session = cluster_state.session;
        drop(cluster_state);
        Ok(FakeWriter {
            cluster: self.clone(),
            session,
            ino,
            state: Mutex::new(state),
        })
    }
    async fn layout(&self, ino: InodeId) -> ClientResult<(Attr, Layout, Vec<NodeAddress>)> {
        let reader = self.open_reader(ino).await?;
        Ok((reader.attr, reader.layout, Vec::new()))
    }
}
