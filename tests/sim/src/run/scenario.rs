//! Scripted faults: mistakes of operators, and bugs that random faults have found.
//!
//! A seed finds its bug only with the code on which it first failed. A scenario instead waits for
//! the state in which the fault matters, so it works with any seed and on changed code.

use std::time::Duration;

use anyhow::ensure;
use dfs_admin_views::health::{self, CheckCode};
use dfs_client::{Client, Options};
use dfs_proto::v1::{ClusterStatusRequest, RenewLeasesRequest, TransferLeaderRequest};
use dfs_types::InodeId;

use super::{
    Defect, Mistake, Run, STARTUP_TIMEOUT,
    gray::{GrayPlan, GrayTarget},
    mistake::{self, DiskMistake},
    tenants::{self, TenantFaults},
};
use crate::{
    admin::leader_client,
    cluster::Role,
    faults::GrayFault,
    mount::{CALLER, Mount},
    workload::{
        self,
        hosts::{NameConflicts, SpaceLimit},
    },
    world::{MS, SECOND, ScheduledCrash, World},
};

/// A sequence of faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Scenario {
    /// A metadata node is killed between a rename and the directory sync. Its successor purges the
    /// log, and then loses power.
    UnsyncedRename,
    /// A client is killed after its mutation was applied, and before the response arrives.
    UnansweredMutation,
    /// After a power failure, two or three metadata nodes start from old disk images. Much later
    /// they get their current disks back.
    OldImages,
    /// Like `old-images`, but the storage nodes cannot tell, as after a rollback by a second. The
    /// mistake is undone within the grace period of orphans.
    UnnoticedRollback,
    /// All storage nodes start without their disks, and get them back later.
    MissingDisks,
    /// One storage node reports falsely.
    FalseReports,
    /// The same with erasure coding, so that the node also writes wrong parity.
    WrongParity,
    /// A client with a term misses a change of the leader, and keeps using its cache.
    MissedFailover,
    /// The leader changes just after all storage nodes have lost power.
    SilentStorage,
    /// A host with write-behind reaches only the metadata nodes, while others use its directories.
    StalledLog,
    /// A host with write-behind is frozen, and others create the names that are in its log.
    ConflictingLog,
    /// The packets of the leader are dropped, while hosts write behind.
    SilentLeader,
    /// Mounts of both modes exhaust a quota, while one host has a slow link.
    FullQuota,
    /// The same with the space of the cluster.
    FullCluster,
    /// A hostile tenant attacks an honest one, and no fault excuses an error or a delay.
    HostileTenant,
}

impl Scenario {
    /// The numbers of metadata nodes, storage nodes and clients.
    pub(super) fn process_counts(self) -> [u32; 3] {
        match self {
            // Without peers, a node cannot hide the loss of its store by copying theirs.
            Self::UnsyncedRename => [1, 0, 1],
            Self::UnansweredMutation => [1, 3, 1],
            Self::SilentStorage => [3, 3, 1],
            Self::MissedFailover => [3, 0, 1],
            _ => [3, 4, 3],
        }
    }

    /// Starts the cluster of `run` and injects the faults. The error describes a violation.
    pub(super) fn play(self, run: &mut Run, world: &World) -> Result<(), String> {
        match self {
            Self::UnsyncedRename => kill_at_each_directory_sync(run, world),
            Self::UnansweredMutation => kill_client_before_response(run, world),
            Self::OldImages => {
                let plan = DiskMistake::old_metadata(run);
                mistake::play(run, world, |run, operator| plan.make(run, world, operator))
            }
            Self::UnnoticedRollback => mistake::roll_back_unnoticed(run, world),
            Self::MissingDisks => {
                let plan = DiskMistake::missing_storage_disks(run);
                mistake::play(run, world, |run, operator| plan.make(run, world, operator))
            }
            Self::FalseReports | Self::WrongParity => Mistake::FalseReports.play(run, world),
            Self::MissedFailover => change_after_missed_failover(run, world),
            Self::SilentStorage => check_health_of_new_leader(run, world),
            Self::StalledLog => GrayPlan::STALLED_HOST.play(run, world),
            Self::ConflictingLog => drop_conflicting_log(run, world),
            Self::SilentLeader => {
                let plan = GrayPlan {
                    target: GrayTarget::Leader,
                    faults: &[GrayFault::Silent],
                    ..GrayPlan::STALLED_HOST
                };
                plan.play(run, world)
            }
            Self::FullQuota => exhaust_space(run, world, SpaceLimit::Quota),
            Self::FullCluster => exhaust_space(run, world, SpaceLimit::Cluster),
            Self::HostileTenant => tenants::play(run, world, TenantFaults::None),
        }
    }
}

fn drop_conflicting_log(run: &mut Run, world: &World) -> Result<(), String> {
    let plan = GrayPlan {
        faults: &[GrayFault::Frozen],
        conflicts: NameConflicts::Provoked,
        ..GrayPlan::STALLED_HOST
    };
    plan.play(run, world)?;
    plan.check_goals(run)
}

fn exhaust_space(run: &mut Run, world: &World, limit: SpaceLimit) -> Result<(), String> {
    let plan = GrayPlan {
        faults: &[GrayFault::SlowLink],
        limit: Some(limit),
        ..GrayPlan::STALLED_HOST
    };
    plan.play(run, world)?;
    plan.check_goals(run)
}

/// Timeout of a request that no fault delays.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Enough log entries for a checkpoint and a purge.
const DIRECTORIES: u32 = 220;

/// Kills a new metadata node at each directory sync of its first start in turn.
fn kill_at_each_directory_sync(run: &mut Run, world: &World) -> Result<(), String> {
    let meta = run.cluster.with_role(Role::Meta)[0];
    let node = run.cluster.processes[meta].node;
    for syncs in 0.. {
        world.machine(node).pending_crash = Some(ScheduledCrash {
            operations_left: syncs,
            dir_syncs_only: true,
            power_loss: false,
        });
        let describe = |error| format!("after a kill at directory sync {syncs}: {error}");
        start_and_wait(run, world, meta).map_err(describe)?;
        if world.machine(node).pending_crash.is_some() {
            assert!(syncs > 0, "the node has synced no directory");
            break;
        }
        purge_log_and_lose_power(run, world, meta).map_err(describe)?;
        cut_power(run, world, meta);
        world.disks().wipe(&run.cluster.disk(meta));
        run.cluster.reissue_credentials(meta);
    }
    Ok(())
}

/// Checks that the only metadata node keeps its state through a power failure after a purge.
fn purge_log_and_lose_power(run: &mut Run, world: &World, meta: usize) -> Result<(), String> {
    let credentials = run.cluster.first_client_credentials();
    run.on_client(world, STARTUP_TIMEOUT, async move {
        let mount = Mount::connect(&credentials, "writer").await?;
        for number in 1..=DIRECTORIES {
            workload::make_dir(&mount, InodeId::ROOT, number.to_string()).await?;
        }
        mount.unmount().await
    })?;
    let is_purged = run.wait_for(world, 10 * SECOND, |run| {
        let leader = run.cluster.leader();
        leader.is_some_and(|leader| leader.status().purged_index > 0)
    });
    assert!(is_purged, "the log was not purged");
    cut_power(run, world, meta);
    start_and_wait(run, world, meta)?;
    let leader = run.cluster.leader().expect("the node leads");
    let last = DIRECTORIES.to_string();
    leader
        .read_local(|state| state.namespace().lookup(InodeId::ROOT, last.as_bytes()))
        .map(drop)
        .map_err(|code| format!("an acknowledged directory is lost: {code}"))
}

/// Starts the only metadata node, again after a crash, and waits until it leads.
fn start_and_wait(run: &mut Run, world: &World, meta: usize) -> Result<(), String> {
    run.cluster.start(world, meta);
    if run.wait_for(world, STARTUP_TIMEOUT, |run| run.cluster.leader().is_some()) {
        Ok(())
    } else {
        Err("the metadata node does not start".into())
    }
}

/// Cuts the power of a node, which loses all its unsynced directory changes.
fn cut_power(run: &Run, world: &World, index: usize) {
    run.cluster.power_off(world, index);
    world.disks().undo_dir_changes(&run.cluster.disk(index));
}

/// Kills the client as soon as a shared directory has its first entry. The histories must explain
/// that entry, although the client never learned of it.
fn kill_client_before_response(run: &mut Run, world: &World) -> Result<(), String> {
    run.start(world)?;
    let [meta, client] = [Role::Meta, Role::Client]
        .map(|role| run.cluster.processes[run.cluster.with_role(role)[0]].node);
    world.net().slow_down(meta, client, 20 * MS);
    let leader = run.cluster.leader().ok_or("there is no leader")?;
    let directories = run.cluster.shared.lock().shared_directories();
    let is_empty = |dir: &InodeId| {
        let page = leader.read_local(|state| state.namespace().readdir(*dir, b"", 1));
        page.expect("the directory exists").entries.is_empty()
    };
    let deadline = world.now() + 60 * SECOND;
    while directories.iter().all(is_empty) {
        assert!(world.now() < deadline, "the client has created no entry");
        run.wait(world, MS);
    }
    run.audit(world);
    Ok(())
}

/// Removes a name under a new leader, while a client that has cached it renews nothing.
fn change_after_missed_failover(run: &mut Run, world: &World) -> Result<(), String> {
    for meta in run.cluster.with_role(Role::Meta) {
        run.cluster.start(world, meta);
    }
    run.wait_for(world, STARTUP_TIMEOUT, |run| run.cluster.leader().is_some());
    let raft = run.cluster.leader().ok_or("there is no leader")?;
    let credentials = run.cluster.issue_admin_credentials("holder");
    let defect = run.settings.defect;
    let node = run.cluster.processes[run.cluster.with_role(Role::Client)[0]].node;
    run.on_machine(world, node, STARTUP_TIMEOUT, async move {
        let addresses = credentials.meta_addresses();
        let leader = leader_client(&addresses, &credentials);
        let writer = Mount::connect(&credentials, "writer").await?;
        workload::make_dir(&writer, InodeId::ROOT, "d".into()).await?;

        let reader = Client::connect(Options::new(addresses, credentials)).await?;
        let mut holder = reader.cache_metadata(TIMEOUT);
        holder.next_recalls().await;
        reader.lookup(InodeId::ROOT, b"d").await?;
        let is_cached = || {
            reader
                .metadata_cache()
                .lookup(InodeId::ROOT, b"d")
                .is_some()
        };
        let transfer = TransferLeaderRequest::default();
        leader.send_within(TIMEOUT, &transfer).await?;
        ensure!(is_cached(), "the term has ended before the change");

        if defect == Some(Defect::NoWaitAfterFailover) {
            let sessions: Vec<_> = raft.read_local(|state| {
                state
                    .cluster()
                    .sessions()
                    .iter()
                    .map(|session| session.id)
                    .collect()
            });
            for session in sessions {
                let no_earlier_term = RenewLeasesRequest {
                    session_id: session.0,
                    ..RenewLeasesRequest::default()
                };
                leader.send_within(TIMEOUT, &no_earlier_term).await?;
            }
        }
        writer.fs.rmdir(InodeId::ROOT, b"d", CALLER).await?;
        ensure!(!is_cached(), "a removed name is still cached");
        Ok(())
    })
}

/// Checks that a leader that has heard from no storage node does not vouch for the data.
fn check_health_of_new_leader(run: &mut Run, world: &World) -> Result<(), String> {
    run.start(world)?;
    run.wait(world, 2 * SECOND);
    for storage in run.cluster.with_role(Role::Storage) {
        run.cluster.power_off(world, storage);
    }
    let credentials = run.cluster.issue_admin_credentials("operator");
    let node = run.cluster.processes[run.cluster.with_role(Role::Client)[0]].node;
    run.on_machine(world, node, STARTUP_TIMEOUT, async move {
        let leader = leader_client(&credentials.meta_addresses(), &credentials);
        let transfer = TransferLeaderRequest::default();
        leader.send_within(TIMEOUT, &transfer).await?;
        let status = leader
            .send_within(TIMEOUT, &ClusterStatusRequest {})
            .await?;
        let health = health::evaluate(Some(&status), &[]);
        let mut codes = health.checks.iter().map(|check| check.code);
        ensure!(
            codes.any(|code| code == CheckCode::StorageNodesUnreported) && !health.replicated,
            "the new leader relies on storage nodes that are down: {health:?}"
        );
        Ok(())
    })
}
