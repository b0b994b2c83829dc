//! Administrative API: cluster status, membership, repair, scrub, trash, subvolumes, snapshots,
//! backups and credentials.

use std::{sync::Arc, time::Duration};

use dfs_client::{Client, Credentials, Error, LocalFileError};
use dfs_common::{
    ChunkId, CredentialId, ErrorCode, InodeId, SessionId, SnapshotId, SubvolumeId,
    credential::{AccessScope, Role},
    disk_report::ScrubAction,
};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, storage_service_client::StorageServiceClient},
};
use dfs_rpc::{
    join::TokenSecret,
    leader::{admin_service, security_service},
    security::Dialer,
    transport::{self, Channel},
    with_timeout,
};
use rand::Rng as _;
use tonic::{Response, Status, Streaming};

/// Delay before a membership change is retried while there is no leader.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A streamed response fails if it stalls for this long.
const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The administrative API of a cluster.
///
/// Requests go to the leader and are retried until the client's deadline, unless a method says
/// otherwise. None needs a session.
#[derive(Clone)]
pub struct AdminClient {
    client: Client,
}

impl AdminClient {
    /// Uses the connections, credentials and timeouts of `client`.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
        }
    }

    /// Calls `method` on the leader, retrying until the client's deadline. `operation` is a verb
    /// phrase for the error message.
    pub(crate) async fn call<Q, R, Fut>(
        &self,
        operation: &str,
        request: Q,
        method: impl Fn(Channel, Q) -> Fut,
    ) -> Result<R, Error>
    where
        Q: Clone,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let deadline = tokio::time::Instant::now() + self.client.options().deadline;
        let attempt = |channel| method(channel, request.clone());
        let response = self.client.leader().call(deadline, attempt).await;
        response.map_err(|source| Error::Leader {
            operation: operation.to_owned(),
            source,
        })
    }

    /// Returns the status of the cluster as reported by the leader.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusResponse, Error> {
        self.call(
            "get the cluster status",
            v1::ClusterStatusRequest {},
            |c, q| async move { admin_service(c).cluster_status(q).await },
        )
        .await
    }

    /// Returns the status of the metadata node at `address`. The request is sent directly to that
    /// node and is not retried.
    ///
    /// # Errors
    /// The node is unreachable or the RPC timed out.
    pub async fn meta_status(&self, address: &str) -> Result<v1::MetaStatusResponse, Error> {
        self.call_once("metadata node", Dialer::to_meta, address, |c| async move {
            admin_service(c).meta_status(v1::MetaStatusRequest {}).await
        })
        .await
    }

    /// Makes the metadata leader write a snapshot. Returns the index of the last log entry that it
    /// covers.
    ///
    /// # Errors
    /// The snapshot failed or the deadline expired.
    pub async fn trigger_snapshot(&self) -> Result<u64, Error> {
        Ok(self
            .call(
                "write a metadata snapshot",
                v1::TriggerSnapshotRequest {},
                |c, q| async move { admin_service(c).trigger_snapshot(q).await },
            )
            .await?
            .applied_index)
    }

    /// Lists up to `limit` trash entries that match `filter`, ordered by path and starting after
    /// the cursor `after`. The response's `next` is the cursor for the next page. A page may be
    /// empty even if more pages follow.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_trash(
        &self,
        filter: v1::TrashFilter,
        after: Option<v1::TrashCursor>,
        limit: u32,
    ) -> Result<v1::ListTrashResponse, Error> {
        let request = v1::ListTrashRequest {
            filter: Some(filter),
            after,
            limit,
        };
        self.call("list the trash", request, |c, q| async move {
            admin_service(c).list_trash(q).await
        })
        .await
    }

    /// Permanently deletes one page of trash entries. With `dry_run`, only reports their size.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn empty_trash(
        &self,
        filter: v1::TrashFilter,
        after: Option<v1::TrashCursor>,
        dry_run: bool,
    ) -> Result<v1::EmptyTrashResponse, Error> {
        let request = v1::EmptyTrashRequest {
            filter: Some(filter),
            after,
            dry_run,
        };
        self.call("empty the trash", request, |c, q| async move {
            admin_service(c).empty_trash(q).await
        })
        .await
    }

    /// Sets the trash retention period if `retention` is given. Returns the current period and the
    /// number of trash entries.
    ///
    /// # Errors
    /// `InvalidArgument` if `retention` exceeds ten years, or the deadline expired.
    pub async fn trash_retention(
        &self,
        retention: Option<Duration>,
    ) -> Result<(Duration, u64), Error> {
        let retention_ms = retention.map_or(0, |time| {
            u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
        });
        let request = v1::TrashRetentionRequest {
            set: retention.is_some(),
            retention_ms,
        };
        let response = self
            .call(
                "access the trash retention period",
                request,
                |c, q| async move { admin_service(c).trash_retention(q).await },
            )
            .await?;
        Ok((Duration::from_millis(response.retention_ms), response.files))
    }

    /// Makes the directory `root` a subvolume, unless it is one. The conversion of a large tree
    /// continues in the background, until [`v1::SubvolumeInfo::converting`] is false.
    ///
    /// # Errors
    /// `NotPermitted` if subvolumes would be nested, `AlreadyExists` if the directory has an entry
    /// named `.snapshot`, or the deadline expired.
    pub async fn create_subvolume(&self, root: InodeId) -> Result<v1::SubvolumeInfo, Error> {
        let request = v1::CreateSubvolumeRequest { root: root.0 };
        let response = self
            .call("create the subvolume", request, |c, q| async move {
                admin_service(c).create_subvolume(q).await
            })
            .await?;
        required_subvolume(response.subvolume)
    }

    /// Turns a subvolume into an ordinary directory, and discards its quota, policy and schedule.
    ///
    /// # Errors
    /// `NotPermitted` if it has snapshots, or the deadline expired.
    pub async fn remove_subvolume(&self, id: SubvolumeId) -> Result<(), Error> {
        let request = v1::RemoveSubvolumeRequest { subvolume: id.0 };
        self.call("remove the subvolume", request, |c, q| async move {
            admin_service(c).remove_subvolume(q).await
        })
        .await
        .map(drop)
    }

    /// Lists all subvolumes, by ascending id.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_subvolumes(&self) -> Result<Vec<v1::SubvolumeInfo>, Error> {
        let mut subvolumes: Vec<v1::SubvolumeInfo> = Vec::new();
        loop {
            let request = v1::ListSubvolumesRequest {
                containing: 0,
                after: subvolumes.last().map_or(0, |last| last.id),
            };
            let page = self
                .call("list the subvolumes", request, |c, q| async move {
                    admin_service(c).list_subvolumes(q).await
                })
                .await?;
            subvolumes.extend(page.subvolumes);
            if !page.more {
                return Ok(subvolumes);
            }
        }
    }

    /// Returns the subvolume that contains `ino`, if there is one.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn subvolume_of(&self, ino: InodeId) -> Result<Option<v1::SubvolumeInfo>, Error> {
        let request = v1::ListSubvolumesRequest {
            containing: ino.0,
            after: 0,
        };
        let mut page = self
            .call("look up the subvolume", request, |c, q| async move {
                admin_service(c).list_subvolumes(q).await
            })
            .await?;
        Ok(page.subvolumes.pop())
    }

    /// Updates the limits that are set in `request`, and returns the subvolume.
    ///
    /// # Errors
    /// The subvolume does not exist or is being converted, or the deadline expired.
    pub async fn set_quota(
        &self,
        request: v1::SetQuotaRequest,
    ) -> Result<v1::SubvolumeInfo, Error> {
        let response = self
            .call("set the quota", request, |c, q| async move {
                admin_service(c).set_quota(q).await
            })
            .await?;
        required_subvolume(response.subvolume)
    }

    /// Updates the settings that are set in `request`, and returns the subvolume.
    ///
    /// # Errors
    /// Same as [`AdminClient::set_quota`]; also `InvalidArgument` for a value that is out of range.
    pub async fn set_policy(
        &self,
        request: v1::SetPolicyRequest,
    ) -> Result<v1::SubvolumeInfo, Error> {
        let response = self
            .call("set the policy", request, |c, q| async move {
                admin_service(c).set_policy(q).await
            })
            .await?;
        required_subvolume(response.subvolume)
    }

    /// Updates the retention counts that are set in `request`, and returns the subvolume.
    ///
    /// # Errors
    /// Same as [`AdminClient::set_policy`].
    pub async fn set_snapshot_schedule(
        &self,
        request: v1::SetSnapshotScheduleRequest,
    ) -> Result<v1::SubvolumeInfo, Error> {
        let response = self
            .call("set the snapshot schedule", request, |c, q| async move {
                admin_service(c).set_snapshot_schedule(q).await
            })
            .await?;
        required_subvolume(response.subvolume)
    }

    /// Takes a snapshot of a subvolume.
    ///
    /// # Errors
    /// Same as [`AdminClient::set_quota`]; also `AlreadyExists` or `InvalidArgument` for the name.
    pub async fn create_snapshot(
        &self,
        subvolume: SubvolumeId,
        name: &str,
    ) -> Result<v1::SnapshotInfo, Error> {
        let request = v1::CreateSnapshotRequest {
            subvolume: subvolume.0,
            name: name.to_owned(),
            token: rand::rng().random_range(1..=u64::MAX),
        };
        let response = self
            .call("create the snapshot", request, |c, q| async move {
                admin_service(c).create_snapshot(q).await
            })
            .await?;
        response
            .snapshot
            .ok_or(Error::MissingField { field: "snapshot" })
    }

    /// Deletes a snapshot if it exists. Its space is freed in the background.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn delete_snapshot(&self, id: SnapshotId) -> Result<(), Error> {
        let request = v1::DeleteSnapshotRequest { snapshot: id.0 };
        self.call("delete the snapshot", request, |c, q| async move {
            admin_service(c).delete_snapshot(q).await
        })
        .await
        .map(drop)
    }

    /// Lists all snapshots that match `request`, oldest first.
    ///
    /// # Errors
    /// `NotFound` for an unknown subvolume, or the deadline expired.
    pub async fn list_snapshots(
        &self,
        mut request: v1::ListSnapshotsRequest,
    ) -> Result<Vec<v1::SnapshotInfo>, Error> {
        let mut snapshots = Vec::new();
        loop {
            let page = self
                .call("list the snapshots", request.clone(), |c, q| async move {
                    admin_service(c).list_snapshots(q).await
                })
                .await?;
            snapshots.extend(page.snapshots);
            match snapshots.last() {
                Some(last) if page.more => request.after = last.id,
                _ => return Ok(snapshots),
            }
        }
    }

    /// Streams the changes from the snapshot `from` to the later snapshot `to`, or else to the live
    /// tree. `on_changes` receives them in batches, in no particular order.
    ///
    /// # Errors
    /// A snapshot does not exist, the leader failed during the stream, or `on_changes` failed. The
    /// changes received so far are then incomplete.
    pub async fn diff_snapshots<E: From<Error>>(
        &self,
        from: SnapshotId,
        to: Option<SnapshotId>,
        mut on_changes: impl FnMut(Vec<v1::SnapshotChange>) -> Result<(), E>,
    ) -> Result<(), E> {
        let operation = "compare the snapshots";
        let request = v1::DiffSnapshotsRequest {
            from: from.0,
            to: to.map(|id| id.0),
        };
        let mut responses = self
            .call(operation, request, |c, q| async move {
                admin_service(c).diff_snapshots(q).await
            })
            .await?;
        while let Some(response) = next_message(operation, &mut responses).await? {
            on_changes(response.changes)?;
            if response.done {
                return Ok(());
            }
        }
        Err(stream_ended_early(operation).into())
    }

    /// Returns the usage of the tree at `ino`. The leader traverses it, unless it is the root of a
    /// subvolume or of a snapshot. `on_progress` receives the totals so far.
    ///
    /// # Errors
    /// `NotFound`, or the leader failed during the traversal.
    pub async fn disk_usage(
        &self,
        ino: InodeId,
        mut on_progress: impl FnMut(v1::Usage),
    ) -> Result<v1::DiskUsageResponse, Error> {
        let operation = "compute the disk usage";
        let request = v1::DiskUsageRequest { ino: ino.0 };
        let mut responses = self
            .call(operation, request, |c, q| async move {
                admin_service(c).disk_usage(q).await
            })
            .await?;
        while let Some(response) = next_message(operation, &mut responses).await? {
            if response.done {
                return Ok(response);
            }
            on_progress(response.usage.unwrap_or_default());
        }
        Err(stream_ended_early(operation))
    }

    /// Returns repair progress, the repair limits, and up to `failures` recent repair failures.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn repair_status(&self, failures: u32) -> Result<v1::RepairStatusResponse, Error> {
        self.call(
            "get the repair status",
            v1::RepairStatusRequest {
                failures_limit: failures,
            },
            |c, q| async move { admin_service(c).repair_status(q).await },
        )
        .await
    }

    /// Lists one page of under-replicated chunks, those with the fewest live replicas first.
    /// `after` is the last chunk of the previous page.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn repair_queue(
        &self,
        limit: u32,
        after: Option<&v1::QueuedChunk>,
    ) -> Result<v1::RepairQueueResponse, Error> {
        let after = after
            .map(|chunk| (chunk.chunk_id.clone(), chunk.live))
            .unwrap_or_default();
        let request = v1::RepairQueueRequest {
            limit,
            after: after.0,
            after_live: after.1,
            chunk_ids: vec![],
        };
        self.call("list the repair queue", request, |c, q| async move {
            admin_service(c).repair_queue(q).await
        })
        .await
    }

    /// Returns the replication state of `chunks`, whether or not they are queued for repair. Chunks
    /// that are not in the metadata are omitted.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn find_chunks(&self, chunks: &[ChunkId]) -> Result<v1::RepairQueueResponse, Error> {
        let chunk_ids = chunks
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        let request = v1::RepairQueueRequest {
            chunk_ids,
            ..Default::default()
        };
        self.call("look up chunks", request, |c, q| async move {
            admin_service(c).repair_queue(q).await
        })
        .await
    }

    /// Schedules `chunks` (all chunks if empty) for immediate repair, clearing any backoff.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn repair_now(&self, chunks: &[ChunkId]) -> Result<v1::RepairNowResponse, Error> {
        let chunk_ids = chunks
            .iter()
            .map(|id| convert::id_bytes(id.as_bytes()))
            .collect();
        self.call(
            "start an immediate repair",
            v1::RepairNowRequest { chunk_ids },
            |c, q| async move { admin_service(c).repair_now(q).await },
        )
        .await
    }

    /// Updates the repair limits that are set in `request` and returns all limits.
    ///
    /// # Errors
    /// A limit is out of range, or the deadline expired.
    pub async fn set_repair_limits(
        &self,
        request: v1::SetRepairLimitsRequest,
    ) -> Result<v1::RepairLimits, Error> {
        Ok(self
            .call("set the repair limits", request, |c, q| async move {
                admin_service(c).set_repair_limits(q).await
            })
            .await?
            .limits
            .unwrap_or_default())
    }

    /// Sets the replication factor and the write quorum, unless `request` is a dry run.
    ///
    /// # Errors
    /// The cluster cannot hold that many replicas, or the deadline expired.
    pub async fn set_replication(
        &self,
        request: v1::SetReplicationRequest,
    ) -> Result<v1::SetReplicationResponse, Error> {
        self.call("set the replication factor", request, |c, q| async move {
            admin_service(c).set_replication(q).await
        })
        .await
    }

    /// Returns the scrub progress of every storage node.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn scrub_status(&self) -> Result<v1::ScrubStatusResponse, Error> {
        self.call(
            "get the scrub status",
            v1::ScrubStatusRequest {},
            |c, q| async move { admin_service(c).scrub_status(q).await },
        )
        .await
    }

    /// Starts, pauses or resumes the scrub on `nodes` (all storage nodes if empty). Returns the
    /// sequence number of the command.
    ///
    /// # Errors
    /// `NotFound` for an unknown node, or the deadline expired.
    pub async fn control_scrub(&self, action: ScrubAction, nodes: &[u32]) -> Result<u64, Error> {
        let action = convert::disk::scrub_action_to_wire(action).into();
        let request = v1::ControlScrubRequest {
            action,
            node_ids: nodes.to_vec(),
        };
        Ok(self
            .call("send the scrub command", request, |c, q| async move {
                admin_service(c).control_scrub(q).await
            })
            .await?
            .seq)
    }

    /// Changes a storage node's admin state and returns the impact. A dry run changes nothing. A
    /// change that would lose data requires `force`.
    ///
    /// # Errors
    /// The node does not exist, its state does not allow the change, or the deadline expired.
    pub async fn set_admin_state(
        &self,
        request: v1::ChangeNodeRequest,
    ) -> Result<v1::ChangeNodeResponse, Error> {
        self.call("change the storage node", request, |c, q| async move {
            admin_service(c).change_node(q).await
        })
        .await
    }

    /// Starts or stops a rebalance, or only reports how evenly the storage nodes are filled.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn rebalance(
        &self,
        action: v1::RebalanceAction,
    ) -> Result<v1::RebalanceResponse, Error> {
        self.call(
            "send the rebalance request",
            v1::RebalanceRequest {
                action: action.into(),
            },
            |c, q| async move { admin_service(c).rebalance(q).await },
        )
        .await
    }

    /// Returns the clients that have `ino` open.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_open_clients(&self, ino: InodeId) -> Result<v1::FileUsersResponse, Error> {
        self.call(
            &format!("list the users of inode {ino}"),
            v1::FileUsersRequest { ino: ino.0 },
            |c, q| async move { admin_service(c).file_users(q).await },
        )
        .await
    }

    /// Returns the current load by client, directory and storage node, and optionally its history.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn load(&self, request: v1::GetLoadRequest) -> Result<v1::GetLoadResponse, Error> {
        self.call("get the cluster load", request, |c, q| async move {
            admin_service(c).get_load(q).await
        })
        .await
    }

    /// Lists the cluster events that match `request`.
    ///
    /// # Errors
    /// `InvalidArgument` for an unknown event kind, or the deadline expired.
    pub async fn list_events(
        &self,
        request: v1::ListEventsRequest,
    ) -> Result<v1::ListEventsResponse, Error> {
        self.call("list cluster events", request, |c, q| async move {
            admin_service(c).list_events(q).await
        })
        .await
    }

    /// Returns the addresses of all known metadata nodes: those reported by the cluster, followed
    /// by the configured ones.
    #[must_use]
    pub fn meta_addresses(&self) -> Vec<String> {
        self.client
            .leader()
            .addresses()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    /// Adds the metadata node `name` at `address`, replacing the member `replaces` if given.
    /// `on_progress` receives progress updates.
    ///
    /// # Errors
    /// The cluster rejects the change, or the leader failed during the change. The change may still
    /// complete, and calling this method again resumes it.
    pub async fn add_meta_node(
        &self,
        name: &str,
        address: &str,
        replaces: Option<&str>,
        mut on_progress: impl FnMut(&v1::MembershipProgress),
    ) -> Result<(), Error> {
        let operation = format!("add metadata node {name}");
        let request = v1::AddMetaNodeRequest {
            name: name.to_owned(),
            address: address.to_owned(),
            replaces: replaces.unwrap_or_default().to_owned(),
        };

        let deadline = tokio::time::Instant::now() + self.client.options().deadline;
        loop {
            let mut changes = self
                .call(&operation, request.clone(), |c, q| async move {
                    admin_service(c).add_meta_node(q).await
                })
                .await?;
            let error = loop {
                match changes.message().await {
                    Ok(Some(change)) if change.done => return Ok(()),
                    Ok(Some(change)) => on_progress(&change),
                    Ok(None) => return Err(stream_ended_early(&operation)),
                    Err(status) => break RpcError::from(status),
                }
            };
            // `NotLeader` arrives as a stream error, which `call` does not retry. It is expected
            // when the leader itself is replaced, because the leader first transfers leadership.
            let is_retryable = matches!(error.code, ErrorCode::NotLeader | ErrorCode::Unavailable);
            if !is_retryable || tokio::time::Instant::now() >= deadline {
                return Err(Error::Rpc {
                    operation: operation.clone(),
                    source: error,
                });
            }
            self.client.leader().record_stream_error(&error);
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
        }
    }

    /// Removes the metadata node `name` and returns the names of the remaining voters.
    ///
    /// # Errors
    /// The cluster rejects the change, or the deadline expired.
    pub async fn remove_meta_node(&self, name: &str) -> Result<Vec<String>, Error> {
        let request = v1::RemoveMetaNodeRequest {
            name: name.to_owned(),
        };
        Ok(self
            .call(
                &format!("remove metadata node {name}"),
                request,
                |c, q| async move { admin_service(c).remove_meta_node(q).await },
            )
            .await?
            .voters)
    }

    /// Transfers leadership to the metadata node `to`, or to one that the leader chooses. Returns
    /// the new leader's name and how long requests were paused.
    ///
    /// # Errors
    /// The node cannot become leader, or the deadline expired.
    pub async fn transfer_leader(&self, to: Option<&str>) -> Result<(String, Duration), Error> {
        let request = v1::TransferLeaderRequest {
            to: to.unwrap_or_default().to_owned(),
        };
        let response = self
            .call("transfer leadership", request, |c, q| async move {
                admin_service(c).transfer_leader(q).await
            })
            .await?;
        Ok((response.leader, Duration::from_micros(response.pause_us)))
    }

    /// Streams a metadata backup, passing its bytes to `sink` in order.
    ///
    /// # Errors
    /// There is no leader, the stream ended early, or `sink` failed. The bytes received so far are
    /// then not a usable backup.
    pub async fn backup(
        &self,
        mut sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), Error> {
        let operation = "back up the metadata".to_owned();
        let mut parts = self
            .call(&operation, v1::BackupRequest {}, |c, q| async move {
                admin_service(c).backup(q).await
            })
            .await?;
        while let Some(part) = next_message(&operation, &mut parts).await? {
            sink(&part.data).map_err(|error| LocalFileError::BackupSink(Arc::new(error)))?;
        }
        Ok(())
    }

    /// Re-enables garbage collection of orphan chunks, which is suspended after a restore from
    /// backup. With `dry_run`, changes nothing. Returns details of the restore, if there was one.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn finish_backup_restore(
        &self,
        dry_run: bool,
    ) -> Result<Option<v1::RestoreInfo>, Error> {
        let response = self
            .call(
                "finish the restore",
                v1::FinishRestoreRequest { dry_run },
                |c, q| async move { admin_service(c).finish_restore(q).await },
            )
            .await?;
        Ok(response.restored.filter(|_| response.was_restored))
    }

    /// Records a join token that grants `role` and `scope` for `ttl`, rounded down to seconds. Only
    /// the hash of `secret` is sent.
    ///
    /// # Errors
    /// `InvalidArgument` if a role other than client is restricted, or the deadline expired.
    pub async fn create_token(
        &self,
        secret: &TokenSecret,
        role: Role,
        scope: &AccessScope,
        ttl: Duration,
    ) -> Result<v1::CreateTokenResponse, Error> {
        let request = v1::CreateTokenRequest {
            secret_sha256: secret.sha256().to_vec().into(),
            role: convert::security::role_to_wire(role),
            scope: Some(scope.into()),
            ttl_s: ttl.as_secs(),
        };
        self.call("create a token", request, |c, q| async move {
            security_service(c).create_token(q).await
        })
        .await
    }

    /// Lists the join tokens.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_tokens(&self) -> Result<v1::ListTokensResponse, Error> {
        self.call(
            "list the tokens",
            v1::ListTokensRequest {},
            |c, q| async move { security_service(c).list_tokens(q).await },
        )
        .await
    }

    /// Revokes the join token that has this [`v1::TokenRecord::secret_sha256`].
    ///
    /// # Errors
    /// `NotFound` for an unknown token, or the deadline expired.
    pub async fn revoke_token(&self, secret_sha256: bytes::Bytes) -> Result<(), Error> {
        let request = v1::RevokeTokenRequest { secret_sha256 };
        self.call("revoke the token", request, |c, q| async move {
            security_service(c).revoke_token(q).await
        })
        .await
        .map(drop)
    }

    /// Lists the credentials that the cluster has issued or seen.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_credentials(&self) -> Result<v1::ListCredentialsResponse, Error> {
        self.call(
            "list the credentials",
            v1::ListCredentialsRequest {},
            |c, q| async move { security_service(c).list_credentials(q).await },
        )
        .await
    }

    /// Revokes a credential and ends its sessions.
    ///
    /// # Errors
    /// `NotFound` for an unknown credential, or the deadline expired.
    pub async fn revoke_credential(&self, id: CredentialId) -> Result<(), Error> {
        let request = v1::RevokeCredentialRequest {
            id: convert::id_bytes(id.as_bytes()),
        };
        self.call("revoke the credential", request, |c, q| async move {
            security_service(c).revoke_credential(q).await
        })
        .await
        .map(drop)
    }

    /// Lists the trusted certificate authorities, oldest first.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_authorities(&self) -> Result<Vec<v1::AuthorityStatus>, Error> {
        let request = v1::ListAuthoritiesRequest {};
        self.call("list the authorities", request, |c, q| async move {
            security_service(c).list_authorities(q).await
        })
        .await
        .map(|response| response.authorities)
    }

    /// Starts the rotation to `authority`, which must include its private key.
    ///
    /// # Errors
    /// The authority is unusable, another rotation is in progress, or the deadline expired.
    pub async fn add_authority(&self, authority: v1::CertificateAuthority) -> Result<(), Error> {
        let request = v1::AddAuthorityRequest {
            authority: Some(authority),
        };
        self.call("add the authority", request, |c, q| async move {
            security_service(c).add_authority(q).await
        })
        .await
        .map(drop)
    }

    /// Ends a rotation, so that only the newest authority is trusted.
    ///
    /// # Errors
    /// A credential still needs the old authority, or the deadline expired.
    pub async fn retire_authorities(
        &self,
        request: v1::RetireAuthoritiesRequest,
    ) -> Result<(), Error> {
        self.call("retire the old authority", request, |c, q| async move {
            security_service(c).retire_authorities(q).await
        })
        .await
        .map(drop)
    }

    /// Lists the client sessions.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_clients(&self) -> Result<v1::ListClientsResponse, Error> {
        self.call(
            "list the clients",
            v1::ListClientsRequest {},
            |c, q| async move { security_service(c).list_clients(q).await },
        )
        .await
    }

    /// Ends a session. Its client can open a new one.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn evict_client(&self, session: SessionId) -> Result<(), Error> {
        let request = v1::EvictClientRequest {
            session_id: session.0,
        };
        self.call("evict the client", request, |c, q| async move {
            security_service(c).evict_client(q).await
        })
        .await
        .map(drop)
    }

    /// Returns the status of the storage node at `address`. The request is sent directly to that
    /// node and is not retried.
    ///
    /// # Errors
    /// The node is unreachable or the RPC timed out.
    pub async fn node_status(&self, address: &str) -> Result<v1::NodeStatusResponse, Error> {
        self.call_once(
            "storage node",
            Dialer::to_storage,
            address,
            |c| async move {
                StorageServiceClient::new(c)
                    .node_status(v1::NodeStatusRequest {})
                    .await
            },
        )
        .await
    }

    async fn call_once<R, Fut>(
        &self,
        role: &str,
        dialer: fn(&Credentials) -> Dialer,
        address: &str,
        rpc: impl FnOnce(Channel) -> Fut,
    ) -> Result<R, Error>
    where
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let options = self.client.options();
        let channel = transport::connect(
            address,
            &dialer(&options.credentials),
            options.connect_timeout,
        )?;
        let response = with_timeout(options.rpc_timeout, rpc(channel)).await;
        response.map_err(|error| Error::Rpc {
            operation: format!("query {role} {address}"),
            source: error,
        })
    }
}

/// Returns the next message of a streamed response, or `None` at its end.
async fn next_message<T>(operation: &str, stream: &mut Streaming<T>) -> Result<Option<T>, Error> {
    let source = match tokio::time::timeout(STREAM_STALL_TIMEOUT, stream.message()).await {
        Ok(Ok(message)) => return Ok(message),
        Ok(Err(status)) => RpcError::from(status),
        Err(_) => RpcError::new(ErrorCode::TimedOut, "the response stream stalled"),
    };
    Err(Error::Rpc {
        operation: operation.to_owned(),
        source,
    })
}

fn stream_ended_early(operation: &str) -> Error {
    Error::Rpc {
        operation: operation.to_owned(),
        source: RpcError::new(ErrorCode::Indeterminate, "the response stream ended early"),
    }
}

fn required_subvolume(wire: Option<v1::SubvolumeInfo>) -> Result<v1::SubvolumeInfo, Error> {
    wire.ok_or(Error::MissingField { field: "subvolume" })
}
