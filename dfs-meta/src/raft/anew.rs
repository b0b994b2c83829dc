//! Creates the data directory of the first node of a cluster that continues from an older state, which was restored
//! from a backup or rescued from the last remaining member. This is done by separate commands, while no node uses the
//! directory.
//!
//! ```text
//! stamp: unfinished ── snapshot with this node as the only member ── log: vote, purged ── stamp: member, new epoch
//! ```
//!
//! If the process dies between any two of these steps, no node starts on the directory. The same command can be run
//! again: a restore starts over, a rescue continues from what is there.
//!
//! The log begins anew. This also gets rid of damage that keeps a node from starting: a rescue skips damaged parts of
//! the log that the snapshot covers, and otherwise stops before the damage and says what is lost.
//!
//! The new epoch keeps out all nodes of the former cluster: they and this node refuse each other's messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use dfs_common::{
    ClusterId,
    backup::{self, BackupError},
    clock::unix_now_ns,
    crash::{self, Point},
    units::utc,
};
use openraft::{
    CommittedLeaderId, Membership,
    storage::{RaftLogStorage as _, RaftStateMachine as _},
};

use super::{
    DataDirError, Member, StartError,
    data_dir::DataDir,
    state_machine::Replica,
    types::{LogId, MetaNode, SnapshotMeta, StoredMembership, Vote},
};
use crate::{
    fsm::{RULES, Restored, SnapshotError, State},
    store::{
        Head, LogStore, SnapshotDir, StoreError,
        journal::{self, Salvage},
    },
};

/// The directory could not be created.
#[derive(Debug, thiserror::Error)]
pub enum AnewError {
    /// The recorded term has no successor.
    #[error(
        "cannot start a new term: the recorded term is the largest possible one; restore an earlier backup"
    )]
    TermOverflow,
    /// The backup cannot be used.
    #[error("{path}: {source}")]
    Backup {
        /// The backup file.
        path: PathBuf,
        /// What is wrong with it.
        source: BackupError,
    },
    /// The state in the backup cannot be read.
    #[error("{path}: {source}")]
    State {
        /// The backup file.
        path: PathBuf,
        /// What is wrong with it.
        source: SnapshotError,
    },
    /// The clock of this machine is wrong, or that of the node that made the backup was.
    #[error(
        "this machine believes that it is {now} UTC, but the backup was made at {made} UTC: set the clock first. The epoch is taken from it, and must be higher than that of any earlier restore. If the clock is right, add --epoch-above {epoch}"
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
        "data directory {path} already holds data of a metadata node, which a restore never overwrites. Give a new directory"
    )]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory has no data that could be rescued.
    #[error("data directory {path} holds no metadata of a cluster: there is nothing to rescue")]
    Nothing {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory or its contents cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The disk failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory that was accessed.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

impl From<DataDirError> for AnewError {
    fn from(error: DataDirError) -> Self {
        Self::Start(error.into())
    }
}

impl From<StoreError> for AnewError {
    fn from(error: StoreError) -> Self {
        Self::Start(error.into())
    }
}

fn raft(error: impl ToString) -> AnewError {
    AnewError::Start(StartError::Raft(error.to_string()))
}

/// The state from which a cluster continues.
struct Origin {
    state: State,
    last: LogId,
    /// The highest term in which the node has voted, as far as it is known.
    voted: u64,
    now_ns: i64,
    cluster: ClusterId,
    epoch: u64,
    /// Whether the log had entries that could not be read.
    has_lost: bool,
    /// The index after the last one that the loaded snapshot or backup covers.
    next: u64,
}

/// Clocks of two machines may differ by this much, in nanoseconds.
const CLOCK_ERROR_MAX_NS: i64 = 60_000_000_000;

/// Creates the data directory of `me` from the backup at `from`. Returns the head of the backup and the new epoch, which
/// is higher than `epoch_above`.
///
/// # Errors
/// The backup is damaged, or the directory has data. Without `epoch_above`, also if the backup is from the future.
pub async fn restore(
    from: &Path,
    data_dir: &Path,
    me: &Member,
    epoch_above: Option<u64>,
) -> Result<(backup::Head, u64), AnewError> {
    let bad = |source: BackupError| AnewError::Backup {
        path: from.to_owned(),
        source,
    };
    let io = |path: &Path| {
        let path = path.to_owned();
        move |source| AnewError::Io { path, source }
    };
    // Check the whole backup before creating anything.
    let (head, _) = backup::verify(fs::File::open(from).map_err(io(from))?).map_err(bad)?;
    let mut file = std::io::BufReader::new(fs::File::open(from).map_err(io(from))?);
    backup::skip_head(&mut file).map_err(bad)?;
    let state = State::read_snapshot(&mut file).map_err(|source| AnewError::State {
        path: from.to_owned(),
        source,
    })?;
    let cluster = state
        .cluster_id()
        .ok_or_else(|| bad(BackupError::Damaged("it names no cluster")))?;
    let done_ns = unix_now_ns();
    if epoch_above.is_none() && done_ns.saturating_add(CLOCK_ERROR_MAX_NS) < head.created_ns {
        return Err(AnewError::Clock {
            now: utc(done_ns),
            made: utc(head.created_ns),
            epoch: head.epoch,
        });
    }
    let is_new = !data_dir.join("IDENTITY").exists();
    let dir = DataDir::take(data_dir, me)?;
    if !is_new && dir.unfinished() != "restore" {
        return Err(AnewError::NotEmpty {
            path: data_dir.to_owned(),
        });
    }
    dir.set_unfinished("restore")?;
    for part in ["raft", "snapshots"].map(|part| data_dir.join(part)) {
        if part.exists() {
            fs::remove_dir_all(&part).map_err(io(&part))?;
        }
    }
    let last = LogId::new(
        CommittedLeaderId::new(head.last_term, me.raft_id),
        head.last_index,
    );
    // Cluster time may have been ahead of the clock. What was removed then must not come from the future, or it would be
    // kept until that time.
    let now_ns = head.created_ns.max(state.backup_ns());
    let next = head.last_index + 1;
    let epoch = head.epoch.max(epoch_above.unwrap_or(0));
    let origin = Origin {
        state,
        last,
        voted: 0,
        now_ns,
        cluster,
        epoch,
        has_lost: false,
        next,
    };
    let restored = Restored {
        as_of_ns: head.created_ns,
        done_ns,
        rescued: false,
    };
    let epoch = found(&dir, me, origin, restored).await?;
    Ok((head, epoch))
}

/// What is left in a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remains {
    /// The node that it belongs to, with its address in the membership.
    pub me: Member,
    /// The cluster that the node belonged to.
    pub cluster: ClusterId,
    /// The voters that it knew, including itself.
    pub voters: Vec<String>,
    /// Last entry of the log.
    pub last_index: u64,
    /// Term of that entry.
    pub last_term: u64,
    /// Last entry that is known to be committed.
    pub committed_index: u64,
    /// The leader's time in the last entry that changed something, nanoseconds since the Unix epoch.
    pub last_ns: i64,
    /// Whether the node was a full member. If not, it may lack entries that it had acknowledged.
    pub complete: bool,
    /// Files, directories and links.
    pub inodes: u64,
    /// Chunks of files.
    pub chunks: u64,
    /// What is damaged in the log, one line each.
    pub damage: Vec<String>,
    /// First and last of the entries that the node once had, but that cannot be used because of the damage.
    pub lost: Option<(u64, u64)>,
}

/// What a rescue from `data_dir` would continue from. Changes nothing that a normal start would not change.
///
/// # Errors
/// The directory cannot be read.
pub async fn remains(data_dir: &Path) -> Result<Remains, AnewError> {
    Ok(look(&take(data_dir)?).await?.0)
}

/// Makes the node that owns the directory the only member of its cluster. Returns the new epoch, which is higher than
/// `epoch_above`. `address` is the new address of the node, if it changes.
///
/// # Errors
/// The directory cannot be read or written.
pub async fn rescue(
    data_dir: &Path,
    address: Option<&str>,
    epoch_above: Option<u64>,
) -> Result<u64, AnewError> {
    let dir = take(data_dir)?;
    let (remains, mut origin) = look(&dir).await?;
    origin.epoch = origin.epoch.max(epoch_above.unwrap_or(0));
    let mut me = remains.me;
    if let Some(address) = address {
        address.clone_into(&mut me.address);
    }
    let restored = Restored {
        as_of_ns: remains.last_ns,
        done_ns: unix_now_ns(),
        rescued: true,
    };
    dir.set_unfinished("rescue")?;
    found(&dir, &me, origin, restored).await
}

fn take(data_dir: &Path) -> Result<DataDir, AnewError> {
    let (name, raft_id) = DataDir::owner(data_dir)?.ok_or_else(|| nothing(data_dir))?;
    let me = Member {
        raft_id,
        name,
        address: String::new(),
    };
    Ok(DataDir::take(data_dir, &me)?)
}

fn nothing(path: &Path) -> AnewError {
    AnewError::Nothing {
        path: path.to_owned(),
    }
}

/// Replays the whole log. This includes entries that are not known to be committed, because they may have been
/// committed and acknowledged.
async fn look(dir: &DataDir) -> Result<(Remains, Origin), AnewError> {
    let path = dir.path().join("snapshots");
    let snapshots = Arc::new(SnapshotDir::open(&path)?);
    let mut replica = Replica::open(snapshots, &path, None, RULES)?;
    let covered = replica.applied().map(|id| id.index);
    let after_snapshot = covered.map_or(0, |index| index + 1);
    let mut next = after_snapshot;
    let log = Salvage::open(&dir.path().join("raft"), next)?;
    loop {
        // In parts, because the whole log may be larger than the memory.
        let entries = log.read(next)?;
        let Some(last) = entries.last() else { break };
        next = last.log_id.index + 1;
        replica.apply(entries).await.map_err(raft)?;
    }
    let (last, membership) = replica.applied_state().await.map_err(raft)?;
    let (state, _) = replica.freeze();
    let (Some(last), Some(cluster)) = (last, state.cluster_id()) else {
        return Err(match log.purged {
            Some(purged) => StoreError::NoSnapshot {
                path,
                purged: purged.index,
                found: 0,
            }
            .into(),
            None => nothing(dir.path()),
        });
    };
    let (name, raft_id) = DataDir::owner(dir.path())?.ok_or_else(|| nothing(dir.path()))?;
    let members = membership.membership();
    let address = members
        .get_node(&raft_id)
        .map(|node| node.address.clone())
        .unwrap_or_default();
    let counters = state.counters();
    let remains = Remains {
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
            .committed
            .map(|id| id.index)
            .max(covered)
            .unwrap_or(0)
            .min(last.index),
        last_ns: replica.now_ns(),
        complete: dir.is_complete(),
        inodes: counters.inodes,
        chunks: counters.chunks,
        damage: log.damage,
        lost: log.lost,
    };
    let voted = log.vote.map_or(0, |vote| vote.leader_id.term);
    let now_ns = replica.now_ns();
    let epoch = dir.epoch();
    let has_lost = remains.lost.is_some();
    let origin = Origin {
        state,
        last,
        voted,
        now_ns,
        cluster,
        epoch,
        has_lost,
        next: after_snapshot,
    };
    Ok((remains, origin))
}

/// The common steps of restore and rescue.
async fn found(
    dir: &DataDir,
    me: &Member,
    origin: Origin,
    restored: Restored,
) -> Result<u64, AnewError> {
    let Origin {
        mut state,
        last,
        voted,
        now_ns,
        cluster,
        epoch,
        has_lost,
        next,
    } = origin;
    let next_term = voted
        .max(last.leader_id.term)
        .checked_add(1)
        .ok_or(AnewError::TermOverflow)?;
    crash::point(Point::AnewBegun);
    let done_ns = restored.done_ns.max(now_ns);
    // Nothing in the trash becomes older while the cluster is down.
    state.pass_time(now_ns, done_ns);
    // Small enough for programs that keep inode numbers in floating-point numbers.
    let leap = 1 + u64::from(rand::random::<u16>());
    state.go_on_from(
        last.index,
        Restored {
            done_ns,
            ..restored
        },
        leap,
    );
    let node = MetaNode {
        name: me.name.clone(),
        address: me.address.clone(),
    };
    let membership = Membership::new(
        vec![BTreeSet::from([me.raft_id])],
        BTreeMap::from([(me.raft_id, node)]),
    );
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), membership),
        snapshot_id: format!("{}-anew", last.index),
    };
    let place = dir.path().join("snapshots");
    let snapshots = SnapshotDir::open(&place)?;
    // They could not be read now. If they can be later, the node must not return to the former cluster.
    snapshots.set_aside_from(next)?;
    let written = snapshots.write(
        &Head {
            meta,
            now_ns: done_ns,
        },
        &state,
    )?;
    written.ok_or_else(|| StoreError::io(&place)(std::io::ErrorKind::StorageFull.into()))?;
    crash::point(Point::AnewSnapshot);
    let path = dir.path().join("raft");
    if has_lost {
        journal::set_aside(&path)?;
    }
    journal::remove(&path)?;
    let mut log = LogStore::open(&path)?;
    log.save_vote(&Vote::new(next_term, me.raft_id))
        .await
        .map_err(raft)?;
    crash::point(Point::AnewVoted);
    log.purge(last).await.map_err(raft)?;
    log.close().await.map_err(raft)?;
    crash::point(Point::AnewPurged);
    // Based on the clock, so that the later one of two restores from the same backup wins.
    let by_clock = u64::try_from(restored.done_ns / 1_000_000).unwrap_or(0);
    let epoch = by_clock.max(epoch.saturating_add(1));
    dir.found_anew(cluster, epoch)?;
    Ok(epoch)
}

#[cfg(test)]
mod tests {
    use dfs_common::{FileId, FileKind, InodeId, Uuid};

    use super::*;
    use crate::fsm::{Batch, Command, Op, Reply, Settings};

    const YEAR_NS: i64 = 365 * 86_400_000_000_000;

    fn me() -> Member {
        Member {
            raft_id: 1,
            name: "meta-1".into(),
            address: "host:1".into(),
        }
    }

    const CLUSTER: ClusterId = ClusterId([1; 16]);

    fn apply(state: &mut State, now_ns: i64, commands: Vec<Command>) -> Reply {
        let outcomes = state.apply(&Batch {
            now_ns,
            entropy: 0,
            commands,
        });
        outcomes
            .into_iter()
            .map(|outcome| outcome.expect("is right"))
            .next_back()
            .expect("at least one")
    }

    /// Writes a backup that was made at `created_ns`, in epoch 7, while cluster time was `now_ns`.
    fn back_up(path: &Path, created_ns: i64, now_ns: i64) {
        let mut state = State::default();
        let init = Command::InitCluster {
            cluster_id: CLUSTER,
            settings: Settings::default(),
        };
        apply(&mut state, now_ns, vec![init, Command::NoteBackup]);
        write(path, created_ns, &state);
    }

    fn write(path: &Path, created_ns: i64, state: &State) {
        let head = backup::Head {
            cluster_id: CLUSTER.to_string(),
            epoch: 7,
            created_ns,
            made_by: "meta-1".into(),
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
        backup::write(file, &head, |sink| state.write_snapshot(sink)).expect("there is space");
    }

    #[tokio::test]
    async fn a_restore_can_replace_one_that_was_made_under_a_wrong_clock() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let now_ns = unix_now_ns();
        back_up(&from, now_ns, now_ns);
        let seen = u64::try_from((now_ns + YEAR_NS) / 1_000_000).expect("positive");
        let (_, epoch) = restore(&from, &tmp.path().join("a"), &me(), None)
            .await
            .expect("restored");
        assert!((8..seen).contains(&epoch));
        let (_, epoch) = restore(&from, &tmp.path().join("b"), &me(), Some(seen))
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
    async fn time_goes_on_from_the_backup_even_if_it_was_ahead_of_the_clock() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let data_dir = tmp.path().join("a");
        let now_ns = unix_now_ns();
        back_up(&from, now_ns, now_ns + YEAR_NS);
        restore(&from, &data_dir, &me(), None)
            .await
            .expect("restored");
        let remains = remains(&data_dir).await.expect("it has a snapshot");
        assert!(remains.last_ns >= now_ns + YEAR_NS);
    }

    #[tokio::test]
    async fn what_is_in_the_trash_does_not_age_while_the_cluster_is_down() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let data_dir = tmp.path().join("a");
        let removed_ns = unix_now_ns() - YEAR_NS;
        let mut state = State::default();
        let init = Command::InitCluster {
            cluster_id: CLUSTER,
            settings: Settings::default(),
        };
        let keep = Command::SetTrashRetention {
            retention_ns: YEAR_NS,
        };
        let open = Command::OpenSession {
            client_id: Uuid([9; 16]),
            description: String::new(),
        };
        let Reply::Session { session } = apply(&mut state, removed_ns, vec![init, keep, open])
        else {
            panic!("a session was opened");
        };
        let parent = InodeId::ROOT;
        let name = b"f".to_vec();
        let kind = FileKind::File;
        let file_id = FileId([1; 16]);
        let make = Op::Mknod {
            parent,
            name: name.clone(),
            kind,
            mode: 0o644,
            uid: 0,
            gid: 0,
            rdev: 0,
            file_id,
        };
        let changes = (1..).zip([make, Op::Unlink { parent, name }]);
        let changes = changes.map(|(seq, op)| Command::Mutate {
            session,
            seq,
            acked: 0,
            op,
        });
        apply(
            &mut state,
            removed_ns,
            changes.chain([Command::NoteBackup]).collect(),
        );
        write(&from, removed_ns, &state);
        restore(&from, &data_dir, &me(), None)
            .await
            .expect("restored");
        let (remains, restored) = look(&take(&data_dir).expect("a node"))
            .await
            .expect("it has a snapshot");
        assert!(remains.last_ns > removed_ns + YEAR_NS / 2);
        assert_eq!(restored.state.trash_by_age().count(), 1);
        let aged = restored.state.aged(
            restored.state.trash_by_age(),
            remains.last_ns,
            3_600_000_000_000,
        );
        assert_eq!(
            aged.count(),
            0,
            "it was not in the trash for an hour while the cluster was there"
        );
    }

    #[tokio::test]
    async fn a_backup_from_the_future_is_not_restored_by_accident() {
        let tmp = tempfile::tempdir().expect("tmp");
        let from = tmp.path().join("backup");
        let now_ns = unix_now_ns();
        back_up(&from, now_ns + YEAR_NS, now_ns);
        let error = restore(&from, &tmp.path().join("a"), &me(), None)
            .await
            .expect_err("the clock is wrong");
        assert!(error.to_string().ends_with("--epoch-above 7"), "{error}");
        assert!(!tmp.path().join("a").exists());
        restore(&from, &tmp.path().join("a"), &me(), Some(7))
            .await
            .expect("the clock is right");
    }
}
