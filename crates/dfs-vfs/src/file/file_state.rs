//! The state machine of an open file: when its dirty data is committed.
//!
//! [`FileState::next`] is pure. `OpenInode` feeds it events, checkpoints the new state and executes
//! the action. `docs/architecture.md` has the diagram.
//!
//! A *commit* makes the changes of a file durable and visible to other mounts. A *writer* is a
//! handle that may change the file. A *hidden* file is whole or absent: other mounts see its
//! creation or truncation only together with its data, when it is *published* by its first commit
//! (rule F3 in `docs/semantics.md`).

/// The state of an open inode, shared by all its handles on this mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileState {
    /// Everything is committed.
    Clean,
    /// There are changes that any commit may take, or a commit is in progress.
    Dirty,
    /// Created or truncated by open(2), and not published yet.
    Hidden,
    /// Hidden, and last closed by a killed process. The content is probably incomplete, so it goes
    /// to the trash when the last writer is released.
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
    /// The content is about to change.
    Write,
    /// open(2) with `O_TRUNC` is about to empty the file, and hide it. No commit is in progress.
    Hide,
    /// A descriptor of a writer is closed.
    Close(Closer),
    /// The last handle of a writer is released.
    Release,
    /// fsync(2), or another operation that needs the file to be committed.
    Sync,
    /// Like `Sync`, but does not publish a hidden file.
    SyncVisible,
    /// A commit has ended without failing the file, or its caller has stopped waiting.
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

/// What a close says about a hidden file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Closer {
    /// The process that opened the file has finished it.
    Finished,
    /// The file is still being written: a child process closes an inherited descriptor, or a shell
    /// closes the original after it has duplicated the descriptor.
    Unfinished,
    /// The process is exiting because of a signal.
    Killed,
}

/// The changes that remain dirty after a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Remaining {
    Nothing,
    /// Later changes, which a writer will commit when it closes the file.
    Attended,
    /// Changes of a file without a writer, or changes whose commit has missed its deadline.
    Unattended,
}

/// The action that follows a transition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileAction {
    None,
    /// Commit the file.
    Commit,
    /// Move the dirty data to the trash.
    Trash,
    /// Commit the file in the background, through an outage of any length.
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
        use FileState::{Abandoned, Clean, Dirty, Failed, Hidden, Lost, Unnamed};

        let stay = (self, FileAction::None);
        match (self, event) {
            (Failed | Lost, Event::Write | Event::Hide) => (self, FileAction::Reject),
            (Failed, Event::Recover) => (Clean, FileAction::Discard),
            (Failed, Event::Vanish) => (Lost, FileAction::Discard),
            (Lost, Event::Recover) => (Clean, FileAction::None),
            (Failed | Lost, _) | (_, Event::Recover | Event::Vanish) => stay,
            (_, Event::Fail) => (Failed, FileAction::Discard),

            (Unnamed, Event::Link) => (Hidden, FileAction::None),
            (Unnamed, _) | (_, Event::Link) => stay,
            (_, Event::Unlink) => (Unnamed, FileAction::None),

            (_, Event::Hide) | (Hidden | Abandoned, Event::Write) => (Hidden, FileAction::None),
            (Clean | Dirty, Event::Write) => (Dirty, FileAction::None),
            (Clean, _) => stay,

            (Dirty, Event::CommitEnded(remaining)) => match remaining {
                Remaining::Nothing => (Clean, FileAction::None),
                Remaining::Attended => stay,
                Remaining::Unattended => (Dirty, FileAction::Enqueue),
            },
            (Hidden | Abandoned, Event::Close(Closer::Killed)) => (Abandoned, FileAction::None),
            (Abandoned, Event::Release) => (Dirty, FileAction::Trash),
            (
                Hidden | Abandoned,
                Event::Close(Closer::Unfinished) | Event::SyncVisible | Event::CommitEnded(_),
            ) => stay,
            (_, Event::Close(_) | Event::Release | Event::Sync | Event::SyncVisible) => {
                (Dirty, FileAction::Commit)
            }
        }
    }

    /// Whether a crash of this process loses changes in this state.
    pub(crate) fn is_dirty(self) -> bool {
        self != Self::Clean
    }

    /// Whether the file has a name, under which other mounts do not see its content yet.
    pub(crate) fn is_hidden(self) -> bool {
        matches!(self, Self::Hidden | Self::Abandoned)
    }

    /// Whether a change of the attributes or the size is left to the file's next commit instead of
    /// causing a commit of its own.
    pub(crate) fn defers_attrs(self) -> bool {
        self.is_hidden() || self == Self::Unnamed
    }
}

#[cfg(test)]
mod tests {
    use super::{FileEvent::*, FileState::*, *};

    const STATES: [FileState; 7] = [Clean, Dirty, Hidden, Abandoned, Unnamed, Failed, Lost];

    /// One column per state of [`STATES`]. A cell is the next state (`.` if unchanged), followed by
    /// the action: commit, trash, enqueue, discard or reject.
    #[rustfmt::skip]
    const TABLE: [(FileEvent, &str); 16] = [
        //                                    C  D  H  A  U  F  L
        (Write,                              "D  .  .  H  .  .r .r"),
        (Hide,                               "H  H  .  H  .  .r .r"),
        (Close(Closer::Finished),            ".  .c Dc Dc .  .  . "),
        (Close(Closer::Unfinished),          ".  .c .  .  .  .  . "),
        (Close(Closer::Killed),              ".  .c A  .  .  .  . "),
        (Release,                            ".  .c Dc Dt .  .  . "),
        (Sync,                               ".  .c Dc Dc .  .  . "),
        (SyncVisible,                        ".  .c .  .  .  .  . "),
        (CommitEnded(Remaining::Nothing),    ".  C  .  .  .  .  . "),
        (CommitEnded(Remaining::Attended),   ".  .  .  .  .  .  . "),
        (CommitEnded(Remaining::Unattended), ".  .e .  .  .  .  . "),
        (Unlink,                             "U  U  U  U  .  .  . "),
        (Link,                               ".  .  .  .  H  .  . "),
        (Fail,                               "Fd Fd Fd Fd Fd .  . "),
        (Recover,                            ".  .  .  .  .  Cd C "),
        (Vanish,                             ".  .  .  .  .  Ld . "),
    ];

    fn parse(cell: &str, current: FileState) -> (FileState, FileAction) {
        let (state, action) = cell.split_at(1);
        let state = "CDHAUFL".find(state).map_or(current, |at| STATES[at]);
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
            for state in [Dirty, Hidden, Abandoned, Unnamed] {
                let (next, action) = state.next(event);
                assert!(next != Clean || event == CommitEnded(Remaining::Nothing));
                assert!(action != FileAction::Discard || event == Fail);
            }
        }
    }

    #[test]
    fn last_release_leaves_no_named_file_behind() {
        for state in [Dirty, Hidden, Abandoned] {
            let (_, action) = state.next(Release);
            assert!(matches!(action, FileAction::Commit | FileAction::Trash));
        }
    }
}
