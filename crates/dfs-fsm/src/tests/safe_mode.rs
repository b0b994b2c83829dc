//! What safe mode rejects, and how it ends.

use dfs_types::{ErrorCode, InodeId, NodeId};

use super::{checkpoints::reopened, fixture::*};
use crate::{ApplyError, Command, SafeModeChange, SubvolumeChange};

fn enter() -> Command {
    Command::SafeMode(SafeModeChange::Enter {
        reason: "upgrade".into(),
    })
}

#[test]
fn safe_mode_rejects_changes_and_deletions_until_it_is_left() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let dir = fixture.mkdir(session, InodeId::ROOT, "dir");
    fixture.must(enter());
    assert!(reopened(&fixture.state).safe_mode().is_some());
    assert!(!fixture.state.may_collect_garbage() && !fixture.state.may_trim());
    assert_eq!(fixture.code(session, mkdir(dir, "a")), ErrorCode::ReadOnly);
    for command in [
        Command::ReleaseInodes { inodes: vec![dir] },
        Command::DropTrash { ids: vec![dir] },
        Command::DeleteOrphans {
            node: NodeId(1),
            chunks: vec![chunk_id(1)],
        },
        Command::Subvolume(SubvolumeChange::Reclaim),
    ] {
        assert_eq!(fixture.apply(command), Err(ApplyError::SafeMode));
    }
    // New mounts must be able to read.
    fixture.session(2);

    fixture.must(Command::SafeMode(SafeModeChange::Leave));
    fixture.mkdir(session, dir, "a");
    assert!(fixture.state.may_collect_garbage());
}

#[test]
fn timeline_conflict_ends_only_by_accepting_the_loss() {
    let mut fixture = Fixture::new();
    let session = fixture.session(1);
    let before = fixture.mkdir(session, InodeId::ROOT, "before");
    let evidence = "entry 7".into();
    fixture.must(Command::SafeMode(SafeModeChange::ReportConflict {
        evidence,
    }));
    fixture.must(enter());
    assert_eq!(
        fixture.apply(Command::SafeMode(SafeModeChange::Leave)),
        Err(ApplyError::TimelineConflict)
    );

    let accept = Command::SafeMode(SafeModeChange::AcceptTimeline { epoch: 5, leap: 0 });
    fixture.must(accept.clone());
    assert_eq!(fixture.state.safe_mode(), None);
    assert_eq!(reopened(&fixture.state).accepted_epoch(), 5);
    assert_eq!(fixture.state.restored().map(|info| info.as_of_ns), Some(0));
    assert!(fixture.state.session(session).is_none());
    assert!(!fixture.state.may_collect_garbage(), "orphans are kept");

    let session = fixture.session(2);
    fixture.must(accept);
    let after = fixture.mkdir(session, InodeId::ROOT, "after");
    assert!(
        after.0 - before.0 > 1 << 31,
        "lost inode numbers are skipped"
    );
}
