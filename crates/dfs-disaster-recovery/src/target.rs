//! Sends a snapshot stream to the read-only subvolume that is the *target* of a mirror or a
//! restore.
//!
//! The stream is the difference from a *base* snapshot that the target already has. The target
//! *publishes* a snapshot, that is, makes it visible, once all of it has arrived.

use std::{num::NonZeroU64, time::Duration};

use bytes::Bytes;
use dfs_admin_client::AdminClient;
use dfs_client::{
    Client,
    snapshot_stream::{self, StreamPlan, StreamSource},
};
use dfs_proto::v1;
use dfs_types::{ErrorCode, SubvolumeId};
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, timeout};

use crate::{
    StreamStats, TransferError,
    error::failure,
    gaps::{self, GapScope},
    repository::SnapshotFiles as _,
    snapshot_tree::SnapshotTree,
};

/// Maximum number of steps in one transfer. A transfer needs up to four: rewinding the target to
/// the base, beginning the new snapshot, sending it, and seeing that it is published. The other
/// steps allow for interference by a competing sender.
const STEPS_MAX: u32 = 8;
/// The time that a transfer spends on skipped data that still cannot be read.
const RESEND_WAIT_MAX: Duration = Duration::from_secs(10);

/// The target of a mirror, as its sender reaches it.
pub(crate) struct TargetSite<'a> {
    client: &'a Client,
    /// [`SubvolumeId::NONE`] for the target of the client's credential.
    subvolume: SubvolumeId,
    gap_scope: GapScope,
}

impl<'a> TargetSite<'a> {
    pub(crate) fn new(client: &'a Client, subvolume: SubvolumeId) -> Self {
        Self {
            client,
            subvolume,
            gap_scope: GapScope::Named,
        }
    }

    /// Returns the same target, to which transfers send the skipped data in `gap_scope` again.
    pub(crate) fn with_gap_scope(&self, gap_scope: GapScope) -> Self {
        Self { gap_scope, ..*self }
    }

    pub(crate) fn client(&self) -> &'a Client {
        self.client
    }

    /// Returns the state of the target once its leader has no more work to do.
    pub(crate) async fn state(&self) -> Result<v1::GetMirrorTargetResponse, TransferError> {
        let admin = AdminClient::new(self.client);
        let request = v1::GetMirrorTargetRequest {
            subvolume: self.subvolume.0,
        };
        loop {
            // The leader delays its response while it works.
            let state = admin.send(request).await.map_err(TransferError::Target)?;
            if !state.target.as_ref().is_some_and(v1::MirrorTarget::is_busy) {
                return Ok(state);
            }
        }
    }

    /// Sends `snapshot`, and returns once the target has published it. `source` is the stream
    /// relative to the snapshot with `base_token`, and `rate_limit` is in bytes per second. Data
    /// that the source has lost is skipped. `base` reads the files of the base snapshot, from which
    /// the data that earlier transfers have skipped, or that the target has lost, is sent again.
    pub(crate) async fn receive_stream(
        &self,
        source: &impl StreamSource<Error: Into<TransferError>>,
        base_token: u64,
        base: Option<&SnapshotTree<'_>>,
        snapshot: v1::IncomingSnapshot,
        rate_limit: Option<NonZeroU64>,
        on_page: &mut dyn FnMut(StreamStats),
    ) -> Result<(), TransferError> {
        for _ in 0..STEPS_MAX {
            let state = self.state().await?;
            if state.published_token == snapshot.token {
                return Ok(());
            }
            let plan = StreamPlan {
                target_subvolume: SubvolumeId(state.subvolume),
                request: v1::Receive {
                    root: state.root,
                    base_token,
                    snapshot: Some(snapshot.clone()),
                    allows_unlisted_files: state.accepts_unlisted_files,
                    ..v1::Receive::default()
                },
                rate_limit,
                skips_lost_data: state.accepts_lost_data,
                sends_exemptions: state.accepts_exemptions,
            };
            let transfer = state.target.clone().and_then(|target| target.transfer);
            let transfer = transfer.filter(|transfer| {
                state.base_token == base_token
                    && transfer
                        .incoming()
                        .is_some_and(|incoming| incoming.token == snapshot.token)
            });
            match transfer {
                Some(transfer) => {
                    if let Some(base) = base.filter(|_| transfer.cursor.is_empty()) {
                        Box::pin(self.fill_gaps(&state, &plan, base, on_page)).await?;
                    }
                    snapshot_stream::send(
                        source,
                        self.client,
                        &plan,
                        transfer.cursor,
                        &mut *on_page,
                    )
                    .await?
                }
                None => snapshot_stream::begin(self.client, &plan)
                    .await
                    .map_err(TransferError::Target)?,
            }
        }
        let reason = "another source is sending to the same directory; revoke its credential";
        Err(TransferError::Target(failure(
            ErrorCode::PreconditionFailed,
            reason,
        )))
    }

    /// Sends the ranges of the `base` snapshot that the target lacks, as far as the source can read
    /// them now.
    async fn fill_gaps(
        &self,
        state: &v1::GetMirrorTargetResponse,
        plan: &StreamPlan,
        base: &SnapshotTree<'_>,
        on_page: &mut dyn FnMut(StreamStats),
    ) -> Result<(), TransferError> {
        // Gaps can be found only by reading the published snapshot. If the target was rewound to
        // another base, the gaps are left to the next transfer.
        if state.base_token != state.published_token {
            return Ok(());
        }
        // A read from dead storage nodes fails only at the client's deadline, so the total time for
        // failed reads is limited. The files are shuffled, so that every file is tried in some run.
        let mut patience = RESEND_WAIT_MAX;
        let files = gaps::find(self.client, state, self.gap_scope).await;
        let mut files = files.map_err(TransferError::Target)?;
        files.shuffle(&mut rand::rng());
        for gaps::FileGaps { path, ranges } in &files {
            let names = path.split(|byte| *byte == b'/');
            let names: Vec<Bytes> = names.map(|name| path.slice_ref(name)).collect();
            for &(offset, length) in ranges {
                let started = Instant::now();
                let Ok(data) = timeout(patience, base.read(&names, offset, length)).await else {
                    return Ok(());
                };
                let Some(data) = data? else {
                    patience = patience.saturating_sub(started.elapsed());
                    continue;
                };
                let amended = snapshot_stream::amend_base(self.client, plan, path, offset, &data);
                on_page(amended.await.map_err(TransferError::Target)?);
            }
        }
        Ok(())
    }
}
