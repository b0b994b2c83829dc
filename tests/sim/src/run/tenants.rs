//! Runs in which a hostile tenant attacks an honest one.
//!
//! Faults hit only the leader, one at a time. They matter most here, because a new leader rebuilds
//! its grants, pins, locks and reservations from what the clients claim. They also explain hardly
//! any error, so the checks of [`crate::oracle::tenants`] can stay strict.

use std::sync::{Arc, atomic::Ordering};

use dfs_test_model::rng::Rng;
use dfs_types::{InodeId, credential::AccessScope};

use super::{Defect, Run, STARTUP_TIMEOUT};
use crate::{
    cluster::{Role, SESSION_LEASE},
    faults::{FaultMix, GrayFault},
    hardware::StorageHardware,
    oracle::{lifecycle::EXPIRY_AGE_S, tenants::HONEST_NAME},
    workload::{
        attackers::{self, AttackPlan, AttackerKind, TenantHome},
        tenants::{self, HOSTILE_NAME},
    },
    world::{NodeIndex, Ns, SECOND, World},
};

/// A credential with a quota may rightly hold 256 MiB of the cluster's space, and for a moment
/// twice that. Two attackers must leave some space that way, but exhaust it if they can consume a
/// grant repeatedly.
const DISK_CAPACITY: &str = "2G";
/// Number of changes of the leader.
const FAULTS: u32 = 2;
/// Time before and after each fault. Three of these exceed the time in which an attacker could take
/// all space, plus the deadline of a write that waits for some.
const CALM_TIME: Ns = 6 * SECOND;
/// Longest time from the close of a file, or from a fault, until the file has expired. Beyond its
/// age, that allows 4 s for an election, 4 s by which the new leader's clock may be behind, 2 s for
/// the recall, and 4 s for the reports of all sessions.
const EXPIRY_DELAY_MAX: Ns = (EXPIRY_AGE_S + 14) * SECOND;
/// Longest time from the end of the workload until the honest tenant has unmounted and its files
/// have expired.
const FINISH_TIMEOUT: Ns = 60 * SECOND;

/// The faults of a run with tenants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TenantFaults {
    None,
    /// The leader crashes, or its packets are dropped.
    LeaderChanges,
}

/// Whether a seed has tenants, unless it has a mistake or gray faults.
pub(super) fn is_tenant_seed(seed: u64) -> bool {
    matches!(seed % 31, 9 | 16 | 23 | 30)
}

/// Executes the run. The error describes a violation.
pub(super) fn play(run: &mut Run, world: &World, faults: TenantFaults) -> Result<(), String> {
    let seed = run.settings.seed;
    // Expiry waits for a recent report of every session. The leader believes a false age up to the
    // session lease, because a client could as well stay silent for that long.
    let (report_age_ms, expiry_delay_max) = if seed % 4 < 2 {
        let lease = SESSION_LEASE.as_secs() * SECOND;
        (u32::MAX, EXPIRY_DELAY_MAX + lease)
    } else {
        (0, EXPIRY_DELAY_MAX)
    };
    run.faults.record(world, "a hostile tenant attacks".into());
    start(run, world, report_age_ms)?;
    let mut rng = Rng::new(seed, 62);
    for _ in 0..FAULTS {
        run.wait(world, CALM_TIME);
        if faults == TenantFaults::LeaderChanges {
            replace_leader(run, world, &mut rng)?;
        }
    }
    run.wait(world, CALM_TIME);
    finish(run, world, expiry_delay_max)
}

/// Starts the servers. The tenants and their administrator get the machines of the three clients.
fn start(run: &mut Run, world: &World, report_age_ms: u32) -> Result<(), String> {
    run.cluster.hardware = StorageHardware::Equal(DISK_CAPACITY);
    run.start_servers(world)?;
    let clients = run.cluster.with_role(Role::Client);
    let [admin_node, honest_node, hostile_node] =
        [clients[0], clients[1], clients[2]].map(|index| run.cluster.processes[index].node);
    let admin = run.cluster.issue_admin_credentials("operator");
    let prepare = tenants::prepare(admin.clone());
    run.on_machine(world, admin_node, STARTUP_TIMEOUT, prepare)
        .map_err(|error| format!("cannot set up the tenants: {error}"))?;
    let plan = AttackPlan {
        seed: run.settings.seed,
        honest: find_home(run, HONEST_NAME)?,
        hostile: find_home(run, HOSTILE_NAME)?,
        report_age_ms,
    };
    let shared = || Arc::clone(&run.cluster.shared);
    world.boot(admin_node, tenants::watch_health(admin, shared()));
    let path = format!("/{HONEST_NAME}");
    let scope = AccessScope {
        path: path.parse().expect("the path is valid"),
        ..AccessScope::default()
    };
    let credentials = run.cluster.issue_client_credentials(HONEST_NAME, scope);
    let work = tenants::work_honestly(credentials, plan.honest.dir, plan.seed, shared());
    world.boot(honest_node, work);
    start_attackers(run, world, hostile_node, plan);
    Ok(())
}

fn find_home(run: &Run, name: &str) -> Result<TenantHome, String> {
    let leader = run.cluster.leader().ok_or("there is no leader")?;
    let found = leader.read_local(|state| state.namespace().lookup(InodeId::ROOT, name.as_bytes()));
    let attr = found.map_err(|code| format!("cannot find /{name}: {code}"))?;
    Ok(TenantHome {
        dir: attr.ino,
        subvolume: attr.subvolume,
    })
}

fn start_attackers(run: &Run, world: &World, node: NodeIndex, plan: AttackPlan) {
    let [writer, reader, neighbor] = AttackerKind::ALL.map(|kind| {
        let scope = match run.settings.defect {
            Some(Defect::ScopeIgnored) => AccessScope::default(),
            _ => kind.scope(),
        };
        let credentials = run.cluster.issue_client_credentials(kind.name(), scope);
        attackers::attack(kind, credentials, plan, Arc::clone(&run.cluster.shared))
    });
    world.boot(node, async move {
        tokio::join!(writer, reader, neighbor);
    });
}

/// Takes the leader away for long enough that another one is elected.
fn replace_leader(run: &mut Run, world: &World, rng: &mut Rng) -> Result<(), String> {
    let leader = run.cluster.leader_index().ok_or("there is no leader")?;
    let duration = rng.range(4 * SECOND, 7 * SECOND);
    run.cluster
        .shared
        .lock()
        .tenants
        .record_disturbance(world.now());
    if rng.once_in(2) {
        run.faults
            .inject_gray_fault(world, &run.cluster, leader, GrayFault::Silent, duration);
    } else {
        run.faults.mix = FaultMix::LeaderCrashes;
        run.faults.inject(world, &mut run.cluster);
    }
    run.wait(world, duration);
    run.faults.recover(world, &mut run.cluster, true);
    run.cluster
        .shared
        .lock()
        .tenants
        .record_disturbance(world.now());
    Ok(())
}

/// Stops the honest tenant, and waits for its files to expire while the attack goes on.
fn finish(run: &mut Run, world: &World, expiry_delay_max: Ns) -> Result<(), String> {
    let shared = Arc::clone(&run.cluster.shared);
    shared.stop.store(true, Ordering::Relaxed);
    let since = world.now();
    let check = || {
        let records = shared.lock();
        records
            .tenants
            .check_expiry(&records.expiry, expiry_delay_max, world.now())
    };
    run.wait_for(world, FINISH_TIMEOUT, |_| check() != Ok(false));
    if !check()? {
        return Err("the honest tenant does not finish".into());
    }
    run.recovery_ns = world.now() - since;
    run.check_state();
    Ok(())
}
