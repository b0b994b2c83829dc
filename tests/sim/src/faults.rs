//! Decides which faults occur, and when.
//!
//! Any number of nodes may fail at a time. Only faults that destroy data are limited: in each run
//! they hit one storage node and one metadata node, because the cluster tolerates the loss of only
//! one replica until that replica is replaced.

use std::{fs, os::unix::fs::FileExt as _, path::PathBuf};

use dfs_tests::rng::Rng;

use crate::{
    cluster::{Role, SimCluster},
    world::{Bypass, DiskFault, MS, Ns, SECOND, ScheduledCrash, World},
};

/// An action that ends a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    Start(usize),
    Heal(usize),
    Disk(usize),
    /// Replaces the disk by an empty one, and restores the network of the node.
    Replace(usize),
}

/// The faults of a run.
pub(crate) struct FaultInjector {
    rng: Rng,
    recoveries: Vec<(Ns, Recovery)>,
    /// The storage node and the metadata node whose data may be destroyed.
    victims: [Option<usize>; 2],
    /// Inject only faults that can undo directory entry changes, and only on metadata nodes.
    pub(crate) dir_entries_only: bool,
    pub(crate) log: Vec<String>,
}

impl FaultInjector {
    pub(crate) fn new(seed: u64, cluster: &SimCluster) -> Self {
        let mut rng = Rng::new(seed, 20);
        let victims = [Role::Storage, Role::Meta].map(|role| {
            let nodes = cluster.with_role(role);
            // A group that is too small could not restore the data of the node.
            (nodes.len() > 2 && rng.once_in(2)).then(|| *rng.pick(&nodes))
        });
        Self {
            rng,
            recoveries: Vec::new(),
            victims,
            dir_entries_only: false,
            log: Vec::new(),
        }
    }

    /// Time to wait before the next step.
    pub(crate) fn next_delay(&mut self) -> Ns {
        self.rng.range(50 * MS, 1500 * MS)
    }

    fn record(&mut self, world: &World, line: String) {
        world.trace_line(&line);
        self.log.push(format!(
            "{:>9.3} {line}",
            world.now() as f64 / SECOND as f64
        ));
    }

    fn schedule_recovery(&mut self, world: &World, from: Ns, to: Ns, recovery: Recovery) {
        let at = world.now() + self.rng.range(from, to);
        self.recoveries.push((at, recovery));
    }

    /// Ends the faults that are due, or all faults if `end_all` is set. Also restarts processes
    /// that exited on their own.
    pub(crate) fn recover(&mut self, world: &World, cluster: &mut SimCluster, end_all: bool) {
        for at in 0..cluster.processes.len() {
            self.handle_scheduled_crash(world, cluster, at, end_all);
        }
        let now = world.now();
        let (due, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.recoveries)
            .into_iter()
            .partition(|(at, _)| end_all || *at <= now);
        self.recoveries = rest;
        for (_, recovery) in due {
            match recovery {
                Recovery::Start(at) => {
                    if !world.is_up(cluster.processes[at].node) {
                        cluster.start(world, at);
                    }
                }
                Recovery::Heal(at) => world.net().heal_node(world, cluster.processes[at].node),
                Recovery::Disk(at) => {
                    let mut machine = world.machine(cluster.processes[at].node);
                    machine.disk_fault = DiskFault::None;
                    machine.disk_ns = MS / 2;
                }
                Recovery::Replace(_) if end_all => {}
                Recovery::Replace(at) => {
                    self.replace_disk(world, cluster, at);
                    world.net().heal_node(world, cluster.processes[at].node);
                }
            }
        }
        if end_all {
            world.net().heal(world);
        }
        for at in 0..cluster.processes.len() {
            if cluster.processes[at].probe().exit_reason.is_some()
                && world.is_up(cluster.processes[at].node)
            {
                self.supervise(world, cluster, at);
            }
        }
    }

    /// Restarts a process that exited on its own, as an init system would.
    fn supervise(&mut self, world: &World, cluster: &mut SimCluster, at: usize) {
        world.kill(cluster.processes[at].node, false);
        cluster.processes[at].probe().exit_reason = None;
        self.schedule_recovery(world, 500 * MS, 1500 * MS, Recovery::Start(at));
    }

    /// Either crashes a metadata node at a directory sync, or cuts its power. In sequence, the two
    /// faults leave a directory entry unsynced and then undo it.
    fn inject_dir_entry_fault(&mut self, world: &World, cluster: &mut SimCluster) {
        let at = *self.rng.pick(&cluster.with_role(Role::Meta));
        let node = cluster.processes[at].node;
        if !world.is_up(node) {
            return;
        }
        if self.rng.once_in(2) {
            let after = self.rng.below(3) as u32;
            world.machine(node).crash = Some(ScheduledCrash {
                operations_left: after,
                dir_syncs_only: true,
                power_loss: false,
            });
        } else {
            world.kill(node, true);
            self.handle_crash(world, cluster, at, true, "");
        }
    }

    /// Injects a random fault.
    pub(crate) fn inject(&mut self, world: &World, cluster: &mut SimCluster) {
        if self.dir_entries_only {
            return self.inject_dir_entry_fault(world, cluster);
        }
        let at = self.rng.below(cluster.processes.len() as u64) as usize;
        let node = cluster.processes[at].node;
        let name = cluster.processes[at].name.clone();
        match self.rng.below(24) {
            0..=3 => self.crash(world, cluster, at),
            19..=21 => self.schedule_crash(world, cluster, at),
            // All nodes fail at once.
            4 if self.rng.once_in(3) => {
                for at in 0..cluster.processes.len() {
                    self.crash(world, cluster, at);
                }
            }
            5 | 6 => self.partition(world, cluster, at),
            7 | 8 => self.partition_one_way(world, cluster, at),
            9 | 10 => {
                let typical = self.rng.range(5 * MS, 400 * MS);
                for other in cluster.processes.iter().map(|process| process.node) {
                    world.net().slow_down(node, other, typical);
                    if self.rng.once_in(2) {
                        world.net().slow_down(other, node, typical);
                    }
                }
                self.record(world, format!("{name}: slow network"));
                self.schedule_recovery(world, SECOND, 5 * SECOND, Recovery::Heal(at));
            }
            11 | 12 => {
                let woken = world.net().reset_random_connections(world, node);
                woken.into_iter().for_each(std::task::Waker::wake);
                self.record(world, format!("{name}: connections break"));
            }
            13 => {
                let time = self.rng.range(50 * MS, 4 * SECOND);
                if world.is_up(node) {
                    world.pause(node, time);
                    self.record(world, format!("{name}: paused"));
                }
            }
            14 => self.disk_fault(world, cluster, at),
            15 => {
                let offset = self.rng.below(240 * SECOND) as i64 - 120 * SECOND as i64;
                world.machine(node).wall_offset_ns = offset;
                self.record(world, format!("{name}: the wall clock jumps"));
            }
            16 => self.pause_leader(world, cluster),
            17 => self.corrupt_chunks(world, cluster),
            18 | 22 | 23 => self.wipe(world, cluster),
            _ => {}
        }
    }

    fn crash(&mut self, world: &World, cluster: &mut SimCluster, at: usize) {
        let node = cluster.processes[at].node;
        if world.is_up(node) {
            let power_loss = self.rng.once_in(2);
            world.kill(node, power_loss);
            self.handle_crash(world, cluster, at, power_loss, "");
        }
    }

    /// Schedules a server crash between two disk operations. Other faults hit a task only at an
    /// await point, so the code between two awaits runs either completely or not at all.
    fn schedule_crash(&mut self, world: &World, cluster: &SimCluster, at: usize) {
        let process = &cluster.processes[at];
        if process.role == Role::Client || !world.is_up(process.node) {
            return;
        }
        let dir_syncs_only = self.rng.once_in(2);
        let after = self.rng.below(if dir_syncs_only { 4 } else { 40 }) as u32;
        let scheduled_crash = ScheduledCrash {
            operations_left: after,
            dir_syncs_only,
            power_loss: self.rng.once_in(2),
        };
        world.machine(process.node).crash = Some(scheduled_crash);
        let steps = if dir_syncs_only {
            "directory syncs"
        } else {
            "disk operations"
        };
        self.record(
            world,
            format!("{}: dies after {after} more {steps}", process.name),
        );
    }

    /// Handles a crash scheduled by [`FaultInjector::schedule_crash`]. If `end_all` is set, cancels
    /// the pending crash.
    fn handle_scheduled_crash(
        &mut self,
        world: &World,
        cluster: &mut SimCluster,
        at: usize,
        end_all: bool,
    ) {
        let mut machine = world.machine(cluster.processes[at].node);
        let crashed = machine.crashed.take();
        if end_all {
            machine.crash = None;
        }
        drop(machine);
        if let Some(scheduled_crash) = crashed {
            self.handle_crash(
                world,
                cluster,
                at,
                scheduled_crash.power_loss,
                " in the middle of a change",
            );
        }
    }

    /// Handles the crash of a process. If `power_loss` is set, its machine lost power too.
    fn handle_crash(
        &mut self,
        world: &World,
        cluster: &mut SimCluster,
        at: usize,
        power_loss: bool,
        when: &str,
    ) {
        *cluster.processes[at].probe() = crate::cluster::ProcessProbe::default();
        let lost = if power_loss {
            world.disks().crash(&cluster.disk(at), &mut self.rng)
        } else {
            String::new()
        };
        let description = if power_loss {
            format!("loses power{when}, {lost}")
        } else {
            format!("killed{when}")
        };
        self.record(
            world,
            format!("{}: {description}", cluster.processes[at].name),
        );
        self.schedule_recovery(world, 50 * MS, 6 * SECOND, Recovery::Start(at));
    }

    fn partition(&mut self, world: &World, cluster: &SimCluster, at: usize) {
        let node = cluster.processes[at].node;
        for other in &cluster.processes {
            if self.rng.below(4) > 0 {
                world.net().cut(node, other.node);
                world.net().cut(other.node, node);
            }
        }
        let name = &cluster.processes[at].name;
        self.record(world, format!("{name}: partitioned"));
        self.schedule_recovery(world, 200 * MS, 7 * SECOND, Recovery::Heal(at));
    }

    fn partition_one_way(&mut self, world: &World, cluster: &SimCluster, at: usize) {
        let node = cluster.processes[at].node;
        let outward = self.rng.once_in(2);
        for other in &cluster.processes {
            if self.rng.below(3) > 0 {
                let (from, to) = if outward {
                    (node, other.node)
                } else {
                    (other.node, node)
                };
                world.net().cut(from, to);
            }
        }
        let name = &cluster.processes[at].name;
        self.record(
            world,
            format!(
                "{name}: partitioned one way, {}",
                if outward { "outward" } else { "inward" }
            ),
        );
        self.schedule_recovery(world, 200 * MS, 7 * SECOND, Recovery::Heal(at));
    }

    fn disk_fault(&mut self, world: &World, cluster: &SimCluster, at: usize) {
        let kind = self.rng.below(4);
        let role = cluster.processes[at].role;
        let name = &cluster.processes[at].name;
        let mut machine = world.machine(cluster.processes[at].node);
        match (kind, role) {
            (0, _) => machine.disk_fault = DiskFault::Full,
            (1, Role::Storage) => machine.disk_fault = DiskFault::Broken,
            _ => machine.disk_ns = self.rng.range(20 * MS, 300 * MS),
        }
        let line = format!(
            "{name}: disk {:?}, {} ms",
            machine.disk_fault,
            machine.disk_ns / MS
        );
        drop(machine);
        self.record(world, line);
        self.schedule_recovery(world, SECOND, 5 * SECOND, Recovery::Disk(at));
    }

    fn pause_leader(&mut self, world: &World, cluster: &SimCluster) {
        let Some(at) = cluster.leader_index() else {
            return;
        };
        let time = self.rng.range(300 * MS, 5 * SECOND);
        world.pause(cluster.processes[at].node, time);
        self.record(
            world,
            format!("{}: leader paused", cluster.processes[at].name),
        );
    }

    /// Flips a bit in some chunks of the storage node whose data may be destroyed.
    fn corrupt_chunks(&mut self, world: &World, cluster: &SimCluster) {
        let Some(at) = self.victims[0] else { return };
        let _bypass = Bypass::new();
        let mut flipped = 0;
        for path in chunk_files(cluster.disk(at)) {
            if !self.rng.once_in(4) {
                continue;
            }
            let Ok(file) = fs::OpenOptions::new().read(true).write(true).open(&path) else {
                continue;
            };
            let length = file.metadata().map_or(0, |meta| meta.len());
            let mut byte = [0];
            let offset = self.rng.below(length.max(1));
            if file.read_exact_at(&mut byte, offset).is_ok() {
                byte[0] ^= 1 << self.rng.below(8);
                flipped += usize::from(file.write_all_at(&byte, offset).is_ok());
            }
        }
        self.record(
            world,
            format!("{}: {flipped} chunks corrupted", cluster.processes[at].name),
        );
    }

    /// Replaces the disk of one of the nodes whose data may be destroyed. A storage node is usually
    /// first partitioned from the other storage nodes, so that its disk often has the only replica
    /// of recently written chunks.
    fn wipe(&mut self, world: &World, cluster: &mut SimCluster) {
        let which = self.rng.below(2) as usize;
        let Some(at) = self.victims[which].take() else {
            return;
        };
        let node = cluster.processes[at].node;
        let role = cluster.processes[at].role;
        if role != Role::Storage || !world.is_up(node) || self.rng.once_in(4) {
            return self.replace_disk(world, cluster, at);
        }
        for other in cluster
            .with_role(role)
            .into_iter()
            .filter(|other| *other != at)
        {
            let other = cluster.processes[other].node;
            world.net().cut(node, other);
            world.net().cut(other, node);
        }
        self.record(
            world,
            format!(
                "{}: partitioned from the other storage nodes",
                cluster.processes[at].name
            ),
        );
        self.schedule_recovery(world, SECOND, 6 * SECOND, Recovery::Replace(at));
    }

    fn replace_disk(&mut self, world: &World, cluster: &mut SimCluster, at: usize) {
        world.kill(cluster.processes[at].node, true);
        *cluster.processes[at].probe() = crate::cluster::ProcessProbe::default();
        world.disks().wipe(&cluster.disk(at));
        self.record(
            world,
            format!(
                "{}: disk replaced by an empty one",
                cluster.processes[at].name
            ),
        );
        self.schedule_recovery(world, SECOND, 4 * SECOND, Recovery::Start(at));
    }
}

/// The chunk files of a storage node, sorted.
pub(crate) fn chunk_files(disk: PathBuf) -> Vec<PathBuf> {
    let mut dirs = vec![disk];
    let mut files = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|ext| ext == "chunk") {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}
