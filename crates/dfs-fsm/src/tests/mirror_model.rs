//! Mirrors a random history from one state to another, in tiny pages, with abandoned transfers and
//! failovers. After every step, the target shows exactly one of the source's snapshots.

use std::collections::BTreeMap;

use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Complete, Empty, SetSource, SetTarget, TakeSnapshot},
    log_subvolume,
};
use dfs_types::{
    ChunkId, ChunkRef, CredentialId, ErrorCode, FileKind, InodeId, SessionId, SnapshotId,
    SubvolumeId, Timestamp,
    credential::{AccessScope, Credential, Role},
    subvolume::Quota,
};
use proptest::prelude::*;
use prost::Message as _;

use super::{
    checkpoints::reopened,
    fixture::*,
    snapshot_model::{RawStep, SnapshotHistory, join, model_byte},
};
use crate::{ApplyResult, Command, MetaState, StreamLimits, Subvolume};

/// What both sides of a mirror agree on about a path.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PathCopy {
    kind: FileKind,
    ownership: [u32; 3],
    times: [Timestamp; 3],
    /// `None` in a hole.
    content: Vec<Option<[u8; 2]>>,
    /// The first path that has the same inode.
    first_link: Vec<u8>,
}

type PathCopies = BTreeMap<Vec<u8>, PathCopy>;

fn copy_paths(state: &MetaState, root: InodeId) -> PathCopies {
    let mut inodes = BTreeMap::new();
    let mut pending = vec![(Vec::new(), root)];
    while let Some((path, ino)) = pending.pop() {
        let entries = state
            .namespace()
            .readdir(ino, b"", 1000)
            .map(|page| page.entries);
        let entries = entries.unwrap_or_default().into_iter();
        pending.extend(entries.map(|entry| (join(&path, &entry.name), entry.attr.ino)));
        inodes.insert(path, ino);
    }
    let copy = |ino: InodeId| {
        let attr = state
            .namespace()
            .getattr(ino)
            .expect("the entry has an inode");
        let size = if attr.kind == FileKind::File {
            attr.size
        } else {
            0
        };
        let mut content = vec![None; size as usize];
        for extent in state.namespace().extents(ino, 0) {
            let sha256 = state.chunks().get(extent.chunk).expect("referenced").sha256;
            for index in 0..extent.length {
                content[extent.offset as usize + index as usize] =
                    Some(model_byte(&sha256, extent.chunk_offset + index));
            }
        }
        let (first_link, _) = inodes
            .iter()
            .find(|(_, other)| **other == ino)
            .expect("listed");
        PathCopy {
            kind: attr.kind,
            ownership: [attr.mode, attr.uid, attr.gid],
            times: [attr.atime, attr.mtime, attr.btime],
            content,
            first_link: first_link.clone(),
        }
    };
    inodes
        .iter()
        .map(|(path, ino)| (path.clone(), copy(*ino)))
        .collect()
}

/// A cluster whose directory `/y` is one side of the mirror.
struct Site {
    history: SnapshotHistory,
    root: InodeId,
    /// Has the role `mirror`. It also stands for the worker's session.
    session: SessionId,
}

impl Site {
    fn new() -> Self {
        let mut history = SnapshotHistory::new();
        let fixture = history.fixture_mut();
        let root = fixture.look(ROOT, "y").expect("the history has it").ino;
        fixture.must(Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            log_subvolume::Change::Create(root.0),
        )));
        let scope = AccessScope {
            path: "/y".parse().expect("a path"),
            ..AccessScope::default()
        };
        let credential = Credential {
            role: Role::Mirror,
            ..Credential::client(CredentialId([7; 16]), scope)
        };
        let session = fixture.session_of(&credential, 7);
        let mut site = Self {
            history,
            root,
            session,
        };
        site.finish_conversions();
        site
    }

    fn state(&self) -> &MetaState {
        self.history.state()
    }

    fn subvolume(&self) -> &Subvolume {
        self.state()
            .namespace()
            .subvolume_of(self.root)
            .expect("a mirror keeps it")
    }

    fn finish_conversions(&mut self) {
        let converting = |state: &MetaState| {
            Some(
                state
                    .namespace()
                    .subvolumes()
                    .iter()
                    .find(|found| found.is_converting())?
                    .id,
            )
        };
        while let Some(id) = converting(self.state()) {
            let fixture = self.history.fixture_mut();
            // A hard link across its boundary blocks a conversion.
            if fixture
                .apply(Command::Subvolume(v1::LogSubvolume::new(
                    id,
                    log_subvolume::Change::Convert(v1::LogEmpty {}),
                )))
                .is_err()
            {
                fixture.must(Command::Subvolume(v1::LogSubvolume::new(
                    id,
                    log_subvolume::Change::Remove(v1::LogEmpty {}),
                )));
            }
        }
    }

    fn change(&mut self, change: Change) {
        let subvolume = self.subvolume().id;
        self.history
            .fixture_mut()
            .must(Command::Mirror(v1::ChangeMirrorRequest {
                subvolume: subvolume.0,
                repository: String::new(),
                change: Some(change),
            }));
    }

    fn source(&self) -> v1::MirrorSource {
        let status = self.state().namespace().mirror_status(self.subvolume(), 0);
        status.and_then(|status| status.source).expect("a source")
    }

    fn target(&self) -> v1::GetMirrorTargetResponse {
        self.state()
            .namespace()
            .describe_mirror_target(self.root)
            .expect("a target")
    }

    fn become_source(&mut self) {
        self.change(Change::SetSource(SetSource {
            credentials: Some(v1::MirrorCredentials::default()),
            interval_s: 60,
            ..SetSource::default()
        }));
        self.change(Change::Claim(self.session.0));
    }

    fn become_target(&mut self, token: u64) {
        self.finish_conversions();
        let own = self.subvolume().id;
        let others = self
            .state()
            .namespace()
            .subvolumes()
            .iter()
            .map(|found| found.id);
        for id in others
            .filter(|id| *id > own)
            .collect::<Vec<SubvolumeId>>()
            .into_iter()
            .rev()
        {
            drop(
                self.history
                    .fixture_mut()
                    .apply(Command::Subvolume(v1::LogSubvolume::new(
                        id,
                        log_subvolume::Change::Remove(v1::LogEmpty {}),
                    ))),
            );
        }
        let settings = SetTarget {
            keep: 2,
            divergent_name: format!("diverged-{token}"),
            divergent_token: token,
            periodic: None,
        };
        self.change(Change::SetTarget(settings));
    }

    fn receive(&mut self, request: v1::Receive, chunks: Vec<ChunkRef>) -> ApplyResult {
        let op = receive(request, chunks);
        self.history.fixture_mut().run(self.session, op)
    }

    fn remove_quotas(&mut self) {
        let ids: Vec<_> = self
            .state()
            .namespace()
            .subvolumes()
            .iter()
            .map(|found| found.id)
            .collect();
        for id in ids {
            let quota = Quota::default();
            drop(
                self.history
                    .fixture_mut()
                    .apply(Command::Subvolume(v1::LogSubvolume::new(
                        id,
                        log_subvolume::Change::SetQuota(quota.into()),
                    ))),
            );
        }
    }
}

struct MirrorHistory {
    source: Site,
    target: Site,
    /// The content of every snapshot that a mirror has taken, by token.
    snapshots: BTreeMap<u64, PathCopies>,
    /// The last token or chunk number.
    counter: u64,
}

impl MirrorHistory {
    fn new() -> Self {
        let mut history = Self {
            source: Site::new(),
            target: Site::new(),
            snapshots: BTreeMap::new(),
            counter: 1,
        };
        history.source.become_source();
        history.prepare_target();
        history
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn prepare_target(&mut self) {
        let token = self.next_number();
        self.snapshots
            .insert(token, copy_paths(self.target.state(), self.target.root));
        self.target.become_target(token);
    }

    fn take_snapshot(&mut self) {
        self.record_arrival();
        self.source.finish_conversions();
        let token = self.next_number();
        self.snapshots
            .insert(token, copy_paths(self.source.state(), self.source.root));
        self.source.change(Change::TakeSnapshot(TakeSnapshot {
            session: self.source.session.0,
            name: format!("mirror-{token}"),
            token,
        }));
    }

    fn record_arrival(&mut self) {
        let pending = self.source.source().pending;
        let snapshot = self
            .source
            .state()
            .namespace()
            .subvolumes()
            .snapshot(SnapshotId(pending));
        if snapshot.is_some_and(|snapshot| snapshot.token == self.target.target().published_token) {
            self.source.change(Change::Complete(Complete {
                session: self.source.session.0,
                snapshot: pending,
                sent_bytes: 0,
            }));
        }
    }

    /// Returns the next request of the source, unless it has none or the target is busy.
    fn next_request(&mut self, limits: StreamLimits) -> Option<(v1::Receive, Vec<ChunkRef>)> {
        self.record_arrival();
        let described = self.target.target();
        let target = described.target.expect("a target");
        let source = self.source.state();
        let pending = source
            .namespace()
            .subvolumes()
            .snapshot(SnapshotId(self.source.source().pending));
        let pending = pending.filter(|_| !target.is_busy())?;
        let mut snapshots = source.namespace().snapshots(self.source.subvolume().id);
        let base = snapshots.rfind(|base| {
            self.snapshots.contains_key(&base.token) && described.tokens.contains(&base.token)
        });
        let mut request = v1::Receive {
            root: described.root,
            base_token: base.map_or(0, |base| base.token),
            snapshot: Some(v1::IncomingSnapshot {
                token: pending.token,
                name: pending.name.clone(),
                ..v1::IncomingSnapshot::default()
            }),
            ..v1::Receive::default()
        };
        let transfer = target
            .transfer
            .filter(|transfer| transfer.incoming() == request.snapshot.as_ref());
        let Some(transfer) = transfer else {
            return Some((request, Vec::new()));
        };
        let page = source.namespace().read_stream(
            base.map(|base| base.id),
            pending.id,
            &transfer.cursor,
            limits,
        );
        let mut page = page.expect("a valid cursor");
        for chunk in &mut page.chunks {
            chunk.id = ChunkId([0; ChunkId::LEN]);
            self.counter += 1;
            chunk.id.0[..8].copy_from_slice(&self.counter.to_be_bytes());
        }
        request.page = Some(page.message);
        request.previous_cursor = transfer.cursor;
        Some((request, page.chunks))
    }

    /// Takes one step of the transfer. Returns whether there was one.
    fn advance(&mut self, records: usize) -> bool {
        let limits = StreamLimits {
            records,
            data_bytes: 150,
        };
        if let Some((request, chunks)) = self.next_request(limits) {
            match self.target.receive(request, chunks) {
                Err(error) if error.code() == ErrorCode::QuotaExceeded => {
                    self.target.remove_quotas()
                }
                result => drop(result.expect("the stream is valid")),
            }
        } else if self
            .target
            .target()
            .target
            .is_some_and(|target| target.is_busy())
        {
            self.target.change(Change::Advance(Empty {}));
        } else {
            return false;
        }
        self.check_view();
        true
    }

    fn published(&self) -> &PathCopies {
        &self.snapshots[&self.target.target().published_token]
    }

    fn check_view(&self) {
        assert_eq!(
            &copy_paths(self.target.state(), self.target.root),
            self.published()
        );
    }

    /// Promotes the target. The former source becomes the target.
    fn fail_over(&mut self, writes: &[RawStep]) {
        // A promotion keeps a transfer whose last page has arrived.
        let transfer = self
            .target
            .target()
            .target
            .and_then(|target| target.transfer);
        let complete = transfer.filter(|transfer| transfer.is_complete);
        let published = match complete.as_ref().and_then(v1::MirrorTransfer::incoming) {
            Some(incoming) => self.snapshots[&incoming.token].clone(),
            None => self.published().clone(),
        };
        self.target.change(Change::Promote(Empty {}));
        while self
            .target
            .state()
            .namespace()
            .mirror_target(self.target.subvolume())
            .is_some()
        {
            self.target.change(Change::Advance(Empty {}));
        }
        assert_eq!(copy_paths(self.target.state(), self.target.root), published);
        self.target.become_source();
        for raw in writes {
            self.target.history.step(raw);
        }
        std::mem::swap(&mut self.source, &mut self.target);
        // The snapshots of a nested subvolume would prevent its removal.
        self.target.history.delete_snapshots();
        self.prepare_target();
    }

    fn step(&mut self, action: u8, steps: &[RawStep; 3]) {
        let [raw, ..] = steps;
        match action % 32 {
            0..14 => steps.iter().for_each(|raw| self.source.history.step(raw)),
            14..17 => self.target.history.step(raw),
            17..23 => {
                for _ in 0..raw[0] % 8 {
                    self.advance(usize::from(raw[1] % 4) + 1);
                }
            }
            23..26 => self.take_snapshot(),
            26..30 => self.sync(usize::from(raw[1] % 16) + 1),
            30 => self.target.history.fixture_mut().state = reopened(self.target.state()),
            _ => self.fail_over(steps),
        }
        self.check_view();
    }

    fn sync(&mut self, records: usize) {
        self.take_snapshot();
        while self.advance(records) {}
        assert_eq!(
            self.published(),
            &copy_paths(self.source.state(), self.source.root)
        );
    }
}

/// A mirror of the whole tree of a site, whose `/y` is a side of another mirror.
struct EnclosingMirror {
    /// Its source stands in for that site between two transfers.
    history: MirrorHistory,
}

impl EnclosingMirror {
    fn new(site: &mut Site) -> Self {
        let mut history = MirrorHistory::new();
        history.source.root = ROOT;
        let mut mirror = Self { history };
        mirror.with_source(site, |history| {
            let create =
                v1::LogSubvolume::new(SubvolumeId::NONE, log_subvolume::Change::Create(ROOT.0));
            history
                .source
                .history
                .fixture_mut()
                .must(Command::Subvolume(create));
            history.source.finish_conversions();
            history.source.become_source();
            history.sync(100);
        });
        mirror
    }

    fn with_source(&mut self, site: &mut Site, work: impl FnOnce(&mut MirrorHistory)) {
        std::mem::swap(&mut site.history, &mut self.history.source.history);
        work(&mut self.history);
        std::mem::swap(&mut site.history, &mut self.history.source.history);
    }

    fn sync(&mut self, site: &mut Site, records: usize) {
        self.with_source(site, |history| {
            let last = ROOT.in_snapshot(SnapshotId(history.source.source().base));
            assert_eq!(
                &copy_paths(history.source.state(), last),
                history.published()
            );
            history.sync(records);
        });
    }
}

#[test]
fn target_may_publish_a_snapshot_that_the_source_has_abandoned() {
    let mut history = MirrorHistory::new();
    history.sync(100);
    history.take_snapshot();
    history.advance(100);
    let limits = StreamLimits {
        records: 100,
        data_bytes: u64::MAX,
    };
    let (delayed, chunks) = history.next_request(limits).expect("a transfer has begun");
    assert!(delayed.page.as_ref().is_some_and(|page| page.is_last));

    history.take_snapshot();
    history
        .target
        .receive(delayed, chunks)
        .expect("the transfer is still current");
    while history.advance(100) {}
    assert_eq!(history.source.source().pending, 0);
    let snapshots = history
        .source
        .state()
        .namespace()
        .snapshots(history.source.subvolume().id);
    assert_eq!(snapshots.count(), 1);
}

/// Changes some bytes of a page. Returns `None` if the result cannot be decoded.
fn corrupt(page: &v1::StreamPage, changes: &[(usize, u8)]) -> Option<v1::StreamPage> {
    let mut bytes = page.encode_to_vec();
    for (position, value) in changes {
        let len = bytes.len();
        *bytes.get_mut(position % len.max(1))? = *value;
    }
    v1::StreamPage::decode(&bytes[..]).ok()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3, max_shrink_iters: 50, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "slow"]
    fn target_shows_a_snapshot_of_the_source(steps in prop::collection::vec(any::<(u8, [RawStep; 3])>(), 1..80)) {
        let mut history = MirrorHistory::new();
        for (action, steps) in &steps {
            history.step(*action, steps);
        }
        history.sync(3);
    }

    #[test]
    #[ignore = "slow"]
    fn snapshots_above_a_target_show_what_it_has_published(
        rounds in prop::collection::vec(any::<(u8, [[RawStep; 3]; 3])>(), 8),
    ) {
        let mut history = MirrorHistory::new();
        let mut enclosing = EnclosingMirror::new(&mut history.target);
        let mut is_target = true;
        for (action, steps) in &rounds {
            steps.iter().for_each(|steps| history.step(0, steps));
            history.target.history.step(&steps[0][1]);
            if action % 4 == 0 {
                history.fail_over(&steps[1]);
                is_target = !is_target;
            } else {
                history.take_snapshot();
                // Usually the transfer is left incomplete.
                for _ in 0..action / 16 {
                    history.advance(2);
                }
            }
            let site = if is_target { &mut history.target } else { &mut history.source };
            enclosing.sync(site, usize::from(steps[2][0][1] % 16) + 1);
        }
    }

    /// The fixture checks all invariants after every page, whether it was accepted or not.
    #[test]
    #[ignore = "slow"]
    fn corrupt_pages_damage_nothing_that_is_visible(
        before in prop::collection::vec(any::<RawStep>(), 30),
        after in prop::collection::vec(any::<RawStep>(), 30),
        corruptions in prop::collection::vec(prop::collection::vec((any::<usize>(), 0..12_u8), 1..4), 100),
    ) {
        let mut history = MirrorHistory::new();
        before.iter().for_each(|raw| history.source.history.step(raw));
        history.sync(100);
        after.iter().for_each(|raw| history.source.history.step(raw));
        history.take_snapshot();
        history.advance(1);
        let visible = copy_paths(history.target.state(), ROOT);
        let limits = StreamLimits { records: 100, data_bytes: u64::MAX };
        for changes in &corruptions {
            let (mut request, chunks) = history.next_request(limits).expect("a transfer has begun");
            let page = request.page.take().and_then(|page| corrupt(&page, changes));
            // The source reads a cursor that has passed through the target.
            let source = history.source.source();
            let cursor = page.as_ref().map(|page| page.cursor.clone()).unwrap_or_default();
            drop(history.source.state().namespace().read_stream(Some(SnapshotId(source.base)), SnapshotId(source.pending), &cursor, limits));
            request.page = page.map(|page| v1::StreamPage {
                cursor: request.previous_cursor.clone(),
                is_last: false,
                ..page
            });
            drop(history.target.receive(request, chunks));
        }
        prop_assert_eq!(copy_paths(history.target.state(), ROOT), visible);
        history.sync(100);
    }
}
