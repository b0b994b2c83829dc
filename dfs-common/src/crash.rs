//! Crash points: places between two durable steps at which a process can be made to die.
//!
//! Recovery after a crash is only reliable if it is tested, and killing a process at a random moment seldom hits the
//! moment between a rename and the fsync after it. So each such moment has a [`Point`] in the code. With
//! `DFS_CRASH_POINT=NAME[:N]` in its environment, a process kills itself with SIGKILL when it reaches that point for
//! the `N`-th time (by default the first time). Nothing is unwound, flushed or reported, as if the process had been
//! killed from outside.
//!
//! ```text
//! main: arm() ──► ... ──► point(ChunkRenamed) ── not this one, or too early: goes on
//!                                             └─ the N-th time: SIGKILL to itself
//! ```
//!
//! Usually the variable is not set, and a point costs one relaxed load. The list here is complete. For each point,
//! docs/crash-points.md describes what the next start finds, and which test shows it.

use std::{
    env,
    ffi::OsString,
    fmt,
    io::{self, Write as _},
    sync::atomic::{AtomicU16, AtomicU64, Ordering},
};

/// The environment variable that arms a crash point: `NAME` or `NAME:PASS`.
pub const VARIABLE: &str = "DFS_CRASH_POINT";

macro_rules! points {
    ($($(#[doc = $doc:literal])+ $point:ident = $name:literal,)+) => {
        /// A place between two durable steps.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Point {
            $($(#[doc = $doc])+ $point,)+
        }

        impl Point {
            /// All points.
            pub const ALL: &'static [Self] = &[$(Self::$point,)+];

            /// Its name in the environment variable and in the documentation.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$point => $name,)+
                }
            }
        }
    };
}

points! {
    /// Storage: all bytes and the footer are in the temporary file, but nothing is synced.
    ChunkWritten = "chunk-written",
    /// Storage: the temporary file is synced, but not renamed.
    ChunkSynced = "chunk-synced",
    /// Storage: the file has its final name, but its directory is not synced.
    ChunkRenamed = "chunk-renamed",
    /// Storage, as the primary of an upload: the local copy is durable, but nobody was told.
    PrimaryStored = "primary-stored",
    /// Storage, as a replica or the target of a repair: the copy is durable, but the sender was not told.
    ReplicaStored = "replica-stored",
    /// Storage, as the primary of an upload: enough copies are durable, but the client was not told.
    QuorumStored = "quorum-stored",
    /// Storage, as the primary of an upload: a copy became durable after the answer, but metadata was not told.
    LateCopyStored = "late-copy-stored",
    /// Storage: chunks are deleted, but metadata was not told.
    ChunksDeleted = "chunks-deleted",
    /// Storage: the data directory has its identity, but was never registered.
    IdentityStamped = "identity-stamped",
    /// Storage: the node is registered, but its number is not saved.
    NodeRegistered = "node-registered",
    /// Storage: metadata has processed a page of the inventory, but its answer was not read.
    InventorySent = "inventory-sent",
    /// Storage, as the source of a repair: the target has its copy, but metadata was not told.
    RepairCopied = "repair-copied",
    /// Metadata leader: a storage node is registered, but was not told.
    RegistrationApplied = "registration-applied",
    /// Metadata leader: a page of an inventory was compared with the record, but the result is not committed.
    InventoryCompared = "inventory-compared",
    /// Metadata leader: the result of an inventory page is committed, but the node was not told.
    InventoryApplied = "inventory-applied",
    /// Metadata leader: a storage node has reported that doomed chunks are deleted, but this is not committed.
    DeletionHeard = "deletion-heard",
    /// Metadata leader: the other copies were confirmed, but the surplus copy is still in the record.
    TrimConfirmed = "trim-confirmed",
    /// Metadata leader: the surplus copy was removed from the record, but its node was not told to delete it.
    TrimRecorded = "trim-recorded",
    /// Storage: a bad copy has its name in quarantine, but its old directory is not synced.
    QuarantineRenamed = "quarantine-renamed",
    /// Storage: a bad copy was set aside, but metadata was not told.
    CopySetAside = "copy-set-aside",
    /// Storage: a copy that became readable again was moved back from quarantine, but metadata was not told.
    CopyReinstated = "copy-reinstated",
    /// Storage: a scrub has verified chunks, but its progress is not saved.
    ScrubVerified = "scrub-verified",
    /// Storage: one of several data directories is stamped with the number of the node.
    DirectoryStamped = "directory-stamped",
    /// Metadata leader: a bad copy was removed from the record, but its node was not told.
    BadCopyDropped = "bad-copy-dropped",
    /// Metadata leader: a source has reported finished copies, but this is not committed.
    RepairHeard = "repair-heard",
    /// Metadata leader: trash has become garbage, but none of it is released.
    TrashDropped = "trash-dropped",
    /// Metadata leader: garbage was released, but no node was told to delete its chunks.
    GarbageReleased = "garbage-released",
    /// Metadata leader: chunks that no file lists are doomed, but no node was told to delete them.
    UnknownDoomed = "unknown-doomed",
    /// Metadata leader: finished uploads of chunks are committed, but who reported them was not told.
    ReceiptsApplied = "receipts-applied",
    /// Metadata leader: a create is committed, but the client was not told.
    CreateApplied = "create-applied",
    /// Metadata leader: a publication is committed, but the client was not told.
    PublishApplied = "publish-applied",
    /// Metadata leader: a restoration from the trash is committed, but the client was not told.
    RestoreApplied = "restore-applied",
    /// Metadata: entries were written to a log file that is not synced.
    LogWritten = "log-written",
    /// Metadata: log entries are synced, but nobody was told.
    LogFlushed = "log-flushed",
    /// Metadata: a vote is durable, but the candidate was not told.
    VoteSaved = "vote-saved",
    /// Metadata: the position up to which the log is purged is durable, but the purged files still exist.
    LogPurged = "log-purged",
    /// Metadata: a log file durably has its final length, but the next one does not exist.
    LogSealed = "log-sealed",
    /// Metadata: the next log file has its name, but the directory is not synced.
    LogNamed = "log-named",
    /// Metadata: a purged log file was removed, but the directory is not synced.
    LogRemoved = "log-removed",
    /// Metadata: one purged log file is durably removed, but others may still exist.
    LogShortened = "log-shortened",
    /// Metadata: a snapshot is written and synced under its temporary name.
    SnapshotWritten = "snapshot-written",
    /// Metadata: a snapshot has its name, but the directory is not synced.
    SnapshotNamed = "snapshot-named",
    /// Metadata: a snapshot durably has its name, but older snapshots and the log entries in it still exist.
    SnapshotRenamed = "snapshot-renamed",
    /// Metadata, as a follower: a snapshot was received completely, under its temporary name.
    SnapshotReceived = "snapshot-received",
    /// Metadata, as a follower: a received snapshot has its name, but the state in memory is the old one.
    SnapshotAdopted = "snapshot-adopted",
    /// Metadata, as a follower: the state is that of a received snapshot, but the log is the old one.
    SnapshotInstalled = "snapshot-installed",
    /// Metadata: the node is stamped as a founder, but the membership is not written.
    FormStamped = "form-stamped",
    /// Metadata, as a node that is being filled: the node is stamped as incomplete.
    JoinBegun = "join-begun",
    /// Metadata, as a node that is being filled: the leader's vote is durable, but nothing was accepted from the
    /// leader.
    JoinPromised = "join-promised",
    /// Metadata, as a node that is being filled: the node has caught up, but is not stamped as complete.
    JoinCaughtUp = "join-caught-up",
    /// Metadata leader: a new node is a member without a vote.
    MemberLearner = "member-learner",
    /// Metadata: a joint membership, which needs two majorities, was applied, but the final one is not written.
    MembershipJoint = "membership-joint",
    /// Metadata: the node has heard that it was removed, but its directory is not stamped.
    RemovalHeard = "removal-heard",
    /// Metadata: the leader has given up its lease for this node, which has not stood for election yet.
    HeirAsked = "heir-asked",
    /// `dfs-meta restore`, `dfs-meta rescue`: the directory is stamped as unfinished.
    AnewBegun = "anew-begun",
    /// `dfs-meta restore`, `dfs-meta rescue`: the snapshot with the new membership is written.
    AnewSnapshot = "anew-snapshot",
    /// `dfs-meta restore`, `dfs-meta rescue`: the vote is saved.
    AnewVoted = "anew-voted",
    /// `dfs-meta restore`, `dfs-meta rescue`: the log is purged, but the last stamp is missing.
    AnewPurged = "anew-purged",
    /// Client: a file was created, but none of its content is stored.
    CreateAnswered = "create-answered",
    /// Client: all chunks of a file are stored, but it is not published.
    PublishStored = "publish-stored",
    /// Client: a file is published, but its writer was not told.
    PublishAnswered = "publish-answered",
    /// Client: a lock is granted, but not recorded for a successor of the process.
    LockGranted = "lock-granted",
    /// Mount: an open file is recorded for a successor, but the kernel was not told its number.
    HandleRecorded = "handle-recorded",
    /// `dfsctl upload`: a chunk is stored, but not noted in the manifest.
    UploadStored = "upload-stored",
    /// `dfsctl upload`: a chunk is noted in the manifest.
    UploadNoted = "upload-noted",
    /// `dfsctl upload`: the file is published, but the manifest still exists.
    UploadPublished = "upload-published",
    /// `dfsctl meta backup`: the backup is complete under its temporary name.
    BackupWritten = "backup-written",
}

/// 0: none; otherwise the number of the point plus one.
static ARMED: AtomicU16 = AtomicU16::new(0);
/// Number of passes left; the process dies at the last one.
static LEFT: AtomicU64 = AtomicU64::new(0);

/// A crash point that is armed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Armed {
    /// The point at which the process dies.
    pub point: Point,
    /// The pass at which it dies, 1 or more.
    pub pass: u64,
}

impl fmt::Display for Armed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { point, pass } = self;
        write!(
            f,
            "{VARIABLE} is set: this process kills itself at pass {pass} of {}",
            point.name()
        )
    }
}

/// Why the value of the variable is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ArmError {
    /// There is no such point.
    #[error(
        "{VARIABLE}: there is no crash point {name:?}; known are {}; unset it for normal work",
        known()
    )]
    Unknown {
        /// The name that was given.
        name: String,
    },
    /// The number after the colon is invalid.
    #[error(
        "{VARIABLE}: {count:?} is no number of passes: give NAME or NAME:N with N from 1 on, or unset it for normal work"
    )]
    Count {
        /// The text after the colon.
        count: String,
    },
}

fn known() -> String {
    Point::ALL
        .iter()
        .map(|point| point.name())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Arms the point that the environment names, if there is one. To be called once, by `main`, which logs the result as a
/// warning: a forgotten variable must not be a riddle.
///
/// # Errors
/// The point is unknown, or its number is invalid.
pub fn arm() -> Result<Option<Armed>, ArmError> {
    let armed = env::var_os(VARIABLE)
        .filter(|text| !text.is_empty())
        .map(parse)
        .transpose()?;
    if let Some(Armed { point, pass }) = armed {
        LEFT.store(pass, Ordering::Relaxed);
        ARMED.store(point as u16 + 1, Ordering::Relaxed);
    }
    Ok(armed)
}

fn parse(text: OsString) -> Result<Armed, ArmError> {
    let text = text.to_string_lossy();
    let (name, count) = text.split_once(':').unwrap_or((&text, "1"));
    let point = Point::ALL
        .iter()
        .copied()
        .find(|point| point.name() == name);
    let point = point.ok_or_else(|| ArmError::Unknown {
        name: name.to_owned(),
    })?;
    let pass = count.parse().ok().filter(|pass| *pass > 0);
    let pass = pass.ok_or_else(|| ArmError::Count {
        count: count.to_owned(),
    })?;
    Ok(Armed { point, pass })
}

/// Marks a place between two durable steps: the process dies here if the point is armed.
#[inline]
pub fn point(point: Point) {
    if ARMED.load(Ordering::Relaxed) == point as u16 + 1 {
        pass(point);
    }
}

#[cold]
fn pass(point: Point) {
    // Other threads may pass while the process dies, which wraps the counter without any effect.
    if LEFT.fetch_sub(1, Ordering::Relaxed) != 1 {
        return;
    }
    // Standard error may be closed, but dying matters more.
    drop(writeln!(
        io::stderr(),
        "crash point {}: this process kills itself",
        point.name()
    ));
    // SAFETY: a plain system call on our own process, which touches no memory.
    unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
    // The signal ends all threads, this one included, but it may take a moment.
    loop {
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, os::unix::process::ExitStatusExt as _, process::Command};

    use super::*;

    fn parsed(text: &str) -> Result<(&'static str, u64), String> {
        parse(text.into())
            .map(|armed| (armed.point.name(), armed.pass))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn a_name_with_or_without_a_number_is_a_point() {
        assert_eq!(parsed("chunk-renamed"), Ok(("chunk-renamed", 1)));
        assert_eq!(parsed("chunk-renamed:7"), Ok(("chunk-renamed", 7)));
        for text in [
            "chunk-renamed:0",
            "chunk-renamed:",
            "chunk-renamed:-1",
            "chunk-renamed:1:2",
        ] {
            assert!(
                parsed(text).is_err_and(|error| error.contains("no number of passes")),
                "{text}"
            );
        }
        let error = parsed("chunk-renmaed").expect_err("a slip");
        assert!(
            error.contains("chunk-renmaed")
                && error.contains("chunk-renamed")
                && error.contains("unset"),
            "{error}"
        );
    }

    #[test]
    fn names_are_unique_and_fit_their_variants() {
        let names: BTreeSet<_> = Point::ALL.iter().map(|point| point.name()).collect();
        assert_eq!(names.len(), Point::ALL.len());
        for point in Point::ALL {
            let variant = format!("{point:?}").to_lowercase();
            assert_eq!(point.name().replace('-', ""), variant);
        }
    }

    /// Run by the next test, in a process of its own.
    #[test]
    #[ignore = "dies"]
    fn dies_at_its_third_pass() {
        let armed = arm().expect("known").expect("set");
        assert_eq!(armed.pass, 3);
        for _ in 0..9 {
            point(Point::ChunkWritten);
        }
        for pass in 1..=3 {
            println!("pass {pass}");
            point(Point::ChunkRenamed);
        }
        unreachable!("killed before");
    }

    #[test]
    fn the_process_is_killed_at_the_pass_that_was_asked_for() {
        let me = env::current_exe().expect("known");
        let mut child = Command::new(me);
        child.args([
            "--ignored",
            "--exact",
            "--nocapture",
            "crash::tests::dies_at_its_third_pass",
        ]);
        let output = child
            .env(VARIABLE, "chunk-renamed:3")
            .output()
            .expect("runs");
        assert_eq!(output.status.signal(), Some(libc::SIGKILL), "{output:?}");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains("pass 3"), "{said}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("crash point chunk-renamed"),
            "{output:?}"
        );
    }
}
