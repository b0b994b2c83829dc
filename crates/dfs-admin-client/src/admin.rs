//! Administrative API: cluster status, membership, repair, scrub, trash, subvolumes, snapshots,
//! backups and credentials.

use std::{collections::HashMap, sync::Arc, time::Duration};

use dfs_client::{Client, Credentials, Error, LocalFileError};
use dfs_proto::{
    StreamingRequest, UnaryRequest, codec, convert, rpc_table::RpcMethod, status::RpcError, v1,
};
use dfs_rpc::{
    join::TokenSecret,
    security::{AccessKeyId, Dialer, PrivateKey},
    transport, unary, with_timeout,
};
use dfs_types::{
    ChunkId, ChunkRef, CredentialId, ErrorCode, InodeId, SnapshotId, SubvolumeId,
    credential::{AccessScope, Credential, Role},
    erasure::Stripe,
};
use rand::RngExt as _;
use tonic::{Request, Streaming};

/// An S3 access key, without its secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessKey {
    /// The credential with which S3 gateways serve the requests that are signed with this key.
    pub credential: Credential,
    /// When it was created, in nanoseconds since the Unix epoch.
    pub created_ns: i64,
}

impl AccessKey {
    fn from_wire(wire: v1::AccessKeyStatus) -> Result<Self, Error> {
        let credential = wire.credential.ok_or(Error::MissingField {
            field: "credential",
        })?;
        Ok(Self {
            credential: credential.try_into()?,
            created_ns: wire.created_ns,
        })
    }

    /// Returns the value of `AWS_ACCESS_KEY_ID`.
    #[must_use]
    pub fn id(&self) -> AccessKeyId {
        AccessKeyId(self.credential.id)
    }
}

/// Delay before a membership change is retried while there is no leader.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(100);
/// A streamed response fails if it stalls for this long.
const STREAM_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of chunks per `GetChunkLocations` RPC.
const LOCATE_BATCH_MAX: usize = 1024;

/// The metadata of a chunk.
#[derive(Clone, Debug)]
pub struct LocatedChunk {
    /// The chunk, with its recorded replicas.
    pub chunk: ChunkRef,
    /// Its stripe; `None` if it is replicated.
    pub stripe: Option<Arc<Stripe>>,
}

/// The administrative API of a cluster.
///
/// Requests go to the leader and are retried until the client's deadline, unless a method says
/// otherwise. The methods open no session, so the caller must open one for a request that names a
/// session, such as the claim of a mirror. [`AdminClient::send`] sends any unary request; the other
/// methods add typed ids, pagination or streaming.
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

    /// Returns the metadata of the chunks `ids`, omitting chunks that do not exist.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn locate_chunks(
        &self,
        ids: &[ChunkId],
    ) -> Result<HashMap<ChunkId, LocatedChunk>, Error> {
        let mut chunks = HashMap::new();
        for batch in ids.chunks(LOCATE_BATCH_MAX) {
            let ids = batch.iter().map(|id| convert::id_bytes(id.as_bytes()));
            let request = v1::GetChunkLocationsRequest {
                chunk_ids: ids.collect(),
                ..v1::GetChunkLocationsRequest::default()
            };
            let response = self.send(request).await?;
            let mut stripes = HashMap::new();
            for stripe in response.stripes {
                let stripe = Arc::new(Stripe::try_from(stripe)?);
                let members = stripe.members.iter();
                stripes.extend(members.map(|member| (member.id, Arc::clone(&stripe))));
            }
            for chunk in response.chunks {
                let chunk = ChunkRef::try_from(chunk)?;
                let stripe = stripes.get(&chunk.id).cloned();
                chunks.insert(chunk.id, LocatedChunk { chunk, stripe });
            }
        }
        Ok(chunks)
    }

    /// Sends `request` to the leader, retrying until the client's deadline.
    ///
    /// # Errors
    /// The leader rejected the request, or the deadline expired.
    pub async fn send<Q: UnaryRequest>(&self, request: Q) -> Result<Q::Response, Error> {
        let deadline = tokio::time::Instant::now() + self.client.options().deadline;
        let response = self.client.leader().send(deadline, &request).await;
        response.map_err(|source| Error::Leader {
            operation: operation(Q::PATH).to_owned(),
            source,
        })
    }

    /// Like [`Self::send`], for a streamed response. Errors within the stream are not retried.
    async fn open_stream<Q: StreamingRequest + Clone + 'static>(
        &self,
        request: Q,
    ) -> Result<Streaming<Q::Response>, Error> {
        let deadline = tokio::time::Instant::now() + self.client.options().deadline;
        let attempt = |channel| unary::open_stream(channel, request.clone());
        let response = self.client.leader().call(deadline, attempt).await;
        response.map_err(|source| Error::Leader {
            operation: operation(Q::PATH).to_owned(),
            source,
        })
    }

    /// Returns the status of the cluster as reported by the leader.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn cluster_status(&self) -> Result<v1::ClusterStatusResponse, Error> {
        self.send(v1::ClusterStatusRequest {}).await
    }

    /// Returns the status of the metadata node at `address`. The request is sent directly to that
    /// node and is not retried.
    ///
    /// # Errors
    /// The node is unreachable or the RPC timed out.
    pub async fn meta_status(&self, address: &str) -> Result<v1::MetaStatusResponse, Error> {
        self.send_once(
            "metadata node",
            Dialer::to_meta,
            address,
            v1::MetaStatusRequest {},
        )
        .await
    }

    /// Permanently deletes the trash entries that match `filter`. With `dry_run`, only counts them.
    /// Returns the totals of all pages.
    ///
    /// # Errors
    /// The deadline expired. The entries of earlier pages stay deleted.
    pub async fn empty_trash(
        &self,
        filter: v1::TrashFilter,
        dry_run: bool,
    ) -> Result<v1::EmptyTrashResponse, Error> {
        let mut totals = v1::EmptyTrashResponse::default();
        let mut request = v1::EmptyTrashRequest {
            filter: Some(filter),
            after: None,
            dry_run,
        };
        loop {
            let page = self.send(request.clone()).await?;
            totals.files += page.files;
            totals.bytes = totals.bytes.saturating_add(page.bytes);
            totals.trees += page.trees;
            request.after = page.next;
            if request.after.is_none() {
                return Ok(totals);
            }
        }
    }

    /// Makes the directory `root` a subvolume, unless it is one already. The existing inodes of a
    /// large tree are assigned to the subvolume in the background. This *conversion* continues
    /// until [`v1::SubvolumeInfo::converting`] is false.
    ///
    /// # Errors
    /// `NotPermitted` at a limit on subvolumes or while a subvolume directly above or below is
    /// being converted, `AlreadyExists` if the directory has an entry named `.snapshot`, or the
    /// deadline expired.
    pub async fn create_subvolume(&self, root: InodeId) -> Result<v1::SubvolumeInfo, Error> {
        let request = v1::CreateSubvolumeRequest { root: root.0 };
        required_subvolume(self.send(request).await?.subvolume)
    }

    /// Turns a subvolume into an ordinary directory, and discards its quota, policy and schedule.
    ///
    /// # Errors
    /// `NotPermitted` if it has snapshots, or the deadline expired.
    pub async fn remove_subvolume(&self, id: SubvolumeId) -> Result<(), Error> {
        let request = v1::RemoveSubvolumeRequest { subvolume: id.0 };
        self.send(request).await.map(drop)
    }

    /// Lists all subvolumes, by ascending id.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_subvolumes(&self) -> Result<Vec<v1::SubvolumeInfo>, Error> {
        self.list_matching(v1::ListSubvolumesRequest::default())
            .await
    }

    /// Lists the subvolumes that are the source of a mirror or a backup, or the target of a mirror,
    /// sorted by id.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_mirrors(&self) -> Result<Vec<v1::SubvolumeInfo>, Error> {
        let request = v1::ListSubvolumesRequest {
            only_mirrors: true,
            ..v1::ListSubvolumesRequest::default()
        };
        self.list_matching(request).await
    }

    /// Changes the backup of a subvolume to `repository` or, if `repository` is empty, the mirror
    /// from or to the subvolume. Returns whether a promotion, which makes a mirror's target
    /// writable, is still in progress.
    ///
    /// # Errors
    /// The change does not apply to the subvolume, or the deadline expired.
    pub async fn change_mirror(
        &self,
        subvolume: SubvolumeId,
        repository: &str,
        change: v1::change_mirror_request::Change,
    ) -> Result<bool, Error> {
        let request = v1::ChangeMirrorRequest {
            subvolume: subvolume.0,
            repository: repository.to_owned(),
            change: Some(change),
        };
        Ok(self.send(request).await?.is_busy)
    }

    async fn list_matching(
        &self,
        filter: v1::ListSubvolumesRequest,
    ) -> Result<Vec<v1::SubvolumeInfo>, Error> {
        let mut subvolumes: Vec<v1::SubvolumeInfo> = Vec::new();
        loop {
            let request = v1::ListSubvolumesRequest {
                after: subvolumes.last().map_or(0, |last| last.id),
                ..filter
            };
            let page = self.send(request).await?;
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
            ..v1::ListSubvolumesRequest::default()
        };
        let mut page = self.send(request).await?;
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
        required_subvolume(self.send(request).await?.subvolume)
    }

    /// Updates the settings that are set in `request`, and returns the subvolume.
    ///
    /// # Errors
    /// Same as [`AdminClient::set_quota`]; also `InvalidArgument` for a value that is out of range.
    pub async fn set_policy(
        &self,
        request: v1::SetPolicyRequest,
    ) -> Result<v1::SubvolumeInfo, Error> {
        required_subvolume(self.send(request).await?.subvolume)
    }

    /// Has the leader check a policy, and count what it would do to the existing files. Changes
    /// nothing.
    ///
    /// # Errors
    /// `NotPermitted` if a storage class cannot hold what the policy assigns to it, `NotFound`, or
    /// the leader failed during the traversal.
    pub async fn preview_policy(
        &self,
        request: v1::PreviewPolicyRequest,
    ) -> Result<v1::PreviewPolicyResponse, Error> {
        let operation = operation(v1::PreviewPolicyRequest::PATH);
        let mut responses = self.open_stream(request).await?;
        while let Some(response) = next_message(operation, &mut responses).await? {
            if response.done {
                return Ok(response);
            }
        }
        Err(stream_ended_early(operation))
    }

    /// Updates the retention counts that are set in `request`, and returns the subvolume.
    ///
    /// # Errors
    /// Same as [`AdminClient::set_policy`].
    pub async fn set_snapshot_schedule(
        &self,
        request: v1::SetSnapshotScheduleRequest,
    ) -> Result<v1::SubvolumeInfo, Error> {
        required_subvolume(self.send(request).await?.subvolume)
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
        let response = self.send(request).await?;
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
        self.send(request).await.map(drop)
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
            let page = self.send(request.clone()).await?;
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
        let operation = operation(v1::DiffSnapshotsRequest::PATH);
        let request = v1::DiffSnapshotsRequest {
            from: from.0,
            to: to.map(|id| id.0),
        };
        let mut responses = self.open_stream(request).await?;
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
        on_progress: impl FnMut(v1::Usage),
    ) -> Result<v1::DiskUsageResponse, Error> {
        let request = v1::DiskUsageRequest {
            ino: ino.0,
            traverse: false,
        };
        self.stream_usage(request, on_progress).await
    }

    /// Like [`Self::disk_usage`], but always traverses the tree. Unlike the usage that is recorded
    /// for a subvolume, the result does not include removed trees that are still in the trash.
    ///
    /// # Errors
    /// As [`Self::disk_usage`].
    pub async fn reachable_usage(&self, ino: InodeId) -> Result<v1::DiskUsageResponse, Error> {
        let request = v1::DiskUsageRequest {
            ino: ino.0,
            traverse: true,
        };
        self.stream_usage(request, |_| {}).await
    }

    async fn stream_usage(
        &self,
        request: v1::DiskUsageRequest,
        mut on_progress: impl FnMut(v1::Usage),
    ) -> Result<v1::DiskUsageResponse, Error> {
        let operation = operation(v1::DiskUsageRequest::PATH);
        let mut responses = self.open_stream(request).await?;
        while let Some(response) = next_message(operation, &mut responses).await? {
            if response.done {
                return Ok(response);
            }
            on_progress(response.usage.unwrap_or_default());
        }
        Err(stream_ended_early(operation))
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
        let operation = operation(v1::AddMetaNodeRequest::PATH);
        let request = v1::AddMetaNodeRequest {
            name: name.to_owned(),
            address: address.to_owned(),
            replaces: replaces.unwrap_or_default().to_owned(),
        };

        let deadline = tokio::time::Instant::now() + self.client.options().deadline;
        loop {
            let mut changes = self.open_stream(request.clone()).await?;
            let error = loop {
                match changes.message().await {
                    Ok(Some(change)) if change.done => return Ok(()),
                    Ok(Some(change)) => on_progress(&change),
                    Ok(None) => return Err(stream_ended_early(operation)),
                    Err(status) => break RpcError::from(status),
                }
            };
            // `NotLeader` arrives as a stream error, which `open_stream` does not retry. It is
            // expected when the leader itself is replaced, because it first transfers leadership.
            let is_retryable = matches!(error.code, ErrorCode::NotLeader | ErrorCode::Unavailable);
            if !is_retryable || tokio::time::Instant::now() >= deadline {
                return Err(Error::Rpc {
                    operation: operation.to_owned(),
                    source: error,
                });
            }
            self.client.leader().record_stream_error(&error);
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
        }
    }

    /// Streams a metadata backup, passing its bytes to `sink` in order. The cluster keeps the
    /// chunks that the backup references for `hold_s` seconds. Send a [`v1::FinishBackupRequest`]
    /// once the backup is stored.
    ///
    /// # Errors
    /// There is no leader, the stream ended early, or `sink` failed. The bytes received so far are
    /// then not a usable backup.
    pub async fn backup(
        &self,
        hold_s: u32,
        mut sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), Error> {
        let operation = operation(v1::BackupRequest::PATH);
        let mut parts = self.open_stream(v1::BackupRequest { hold_s }).await?;
        while let Some(part) = next_message(operation, &mut parts).await? {
            sink(&part.data).map_err(|error| LocalFileError::BackupSink(Arc::new(error)))?;
        }
        Ok(())
    }

    /// Records a join token, which a host can exchange for a credential with `role` and the access
    /// restrictions `scope`. The token is valid for `ttl`, rounded down to seconds. Only the hash
    /// of `secret` is sent.
    ///
    /// # Errors
    /// `InvalidArgument` if `scope` has restrictions and `role` is neither client nor mirror, or
    /// the deadline expired.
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
        self.send(request).await
    }

    /// Records `key` as an S3 access key, unless it is one already.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid name, or the deadline expired.
    pub async fn create_access_key(
        &self,
        key: &PrivateKey,
        name: &str,
        scope: &AccessScope,
    ) -> Result<AccessKey, Error> {
        let request = v1::CreateAccessKeyRequest {
            private_key: key.der().clone(),
            name: name.to_owned(),
            scope: Some(scope.into()),
        };
        AccessKey::from_wire(self.send(request).await?.key.unwrap_or_default())
    }

    /// Returns the access keys that are not revoked, oldest first.
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_access_keys(&self) -> Result<Vec<AccessKey>, Error> {
        let keys = self.send(v1::ListAccessKeysRequest {}).await?.keys;
        keys.into_iter().map(AccessKey::from_wire).collect()
    }

    /// Returns the secret of an access key, and credentials to act with it. Needs the role s3.
    ///
    /// # Errors
    /// `NotFound` if the key is unknown or revoked, or the deadline expired.
    pub async fn open_access_key(&self, id: AccessKeyId) -> Result<(String, Credentials), Error> {
        let id = convert::id_bytes(id.0.as_bytes());
        let response = self.send(v1::GetAccessKeyRequest { id }).await?;
        let key = PrivateKey::from_der(response.private_key)
            .map_err(|error| Error::InvalidResponse(error.into()))?;
        let credentials = key
            .credentials(response.certified.unwrap_or_default())
            .map_err(|error| Error::Credentials(error.into()))?;
        Ok((key.secret_access_key(), credentials))
    }

    /// Returns a certificate (DER) for an HTTPS server with `key` and `names`, and its lifetime.
    /// Needs the role s3 or admin.
    ///
    /// # Errors
    /// `InvalidArgument` for an invalid name, or the deadline expired.
    pub async fn certify_host(
        &self,
        key: &PrivateKey,
        names: &[String],
    ) -> Result<(Vec<u8>, Duration), Error> {
        let request = v1::CertifyHostRequest {
            public_key: key.public_key().clone(),
            names: names.to_vec(),
        };
        let response = self.send(request).await?;
        Ok((
            response.certificate.into(),
            Duration::from_secs(response.lifetime_s),
        ))
    }

    /// Revokes the join token that has this [`v1::TokenRecord::secret_sha256`].
    ///
    /// # Errors
    /// `NotFound` for an unknown token, or the deadline expired.
    pub async fn revoke_token(&self, secret_sha256: bytes::Bytes) -> Result<(), Error> {
        let request = v1::RevokeTokenRequest { secret_sha256 };
        self.send(request).await.map(drop)
    }

    /// Revokes a credential and ends its sessions.
    ///
    /// # Errors
    /// `NotFound` for an unknown credential, or the deadline expired.
    pub async fn revoke_credential(&self, id: CredentialId) -> Result<(), Error> {
        let request = v1::RevokeCredentialRequest {
            id: convert::id_bytes(id.as_bytes()),
        };
        self.send(request).await.map(drop)
    }

    /// Returns the status of the storage node at `address`. The request is sent directly to that
    /// node and is not retried.
    ///
    /// # Errors
    /// The node is unreachable or the RPC timed out.
    pub async fn node_status(&self, address: &str) -> Result<v1::NodeStatusResponse, Error> {
        self.send_once(
            "storage node",
            Dialer::to_storage,
            address,
            v1::NodeStatusRequest {},
        )
        .await
    }

    async fn send_once<Q: UnaryRequest>(
        &self,
        role: &str,
        dialer: fn(&Credentials) -> Dialer,
        address: &str,
        request: Q,
    ) -> Result<Q::Response, Error> {
        let options = self.client.options();
        let channel = transport::connect(
            address,
            &dialer(&options.credentials),
            options.connect_timeout,
        )?;
        let attempt = unary::send(
            channel,
            Q::PATH,
            Request::new(request.encode_to_vec().into()),
        );
        let response = with_timeout(options.rpc_timeout, attempt).await;
        response
            .and_then(codec::decode)
            .map_err(|error| Error::Rpc {
                operation: format!("query {role} {address}"),
                source: error,
            })
    }
}

/// Returns the verb phrase that describes the RPC `path` in an error message.
fn operation(path: &'static str) -> &'static str {
    RpcMethod::find(path).map_or(path, |method| method.operation)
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
