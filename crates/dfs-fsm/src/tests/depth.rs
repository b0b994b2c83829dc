//! The limit on how deep directories are nested.

use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{ErrorCode, InodeId, SessionId, commit::DirectoryClaim, name::LOGGED_LEVELS_MAX};

use super::fixture::*;
use crate::{ApplyError, Command, CommandReply, command::MIRROR_ISOLATION_VERSION};

const LIMIT: usize = 6;

struct DepthFixture {
    fixture: Fixture,
    session: SessionId,
}

impl DepthFixture {
    /// A cluster whose feature version has no limit yet.
    fn before_upgrade() -> Self {
        let mut fixture = Fixture::new();
        fixture.state.core_mut().limits_mut().directory_depth = LIMIT;
        let session = fixture.session(1);
        Self { fixture, session }
    }

    fn new() -> Self {
        let mut this = Self::before_upgrade();
        this.upgrade();
        this
    }

    fn upgrade(&mut self) {
        self.fixture
            .must(Command::SetFeatureVersion(MIRROR_ISOLATION_VERSION));
    }

    /// Creates `levels` directories with `name` inside each other. Returns the root and these, so
    /// that the index of each is its depth.
    fn chain(&mut self, name: &str, levels: usize) -> Vec<InodeId> {
        let mut dirs = vec![ROOT];
        for depth in 0..levels {
            dirs.push(self.fixture.mkdir(self.session, dirs[depth], name));
        }
        dirs
    }

    fn allows(&mut self, op: Op) {
        self.fixture.ok(self.session, op);
    }

    fn refuses(&mut self, op: Op) {
        let error = self.fixture.run(self.session, op).unwrap_err();
        assert!(
            matches!(error, ApplyError::DirectoriesTooDeep { .. }),
            "{error}"
        );
        assert_eq!(error.code(), ErrorCode::NameTooLong);
    }
}

#[test]
fn deepest_directory_takes_files_but_no_directory() {
    let mut tree = DepthFixture::new();
    let deepest = tree.chain("a", LIMIT)[LIMIT];
    tree.refuses(mkdir(deepest, "dir"));
    tree.fixture.publish(tree.session, ROOT, "file", &[1]);
    tree.allows(rename((ROOT, "file"), (deepest, "file")));
}

#[test]
fn moved_tree_must_fit_with_all_its_levels() {
    let mut tree = DepthFixture::new();
    let a = tree.chain("a", LIMIT);
    let b = tree.chain("b", 2);
    tree.chain("c", 2);
    tree.allows(rename((ROOT, "c"), (b[2], "c")));

    // The move has put three levels below `b`.
    tree.refuses(rename((ROOT, "b"), (a[3], "b")));
    tree.refuses(rename_with((ROOT, "b"), (a[3], "a"), false, true));
    tree.refuses(rename_with((a[3], "a"), (ROOT, "b"), false, true));
    tree.allows(rename((ROOT, "b"), (a[2], "b")));
}

#[test]
fn removed_levels_do_not_count() {
    let mut tree = DepthFixture::new();
    tree.fixture.must(Command::SetTrashRetentionNs(0));
    let a = tree.chain("a", LIMIT);
    let b = tree.chain("b", 3);
    tree.refuses(rename((ROOT, "a"), (b[1], "a")));
    tree.allows(rmdir(a[LIMIT - 1], "a"));
    tree.refuses(rename((ROOT, "a"), (b[2], "a")));
    tree.allows(rename((ROOT, "a"), (b[1], "a")));

    // The check of the invariants finds a height that outlives its directory.
    tree.allows(rmdir(a[LIMIT - 2], "a"));
    while tree.fixture.state.namespace().garbage().next().is_some() {
        tree.fixture.release();
    }
}

#[test]
fn restored_tree_must_fit_with_all_its_levels() {
    let mut tree = DepthFixture::new();
    tree.fixture.must(Command::SetTrashRetentionNs(1 << 40));
    let a = tree.chain("a", 4);
    let b = tree.chain("b", 3);
    tree.allows(Op::RemoveTree(v1::RemoveTree {
        parent: ROOT.0,
        name: "b".into(),
    }));
    let restore = |parent: InodeId| {
        Op::Restore(v1::Restore {
            id: b[1].0,
            parent: parent.0,
            name: "b".into(),
            is_relocation: false,
        })
    };
    tree.refuses(restore(a[4]));
    tree.allows(restore(a[3]));

    // The restore has made `a` reach the limit.
    let c = tree.chain("c", 1);
    tree.refuses(rename((ROOT, "a"), (c[1], "a")));
}

#[test]
fn tree_from_before_the_limit_stays_usable_but_gets_no_deeper() {
    let mut tree = DepthFixture::before_upgrade();
    let a = tree.chain("a", LIMIT + 3);
    let b = tree.chain("b", LIMIT + 3);
    tree.upgrade();
    tree.fixture.publish(tree.session, a[LIMIT + 3], "f", &[1]);
    tree.refuses(mkdir(a[LIMIT + 3], "dir"));
    tree.refuses(rename((ROOT, "b"), (a[LIMIT + 3], "b")));
    tree.allows(rename((a[LIMIT + 1], "a"), (b[LIMIT + 1], "a")));
    tree.allows(rename((b[LIMIT + 1], "a"), (ROOT, "top")));
}

#[test]
fn logged_directories_may_exceed_the_limit_by_what_a_client_can_log() {
    let mut tree = DepthFixture::new();
    let mut parent = tree.chain("a", LIMIT)[LIMIT];
    let count = LOGGED_LEVELS_MAX as u32 + 1;
    let first = tree.fixture.lease(tree.session, count);
    let mut changes = Vec::new();
    for new_ino in first.0..first.0 + u64::from(count) {
        changes.push(v1::LoggedChange {
            time_ns: 0,
            directories: vec![v1::ClaimedDirectory {
                ino: parent.0,
                epoch: DirectoryClaim::FIRST_EPOCH,
            }],
            new_ino,
            request: Some(v1::MutateRequest {
                op: Some(mkdir(parent, "logged")),
                ..v1::MutateRequest::default()
            }),
        });
        parent = InodeId(new_ino);
    }
    let batch = Op::Batch(v1::Batch {
        id: 1,
        writer: tree.session.0,
        changes,
        files: Vec::new(),
    });
    let CommandReply::BatchApplied { changes, error, .. } = tree.fixture.ok(tree.session, batch)
    else {
        panic!("not the reply to a batch");
    };
    assert_eq!(changes, count - 1);
    let code = error.map(|error| error.code());
    assert_eq!(code, Some(ErrorCode::NameTooLong));
}
