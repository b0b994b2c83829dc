//! Reads the files of a snapshot by path, in order to resend data that a backup or a mirror lacks.

use bytes::Bytes;
use dfs_client::{Client, FileReader};
use dfs_proto::v1;
use dfs_types::{ErrorCode, InodeId};
use tokio::sync::Mutex;

use crate::{TransferError, error::failure, repository::SnapshotFiles};

/// The files of a snapshot.
pub(crate) struct SnapshotTree<'a> {
    client: &'a Client,
    root: InodeId,
    /// The file that was read last.
    last: Mutex<Option<(Vec<Bytes>, FileReader)>>,
}

impl<'a> SnapshotTree<'a> {
    pub(crate) fn new(client: &'a Client, snapshot: &v1::SnapshotInfo) -> Self {
        Self {
            client,
            root: InodeId(snapshot.root),
            last: Mutex::default(),
        }
    }
}

impl SnapshotFiles for SnapshotTree<'_> {
    type Error = TransferError;

    async fn read(
        &self,
        names: &[Bytes],
        offset: u64,
        length: u32,
    ) -> Result<Option<Bytes>, TransferError> {
        let mut last = self.last.lock().await;
        let open = match last.take().filter(|(last_names, _)| last_names == names) {
            Some(open) => open,
            None => {
                let mut ino = self.root;
                for name in names {
                    ino = self.client.lookup(ino, name).await?.ino;
                }
                (names.to_vec(), self.client.open_file(ino).await?.reader())
            }
        };
        let (_, reader) = last.insert(open);
        let data = match reader.read_at(offset, length as usize).await {
            Ok(pieces) => pieces.concat(),
            // The data may be only temporarily unreachable. Skipping it is still safe, because the
            // next transfer tries again.
            Err(error) if matches!(error.code(), ErrorCode::Io | ErrorCode::Unavailable) => {
                tracing::debug!(%error, "a file remains incomplete in the copy");
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        if data.len() != length as usize {
            let reason = "cannot resend data that the backup or mirror lacks: its file is shorter in \
                          the snapshot than the backup or mirror has recorded; for a backup, run \
                          `dfsctl backup create --full`";
            return Err(failure(ErrorCode::Corrupt, reason).into());
        }
        Ok(Some(data.into()))
    }
}
