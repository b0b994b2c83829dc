//! The fault schedule, a pure function of the seed.
//!
//! Faults that destroy data hit only one storage node and one metadata node per round, because the
//! cluster tolerates the loss of only one replica until that replica is replaced. All other faults
//! hit any node, several at a time. Gray faults have a schedule of their own, in which no two
//! faults overlap.

use std::{fmt, time::Duration};

use super::{WRITE_BEHIND_MOUNT, copies::CopyFault, gray::GrayFault};
use crate::{network::Direction, rng::Rng};

/// Longest time that a process is frozen.
const STOP_MAX_MS: u64 = 12_000;

/// Shape of the cluster that the schedule is made for.
#[derive(Clone, Debug)]
pub struct ClusterShape {
    /// Names of the metadata nodes.
    pub metas: Vec<String>,
    /// Names of the storage nodes.
    pub storages: Vec<String>,
    /// Names of the mounts.
    pub mounts: Vec<String>,
    /// Names of the S3 gateways, if there are any.
    pub gateways: Vec<String>,
    /// Mounts with a supervisor, which stay usable when the serving process dies.
    pub supervised: Vec<String>,
    /// Nodes whose data is on a small file system of its own.
    pub small_disks: Vec<String>,
}

/// A fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// `kill -9` of a process, which is started again later.
    Kill(String),
    /// `kill -9` of all servers at once.
    KillAll,
    /// `kill -9` of the current metadata leader.
    KillLeader,
    /// `kill -9` of the process that serves a mount, but not of its supervisor.
    KillServing(String),
    /// SIGSTOP, later SIGCONT.
    Stop(String),
    /// SIGSTOP of the current metadata leader, later SIGCONT.
    StopLeader,
    /// Network connections of a machine are cut.
    Cut {
        /// The machine.
        host: String,
        /// Direction of the cut.
        direction: Direction,
        /// The machines at the other end.
        others: Vec<String>,
    },
    /// A disk is full.
    Fill(String),
    /// Bits are flipped in some chunk files.
    FlipChunks(String),
    /// Some chunk files are truncated.
    CutChunks(String),
    /// Some chunk files vanish.
    RemoveChunks(String),
    /// A storage node gets an empty disk.
    WipeStorage(String),
    /// A metadata node is down while bits are flipped in its log.
    FlipLog(String),
    /// A metadata node is down while its log is truncated.
    CutLog(String),
    /// A metadata node gets an empty disk.
    WipeMeta(String),
    /// An administrator starts a rebalance, so that the other faults hit its moves.
    StartRebalance,
    /// An administrator stops the rebalance, if one is running.
    StopRebalance,
    /// A gray fault.
    Gray(GrayFault),
    /// The repository or the target of the mirror is damaged.
    Copy(CopyFault),
}

impl Fault {
    /// Name of the kind of fault.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill(_) => "kill",
            Self::KillAll => "kill all",
            Self::KillLeader => "kill leader",
            Self::KillServing(_) => "kill serving",
            Self::Stop(_) => "stop",
            Self::StopLeader => "stop leader",
            Self::Cut {
                direction: Direction::Both,
                ..
            } => "cut",
            Self::Cut { .. } => "cut one way",
            Self::Fill(_) => "fill disk",
            Self::FlipChunks(_) => "flip bits of chunks",
            Self::CutChunks(_) => "truncate chunks",
            Self::WipeStorage(_) => "wipe storage",
            Self::FlipLog(_) => "flip bits of log",
            Self::CutLog(_) => "truncate log",
            Self::WipeMeta(_) => "wipe metadata",
            Self::RemoveChunks(_) => "remove chunks",
            Self::StartRebalance => "start rebalance",
            Self::StopRebalance => "stop rebalance",
            Self::Gray(fault) => fault.kind(),
            Self::Copy(fault) => fault.kind(),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::KillAll
            | Self::KillLeader
            | Self::StopLeader
            | Self::StartRebalance
            | Self::StopRebalance
            | Self::Copy(_) => {
                write!(f, "{}", self.kind())
            }
            Self::Cut {
                host,
                direction,
                others,
            } => {
                write!(f, "cut {direction:?} {host} from {}", others.join(" "))
            }
            Self::Kill(name)
            | Self::KillServing(name)
            | Self::Stop(name)
            | Self::Fill(name)
            | Self::FlipChunks(name)
            | Self::CutChunks(name)
            | Self::RemoveChunks(name)
            | Self::WipeStorage(name)
            | Self::FlipLog(name)
            | Self::CutLog(name)
            | Self::WipeMeta(name) => write!(f, "{} {name}", self.kind()),
            Self::Gray(fault) => write!(f, "{fault}"),
        }
    }
}

/// A scheduled fault.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScheduledFault {
    /// Time since the start of the round.
    pub at: Duration,
    /// The fault.
    pub fault: Fault,
    /// Duration of the fault.
    pub duration: Duration,
    /// Random bits for decisions made when the fault occurs, such as which bits and files to
    /// damage.
    pub salt: u64,
}

/// The faults of a round of the given length, sorted by time.
#[must_use]
pub fn plan(seed: u64, shape: &ClusterShape, length: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::new(seed, 1);
    let mut planner = Planner {
        shape,
        victims: victims(&mut rng, shape),
        rng,
    };
    let mut faults = Vec::new();
    let mut at = planner.random_duration(500, 1500);
    while at < length {
        faults.push(planner.next_fault(at));
        at += planner.random_duration(1200, 4500);
    }
    faults.extend(plan_rebalances(seed, length));
    faults.sort_by_key(|scheduled| scheduled.at);
    faults
}

/// The starts and stops of rebalances. They come in addition to the faults, which stay as frequent.
fn plan_rebalances(seed: u64, length: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::new(seed, 4);
    let mut actions = Vec::new();
    let mut at = Duration::from_millis(rng.range(2000, 20_000));
    while at < length {
        // Stops are rarer, because a move needs several seconds until its trim.
        let fault = if !actions.is_empty() && rng.once_in(3) {
            Fault::StopRebalance
        } else {
            Fault::StartRebalance
        };
        actions.push(ScheduledFault {
            at,
            fault,
            duration: Duration::ZERO,
            salt: rng.next(),
        });
        at += Duration::from_millis(rng.range(4000, 16_000));
    }
    actions
}

/// The faults of [`plan`], and between them more damage to chunks and to the copies.
pub(super) fn plan_with_copies(
    seed: u64,
    shape: &ClusterShape,
    length: Duration,
) -> Vec<ScheduledFault> {
    let [victim, _] = victims(&mut Rng::new(seed, 1), shape);
    let mut rng = Rng::new(seed, 3);
    let mut faults = plan(seed, shape, length);
    // A repository survives the loss of one version of its index at a time.
    let mut index_fault = Some(CopyFault::FlipIndex);
    let mut at = Duration::from_millis(rng.range(3000, 6000));
    while at < length {
        let fault = match rng.below(6) {
            0 => Fault::RemoveChunks(victim.clone()),
            1 => Fault::FlipChunks(victim.clone()),
            2 => Fault::Copy(CopyFault::FlipPack),
            3 => Fault::Copy(CopyFault::RemovePack),
            4 => Fault::Copy(CopyFault::FlipTarget),
            _ => Fault::Copy(index_fault.take().unwrap_or(CopyFault::FlipPack)),
        };
        faults.push(ScheduledFault {
            at,
            fault,
            duration: Duration::ZERO,
            salt: rng.next(),
        });
        at += Duration::from_millis(rng.range(1000, 5000));
    }
    faults.sort_by_key(|scheduled| scheduled.at);
    faults
}

/// The gray faults of a round of the given length, sorted by time. The kinds take turns, so that a
/// few rounds cover all of them.
pub(super) fn plan_gray(seed: u64, shape: &ClusterShape, length: Duration) -> Vec<ScheduledFault> {
    let mut rng = Rng::new(seed, 2);
    let mut faults = Vec::new();
    let mut at = Duration::from_millis(rng.range(2000, 4000));
    let mut turn = rng.below(6);
    while at < length {
        // The mount with write-behind has the most to lose, and makes other mounts wait.
        let mount = if rng.once_in(2) {
            shape.mounts[WRITE_BEHIND_MOUNT].clone()
        } else {
            rng.pick(&shape.mounts).clone()
        };
        let fault = match turn % 6 {
            0 => GrayFault::SilentLeader,
            1 => GrayFault::SlowLink(mount),
            2 => GrayFault::SilentStorage(rng.pick(&shape.storages).clone()),
            3 => GrayFault::FrozenMount(mount),
            4 => GrayFault::MetadataOnly(mount),
            _ => GrayFault::FullCluster,
        };
        let duration = Duration::from_millis(match fault {
            // This counts from the first refused write. Near the limit, each write can wait for
            // seconds.
            GrayFault::FullCluster => rng.range(15_000, 30_000),
            _ => rng.range(4000, 16_000),
        });
        let next_at = at + duration + fault.recovery_time();
        faults.push(ScheduledFault {
            at,
            fault: Fault::Gray(fault),
            duration,
            salt: rng.next(),
        });
        at = next_at;
        turn += 1;
    }
    faults
}

fn victims(rng: &mut Rng, shape: &ClusterShape) -> [String; 2] {
    [
        rng.pick(&shape.storages).clone(),
        rng.pick(&shape.metas).clone(),
    ]
}

struct Planner<'a> {
    shape: &'a ClusterShape,
    /// The storage node and the metadata node whose data may be destroyed. The name of the metadata
    /// node is empty once this has happened.
    victims: [String; 2],
    rng: Rng,
}

impl Planner<'_> {
    fn random_duration(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.range(from, to))
    }

    fn next_fault(&mut self, at: Duration) -> ScheduledFault {
        let fault = self.fault();
        let duration = match fault {
            Fault::Stop(_) | Fault::StopLeader => self.random_duration(500, STOP_MAX_MS),
            Fault::Cut { .. } => self.random_duration(1000, 12_000),
            Fault::Fill(_) => self.random_duration(2000, 10_000),
            Fault::KillAll => self.random_duration(100, 2000),
            _ => self.random_duration(200, 8000),
        };
        ScheduledFault {
            at,
            fault,
            duration,
            salt: self.rng.next(),
        }
    }

    fn fault(&mut self) -> Fault {
        let servers = [&self.shape.metas[..], &self.shape.storages[..]].concat();
        let gateways = &self.shape.gateways;
        match self.rng.below(26 + 2 * gateways.len() as u64) {
            0..=4 => Fault::Kill(self.rng.pick(&servers).clone()),
            5 => Fault::Kill(self.rng.pick(&self.shape.mounts).clone()),
            6 => Fault::KillLeader,
            7 if self.rng.once_in(2) => Fault::KillAll,
            8..=10 => Fault::Stop(self.rng.pick(&servers).clone()),
            11 => Fault::Stop(self.rng.pick(&self.shape.mounts).clone()),
            12 => Fault::StopLeader,
            13 => Fault::Fill(self.rng.pick(&self.shape.small_disks).clone()),
            14 | 15 => self.damage_chunks(),
            16 => self.damage_meta(),
            17 | 18 => Fault::KillServing(self.rng.pick(&self.shape.supervised).clone()),
            26.. if self.rng.once_in(2) => Fault::Kill(self.rng.pick(gateways).clone()),
            26.. => Fault::Stop(self.rng.pick(gateways).clone()),
            _ => self.cut(),
        }
    }

    fn cut(&mut self) -> Fault {
        let hosts = [
            &self.shape.metas[..],
            &self.shape.storages[..],
            &self.shape.mounts[..],
            &self.shape.gateways[..],
        ]
        .concat();
        let host = self.rng.pick(&hosts).clone();
        let direction = *self.rng.pick(&[
            Direction::Both,
            Direction::Both,
            Direction::Outward,
            Direction::Inward,
        ]);
        // Cut the machine off from all others or only from some.
        let all = self.rng.once_in(2);
        let others = hosts
            .into_iter()
            .filter(|other| *other != host && (all || self.rng.below(5) < 3))
            .collect();
        Fault::Cut {
            host,
            direction,
            others,
        }
    }

    fn damage_chunks(&mut self) -> Fault {
        let name = self.victims[0].clone();
        match self.rng.below(5) {
            0 => Fault::WipeStorage(name),
            1 | 2 => Fault::CutChunks(name),
            _ => Fault::FlipChunks(name),
        }
    }

    fn damage_meta(&mut self) -> Fault {
        let name = std::mem::take(&mut self.victims[1]);
        if name.is_empty() {
            return Fault::StopLeader;
        }
        match self.rng.below(3) {
            0 => Fault::WipeMeta(name),
            1 => Fault::CutLog(name),
            _ => Fault::FlipLog(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn shape() -> ClusterShape {
        let names = |kind: &str, count| (1..=count).map(|i| format!("{kind}-{i}")).collect();
        ClusterShape {
            metas: names("meta", 3),
            storages: names("storage", 4),
            mounts: names("mnt", 2),
            gateways: names("s3", 2),
            supervised: vec!["mnt-2".into()],
            small_disks: vec!["meta-3".into(), "storage-4".into()],
        }
    }

    #[test]
    fn seed_determines_schedule() {
        let length = Duration::from_secs(60);
        assert_eq!(plan(7, &shape(), length), plan(7, &shape(), length));
        assert_ne!(plan(7, &shape(), length), plan(8, &shape(), length));
    }

    #[test]
    fn schedule_covers_all_faults_and_destroys_data_on_one_node_per_role() {
        let mut kinds = BTreeSet::new();
        for seed in 0..200 {
            let faults = plan(seed, &shape(), Duration::from_secs(60));
            assert!(faults.windows(2).all(|pair| pair[0].at <= pair[1].at));
            let mut storages = BTreeSet::new();
            let mut metas = Vec::new();
            for scheduled in &faults {
                kinds.insert(scheduled.fault.kind());
                match &scheduled.fault {
                    Fault::FlipChunks(name) | Fault::CutChunks(name) | Fault::WipeStorage(name) => {
                        storages.insert(name.clone());
                    }
                    Fault::FlipLog(name) | Fault::CutLog(name) | Fault::WipeMeta(name) => {
                        metas.push(name.clone())
                    }
                    _ => {}
                }
            }
            assert!(
                storages.len() <= 1 && metas.len() <= 1,
                "seed {seed}: {storages:?} {metas:?}"
            );
        }
        assert_eq!(kinds.len(), 17, "{kinds:?}");
    }
}
