//! Sends a stream to a read-only subvolume, for a mirror or a restore.

use std::num::NonZeroU64;

use dfs_admin_client::AdminClient;
use dfs_client::{
    Client,
    snapshot_stream::{self, StreamPlan, StreamSource},
};
use dfs_proto::v1;
use dfs_types::{ErrorCode, SubvolumeId};

use crate::{StreamStats, TransferError, error::failure};

/// Maximum number of requests for one transfer: one for a rewind, one to begin and one to send, with
/// room for a competing sender.
const STEPS_MAX: u32 = 8;

/// The target of a mirror, as its sender reaches it.
pub(crate) struct TargetSite<'a> {
    client: &'a Client,
    /// [`SubvolumeId::NONE`] for the target of the client's credential.
    subvolume: SubvolumeId,
}

impl<'a> TargetSite<'a> {
    pub(crate) fn new(client: &'a Client, subvolume: SubvolumeId) -> Self {
        Self { client, subvolume }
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

    /// Returns once the target has published `snapshot`. `source` is the stream from the snapshot with
    /// `base_token`, and `rate_limit` is in bytes per second.
    pub(crate) async fn receive_stream(
        &self,
        source: &impl StreamSource<Error: Into<TransferError>>,
        base_token: u64,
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
                    ..v1::Receive::default()
                },
                rate_limit,
            };
            let transfer = state.target.and_then(|target| target.transfer);
            let transfer = transfer.filter(|transfer| {
                state.base_token == base_token
                    && transfer
                        .incoming()
                        .is_some_and(|incoming| incoming.token == snapshot.token)
            });
            match transfer {
                Some(transfer) => {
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
}
