//! Failpoints (crash points): named places between two durable steps where a test can kill the
//! process.
//!
//! Killing a process at a random time rarely hits a window such as the one between a rename and the
//! following fsync, so each such window has a [`Failpoint`]. With `DFS_CRASH_POINT=NAME[:N]` in its
//! environment, a process sends itself SIGKILL when it hits that failpoint for the `N`-th time
//! (default 1). Nothing is unwound or flushed, exactly as if it had been killed from outside.
//!
//! A failpoint that is not armed costs one relaxed load. docs/crash-points.md describes the
//! recovery from each failpoint and names its test.
//!
//! Each variant's comment names the process, and the state in which a crash at that point leaves
//! it. docs/glossary.md defines the terms.

use std::{
    env,
    ffi::OsString,
    fmt,
    io::{self, Write as _},
    sync::atomic::{AtomicU16, AtomicU64, Ordering},
};

use strum::{EnumString, IntoStaticStr, VariantArray};

/// The environment variable that arms a failpoint: `NAME` or `NAME:N`.
pub const VARIABLE: &str = "DFS_CRASH_POINT";

/// A named place between two durable steps. Its name is the variant's name in kebab case.
#[derive(Clone, Copy, PartialEq, Eq, Debug, EnumString, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Failpoint {
    /// Storage: all bytes and the footer are in the temporary file, but nothing is synced.
    ChunkWritten,
    /// Storage: the temporary file is synced, but not renamed.
    ChunkSynced,
    /// Storage: the file has its final name, but its directory is not synced.
    ChunkRenamed,
    /// Storage: a segment was created, but its directory is not synced.
    SegmentCreated,
    /// Storage: records were appended to a segment, but are not synced.
    SegmentWritten,
    /// Storage: the footer of a segment is written, but not synced.
    SegmentFooterWritten,
    /// Storage: copies of a segment's live records are durable, but the originals are not marked as
    /// deleted.
    SegmentCopied,
    /// Storage: a segment has no live record, but its file still exists.
    SegmentEmptied,
    /// Storage: segments are sealed or records are marked as deleted, but the segment index does
    /// not show these changes.
    SegmentIndexOutdated,
    /// Storage: a corrupt record is linked into quarantine, but not marked as deleted.
    RecordQuarantined,
    /// Storage: a record was copied back from quarantine, but is still linked there.
    RecordRestored,
    /// Storage primary: the local replica is durable, but not acknowledged.
    PrimaryStored,
    /// Storage secondary or repair target: the replica is durable, but not acknowledged to the
    /// sender.
    ReplicaStored,
    /// Storage primary: a write quorum of replicas is durable, but the client has no response.
    QuorumStored,
    /// Storage primary: a replica became durable after the response, but is not reported to the
    /// leader.
    LateReplicaStored,
    /// Storage: chunks are deleted, but the deletion is not reported to the leader.
    ChunksDeleted,
    /// Storage: the volume has its identity file, but was never registered.
    IdentityWritten,
    /// Storage: the node is registered, but its node id is not saved.
    NodeRegistered,
    /// Storage: the leader has processed a page of a full chunk report, but the response was not
    /// handled.
    ChunkReportSent,
    /// Storage repair source: the target has its replica, but the result is not reported to the
    /// leader.
    RepairCopied,
    /// Metadata leader: a storage node's registration is committed, but the node has no response.
    RegistrationApplied,
    /// Metadata leader: a page of a chunk report was compared with the metadata, but the result is
    /// not committed.
    ChunkReportCompared,
    /// Metadata leader: the result for a page of a chunk report is committed, but the node has no
    /// response.
    ChunkReportApplied,
    /// Metadata leader: a storage node has reported pending deletes as done, but this is not
    /// committed.
    DeletionReported,
    /// Metadata leader: the other replicas were confirmed, but the excess replica is still in the
    /// metadata.
    TrimConfirmed,
    /// Metadata leader: the excess replica was removed from the metadata, but its node has no
    /// delete command.
    TrimRecorded,
    /// Storage: a corrupt replica was renamed into quarantine, but its old directory is not synced.
    QuarantineRenamed,
    /// Storage: a corrupt replica was quarantined, but not reported to the leader.
    ReplicaQuarantined,
    /// Storage: a replica that became readable again was restored from quarantine, but not reported
    /// to the leader.
    ReplicaReinstated,
    /// Storage: chunks are durable on another disk of the node, but not deleted from their old one.
    ChunksCopiedToDisk,
    /// Storage: a scrub has verified chunks, but its progress is not saved.
    ScrubVerified,
    /// Storage: the node id is saved in only some of the volumes' identity files.
    VolumeIdentityWritten,
    /// Metadata leader: a corrupt replica was removed from the metadata, but its node has no
    /// response.
    CorruptReplicaDropped,
    /// Metadata leader: a repair source has reported finished jobs, but this is not committed.
    RepairReported,
    /// Storage: a compacted chunk is durable, but not reported to the leader.
    CompactionStored,
    /// Metadata leader: a compacted chunk was reported, but the compaction is not proposed.
    CompactionReported,
    /// Metadata leader: a compaction is committed, but the storage node has no response.
    CompactionApplied,
    /// Storage: one output of a stripe job is durable, but perhaps not the others.
    StripeMemberStored,
    /// Storage: a stripe job or its verification is complete, but not reported to the leader.
    StripeJobFinished,
    /// Metadata leader: the outputs of a stripe job were reported, but nothing is proposed.
    StripeReported,
    /// Metadata leader: the new replicas of a stripe job are recorded, but its stripe is unchanged.
    StripeReplicasRecorded,
    /// Metadata leader: a stripe was created or removed, but no node has a delete command.
    StripeApplied,
    /// Metadata leader: trash entries have become garbage, but no garbage is released.
    TrashDropped,
    /// Metadata leader: garbage was released, but no node has a delete command.
    GarbageReleased,
    /// Metadata leader: a step of a subvolume's conversion is committed, but the next is not
    /// proposed.
    ConversionAdvanced,
    /// Metadata leader: part of a deleted snapshot is reclaimed, but the next step is not proposed.
    ReclaimAdvanced,
    /// Metadata leader: a scheduled snapshot was taken or deleted, but the next change of the
    /// schedule is not proposed.
    ScheduleAdvanced,
    /// Metadata leader: one step of a mirror target's background work is committed, but the next is
    /// not proposed. The work is to rewind to an earlier snapshot, to publish a received snapshot,
    /// or to become writable.
    MirrorAdvanced,
    /// Mirror worker: the next snapshot is taken, but the target does not know of it.
    MirrorSnapshotTaken,
    /// Mirror worker: the chunks of a page of the snapshot stream are stored on the target, but the
    /// page is not sent.
    MirrorPageStored,
    /// Mirror worker: a page is applied, but the next is not sent.
    MirrorPageApplied,
    /// Mirror worker: the target has published the snapshot, but the source has not recorded that.
    MirrorPublished,
    /// Backup: the packs of a checkpoint are stored, but the index does not refer to them.
    BackupPacksStored,
    /// Backup: the repository's index records a checkpoint, but the next page of the snapshot
    /// stream is not written, or the backup's run is still registered.
    BackupCheckpointed,
    /// Prune: the index has changed or packs were rewritten, but the unused packs are not deleted.
    PruneAdvanced,
    /// Restore of a part of a backup: it is complete in its temporary directory, but has not been
    /// moved.
    RestoreStaged,
    /// Local restore: its files are durable, but its progress file is not updated or removed.
    LocalRestoreSynced,
    /// Metadata leader: orphan chunks are scheduled for deletion, but no node has a delete command.
    OrphanDeleteScheduled,
    /// Metadata leader: a lease of inode numbers is committed, but the client has no response.
    InodesLeased,
    /// Metadata leader: a name is reserved, but the client has no response.
    NameReserved,
    /// Metadata leader: a file commit is applied, but the client has no response.
    CommitApplied,
    /// Metadata leader: a restore from the trash is committed, but the client has no response.
    RestoreApplied,
    /// Metadata: entries were written to a log file that is not synced.
    LogWritten,
    /// Metadata: log entries are synced, but not acknowledged.
    LogFlushed,
    /// Metadata: a vote is durable, but the candidate has no response.
    VoteSaved,
    /// Metadata: the purge position of the log is durable, but the purged files still exist.
    LogPurged,
    /// Metadata: a log file is sealed at its final length, but the next file does not exist.
    LogSealed,
    /// Metadata: the next log file has its final name, but the directory is not synced.
    LogRenamed,
    /// Metadata: a purged log file was removed, but the directory is not synced.
    LogRemoved,
    /// Metadata: one purged log file is durably removed, but others may still exist.
    LogShortened,
    /// Metadata: an empty store is durable under its temporary name.
    StoreCreated,
    /// Metadata: a corrupt store is set aside, but no other store has replaced it.
    StoreQuarantined,
    /// Metadata: a checkpoint is durable, but the log entries it covers still exist.
    CheckpointDurable,
    /// Metadata follower: a snapshot was received completely, under its temporary name.
    SnapshotReceived,
    /// Metadata follower: a received snapshot is durable, but has not replaced the store.
    SnapshotAdopted,
    /// Metadata follower: a received snapshot has replaced the store, but the directory is not
    /// synced.
    SnapshotRenamed,
    /// Metadata follower: a received snapshot is in use, but the old log may not be purged.
    SnapshotInstalled,
    /// Metadata: the identity file marks the node as a founding member, but the membership is not
    /// written.
    BootstrapStarted,
    /// Joining metadata node: the identity file marks the node as incomplete.
    JoinStarted,
    /// Joining metadata node: the leader's vote is durable, but no entry was accepted from the
    /// leader.
    JoinVoted,
    /// Joining metadata node: the node has caught up, but its identity file does not mark it as
    /// complete.
    JoinCaughtUp,
    /// Metadata leader: a new node was added as a learner, but not promoted to voter.
    MemberLearner,
    /// Metadata: a joint membership was applied, but the final membership is not written.
    MembershipJoint,
    /// Metadata: the node has learned of its removal, but its identity file does not record it.
    RemovalReceived,
    /// Metadata: the leader has transferred leadership to this node, which has not started the
    /// election yet.
    LeaderTransferReceived,
    /// `dfs-meta restore`, `dfs-meta rescue`: the identity file marks the directory as unfinished.
    RecoveryStarted,
    /// `dfs-meta restore`, `dfs-meta rescue`: the store with the new membership is written.
    RecoverySnapshotWritten,
    /// `dfs-meta restore`, `dfs-meta rescue`: the vote is saved.
    RecoveryVoted,
    /// `dfs-meta restore`, `dfs-meta rescue`: the log is purged, but the final identity file is not
    /// written.
    RecoveryPurged,
    /// Client: the name of a new file is reserved, but none of its content is stored.
    CreateAcknowledged,
    /// Client: all chunks of a file are stored, but the file is not committed.
    CommitChunksStored,
    /// Client: data is committed to an unnamed staging inode, but not yet to the file that it is
    /// meant for.
    CommitStaged,
    /// Client: a file is committed, but the writer has not received the result.
    CommitAcknowledged,
    /// Client: a lock is granted, but not checkpointed for session resume.
    LockGranted,
    /// Mount: an open file is checkpointed for mount takeover, but the kernel has not received its
    /// handle.
    HandleRecorded,
    /// Client: blocks are written to a file of the disk cache, but the tags that validate them are
    /// not.
    CacheDataWritten,
    /// `dfsctl upload`: a chunk is stored, but not recorded in the manifest.
    UploadStored,
    /// `dfsctl upload`: a chunk is recorded in the manifest.
    UploadRecorded,
    /// `dfsctl upload`: the file is committed, but the manifest still exists.
    UploadCommitted,
    /// `dfsctl meta backup`: the backup is complete under its temporary name.
    BackupWritten,
    /// `dfsctl init`: all files are written, but the node's credentials have their staging name.
    InitStaged,
    /// `dfsctl join`: the configuration is written, but the credentials are not.
    JoinConfigured,
    /// `dfsctl reset`: the data of a server is deleted, but its identity file is not.
    ResetEmptied,
    /// CSI controller: the record of a volume names tokens that are not registered. A new volume
    /// also has no directory.
    CsiVolumeRecorded,
    /// CSI controller: the directory of a volume exists, but is not a subvolume.
    CsiDirectoryCreated,
    /// CSI controller: part of a volume's source is cloned.
    CsiCloneAdvanced,
    /// CSI controller: a volume has its content and its tokens, but its record is not marked as
    /// ready.
    CsiTokensCreated,
    /// CSI controller: a volume is ready, but the temporary snapshot of its source still exists.
    CsiVolumeReady,
    /// CSI controller: a volume is marked as deleted, but its tokens and credentials are valid.
    CsiVolumeRetired,
    /// CSI controller: the join tokens of a volume are revoked. If the volume is being deleted, its
    /// credentials are not revoked yet. If the tokens are being replaced, the new ones are not
    /// recorded yet.
    CsiTokensRevoked,
    /// CSI controller: a deleted volume is no longer a subvolume, but its directory exists.
    CsiSubvolumeRemoved,
    /// CSI controller: the directory of a deleted volume is removed, but its record is not.
    CsiDirectoryRemoved,
    /// CSI controller: a snapshot has a record, but was not taken.
    CsiSnapshotRecorded,
    /// CSI controller: a snapshot is deleted, but its record is not.
    CsiSnapshotDeleted,
    /// S3 gateway: a directory was created for a key, but is not marked as implicit.
    S3DirectoryCreated,
    /// S3 gateway: an object is deleted, but the directories that were created for it exist.
    S3ObjectDeleted,
    /// S3 gateway: the directory of a multipart upload exists, but does not name its key.
    S3UploadCreated,
    /// S3 gateway: the object of a multipart upload is committed, but its directory is not removed.
    S3UploadCompleted,
}

impl Failpoint {
    /// All failpoints.
    pub const ALL: &'static [Self] = Self::VARIANTS;

    /// The name used in the environment variable and in the documentation.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Discriminant of the armed failpoint plus one, or 0 if none is armed.
static ARMED: AtomicU16 = AtomicU16::new(0);
/// Number of hits left; the last one kills the process.
static HITS_LEFT: AtomicU64 = AtomicU64::new(0);

/// An armed failpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ArmedFailpoint {
    /// Where the process is killed.
    pub point: Failpoint,
    /// The number of the hit that kills the process, starting at 1.
    pub hit: u64,
}

impl fmt::Display for ArmedFailpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { point, hit } = self;
        write!(
            f,
            "{VARIABLE} is set: this process will kill itself at hit {hit} of {}",
            point.name()
        )
    }
}

/// An invalid value of [`VARIABLE`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ArmError {
    /// No failpoint has this name.
    #[error(
        "{VARIABLE}: unknown crash point {name:?}; valid names are {}; unset the variable for \
         normal operation",
        known_names()
    )]
    Unknown {
        /// The name that was given.
        name: String,
    },
    /// The number after the colon is invalid.
    #[error(
        "{VARIABLE}: invalid hit count {count:?}; use NAME or NAME:N with N at least 1, or \
         unset the variable for normal operation"
    )]
    InvalidCount {
        /// The text after the colon.
        count: String,
    },
}

fn known_names() -> String {
    Failpoint::ALL
        .iter()
        .map(|point| point.name())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Arms the failpoint named in the environment, if any. `main` calls this once and logs the result
/// as a warning, so that a forgotten variable is easy to diagnose.
///
/// # Errors
/// Fails if the name is unknown or the hit count is invalid.
pub fn arm() -> Result<Option<ArmedFailpoint>, ArmError> {
    let armed = env::var_os(VARIABLE)
        .filter(|text| !text.is_empty())
        .map(parse)
        .transpose()?;
    if let Some(ArmedFailpoint { point, hit }) = armed {
        HITS_LEFT.store(hit, Ordering::Relaxed);
        ARMED.store(point as u16 + 1, Ordering::Relaxed);
    }
    Ok(armed)
}

fn parse(text: OsString) -> Result<ArmedFailpoint, ArmError> {
    let text = text.to_string_lossy();
    let (name, count) = text.split_once(':').unwrap_or((&text, "1"));
    let point = name.parse().map_err(|_| ArmError::Unknown {
        name: name.to_owned(),
    })?;
    let hit = count.parse().ok().filter(|hit| *hit > 0);
    let hit = hit.ok_or_else(|| ArmError::InvalidCount {
        count: count.to_owned(),
    })?;
    Ok(ArmedFailpoint { point, hit })
}

/// Marks a place between two durable steps. Kills the process if this failpoint is armed.
#[inline]
pub fn hit(point: Failpoint) {
    if ARMED.load(Ordering::Relaxed) == point as u16 + 1 {
        count_hit(point);
    }
}

#[cold]
fn count_hit(point: Failpoint) {
    // Other threads may get here while the process is dying. That wraps the counter, which is
    // harmless.
    if HITS_LEFT.fetch_sub(1, Ordering::Relaxed) != 1 {
        return;
    }
    // Ignore errors: standard error may be closed.
    drop(writeln!(
        io::stderr(),
        "crash point {}: this process kills itself",
        point.name()
    ));
    // SAFETY: a plain system call on our own process, which touches no memory.
    unsafe { libc::kill(libc::getpid(), libc::SIGKILL) };
    // Signal delivery is asynchronous, and this thread must not run past the failpoint.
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
            .map(|armed| (armed.point.name(), armed.hit))
            .map_err(|error| error.to_string())
    }

    #[test]
    fn parses_name_with_optional_hit_count() {
        assert_eq!(parsed("chunk-renamed"), Ok(("chunk-renamed", 1)));
        assert_eq!(parsed("chunk-renamed:7"), Ok(("chunk-renamed", 7)));
        for text in [
            "chunk-renamed:0",
            "chunk-renamed:",
            "chunk-renamed:-1",
            "chunk-renamed:1:2",
        ] {
            assert!(
                parsed(text).is_err_and(|error| error.contains("invalid hit count")),
                "{text}"
            );
        }
        let error = parsed("chunk-renmaed").expect_err("misspelled");
        assert!(
            error.contains("chunk-renmaed")
                && error.contains("chunk-renamed")
                && error.contains("unset"),
            "{error}"
        );
    }

    #[test]
    fn names_are_unique_and_match_variants() {
        let names: BTreeSet<_> = Failpoint::ALL.iter().map(|point| point.name()).collect();
        assert_eq!(names.len(), Failpoint::ALL.len());
        for point in Failpoint::ALL {
            let variant = format!("{point:?}").to_lowercase();
            assert_eq!(point.name().replace('-', ""), variant);
        }
    }

    fn dies_at_third_hit() {
        let armed = arm().expect("known").expect("set");
        assert_eq!(armed.hit, 3);
        for _ in 0..9 {
            hit(Failpoint::ChunkWritten);
        }
        for count in 1..=3 {
            println!("hit {count}");
            hit(Failpoint::ChunkRenamed);
        }
        unreachable!("killed before");
    }

    #[test]
    fn process_is_killed_at_requested_hit() {
        // The test runs itself in a child process, which is the one that dies.
        if env::var_os(VARIABLE).is_some() {
            return dies_at_third_hit();
        }
        let _child = crate::CHILD_PROCESS.lock();
        let me = env::current_exe().expect("known");
        let mut child = Command::new(me);
        child.args([
            "--exact",
            "--nocapture",
            "failpoint::tests::process_is_killed_at_requested_hit",
        ]);
        let output = child
            .env(VARIABLE, "chunk-renamed:3")
            .output()
            .expect("runs");
        assert_eq!(output.status.signal(), Some(libc::SIGKILL), "{output:?}");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("hit 3"), "{stdout}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("crash point chunk-renamed"),
            "{output:?}"
        );
    }
}
