//! Mistakes of operators, which are made and later undone.
//!
//! While a mistake lasts, the [`Operator`] checks that health is not OK if acknowledged data is
//! unreachable. Afterwards the run must recover and pass the audit like any other.

use std::{collections::BTreeMap, fs, path::PathBuf, sync::atomic::Ordering};

use dfs_test_model::rng::Rng;

use super::{AUDIT_TIMEOUT, Defect, Run, STARTUP_TIMEOUT, current_nodes};
use crate::{
    cluster::Role,
    false_reports::Deception,
    operator::{self, Operator},
    world::{MS, Ns, RealIoGuard, SECOND, World},
};

/// Time from the start of the workload until the disk images are taken.
const IMAGE_TIME: Ns = 3 * SECOND;
/// Time from the start of the workload until the disks are swapped. Every storage node has saved a
/// timeline position after the images by then, which takes a heartbeat and the save interval.
const SWAP_TIME: Ns = 7 * SECOND;
/// Time for a commit to reach every metadata node. If a commit is only on the disks that are set
/// aside, no running node can know of it.
const REPLICATION_TIME: Ns = 50 * MS;
/// Duration of a mistake, unless it needs longer to do harm. It exceeds the time after which a node
/// is dead.
const MISTAKE_TIME: Ns = 10 * SECOND;
/// Time after which a leader may delete chunks that it does not know: more than the grace period of
/// orphans.
const ORPHAN_DELETION_TIME: Ns = 36 * SECOND;
/// Time for a storage node with other disks to be accepted, and for repair to replace what it
/// lacks.
const REPAIR_TIME: Ns = 10 * SECOND;
/// Less than the grace period of orphans, but more than the session lease.
const SHORT_ROLLBACK_TIME: Ns = 22 * SECOND;

/// The kind of mistake that a run makes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Mistake {
    /// Any subset of the servers starts from old images or with empty disks.
    WrongDisks,
    /// A second process starts with a copy of a server's disk and credentials.
    Duplicate,
    /// The wall clock of a server jumps by minutes to years.
    ClockJump,
    /// One storage node reports falsely.
    FalseReports,
}

impl Mistake {
    pub(super) fn of_seed(seed: u64) -> Option<Self> {
        match seed % 19 {
            13..=15 => Some(Self::WrongDisks),
            16 => Some(Self::Duplicate),
            17 => Some(Self::ClockJump),
            18 => Some(Self::FalseReports),
            _ => None,
        }
    }

    /// Executes a run with this mistake. The error describes a violation.
    pub(super) fn play(self, run: &mut Run, world: &World) -> Result<(), String> {
        let mut rng = Rng::new(run.settings.seed, 50);
        play(run, world, |run, operator| {
            let make = match self {
                Self::WrongDisks => {
                    return DiskMistake::random(run, &mut rng).make(run, world, operator);
                }
                Self::Duplicate => duplicate_server,
                Self::ClockJump => jump_clock,
                Self::FalseReports => report_falsely,
            };
            run.wait(world, SECOND);
            write_markers(run, world, operator)?;
            world.boot(operator.node(), operator.clone().watch_health());
            make(run, world, &mut rng);
            Ok(())
        })
    }
}

/// Starts the cluster, calls `make_and_undo`, and checks that nothing is lost.
pub(super) fn play(
    run: &mut Run,
    world: &World,
    make_and_undo: impl FnOnce(&mut Run, &Operator) -> Result<(), String>,
) -> Result<(), String> {
    run.faults.spare_data();
    run.start(world)?;
    let operator = Operator::new(world, &run.cluster);
    make_and_undo(run, &operator)?;
    run.faults.record(world, "the mistake is undone".into());
    run.wait(world, 2 * SECOND);
    world.kill(operator.node(), false);
    let replaced = std::mem::take(&mut run.replaced_nodes);
    world.boot(operator.node(), operator.clone().accept_disks(replaced));
    run.recover_and_audit(world);
    read_markers(run, world, &operator)
}

fn write_markers(run: &mut Run, world: &World, operator: &Operator) -> Result<(), String> {
    let write = operator.clone().write_markers();
    run.on_machine(world, operator.node(), STARTUP_TIMEOUT, write)
        .map_err(|error| format!("cannot write the markers: {error}"))
}

fn read_markers(run: &mut Run, world: &World, operator: &Operator) -> Result<(), String> {
    let read = operator.clone().read_markers();
    run.on_machine(world, operator.node(), AUDIT_TIMEOUT, read)
        .map_err(|error| format!("a file from before the mistake is lost: {error}"))
}

fn record(run: &mut Run, world: &World, index: usize, what: &str) {
    let line = format!("{}: {what}", run.cluster.processes[index].name);
    run.faults.record(world, line);
}

/// Lets `time` pass without faults. Processes that exit are restarted.
fn idle(run: &mut Run, world: &World, time: Ns) {
    run.wait_for(world, time, |_| false);
}

fn restart(run: &mut Run, world: &World, index: usize) {
    run.cluster.power_off(world, index);
    run.cluster.start(world, index);
}

fn pick_server(run: &Run, rng: &mut Rng) -> usize {
    let role = *rng.pick(&[Role::Meta, Role::Storage]);
    *rng.pick(&run.cluster.with_role(role))
}

fn duplicate_server(run: &mut Run, world: &World, rng: &mut Rng) {
    let original = pick_server(run, rng);
    let duplicate = run.cluster.add_duplicate(world, original);
    run.wait(world, rng.range(MS, 2 * SECOND));
    record(run, world, duplicate, "starts as a duplicate");
    run.cluster.start(world, duplicate);
    if run.cluster.processes[original].role == Role::Storage {
        run.chaos(world, MISTAKE_TIME);
    } else {
        // While the original is down, the duplicate would replace it for good, as a node that has
        // moved does.
        idle(run, world, MISTAKE_TIME);
    }
    run.faults.recover(world, &mut run.cluster, true);
    run.cluster.power_off(world, duplicate);
    run.cluster.processes.remove(duplicate);
    let name = run.cluster.processes[original].name.clone();
    run.replaced_nodes.push(name);
}

fn jump_clock(run: &mut Run, world: &World, rng: &mut Rng) {
    let leader = run.cluster.leader_index().filter(|_| rng.once_in(2));
    let index = leader.unwrap_or_else(|| pick_server(run, rng));
    let node = run.cluster.processes[index].node;
    let seconds = *rng.pick(&[-1, 1]) * (60 << rng.below(22));
    let correct_offset_ns = world.machine(node).wall_offset_ns;
    world.machine(node).wall_offset_ns = seconds * SECOND as i64;
    record(
        run,
        world,
        index,
        &format!("the wall clock jumps by {seconds} s"),
    );
    if rng.once_in(2) {
        record(run, world, index, "restarts with the wrong clock");
        run.cluster.processes[index].credentials = run.cluster.copy_credentials(index);
        restart(run, world, index);
    }
    run.chaos(world, MISTAKE_TIME);
    world.machine(node).wall_offset_ns = correct_offset_ns;
}

fn report_falsely(run: &mut Run, world: &World, rng: &mut Rng) {
    let liar = *rng.pick(&run.cluster.with_role(Role::Storage));
    let reports = run.cluster.false_reports.clone();
    // False reports of replicas cause repairs, and no compaction starts during a repair. A node
    // that told all its lies at once would hardly get a chunk to falsify.
    record(run, world, liar, "derives wrong chunks");
    reports.set_liar(Some((liar, Deception::DerivedChunks)));
    idle(run, world, MISTAKE_TIME);
    record(run, world, liar, "reports falsely");
    reports.set_liar(Some((liar, Deception::Everything)));
    // Trimming waits for a stable cluster.
    idle(run, world, MISTAKE_TIME / 2);
    run.chaos(world, MISTAKE_TIME / 2);
    reports.set_liar(None);
    // The full chunk report after the restart corrects the claims.
    restart(run, world, liar);
}

/// What a server has instead of its current disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WrongDisk {
    OldImage,
    Empty,
}

/// Servers that start with wrong disks, while their current ones are set aside.
pub(super) struct DiskMistake {
    /// By process index.
    disks: BTreeMap<usize, WrongDisk>,
    /// The servers that restart, in this order, each with the time until the next one starts.
    restarts: Vec<(usize, Ns)>,
}

impl DiskMistake {
    fn random(run: &Run, rng: &mut Rng) -> Self {
        use WrongDisk::{Empty, OldImage};
        let mut disks = BTreeMap::new();
        while disks.is_empty() {
            for role in [Role::Meta, Role::Storage] {
                let servers = shuffled(run.cluster.with_role(role), rng);
                let count = rng.below(servers.len() as u64 + 1) as usize;
                let kinds =
                    *rng.pick(&[&[OldImage][..], &[OldImage], &[Empty], &[OldImage, Empty]]);
                disks.extend(servers[..count].iter().map(|at| (*at, *rng.pick(kinds))));
            }
        }
        let mut restarted = servers(run);
        if rng.once_in(2) {
            restarted.retain(|index| disks.contains_key(index));
        }
        let restarts = shuffled(restarted, rng)
            .into_iter()
            .map(|index| (index, rng.below(SECOND)))
            .collect();
        Self { disks, restarts }
    }

    /// Two or three metadata nodes have old images, and elect a leader before the third one starts.
    pub(super) fn old_metadata(run: &Run) -> Self {
        let spared = (run.settings.seed % 4) as usize;
        let (old, current): (Vec<_>, Vec<_>) = run
            .cluster
            .with_role(Role::Meta)
            .into_iter()
            .partition(|index| *index != spared);
        let disks = old.iter().map(|at| (*at, WrongDisk::OldImage)).collect();
        let order = [old, run.cluster.with_role(Role::Storage), current].concat();
        let restarts = order.into_iter().map(|at| (at, 700 * MS)).collect();
        Self { disks, restarts }
    }

    pub(super) fn missing_storage_disks(run: &Run) -> Self {
        let storages = run.cluster.with_role(Role::Storage);
        Self {
            disks: storages.iter().map(|at| (*at, WrongDisk::Empty)).collect(),
            restarts: storages.iter().map(|at| (*at, 0)).collect(),
        }
    }

    /// Makes the mistake and undoes it. The error describes a violation.
    pub(super) fn make(
        &self,
        run: &mut Run,
        world: &World,
        operator: &Operator,
    ) -> Result<(), String> {
        self.swap_disks(run, world, operator)?;
        match run.settings.defect {
            Some(Defect::TimelineNotSaved) => forget_timeline(run),
            Some(Defect::EmptyNodeAccepted) => {
                let names = self.disks.keys().map(|at| &run.cluster.processes[*at].name);
                run.cluster.shared.wiped_nodes.lock().extend(names.cloned());
            }
            _ => {}
        }
        // If no server has its current disk, nothing is left that could notice a rollback.
        if self.disks.len() < servers(run).len() {
            world.boot(operator.node(), operator.clone().watch_health());
        }
        self.start_servers(run, world);
        idle(run, world, MISTAKE_TIME / 4);
        // The workload is the most expensive part of a run.
        run.cluster.shared.stop.store(true, Ordering::Relaxed);
        idle(run, world, MISTAKE_TIME - MISTAKE_TIME / 4);
        let leader = run.cluster.leader();
        if leader.is_some_and(|leader| !leader.read_local(operator::has_markers)) {
            idle(run, world, ORPHAN_DELETION_TIME - MISTAKE_TIME);
            let storages = run.cluster.with_role(Role::Storage);
            let witnesses = storages.len() - self.with_role(run, Role::Storage).len();
            if witnesses >= 2 && run.safe_mode_reason().is_none() {
                run.violations
                    .push("old metadata runs without safe mode".into());
            }
        }
        self.undo(run, world, operator);
        Ok(())
    }

    fn with_role(&self, run: &Run, role: Role) -> Vec<usize> {
        let mut servers = run.cluster.with_role(role);
        servers.retain(|index| self.disks.contains_key(index));
        servers
    }

    /// Takes the images, lets the metadata advance, and replaces the disks.
    fn swap_disks(&self, run: &mut Run, world: &World, operator: &Operator) -> Result<(), String> {
        let start = world.now();
        let [metas, storages] = [Role::Meta, Role::Storage].map(|role| self.with_role(run, role));
        // The cluster tolerates one wrong disk of each role. With more, it may serve old data, and
        // undoing the mistake discards what was written in the meantime.
        let is_tolerated = metas.len() <= 1 && storages.len() <= 1;
        // If the workload ends before the images are taken, they reference no deleted chunk. If it
        // lasts until the swap, compactions are pending.
        let late = SWAP_TIME - REPLICATION_TIME;
        let stop_time = *Rng::new(run.settings.seed, 52).pick(&[SECOND, late, late]);
        let advance_to = |run: &mut Run, time: Ns| {
            if !is_tolerated && stop_time <= time {
                run.wait(world, (start + stop_time).saturating_sub(world.now()));
                for index in workload_processes(run) {
                    run.cluster.power_off(world, index);
                }
            }
            run.wait(world, (start + time).saturating_sub(world.now()));
        };
        advance_to(run, IMAGE_TIME);
        for &index in self.disks.keys() {
            let image = spare_disk(run, index, "image");
            world.disks().copy(&run.cluster.disk(index), &image);
        }
        write_markers(run, world, operator)?;
        advance_to(run, SWAP_TIME);
        run.may_enter_safe_mode = metas.len() > 1;
        for &(index, _) in &self.restarts {
            run.cluster.power_off(world, index);
        }
        for (&index, wrong) in &self.disks {
            let disk = run.cluster.disk(index);
            world
                .disks()
                .copy(&disk, &spare_disk(run, index, "current"));
            match wrong {
                WrongDisk::OldImage => world.disks().copy(&spare_disk(run, index, "image"), &disk),
                WrongDisk::Empty => world.disks().wipe(&disk),
            }
            record(run, world, index, &format!("wrong disk: {wrong:?}"));
        }
        Ok(())
    }

    fn start_servers(&self, run: &mut Run, world: &World) {
        for &(index, pause) in &self.restarts {
            run.cluster.start(world, index);
            run.wait(world, pause);
        }
    }

    /// Puts the current disks back, and restarts the workload.
    fn undo(&self, run: &mut Run, world: &World, operator: &Operator) {
        let mut metas = self.with_role(run, Role::Meta);
        // If these nodes have caught up with an unaffected one, the disks that were set aside are
        // old images by now.
        let has_caught_up = metas.iter().any(|index| {
            let raft = run.cluster.processes[*index].probe().raft.clone();
            raft.is_some_and(|raft| raft.read_local(operator::has_markers))
        });
        if has_caught_up {
            metas.clear();
        }
        // An admitted image may hold chunks that were derived or moved since. Unless the metadata
        // that refers to them is discarded too, replacing it is like the loss of a disk, so such
        // nodes take turns.
        let storages = self.with_role(run, Role::Storage).into_iter();
        let (admitted, others): (Vec<_>, Vec<_>) =
            storages.partition(|index| metas.is_empty() && is_responsive(run, *index));
        for index in [metas, others].concat() {
            put_back(run, world, index);
        }
        for (turn, index) in admitted.into_iter().enumerate() {
            if turn > 0 {
                let watch = operator.clone().watch_health();
                let accept = operator.clone().accept_disks(run.replaced_nodes.clone());
                world.kill(operator.node(), false);
                world.boot(operator.node(), async {
                    tokio::join!(watch, accept);
                });
                idle(run, world, REPAIR_TIME);
            }
            put_back(run, world, index);
        }
        run.may_enter_safe_mode = false;
        for index in workload_processes(run) {
            if !world.is_up(run.cluster.processes[index].node) {
                run.cluster.start(world, index);
            }
        }
    }
}

/// Restarts a server with the disk that was set aside.
fn put_back(run: &mut Run, world: &World, index: usize) {
    run.cluster.power_off(world, index);
    let current = spare_disk(run, index, "current");
    world.disks().copy(&current, &run.cluster.disk(index));
    record(run, world, index, "has its current disk again");
    let name = run.cluster.processes[index].name.clone();
    run.replaced_nodes.push(name);
    run.cluster.start(world, index);
}

/// Returns whether the leader counts a storage node as responsive.
fn is_responsive(run: &Run, index: usize) -> bool {
    let name = &run.cluster.processes[index].name;
    run.cluster.leader().is_some_and(|leader| {
        leader.read_local(|state| {
            current_nodes(state).any(|node| node.name == *name && node.is_responsive())
        })
    })
}

/// Runs old metadata that no storage node objects to, so that only the grace period of orphans
/// protects the newer files. Health cannot show such a rollback.
pub(super) fn roll_back_unnoticed(run: &mut Run, world: &World) -> Result<(), String> {
    run.start(world)?;
    let operator = Operator::new(world, &run.cluster);
    let mistake = DiskMistake::old_metadata(run);
    mistake.swap_disks(run, world, &operator)?;
    forget_timeline(run);
    let end = world.now() + SHORT_ROLLBACK_TIME;
    mistake.start_servers(run, world);
    idle(run, world, end - world.now());
    mistake.undo(run, world, &operator);
    // The storage nodes have followed the other history, so they object to this one.
    run.may_enter_safe_mode = true;
    read_markers(run, world, &operator)
}

/// Deletes the timeline positions of the storage nodes, which must be off.
fn forget_timeline(run: &Run) {
    let _bypass = RealIoGuard::new();
    let storages = run.cluster.with_role(Role::Storage);
    let dirs = storages.iter().flat_map(|at| run.cluster.data_dirs(*at));
    for file in dirs.map(|dir| dir.join("TIMELINE")) {
        if file.exists() {
            fs::remove_file(file).expect("the file is removed");
        }
    }
}

fn spare_disk(run: &Run, index: usize, kind: &str) -> PathBuf {
    let name = &run.cluster.processes[index].name;
    run.cluster
        .disk(index)
        .with_file_name(format!("{kind}-{name}"))
}

fn servers(run: &Run) -> Vec<usize> {
    [Role::Meta, Role::Storage]
        .map(|role| run.cluster.with_role(role))
        .concat()
}

fn workload_processes(run: &Run) -> Vec<usize> {
    [
        Role::Client,
        Role::SubvolumeAdmin,
        Role::MirrorAdmin,
        Role::Worker,
    ]
    .map(|role| run.cluster.with_role(role))
    .concat()
}

fn shuffled(mut indexes: Vec<usize>, rng: &mut Rng) -> Vec<usize> {
    indexes.sort_by_cached_key(|_| rng.next());
    indexes
}
