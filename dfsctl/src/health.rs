//! Evaluates the status of the cluster: the document of `dfsctl status --json` and its summary in words.
//!
//! Health is about data, not about machines. A cluster is healthy when
//! - a leader answers and a majority of the metadata voters is reachable,
//! - every chunk that a file references has all its live copies (none is under-replicated, endangered or missing); new
//!   chunks whose last copies are on their way do not matter, because there are always some while files are written,
//! - no such chunk has all its live copies on silent nodes, even if these are in maintenance,
//! - enough storage nodes accept new chunks for a write to be acknowledged,
//! - it is known which copies were lost with a failed disk, and
//! - no storage node that holds chunks is suspect outside of maintenance: its copies still count, but may turn out to
//!   be lost.
//!
//! The following are shown as remarks and do not make the cluster unhealthy: a dead storage node whose chunks are fully
//! replicated elsewhere, an unreachable metadata node while a majority is reachable, nodes that are drained, in
//! maintenance or nearly full, and copies that are closer together than they need to be.

mod node;
mod space;

use dfs_proto::v1;
use serde::Serialize;

pub use node::{Cost, Disk, Node};
pub use space::SpaceHeld;

use crate::text::{bytes, counted, hex, percent, utc};

/// Above this percentage of used capacity, a storage node is nearly full. The rest is needed for repairs after the loss
/// of another node.
const FULL_PERCENT: u64 = 90;

/// The document of `dfsctl status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Status {
    /// Whether the cluster is healthy, as defined in the module documentation.
    pub healthy: bool,
    /// Whether writes fail, for lack of space or of storage nodes.
    #[serde(skip)]
    pub refuses_writes: bool,
    /// Why the cluster is not healthy; empty if it is.
    pub problems: Vec<String>,
    /// What else an administrator should know.
    pub remarks: Vec<String>,
    /// Hexadecimal; empty if no leader answered.
    pub cluster_id: String,
    /// Metadata nodes.
    pub meta: Meta,
    /// Storage nodes.
    pub nodes: Vec<Node>,
    /// Chunks that files reference, counted by whether they have all their copies; `null` if no leader answered.
    pub chunks: Option<Chunks>,
    /// The same chunks by number of live copies: none, one, two, three, more (`live` is 4).
    pub copies: Vec<CopyClass>,
    /// Chunks whose copies are closer together than they need to be; `null` until the leader has counted them.
    pub badly_spread: Option<BadlySpread>,
    /// Copies that are missing or being made.
    pub repair: Repair,
    /// Data that nothing references and that is not deleted yet.
    pub garbage: Garbage,
    /// Space that no file uses but that is not free yet, and why.
    pub space_held: SpaceHeld,
    /// Files, directories and other inodes.
    pub inodes: u64,
    /// Client processes.
    pub sessions: u64,
    /// Versions being written.
    pub pending_files: u64,
    /// Settings of the cluster.
    pub settings: Settings,
}

/// Metadata nodes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Meta {
    /// Name of the leader.
    pub leader: Option<String>,
    /// Whether a majority of the voters is reachable.
    pub quorum: bool,
    /// All members of the Raft group.
    pub members: Vec<Member>,
}

/// One metadata node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Member {
    /// Name of the node.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// `leader`, `follower` or `learner`. If there is no leader to ask, the role that the node itself reports. This can
    /// also be `candidate`, or `isolated` for a node that led last but cannot reach a majority. `unknown` if the node
    /// does not answer.
    pub role: String,
    /// Number of log entries by which it is behind the leader.
    pub lag: u64,
    /// Whether it answers the leader or, if there is no leader, this program.
    pub reachable: bool,
    /// Number of the node in the Raft group.
    pub raft_id: u64,
    /// Index of the last log entry that it holds, as far as the leader knows.
    pub matched_index: u64,
    /// Bytes that it can still write to the disk of its data directory; `null` if it has not told this program.
    pub disk_free_bytes: Option<u64>,
    /// Size of that disk in bytes; `null` if it has not told this program.
    pub disk_bytes: Option<u64>,
}

/// Chunks of files with a given number of live copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct CopyClass {
    /// Number of live copies; 4 means more than three.
    pub live: u32,
    /// Number of chunks.
    pub chunks: u64,
    /// Bytes of these chunks, one copy counted.
    pub bytes: u64,
}

/// Chunks that files reference.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Chunks {
    /// All chunks.
    pub total: u64,
    /// Chunks with all their copies.
    pub full: u64,
    /// Chunks with fewer copies than wanted, including those counted in `endangered`.
    pub under_replicated: u64,
    /// Chunks counted in `under_replicated` that are only a few seconds old: their last copies are on their way.
    pub arriving: u64,
    /// Chunks with one copy left.
    pub endangered: u64,
    /// Chunks without any copy.
    pub missing: u64,
    /// Chunks whose live copies are all on silent nodes.
    pub unreadable: u64,
    /// Chunks counted in `full` that need copies elsewhere because nodes are being drained.
    pub moving: u64,
}

/// Chunks whose copies are in one rack or on one machine, although there is room in others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct BadlySpread {
    /// Number of chunks.
    pub chunks: u64,
    /// When they were counted, nanoseconds since the Unix epoch.
    pub at_ns: i64,
}

impl From<v1::SpreadCount> for BadlySpread {
    fn from(wire: v1::SpreadCount) -> Self {
        Self {
            chunks: wire.chunks,
            at_ns: wire.at_ns,
        }
    }
}

impl BadlySpread {
    /// Describes them; `None` if there are none.
    pub(crate) fn words(self) -> Option<String> {
        let Self { chunks, at_ns } = self;
        let chunks = Some(chunks).filter(|chunks| *chunks > 0)?;
        Some(format!(
            "the copies of {} are closer together than they need to be (counted at {} UTC)",
            counted(chunks, "chunk"),
            utc(at_ns)
        ))
    }
}

/// Progress of the repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Repair {
    /// Chunks that wait to be copied.
    pub queue: u64,
    /// Chunks being copied.
    pub active: u64,
    /// Missing copies that can be made from a live copy.
    pub lacking_copies: u64,
    /// Bytes of these copies.
    pub lacking_bytes: u64,
    /// Bytes copied per second, averaged over the last seconds.
    pub bytes_per_s: u64,
    /// Estimated milliseconds until no copy is missing; `null` while nothing is being copied, and if `no_room`.
    pub eta_ms: Option<u64>,
    /// Whether no node has room for some of the missing copies.
    pub no_room: bool,
}

impl Repair {
    fn new(wire: &v1::ClusterStatusResponse) -> Self {
        let progress = wire.repair.unwrap_or_default();
        Self {
            queue: wire.repair_queue,
            active: wire.repair_active,
            lacking_copies: progress.lacking_copies,
            lacking_bytes: progress.lacking_bytes,
            // A rate is never negative, and `as` saturates at the largest value.
            bytes_per_s: progress.bytes_per_s as u64,
            eta_ms: progress.eta_ms,
            no_room: progress.no_room,
        }
    }

    fn words(self) -> String {
        if self.lacking_copies == 0 {
            return format!("{} running, {} waiting", self.active, self.queue);
        }
        let left = format!(
            "{} copies ({}) to make",
            self.lacking_copies,
            bytes(self.lacking_bytes)
        );
        let eta = match self.eta_ms {
            _ if self.no_room => "no node has room for some of them".to_owned(),
            Some(ms) => format!("done in {}", seconds(ms)),
            None => "no ETA yet".to_owned(),
        };
        format!(
            "{} running, {left} at {}/s, {eta}",
            self.active,
            bytes(self.bytes_per_s)
        )
    }
}

/// Data that waits for deletion.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Garbage {
    /// Bytes, one copy counted.
    pub bytes: u64,
    /// Chunks.
    pub chunks: u64,
}

/// Settings of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Settings {
    /// Copies of each chunk.
    pub replication: u32,
    /// Durable copies required before a write is acknowledged.
    pub write_quorum: u32,
    /// Size of a chunk in bytes.
    pub chunk_size: u32,
    /// Milliseconds between heartbeats.
    pub heartbeat_ms: u64,
    /// Milliseconds of silence after which a storage node is suspect.
    pub suspect_ms: u64,
    /// Milliseconds of silence after which a storage node is dead.
    pub dead_ms: u64,
}

impl From<v1::DetectorSettings> for Settings {
    fn from(wire: v1::DetectorSettings) -> Self {
        Self {
            replication: wire.replication,
            write_quorum: wire.write_quorum,
            chunk_size: wire.chunk_size,
            heartbeat_ms: wire.heartbeat_ms,
            suspect_ms: wire.suspect_ms,
            dead_ms: wire.dead_ms,
        }
    }
}

impl Status {
    /// Evaluates the leader's answer.
    #[must_use]
    pub fn new(wire: v1::ClusterStatusResponse) -> Self {
        let repair = Repair::new(&wire);
        let no_room = Some(wire.no_room).filter(|why| !why.is_empty());
        let restored = wire.restored;
        let chunks = wire.chunks.unwrap_or_default();
        let members: Vec<_> = wire
            .members
            .into_iter()
            .map(|member| (member.voter, Member::new(member)))
            .collect();
        let voters = members.iter().filter(|(voter, _)| *voter).count();
        let reachable = members
            .iter()
            .filter(|(voter, member)| *voter && member.reachable)
            .count();
        let mut status = Self {
            healthy: false,
            refuses_writes: false,
            problems: vec![],
            remarks: vec![],
            cluster_id: hex(&wire.cluster_id),
            meta: Meta {
                leader: Some(wire.leader).filter(|leader| !leader.is_empty()),
                quorum: reachable * 2 > voters,
                members: members.into_iter().map(|(_, member)| member).collect(),
            },
            nodes: wire.nodes.into_iter().map(Node::new).collect(),
            chunks: Some(Chunks {
                total: chunks.total,
                full: chunks.full,
                under_replicated: chunks.under_replicated,
                arriving: wire.arriving.min(chunks.under_replicated),
                endangered: chunks.endangered,
                missing: chunks.missing,
                unreadable: wire.unreadable,
                moving: chunks.moving,
            }),
            copies: wire
                .copies
                .into_iter()
                .map(|class| CopyClass {
                    live: class.live,
                    chunks: class.chunks,
                    bytes: class.bytes,
                })
                .collect(),
            badly_spread: wire.badly_spread.map(Into::into),
            repair,
            garbage: Garbage {
                bytes: wire.garbage_bytes,
                chunks: wire.garbage_chunks,
            },
            space_held: wire.space_held.unwrap_or_default().into(),
            inodes: wire.inodes,
            sessions: wire.sessions,
            pending_files: wire.pending_files,
            settings: wire.detector.unwrap_or_default().into(),
        };
        status.refuses_writes =
            no_room.is_some() || status.alive() < u64::from(status.settings.write_quorum);
        status.problems = status.find_problems();
        status
            .problems
            .extend(no_room.map(|why| format!("writes fail: {why}")));
        status.healthy = status.problems.is_empty();
        status.remarks = status.find_remarks();
        status.remarks.extend(restored.map(|restored| {
            let as_of = utc(restored.as_of_ns);
let kept = restored.unknown_chunks;
            format!(
                "the metadata was restored to its state of {as_of} UTC: nothing is deleted, and {kept} copies of unknown chunks are \
                 kept, until you run `dfsctl meta restore-finish`"
            )
        }));
        status
    }

    /// The document if no leader answers. It contains only the state of the metadata nodes that could be asked.
    #[must_use]
    pub fn without_leader(members: Vec<Member>) -> Self {
        let mut status = Self::new(v1::ClusterStatusResponse::default());
        let up = members.iter().filter(|member| member.reachable).count();
        status.chunks = None;
        status.problems = vec![format!(
            "no metadata leader: {up} of {} named nodes answer",
            members.len()
        )];
        status.remarks.clear();
        status.meta = Meta {
            leader: None,
            quorum: false,
            members,
        };
        status
    }

    /// What to do if the cluster is not healthy.
    #[must_use]
    pub fn next_step(&self) -> &'static str {
        if self.chunks.unwrap_or_default().missing > 0 {
            "bring back the storage nodes or disks that are away; `dfsctl fsck` names the files"
        } else if self.chunks.unwrap_or_default().unreadable > 0 {
            "bring back the storage nodes that are silent: see `dfsctl nodes`"
        } else if self.refuses_writes && self.has_emptier_nodes() {
            "`dfsctl rebalance start` moves chunks from the full storage nodes to the others"
        } else if self.refuses_writes {
            "bring back or add storage nodes, or delete files: see `dfsctl nodes` and `dfsctl df`"
        } else if self.repair.no_room {
            "add storage nodes or delete files: no node has room for some of the missing copies"
        } else if self.repair.lacking_copies > 0 && self.repair.active == 0 {
            "nothing is being copied at the moment: `dfsctl repair queue` shows why"
        } else {
            "`dfsctl wait healthy` blocks until repair is done"
        }
    }

    /// Whether writes fail only because too few storage nodes have room, and a rebalance would change that.
    fn has_emptier_nodes(&self) -> bool {
        let has_room =
            |node: &Node| node.state == "alive" && node.used_bytes < node.capacity_bytes / 5 * 4;
        self.alive() >= u64::from(self.settings.write_quorum) && self.nodes.iter().any(has_room)
    }

    fn find_problems(&self) -> Vec<String> {
        let mut problems = vec![];
        let chunks = self.chunks.unwrap_or_default();
        if self.meta.leader.is_none() {
            problems.push("there is no metadata leader".into());
        } else if !self.meta.quorum {
            problems.push("less than a majority of the metadata nodes is reachable".into());
        }
        if chunks.missing > 0 {
            problems.push(format!(
                "{} missing: no live copy is known",
                counted(chunks.missing, "chunk")
            ));
        }
        if chunks.unreadable > 0 {
            let chunks = counted(chunks.unreadable, "chunk");
            problems.push(format!(
                "{chunks} unreadable: every live copy is on a silent node"
            ));
        }
        if chunks.endangered > 0 {
            problems.push(format!(
                "{} endangered: one live copy is left",
                counted(chunks.endangered, "chunk")
            ));
        }
        let lacking = chunks.under_replicated - chunks.arriving;
        if lacking > 0 {
            problems.push(format!(
                "{} under-replicated: fewer than {} live copies",
                counted(lacking, "chunk"),
                self.settings.replication
            ));
        }
        for node in self.nodes.iter().filter(|node| {
            node.state == "suspect" && node.chunk_count > 0 && node.maintenance_until_ns == 0
        }) {
            let why = node.silence(self.settings.suspect_ms);
            problems.push(format!("{} is suspect{}: {why}", node.name, node.since()));
        }
        let losing = self
            .nodes
            .iter()
            .filter(|node| node.serves() && node.counts_losses);
        problems.extend(losing.map(|node| {
            format!("{} has lost a disk or part of one: the copies that are missing now are being counted", node.name)
        }));
        let alive = self.alive();
        if alive < u64::from(self.settings.write_quorum) {
            problems.push(format!(
                "writes fail: {} alive and in service, a write needs {}",
                counted(alive, "storage node"),
                self.settings.write_quorum
            ));
        }
        problems
    }

    fn find_remarks(&self) -> Vec<String> {
        let mut remarks = vec![];
        for node in self.nodes.iter().filter(|node| node.serves()) {
            let failed = node.disks.iter().filter(|disk| disk.failed);
            remarks.extend(failed.map(|disk| {
                format!(
                    "{}: disk {} has failed: {}",
                    node.name, disk.path, disk.reason
                )
            }));
            let paused = node.disks.iter().filter(|disk| disk.scrub_paused);
            remarks.extend(paused.map(|disk| {
                format!(
                    "{}: the scrub of {} is paused, so corrupt copies there go unnoticed until they are read; run `dfsctl scrub resume`",
                    node.name, disk.path
                )
            }));
        }
        for node in self.nodes.iter().filter(|node| node.state == "dead") {
            remarks.push(format!(
                "{} is dead{}: silent for {}",
                node.name,
                node.since(),
                seconds(node.silent_ms)
            ));
        }
        let used: u64 = self.nodes.iter().map(|node| node.used_bytes).sum();
        let spare = self.space_held.trash.copy_bytes + self.space_held.garbage.copy_bytes;
        let spare = spare.saturating_mul(1000).checked_div(used).unwrap_or(0);
        let full = self.nodes.iter().filter(|node| node.is_nearly_full(spare));
        let full: Vec<_> = full.map(|node| node.name.as_str()).collect();
        if !full.is_empty() {
            remarks.push(format!(
                "over {FULL_PERCENT} % full: {}; add storage nodes or delete files",
                full.join(", ")
            ));
        }
        remarks.extend(
            self.nodes
                .iter()
                .filter_map(|node| node.decision(self.repair)),
        );
        let badly_spread = self.badly_spread.and_then(BadlySpread::words);
        remarks.extend(
            badly_spread.map(|words| format!("{words}: `dfsctl rebalance start` spreads them")),
        );
        let down: Vec<_> = self
            .meta
            .members
            .iter()
            .filter(|m| !m.reachable)
            .map(|m| m.name.as_str())
            .collect();
        if !down.is_empty() {
            remarks.push(format!("metadata nodes not reachable: {}", down.join(", ")));
        }
        let alive = self.alive();
        if (u64::from(self.settings.write_quorum)..u64::from(self.settings.replication))
            .contains(&alive)
        {
            remarks.push(format!(
                "{} alive: new chunks cannot have {} copies",
                counted(alive, "storage node"),
                self.settings.replication
            ));
        }
        remarks
    }

    /// Adds what the metadata nodes have told about their disks, and remarks on those that are nearly full.
    pub fn note_disks(&mut self, answers: &[v1::MetaStatusResponse]) {
        for member in &mut self.meta.members {
            let Some(answer) = answers
                .iter()
                .find(|answer| answer.raft_id == member.raft_id)
            else {
                continue;
            };
            member.note_disk(answer);
            let free = answer.disk_free_bytes;
            let size = answer.disk_bytes;
            if u128::from(free) * 100 < u128::from(size) * u128::from(100 - FULL_PERCENT) {
                self.remarks.push(format!(
                    "metadata node {} has {} of {} left on its disk, and stops when there is none",
                    member.name,
                    bytes(free),
                    bytes(size)
                ));
            }
        }
    }

    fn alive(&self) -> u64 {
        let has_disk =
            |node: &Node| node.disks.is_empty() || node.disks.iter().any(|disk| !disk.failed);
        self.nodes
            .iter()
            .filter(|node| node.state == "alive" && has_disk(node))
            .count() as u64
    }

    /// Describes what the next failure would cost.
    #[must_use]
    pub fn next_failure(&self) -> String {
        let up = self
            .meta
            .members
            .iter()
            .filter(|m| m.reachable && m.role != "learner")
            .count();
        let voters = self
            .meta
            .members
            .iter()
            .filter(|m| m.role != "learner")
            .count();
        let spare = up.saturating_sub(voters / 2 + 1);
        let meta = match spare {
            0 => "the loss of one more metadata node stops the cluster until it is back".to_owned(),
            1 => "one more metadata node may fail".to_owned(),
            n => format!("{n} more metadata nodes may fail"),
        };
        format!("{}; {meta}", self.next_storage_failure())
    }

    fn next_storage_failure(&self) -> String {
        if self.chunks.unwrap_or_default().total == 0 {
            return "no chunk is stored yet".to_owned();
        }
        let worst = self
            .nodes
            .iter()
            .filter(|node| node.serves())
            .max_by_key(|node| node.if_it_fails);
        let Some(worst) = worst else {
            return "no storage node serves".to_owned();
        };
        let mut text = match worst.if_it_fails.lost_chunks + worst.if_it_fails.endangered_chunks {
            0 => "if any storage node fails: 0 chunks lost, 0 endangered".to_owned(),
            _ => format!("if {} fails: {}", worst.name, worst.if_it_fails.words()),
        };
        if self.alive() <= u64::from(self.settings.replication) {
            text += ", and too few nodes are left for all copies";
        }
        let silent: Vec<&str> = self
            .nodes
            .iter()
            .filter(|node| node.state == "suspect")
            .map(|node| node.name.as_str())
            .collect();
        if !silent.is_empty() {
            text += &format!(
                " (not counting the copies on {}, suspect at the moment)",
                silent.join(" and ")
            );
        }
        text
    }

    /// Number of chunks for each number of live copies, without empty classes.
    fn copies_words(&self) -> String {
        let class = |class: &CopyClass| {
            let copies = match class.live {
                1 => "1 copy".to_owned(),
                4 => "more".to_owned(),
                n => format!("{n} copies"),
            };
            format!("{} with {copies} ({})", class.chunks, bytes(class.bytes))
        };
        let classes: Vec<_> = self
            .copies
            .iter()
            .filter(|class| class.chunks > 0)
            .map(class)
            .collect();
        if classes.is_empty() {
            "none".to_owned()
        } else {
            classes.join(", ")
        }
    }

    /// The result, followed by the problems and remarks.
    #[must_use]
    pub fn summary(&self) -> Vec<String> {
        let chunks = self.chunks.unwrap_or_default();
        let mut lines = vec![match self.healthy {
            true if chunks.total == 0 => "healthy: no chunk is stored yet".to_owned(),
            true if chunks.arriving > 0 => format!(
                "healthy: every chunk has all its copies, but for {} whose last copies are on their way",
                counted(chunks.arriving, "new chunk")
            ),
            true => format!("healthy: {} all their copies", has(chunks.total)),
            false => "NOT HEALTHY".to_owned(),
        }];
        lines.extend(self.problems.iter().map(|problem| format!("  ! {problem}")));
        lines.extend(self.remarks.iter().map(|remark| format!("  - {remark}")));
        lines
    }

    fn storage_words(&self) -> String {
        let state = |name: &str| self.nodes.iter().filter(|node| node.state == name).count();
        let others: String = ["draining", "maintenance"]
            .into_iter()
            .filter(|name| state(name) > 0)
            .map(|name| format!(", {} {name}", state(name)))
            .collect();
        // Dead nodes do not count: their space cannot be used, and a node that returned with an empty disk would count
        // twice.
        let sum = |of: fn(&Node) -> u64| {
            self.nodes
                .iter()
                .filter(|node| node.serves())
                .map(of)
                .fold(0, u64::saturating_add)
        };
        let used = sum(|node| node.used_bytes);
        let capacity = sum(|node| node.capacity_bytes);
        format!(
            "{} alive, {} suspect, {} dead{}; {} of {} used ({} %)",
            state("alive"),
            state("suspect"),
            state("dead"),
            others,
            bytes(used),
            bytes(capacity),
            percent(used, capacity)
        )
    }

    /// Label and text of each line of the detailed status.
    #[must_use]
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        let up = self
            .meta
            .members
            .iter()
            .filter(|member| member.reachable)
            .count();
        let leader = self.meta.leader.as_deref().unwrap_or("none");
        let mut facts = vec![(
            "metadata",
            format!(
                "leader {leader}, {up} of {} reachable",
                self.meta.members.len()
            ),
        )];
        let Some(chunks) = self.chunks else {
            return facts;
        };
        facts.push(("storage", self.storage_words()));
        facts.push((
            "chunks",
            format!(
                "{}: {} full, {} under-replicated ({} endangered), {} missing{}",
                chunks.total,
                chunks.full,
                chunks.under_replicated,
                chunks.endangered,
                chunks.missing,
                if chunks.moving > 0 {
                    format!("; {} on nodes that are drained", chunks.moving)
                } else {
                    String::new()
                }
            ),
        ));
        facts.push(("copies", self.copies_words()));
        facts.push(("repair", self.repair.words()));
        facts.push((
            "garbage",
            format!(
                "{} in {}",
                bytes(self.garbage.bytes),
                counted(self.garbage.chunks, "chunk")
            ),
        ));
        facts.push(("trash", self.space_held.trash_words()));
        let disks = || self.nodes.iter().flat_map(|node| &node.disks);
        let set_aside = disks().map(|disk| disk.quarantined_copies).sum::<u64>();
        if set_aside > 0 {
            let size = bytes(
                disks()
                    .map(|disk| disk.quarantined_bytes)
                    .fold(0, u64::saturating_add),
            );
            facts.push((
                "set aside",
                format!("{size} of bad copies ({set_aside}), in the directories `quarantine` of the disks"),
            ));
        }
        facts.extend(
            self.space_held
                .unlisted_words()
                .map(|words| ("unlisted", words)),
        );
        facts.push((
            "use",
            format!(
                "{}, {}, {} being written",
                counted(self.inodes, "inode"),
                counted(self.sessions, "session"),
                counted(self.pending_files, "file")
            ),
        ));
        facts.push(("next", self.next_failure()));
        facts
    }
}

fn has(chunks: u64) -> String {
    if chunks == 1 {
        "the one chunk has".into()
    } else {
        format!("all {chunks} chunks have")
    }
}

impl Member {
    fn new(wire: v1::MetaMember) -> Self {
        let role = if wire.leader {
            "leader"
        } else if wire.voter {
            "follower"
        } else {
            "learner"
        };
        Self {
            role: role.into(),
            reachable: wire.reachable || wire.leader,
            name: wire.name,
            address: wire.address,
            lag: wire.lag,
            raft_id: wire.raft_id,
            matched_index: wire.matched_index,
            disk_free_bytes: None,
            disk_bytes: None,
        }
    }

    pub(crate) fn note_disk(&mut self, answer: &v1::MetaStatusResponse) {
        if answer.disk_bytes > 0 {
            self.disk_free_bytes = Some(answer.disk_free_bytes);
            self.disk_bytes = Some(answer.disk_bytes);
        }
    }
}

/// Formats a duration given in milliseconds.
pub(crate) fn seconds(ms: u64) -> String {
    match ms {
        0..10_000 => format!("{:.1} s", ms as f64 / 1000.0),
        10_000..600_000 => format!("{} s", ms / 1000),
        _ => format!("{} min", ms / 60_000),
    }
}

#[cfg(test)]
#[path = "health/tests.rs"]
mod tests;
