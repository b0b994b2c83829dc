//! What safe mode rejects, and how it ends.

use dfs_proto::v1::{self, log_subvolume::Change};
use dfs_types::{ErrorCode, InodeId, NodeId, SubvolumeId};

use super::{checkpoints::reopened, fixture::*};
use crate::{ApplyError, Command};

fn enter() -> Command {
    Command::EnterSafeMode("upgrade".into())
}

#[test]
fn safe_mode_rejects_changes_and_deletions_until_it_is_left() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let dir = fixture.mkdir(session, InodeId::ROOT, "dir");
    fixture.must(enter());
    assert!(
        reopened(&fixture.state)
            .cluster()
            .header()
            .safe_mode
            .is_some()
    );
    assert!(!fixture.state.chunks().may_collect_garbage() && !fixture.state.cluster().may_trim());
    assert_eq!(fixture.code(session, mkdir(dir, "a")), ErrorCode::ReadOnly);
    for command in [
        Command::ReleaseInodes([dir].as_slice().into()),
        Command::DropTrash([dir].as_slice().into()),
        Command::DeleteOrphans(v1::LogNodeChunks::new(NodeId(1), &[chunk_id(1)])),
        Command::Subvolume(v1::LogSubvolume::new(
            SubvolumeId::NONE,
            Change::Reclaim(v1::LogEmpty {}),
        )),
    ] {
        assert_eq!(fixture.apply(command), Err(ApplyError::SafeMode));
    }
    // New mounts must be able to read.
    fixture.session(2);

    fixture.must(Command::LeaveSafeMode(v1::LogEmpty {}));
    fixture.mkdir(session, dir, "a");
    assert!(fixture.state.chunks().may_collect_garbage());
}

#[test]
fn timeline_conflict_ends_only_by_accepting_the_loss() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let before = fixture.mkdir(session, InodeId::ROOT, "before");
    let evidence = "entry 7".into();
    fixture.must(Command::ReportTimelineConflict(evidence));
    fixture.must(enter());
    assert_eq!(
        fixture.apply(Command::LeaveSafeMode(v1::LogEmpty {})),
        Err(ApplyError::TimelineConflict)
    );

    let accept = Command::AcceptTimeline(v1::LogAcceptTimeline { epoch: 5, leap: 0 });
    fixture.must(accept.clone());
    assert_eq!(fixture.state.cluster().header().safe_mode.as_ref(), None);
    assert_eq!(
        reopened(&fixture.state).cluster().header().accepted_epoch,
        5
    );
    assert_eq!(
        fixture
            .state
            .cluster()
            .header()
            .restored
            .map(|info| info.as_of_ns),
        Some(0)
    );
    assert!(fixture.state.cluster().session(session).is_none());
    assert!(
        !fixture.state.chunks().may_collect_garbage(),
        "orphans are kept"
    );

    let session = fixture.session(2);
    fixture.must(accept);
    let after = fixture.mkdir(session, InodeId::ROOT, "after");
    assert!(
        after.0 - before.0 > 1 << 31,
        "lost inode numbers are skipped"
    );
}
