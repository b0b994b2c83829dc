//! Runs a mirror from the source's side: one transfer with [`sync`], or a comparison with [`verify`].

mod verification;

use std::num::NonZeroU64;

use dfs_client::{Client, Credentials, Options};
use dfs_proto::v1;
use dfs_types::{ErrorCode, InodeId, SubvolumeId};

pub use self::verification::{Mismatch, VerifyStats, verify};
use crate::{
    StreamStats, SyncMode, TransferError,
    error::failure,
    source::{ClaimedSource, Destination},
    target::TargetSite,
};

/// Connects to the target of a mirror, with the timeouts of `source`. Renews the credentials if that is
/// due.
///
/// # Errors
/// The target is unreachable, or rejects the credentials.
pub async fn connect(source: &Client, credentials: Credentials) -> Result<Client, TransferError> {
    let options = Options {
        meta: credentials.meta_addresses(),
        credentials,
        local_host: None,
        short_circuit: false,
        disk_cache: None,
        ..source.options().clone()
    };
    let connected = async {
        let target = Client::connect_lazy(options).await?;
        target
            .refresh_credentials(target.options().deadline)
            .await?;
        Ok(target)
    };
    connected.await.map_err(TransferError::Target)
}

/// Brings the target of the mirror from the subvolume `root` up to date, and records the outcome.
/// Returns `None` if another process is running the mirror. `progress` receives cumulative statistics.
///
/// If the future is dropped, the claim on the mirror lasts until the session of `client` ends.
///
/// # Errors
/// A cluster is unreachable, the target refuses the data, or an administrator has changed the mirror.
/// The target then still shows its last complete snapshot.
pub async fn sync(
    client: &Client,
    root: InodeId,
    mode: SyncMode,
    progress: impl FnMut(StreamStats),
) -> Result<Option<StreamStats>, TransferError> {
    with_claim(client, root, async |source, target| {
        // The cluster would refuse a new snapshot, but the one in transit may have the mistake too.
        if source.status().await?.is_safe_mode {
            let reason = "the cluster is in safe mode; run `dfsctl safe-mode leave` first";
            return Err(failure(ErrorCode::ReadOnly, reason).into());
        }
        source.send(target, mode, progress).await
    })
    .await
}

/// Claims a mirror, connects to its target, runs `work`, and records the outcome. Returns `None` if
/// another process has the claim.
async fn with_claim<T>(
    client: &Client,
    root: InodeId,
    work: impl AsyncFnOnce(&ClaimedSource<'_>, &TargetSite<'_>) -> Result<T, TransferError>,
) -> Result<Option<T>, TransferError> {
    let Some(source) = ClaimedSource::claim(client, root, "").await? else {
        return Ok(None);
    };
    let mut renewed = None;
    let result = async {
        let original = source.credentials().await?;
        let credentials = Credentials::import(&original)
            .map_err(|error| failure(ErrorCode::Internal, error.to_string()))?;
        let target = connect(client, credentials.clone()).await?;
        let result = work(&source, &TargetSite::new(&target, SubvolumeId::NONE)).await;
        target.close().await;
        renewed = Some(credentials.export()).filter(|text| *text != original);
        result
    }
    .await;
    source.release(result, renewed, None).await.map(Some)
}

impl Destination for TargetSite<'_> {
    async fn has(&self, token: u64) -> Result<bool, TransferError> {
        Ok(self.state().await?.published_token == token)
    }

    async fn receive(
        &self,
        source: &ClaimedSource<'_>,
        snapshot: &v1::SnapshotInfo,
        on_page: &mut dyn FnMut(StreamStats),
    ) -> Result<(), TransferError> {
        let record = source.record().await?;
        let tokens = self.state().await?.tokens;
        let base = source
            .newest_snapshot(|token| tokens.contains(&token))
            .await?;
        if base.as_ref().is_some_and(|base| base.id > snapshot.id) {
            let reason = "another process has taken over, and has sent a newer snapshot";
            return Err(failure(ErrorCode::PreconditionFailed, reason).into());
        }
        let incoming = v1::IncomingSnapshot {
            token: snapshot.token,
            name: snapshot.name.clone(),
            taken_ns: snapshot.created_ns,
            interval_s: record.progress.unwrap_or_default().interval_s,
        };
        let reader = source.reader(base.as_ref(), snapshot);
        let base_token = base.map_or(0, |base| base.token);
        self.receive_stream(
            &reader,
            base_token,
            incoming,
            NonZeroU64::new(record.rate_limit),
            on_page,
        )
        .await
    }
}
