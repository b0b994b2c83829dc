//! Which of the files and directories that the leader nominates for expiry are removed.

use std::num::NonZeroU32;

use dfs_proto::{
    convert::set_attr_to_wire,
    v1::{
        self,
        change_mirror_request::{self, Empty, SetTarget},
        log_subvolume::Change,
        mutate_request::Op,
    },
};
use dfs_types::{
    InodeId, SessionId, SetAttr, SetTime, SubvolumeId, Timestamp,
    acl::{DEFAULT_ACL_XATTR, PosixAcl},
    commit::FileCommit,
    subvolume::{Expiry, SubvolumePolicy},
};

use super::{checkpoints::reopened, fixture::*};
use crate::{
    ApplyError, Command, CommandReply, LIFECYCLE_VERSION, LinkState, RestoreInfo, TrashReason,
    command::{CONSERVATIVE_EXPIRY_VERSION, EXPIRY_FAILOVER_VERSION, TRASH_REASONS_VERSION},
};

const SECOND_NS: i64 = 1_000_000_000;
/// The age at which files expire, in seconds.
const AGE_S: i64 = 100;
const YEAR_S: i64 = 365 * 24 * 3600;

fn after_age() -> Option<Expiry> {
    NonZeroU32::new(AGE_S as u32).map(Expiry::After)
}

fn command(files: &[v1::LogDentry], directories: &[v1::LogDentry]) -> Command {
    Command::ExpireFiles(v1::LogExpiry {
        files: files.to_vec(),
        directories: directories.to_vec(),
    })
}

/// A cluster with a trash, and the subvolume `/scratch` whose files expire.
struct ScratchFixture {
    fixture: Fixture,
    session: SessionId,
    root: InodeId,
    id: SubvolumeId,
}

impl ScratchFixture {
    fn new() -> Self {
        Self::at_version(CONSERVATIVE_EXPIRY_VERSION)
    }

    fn at_version(feature_version: u32) -> Self {
        let mut fixture = Fixture::new();
        fixture.must(Command::SetFeatureVersion(feature_version));
        fixture.must(Command::SetTrashRetentionNs(3600 * SECOND_NS));
        let mut scratch = Self {
            session: fixture.session(1),
            fixture,
            root: ROOT,
            id: SubvolumeId::NONE,
        };
        (scratch.root, scratch.id) = scratch.nest("scratch");
        scratch.set_expiry(scratch.id, after_age());
        scratch
    }

    fn change(&mut self, id: SubvolumeId, change: Change) -> CommandReply {
        let command = Command::Subvolume(v1::LogSubvolume::new(id, change));
        self.fixture.must(command)
    }

    /// Creates an empty subvolume in `self.root`.
    fn nest(&mut self, name: &str) -> (InodeId, SubvolumeId) {
        let root = self.mkdir(self.root, name);
        match self.change(SubvolumeId::NONE, Change::Create(root.0)) {
            CommandReply::Subvolume { id } => (root, id),
            other => panic!("{other:?}"),
        }
    }

    fn set_expiry(&mut self, id: SubvolumeId, expiry: Option<Expiry>) {
        let policy = SubvolumePolicy {
            expiry,
            ..SubvolumePolicy::default()
        };
        self.change(id, Change::SetPolicy(policy.into()));
    }

    fn ok(&mut self, op: Op) {
        self.fixture.ok(self.session, op);
    }

    fn mkdir(&mut self, parent: InodeId, name: &str) -> InodeId {
        self.fixture.mkdir(self.session, parent, name)
    }

    fn set_attr(&mut self, ino: InodeId, edit: impl FnOnce(&mut SetAttr)) {
        let mut attrs = SetAttr::default();
        edit(&mut attrs);
        self.ok(Op::SetAttr(set_attr_to_wire(ino, &attrs)));
    }

    fn set_xattr(&mut self, ino: InodeId, name: &[u8], value: &[u8]) {
        self.ok(Op::SetXattr(v1::SetXattr {
            ino: ino.0,
            name: name.to_vec().into(),
            value: value.to_vec().into(),
            create: false,
            replace: false,
        }));
    }

    /// Nominates all entries of `parent` as directories, and returns the names that remain.
    fn expire_directories_in(&mut self, parent: InodeId) -> Vec<String> {
        let names = self.fixture.names(parent);
        let entries = Vec::from_iter(names.iter().map(|name| self.entry(parent, name)));
        self.expire(&[], &entries);
        self.fixture.names(parent)
    }

    fn publish(&mut self, parent: InodeId, name: &str, chunks: &[u8]) -> v1::LogDentry {
        self.fixture.publish(self.session, parent, name, chunks);
        self.entry(parent, name)
    }

    /// Describes a name as the leader would see it now.
    fn entry(&self, parent: InodeId, name: &str) -> v1::LogDentry {
        v1::LogDentry {
            parent: parent.0,
            name: name.to_owned().into(),
            ino: self.fixture.look(parent, name).expect("exists").ino.0,
        }
    }

    /// Lets time pass, as in a cluster whose leader keeps writing to the log.
    fn wait(&mut self, seconds: i64) {
        self.fixture.now_ns += seconds * SECOND_NS;
    }

    fn jump(&mut self, seconds: i64) {
        let from_ns = self.fixture.now_ns;
        self.wait(seconds);
        let to_ns = self.fixture.now_ns;
        self.fixture.state.advance_clock(from_ns, to_ns);
    }

    /// Returns the number of files that have expired.
    fn expire(&mut self, files: &[v1::LogDentry], directories: &[v1::LogDentry]) -> u64 {
        match self.fixture.must(command(files, directories)) {
            CommandReply::FilesExpired { files, .. } => files,
            other => panic!("{other:?}"),
        }
    }

    fn names(&self) -> Vec<String> {
        self.fixture.names(self.root)
    }

    fn link_state(&self, entry: &v1::LogDentry) -> Option<LinkState> {
        let namespace = self.fixture.state.namespace();
        namespace.link_state(InodeId(entry.ino))
    }
}

#[test]
fn exactly_the_old_regular_files_go_to_the_trash() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    scratch.mkdir(root, "dir");
    scratch.ok(Op::Symlink(v1::Symlink {
        parent: root.0,
        name: "symlink".into(),
        target: "old".into(),
        uid: 0,
        gid: 0,
    }));
    let outside = scratch.publish(ROOT, "outside", &[1]);
    let old = scratch.publish(root, "old", &[2, 3]);
    scratch.wait(1);
    let young = scratch.publish(root, "young", &[4]);
    scratch.wait(AGE_S - 1);
    let nominated = [
        scratch.entry(root, "dir"),
        scratch.entry(root, "symlink"),
        outside.clone(),
        old.clone(),
        young,
    ];
    assert_eq!(
        scratch.fixture.must(command(&nominated, &[])),
        CommandReply::FilesExpired {
            files: 1,
            bytes: 2 * u64::from(CHUNK_SIZE)
        }
    );
    assert_eq!(scratch.names(), ["dir", "symlink", "young"]);
    assert_eq!(scratch.link_state(&outside), Some(LinkState::Linked));
    assert_eq!(scratch.link_state(&old), Some(LinkState::Trashed));
    assert_eq!(
        scratch.expire(&nominated, &[]),
        0,
        "a repetition is harmless"
    );
}

#[test]
fn trash_tells_expired_files_from_removed_ones() {
    let mut scratch = ScratchFixture::at_version(LIFECYCLE_VERSION);
    let root = scratch.root;
    let files = ["early", "late", "removed"].map(|name| scratch.publish(root, name, &[1]));
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire(&files[..1], &[]), 1);
    scratch
        .fixture
        .must(Command::SetFeatureVersion(TRASH_REASONS_VERSION));
    assert_eq!(scratch.expire(&files[1..2], &[]), 1);
    scratch.ok(unlink(root, "removed"));
    let namespace = scratch.fixture.state.namespace();
    let reasons = files.map(|file| {
        namespace
            .trashed(InodeId(file.ino))
            .expect("is in the trash")
            .0
            .reason
    });
    assert_eq!(
        reasons,
        [
            TrashReason::Removed,
            TrashReason::Expired,
            TrashReason::Removed
        ]
    );
}

#[test]
fn restored_file_has_its_content_and_a_new_age() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let files = [scratch.publish(root, "f", &[1, 2])];
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire(&files, &[]), 1);
    let ino = InodeId(files[0].ino);
    let namespace = scratch.fixture.state.namespace();
    let (entry, _) = namespace.trashed(ino).expect("is in the trash");
    assert_eq!(&entry.path[..], b"/scratch/f");
    scratch.ok(Op::Restore(v1::Restore {
        id: ino.0,
        parent: root.0,
        name: "f".into(),
        is_relocation: false,
    }));
    assert_eq!(scratch.fixture.content(ino), [1, 2]);
    scratch.wait(AGE_S - 1);
    assert_eq!(scratch.expire(&files, &[]), 0);
}

#[test]
fn files_that_have_changed_since_their_nomination_stay() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let names = ["appended", "chmodded", "moved", "replaced"];
    let files = names.map(|name| scratch.publish(root, name, &[1]));
    scratch.publish(root, "successor", &[2]);
    scratch.wait(AGE_S);
    let append = FileCommit::new(InodeId(files[0].ino));
    scratch.ok(commit(appending(append, &[stored(3, &[1, 2])])));
    let chmod = SetAttr {
        mode: Some(0o600),
        ..SetAttr::default()
    };
    scratch.ok(Op::SetAttr(set_attr_to_wire(InodeId(files[1].ino), &chmod)));
    scratch.ok(rename((root, "moved"), (root, "target")));
    scratch.ok(rename((root, "successor"), (root, "replaced")));
    assert_eq!(scratch.expire(&files, &[]), 0);

    // However old the successor is, the leader has not checked whether it is open.
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire(&files, &[]), 2);
    assert_eq!(scratch.names(), ["replaced", "target"]);
}

#[test]
fn old_modification_time_does_not_count() {
    let mut scratch = ScratchFixture::new();
    scratch.wait(YEAR_S);
    let files = [scratch.publish(scratch.root, "unpacked", &[1])];
    let long_ago = Some(SetTime::At(Timestamp::from_ns(0)));
    let times = SetAttr {
        atime: long_ago,
        mtime: long_ago,
        ..SetAttr::default()
    };
    scratch.ok(Op::SetAttr(set_attr_to_wire(InodeId(files[0].ino), &times)));
    scratch.wait(AGE_S - 1);
    assert_eq!(scratch.expire(&files, &[]), 0);
    scratch.wait(1);
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn age_counts_from_the_arrival_of_a_file_with_an_earlier_change_time() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let ctime = scratch.fixture.now();
    scratch.wait(2);
    let mut file = scratch.fixture.new_file(scratch.session, root, "f");
    file.attrs.mtime = Some(SetTime::Observed { at: ctime, ctime });
    let attr = scratch.fixture.attr(scratch.session, commit(file));
    assert_eq!(attr.ctime, ctime);
    let files = [scratch.entry(root, "f")];
    scratch.wait(AGE_S - 1);
    assert_eq!(scratch.expire(&files, &[]), 0);
    scratch.wait(1);
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn clock_jumps_make_no_file_older() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let first = scratch.publish(root, "first", &[1]);
    scratch.wait(AGE_S / 2);
    // The jump must be remembered although the trash is empty, also at the next one.
    assert_eq!(scratch.fixture.state.namespace().oldest_removal_ns(), None);
    scratch.jump(YEAR_S);
    let files = [first, scratch.publish(root, "second", &[2])];
    assert_eq!(scratch.expire(&files, &[]), 0);
    scratch.jump(YEAR_S);
    assert_eq!(scratch.expire(&files, &[]), 0);
    assert!(reopened(&scratch.fixture.state) == scratch.fixture.state);

    // The time before, between and after the jumps does count.
    scratch.wait(AGE_S / 2);
    assert_eq!(scratch.expire(&files, &[]), 1);
    assert_eq!(scratch.names(), ["second"]);
    scratch.wait(AGE_S / 2);
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn nothing_expires_in_safe_mode() {
    let mut scratch = ScratchFixture::new();
    let files = [scratch.publish(scratch.root, "f", &[1])];
    scratch.wait(AGE_S);
    let fixture = &mut scratch.fixture;
    fixture.must(Command::EnterSafeMode("mistake".into()));
    let outcome = fixture.apply(command(&files, &[]));
    assert_eq!(outcome, Err(ApplyError::SafeMode));
    fixture.must(Command::LeaveSafeMode(v1::LogEmpty {}));
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn policy_in_effect_at_the_removal_decides() {
    let mut scratch = ScratchFixture::new();
    let (inheriting, _) = scratch.nest("inheriting");
    let (exempt, exempt_id) = scratch.nest("exempt");
    scratch.set_expiry(exempt_id, Some(Expiry::Never));
    let files = [inheriting, exempt].map(|dir| scratch.publish(dir, "f", &[]));
    scratch.wait(AGE_S);
    scratch.set_expiry(scratch.id, None);
    assert_eq!(scratch.expire(&files, &[]), 0);
    scratch.set_expiry(scratch.id, after_age());
    assert_eq!(scratch.expire(&files, &[]), 1);
    assert_eq!(scratch.link_state(&files[0]), Some(LinkState::Trashed));
    assert_eq!(scratch.link_state(&files[1]), Some(LinkState::Linked));
}

#[test]
fn exemption_overrides_an_earlier_rule_below_it_from_version_4() {
    for (version, expired) in [(LIFECYCLE_VERSION, 1), (CONSERVATIVE_EXPIRY_VERSION, 0)] {
        let mut scratch = ScratchFixture::at_version(version);
        let (ruled, ruled_id) = scratch.nest("ruled");
        let (own, own_id) = scratch.nest("own");
        scratch.change(ruled_id, Change::SetRule(AGE_S as u32));
        scratch.set_expiry(own_id, after_age());
        scratch.set_expiry(scratch.id, Some(Expiry::Never));
        let files = [ruled, own].map(|dir| scratch.publish(dir, "f", &[]));
        scratch.wait(AGE_S);
        assert_eq!(scratch.expire(&files[..1], &[]), expired);
        assert_eq!(scratch.expire(&files[1..], &[]), 1);
    }
}

#[test]
fn all_names_of_a_file_expire_in_one_period() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let ino = InodeId(scratch.publish(root, "a", &[1]).ino);
    scratch.ok(link(ino, root, "b"));
    scratch.ok(link(ino, root, "c"));
    let names = ["a", "b", "c"].map(|name| scratch.entry(root, name));
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire(&names[..1], &[]), 1);
    assert_eq!(scratch.link_state(&names[0]), Some(LinkState::Linked));
    assert_eq!(scratch.expire(&names[1..], &[]), 2);
    assert_eq!(scratch.link_state(&names[0]), Some(LinkState::Trashed));
}

#[test]
fn directory_expires_when_it_has_been_empty_and_unchanged_for_the_period() {
    let mut scratch = ScratchFixture::new();
    let user = scratch.mkdir(scratch.root, "user");
    let [emptied, full, refilled, used, _] =
        ["emptied", "full", "refilled", "used", "idle"].map(|name| scratch.mkdir(user, name));
    let files = [scratch.publish(emptied, "f", &[1])];
    scratch.publish(full, "f", &[2]);
    scratch.wait(AGE_S - 1);
    assert_eq!(scratch.expire_directories_in(user).len(), 5);
    scratch.wait(1);
    scratch.publish(refilled, "f", &[3]);
    scratch.publish(used, "f", &[4]);
    scratch.ok(unlink(used, "f"));
    let directories = [scratch.entry(user, "emptied")];
    assert_eq!(scratch.expire(&files, &directories), 1);
    let remaining = ["emptied", "full", "refilled", "used"];
    assert_eq!(scratch.expire_directories_in(user), remaining);
    scratch.jump(YEAR_S);
    assert_eq!(scratch.expire_directories_in(user), remaining);
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire_directories_in(user), ["full", "refilled"]);
}

#[test]
fn directories_directly_below_a_policy_stay() {
    let mut scratch = ScratchFixture::new();
    scratch.mkdir(scratch.root, "user");
    let (inheriting, _) = scratch.nest("inheriting");
    let (own, own_id) = scratch.nest("own");
    scratch.set_expiry(own_id, after_age());
    scratch.mkdir(inheriting, "dir");
    scratch.mkdir(own, "dir");
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire_directories_in(inheriting), [""; 0]);
    assert_eq!(scratch.expire_directories_in(own), ["dir"]);
    scratch.wait(AGE_S);
    assert_eq!(
        scratch.expire_directories_in(scratch.root),
        ["inheriting", "own", "user"]
    );
}

#[test]
fn directories_with_their_own_permissions_or_attributes_stay() {
    let mut scratch = ScratchFixture::new();
    let parent = scratch.mkdir(scratch.root, "parent");
    let kept = [
        "acl", "group", "owner", "private", "setgid", "sticky", "xattr",
    ];
    let [acl, group, owner, private, setgid, sticky, xattr] =
        kept.map(|name| scratch.mkdir(parent, name));
    scratch.set_xattr(acl, DEFAULT_ACL_XATTR, &PosixAcl::from_mode(0o700).encode());
    scratch.set_attr(group, |attrs| attrs.gid = Some(1001));
    scratch.set_attr(owner, |attrs| attrs.uid = Some(1001));
    for (dir, mode) in [(private, 0o700), (setgid, 0o2755), (sticky, 0o1755)] {
        scratch.set_attr(dir, |attrs| attrs.mode = Some(mode));
    }
    scratch.set_xattr(xattr, b"user.project", b"x");
    let from_s3 = scratch.mkdir(parent, "from-s3");
    scratch.set_xattr(from_s3, b"user.s3.object", b"marker");
    let unlisted = scratch.mkdir(scratch.root, "unlisted");
    for dir in [unlisted, scratch.mkdir(unlisted, "dir")] {
        scratch.set_attr(dir, |attrs| attrs.mode = Some(0o711));
    }
    let opened = scratch.mkdir(scratch.root, "opened");
    scratch.mkdir(opened, "dir");
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire_directories_in(parent), kept);
    assert_eq!(scratch.expire_directories_in(unlisted), ["dir"]);

    // A change of the parent after the nomination counts, although the directory itself is
    // unchanged.
    scratch.set_attr(opened, |attrs| attrs.mode = Some(0o777));
    assert_eq!(scratch.expire_directories_in(opened), ["dir"]);
}

#[test]
fn version_3_removes_the_directories_that_the_command_has_emptied() {
    let mut scratch = ScratchFixture::at_version(LIFECYCLE_VERSION);
    let root = scratch.root;
    let outer = scratch.mkdir(root, "outer");
    let inner = scratch.mkdir(outer, "inner");
    let refilled = scratch.mkdir(root, "refilled");
    let unlisted = scratch.mkdir(root, "unlisted");
    let cleared = scratch.mkdir(root, "cleared");
    scratch.mkdir(root, "empty");
    let dirs = [inner, refilled, unlisted, cleared];
    let files = dirs.map(|dir| scratch.publish(dir, "f", &[1]));
    scratch.wait(AGE_S);
    let mut directories = vec![scratch.entry(outer, "inner")];
    let names = ["outer", "refilled", "cleared", "empty"];
    directories.extend(names.map(|name| scratch.entry(root, name)));
    scratch.publish(refilled, "new", &[2]);
    scratch.ok(unlink(cleared, "f"));
    assert_eq!(scratch.expire(&files, &directories), 3);
    assert_eq!(
        scratch.names(),
        ["cleared", "empty", "refilled", "unlisted"]
    );
    assert_eq!(scratch.fixture.names(refilled), ["new"]);
}

#[test]
fn root_of_a_subvolume_stays() {
    let mut scratch = ScratchFixture::new();
    let (nested, _) = scratch.nest("nested");
    let files = [scratch.publish(nested, "f", &[1])];
    scratch.wait(AGE_S);
    let directories = [
        scratch.entry(scratch.root, "nested"),
        scratch.entry(ROOT, "scratch"),
    ];
    assert_eq!(scratch.expire(&files, &directories), 1);
    assert_eq!(scratch.names(), ["nested"]);
}

#[test]
fn snapshots_keep_expired_files_and_directories() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let user = scratch.mkdir(root, "user");
    let dir = scratch.mkdir(user, "dir");
    let file = scratch.publish(dir, "f", &[1, 2]);
    let snapshot = v1::LogSnapshot {
        name: "before".into(),
        period: v1::SnapshotPeriod::Unspecified.into(),
        token: 1,
    };
    scratch.change(scratch.id, Change::CreateSnapshot(snapshot));
    scratch.wait(AGE_S);
    let frozen_dir = [".snapshot", "before", "user", "dir"]
        .into_iter()
        .fold(root, |dir, name| InodeId(scratch.entry(dir, name).ino));
    let ino = InodeId(file.ino);
    let files = [scratch.entry(frozen_dir, "f"), file];
    assert_eq!(scratch.expire(&files, &[]), 1);
    scratch.wait(AGE_S);
    assert_eq!(scratch.expire_directories_in(user), [""; 0]);

    let fixture = &mut scratch.fixture;
    fixture.must(Command::DropTrash([ino].as_slice().into()));
    fixture.release();
    let frozen = fixture.look(frozen_dir, "f").expect("is in the snapshot");
    assert_eq!(fixture.content(frozen.ino), [1, 2]);
    assert_eq!(fixture.to_delete(1), [0_u8; 0]);
}

#[test]
fn nothing_expires_after_a_restore_until_it_is_confirmed() {
    let mut scratch = ScratchFixture::new();
    let files = [scratch.publish(scratch.root, "old", &[1])];
    let later = scratch.mkdir(scratch.root, "later");
    scratch.wait(AGE_S);
    let fixture = &mut scratch.fixture;
    let restored = RestoreInfo {
        as_of_ns: fixture.now_ns,
        done_ns: fixture.now_ns,
        rescued: false,
    };
    fixture.state.resume_from(1, restored, 1);
    fixture.must(Command::SetFeatureVersion(EXPIRY_FAILOVER_VERSION));
    fixture.must(Command::FinishRestore(v1::LogEmpty {}));
    assert_eq!(scratch.expire(&files, &[]), 0);

    let created = scratch.change(SubvolumeId::NONE, Change::Create(later.0));
    let CommandReply::Subvolume { id: nested } = created else {
        panic!("{created:?}");
    };
    let is_nested_suspended = |scratch: &ScratchFixture| {
        let subvolumes = scratch.fixture.state.namespace().subvolumes();
        subvolumes.is_expiry_suspended(nested)
    };
    assert!(is_nested_suspended(&scratch));
    scratch.set_expiry(scratch.id, after_age());
    assert_eq!(scratch.expire(&files, &[]), 0);

    let policy = SubvolumePolicy {
        expiry: after_age(),
        ..SubvolumePolicy::default()
    };
    scratch.change(scratch.id, Change::SetPolicyAndResumeExpiry(policy.into()));
    assert!(!is_nested_suspended(&scratch));
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn restored_tree_does_not_expire_until_it_is_confirmed() {
    let mut scratch = ScratchFixture::new();
    let root = scratch.root;
    let tree = scratch.mkdir(root, "tree");
    let files = [scratch.publish(tree, "old", &[1])];
    scratch.ok(Op::RemoveTree(v1::RemoveTree {
        parent: root.0,
        name: "tree".into(),
    }));
    scratch.wait(AGE_S);
    scratch.ok(Op::Restore(v1::Restore {
        id: tree.0,
        parent: root.0,
        name: "tree".into(),
        is_relocation: false,
    }));
    assert_eq!(scratch.expire(&files, &[]), 0);

    let policy = SubvolumePolicy {
        expiry: after_age(),
        ..SubvolumePolicy::default()
    };
    scratch.change(scratch.id, Change::SetPolicyAndResumeExpiry(policy.into()));
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn nothing_expires_between_the_steps_of_a_promotion() {
    use change_mirror_request::Change::{Advance, Promote, SetTarget as MakeTarget};

    let mut scratch = ScratchFixture::new();
    let (nested, _) = scratch.nest("nested");
    let files = [scratch.publish(nested, "old", &[1])];
    scratch.wait(AGE_S);
    let subvolume = scratch.id.0;
    let mirror = |change| {
        Command::Mirror(v1::ChangeMirrorRequest {
            subvolume,
            repository: String::new(),
            change: Some(change),
        })
    };
    scratch.fixture.must(mirror(MakeTarget(SetTarget {
        keep: 1,
        divergent_name: "divergent".to_owned(),
        divergent_token: 1,
        periodic: None,
    })));
    scratch.fixture.must(mirror(Promote(Empty {})));
    let is_target = |scratch: &ScratchFixture| {
        let namespace = scratch.fixture.state.namespace();
        namespace.describe_mirror_target(scratch.root).is_some()
    };
    while is_target(&scratch) {
        scratch.fixture.must(mirror(Advance(Empty {})));
        assert_eq!(scratch.expire(&files, &[]), 0);
    }

    let policy = SubvolumePolicy {
        expiry: after_age(),
        ..SubvolumePolicy::default()
    };
    scratch.change(scratch.id, Change::SetPolicyAndResumeExpiry(policy.into()));
    assert_eq!(scratch.expire(&files, &[]), 1);
}

#[test]
fn only_an_administrator_can_confirm_a_suspended_rule() {
    let mut scratch = ScratchFixture::new();
    scratch.set_expiry(scratch.id, None);
    scratch.change(scratch.id, Change::SetRule(2 * AGE_S as u32));
    let files = [scratch.publish(scratch.root, "old", &[1])];
    scratch.wait(AGE_S);
    let fixture = &mut scratch.fixture;
    let restored = RestoreInfo {
        as_of_ns: fixture.now_ns,
        done_ns: fixture.now_ns,
        rescued: false,
    };
    fixture.state.resume_from(1, restored, 1);
    fixture.must(Command::FinishRestore(v1::LogEmpty {}));
    scratch.change(scratch.id, Change::SetRule(AGE_S as u32));
    assert_eq!(scratch.expire(&files, &[]), 0);

    let policy = SubvolumePolicy {
        expiry: NonZeroU32::new(AGE_S as u32).map(Expiry::Rule),
        ..SubvolumePolicy::default()
    };
    scratch.change(scratch.id, Change::SetPolicyAndResumeExpiry(policy.into()));
    assert_eq!(scratch.expire(&files, &[]), 1);
    // The rule is still the tenant's.
    scratch.change(scratch.id, Change::SetRule(2 * AGE_S as u32));
}

#[test]
fn suspension_outlasts_the_rule_that_it_applies_to() {
    let mut scratch = ScratchFixture::new();
    let bucket = scratch.mkdir(ROOT, "bucket");
    let logs = scratch.mkdir(bucket, "logs");
    let inner = scratch.mkdir(logs, "inner");
    let set_rule = |scratch: &mut ScratchFixture, root: InodeId, after_s: i64| {
        let directory = v1::LogRuleDirectory {
            bucket: bucket.0,
            root: root.0,
        };
        scratch.change(SubvolumeId::NONE, Change::CreateForRule(directory));
        let id = scratch
            .fixture
            .state
            .namespace()
            .subvolume_of(root)
            .unwrap()
            .id;
        while scratch
            .fixture
            .state
            .namespace()
            .subvolume(id)
            .unwrap()
            .is_converting()
        {
            scratch.change(id, Change::Convert(v1::LogEmpty {}));
        }
        scratch.change(id, Change::SetRule(after_s as u32));
        id
    };
    let bucket_id = set_rule(&mut scratch, bucket, AGE_S);
    let logs_id = set_rule(&mut scratch, logs, AGE_S);
    scratch.change(bucket_id, Change::SetRule(0));
    let files = [scratch.publish(inner, "old", &[1])];
    scratch.wait(AGE_S);
    let fixture = &mut scratch.fixture;
    let restored = RestoreInfo {
        as_of_ns: fixture.now_ns,
        done_ns: fixture.now_ns,
        rescued: false,
    };
    fixture.state.resume_from(1, restored, 1);
    fixture.must(Command::FinishRestore(v1::LogEmpty {}));

    // The rule comes back for the same directory, below it, and above it.
    scratch.change(logs_id, Change::SetRule(0));
    for root in [logs, inner, bucket] {
        let id = set_rule(&mut scratch, root, AGE_S);
        assert_eq!(scratch.expire(&files, &[]), 0);
        scratch.change(id, Change::SetRule(0));
    }
    let subvolume_of = |scratch: &ScratchFixture, dir| {
        let subvolume = scratch.fixture.state.namespace().subvolume_of(dir);
        subvolume.map(|subvolume| subvolume.id)
    };
    assert_eq!(subvolume_of(&scratch, inner), Some(logs_id));

    set_rule(&mut scratch, logs, AGE_S);
    let policy = SubvolumePolicy::default();
    scratch.change(bucket_id, Change::SetPolicyAndResumeExpiry(policy.into()));
    assert_eq!(scratch.expire(&files, &[]), 1);
    scratch.change(logs_id, Change::SetRule(0));
    assert_eq!(subvolume_of(&scratch, inner), Some(bucket_id));
}
