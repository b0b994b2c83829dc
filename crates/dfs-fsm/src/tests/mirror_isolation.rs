//! What one tenant puts into its directory does not stop or slow the mirror of an enclosing one.

use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Empty, SetTarget},
    log_subvolume,
    mutate_request::Op,
    stream_range::Content,
    stream_record::Kind,
};
use dfs_types::{
    Attr, ErrorCode, InodeId, SessionId, SnapshotId, SubvolumeId,
    acl::{ACCESS_ACL_XATTR, DEFAULT_ACL_XATTR},
    commit::{FileCommit, NewLink},
    credential::{Credential, Role},
    subvolume::{Expiry, SubvolumePolicy},
    xattr::VALUE_BYTES_MAX,
};

use super::{
    acls::{extended_acl, set_xattr},
    fixture::*,
};
use crate::{
    ApplyError, ApplyResult, Command, CommandBatch, CommandReply, MetaState, StreamLimits,
    StreamPage, command::MIRROR_ISOLATION_VERSION, limits::WorkLimits,
};

/// The limits with which the leader serves a stream.
const LIMITS: StreamLimits = StreamLimits {
    records: 4096,
    data_bytes: 8 << 20,
};
/// With the longest names, the path through this many directories exceeds the records of a page.
const DEPTH: usize = 4600;
/// No transfer of these tests needs more pages.
const PAGES_MAX: usize = 5;
/// The number of the chunk that the source cannot read.
const DAMAGED_CHUNK: u8 = 9;
/// More files than a target lists.
const DAMAGED_FILES: usize = 4200;

/// Turns the data of [`DAMAGED_CHUNK`] into lost ranges, as the sender does.
fn skip_damaged_data(page: &mut StreamPage) {
    for record in &mut page.message.records {
        if let Some(Kind::Range(range)) = &mut record.kind
            && let Some(Content::Data(data)) = range.content
            && page.chunks[data.chunk as usize].id == chunk_id(DAMAGED_CHUNK)
        {
            range.content = Some(Content::LostBytes(data.length));
        }
    }
}

/// A cluster that mirrors `/source` to `/target`. Unlike [`Fixture`], it does not check the
/// invariants after each command, which would take quadratic time for these trees.
struct MirrorFixture {
    state: MetaState,
    now_ns: i64,
    session: SessionId,
    seq: u64,
    source: InodeId,
    target: InodeId,
    /// The snapshot that the target has. Its token is `transfers`.
    base: Option<SnapshotId>,
    transfers: u64,
    /// See [`v1::Receive::allows_unlisted_files`].
    allows_unlisted_files: bool,
}

impl MirrorFixture {
    fn new() -> Self {
        let mut fixture = Fixture::new();
        *fixture.state.core_mut().limits_mut() = WorkLimits::default();
        fixture.must(Command::SetFeatureVersion(MIRROR_ISOLATION_VERSION));
        let client = fixture.session(1);
        let [source, target] = ["source", "target"].map(|name| {
            let root = fixture.mkdir(client, ROOT, name);
            let create = log_subvolume::Change::Create(root.0);
            let create = v1::LogSubvolume::new(SubvolumeId::NONE, create);
            fixture.must(Command::Subvolume(create));
            root
        });
        let administrator = Credential {
            role: Role::Admin,
            ..unrestricted()
        };
        let session = fixture.session_of(&administrator, 2);
        let mut mirror = Self {
            state: fixture.state,
            now_ns: fixture.now_ns,
            session,
            seq: 0,
            source,
            target,
            base: None,
            transfers: 0,
            allows_unlisted_files: true,
        };
        mirror.change_target(Change::SetTarget(SetTarget {
            keep: 1,
            ..SetTarget::default()
        }));
        mirror
    }

    fn apply(&mut self, command: Command) -> ApplyResult {
        self.now_ns += 10;
        let batch = CommandBatch {
            now_ns: self.now_ns,
            commands: vec![command],
        };
        self.state.apply(&batch).remove(0)
    }

    fn run(&mut self, op: Op) -> ApplyResult {
        self.seq += 1;
        flatten(self.apply(Command::Mutate(v1::MutateRequest {
            session_id: self.session.0,
            seq: self.seq,
            acked: self.seq - 1,
            op: Some(op),
        })))
    }

    fn create(&mut self, op: Op) -> InodeId {
        match self.run(op) {
            Ok(CommandReply::Mutated { attr, .. }) => attr.ino,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the commit that creates a file whose content is the chunk with the number `chunk`.
    fn new_file(&mut self, parent: InodeId, name: &str, chunk: u8) -> FileCommit {
        let reply = self.run(Op::LeaseInodes(v1::LeaseInodes { count: 1 }));
        let Ok(CommandReply::InodesLeased { first }) = reply else {
            panic!("{reply:?}");
        };
        appending(creating(first, parent, name), &[stored(chunk, &[1, 2, 3])])
    }

    fn create_file(&mut self, parent: InodeId, name: &str, chunk: u8) -> InodeId {
        let file = self.new_file(parent, name, chunk);
        self.create(commit(file))
    }

    /// Creates [`DEPTH`] directories inside each other, and returns the innermost one.
    fn create_deep_tree(&mut self) -> InodeId {
        // A new level at the bottom raises the heights of all others, so the tree grows at the top.
        let name = "d".repeat(255);
        let source = self.source;
        let innermost = self.create(mkdir(source, &name));
        for _ in 1..DEPTH {
            let top = self.create(mkdir(source, "new"));
            self.run(rename((source, &name), (top, &name))).unwrap();
            self.run(rename((source, "new"), (source, &name))).unwrap();
        }
        innermost
    }

    /// Creates a directory with [`DAMAGED_FILES`] files, whose names are their numbers in four
    /// digits.
    fn create_damaged_files(&mut self) -> InodeId {
        let dir = self.create(mkdir(self.source, "damaged"));
        for number in 0..DAMAGED_FILES {
            self.create_file(dir, &format!("{number:04}"), DAMAGED_CHUNK);
        }
        dir
    }

    fn subvolume(&self, root: InodeId) -> SubvolumeId {
        self.state.namespace().subvolume_of(root).unwrap().id
    }

    fn change_target(&mut self, change: Change) {
        let request = v1::ChangeMirrorRequest {
            subvolume: self.subvolume(self.target).0,
            repository: String::new(),
            change: Some(change),
        };
        self.apply(Command::Mirror(request)).unwrap();
    }

    fn describe_target(&self) -> v1::GetMirrorTargetResponse {
        let namespace = self.state.namespace();
        namespace.describe_mirror_target(self.target).unwrap()
    }

    /// Looks up a name in the top directory of the published snapshot.
    fn published(&self, name: &str) -> Option<Attr> {
        let namespace = self.state.namespace();
        namespace.lookup(self.target, name.as_bytes()).ok()
    }

    fn take_snapshot(&mut self) -> SnapshotId {
        let id = self.subvolume(self.source);
        let snapshot = v1::LogSnapshot {
            name: self.now_ns.to_string(),
            period: v1::SnapshotPeriod::Unspecified.into(),
            token: self.transfers + 1,
        };
        let create = v1::LogSubvolume::new(id, log_subvolume::Change::CreateSnapshot(snapshot));
        self.apply(Command::Subvolume(create)).unwrap();
        self.state.namespace().snapshots(id).next_back().unwrap().id
    }

    /// Sends a new snapshot, and returns the number of its pages.
    fn sync(&mut self) -> Result<usize, ApplyError> {
        let snapshot = self.take_snapshot();
        let mut request = v1::Receive {
            root: self.target.0,
            base_token: self.transfers,
            snapshot: Some(v1::IncomingSnapshot {
                token: self.transfers + 1,
                name: format!("mirror-{}", self.transfers),
                ..v1::IncomingSnapshot::default()
            }),
            allows_unlisted_files: self.allows_unlisted_files,
            ..v1::Receive::default()
        };
        self.run(receive(request.clone(), Vec::new()))?;
        for pages in 1..=PAGES_MAX {
            let namespace = self.state.namespace();
            let mut page =
                namespace.read_stream(self.base, snapshot, &request.previous_cursor, LIMITS)?;
            skip_damaged_data(&mut page);
            let cursor = page.message.cursor.clone();
            let is_last = page.message.is_last;
            request.page = Some(page.message);
            self.run(receive(request.clone(), page.chunks))?;
            request.previous_cursor = cursor;
            if is_last {
                // A large page leaves the refcounts of the files that it removes to later steps.
                while self.state.chunks().has_outdated_references() {
                    self.apply(Command::UpdateReferences(v1::LogEmpty {}))?;
                }
                while self.describe_target().target.unwrap().is_busy() {
                    self.change_target(Change::Advance(Empty {}));
                }
                self.base = Some(snapshot);
                self.transfers += 1;
                return Ok(pages);
            }
        }
        panic!("the stream has more than {PAGES_MAX} pages");
    }
}

#[test]
fn nested_directories_take_as_many_pages_as_adjacent_ones() {
    let mut mirror = MirrorFixture::new();
    for number in 0..DEPTH {
        mirror.create(mkdir(mirror.source, &format!("{number:0255}")));
    }
    let adjacent_pages = mirror.sync().unwrap();

    let innermost = mirror.create_deep_tree();
    assert_eq!(mirror.sync().unwrap(), adjacent_pages);

    for number in 0..100 {
        mirror.create_file(innermost, &number.to_string(), 1);
    }
    assert_eq!(mirror.sync().unwrap(), 1);
}

#[test]
fn path_with_a_side_branch_at_every_level_stays_within_the_work_budget() {
    let mut mirror = MirrorFixture::new();
    let source = mirror.source;
    mirror.create(mkdir(source, "a"));
    for _ in 0..1300 {
        let top = mirror.create(mkdir(source, "new"));
        mirror.create(mkdir(top, "b"));
        mirror.run(rename((source, "a"), (top, "a"))).unwrap();
        mirror.run(rename((source, "new"), (source, "a"))).unwrap();
    }
    mirror.sync().unwrap();
}

#[test]
fn deepest_tree_is_mirrored_and_keeps_its_limit_after_a_promotion() {
    const LIMIT: usize = 8;
    let mut mirror = MirrorFixture::new();
    mirror.state.core_mut().limits_mut().directory_depth = LIMIT;
    let innermost = (1..LIMIT).fold(mirror.source, |dir, _| mirror.create(mkdir(dir, "d")));
    let error = mirror.run(mkdir(innermost, "d")).unwrap_err();
    assert_eq!(error.code(), ErrorCode::NameTooLong);
    mirror.sync().unwrap();

    let target = mirror.target;
    mirror.change_target(Change::Promote(Empty {}));
    while mirror
        .state
        .namespace()
        .describe_mirror_target(target)
        .is_some()
    {
        mirror.change_target(Change::Advance(Empty {}));
    }
    let outer = mirror.create(mkdir(target, "outer"));
    let error = mirror.run(rename((target, "d"), (outer, "d"))).unwrap_err();
    assert_eq!(error.code(), ErrorCode::NameTooLong);
}

#[test]
fn links_of_a_file_whose_first_name_is_in_the_trash_take_linear_work() {
    const LINKS: u64 = 1000;
    let mut mirror = MirrorFixture::new();
    let dir = mirror.create(mkdir(mirror.source, "removed"));
    let file = mirror.create_file(dir, "first", 1);
    for number in 0..LINKS {
        let name = number.to_string();
        mirror.run(link(file, mirror.source, &name)).unwrap();
    }
    let removal = v1::RemoveTree {
        parent: mirror.source.0,
        name: "removed".into(),
    };
    mirror.run(Op::RemoveTree(removal)).unwrap();

    let snapshot = mirror.take_snapshot();
    let read = |state: &MetaState| state.namespace().read_stream(None, snapshot, b"", LIMITS);
    let page = mirror.state.read_metered(50 * LINKS, read);
    assert!(page.expect("within the budget").unwrap().message.is_last);
}

#[test]
fn target_accepts_an_inherited_acl_beyond_the_limit_of_extended_attributes() {
    let mut mirror = MirrorFixture::new();
    let default_acl = set_xattr(mirror.source, DEFAULT_ACL_XATTR, extended_acl(0o770));
    mirror.run(default_acl).unwrap();
    let mut file = mirror.new_file(mirror.source, "full", 1);
    let new = file.create.as_mut().unwrap();
    new.link = NewLink::Replacing { umask: 0 };
    new.xattrs = (0..4)
        .map(|number| {
            (
                format!("user.{number}").into_bytes(),
                vec![0; VALUE_BYTES_MAX],
            )
        })
        .collect();
    let original = mirror.create(commit(file));

    mirror.sync().unwrap();
    let copy = mirror.published("full").unwrap().ino;
    let namespace = mirror.state.namespace();
    let acl = namespace.getxattr(original, ACCESS_ACL_XATTR).unwrap();
    assert_eq!(namespace.getxattr(copy, ACCESS_ACL_XATTR), Ok(acl));
    assert_eq!(namespace.listxattr(copy), namespace.listxattr(original));
}

#[test]
fn damage_of_many_files_is_reported_and_does_not_stop_the_others() {
    let mut mirror = MirrorFixture::new();
    mirror.sync().unwrap();
    let complete = mirror.describe_target().target.unwrap().published;
    let dir = mirror.create_damaged_files();
    mirror.create_file(mirror.source, "other", 1);
    mirror.sync().unwrap();
    assert!(mirror.published("other").is_some());
    let target = mirror.describe_target().target.unwrap();
    assert_eq!(target.listed_files().count(), 4096);
    assert!(target.has_unlisted_files());

    // The last file is not listed, and alone keeps the target incomplete.
    let last = DAMAGED_FILES - 1;
    for number in 0..last {
        mirror.run(unlink(dir, &format!("{number:04}"))).unwrap();
    }
    mirror.sync().unwrap();
    let target = mirror.describe_target().target.unwrap();
    assert_eq!(target.listed_files().count(), 0);
    assert!(target.has_unlisted_files());
    assert_eq!(target.last_complete, complete);

    mirror.run(unlink(dir, &format!("{last:04}"))).unwrap();
    mirror.sync().unwrap();
    let target = mirror.describe_target().target.unwrap();
    assert!(target.incomplete_files.is_empty());
    assert_eq!(target.last_complete, 0);
}

#[test]
fn outage_of_many_files_leaves_the_last_snapshot() {
    let mut mirror = MirrorFixture::new();
    mirror.allows_unlisted_files = false;
    mirror.sync().unwrap();
    mirror.create_damaged_files();
    let error = mirror.sync().unwrap_err();
    assert_eq!(error.code(), ErrorCode::InvalidArgument);
    assert!(error.to_string().contains("too many files"), "{error}");
    assert_eq!(mirror.describe_target().published_token, 1);
}

#[test]
fn deep_incomplete_file_does_not_hide_the_path_of_another() {
    let mut mirror = MirrorFixture::new();
    let innermost = mirror.create_deep_tree();
    mirror.create_file(innermost, "deep", DAMAGED_CHUNK);
    mirror.create_file(mirror.source, "other", DAMAGED_CHUNK);
    // With consecutive tokens, each of the two files comes first once.
    for _ in 0..2 {
        mirror.sync().unwrap();
        assert_eq!(mirror.describe_target().incomplete_paths, ["other"]);
    }
}

#[test]
fn rename_during_a_transfer_does_not_move_an_exemption() {
    let mut mirror = MirrorFixture::new();
    let source = mirror.source;
    let exempt = mirror.create(mkdir(source, "exempt"));
    mirror.create(mkdir(source, "other"));
    let create = v1::LogSubvolume::new(SubvolumeId::NONE, log_subvolume::Change::Create(exempt.0));
    mirror.apply(Command::Subvolume(create)).unwrap();
    let policy = SubvolumePolicy {
        expiry: Some(Expiry::Never),
        ..SubvolumePolicy::default()
    };
    let change = log_subvolume::Change::SetPolicy(policy.into());
    let change = v1::LogSubvolume::new(mirror.subvolume(exempt), change);
    mirror.apply(Command::Subvolume(change)).unwrap();

    let snapshot = mirror.take_snapshot();
    mirror
        .run(rename((source, "exempt"), (source, "other")))
        .unwrap();
    let exemptions = mirror.state.namespace().expiry_exemptions(snapshot);
    assert_eq!(exemptions.unwrap().paths, ["exempt"]);
}
