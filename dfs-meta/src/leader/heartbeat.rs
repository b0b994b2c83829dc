//! What storage nodes report, and the orders they get in return.
//!
//! ```text
//!   node ── heartbeat: figures, differences, deletions and confirmations done, inventory page ──► leader
//!        ◄── orders: deletions, repair jobs, copies to confirm, the next inventory page ──────────
//! ```
//!
//! A difference is acknowledged only after its consequences were agreed on; until then the node repeats it. Orders are
//! derived anew for each answer, so nothing is lost with a lost answer.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use dfs_common::{ChunkId, ErrorCode, NodeId, Uuid, disk_report::{DiskEvent, DiskReport, ScrubCommand}, node::{NodeLiveness, NodeState}};
use dfs_daemon::failpoint::{self, Failpoint};
use dfs_proto::status::RpcError;

use super::{
    Controller,
    detector::FailureReporter,
    disks::QuarantinedReplica,
    inventory::{self, ReportedReplica, ReportPage},
    repair::RepairJob,
    soft::{Report, Soft},
    space,
    trim::VerifiedTrim,
};
use crate::fsm::{Command, EventKind, StorageNode, CommandReply, MetaState};

/// Most chunks in one command: about 200 KiB in the log.
const COMMAND_CHUNKS_MAX: usize = 4096;

/// How long the answer to a heartbeat may wait for the next job, if the node repairs or may have to at any moment. Well
/// below the deadline of a heartbeat.
const JOB_WAIT: Duration = Duration::from_millis(250);

/// The registration request of a storage node.
#[derive(Clone, Debug)]
pub struct NodeRegistration {
    /// Node identity, stored in its volumes.
    pub uuid: Uuid,
    /// Node name.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Failure domain; may be empty.
    pub rack: String,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
    /// Number of stored replicas.
    pub chunk_count: u64,
    /// Random id of this run of the node's process.
    pub incarnation: u64,
}

/// The periodic report of a storage node.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    /// The sender.
    pub node: NodeId,
    /// Random id of this run of the node's process.
    pub incarnation: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Used bytes.
    pub used_bytes: u64,
    /// Number of stored replicas.
    pub chunk_count: u64,
    /// Number of active streams.
    pub active_streams: u32,
    /// Replicas stored since the last acknowledged heartbeat.
    pub added: Vec<ReportedReplica>,
    /// Replicas deleted or found lost since the last acknowledged heartbeat.
    pub removed: Vec<ChunkId>,
    /// Replicas deleted on the leader's command.
    pub deleted: Vec<ChunkId>,
    /// Peers that the node could not reach.
    pub unreachable: Vec<NodeId>,
    /// Sequence number of the incremental report in `added` and `removed`; unchanged on
    /// retransmission.
    pub seq: u64,
    /// A page of the full chunk report.
    pub page: Option<ReportPage>,
    /// Replicas that the node was asked to verify and found intact.
    pub verified: Vec<ChunkId>,
    /// Corrupt replicas that the node has quarantined.
    pub quarantined: Vec<QuarantinedReplica>,
    /// Volume failures, recoveries and completed scrub passes.
    pub notices: Vec<DiskEvent>,
    /// State of each volume.
    pub disks: Vec<DiskReport>,
    /// Id of the last scrub command that the node has executed.
    pub executed_scrub_command: u64,
    /// Whether the node's replicas changed in a way that the incremental report does not cover.
    pub full_report_due: bool,
    /// The node's clock in nanoseconds since the Unix epoch; 0 if not reported.
    pub clock_ns: i64,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, Default)]
pub struct NodeCommands {
    /// Whether the node must register again.
    pub register_again: bool,
    /// Sequence number of the last incremental report that was applied.
    pub acked_seq: u64,
    /// Replicas to delete.
    pub delete: Vec<ChunkId>,
    /// Repair jobs, each with the address of its target.
    pub repair: Vec<(RepairJob, String)>,
    /// Number of non-urgent repair jobs to run concurrently.
    pub streams: u32,
    /// Replicas to read and verify.
    pub verify: Vec<ChunkId>,
    /// A scrub command that the node has not executed yet.
    pub scrub: Option<ScrubCommand>,
    /// The page of the full chunk report to send next.
    pub full_report: Option<inventory::PageRequest>,
    /// Whether the node should send its next heartbeat immediately, to poll for repair jobs.
    pub more: bool,
    /// Term of the leader.
    pub term: u64,
    /// Incarnation of the leader, by which the node detects a leader that restarted within its
    /// term.
    pub leader_incarnation: u64,
}

/// How a reported replica relates to the metadata.
enum ReplicaStatus {
    /// Recorded, or already a pending delete.
    Known,
    /// The chunk is referenced, but this replica is not recorded.
    Unrecorded,
    /// No version references the chunk.
    Orphan,
    /// Its length differs from the chunk's.
    WrongLength,
}

impl Controller {
    /// Registers a storage node. Returns its number and the cluster's settings.
    ///
    /// # Errors
    /// The refusals of the state machine, and the errors of [`crate::raft::Handle::propose`].
    pub async fn register(&self, asked: NodeRegistration) -> Result<NodeId, RpcError> {
        let was_away = self.inner.raft.read_local(|state| {
            let known = state.nodes().find(|node| node.uuid == asked.uuid);
            known.is_some_and(|node| node.health != NodeLiveness::Alive)
        });
        let NodeRegistration {
            uuid,
            name,
            address,
            rack,
            capacity_bytes,
            used_bytes,
            chunk_count,
            incarnation,
        } = asked;
        self.check_place(uuid, &address, incarnation)?;
        let command = Command::RegisterNode {
            uuid,
            name: name.clone(),
            address: address.clone(),
            rack: rack.clone(),
            capacity_bytes,
            incarnation,
        };
        let reply = self.apply(command).await.inspect_err(|error| {
            if error.code == ErrorCode::AlreadyExists {
                self.displaced(uuid, &address);
            }
        })?;
        failpoint::hit(Failpoint::RegistrationApplied);
        let CommandReply::Node { node, created } = reply else {
            return Err(RpcError::new(
                ErrorCode::Internal,
                "registration was answered with something else",
            ));
        };
        let registered_ns = self.inner.raft.now_ns();
        // With fewer chunks than recorded, one of its disks may be gone.
        let is_reduced = self.inner.raft.read_local(|state| {
            let recorded = state.node(node).map_or(0, |node| node.chunk_count);
            chunk_count < recorded
        });
        self.lead(|soft, now| {
            if was_away {
                self.note_return(soft, node, now);
            }
            self.note_space(soft, node, capacity_bytes, used_bytes);
            soft.heard(
                node,
                Report {
                    capacity_bytes,
                    used_bytes,
                    chunk_count,
                    active_streams: 0,
                    clock: None,
                    has_beaten: false,
                },
                now,
            );
            soft.inventories.registered(node, now);
            // The node may have another disk, or have lost one of several; the inventory will show what is there.
            // Chunks of files that are being written are not recorded yet; they are searched for again once they are.
            soft.unknown.remove_node(node);
            if is_reduced {
                soft.lost_disk(node, registered_ns, now);
            }
        })?;
        tracing::info!(%node, name, address, rack, capacity_bytes, chunk_count, created, "storage node registered");
        self.judge(node).await?;
        Ok(node)
    }

    /// Refuses an identity that a live node already uses at another address.
    fn check_place(&self, uuid: Uuid, address: &str, incarnation: u64) -> Result<(), RpcError> {
        let rival = self.inner.raft.read_local(|state| {
            let is_rival = |node: &&StorageNode| {
                let is_same = node.uuid == uuid && node.is_member() && node.health == NodeLiveness::Alive;
                is_same && node.address != address && node.incarnation != incarnation
            };
            state.nodes().find(is_rival).cloned()
        });
        let Some(StorageNode {
            id,
            name,
            address: place,
            ..
        }) = rival
        else {
            return Ok(());
        };
        self.displaced(uuid, address);
        let message = format!(
            "node {id} ({name}) is running at {place} with the same identity: the data \
             directory was copied, or its volumes were split between two machines; give each \
             process its own data directories"
        );
        Err(RpcError::new(ErrorCode::AlreadyExists, message))
    }

    /// Handles a registration that conflicts with a node that counts as alive: a new identity wants its address (most
    /// likely the same machine with another disk), or its identity comes from another address. If the node that counts
    /// as alive has missed a heartbeat, it becomes suspect at once, and the next attempt to register replaces it.
    fn displaced(&self, uuid: Uuid, address: &str) {
        let rivals: Vec<NodeId> = self.inner.raft.read_local(|state| {
            let is_rival = |n: &&StorageNode| (n.uuid == uuid) != (n.address == address);
            state.nodes().filter(is_rival).map(|n| n.id).collect()
        });
        // Without leadership there is nothing to note.
        let _ = self.lead(|soft, now| {
            rivals
                .iter()
                .for_each(|rival| soft.detector.report_failure(*rival, FailureReporter::Successor, now));
        });
    }

    /// Handles the orderly stop of a storage node.
    ///
    /// # Errors
    /// As [`Controller::register`].
    pub async fn deregister(&self, node: NodeId, incarnation: u64) -> Result<(), RpcError> {
        self.apply(Command::DeregisterNode { node, incarnation })
            .await?;
        tracing::info!(%node, "storage node stopped");
        self.lead(|soft, _| soft.detector.record_shutdown(node))
    }

    /// A storage node is starting. Before it registers it counts its chunks, which takes minutes on a full disk. As
    /// long as it keeps announcing itself it does not count as dead, so that a restart causes no copying.
    ///
    /// # Errors
    /// This node does not lead.
    pub fn starting(&self, uuid: Uuid) -> Result<(), RpcError> {
        let node = self.inner.raft.read_local(|state| {
            state
                .nodes()
                .find(|node| node.uuid == uuid)
                .map(|node| node.id)
        });
        self.lead(|soft, now| {
            node.into_iter()
                .for_each(|node| soft.detector.expect_return(node, now))
        })
    }

    /// Processes a heartbeat and returns the orders for the node.
    ///
    /// # Errors
    /// The errors of [`crate::raft::Handle::propose`]. The node then repeats the same difference.
    pub async fn heartbeat(&self, mut beat: Heartbeat) -> Result<NodeCommands, RpcError> {
        let known = self
            .inner
            .raft
            .read_linearizable(|state| {
                state
                    .node(beat.node)
                    .map(|node| (node.incarnation, node.is_member()))
            })
            .await?
            .is_some_and(|(incarnation, is_member)| incarnation == beat.incarnation && is_member);
        let term = self.term();
        if !known {
            let leadership = self.lead(|soft, _| soft.leadership)?;
            return Ok(NodeCommands {
                register_again: true,
                term,
                leader_incarnation: leadership,
                ..NodeCommands::default()
            });
        }
        self.note_report(&beat)?;
        self.judge(beat.node).await?;
        // First, because a good copy of the same chunk may have been stored since.
        self.take_disks(
            beat.node,
            std::mem::take(&mut beat.quarantined),
            std::mem::take(&mut beat.notices),
        )
        .await?;
        self.take_difference(&beat).await?;
        self.take_confirmed(beat.node, &beat.verified).await?;
        if let Some(page) = beat.page {
            self.take_page(beat.node, page).await?;
        }
        let mut orders = self.orders(beat.node)?;
        if self.may_repair(beat.node)? {
            orders = self.await_jobs(beat.node, orders).await?;
            orders.more = true;
        }
        orders.acked_seq = beat.seq;
        Ok(orders)
    }

    /// Whether `node` has repair jobs, or may get some at any moment because another node is suspect. If that one turns
    /// out to be dead, copying must not wait for the next heartbeat.
    fn may_repair(&self, node: NodeId) -> Result<bool, RpcError> {
        let alarm = self.inner.raft.read_local(|state| {
            let now_ns = self.inner.raft.now_ns();
            let is_alarming = |n: &StorageNode| {
                n.health == NodeLiveness::Suspect && n.chunk_count > 0 && !n.is_in_maintenance(now_ns)
            };
            state.nodes().any(is_alarming) && state.node(node).is_some_and(|n| n.chunk_count > 0)
        });
        Ok(alarm || self.lead(|soft, _| soft.planner.has_jobs(node))?)
    }

    /// Delays the answer to a node that repairs until there is a next job for it, because a chunk takes milliseconds
    /// and the next heartbeat is seconds away.
    async fn await_jobs(&self, node: NodeId, orders: NodeCommands) -> Result<NodeCommands, RpcError> {
        if !orders.repair.is_empty() || orders.full_report.is_some() || orders.more {
            return Ok(orders);
        }
        let planned = self.inner.planned.notified();
        // A timeout is the normal case.
        let _ = tokio::time::timeout(JOB_WAIT, planned).await;
        self.orders(node)
    }

    fn note_report(&self, beat: &Heartbeat) -> Result<(), RpcError> {
        let Heartbeat {
            node,
            capacity_bytes,
            used_bytes,
            chunk_count,
            active_streams,
            clock_ns,
            ..
        } = *beat;
        let accused: Vec<NodeId> = self.inner.raft.read_local(|state| {
            beat.unreachable
                .iter()
                .copied()
                .filter(|id| state.node(*id).is_some())
                .collect()
        });
        let now_ns = self.inner.raft.now_ns();
        let recorded = self
            .inner
            .raft
            .read_local(|state| state.node(node).map_or(0, |node| node.chunk_count));
        self.lead(|soft, now| {
            self.note_space(soft, node, capacity_bytes, used_bytes);
            // The leader before this one may have been searching for copies that were lost with a disk.
            if !soft.has_beaten(node) && chunk_count < recorded {
                soft.inventories.rescan(node);
            }
            let clock = (clock_ns > 0).then_some((clock_ns, now));
            soft.heard(
                node,
                Report {
                    capacity_bytes,
                    used_bytes,
                    chunk_count,
                    active_streams,
                    clock,
                    has_beaten: true,
                },
                now,
            );
            // The notice of the failure may have gone to the leader before this one.
            if soft.disks.update(node, beat.disks.clone(), beat.executed_scrub_command) {
                soft.lost_disk(node, now_ns, now);
            }
            if beat.full_report_due {
                soft.inventories.rescan(node);
                soft.inventories.restart(node, now);
            }
            soft.detector.record_unreachable_peers(node, &accused, now);
        })
    }

    /// A node that was away is back. Records an event if it comes and goes repeatedly.
    pub(super) fn note_return(&self, soft: &mut Soft, node: NodeId, now: Instant) {
        if let Some(times) = soft.detector.record_return(node, now) {
            tracing::warn!(%node, times, "storage node is flapping: placement avoids it for a while");
            self.record_event(EventKind::NodeFlapping {
                node,
                times: times.into(),
            });
        }
    }

    /// Records an event if a node has become nearly full, or has room again, since its last report to this leader.
    fn note_space(&self, soft: &mut Soft, node: NodeId, capacity_bytes: u64, used_bytes: u64) {
        if capacity_bytes == 0 {
            return; // No disk works, which is a separate event.
        }
        let was_low = soft.low_on_space.contains(&node);
        match space::is_low(was_low, used_bytes, capacity_bytes) {
            true if !was_low => {
                soft.low_on_space.insert(node);
                tracing::info!(%node, used_bytes, capacity_bytes, "storage node is nearly full");
                self.record_event(EventKind::SpaceLow {
                    node,
                    used_bytes,
                    capacity_bytes,
                });
            }
            false if was_low => {
                soft.low_on_space.remove(&node);
                tracing::info!(%node, used_bytes, capacity_bytes, "storage node is no longer nearly full");
                self.record_event(EventKind::SpaceRecovered {
                    node,
                    used_bytes,
                    capacity_bytes,
                });
            }
            _ => {}
        }
    }

    async fn take_difference(&self, beat: &Heartbeat) -> Result<(), RpcError> {
        let node = beat.node;
        self.take_held(node, &beat.added).await?;
        // Before the record is read: a publication that comes later is compared with this.
        let early = self.lead(|soft, _| self.note_lost(soft, node, &beat.removed))?;
        if early > 0 {
            tracing::info!(%node, chunks = early, "replicas of uncommitted chunks are lost");
        }
        let lost: Vec<ChunkId> = self.inner.raft.read_local(|state| {
            let recorded = |chunk: &ChunkId| {
                state
                    .chunk(*chunk)
                    .is_some_and(|c| c.replicas.contains(&node))
            };
            // A trimmed copy may have been recorded again before the order was carried out.
            beat.removed
                .iter()
                .chain(&beat.deleted)
                .copied()
                .filter(recorded)
                .collect()
        });
        self.lose(node, lost, "the node reported them lost").await?;
        let confirmed: Vec<ChunkId> = self.inner.raft.read_local(|state| {
            beat.deleted
                .iter()
                .copied()
                .filter(|chunk| state.is_pending_delete(node, *chunk))
                .collect()
        });
        for chunks in confirmed.chunks(COMMAND_CHUNKS_MAX) {
            failpoint::hit(Failpoint::DeletionReported);
            self.apply(Command::ConfirmDeleted {
                node,
                chunks: chunks.to_vec(),
            })
            .await?;
        }
        self.lead(|soft, _| {
            for chunk in beat.removed.iter().chain(&beat.deleted) {
                soft.unknown.remove(node, *chunk);
                soft.checks.complete(node, *chunk);
                if soft.trimmed.remove(&(node, *chunk)).is_some() {
                    soft.planner.unblock_target(*chunk, node);
                }
            }
            // It may get a new copy now.
            beat.deleted
                .iter()
                .for_each(|chunk| soft.planner.unblock_target(*chunk, node));
        })
    }

    /// Records copies that are missing in the record, and notes chunks that the state does not know.
    async fn take_held(&self, node: NodeId, held: &[ReportedReplica]) -> Result<(), RpcError> {
        let mut unrecorded = Vec::new();
        let mut unknown = Vec::new();
        self.inner.raft.read_local(|state| {
            for held in held {
                match sighting(state, node, held) {
                    ReplicaStatus::Known => {}
                    ReplicaStatus::Unrecorded => unrecorded.push((held.chunk, node)),
                    ReplicaStatus::Orphan => unknown.push((held.chunk, held.file)),
                    ReplicaStatus::WrongLength => {
                        tracing::warn!(%node, chunk = %held.chunk, length = held.length, "a replica has the wrong length");
                    }
                }
            }
        });
        self.lead(|soft, now| {
            // A disk may have been repaired while the node was stopped. Names alone do not show that, because copies
            // that cannot be read have names as well.
            held.iter()
                .for_each(|held| soft.lost.remove(node, held.chunk));
            unrecorded.retain(|(chunk, node)| !soft.is_trimmed(*chunk, &[*node]));
            unknown
                .iter()
                .for_each(|(chunk, file)| soft.unknown.insert(node, *chunk, *file, now));
        })?;
        for replicas in unrecorded.chunks(COMMAND_CHUNKS_MAX) {
            self.apply(Command::ReplicasAdded {
                replicas: replicas.to_vec(),
            })
            .await?;
        }
        Ok(())
    }

    async fn take_page(&self, node: NodeId, page: ReportPage) -> Result<(), RpcError> {
        let again = self.settings().full_report_interval;
        let run = page.request_id;
        let findings = self.lead(|soft, now| soft.inventories.compare_page(node, page, now + again))??;
        let Some(findings) = findings else {
            return Ok(());
        };
        failpoint::hit(Failpoint::ChunkReportCompared);
        self.take_held(node, &findings.present).await?;
        let missing: Vec<ChunkId> = self.inner.raft.read_local(|state| {
            let recorded = |chunk: &ChunkId| {
                state
                    .chunk(*chunk)
                    .is_some_and(|c| c.replicas.contains(&node))
            };
            findings.missing.iter().copied().filter(recorded).collect()
        });
        self.lose(node, missing, "they are missing from the node's full chunk report")
            .await?;
        failpoint::hit(Failpoint::ChunkReportApplied);
        self.lead(|soft, now| soft.inventories.completed(node, run, findings.end, now + again))
    }

    pub(super) async fn lose(
        &self,
        node: NodeId,
        chunks: Vec<ChunkId>,
        why: &str,
    ) -> Result<(), RpcError> {
        if chunks.is_empty() {
            return Ok(());
        }
        tracing::warn!(%node, chunks = chunks.len(), first = %chunks[0], why, "replicas are lost");
        self.lead(|soft, now| {
            self.note_lost(soft, node, &chunks);
            soft.planner.end_grace(&chunks, now);
            soft.trimmer.cancel_all(&chunks);
            // Some may still be noted as unknown from an earlier report. The next look-up must not record copies that
            // are gone.
            chunks
                .iter()
                .for_each(|chunk| soft.unknown.remove(node, *chunk));
        })?;
        for chunks in chunks.chunks(COMMAND_CHUNKS_MAX) {
            self.apply(Command::ReplicasLost {
                node,
                chunks: chunks.to_vec(),
            })
            .await?;
            self.record_event(EventKind::ReplicasLost {
                node,
                replicas: chunks.len() as u64,
                reason: why.to_owned(),
            });
        }
        // Copy them now, not in the next round.
        self.inner.finished.notify_one();
        Ok(())
    }

    /// Handles copies that were read and found intact, so that a surplus copy elsewhere may go.
    async fn take_confirmed(&self, node: NodeId, chunks: &[ChunkId]) -> Result<(), RpcError> {
        if chunks.is_empty() {
            return Ok(());
        }
        let ready = self.lead(|soft, _| {
            for chunk in chunks {
                soft.lost.remove(node, *chunk);
                if let Some(reason) = soft.checks.complete(node, *chunk) {
                    tracing::info!(%chunk, %node, reason, "a replica that was reported as corrupt is intact");
                }
            }
            soft.trimmer.verified(node, chunks)
        })?;
        let mut by_victim: BTreeMap<NodeId, Vec<ChunkId>> = BTreeMap::new();
        self.inner.raft.read_local(|state| {
            for VerifiedTrim { chunk, victim, .. } in ready
                .iter()
                .filter(|ready| is_still_over_replicated(state, ready))
            {
                by_victim.entry(*victim).or_default().push(*chunk);
            }
        });
        for (victim, chunks) in by_victim {
            self.trim(victim, chunks).await?;
        }
        Ok(())
    }

    /// Drops surplus copies after the others were confirmed: first from the record, then from the disk.
    async fn trim(&self, victim: NodeId, mut chunks: Vec<ChunkId>) -> Result<(), RpcError> {
        self.lead(|soft, now| {
            let wanted = self.inner.raft.read_local(|state| state.settings().replication);
            chunks.retain(|chunk| soft.trim(victim, *chunk, wanted, now));
            for chunk in &chunks {
                soft.planner
                    .block_target(*chunk, victim, "an excess replica is being deleted", now);
            }
        })?;
        if chunks.is_empty() {
            return Ok(());
        }
        tracing::info!(node = %victim, chunks = chunks.len(), "deleting excess replicas");
        failpoint::hit(Failpoint::TrimConfirmed);
        let dropped = self
            .apply(Command::ReplicasLost {
                node: victim,
                chunks: chunks.clone(),
            })
            .await;
        if dropped.is_err() {
            // A copy that is still recorded is not deleted. The next round finds it again.
            self.lead(|soft, _| {
                for chunk in &chunks {
                    soft.trimmed.remove(&(victim, *chunk));
                    soft.planner.unblock_target(*chunk, victim);
                }
            })?;
        } else {
            failpoint::hit(Failpoint::TrimRecorded);
            let length = |chunk: &ChunkId| {
                self.inner
                    .raft
                    .read_local(|state| state.chunk(*chunk).map_or(0, |c| u64::from(c.length)))
            };
            let bytes = chunks.iter().map(length).sum();
            self.record_event(EventKind::ReplicasTrimmed {
                node: victim,
                replicas: chunks.len() as u64,
                bytes,
            });
        }
        dropped.map(drop)
    }

    fn orders(&self, node: NodeId) -> Result<NodeCommands, RpcError> {
        let term = self.term();
        let page = self.settings().delete_page;
        let limit = self.settings().full_report_page;
        self.lead(|soft, now| {
            self.inner.raft.read_local(|state| {
                // After a restore, an older backup may still be needed, and it may list the doomed chunks.
                let doomed =
                    state
                        .pending_deletes(node)
                        .take(if state.restored().is_none() { page } else { 0 });
                let mut delete: Vec<ChunkId> = doomed.map(|(chunk, _)| chunk).collect();
                let room = page - delete.len();
                let of_node = (node, ChunkId([0; 32]))..=(node, ChunkId([0xff; 32]));
                let trimmed = soft.trimmed.range_mut(of_node);
                let due =
                    trimmed.filter(|((_, chunk), copy)| may_trim(state, node, *chunk, copy.others));
                for ((_, chunk), copy) in due.take(room) {
                    copy.since = now;
                    delete.push(*chunk);
                }
                let repair = soft
                    .planner
                    .issue(node, now, |job| is_wanted(state, job))
                    .into_iter()
                    .filter_map(|job| {
                        state
                            .node(job.target)
                            .map(|target| (job, target.address.clone()))
                    })
                    .collect();
                let recorded = |after, limit| state.chunks_on(node, after).take(limit).collect();
                let was_under_way = soft.inventories.is_in_progress(node);
                let inventory = soft.inventories.request(node, now, limit, recorded);
                if soft.inventories.is_in_progress(node) && !was_under_way {
                    soft.unknown.clear_overflow(node);
                }
                let streams = soft.planner.streams();
                let mut confirm = soft.trimmer.requests_for(node);
                confirm.extend(soft.checks.requests_for(node));
                let scrub = soft.disks.pending_command(node);
                let leadership = soft.leadership;
                NodeCommands {
                    delete,
                    repair,
                    streams,
                    verify: confirm,
                    scrub,
                    full_report: inventory,
                    term,
                    leader_incarnation: leadership,
                    ..NodeCommands::default()
                }
            })
        })
    }
}

fn sighting(state: &MetaState, node: NodeId, held: &ReportedReplica) -> ReplicaStatus {
    match state.chunk(held.chunk) {
        Some(chunk) if chunk.length != held.length => ReplicaStatus::WrongLength,
        Some(chunk) if chunk.replicas.contains(&node) => ReplicaStatus::Known,
        Some(_) => ReplicaStatus::Unrecorded,
        None if state.is_pending_delete(node, held.chunk) => ReplicaStatus::Known,
        None => ReplicaStatus::Orphan,
    }
}

/// Whether a copy may be deleted now: either the chunk is not needed, or this copy is not recorded and enough others on
/// live nodes are. More copies may be wanted than when it was trimmed.
pub(super) fn may_trim(state: &MetaState, node: NodeId, chunk: ChunkId, others: u32) -> bool {
    let is_sure = |id: &&NodeId| {
        state
            .node(**id)
            .is_some_and(|node| node.is_member() && node.health == NodeLiveness::Alive)
    };
    state.chunk(chunk).is_none_or(|chunk| {
        let sure = chunk.replicas.iter().filter(is_sure).count();
        !chunk.replicas.contains(&node) && sure >= others.max(state.settings().replication) as usize
    })
}

/// Whether all confirmed copies are still recorded and on live nodes, in addition to the one that is to go.
fn is_still_over_replicated(state: &MetaState, ready: &VerifiedTrim) -> bool {
    let VerifiedTrim {
        chunk,
        victim,
        verified: confirmed,
    } = ready;
    let is_alive = |id: &NodeId| {
        state
            .node(*id)
            .is_some_and(|node| node.state() == NodeState::Alive)
    };
    let wanted = state.settings().replication;
    state.chunk(*chunk).is_some_and(|found| {
        // More copies may be wanted than when the others were asked.
        found.counted() > wanted
            && confirmed.len() >= wanted as usize
            && found.replicas.contains(victim)
            && confirmed
                .iter()
                .all(|id| found.replicas.contains(id) && is_alive(id))
    })
}

/// Whether the copy that a job makes is still missing.
fn is_wanted(state: &MetaState, job: &RepairJob) -> bool {
    state.chunk(job.chunk).is_some_and(|chunk| {
        let is_moved = job.is_move && state.rebalance().running && chunk.is_current();
        let missing = chunk.counted() < state.settings().replication || job.urgent || is_moved;
        let is_between =
            chunk.replicas.contains(&job.source) && !chunk.replicas.contains(&job.target);
        missing && chunk.is_acknowledged() && is_between
    })
}
