//! Decides which faults occur, and when.
//!
//! Any number of nodes may fail at a time. Data loss is limited to one storage node and one
//! metadata node per run, because the cluster tolerates only one lost replica at a time.

use std::{collections::BTreeSet, fs, os::unix::fs::FileExt as _};

use dfs_storage::engine::inspect::ReplicaKind;
use dfs_test_model::rng::Rng;
use dfs_types::ChunkId;

use crate::{
    cluster::{Process, Role, SESSION_LEASE, SimCluster},
    world::{DiskFault, MS, Ns, RealIoGuard, SECOND, ScheduledCrash, World},
};

/// An action that ends a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    RestartProcess(usize),
    HealNetwork(usize),
    ClearDiskFault(usize),
    /// Replaces the disk by an empty one, and restores the network of the node.
    ReplaceDisk(usize),
}

/// The kinds of fault that a run injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FaultMix {
    All,
    /// Only faults that lose unsynced directory entries on metadata nodes.
    LostDirEntries,
    /// Only faults that lose responses to storage nodes, without a failover.
    LostResponses,
    /// Only crashes of the leader, one at a time. No client may then lose a reserved name.
    LeaderCrashes,
    /// Only partitions of one metadata node from the others, while clients still reach it.
    IsolatedMetaNodes,
    /// Only a client that holds the lock, and is frozen or cut off until its session has expired.
    AbsentLockHolder,
}

/// A fault of a machine that keeps running, so that none of its connections is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrayFault {
    /// All packets from and to the machine are dropped.
    Silent,
    /// Its link has 1 Mbit/s.
    SlowLink,
    /// Its process is stopped.
    Frozen,
    /// It reaches only the metadata nodes.
    MetadataOnly,
}

impl GrayFault {
    pub(crate) const OF_SERVERS: [Self; 2] = [Self::Silent, Self::SlowLink];
    pub(crate) const OF_HOSTS: [Self; 4] = [
        Self::Silent,
        Self::SlowLink,
        Self::Frozen,
        Self::MetadataOnly,
    ];
}

/// The faults of a run.
pub(crate) struct FaultInjector {
    rng: Rng,
    recoveries: Vec<(Ns, Recovery)>,
    /// The storage node and the metadata node whose data may be destroyed.
    victims: [Option<usize>; 2],
    pub(crate) mix: FaultMix,
    pub(crate) log: Vec<String>,
    /// The replicas in which a bit was flipped, with the index of their process.
    corrupted: BTreeSet<(usize, ChunkId)>,
}

impl FaultInjector {
    pub(crate) fn new(seed: u64, cluster: &SimCluster) -> Self {
        let mut rng = Rng::new(seed, 20);
        let victims = [Role::Storage, Role::Meta].map(|role| {
            let nodes = cluster.with_role(role);
            // With fewer than three nodes, lost data cannot be re-replicated.
            (nodes.len() > 2 && rng.once_in(2)).then(|| *rng.pick(&nodes))
        });
        Self {
            rng,
            recoveries: Vec::new(),
            victims,
            mix: FaultMix::All,
            log: Vec::new(),
            corrupted: BTreeSet::new(),
        }
    }

    /// Time to wait before the next step.
    pub(crate) fn next_delay(&mut self) -> Ns {
        self.rng.range(50 * MS, 1500 * MS)
    }

    /// Destroys no data from now on, because the run spends the tolerated loss on something else.
    pub(crate) fn spare_data(&mut self) {
        self.victims = [None; 2];
    }

    /// Adds a fault to the trace and to the log.
    pub(crate) fn record(&mut self, world: &World, line: String) {
        world.trace_line(&line);
        self.log.push(format!(
            "{:>9.3} {line}",
            world.now() as f64 / SECOND as f64
        ));
    }

    fn schedule_recovery(&mut self, world: &World, from: Ns, to: Ns, recovery: Recovery) {
        let due_ns = world.now() + self.rng.range(from, to);
        self.recoveries.push((due_ns, recovery));
    }

    /// Ends the faults that are due, or all faults if `end_all` is set. Also restarts processes
    /// that exited on their own.
    pub(crate) fn recover(&mut self, world: &World, cluster: &mut SimCluster, end_all: bool) {
        for process_index in 0..cluster.processes.len() {
            self.handle_scheduled_crash(world, cluster, process_index, end_all);
        }
        let now = world.now();
        let (due, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.recoveries)
            .into_iter()
            .partition(|(due_ns, _)| end_all || *due_ns <= now);
        self.recoveries = rest;
        for (_, recovery) in due {
            match recovery {
                Recovery::RestartProcess(process_index) => {
                    if !world.is_up(cluster.processes[process_index].node) {
                        cluster.start(world, process_index);
                    }
                }
                Recovery::HealNetwork(process_index) => world
                    .net()
                    .heal_node(world, cluster.processes[process_index].node),
                Recovery::ClearDiskFault(process_index) => {
                    let mut machine = world.machine(cluster.processes[process_index].node);
                    machine.disk_fault = DiskFault::None;
                    machine.disk_latency_ns = MS / 2;
                }
                Recovery::ReplaceDisk(_) if end_all => {}
                Recovery::ReplaceDisk(process_index) => {
                    self.replace_disk(world, cluster, process_index);
                    world
                        .net()
                        .heal_node(world, cluster.processes[process_index].node);
                }
            }
        }
        if end_all {
            world.net().heal(world);
        }
        for process_index in 0..cluster.processes.len() {
            if cluster.processes[process_index]
                .probe()
                .exit_reason
                .is_some()
                && world.is_up(cluster.processes[process_index].node)
            {
                self.supervise(world, cluster, process_index);
            }
        }
    }

    /// Restarts a process that exited on its own, as an init system would.
    fn supervise(&mut self, world: &World, cluster: &mut SimCluster, process_index: usize) {
        world.kill(cluster.processes[process_index].node, false);
        cluster.processes[process_index].probe().exit_reason = None;
        self.schedule_recovery(
            world,
            500 * MS,
            1500 * MS,
            Recovery::RestartProcess(process_index),
        );
    }

    /// Either crashes a metadata node at a directory sync, or cuts its power. The crash leaves a
    /// directory entry unsynced, and a later power failure loses the entry.
    fn inject_dir_entry_fault(&mut self, world: &World, cluster: &mut SimCluster) {
        let process_index = *self.rng.pick(&cluster.with_role(Role::Meta));
        let node = cluster.processes[process_index].node;
        if !world.is_up(node) {
            return;
        }
        if self.rng.once_in(2) {
            let after = self.rng.below(3) as u32;
            world.machine(node).pending_crash = Some(ScheduledCrash {
                operations_left: after,
                dir_syncs_only: true,
                power_loss: false,
            });
        } else {
            world.kill(node, true);
            self.handle_crash(world, cluster, process_index, true, "");
        }
    }

    /// Injects a random fault.
    pub(crate) fn inject(&mut self, world: &World, cluster: &mut SimCluster) {
        match self.mix {
            FaultMix::All => self.inject_any_fault(world, cluster),
            FaultMix::LostDirEntries => self.inject_dir_entry_fault(world, cluster),
            FaultMix::LostResponses => self.lose_responses(world, cluster),
            FaultMix::LeaderCrashes => self.crash_leader(world, cluster),
            FaultMix::IsolatedMetaNodes => self.isolate_meta_node(world, cluster),
            FaultMix::AbsentLockHolder => self.remove_lock_holder(world, cluster),
        }
    }

    fn remove_lock_holder(&mut self, world: &World, cluster: &SimCluster) {
        let records = cluster.shared.lock();
        let is_holder = |process: &Process| Some(&*process.name) == records.locked_counter.reader();
        let holder = cluster.processes.iter().position(is_holder);
        drop(records);
        let Some(holder) = holder.filter(|_| self.recoveries.is_empty()) else {
            return;
        };
        let Process { node, name, .. } = &cluster.processes[holder];
        // The other clients get time to take the lock.
        let absence = SESSION_LEASE.as_secs() * SECOND + SECOND;
        if self.rng.once_in(2) {
            world.pause(*node, absence);
            self.record(world, format!("{name}: frozen with the lock"));
        } else {
            for other in cluster.processes.iter().filter(|other| other.node != *node) {
                world.net().cut(*node, other.node);
                world.net().cut(other.node, *node);
            }
            self.record(world, format!("{name}: cut off with the lock"));
        }
        self.schedule_recovery(
            world,
            absence,
            absence + SECOND,
            Recovery::HealNetwork(holder),
        );
    }

    fn isolate_meta_node(&mut self, world: &World, cluster: &SimCluster) {
        if self.recoveries.is_empty() {
            let isolated = *self.rng.pick(&cluster.with_role(Role::Meta));
            self.partition_from_peers(world, cluster, isolated);
            self.schedule_recovery(world, SECOND, 4 * SECOND, Recovery::HealNetwork(isolated));
        }
    }

    fn crash_leader(&mut self, world: &World, cluster: &mut SimCluster) {
        if self.recoveries.is_empty()
            && let Some(process_index) = cluster.leader_index()
        {
            self.crash(world, cluster, process_index);
        }
    }

    /// Resets connections of the storage nodes while responses from the metadata nodes are in
    /// flight, and sometimes isolates one node so that there are chunks to repair.
    fn lose_responses(&mut self, world: &World, cluster: &SimCluster) {
        let storage_nodes = cluster.with_role(Role::Storage);
        for storage in &storage_nodes {
            let node = cluster.processes[*storage].node;
            for meta in cluster.with_role(Role::Meta) {
                world
                    .net()
                    .slow_down(cluster.processes[meta].node, node, 300 * MS);
            }
            let wakers = world.net().reset_random_connections(world, node);
            wakers.into_iter().for_each(std::task::Waker::wake);
        }
        self.record(world, "storage nodes: connections break".to_owned());
        if self.rng.once_in(3) {
            let isolated = *self.rng.pick(&storage_nodes);
            self.partition_from_peers(world, cluster, isolated);
            self.schedule_recovery(world, SECOND, 2 * SECOND, Recovery::HealNetwork(isolated));
        }
    }

    fn inject_any_fault(&mut self, world: &World, cluster: &mut SimCluster) {
        let process_index = self.rng.below(cluster.processes.len() as u64) as usize;
        let node = cluster.processes[process_index].node;
        let name = cluster.processes[process_index].name.clone();
        match self.rng.below(27) {
            0..=3 => self.crash(world, cluster, process_index),
            19..=21 => self.schedule_crash(world, cluster, process_index),
            // All nodes fail at once.
            4 if self.rng.once_in(3) => {
                for process_index in 0..cluster.processes.len() {
                    self.crash(world, cluster, process_index);
                }
            }
            5 | 6 => self.partition(world, cluster, process_index),
            7 | 8 => self.partition_one_way(world, cluster, process_index),
            9 | 10 => {
                let typical_latency = self.rng.range(5 * MS, 400 * MS);
                for other in cluster.processes.iter().map(|process| process.node) {
                    world.net().slow_down(node, other, typical_latency);
                    if self.rng.once_in(2) {
                        world.net().slow_down(other, node, typical_latency);
                    }
                }
                self.record(world, format!("{name}: slow network"));
                self.schedule_recovery(
                    world,
                    SECOND,
                    5 * SECOND,
                    Recovery::HealNetwork(process_index),
                );
            }
            11 | 12 => {
                let wakers = world.net().reset_random_connections(world, node);
                wakers.into_iter().for_each(std::task::Waker::wake);
                self.record(world, format!("{name}: connections break"));
            }
            13 => {
                let time = self.rng.range(50 * MS, 4 * SECOND);
                if world.is_up(node) {
                    world.pause(node, time);
                    self.record(world, format!("{name}: paused"));
                }
            }
            14 => self.disk_fault(world, cluster, process_index),
            15 => {
                let offset = self.rng.below(240 * SECOND) as i64 - 120 * SECOND as i64;
                world.machine(node).wall_offset_ns = offset;
                self.record(world, format!("{name}: the wall clock jumps"));
            }
            16 => self.pause_leader(world, cluster),
            17 => self.corrupt_chunks(world, cluster),
            18 | 22 | 23 => self.wipe(world, cluster),
            24..=26 => {
                let leader = cluster.leader_index().filter(|_| self.rng.once_in(3));
                let target = leader.unwrap_or(process_index);
                let fault = match cluster.processes[target].role {
                    Role::Client => *self.rng.pick(&GrayFault::OF_HOSTS),
                    _ => *self.rng.pick(&GrayFault::OF_SERVERS),
                };
                let duration = self.rng.range(SECOND, 7 * SECOND);
                self.inject_gray_fault(world, cluster, target, fault, duration);
            }
            _ => {}
        }
    }

    /// Injects `fault` into a process, for at least `duration`.
    pub(crate) fn inject_gray_fault(
        &mut self,
        world: &World,
        cluster: &SimCluster,
        process_index: usize,
        fault: GrayFault,
        duration: Ns,
    ) {
        let Process { node, name, .. } = &cluster.processes[process_index];
        match fault {
            GrayFault::SlowLink => world.net().throttle(*node),
            GrayFault::Frozen if world.is_up(*node) => world.pause(*node, duration),
            GrayFault::Frozen => return,
            GrayFault::Silent | GrayFault::MetadataOnly => {
                for other in &cluster.processes {
                    if fault == GrayFault::Silent || other.role != Role::Meta {
                        world.net().cut(*node, other.node);
                        world.net().cut(other.node, *node);
                    }
                }
            }
        }
        self.record(world, format!("{name}: {fault:?} for {} ms", duration / MS));
        let recovery = Recovery::HealNetwork(process_index);
        self.recoveries.push((world.now() + duration, recovery));
    }

    fn crash(&mut self, world: &World, cluster: &mut SimCluster, process_index: usize) {
        let node = cluster.processes[process_index].node;
        if world.is_up(node) {
            let power_loss = self.rng.once_in(2);
            world.kill(node, power_loss);
            self.handle_crash(world, cluster, process_index, power_loss, "");
        }
    }

    /// Schedules a server crash between two disk operations. Other faults occur only at await
    /// points and so never interrupt a sequence of synchronous disk operations.
    fn schedule_crash(&mut self, world: &World, cluster: &SimCluster, process_index: usize) {
        let process = &cluster.processes[process_index];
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
        world.machine(process.node).pending_crash = Some(scheduled_crash);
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
        process_index: usize,
        end_all: bool,
    ) {
        let mut machine = world.machine(cluster.processes[process_index].node);
        let crashed = machine.triggered_crash.take();
        if end_all {
            machine.pending_crash = None;
        }
        drop(machine);
        if let Some(scheduled_crash) = crashed {
            self.handle_crash(
                world,
                cluster,
                process_index,
                scheduled_crash.power_loss,
                " between two disk operations",
            );
        }
    }

    /// Handles the crash of a process. If `power_loss` is set, its machine lost power too.
    fn handle_crash(
        &mut self,
        world: &World,
        cluster: &mut SimCluster,
        process_index: usize,
        power_loss: bool,
        when: &str,
    ) {
        *cluster.processes[process_index].probe() = crate::cluster::ProcessProbe::default();
        let lost = if power_loss {
            world
                .disks()
                .crash(&cluster.disk(process_index), &mut self.rng)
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
            format!("{}: {description}", cluster.processes[process_index].name),
        );
        self.schedule_recovery(
            world,
            50 * MS,
            6 * SECOND,
            Recovery::RestartProcess(process_index),
        );
    }

    fn partition(&mut self, world: &World, cluster: &SimCluster, process_index: usize) {
        let node = cluster.processes[process_index].node;
        for other in &cluster.processes {
            if self.rng.below(4) > 0 {
                world.net().cut(node, other.node);
                world.net().cut(other.node, node);
            }
        }
        let name = &cluster.processes[process_index].name;
        self.record(world, format!("{name}: partitioned"));
        self.schedule_recovery(
            world,
            200 * MS,
            7 * SECOND,
            Recovery::HealNetwork(process_index),
        );
    }

    fn partition_one_way(&mut self, world: &World, cluster: &SimCluster, process_index: usize) {
        let node = cluster.processes[process_index].node;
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
        let name = &cluster.processes[process_index].name;
        self.record(
            world,
            format!(
                "{name}: partitioned one way, {}",
                if outward { "outward" } else { "inward" }
            ),
        );
        self.schedule_recovery(
            world,
            200 * MS,
            7 * SECOND,
            Recovery::HealNetwork(process_index),
        );
    }

    fn disk_fault(&mut self, world: &World, cluster: &SimCluster, process_index: usize) {
        let kind = self.rng.below(4);
        let role = cluster.processes[process_index].role;
        let name = &cluster.processes[process_index].name;
        let mut machine = world.machine(cluster.processes[process_index].node);
        match (kind, role) {
            (0, _) => machine.disk_fault = DiskFault::Full,
            (1, Role::Storage) => machine.disk_fault = DiskFault::Broken,
            _ => machine.disk_latency_ns = self.rng.range(20 * MS, 300 * MS),
        }
        let line = format!(
            "{name}: disk {:?}, {} ms",
            machine.disk_fault,
            machine.disk_latency_ns / MS
        );
        drop(machine);
        self.record(world, line);
        self.schedule_recovery(
            world,
            SECOND,
            5 * SECOND,
            Recovery::ClearDiskFault(process_index),
        );
    }

    fn pause_leader(&mut self, world: &World, cluster: &SimCluster) {
        let Some(process_index) = cluster.leader_index() else {
            return;
        };
        let time = self.rng.range(300 * MS, 5 * SECOND);
        world.pause(cluster.processes[process_index].node, time);
        self.record(
            world,
            format!("{}: leader paused", cluster.processes[process_index].name),
        );
    }

    /// Whether a bit was flipped in the replica of `chunk` that this process stores.
    pub(crate) fn has_corrupted(&self, process_index: usize, chunk: ChunkId) -> bool {
        self.corrupted.contains(&(process_index, chunk))
    }

    /// Flips a bit in some chunks of the storage node whose data may be destroyed.
    fn corrupt_chunks(&mut self, world: &World, cluster: &SimCluster) {
        let Some(process_index) = self.victims[0] else {
            return;
        };
        let _bypass = RealIoGuard::new();
        let mut flipped = 0;
        for replica in cluster.replicas(process_index) {
            if !self.rng.once_in(4) {
                continue;
            }
            let Ok(file) = fs::OpenOptions::new()
                .read(true)
                .write(true)
                .open(&replica.path)
            else {
                continue;
            };
            let mut byte = [0];
            // The footer of a chunk file may be hit too.
            let length = match replica.kind {
                ReplicaKind::File => file.metadata().map_or(0, |meta| meta.len()),
                ReplicaKind::Packed => replica.length,
            };
            let offset = replica.offset + self.rng.below(length.max(1));
            if file.read_exact_at(&mut byte, offset).is_ok() {
                byte[0] ^= 1 << self.rng.below(8);
                flipped += usize::from(file.write_all_at(&byte, offset).is_ok());
                self.corrupted.insert((process_index, replica.id));
            }
        }
        self.record(
            world,
            format!(
                "{}: {flipped} chunks corrupted",
                cluster.processes[process_index].name
            ),
        );
    }

    /// Replaces the disk of one of the nodes whose data may be destroyed. A storage node is usually
    /// first partitioned from the other storage nodes, so that its disk often has the only replica
    /// of recently written chunks.
    fn wipe(&mut self, world: &World, cluster: &mut SimCluster) {
        let victim_index = self.rng.below(2) as usize;
        let Some(process_index) = self.victims[victim_index].take() else {
            return;
        };
        let node = cluster.processes[process_index].node;
        let role = cluster.processes[process_index].role;
        if role != Role::Storage || !world.is_up(node) || self.rng.once_in(4) {
            return self.replace_disk(world, cluster, process_index);
        }
        self.partition_from_peers(world, cluster, process_index);
        self.schedule_recovery(
            world,
            SECOND,
            6 * SECOND,
            Recovery::ReplaceDisk(process_index),
        );
    }

    /// Partitions a server from the others with its role.
    fn partition_from_peers(&mut self, world: &World, cluster: &SimCluster, process_index: usize) {
        let node = cluster.processes[process_index].node;
        for other in cluster
            .with_role(cluster.processes[process_index].role)
            .into_iter()
            .filter(|other| *other != process_index)
        {
            let other = cluster.processes[other].node;
            world.net().cut(node, other);
            world.net().cut(other, node);
        }
        self.record(
            world,
            format!(
                "{}: partitioned from its peers",
                cluster.processes[process_index].name
            ),
        );
    }

    fn replace_disk(&mut self, world: &World, cluster: &mut SimCluster, process_index: usize) {
        cluster.power_off(world, process_index);
        world.disks().wipe(&cluster.disk(process_index));
        let process = &cluster.processes[process_index];
        if process.role == Role::Storage {
            cluster.shared.wiped_nodes.lock().push(process.name.clone());
        }
        self.record(
            world,
            format!(
                "{}: disk replaced by an empty one",
                cluster.processes[process_index].name
            ),
        );
        self.schedule_recovery(
            world,
            SECOND,
            4 * SECOND,
            Recovery::RestartProcess(process_index),
        );
    }
}
