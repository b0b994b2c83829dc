//! Executes stripe jobs, which do the work of erasure coding. A *stripe* consists of K data chunks
//! and M parity chunks, its *members*, and any K members suffice to compute the others. A job
//! computes parity, rebuilds lost members, copies members, or verifies what another node, the
//! *writer*, has stored. The *outputs* of a job say which member goes to which node.
//!
//! Every member that a job reads is read whole, and checked against its SHA-256 in the metadata. So
//! is every member that a job rebuilds. New parity has no SHA-256 in the metadata yet, so the
//! leader has a second node compute it again.

use std::sync::Arc;

use bytes::Bytes;
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{id_bytes, malformed},
    status::RpcError,
    v1::{self, StripeAction},
};
use dfs_rpc::{leader::LeaderClient, stream::MESSAGE_BYTES};
use dfs_types::{
    ChunkRef, ErrorCode, NodeId, checksum, erasure::Stripe, layout::PACKED_BYTES_LIMIT,
};
use futures::{StreamExt as _, future::try_join_all, stream};
use tokio::sync::mpsc;

use crate::{
    engine::{ChunkInfo, SpaceClass},
    erasure::StripeCode,
    service::{
        decode::ChunkDecoder,
        replica,
        replica_reader::ReplicaReader,
        replicate::{self, ReceiverTimeouts},
        replicate_batch,
        write_path::WritePath,
    },
};

/// Number of sources that a job reads at a time.
const READS_MAX: usize = 2;

/// Runs a job.
pub(super) async fn run(
    writes: &WritePath,
    meta: &Arc<LeaderClient>,
    job: v1::StripeJob,
) -> Result<v1::StripeResult, RpcError> {
    let action = job.action();
    let io_class = job.io_class();
    let stripe = Stripe::try_from(job.stripe.unwrap_or_default())?;
    let outputs = job.outputs.iter();
    let outputs: Vec<(usize, NodeId)> = outputs
        .map(|output| (output.member as usize, NodeId(output.node_id)))
        .collect();
    if outputs
        .iter()
        .any(|(index, _)| *index >= stripe.members.len())
    {
        return Err(malformed("output of a stripe job"));
    }
    let mut task = StripeTask {
        reader: ReplicaReader::new(writes.node(), meta, job.nodes, io_class),
        writes,
        stripe,
        outputs,
    };
    let parity_sha256 = match action {
        StripeAction::Encode => {
            let decoder = ChunkDecoder::new(Arc::clone(writes.node()), Arc::clone(meta), io_class);
            task.decode_lost_data(&decoder).await?;
            task.encode().await?
        }
        StripeAction::VerifyParity => task.verify_parity().await?,
        StripeAction::Restore => task.restore().await.map(|()| Vec::new())?,
        StripeAction::VerifyReplicas => task.read_back().await.map(|()| Vec::new())?,
        StripeAction::Unspecified => return Err(malformed("action of a stripe job")),
    };
    failpoint::hit(Failpoint::StripeJobFinished);
    Ok(v1::StripeResult {
        parity_sha256: parity_sha256.iter().map(|hash| id_bytes(hash)).collect(),
    })
}

/// The content of a member, with its checksums.
struct MemberData {
    index: usize,
    info: ChunkInfo,
    data: Bytes,
}

/// A validated stripe job.
struct StripeTask<'a> {
    writes: &'a WritePath,
    reader: ReplicaReader,
    /// The job's copy of the stripe. When all replicas of a member have failed to be read, the
    /// member's list of replicas is cleared, so that it is no longer used as a source.
    stripe: Stripe,
    /// Pairs of a member's index and the node that gets a replica of it.
    outputs: Vec<(usize, NodeId)>,
}

impl StripeTask<'_> {
    /// Decodes and stores the data chunks of the new stripe that have no replica. Such a chunk is
    /// still a member of the old stripe that the new one replaces, and is decoded from that stripe.
    async fn decode_lost_data(&mut self, decoder: &ChunkDecoder) -> Result<(), RpcError> {
        for (index, home) in self.outputs.clone() {
            let chunk = &self.stripe.members[index];
            if index < self.stripe.data_count() && chunk.replicas.is_empty() {
                let _memory = self.reserve_memory(0).await;
                let data = decoder.decode_whole(chunk.id).await?;
                let member = self.describe(index, data, None).await?;
                self.store(&member, home, SpaceClass::Reclaiming).await?;
                self.stripe.members[index].replicas.push(home);
            }
        }
        Ok(())
    }

    /// Computes and stores the parity, and copies each data chunk to its output node unless that
    /// node has it already. Returns the SHA-256 of each parity chunk.
    async fn encode(&mut self) -> Result<Vec<[u8; 32]>, RpcError> {
        let _memory = self.reserve_memory(self.stripe.parity().len()).await;
        let parity = self.compute_members(&self.parity_indexes()).await?;
        let hashes = parity.iter().map(|member| member.info.sha256).collect();
        self.store_all(parity, SpaceClass::Reclaiming).await?;
        for index in self.output_members() {
            let is_stored = |(member, node): &(usize, NodeId)| {
                *member != index || self.stripe.members[index].replicas.contains(node)
            };
            if index < self.stripe.data_count() && !self.outputs.iter().all(is_stored) {
                self.copy(index, SpaceClass::Reclaiming).await?;
            }
        }
        Ok(hashes)
    }

    /// Computes the parity again, and returns the SHA-256 of each parity chunk. If the writer has
    /// reported the same hashes, also checks that the output nodes have stored the right bytes.
    async fn verify_parity(&mut self) -> Result<Vec<[u8; 32]>, RpcError> {
        let memory = self.reserve_memory(self.stripe.parity().len()).await;
        let parity = self.compute(&self.parity_indexes()).await?;
        let hash_all = move || parity.iter().map(|data| checksum::sha256(data)).collect();
        let hashes: Vec<_> = self.writes.node().run_blocking(hash_all).await?;
        drop(memory);
        let reported = self.stripe.parity().iter().map(|chunk| &chunk.sha256);
        if reported.eq(&hashes) {
            self.read_back().await?;
        }
        Ok(hashes)
    }

    /// Stores the outputs. The members without a replica are rebuilt together, from one read of K
    /// other members. The members that still have a replica are copied.
    async fn restore(&mut self) -> Result<(), RpcError> {
        let (lost, present): (Vec<usize>, Vec<usize>) = self
            .output_members()
            .into_iter()
            .partition(|index| self.stripe.members[*index].replicas.is_empty());
        let _memory = self.reserve_memory(lost.len()).await;
        if !lost.is_empty() {
            let rebuilt = self.compute_members(&lost).await?;
            let expected = |member: &MemberData| self.stripe.members[member.index].sha256;
            if let Some(wrong) = rebuilt.iter().find(|m| m.info.sha256 != expected(m)) {
                let chunk = wrong.info.id;
                tracing::error!(%chunk, "a rebuilt chunk has the wrong SHA-256 and is discarded");
                let message = format!("chunk {chunk} was rebuilt with the wrong SHA-256");
                return Err(RpcError::new(ErrorCode::Internal, message));
            }
            self.store_all(rebuilt, SpaceClass::Regular).await?;
        }
        for index in present {
            self.copy(index, SpaceClass::Regular).await?;
        }
        Ok(())
    }

    async fn read_back(&self) -> Result<(), RpcError> {
        for (index, node) in &self.outputs {
            let member = &self.stripe.members[*index];
            self.reader.verify(member, *node).await?;
        }
        Ok(())
    }

    fn parity_indexes(&self) -> Vec<usize> {
        (self.stripe.data_count()..self.stripe.members.len()).collect()
    }

    /// The indexes of the members among the outputs, each once.
    fn output_members(&self) -> Vec<usize> {
        let is_output = |index: &usize| self.outputs.iter().any(|(member, _)| member == index);
        (0..self.stripe.members.len()).filter(is_output).collect()
    }

    /// Acquires the memory for `computed` members and for the reads at once. Jobs that each held
    /// one part and waited for the other could deadlock.
    async fn reserve_memory(&self, computed: usize) -> impl Sized + use<> {
        let bytes = (computed + READS_MAX) as u64 * u64::from(self.stripe.member_length());
        let budget = self.writes.node().budgets().jobs(self.reader.class());
        budget.acquire(bytes).await
    }

    /// Like [`Self::compute`], with the checksums that are needed to store the members.
    async fn compute_members(&mut self, wanted: &[usize]) -> Result<Vec<MemberData>, RpcError> {
        let members = wanted.iter().zip(self.compute(wanted).await?);
        try_join_all(members.map(|(index, data)| self.describe(*index, data, None))).await
    }

    /// Computes the members `wanted` from K other members. If one of those sources cannot be read,
    /// starts over without it.
    async fn compute(&mut self, wanted: &[usize]) -> Result<Vec<Vec<u8>>, RpcError> {
        let mut last_error = None;
        loop {
            let is_source = |index: &usize| {
                !wanted.contains(index) && !self.stripe.members[*index].replicas.is_empty()
            };
            let sources: Vec<usize> = (0..self.stripe.members.len())
                .filter(is_source)
                .take(self.stripe.data_count())
                .collect();
            if sources.len() < self.stripe.data_count() {
                return Err(last_error.unwrap_or_else(|| malformed("sources of a stripe job")));
            }
            match self.combine(&sources, wanted).await? {
                Ok(mut outputs) => {
                    for (index, data) in wanted.iter().zip(&mut outputs) {
                        // The code pads all members to the length of the longest. Remove that
                        // padding.
                        data.truncate(self.stripe.members[*index].length as usize);
                    }
                    return Ok(outputs);
                }
                Err((failed, error)) => {
                    self.stripe.members[failed].replicas.clear();
                    last_error = Some(error);
                }
            }
        }
    }

    /// Reads the members `sources` and computes the members `wanted` from them. The inner error has
    /// the index of a source that could not be read.
    async fn combine(
        &self,
        sources: &[usize],
        wanted: &[usize],
    ) -> Result<Result<Vec<Vec<u8>>, (usize, RpcError)>, RpcError> {
        let length = self.stripe.member_length() as usize;
        let mut combiner = StripeCode::of(&self.stripe).combine(sources, wanted, length)?;
        let reads: Vec<_> = sources
            .iter()
            .copied()
            .enumerate()
            .map(|(position, index)| async move {
                (position, self.read(&self.stripe.members[index]).await)
            })
            .collect();
        let mut reads = stream::iter(reads).buffer_unordered(READS_MAX);
        while let Some((position, data)) = reads.next().await {
            let data = match data {
                Ok(data) => data,
                Err(error) => return Ok(Err((sources[position], error))),
            };
            let add = move || combiner.add(position, &data).map(|()| combiner);
            combiner = self.writes.node().run_blocking(add).await??;
        }
        Ok(Ok(combiner.finish()))
    }

    /// Reads any replica of `member`, preferably the local one.
    async fn read(&self, member: &ChunkRef) -> Result<Vec<u8>, RpcError> {
        let local = self.writes.node().member()?.node;
        let mut replicas = member.replicas.clone();
        replicas.sort_by_key(|replica| *replica != local);
        let mut last_error = malformed("source of a stripe job");
        for replica in replicas {
            match self.reader.read_whole(member, replica).await {
                Ok(data) => return Ok(data),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Computes the checksums of a member. `verified` is its SHA-256, if a read has just checked
    /// it.
    async fn describe(
        &self,
        index: usize,
        data: Vec<u8>,
        verified: Option<[u8; 32]>,
    ) -> Result<MemberData, RpcError> {
        let ChunkRef { id, length, .. } = self.stripe.members[index];
        let upload_id = self.stripe.id.upload_id();
        let describe = move || MemberData {
            index,
            info: ChunkInfo {
                id,
                upload_id,
                length,
                sha256: verified.unwrap_or_else(|| checksum::sha256(&data)),
                block_crcs: checksum::block_crcs(&data),
            },
            data: data.into(),
        };
        Ok(self.writes.node().run_blocking(describe).await?)
    }

    async fn copy(&self, index: usize, class: SpaceClass) -> Result<(), RpcError> {
        let chunk = &self.stripe.members[index];
        let data = self.read(chunk).await?;
        let member = self.describe(index, data, Some(chunk.sha256)).await?;
        self.store_all(vec![member], class).await
    }

    /// Stores each of `members` on the nodes that the outputs name for it.
    async fn store_all(&self, members: Vec<MemberData>, class: SpaceClass) -> Result<(), RpcError> {
        let stores = self.outputs.iter().filter_map(|(index, target)| {
            let member = members.iter().find(|member| member.index == *index)?;
            Some(self.store(member, *target, class))
        });
        try_join_all(stores).await.map(drop)
    }

    async fn store(
        &self,
        member: &MemberData,
        target: NodeId,
        class: SpaceClass,
    ) -> Result<(), RpcError> {
        self.send(member, target, class).await.map_err(|error| {
            let id = member.info.id;
            let message = format!(
                "cannot store chunk {id} on node {target}: {}",
                error.message
            );
            RpcError::new(error.code, message)
        })?;
        failpoint::hit(Failpoint::StripeMemberStored);
        Ok(())
    }

    async fn send(
        &self,
        MemberData { info, data, .. }: &MemberData,
        target: NodeId,
        class: SpaceClass,
    ) -> Result<(), RpcError> {
        let node = self.writes.node();
        let membership = node.member()?;
        let address = self.reader.address(target)?;
        let io_class = self.reader.class();
        let timeouts = ReceiverTimeouts {
            timeout: node.transfers().stall,
            contended: None,
        };
        if info.length < PACKED_BYTES_LIMIT {
            let chunks = std::slice::from_ref(info);
            let request =
                replicate_batch::request(membership.cluster, target, io_class, None, chunks);
            let replicator = node.replicator(io_class);
            let sent = replicator.send(address, request, data.clone(), timeouts, || ());
            return sent.await.map(drop);
        }
        if target == membership.node {
            return replica::store_local(self.writes, info.clone(), class, io_class, data.clone())
                .await;
        }
        let header = v1::PutChunkHeader {
            may_use_reserve: class == SpaceClass::Reclaiming,
            ..replicate::header(info, membership.cluster.as_bytes(), target, io_class)
        };
        let pieces = data
            .chunks(MESSAGE_BYTES)
            .map(|piece| data.slice_ref(piece));
        let (queue, batches) = mpsc::channel(1);
        queue
            .try_send(pieces.collect())
            .expect("the queue is empty");
        let channel = node.peers(io_class).get(address)?;
        replicate::send(channel, header, batches, timeouts, |_| ())
            .await
            .map(drop)
    }
}
