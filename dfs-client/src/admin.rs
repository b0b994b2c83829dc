//! Calls of the administrator: the cluster, its nodes, repair, scrub, trash and backups.

use std::time::Duration;

use dfs_common::{Attr, ChunkId, ErrorCode, FileId, InodeId, disk::ScrubVerb};
use dfs_proto::{
    convert,
    status::{RpcError, within},
    transport,
    v1::{self, mutate_request::Op, storage_service_client::StorageServiceClient},
};
use tonic::{Response, Status, transport::Channel};

use crate::{Dfs, Error, cluster::admin, meta::attr};

/// Pause before a membership change is requested again while there is no leader.
const LEADER_PAUSE: Duration = Duration::from_millis(100);
/// A backup fails if its next part does not arrive within this time.
const BACKUP_STALL_TIMEOUT: Duration = Duration::from_secs(30);

impl Dfs {
    /// State of the whole cluster as the leader sees it.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusResponse, Error> {
        let what = || "state of the cluster".to_owned();
        let ask = |c, q| async move { admin(c).cluster_status(q).await };
        self.shared
            .cluster
            .call(&what, v1::ClusterStatusRequest {}, ask)
            .await
    }

    /// State of the metadata node at `address`, which is asked directly and only once.
    ///
    /// # Errors
    /// No answer within the timeout of one call.
    pub async fn meta_status(&self, address: &str) -> Result<v1::MetaStatusResponse, Error> {
        let ask = |c| async move { admin(c).meta_status(v1::MetaStatusRequest {}).await };
        self.ask_once("metadata node", address, ask).await
    }

    /// Makes the metadata leader write a snapshot; returns the index of the last log entry in it.
    ///
    /// # Errors
    /// No answer within the deadline, or the snapshot failed.
    pub async fn trigger_snapshot(&self) -> Result<u64, Error> {
        let what = || "writing a metadata snapshot".to_owned();
        let ask = |c, q| async move { admin(c).trigger_snapshot(q).await };
        Ok(self
            .shared
            .cluster
            .call(&what, v1::TriggerSnapshotRequest {}, ask)
            .await?
            .applied_index)
    }

    /// A page of the trash, in the order of paths: at most `limit` entries after `after` that match `filter`. `next` is
    /// the position for the next page; a page may be empty although others follow.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn list_trash(
        &self,
        filter: v1::TrashFilter,
        after: Option<v1::TrashCursor>,
        limit: u32,
    ) -> Result<v1::ListTrashResponse, Error> {
        let what = || "listing the trash".to_owned();
        let request = v1::ListTrashRequest {
            filter: Some(filter),
            after,
            limit,
        };
        let ask = |c, q| async move { admin(c).list_trash(q).await };
        self.shared.cluster.call(&what, request, ask).await
    }

    /// Deletes a page of the trash for good, or with `dry_run` only reports its size.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn empty_trash(
        &self,
        filter: v1::TrashFilter,
        after: Option<v1::TrashCursor>,
        dry_run: bool,
    ) -> Result<v1::EmptyTrashResponse, Error> {
        let what = || "emptying the trash".to_owned();
        let request = v1::EmptyTrashRequest {
            filter: Some(filter),
            after,
            dry_run,
        };
        let ask = |c, q| async move { admin(c).empty_trash(q).await };
        self.shared.cluster.call(&what, request, ask).await
    }

    /// Retention time of the trash and number of its entries. With `retention` the time is changed first.
    ///
    /// # Errors
    /// `InvalidArgument` for more than ten years; no answer within the deadline.
    pub async fn trash_retention(
        &self,
        retention: Option<Duration>,
    ) -> Result<(Duration, u64), Error> {
        let what = || "retention of the trash".to_owned();
        let retention_ms = retention.map_or(0, |time| {
            u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
        });
        let request = v1::TrashRetentionRequest {
            set: retention.is_some(),
            retention_ms,
        };
        let ask = |c, q| async move { admin(c).trash_retention(q).await };
        let answer = self.shared.cluster.call(&what, request, ask).await?;
        Ok((Duration::from_millis(answer.retention_ms), answer.versions))
    }

    /// Restores content from the trash as a file with an unused name.
    ///
    /// # Errors
    /// `NotFound` if the content is not in the trash or the directory does not exist; `AlreadyExists`; no answer within
    /// the deadline.
    pub async fn restore(
        &self,
        file_id: FileId,
        parent: InodeId,
        name: &[u8],
    ) -> Result<Attr, Error> {
        let what = format!("restoring version {file_id}");
        let id = file_id.as_bytes().to_vec().into();
        let name = name.to_vec().into();
        let op = Op::Restore(v1::Restore {
            file_id: id,
            parent: parent.0,
            name,
        });
        attr(self.shared.cluster.mutate(what, op).await?.1.attr)
    }

    /// Progress of repair, its limits, and the latest `failures` that delay chunks.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn repair_status(&self, failures: u32) -> Result<v1::RepairStatusResponse, Error> {
        let what = || "state of repair".to_owned();
        let ask = |c, q| async move { admin(c).repair_status(q).await };
        self.shared
            .cluster
            .call(
                &what,
                v1::RepairStatusRequest {
                    failures_limit: failures,
                },
                ask,
            )
            .await
    }

    /// A page of the chunks that lack copies, those with the fewest copies first. `after` is the last chunk of the
    /// previous page.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn repair_queue(
        &self,
        limit: u32,
        after: Option<&v1::QueuedChunk>,
    ) -> Result<v1::RepairQueueResponse, Error> {
        let what = || "chunks that wait for repair".to_owned();
        let after = after
            .map(|chunk| (chunk.chunk_id.clone(), chunk.live))
            .unwrap_or_default();
        let request = v1::RepairQueueRequest {
            limit,
            after: after.0,
            after_live: after.1,
            chunk_ids: vec![],
        };
        let ask = |c, q| async move { admin(c).repair_queue(q).await };
        self.shared.cluster.call(&what, request, ask).await
    }

    /// State of the given chunks, whether they wait for repair or not. Chunks unknown to the metadata are left out.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn find_chunks(&self, chunks: &[ChunkId]) -> Result<v1::RepairQueueResponse, Error> {
        let chunk_ids = chunks
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        let request = v1::RepairQueueRequest {
            chunk_ids,
            ..Default::default()
        };
        let ask = |c, q| async move { admin(c).repair_queue(q).await };
        self.shared
            .cluster
            .call(&|| "finding chunks".to_owned(), request, ask)
            .await
    }

    /// Repairs `chunks` (if empty: all) at once, even if their repair was postponed after failures.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn repair_now(&self, chunks: &[ChunkId]) -> Result<v1::RepairNowResponse, Error> {
        let what = || "repairing at once".to_owned();
        let chunk_ids = chunks
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        let ask = |c, q| async move { admin(c).repair_now(q).await };
        self.shared
            .cluster
            .call(&what, v1::RepairNowRequest { chunk_ids }, ask)
            .await
    }

    /// Changes the limits of repair. Limits that the request does not name stay. Returns the new limits.
    ///
    /// # Errors
    /// A limit is out of range; no answer within the deadline.
    pub async fn set_repair_limits(
        &self,
        request: v1::SetRepairLimitsRequest,
    ) -> Result<v1::RepairLimits, Error> {
        let what = || "changing the limits of repair".to_owned();
        let ask = |c, q| async move { admin(c).set_repair_limits(q).await };
        Ok(self
            .shared
            .cluster
            .call(&what, request, ask)
            .await?
            .limits
            .unwrap_or_default())
    }

    /// Changes the number of copies of each chunk and the write quorum, unless it is a dry run.
    ///
    /// # Errors
    /// The cluster cannot keep that many copies; no answer within the deadline.
    pub async fn set_replication(
        &self,
        request: v1::SetReplicationRequest,
    ) -> Result<v1::SetReplicationResponse, Error> {
        let what = || "changing the number of copies".to_owned();
        let ask = |c, q| async move { admin(c).set_replication(q).await };
        self.shared.cluster.call(&what, request, ask).await
    }

    /// Progress of the scrubs of all storage nodes.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn scrub_status(&self) -> Result<v1::ScrubStatusResponse, Error> {
        let what = || "status of scrubs".to_owned();
        let ask = |c, q| async move { admin(c).scrub_status(q).await };
        self.shared
            .cluster
            .call(&what, v1::ScrubStatusRequest {}, ask)
            .await
    }

    /// Orders storage nodes (if empty: all) to start, pause or resume their scrubs. Returns the number of the order.
    ///
    /// # Errors
    /// `NotFound` for an unknown node; no answer within the deadline.
    pub async fn order_scrub(&self, verb: ScrubVerb, nodes: &[u32]) -> Result<u64, Error> {
        let what = || "an order about scrubs".to_owned();
        let verb = convert::disk::scrub_verb_to_wire(verb).into();
        let request = v1::OrderScrubRequest {
            verb,
            node_ids: nodes.to_vec(),
        };
        let ask = |c, q| async move { admin(c).order_scrub(q).await };
        Ok(self.shared.cluster.call(&what, request, ask).await?.number)
    }

    /// Reports the effects of changing a storage node, and applies the change unless it is a dry run or would lose data
    /// without consent.
    ///
    /// # Errors
    /// There is no such node, or its state does not allow the change; no answer within the deadline.
    pub async fn change_node(
        &self,
        request: v1::ChangeNodeRequest,
    ) -> Result<v1::ChangeNodeResponse, Error> {
        let what = || "changing a storage node".to_owned();
        let ask = |c, q| async move { admin(c).change_node(q).await };
        self.shared.cluster.call(&what, request, ask).await
    }

    /// Starts or stops a rebalance of the storage nodes, or only reports how evenly they are filled.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn rebalance(&self, verb: v1::RebalanceVerb) -> Result<v1::RebalanceResponse, Error> {
        let what = || "rebalance of the storage nodes".to_owned();
        let ask = |c, q| async move { admin(c).rebalance(q).await };
        self.shared
            .cluster
            .call(&what, v1::RebalanceRequest { verb: verb.into() }, ask)
            .await
    }

    /// The clients that have a pending version of a file, and those that have one of `versions` (at most 1024) open for
    /// reading.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn file_users(
        &self,
        ino: InodeId,
        versions: &[FileId],
    ) -> Result<v1::FileUsersResponse, Error> {
        let what = || format!("users of inode {ino}");
        let ask = |c, q| async move { admin(c).file_users(q).await };
        let versions = versions
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        self.shared
            .cluster
            .call(
                &what,
                v1::FileUsersRequest {
                    ino: ino.0,
                    versions,
                },
                ask,
            )
            .await
    }

    /// Events of the cluster that match the request.
    ///
    /// # Errors
    /// `InvalidArgument` for a kind that does not exist; no answer within the deadline.
    pub async fn list_events(
        &self,
        request: v1::ListEventsRequest,
    ) -> Result<v1::ListEventsResponse, Error> {
        let what = || "events of the cluster".to_owned();
        let ask = |c, q| async move { admin(c).list_events(q).await };
        self.shared.cluster.call(&what, request, ask).await
    }

    /// Addresses of all known metadata nodes: those that the cluster reported, or else the configured ones.
    #[must_use]
    pub fn meta_addresses(&self) -> Vec<String> {
        self.shared
            .cluster
            .endpoints
            .known()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    /// Adds the metadata node `name` at `address` to the cluster, in place of the member `replaces` if given. `step` is
    /// called with the progress.
    ///
    /// # Errors
    /// The cluster refuses, or the leader was lost in the meantime. The change may still complete, and calling this
    /// again continues it.
    pub async fn add_meta_node(
        &self,
        name: &str,
        address: &str,
        replaces: Option<&str>,
        mut step: impl FnMut(&v1::MetaChange),
    ) -> Result<(), Error> {
        let what = || format!("adding metadata node {name}");
        let request = v1::AddMetaNodeRequest {
            name: name.to_owned(),
            address: address.to_owned(),
            replaces: replaces.unwrap_or_default().to_owned(),
        };
        let cluster = &self.shared.cluster;
        let deadline = tokio::time::Instant::now() + cluster.options.deadline;
        loop {
            let ask = |c, q| async move { admin(c).add_meta_node(q).await };
            let seen = cluster.endpoints.current();
            let mut changes = cluster.call(&what, request.clone(), ask).await?;
            let error = loop {
                match changes.message().await {
                    Ok(Some(change)) if change.done => return Ok(()),
                    Ok(Some(change)) => step(&change),
                    Ok(None) => {
                        return Err(Error::new(
                            ErrorCode::Indeterminate,
                            format!("{}: cut off", what()),
                        ));
                    }
                    Err(status) => break RpcError::from(status),
                }
            };
            // Any node accepts the call, and only the stream tells whether it leads. A leader that is to be replaced
            // first hands over the leadership.
            let again = matches!(error.code, ErrorCode::NotLeader | ErrorCode::Unavailable);
            if !again || tokio::time::Instant::now() >= deadline {
                return Err(Error::new(
                    error.code,
                    format!("{}: {}", what(), error.message),
                ));
            }
            cluster.endpoints.failed(&seen, &error);
            tokio::time::sleep(LEADER_PAUSE).await;
        }
    }

    /// Removes the metadata node `name` from the cluster; returns the names of the remaining voters.
    ///
    /// # Errors
    /// The cluster refuses, or does not answer within the deadline.
    pub async fn remove_meta_node(&self, name: &str) -> Result<Vec<String>, Error> {
        let what = || format!("removing metadata node {name}");
        let ask = |c, q| async move { admin(c).remove_meta_node(q).await };
        let request = v1::RemoveMetaNodeRequest {
            name: name.to_owned(),
        };
        Ok(self.shared.cluster.call(&what, request, ask).await?.voters)
    }

    /// Makes the metadata node `to` the leader, or one that the leader chooses. Returns its name and for how long no
    /// requests were served.
    ///
    /// # Errors
    /// The node cannot lead; no answer within the deadline.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<(String, Duration), Error> {
        let what = || "handing the leadership over".to_owned();
        let ask = |c, q| async move { admin(c).transfer_leader(q).await };
        let request = v1::TransferLeaderRequest {
            to: to.unwrap_or_default().to_owned(),
        };
        let answer = self.shared.cluster.call(&what, request, ask).await?;
        Ok((answer.leader, Duration::from_micros(answer.pause_us)))
    }

    /// Streams a backup of the metadata. `part` gets the bytes in order.
    ///
    /// # Errors
    /// There is no leader, the stream ended early, or `part` failed. The bytes that `part` got are not a usable backup
    /// then.
    pub async fn backup(
        &self,
        mut part: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), Error> {
        let what = || "backup of the metadata".to_owned();
        let ask = |c, q| async move { admin(c).backup(q).await };
        let mut parts = self
            .shared
            .cluster
            .call(&what, v1::BackupRequest {}, ask)
            .await?;
        loop {
            let next = tokio::time::timeout(BACKUP_STALL_TIMEOUT, parts.message()).await;
            let next = next.map_err(|_| {
                Error::new(
                    ErrorCode::TimedOut,
                    format!("{}: it stopped coming", what()),
                )
            })?;
            match next {
                Ok(Some(next)) => part(&next.data)
                    .map_err(|error| Error::new(ErrorCode::Io, format!("{}: {error}", what())))?,
                Ok(None) => return Ok(()),
                Err(status) => {
                    let error = RpcError::from(status);
                    return Err(Error::new(
                        error.code,
                        format!("{}: {}", what(), error.message),
                    ));
                }
            }
        }
    }

    /// Ends the protection after a restore: the cluster may again delete chunks that no version refers to. With
    /// `dry_run` nothing is changed. Returns what is known about the restore, if there was one.
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn finish_restore(&self, dry_run: bool) -> Result<Option<v1::Restored>, Error> {
        let what = || "ending the time after a restore".to_owned();
        let ask = |c, q| async move { admin(c).finish_restore(q).await };
        let answer = self
            .shared
            .cluster
            .call(&what, v1::FinishRestoreRequest { dry_run }, ask)
            .await?;
        Ok(answer.restored.filter(|_| answer.was_restored))
    }

    /// State of the storage node at `address`, which is asked directly and only once.
    ///
    /// # Errors
    /// No answer within the timeout of one call.
    pub async fn node_status(&self, address: &str) -> Result<v1::NodeStatusResponse, Error> {
        let ask = |c| async move {
            StorageServiceClient::new(c)
                .node_status(v1::NodeStatusRequest {})
                .await
        };
        self.ask_once("storage node", address, ask).await
    }

    /// Whether the storage node at `address` has each of the chunks. It is asked directly and only once.
    ///
    /// # Errors
    /// No answer within the timeout of one call.
    pub(crate) async fn stat_chunks(
        &self,
        address: &str,
        chunk_ids: Vec<bytes::Bytes>,
    ) -> Result<Vec<bool>, Error> {
        let request = v1::StatChunksRequest { chunk_ids };
        let ask = |c| async move { StorageServiceClient::new(c).stat_chunks(request).await };
        Ok(self.ask_once("storage node", address, ask).await?.present)
    }

    async fn ask_once<R, Fut>(
        &self,
        what: &str,
        address: &str,
        ask: impl FnOnce(Channel) -> Fut,
    ) -> Result<R, Error>
    where
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let options = &self.shared.options;
        let channel = transport::connect(address, options.connect_timeout)
            .map_err(|error| Error::new(ErrorCode::InvalidArgument, format!("{what}: {error}")))?;
        let answer = within(options.rpc_timeout, ask(channel)).await;
        answer.map_err(|error| Error::from(error).context(&format!("{what} {address}")))
    }
}
