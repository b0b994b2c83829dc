//! Runs with gray faults, in which machines keep running but are slow or partly unreachable, and in
//! which space may run out.
//!
//! Only one machine has a fault at a time, and faults hit either one host or the servers. Every
//! error and delay therefore has a known cause, which the checks of [`hosts`] rely on.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use dfs_proto::v1::{RenewSessionRequest, SpaceReport};
use dfs_test_model::rng::Rng;

use super::{AUDIT_TIMEOUT, Defect, Run, STARTUP_TIMEOUT};
use crate::{
    admin::{CALL_TIMEOUT, leader_client},
    cluster::{Role, SESSION_LEASE},
    faults::GrayFault,
    hardware::StorageHardware,
    operator::Operator,
    workload::{
        hosts::{self, Host, HostRules, NameConflicts, SpaceLimit},
        subvolume_admin,
    },
    world::{MS, NodeIndex, Ns, SECOND, World},
};

/// Number of faults in a run. It has more than the minimum until it has reached its goals.
const FAULTS_MIN: u32 = 2;
const FAULTS_MAX: u32 = 5;
/// Time before each fault. A directory is not leased exclusively for 5 s after a recall.
const CALM_TIME: Ns = 6 * SECOND;
/// Longest time for which a fault waits for the sick host to log a file.
const LOGGING_TIMEOUT: Ns = 4 * SECOND;
/// Longest time from the last fault until all hosts have delivered their logs.
const DELIVERY_TIMEOUT: Ns = 40 * SECOND;
/// The workload reaches the quota, or the capacity of the disks, in the first half of a run.
const QUOTA_BYTES: u64 = 1 << 20;
const DISK_CAPACITY: &str = "1280K";

/// The machine that faults hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GrayTarget {
    Host,
    Leader,
    StorageNode,
}

/// What happens in a run with gray faults.
#[derive(Clone, Copy, Debug)]
pub(super) struct GrayPlan {
    pub(super) target: GrayTarget,
    /// Each fault is one of these.
    pub(super) faults: &'static [GrayFault],
    pub(super) limit: Option<SpaceLimit>,
    pub(super) conflicts: NameConflicts,
}

impl GrayPlan {
    /// A host reaches only the metadata nodes. Scenarios vary this plan.
    pub(super) const STALLED_HOST: Self = Self {
        target: GrayTarget::Host,
        faults: &[GrayFault::MetadataOnly],
        limit: None,
        conflicts: NameConflicts::Avoided,
    };

    pub(super) fn of_seed(seed: u64) -> Option<Self> {
        use GrayTarget::{Host, Leader, StorageNode};
        if !matches!(seed % 11, 7 | 10) {
            return None;
        }
        let mut rng = Rng::new(seed, 60);
        let target = *rng.pick(&[Host, Host, Host, Leader, StorageNode]);
        Some(Self {
            target,
            faults: match target {
                Host => &GrayFault::OF_HOSTS,
                Leader | StorageNode => &GrayFault::OF_SERVERS,
            },
            limit: *rng.pick(&[
                None,
                None,
                Some(SpaceLimit::Quota),
                Some(SpaceLimit::Cluster),
            ]),
            conflicts: if target == Host && rng.once_in(3) {
                NameConflicts::Provoked
            } else {
                NameConflicts::Avoided
            },
        })
    }

    /// Checks that the run has reached its space limit and has had a conflict, if it plans these.
    pub(super) fn check_goals(self, run: &Run) -> Result<(), String> {
        let history = &run.cluster.shared.lock().hosts;
        if self.limit.is_some() && history.refusals == 0 {
            return Err("no `open` or `write` has failed for lack of space".into());
        }
        if self.conflicts == NameConflicts::Provoked && history.dropped_logs == 0 {
            return Err("no conflict has dropped a log".into());
        }
        Ok(())
    }

    /// Executes the run. The error describes a violation.
    pub(super) fn play(self, run: &mut Run, world: &World) -> Result<(), String> {
        let mut rng = Rng::new(run.settings.seed, 61);
        let clients = run.cluster.with_role(Role::Client);
        let host = rng.below(clients.len() as u64) as usize;
        let rules = HostRules {
            sick_host: (self.target == GrayTarget::Host).then_some(host),
            limit: self.limit,
            conflicts: self.conflicts,
        };
        run.faults.record(world, format!("{self:?}"));
        let operator = Operator::new(world, &run.cluster).node();
        start(run, world, operator, rules)?;
        for count in 0..FAULTS_MAX {
            if count >= FAULTS_MIN && self.check_goals(run).is_ok() {
                break;
            }
            run.wait(world, CALM_TIME);
            let target = match self.target {
                GrayTarget::Host => {
                    wait_for_logged_file(run, world);
                    clients[host]
                }
                GrayTarget::Leader => run.cluster.leader_index().ok_or("there is no leader")?,
                GrayTarget::StorageNode => *rng.pick(&run.cluster.with_role(Role::Storage)),
            };
            // Grants end with their session, and accepted writes may then find no space. Otherwise
            // a log must also outlast its session.
            let lease = SESSION_LEASE.as_secs() * SECOND;
            let duration = match self.limit {
                Some(_) => rng.range(3 * SECOND, lease / 2),
                None => rng.range(5 * SECOND, lease + 3 * SECOND),
            };
            let fault = *rng.pick(self.faults);
            run.faults
                .inject_gray_fault(world, &run.cluster, target, fault, duration);
            run.cluster.shared.lock().hosts.has_fault = true;
            run.wait(world, duration);
            run.cluster.shared.lock().hosts.has_fault = false;
            run.faults.recover(world, &mut run.cluster, true);
        }
        run.wait(world, 2 * SECOND);
        finish(run, world, operator)
    }
}

fn start(
    run: &mut Run,
    world: &World,
    operator: NodeIndex,
    rules: HostRules,
) -> Result<(), String> {
    if rules.limit == Some(SpaceLimit::Cluster) {
        run.cluster.hardware = StorageHardware::Equal(DISK_CAPACITY);
    }
    run.start_servers(world)?;
    let clients = run.cluster.with_role(Role::Client);
    let count = clients.len();
    let credentials = run.cluster.issue_admin_credentials("first");
    let shared = Arc::clone(&run.cluster.shared);
    run.on_machine(world, operator, STARTUP_TIMEOUT, async move {
        let top = hosts::prepare(&credentials, count, &shared).await?;
        if rules.limit == Some(SpaceLimit::Quota) {
            let leader = leader_client(&credentials.meta_addresses(), &credentials);
            // Nothing is logged in a subvolume that has only a few inodes left.
            let limit = || subvolume_admin::create_with_quota(&leader, top, QUOTA_BYTES, None);
            // This fails until the directories have been converted to a subvolume.
            while limit().await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        anyhow::Ok(())
    })
    .map_err(|error| format!("cannot create the directories: {error}"))?;
    for (number, index) in clients.into_iter().enumerate() {
        let process = &run.cluster.processes[index];
        let host = Host {
            number,
            credentials: process.credentials.clone(),
            admin_credentials: run.cluster.issue_admin_credentials("health"),
            rules,
            shared: Arc::clone(&run.cluster.shared),
        };
        world.boot(process.node, host.run(run.settings.seed));
    }
    if run.settings.defect == Some(Defect::SpaceNotGranted) {
        run.wait(world, SECOND);
        disable_grants(run, world, operator)?;
    }
    Ok(())
}

/// Injects [`Defect::SpaceNotGranted`] with a report of the greatest serial for each session. The
/// leader takes all later reports for outdated and responds without grants, which a client takes
/// for no limit.
fn disable_grants(run: &mut Run, world: &World, operator: NodeIndex) -> Result<(), String> {
    let raft = run.cluster.leader().ok_or("there is no leader")?;
    let mut sessions = Vec::new();
    raft.read_local(|state| {
        for session in state.cluster().sessions().iter() {
            let mut processes = run.cluster.processes.iter();
            let owner = processes.find(|process| session.description.starts_with(&process.name));
            sessions.extend(owner.map(|owner| (session.id, owner.credentials.clone())));
        }
    });
    run.on_machine(world, operator, STARTUP_TIMEOUT, async move {
        for (session, credentials) in sessions {
            let request = RenewSessionRequest {
                session_id: session.0,
                space: Some(SpaceReport {
                    serial: u64::MAX,
                    accounts: Vec::new(),
                }),
                ..RenewSessionRequest::default()
            };
            let leader = leader_client(&credentials.meta_addresses(), &credentials);
            leader.send_within(CALL_TIMEOUT, &request).await?;
        }
        anyhow::Ok(())
    })
}

/// Waits until the sick host has a file in its log, where files normally stay for only 100 ms.
fn wait_for_logged_file(run: &mut Run, world: &World) {
    let count = |run: &Run| run.cluster.shared.lock().hosts.logged_files;
    let before = count(run);
    let deadline = world.now() + LOGGING_TIMEOUT;
    while count(run) == before && world.now() < deadline {
        run.wait(world, 20 * MS);
    }
}

/// Stops the workload, and checks what it has left.
fn finish(run: &mut Run, world: &World, operator: NodeIndex) -> Result<(), String> {
    let shared = Arc::clone(&run.cluster.shared);
    shared.stop.store(true, Ordering::Relaxed);
    let since = world.now();
    let count = run.cluster.with_role(Role::Client).len();
    let is_finished = |_: &mut Run| shared.lock().hosts.finished_hosts == count;
    if !run.wait_for(world, DELIVERY_TIMEOUT, is_finished) {
        return Err("a host cannot deliver its changes after the last fault".into());
    }
    run.recovery_ns = world.now() - since;
    let credentials = run.cluster.issue_admin_credentials("auditor");
    run.on_machine(world, operator, AUDIT_TIMEOUT, async move {
        hosts::audit(&credentials, &shared).await
    })
    .map_err(|error| format!("the final read failed: {error}"))?;
    run.check_state();
    Ok(())
}
