//! Runs a mirror from the source's side: one transfer with [`sync`], or a comparison with
//! [`verify`].
//!
//! A mirror keeps a read-only copy (the *target*) of a subvolume (the *source*) in another cluster,
//! by sending the differences between snapshots. A snapshot has the same random *token* on both
//! sides. Promoting the target makes it writable. A process *claims* the mirror's record in the
//! source cluster while it works, so that only one process runs the mirror at a time.

mod verification;

use std::{num::NonZeroU64, time::Duration};

use dfs_admin_client::AdminClient;
use dfs_client::{Client, Credentials, Options};
use dfs_proto::v1;
use dfs_types::{ErrorCode, InodeId, SubvolumeId, units::format_utc};
use tokio::time::timeout;

pub use self::verification::{Mismatch, VerifyStats, verify};
use crate::{
    StreamStats, SyncMode, TransferError,
    error::failure,
    gaps::GapScope,
    snapshot_tree::SnapshotTree,
    source::{ClaimedSource, Destination, NAMED_FILES_MAX, summarize},
    target::TargetSite,
};

/// The time for which [`has_active_target`] waits for the other cluster, which may be gone for
/// good.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to the target of a mirror, with the timeouts of `source`. Renews the credentials if
/// that is due.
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

/// Returns whether the remote side of the mirror from `subvolume` confirms that it is still a
/// target. The result is `false` if the remote side was promoted, in which case it rejects the
/// credentials, or if it does not respond within 10 s.
///
/// # Errors
/// This cluster fails, or `subvolume` is not the source of a mirror.
pub async fn has_active_target(
    client: &Client,
    subvolume: SubvolumeId,
) -> Result<bool, TransferError> {
    let request = v1::GetMirrorCredentialsRequest {
        subvolume: subvolume.0,
        repository: String::new(),
    };
    let response = AdminClient::new(client).send(request).await?;
    let text = response.credentials.unwrap_or_default().text;
    let import = || {
        Credentials::import(&text).map_err(|error| failure(ErrorCode::Internal, error.to_string()))
    };
    let credentials = import()?;
    // Connecting may renew `credentials`, but this function does not store the result. Declaring
    // the stored copy as a dependent keeps the target from retiring the certificate authority that
    // signed the stored copy.
    let stored = import()?;
    credentials.add_dependent(&stored);
    let probe = async {
        let target = connect(client, credentials).await?;
        let request = v1::GetMirrorTargetRequest::default();
        let state = AdminClient::new(&target).send(request).await;
        target.close().await;
        state.map_err(TransferError::Target)
    };
    match timeout(PROBE_TIMEOUT, Box::pin(probe)).await {
        Ok(Ok(state)) => Ok(state.target.is_some_and(|target| !target.is_promoting)),
        Ok(Err(error)) => {
            tracing::debug!(%error, "the other side does not confirm that it is a target");
            Ok(false)
        }
        Err(_) => {
            tracing::debug!("the other side of the mirror does not respond");
            Ok(false)
        }
    }
}

/// Returns why `local`, which is itself the target of a mirror, must not be mirrored onward to
/// `remote`, or `None` if it may be. Two directories that are each other's targets would always
/// look up to date, although neither site accepts writes.
#[must_use]
pub fn find_circularity(
    local: &v1::GetMirrorTargetResponse,
    remote: &v1::GetMirrorTargetResponse,
) -> Option<&'static str> {
    let has_received =
        |target: &v1::MirrorTarget| target.progress.unwrap_or_default().complete_ns != 0;
    if !has_received(local.target.as_ref()?) {
        return Some("it is a target that has received nothing yet");
    }
    // If `remote` has the snapshot that `local` shows, but has never received a snapshot, then
    // `remote` is the directory that sent it to `local`.
    let is_former_source = !remote.target.as_ref().is_some_and(has_received)
        && remote.tokens.contains(&local.published_token);
    is_former_source.then_some(
        "it is still the target of the other directory, so neither site would be writable",
    )
}

/// Fails if [`find_circularity`] objects to the transfer. `dfsctl mirror create` makes the same
/// check, but that command of an older release does not, and the source may have become a target
/// since the mirror was created.
async fn ensure_not_circular(
    source: &ClaimedSource<'_>,
    target: &TargetSite<'_>,
) -> Result<(), TransferError> {
    if source.status().await?.target.is_none() {
        return Ok(());
    }
    let request = v1::GetMirrorTargetRequest {
        subvolume: source.subvolume().id,
    };
    let local = AdminClient::new(source.client()).send(request).await?;
    let Some(reason) = find_circularity(&local, &target.state().await?) else {
        return Ok(());
    };
    let reason = format!(
        "the source is read-only: {reason}; run `dfsctl mirror sync` on its own source, or `dfsctl mirror promote` \
         on the site that is to be writable"
    );
    Err(failure(ErrorCode::NotPermitted, reason).into())
}

/// Brings the target of the mirror from the subvolume `root` up to date, and records the outcome.
/// Returns `None` if another process is running the mirror. `progress` receives cumulative
/// statistics.
///
/// Data that the source cluster has lost is skipped, and the mirror's record names the affected
/// files. Each later transfer tries to send that data again, although a scheduled run tries only
/// the limited number of files whose paths the target reports. Data that the target has lost is
/// sent again.
///
/// If the future is dropped, the claim on the mirror lasts until the session of `client` ends.
///
/// # Errors
/// A cluster is unreachable, the target refuses the data, or an administrator has changed the
/// mirror. The target then still shows its last complete snapshot.
pub async fn sync(
    client: &Client,
    root: InodeId,
    mode: SyncMode,
    progress: impl FnMut(StreamStats),
) -> Result<Option<StreamStats>, TransferError> {
    with_claim(client, root, async |source, target| {
        // Safe mode may have been turned on to contain a mistake, such as a wrong deletion. The
        // cluster would refuse a new snapshot for the mirror, but a partly sent snapshot may
        // contain the mistake too, and must not reach the target.
        if source.status().await?.is_safe_mode {
            let reason = "the cluster is in safe mode; run `dfsctl safe-mode leave` first";
            return Err(failure(ErrorCode::ReadOnly, reason).into());
        }
        Box::pin(ensure_not_circular(source, target)).await?;
        let target = target.with_gap_scope(match mode {
            SyncMode::Scheduled => GapScope::Named,
            SyncMode::Current | SyncMode::Restart => GapScope::All,
        });
        source.send(&target, mode, progress).await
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
    let mut condition = None;
    let result = async {
        let original = source.credentials().await?;
        let import = || {
            Credentials::import(&original)
                .map_err(|error| failure(ErrorCode::Internal, error.to_string()))
        };
        let credentials = import()?;
        // Renewed credentials are stored only when the run ends. If the target retired its old
        // certificate authority before that, a crash would leave the source without credentials
        // that the target accepts. Declaring the stored copy as a dependent prevents the
        // retirement.
        let stored = import()?;
        credentials.add_dependent(&stored);
        let target = connect(client, credentials.clone()).await?;
        let site = TargetSite::new(&target, SubvolumeId::NONE);
        let result = async {
            let value = work(&source, &site).await?;
            condition = Some(condition_of(&source, &site.state().await?));
            Ok(value)
        }
        .await;
        target.close().await;
        renewed = Some(credentials.export()).filter(|text| *text != original);
        result
    }
    .await;
    source.release(result, renewed, condition).await.map(Some)
}

/// Names the files that the target has only in part.
fn condition_of(
    source: &ClaimedSource<'_>,
    target: &v1::GetMirrorTargetResponse,
) -> v1::BackupCondition {
    let top = source.subvolume().path.strip_suffix(b"/");
    let top = top.unwrap_or(&source.subvolume().path).escape_ascii();
    let named = target.incomplete_paths.iter().take(NAMED_FILES_MAX);
    let named = named.map(|path| {
        format!(
            "{top}/{}: the source has lost data of it",
            path.escape_ascii()
        )
    });
    let record = target.target.as_ref();
    let count = record.map_or(0, |record| record.listed_files().count());
    let mut damage = summarize(named.collect(), count);
    if record.is_some_and(v1::MirrorTarget::has_unlisted_files) {
        damage += if damage.is_empty() { "" } else { "; " };
        damage += "the target cannot list all incomplete files: `dfsctl mirror verify` names them, and \
                   `dfsctl mirror sync` tries them again";
    }
    if !target.lost_chunk_ids.is_empty() {
        damage += if damage.is_empty() { "" } else { "; " };
        damage += "the target has lost data, whose files `dfsctl mirror verify` names";
    }
    v1::BackupCondition {
        damage,
        verified_ns: 0,
    }
}

/// Explains why the source lacks the last snapshot that the target has received. `source_ns` and
/// `target_ns` are the creation times of the last transferred snapshot according to each side. If
/// `source_ns` is 0, this source has never sent a snapshot, so the target has the data of another
/// source. Otherwise the side with the earlier time has had its metadata restored to an older
/// state.
fn describe_divergence(source_ns: i64, target_ns: i64) -> String {
    let replace = "to replace the content of the target, run `dfsctl mirror promote` and `dfsctl mirror \
                   reverse` there";
    let [source_time, target_time] = [source_ns, target_ns].map(format_utc);
    if source_ns == 0 {
        format!("the target has the data of another source, of {target_time} UTC; {replace}")
    } else if target_ns < source_ns {
        format!(
            "the target has gone back to the snapshot of {target_time} UTC, although it had that of \
             {source_time} UTC, so its metadata was restored; {replace}"
        )
    } else {
        format!(
            "this source has gone back to {source_time} UTC, so its metadata was restored, and the target \
             has the newer snapshot of {target_time} UTC; to get that back, run `dfsctl mirror promote` \
             there and `dfsctl mirror reverse` here; {replace}"
        )
    }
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
        let state = self.state().await?;
        let base = source
            .newest_snapshot(|token| state.tokens.contains(&token))
            .await?;
        let progress = state.target.and_then(|target| target.progress);
        let received_ns = progress.unwrap_or_default().complete_ns;
        if base.is_none() && received_ns != 0 {
            let sent_ns = record.progress.unwrap_or_default().complete_ns;
            let reason = describe_divergence(sent_ns, received_ns);
            return Err(failure(ErrorCode::NotPermitted, reason).into());
        }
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
        let files = base
            .as_ref()
            .map(|base| SnapshotTree::new(source.client(), base));
        let base_token = base.map_or(0, |base| base.token);
        self.receive_stream(
            &reader,
            base_token,
            files.as_ref(),
            incoming,
            NonZeroU64::new(record.rate_limit),
            on_page,
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_names_the_side_that_has_gone_back() {
        assert!(describe_divergence(1, 2).starts_with("this source has gone back"));
        assert!(describe_divergence(2, 1).starts_with("the target has gone back"));
        assert!(describe_divergence(0, 1).contains("another source"));
    }
}
