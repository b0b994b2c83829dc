//! The state machine of an open file: when its dirty data is committed.
//!
//! [`FileState::next`] is pure. `OpenInode` feeds it events, checkpoints the new state and executes
//! the action. `docs/architecture.md` has the diagram.
//!
//! A *commit* makes the changes of a file durable and visible to other mounts. A *writer* is a
//! handle that may change the file. The codes F3, F7 and F8 refer to the rules in
//! `docs/semantics.md`.

use crate::types::Visibility;

/// The state of an open inode, shared by all its handles on this mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileState {
    /// Everything is committed.
    Clean,
    /// Created or truncated by open(2), and invisible to other mounts until it is committed (F3).
    Private,
    /// Dirty, but not private. The changes are also committed periodically in the background.
    Shared,
    /// Still dirty after a commit has ended, for example by a timeout, and no writer is left whose
    /// close would commit again. A background commit is about to begin.
    Queued,
    /// A commit is in progress, or is queued in the client's write-behind log (F8). Writes
    /// continue.
    Committing,
    /// Private and write-once (F7), and last closed by a killed process. The content is probably
    /// incomplete, so the file goes to the trash when its last writer is released.
    Abandoned,
    /// Never committed and without a name. It is committed only if it is linked.
    Unnamed,
    /// The dirty data has been discarded. The file stays in this state until the changes that began
    /// before the failure have ended.
    Failed,
    /// The file failed before its first commit, so the cluster is not known to have the inode.
    Lost,
}

/// Something that happens to an open file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileEvent {
    /// The content is about to change in place.
    Write,
    /// open(2) with `O_TRUNC` is about to empty the file. No commit is in progress.
    Replace(Visibility),
    /// A descriptor of a writer is closed.
    Close,
    /// A killed process closes a descriptor of a writer of a write-once file.
    Kill,
    /// The last handle of a writer is released.
    Release,
    /// fsync(2), or another operation that needs the file to be committed.
    Sync,
    /// Like `Sync`, but leaves a private file uncommitted, because the caller must not make it
    /// visible to other mounts.
    SyncShared,
    /// The commit interval has elapsed.
    Tick,
    /// A commit has ended without failing the file.
    CommitEnded(Remaining),
    /// A file that was never committed loses its name.
    Unlink,
    /// An unnamed file gets a name.
    Link,
    /// An upload or a commit has failed.
    Fail,
    /// No change is running any more, and the inode exists in the cluster.
    Recover,
    /// No change is running any more, and the inode was never committed.
    Vanish,
}

/// The changes that remain dirty after a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remaining {
    Nothing,
    /// Changes that a writer will commit when it closes the file.
    Open,
    /// Changes of a file that has no writer any more.
    Closed,
}

/// The action that follows a transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileAction {
    None,
    /// Commit the file.
    Commit,
    /// Commit the file to the trash.
    Trash,
    /// Commit the file in the background.
    Enqueue,
    /// Drop the dirty data.
    Discard,
    /// Fail the operation that caused the event.
    Reject,
}

impl FileState {
    /// The state after `event`, and the action to take.
    pub(crate) fn next(self, event: FileEvent) -> (Self, FileAction) {
        use FileEvent as Event;
        use FileState::{
            Abandoned, Clean, Committing, Failed, Lost, Private, Queued, Shared, Unnamed,
        };

        let commit = (Committing, FileAction::Commit);

        let stay = (self, FileAction::None);
        match (self, event) {
            (Failed | Lost, Event::Write | Event::Replace(_)) => (self, FileAction::Reject),
            (Failed, Event::Recover) => (Clean, FileAction::Discard),
            (Failed, Event::Vanish) => (Lost, FileAction::Discard),
            (Lost, Event::Recover) => (Clean, FileAction::None),
            (Failed | Lost, _) | (_, Event::Recover | Event::Vanish) => stay,
            (_, Event::Fail) => (Failed, FileAction::Discard),

            (Unnamed, Event::Link) => (Private, FileAction::None),
            (Unnamed, _) | (_, Event::Link) => stay,
            (_, Event::Unlink) => (Unnamed, FileAction::None),

            (Clean, Event::Write) => (Shared, FileAction::None),
            (Abandoned, Event::Write) | (Private | Abandoned, Event::Replace(_)) => {
                (Private, FileAction::None)
            }
            (_, Event::Write) => stay,
            (_, Event::Replace(Visibility::Commit)) => (Private, FileAction::None),
            (_, Event::Replace(Visibility::Live)) => (Shared, FileAction::None),
            (Clean, _) => stay,

            (Private | Abandoned, Event::Kill) => (Abandoned, FileAction::None),
            (Abandoned, Event::Release) => (Committing, FileAction::Trash),
            (Private | Abandoned, Event::SyncShared) => stay,
            (_, Event::Close | Event::Release) => commit,
            (_, Event::Kill | Event::Sync | Event::SyncShared) | (Shared, Event::Tick) => commit,

            // Commits can overlap. An earlier commit may therefore already have moved the file to
            // `Shared` when the last commit ends.
            (Committing | Shared, Event::CommitEnded(remaining)) => match remaining {
                Remaining::Nothing => (Clean, FileAction::None),
                Remaining::Open => (Shared, FileAction::None),
                Remaining::Closed => (Queued, FileAction::Enqueue),
            },
            (_, Event::Tick | Event::CommitEnded(_)) => stay,
        }
    }

    /// Whether a crash of this process loses changes in this state.
    pub(crate) fn is_dirty(self) -> bool {
        self != Self::Clean
    }

    /// Whether a change of attributes, such as chmod(2), is left to the file's next commit instead
    /// of causing a commit of its own.
    pub(crate) fn defers_attrs(self) -> bool {
        matches!(
            self,
            Self::Private | Self::Queued | Self::Abandoned | Self::Unnamed
        )
    }
}

#[cfg(test)]
mod tests {
    use super::{FileEvent::*, FileState::*, *};

    const STATES: [FileState; 9] = [
        Clean, Private, Shared, Queued, Committing, Abandoned, Unnamed, Failed, Lost,
    ];

    /// One column per state of [`STATES`]. A cell is the next state (`.` if unchanged; `K` is
    /// `Committing`), followed by the action: commit, trash, enqueue, discard or reject.
    #[rustfmt::skip]
    const TABLE: [(FileEvent, &str); 17] = [
        //                                 C  P  S  Q  K  A  U  F  L
        (Write,                           "S  .  .  .  .  P  .  .r .r"),
        (Replace(Visibility::Commit),     "P  .  P  P  P  P  .  .r .r"),
        (Replace(Visibility::Live),       "S  .  .  S  S  P  .  .r .r"),
        (Close,                           ".  Kc Kc Kc .c Kc .  .  . "),
        (Kill,                            ".  A  Kc Kc .c .  .  .  . "),
        (Release,                         ".  Kc Kc Kc .c Kt .  .  . "),
        (Sync,                            ".  Kc Kc Kc .c Kc .  .  . "),
        (SyncShared,                      ".  .  Kc Kc .c .  .  .  . "),
        (Tick,                            ".  .  Kc .  .  .  .  .  . "),
        (CommitEnded(Remaining::Nothing), ".  .  C  .  C  .  .  .  . "),
        (CommitEnded(Remaining::Open),    ".  .  .  .  S  .  .  .  . "),
        (CommitEnded(Remaining::Closed),  ".  .  Qe .  Qe .  .  .  . "),
        (Unlink,                          "U  U  U  U  U  U  .  .  . "),
        (Link,                            ".  .  .  .  .  .  P  .  . "),
        (Fail,                            "Fd Fd Fd Fd Fd Fd Fd .  . "),
        (Recover,                         ".  .  .  .  .  .  .  Cd C "),
        (Vanish,                          ".  .  .  .  .  .  .  Ld . "),
    ];

    fn parse(cell: &str, current: FileState) -> (FileState, FileAction) {
        let (state, action) = cell.split_at(1);
        let state = "CPSQKAUFL".find(state).map_or(current, |at| STATES[at]);
        let action = match action {
            "" => FileAction::None,
            "c" => FileAction::Commit,
            "t" => FileAction::Trash,
            "e" => FileAction::Enqueue,
            "d" => FileAction::Discard,
            "r" => FileAction::Reject,
            other => panic!("unknown action {other}"),
        };
        (state, action)
    }

    #[test]
    fn every_transition_matches_the_table() {
        for (event, row) in TABLE {
            let cells: Vec<&str> = row.split_whitespace().collect();
            assert_eq!(cells.len(), STATES.len());
            for (state, cell) in STATES.into_iter().zip(cells) {
                assert_eq!(state.next(event), parse(cell, state), "{state:?} {event:?}");
            }
        }
    }

    #[test]
    fn dirty_data_ends_only_in_a_commit_or_a_failure() {
        for (event, _) in TABLE {
            for state in [Private, Shared, Queued, Committing, Abandoned, Unnamed] {
                let (next, action) = state.next(event);
                assert!(next != Clean || event == CommitEnded(Remaining::Nothing));
                assert!(action != FileAction::Discard || event == Fail);
            }
        }
    }

    #[test]
    fn last_release_leaves_no_named_file_behind() {
        for state in STATES {
            let (next, _) = state.next(Release);
            assert!(!matches!(next, Private | Shared | Abandoned), "{state:?}");
        }
    }
}
