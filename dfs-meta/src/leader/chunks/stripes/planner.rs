//! Chooses the nodes for an erasure-coded stripe, and turns a task of the survey into a job. The
//! planner changes no shared state: the caller passes the metadata, the job table, the nodes and a
//! random number generator.
//!
//! Each member (data or parity chunk) gets a node of its own, its *home*, within the limits on
//! members per rack and host. A stripe is created only on the storage class that its policy names.
//! While the task waits for nodes of that class, its chunks keep their current redundancy.

use dfs_fsm::{MetaState, ReplicaClass};
use dfs_types::{
    ChunkId, ChunkRef, NodeId, StripeId,
    class::StorageClass,
    credential::Capability,
    erasure::{ErasureCodec, ErasureScheme, Stripe},
    layout::Replicas,
    node::NodeState,
    redundancy::MemberNeed,
};
use rand::Rng;

use super::{domains::DomainLimits, survey::StripeTask};
use crate::leader::{
    chunks::{
        jobs::{
            spec::{JobKind, StripePhase, StripePurpose, StripeSpec},
            table::JobTable,
        },
        placement::{
            candidate::Candidate, policy as placement, policy::Availability, rules,
            rules::TargetRules,
        },
        repair::planner::responsive,
    },
    settings::LeaderSettings,
};

/// Maximum number of jobs for which one node is the writer. The node runs as many of them at once
/// as its memory allows.
const JOBS_PER_NODE: usize = 4;

/// If a metadata backup keeps the replicas that a new stripe replaces, the conversion frees nothing
/// until the backup expires. Such a conversion must leave 1/N of each node free for writes.
const HELD_HEADROOM_DIVISOR: u64 = 10;

/// Why a task gets no job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TaskObstacle {
    /// The task has to wait for other jobs.
    Busy,
    /// The task's chunks have changed since the survey, or have other jobs.
    Outdated,
    NoSpace,
}

/// The inputs of planning.
pub(super) struct StripePlanner<'a> {
    settings: &'a LeaderSettings,
    metadata: &'a MetaState,
    table: &'a JobTable,
    /// The nodes. Each planned job adds to the `outstanding_bytes` of the nodes that it uses.
    candidates: &'a mut [Candidate],
}

impl<'a> StripePlanner<'a> {
    pub(super) fn new(
        settings: &'a LeaderSettings,
        metadata: &'a MetaState,
        table: &'a JobTable,
        candidates: &'a mut [Candidate],
    ) -> Self {
        Self {
            settings,
            metadata,
            table,
            candidates,
        }
    }

    pub(super) fn plan(
        &mut self,
        task: &StripeTask,
        rng: &mut impl Rng,
    ) -> Result<StripeSpec, TaskObstacle> {
        let spec = match task {
            StripeTask::Encode {
                scheme,
                chunks,
                replaces,
            } => self.plan_encoding(*scheme, chunks, replaces, rng)?,
            StripeTask::Replicate(id) => self.plan_replication(*id, rng)?,
        };
        let grown = match &spec.purpose {
            StripePurpose::Encode { homes, .. } => homes.clone(),
            _ => spec.outputs.iter().map(|(_, node)| *node).collect(),
        };
        for node in grown {
            if let Ok(at) = self.candidates.binary_search_by_key(&node, |c| c.id) {
                self.candidates[at].outstanding_bytes += u64::from(spec.stripe.member_length());
            }
        }
        Ok(spec)
    }

    fn plan_encoding(
        &self,
        scheme: ErasureScheme,
        chunks: &[ChunkId],
        replaces: &[StripeId],
        rng: &mut impl Rng,
    ) -> Result<StripeSpec, TaskObstacle> {
        let metadata = self.metadata;
        let mut members = Vec::new();
        let mut class = None;
        // Whether a metadata backup keeps what the job would free.
        let mut is_held = replaces.iter().any(|id| {
            let parity = metadata.chunks().get(ChunkId::of_parity(*id, 0));
            parity.is_some_and(|parity| metadata.chunks().is_layout_in_backup(&parity))
        });
        for id in chunks {
            let record = metadata.chunks().get(*id).ok_or(TaskObstacle::Outdated)?;
            let readable = responsive(metadata, &record.replicas);
            is_held |= record.stripe.is_none() && metadata.chunks().is_layout_in_backup(&record);
            // The writer decodes a member of a replaced stripe that has no readable replica.
            if (readable.is_empty() && record.stripe.is_none())
                || record.stripe.is_some_and(|old| !replaces.contains(&old.id))
                || metadata.chunks().erasure_scheme_of(record.subvolume) != Some(scheme)
                || self.table.is_busy(*id)
                || self.table.is_deleting(*id, &record.replicas)
            {
                return Err(TaskObstacle::Outdated);
            }
            class = metadata.chunks().classes_of(record.subvolume).final_class();
            members.push(ChunkRef {
                replicas: readable,
                ..record.into_chunk_ref(*id)
            });
        }
        let id = StripeId::generate(chunks[0]);
        let length = members.iter().map(|chunk| chunk.length).max().unwrap_or(0);
        members.extend((0..scheme.parity() as u8).map(|index| ChunkRef {
            id: ChunkId::of_parity(id, index),
            length,
            sha256: [0; 32],
            replicas: Replicas::new(),
            capability: Capability::NONE,
        }));
        let stripe = Stripe {
            id,
            codec: ErasureCodec::Cauchy,
            scheme,
            members,
        };
        let reserve_bytes = self.settings.reserve_bytes;
        let has_space = |node: &Candidate| {
            // Repacking is exempt from the headroom. Otherwise a cluster with regular backups that
            // has once filled up would never get the space of deleted data back.
            let headroom = (is_held && replaces.is_empty())
                .then_some(node.capacity_bytes / HELD_HEADROOM_DIVISOR);
            node.has_space(length.into(), reserve_bytes + headroom.unwrap_or(0))
        };
        let homes = match self.choose_homes(&stripe, class, has_space, rng) {
            Some(homes) => homes,
            None if is_held => return Err(TaskObstacle::NoSpace),
            // A full node may take a member if the job also frees a replica on that node. Until
            // then, the member uses the node's reserve, so such a job starts only while no other
            // encoding job runs.
            None if self.table.count(JobKind::Encoding) > 0 => return Err(TaskObstacle::Busy),
            None => {
                let relieved = self.relieved_nodes(&stripe, replaces);
                let may_take = |node: &Candidate| relieved.contains(&node.id) || has_space(node);
                let homes = self.choose_homes(&stripe, class, may_take, rng);
                homes.ok_or(TaskObstacle::NoSpace)?
            }
        };
        let outputs = homes.iter().copied().enumerate();
        let outputs =
            outputs.filter(|(index, home)| !stripe.members[*index].replicas.contains(home));
        // Prefer the nodes that will store the parity as workers, because a parity chunk that is
        // computed on its own node need not be sent.
        let workers: Vec<NodeId> = homes.iter().rev().copied().collect();
        let (writer, verifier) = self.choose_workers(&workers)?;
        Ok(StripeSpec {
            outputs: outputs.collect(),
            stripe,
            purpose: StripePurpose::Encode {
                homes,
                replaces: replaces.to_vec(),
            },
            writer,
            verifier: Some(verifier),
            phase: StripePhase::Write,
        })
    }

    /// Returns the nodes that hold a replica which the new `stripe` may make unnecessary.
    fn relieved_nodes(&self, stripe: &Stripe, replaces: &[StripeId]) -> Vec<NodeId> {
        let old_members = replaces
            .iter()
            .flat_map(|id| self.metadata.chunks().stripe_members(*id));
        let released = old_members.flat_map(|(_, chunk)| chunk.replicas.to_vec());
        let replicas = stripe
            .data()
            .iter()
            .flat_map(|chunk| chunk.replicas.to_vec());
        released.chain(replicas).collect()
    }

    /// Chooses a node of `class` for each member. Among the nodes that spread the stripe best over
    /// failure domains, a data chunk stays on a node that has a replica of it. Otherwise the
    /// placement policy decides among the nodes for which `has_space` holds.
    fn choose_homes(
        &self,
        stripe: &Stripe,
        class: Option<StorageClass>,
        has_space: impl Fn(&Candidate) -> bool,
        rng: &mut impl Rng,
    ) -> Option<Vec<NodeId>> {
        let limits = DomainLimits::new(self.candidates, stripe.scheme);
        let mut chosen: Vec<&Candidate> = Vec::new();
        let mut homes = vec![None; stripe.members.len()];
        // The first pass assigns only the chunks that can stay on one of their nodes, so that no
        // other member takes that node first.
        for must_stay in [true, false] {
            for (member, home) in stripe.members.iter().zip(&mut homes) {
                if home.is_some() {
                    continue;
                }
                let is_holder = |node: &Candidate| member.replicas.contains(&node.id);
                let ranked = self
                    .candidates
                    .iter()
                    .filter(|node| node.state == NodeState::Alive && limits.allow(node, &chosen))
                    .filter(|node| node.is_in(class))
                    .filter(|node| is_holder(node) || has_space(node))
                    .filter(|node| !self.table.is_deleting(member.id, &[node.id]))
                    .map(|node| {
                        let score = rules::score(node, chosen.iter().copied(), class, "");
                        ((score.shared_domains, !is_holder(node), score), node)
                    });
                let best = placement::choose_best(ranked, rng);
                if let Some(node) = best.filter(|node| is_holder(node) || !must_stay) {
                    chosen.push(node);
                    *home = Some(node.id);
                }
            }
        }
        homes.into_iter().collect()
    }

    /// Returns the writer, which computes and stores the new chunks, and the verifier, which checks
    /// them. The writer is the least loaded of `nodes`, and the verifier the least loaded of the
    /// others. Ties go to the earlier node.
    fn choose_workers(&self, nodes: &[NodeId]) -> Result<(NodeId, NodeId), TaskObstacle> {
        let loads = self.table.loads();
        let writer = nodes
            .iter()
            .copied()
            .min_by_key(|node| loads.encodings(*node));
        let writer = writer.filter(|node| loads.encodings(*node) < JOBS_PER_NODE);
        let writer = writer.ok_or(TaskObstacle::Busy)?;
        let others = nodes.iter().copied().filter(|node| *node != writer);
        let verifier = others.min_by_key(|node| self.table.derivations(*node));
        Ok((writer, verifier.ok_or(TaskObstacle::Outdated)?))
    }

    fn plan_replication(
        &self,
        id: StripeId,
        rng: &mut impl Rng,
    ) -> Result<StripeSpec, TaskObstacle> {
        let metadata = self.metadata;
        let mut stripe = metadata.chunks().stripe(id).ok_or(TaskObstacle::Outdated)?;
        let mut outputs = Vec::new();
        for (index, (chunk, record)) in metadata.chunks().stripe_members(id).into_iter().enumerate()
        {
            if self.table.is_busy(chunk) || self.table.is_deleting(chunk, &record.replicas) {
                return Err(TaskObstacle::Outdated);
            }
            stripe.members[index].replicas = responsive(metadata, &record.replicas);
            if record.need() == MemberNeed::Decoding {
                continue;
            }
            let mut holders = record.replicas.to_vec();
            let is_counted = |node: &&NodeId| {
                metadata.cluster().nodes().replica_class(**node) == ReplicaClass::Counted
            };
            let counted = holders.iter().filter(is_counted).count();
            let replicas = metadata.chunks().replication_of(record.subvolume) as usize;
            let rules = TargetRules {
                bytes: record.length.into(),
                reserve_bytes: self.settings.reserve_bytes,
                class: metadata.chunks().classes_of(record.subvolume).final_class(),
                needs_own_host: placement::has_hosts_for(self.candidates, replicas),
            };
            for _ in counted..replicas {
                let target = self.choose_target(chunk, rules, &holders, rng);
                let target = target.ok_or(TaskObstacle::NoSpace)?;
                holders.push(target);
                outputs.push((index, target));
            }
        }
        let holders = stripe
            .members
            .iter()
            .flat_map(|member| member.replicas.to_vec());
        let workers: Vec<NodeId> = outputs
            .iter()
            .map(|(_, node)| *node)
            .chain(holders)
            .collect();
        let (writer, verifier) = self.choose_workers(&workers)?;
        Ok(StripeSpec {
            stripe,
            purpose: StripePurpose::Replicate,
            outputs,
            writer,
            verifier: Some(verifier),
            phase: StripePhase::Write,
        })
    }

    /// Chooses the node for another replica. The replica must leave `trash_headroom_per_mille` of
    /// the node's capacity free.
    fn choose_target(
        &self,
        chunk: ChunkId,
        rules: TargetRules,
        holders: &[NodeId],
        rng: &mut impl Rng,
    ) -> Option<NodeId> {
        let availability = |id: NodeId| {
            let has_headroom = placement::find(self.candidates, id).is_some_and(|node| {
                let headroom = node.capacity_bytes / 1000 * self.settings.trash_headroom_per_mille;
                node.has_space(rules.bytes + node.outstanding_bytes, headroom)
            });
            if has_headroom && !self.table.is_deleting(chunk, &[id]) {
                Availability::Now
            } else {
                Availability::No
            }
        };
        placement::choose_target(self.candidates, holders, rules, &availability, &|_| 0, rng)
            .map(|(node, _)| node.id)
    }
}
