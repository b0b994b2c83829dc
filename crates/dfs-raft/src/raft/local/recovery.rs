//! Disaster recovery: bootstraps a single-node cluster from a backup (restore) or from the last
//! surviving member (rescue). Both run offline.
//!
//! Both take these steps: mark the identity file as unfinished, write a store whose membership has
//! only this node, create an empty log with a new vote, and record a new cluster epoch in the
//! identity file.
//!
//! ```text
//! identity: unfinished ── store with one member ── log: vote, purged ── identity: member, new epoch
//! ```
//!
//! After a crash between any two steps, no node starts on the directory, and the command can be run
//! again: a restore starts over, a rescue continues from what is on disk.
//!
//! The log is replaced by an empty one, so a corrupt log no longer prevents the node from starting.
//! A rescue first applies the old log. It skips corrupt ranges whose entries the store already
//! contains. At any other corruption it stops reading, and reports the remaining entries as lost.
//!
//! Both commands load a new store and rename it over the old one, so they need space for a copy.
//!
//! The new epoch fences the nodes of the old cluster: messages from another epoch are rejected.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use dfs_fsm::{FEATURE_VERSION_MAX, MetaState, RestoreInfo, kv::catch_fault};
use dfs_os::{
    clock::unix_now_ns,
    failpoint::{self, Failpoint},
};
use dfs_process::backup::{self, MetadataBackupError};
use dfs_rpc::security::{AuthorityError, CertificateIssuer, CredentialsError};
use dfs_types::{
    ClusterId,
    credential::{AccessScope, CREDENTIAL_NAME_MAX, Role},
    units::format_utc,
};
use futures::future::BoxFuture;
use openraft::{Membership, storage::RaftLogStorage as _};

use super::data_dir::{DataDir, DataDirError};
use crate::{
    raft::{error::RaftNodeError, settings::Member},
    raft_types::{LeaderId, LogId, SnapshotMeta, StoredMembership, Vote},
    store::{
        AppliedState, CheckpointHeader, STORE_DIRECTORY, StagedStore, StoreDir, StoreError,
        StoreSettings, read_block,
    },
    timeline::Timeline,
    wal::{self, LogStore, SalvagedWal},
};

/// An error from a restore or rescue.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The recorded Raft term has no successor.
    #[error(
        "cannot start a new Raft term: the recorded one is the largest possible; restore an \
         earlier backup"
    )]
    TermOverflow,
    /// The backup is invalid.
    #[error("cannot use {path}: {source}")]
    Backup {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: MetadataBackupError,
    },
    /// The clock of this machine, or of the node that created the backup, is wrong.
    #[error(
        "cannot restore a backup from the future: the local time is {now} UTC, but the backup \
         was created at {made} UTC. Set the clock first, because the new epoch is derived \
         from it and must exceed that of any earlier restore. If the clock is right, add \
         --epoch-above {epoch}"
    )]
    Clock {
        /// The time of this machine.
        now: String,
        /// The time of the backup.
        made: String,
        /// The epoch in the backup.
        epoch: u64,
    },
    /// The directory already has data.
    #[error(
        "cannot restore into {path}: the directory already holds data of a metadata node. Use \
         a new directory"
    )]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory has no data that could be rescued.
    #[error(
        "cannot rescue {path}: the directory holds no cluster metadata, so there is nothing to \
     rescue"
    )]
    NothingToRescue {
        /// The data directory.
        path: PathBuf,
    },
    /// The certificate authority in the backup is unusable.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The new credentials cannot be saved.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The directory or its contents cannot be used.
    #[error(transparent)]
    Start(#[from] RaftNodeError),
    /// An I/O error.
    #[error("cannot use {path}: {source}")]
    Io {
        /// The file or directory that was accessed.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

impl From<DataDirError> for RecoveryError {
    fn from(error: DataDirError) -> Self {
        Self::Start(error.into())
    }
}

impl From<StoreError> for RecoveryError {
    fn from(error: StoreError) -> Self {
        Self::Start(error.into())
    }
}

/// The position from which the recovered cluster starts.
struct RecoveryOrigin {
    last: LogId,
    /// The highest term in which the node is known to have voted.
    voted: u64,
    now_ns: i64,
    cluster: ClusterId,
    epoch: u64,
    /// Whether the log had entries that could not be read.
    has_lost: bool,
}

/// Tolerated clock skew between two machines, in nanoseconds.
const CLOCK_SKEW_MAX_NS: i64 = 60_000_000_000;

/// Creates the data directory of `me` from the backup at `from`. Returns the backup header and the
/// new epoch, which is greater than `epoch_above`. If `credentials` is set, that file is replaced
/// by new credentials for `me`, issued by the certificate authority in the backup.
///
/// # Errors
/// The backup is corrupt, the directory has data, a file cannot be written, or the backup is from
/// the future and `epoch_above` is not set.
pub fn restore<'a>(
    from: &'a Path,
    data_dir: &'a Path,
    me: &'a Member,
    epoch_above: Option<u64>,
    credentials: Option<&'a Path>,
) -> BoxFuture<'a, Result<(backup::MetadataBackupHeader, u64), RecoveryError>> {
    Box::pin(async move {
        let bad = |source: MetadataBackupError| RecoveryError::Backup {
            path: from.to_owned(),
            source,
        };
        let io = |path: &Path| {
            let path = path.to_owned();
            move |source| RecoveryError::Io { path, source }
        };
        // Check the whole backup before creating anything.
        let (head, _) = backup::verify(fs::File::open(from).map_err(io(from))?).map_err(bad)?;
        let done_ns = unix_now_ns();
        if epoch_above.is_none() && done_ns.saturating_add(CLOCK_SKEW_MAX_NS) < head.created_ns {
            return Err(RecoveryError::Clock {
                now: format_utc(done_ns),
                made: format_utc(head.created_ns),
                epoch: head.epoch,
            });
        }
        let dir = DataDir::lock(data_dir, me)?;
        // A node that has waited in vain to join leaves an identity file, but no data.
        let has_data = dir.cluster().is_some() || dir.is_complete();
        if has_data && dir.unfinished() != "restore" {
            return Err(RecoveryError::NotEmpty {
                path: data_dir.to_owned(),
            });
        }
        dir.set_unfinished("restore")?;
        for part in ["raft", STORE_DIRECTORY].map(|part| data_dir.join(part)) {
            if part.exists() {
                fs::remove_dir_all(&part).map_err(io(&part))?;
            }
        }
        let store_dir = open_store_dir(&dir)?;
        let mut file = std::io::BufReader::new(fs::File::open(from).map_err(io(from))?);
        backup::skip_header(&mut file).map_err(bad)?;
        let mut incoming = store_dir.begin_load(store_dir.permit()?)?;
        while !incoming.is_complete() {
            incoming.push(&read_block(&mut file).map_err(io(from))?)?;
        }
        let staged = incoming.finish(&CheckpointHeader::default())?;
        let state = staged.state();
        let cluster = state
            .cluster()
            .id()
            .ok_or_else(|| bad(MetadataBackupError::Corrupt("it has no cluster id")))?;
        if let Some(path) = credentials {
            write_credentials(state, me, path)?;
        }
        let last = LogId::new(
            LeaderId {
                term: head.last_term,
                node_id: me.raft_id,
            },
            head.last_index,
        );
        // Cluster time may have been ahead of the wall clock. Deletion times must not lie in the
        // future, or the deleted data would be retained until then.
        let now_ns = head
            .created_ns
            .max(state.chunks().backup_holds().generation_end_ns());
        let epoch = head.epoch.max(epoch_above.unwrap_or(0));
        let origin = RecoveryOrigin {
            last,
            voted: 0,
            now_ns,
            cluster,
            epoch,
            has_lost: false,
        };
        let restored = RestoreInfo {
            as_of_ns: head.created_ns,
            done_ns,
            rescued: false,
        };
        let epoch = bootstrap_single_node(&dir, &store_dir, staged, me, origin, restored).await?;
        Ok((head, epoch))
    })
}

fn open_store_dir(dir: &DataDir) -> Result<StoreDir, StoreError> {
    StoreDir::open(
        dir.path(),
        StoreSettings::default().cache_bytes,
        FEATURE_VERSION_MAX,
    )
}

fn write_credentials(state: &MetaState, me: &Member, path: &Path) -> Result<(), RecoveryError> {
    let issuer = CertificateIssuer::from_bundle(state.cluster().security().trust_bundle())?;
    let name: String = me.name.chars().take(CREDENTIAL_NAME_MAX).collect();
    let addresses = vec![me.address.clone()];
    let credentials = issuer.issue(&name, Role::Meta, AccessScope::default(), addresses)?;
    Ok(credentials.save(path)?)
}

/// The recoverable state in a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RescueReport {
    /// The node that owns the directory, with its address in the membership.
    pub me: Member,
    /// The cluster that the node belonged to.
    pub cluster: ClusterId,
    /// Names of the voters in the last membership, including this node.
    pub voters: Vec<String>,
    /// Index of the last log entry.
    pub last_index: u64,
    /// Raft term of that entry.
    pub last_term: u64,
    /// Index of the last entry known to be committed.
    pub committed_index: u64,
    /// Cluster time of the last applied batch, in nanoseconds since the Unix epoch.
    pub last_ns: i64,
    /// Whether the node was a full member. If not, it may lack entries that it had acknowledged.
    pub complete: bool,
    /// Number of inodes.
    pub inodes: u64,
    /// Number of chunks.
    pub chunks: u64,
    /// One description per corrupt part of the log.
    pub damage: Vec<String>,
    /// First and last index of the entries that are lost to corruption.
    pub lost: Option<(u64, u64)>,
}

/// Reports what a rescue of `data_dir` would recover. Modifies nothing that a normal start would
/// not modify.
///
/// # Errors
/// The directory cannot be read.
pub fn inspect(data_dir: &Path) -> Result<RescueReport, RecoveryError> {
    let dir = lock_data_dir(data_dir)?;
    Ok(replay(&dir, &open_store_dir(&dir)?)?.report)
}

/// Makes the node that owns the directory the only member of its cluster. Returns the new epoch,
/// which is higher than `epoch_above`. `address` is the new address of the node, if it changes.
///
/// # Errors
/// The directory cannot be read or written.
pub fn rescue<'a>(
    data_dir: &'a Path,
    address: Option<&'a str>,
    epoch_above: Option<u64>,
) -> BoxFuture<'a, Result<u64, RecoveryError>> {
    Box::pin(async move {
        let dir = lock_data_dir(data_dir)?;
        let store_dir = open_store_dir(&dir)?;
        let ReplayedLog {
            report,
            state,
            mut origin,
        } = replay(&dir, &store_dir)?;
        origin.epoch = origin.epoch.max(epoch_above.unwrap_or(0));
        let mut me = report.me;
        if let Some(address) = address {
            address.clone_into(&mut me.address);
        }
        let restored = RestoreInfo {
            as_of_ns: report.last_ns,
            done_ns: unix_now_ns(),
            rescued: true,
        };
        // Copying the store reads every record, so corruption is found before anything is changed.
        let staged = store_dir.copy(state.state(), &state.header())?;
        drop(state);
        dir.set_unfinished("rescue")?;
        bootstrap_single_node(&dir, &store_dir, staged, &me, origin, restored).await
    })
}

fn lock_data_dir(data_dir: &Path) -> Result<DataDir, RecoveryError> {
    let (name, raft_id) = DataDir::owner(data_dir)?.ok_or_else(|| nothing_to_rescue(data_dir))?;
    let me = Member {
        raft_id,
        name,
        address: String::new(),
    };
    Ok(DataDir::lock(data_dir, &me)?)
}

fn nothing_to_rescue(path: &Path) -> RecoveryError {
    RecoveryError::NothingToRescue {
        path: path.to_owned(),
    }
}

/// The result of [`replay`].
struct ReplayedLog {
    report: RescueReport,
    state: AppliedState,
    origin: RecoveryOrigin,
}

/// Replays the whole log. That includes entries that this node does not know to be committed,
/// because the leader may have committed and acknowledged them. The result stays in memory: if the
/// rescue is not carried out, the store must still contain only committed entries.
fn replay(dir: &DataDir, store_dir: &StoreDir) -> Result<ReplayedLog, RecoveryError> {
    let store = store_dir.open_store()?;
    let mut state = store.map(|store| store.state).unwrap_or_default();
    let covered = state.last_log_id().map(|id| id.index);
    let mut next = covered.map_or(0, |index| index + 1);
    let log = SalvagedWal::open(&dir.path().join("raft"), next)?;
    loop {
        // Read in batches, because the log may not fit in memory.
        let entries = log.read(next)?;
        let Some(last) = entries.last() else { break };
        next = last.log_id.index + 1;
        let mut entries = state.decode(entries, FEATURE_VERSION_MAX)?;
        (state, _) = state
            .apply(&mut entries, usize::MAX)
            .map_err(StoreError::from)?;
    }
    let (Some(last), Some(cluster)) = (state.last_log_id(), state.state().cluster().id()) else {
        return Err(match log.hard_state.purged {
            Some(purged) => StoreError::NoStore {
                path: store_dir.path().to_owned(),
                purged: purged.index,
            }
            .into(),
            None => nothing_to_rescue(dir.path()),
        });
    };
    let membership = state.header().meta.last_membership;
    let (name, raft_id) =
        DataDir::owner(dir.path())?.ok_or_else(|| nothing_to_rescue(dir.path()))?;
    let members = membership.membership();
    let address = members
        .get_node(&raft_id)
        .map(|node| node.address.clone())
        .unwrap_or_default();
    let counters = catch_fault(|| state.state().counters()).map_err(StoreError::from)?;
    let report = RescueReport {
        me: Member {
            raft_id,
            name,
            address,
        },
        cluster,
        voters: members
            .voter_ids()
            .filter_map(|id| Some(members.get_node(&id)?.name.clone()))
            .collect(),
        last_index: last.index,
        last_term: last.leader_id.term,
        committed_index: log
            .hard_state
            .committed
            .map(|id| id.index)
            .max(covered)
            .unwrap_or(0)
            .min(last.index),
        last_ns: state.now_ns(),
        complete: dir.is_complete(),
        inodes: counters.inodes,
        chunks: counters.chunks,
        damage: log.damage,
        lost: log.lost,
    };
    let origin = RecoveryOrigin {
        last,
        voted: log.hard_state.vote.map_or(0, |vote| vote.leader_id.term),
        now_ns: state.now_ns(),
        cluster,
        epoch: dir.epoch(),
        has_lost: report.lost.is_some(),
    };
    Ok(ReplayedLog {
        report,
        state,
        origin,
    })
}

/// Writes the store, log and identity file of the new single-node cluster. Returns its epoch.
async fn bootstrap_single_node(
    dir: &DataDir,
    store_dir: &StoreDir,
    staged: StagedStore,
    me: &Member,
    origin: RecoveryOrigin,
    restored: RestoreInfo,
) -> Result<u64, RecoveryError> {
    let RecoveryOrigin {
        last,
        voted,
        now_ns,
        cluster,
        epoch,
        has_lost,
    } = origin;
    let next_term = voted
        .max(last.leader_id.term)
        .checked_add(1)
        .ok_or(RecoveryError::TermOverflow)?;
    failpoint::hit(Failpoint::RecoveryStarted);
    let done_ns = restored.done_ns.max(now_ns);
    let epoch = epoch.max(staged.state().cluster().header().accepted_epoch);
    let membership = Membership::new(
        vec![BTreeSet::from([me.raft_id])],
        BTreeMap::from([(me.raft_id, me.to_node())]),
    )
    .map_err(RaftNodeError::raft)?;
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), membership),
    };
    let header = CheckpointHeader {
        meta,
        now_ns: done_ns,
        timeline: Timeline::default(),
    };
    let staged = staged.update(&header, |state| {
        // Trash entries do not age while the cluster is down.
        state.advance_clock(now_ns, done_ns);
        // Scales the jump with which new ids skip those that the old cluster may have assigned
        // later. It is random, so that two recoveries from the same state assign different ids, and
        // has only 16 bits, so that inode numbers stay exact as floating-point values.
        let leap = 1 + u64::from(rand::random::<u16>());
        let restored = RestoreInfo {
            done_ns,
            ..restored
        };
        state.resume_from(last.index, restored, leap);
    })?;
    store_dir.replace(staged)?;
    failpoint::hit(Failpoint::RecoverySnapshotWritten);
    let path = dir.path().join("raft");
    if has_lost {
        wal::quarantine(&path)?;
    }
    wal::remove(&path)?;
    let mut log = LogStore::open(&path)?;
    log.save_vote(&Vote::new(next_term, me.raft_id))
        .await
        .map_err(RaftNodeError::raft)?;
    failpoint::hit(Failpoint::RecoveryVoted);
    log.purge(last).await.map_err(RaftNodeError::raft)?;
    log.close().await.map_err(RaftNodeError::raft)?;
    failpoint::hit(Failpoint::RecoveryPurged);
    // The epoch is derived from the clock, so that the later of two restores from the same backup
    // gets the higher epoch, and fences the nodes of the earlier restore.
    let by_clock = u64::try_from(restored.done_ns / 1_000_000).unwrap_or(0);
    let epoch = by_clock.max(epoch.saturating_add(1));
    dir.finish_recovery(cluster, epoch)?;
    Ok(epoch)
}

#[cfg(test)]
mod tests {
    use dfs_fsm::{ClusterSettings, Command, CommandBatch, CommandReply};
    use dfs_proto::{
        convert::{id_bytes, kind_to_wire},
        v1::{self, mutate_request::Op},
    };
    use dfs_types::{FileKind, InodeId};

    use super::*;

    const YEAR_NS: i64 = 365 * 86_400_000_000_000;

    fn me() -> Member {
        Member {
            raft_id: 1,
            name: "meta-1".into(),
            address: "host:1".into(),
        }
    }

    const BEGIN_BACKUP: Command = Command::BeginBackupHoldS(0);
    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn apply(state: &mut MetaState, now_ns: i64, commands: Vec<Command>) -> CommandReply {
        let outcomes = state.apply(&CommandBatch { now_ns, commands });
        outcomes
            .into_iter()
            .map(|outcome| outcome.expect("command succeeds"))
            .next_back()
            .expect("at least one")
    }

    /// Writes a backup that was made at `created_ns`, in epoch 7, while cluster time was `now_ns`.
    fn back_up(path: &Path, created_ns: i64, now_ns: i64) {
        let mut state = MetaState::default();
        let init = Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(CLUSTER.as_bytes()),
            settings: Some(ClusterSettings::default().into()),
        });
        apply(&mut state, now_ns, vec![init, BEGIN_BACKUP]);
        write(path, created_ns, &state);
    }

    fn write(path: &Path, created_ns: i64, state: &MetaState) {
        let head = backup::MetadataBackupHeader {
            cluster_id: CLUSTER.to_string(),
            epoch: 7,
            created_ns,
            created_by: "meta-1".into(),
            version: "1".into(),
            last_index: 1,
            last_term: 1,
            chunk_size: 1,
            replication: 1,
            write_quorum: 1,
            inodes: 1,
            chunks: 0,
            nodes: 0,
            pending: 0,
        };
        let file = fs::File::create(path).expect("a new file");
        backup::write(file, &head, |sink| crate::write_records(state, sink))
            .expect("backup is written");
    }

    #[tokio::test]
    async fn epoch_above_overrides_epoch_from_wrong_clock() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let now_ns = unix_now_ns();
        back_up(&from, now_ns, now_ns);
        let seen = u64::try_from((now_ns + YEAR_NS) / 1_000_000).expect("positive");
        let (_, epoch) = restore(&from, &tmp.path().join("a"), &me(), None, None)
            .await
            .expect("restored");
        assert!((8..seen).contains(&epoch));
        let (_, epoch) = restore(&from, &tmp.path().join("b"), &me(), Some(seen), None)
            .await
            .expect("restored");
        assert_eq!(epoch, seen + 1);
        assert_eq!(
            rescue(&tmp.path().join("a"), None, Some(seen))
                .await
                .expect("rescued"),
            seen + 1
        );
    }

    #[tokio::test]
    async fn restore_keeps_cluster_time_that_is_ahead_of_wall_clock() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let data_dir = tmp.path().join("a");
        let now_ns = unix_now_ns();
        back_up(&from, now_ns, now_ns + YEAR_NS);
        restore(&from, &data_dir, &me(), None, None)
            .await
            .expect("restored");
        let inspect = inspect(&data_dir).expect("it has a checkpoint");
        assert!(inspect.last_ns >= now_ns + YEAR_NS);
    }

    #[tokio::test]
    async fn trash_does_not_age_during_downtime() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let data_dir = tmp.path().join("a");
        let removed_ns = unix_now_ns() - YEAR_NS;
        let mut state = MetaState::default();
        let init = Command::InitCluster(v1::LogInitCluster {
            cluster_id: id_bytes(CLUSTER.as_bytes()),
            settings: Some(ClusterSettings::default().into()),
        });
        let keep = Command::SetTrashRetentionNs(YEAR_NS);
        let open = Command::OpenSession(v1::LogOpenSession {
            client_id: id_bytes(&[9; 16]),
            description: String::new(),
            credential: Some((&crate::test_support::unrestricted()).into()),
        });
        let CommandReply::Session { session } =
            apply(&mut state, removed_ns, vec![init, keep, open])
        else {
            panic!("a session was opened");
        };
        let parent = InodeId::ROOT;
        let name = b"f".to_vec();
        let kind = FileKind::File;
        let make = Op::Mknod(v1::Mknod {
            parent: parent.0,
            name: name.clone().into(),
            kind: kind_to_wire(kind).into(),
            mode: 0o644,
            umask: 0,
            uid: 0,
            gid: 0,
            rdev: 0,
        });
        let changes = (1..).zip([
            make,
            Op::Unlink(v1::Unlink {
                parent: parent.0,
                name: name.into(),
                ..v1::Unlink::default()
            }),
        ]);
        let changes = changes.map(|(seq, op)| {
            Command::Mutate(v1::MutateRequest {
                session_id: session.0,
                seq,
                acked: 0,
                op: Some(op),
            })
        });
        apply(
            &mut state,
            removed_ns,
            changes.chain([BEGIN_BACKUP]).collect(),
        );
        write(&from, removed_ns, &state);
        restore(&from, &data_dir, &me(), None, None)
            .await
            .expect("restored");
        let dir = lock_data_dir(&data_dir).expect("a node");
        let store_dir = open_store_dir(&dir).expect("opens");
        let replayed = replay(&dir, &store_dir).expect("it has a checkpoint");
        let last_ns = replayed.report.last_ns;
        let state = replayed.state.state();
        assert!(last_ns > removed_ns + YEAR_NS / 2);
        assert_eq!(state.namespace().trash_by_age().count(), 1);
        let aged = state.namespace().older_than(
            state.namespace().trash_by_age(),
            last_ns,
            3_600_000_000_000,
        );
        assert_eq!(
            aged.count(),
            0,
            "downtime must not count towards trash retention"
        );
    }

    #[tokio::test]
    async fn restore_rejects_backup_from_the_future() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let now_ns = unix_now_ns();
        back_up(&from, now_ns + YEAR_NS, now_ns);
        let error = restore(&from, &tmp.path().join("a"), &me(), None, None)
            .await
            .expect_err("the clock is wrong");
        assert!(error.to_string().ends_with("--epoch-above 7"), "{error}");
        assert!(!tmp.path().join("a").exists());
        restore(&from, &tmp.path().join("a"), &me(), Some(7), None)
            .await
            .expect("the clock is right");
    }
}
