//! Seals the files that a session has created under the write-once policy.
//!
//! Sealing is not needed for durability, and the end of the session implies it. It is therefore sent
//! in the background and in batches.

use std::{sync::Arc, time::Duration};

use dfs_common::InodeId;
use dfs_proto::v1::{self, mutate_request::Op};
use parking_lot::Mutex;

use super::{MetaClient, Retry, Session};

/// Time during which closed files are collected for one request.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of files per request.
const BATCH_FILES_MAX: usize = 1024;

/// The closed files of one session whose `Seal` has not been sent yet.
#[derive(Debug, Default)]
pub(super) struct SealQueue {
    /// While this is not empty, a task is about to take its content.
    inodes: Mutex<Vec<u64>>,
}

/// Gives up, in the background, the right of `session` to modify the file `ino`.
pub(crate) fn seal_later(meta: &Arc<MetaClient>, session: &Arc<Session>, ino: InodeId) {
    // Without a runtime the process is exiting, and the session ends with it.
    let Ok(runtime) = tokio::runtime::Handle::try_current() else {
        return;
    };
    let mut inodes = session.seals.inodes.lock();
    inodes.push(ino.0);
    if inodes.len() == 1 {
        let send = send_batches(meta.clone(), session.clone());
        let send = meta.stop.clone().run_until_cancelled_owned(send);
        meta.tasks.spawn_on(send, &runtime);
    }
}

async fn send_batches(meta: Arc<MetaClient>, session: Arc<Session>) {
    tokio::time::sleep(BATCH_DELAY).await;
    let inodes = std::mem::take(&mut *session.seals.inodes.lock());
    for batch in inodes.chunks(BATCH_FILES_MAX) {
        let op = Op::Seal(v1::Seal {
            inodes: batch.to_vec(),
        });
        let sealed = meta.mutate_in_session(&session, Retry::Forever, "seal files", op);
        if let Err(error) = sealed.await {
            tracing::debug!(%error, "cannot seal files; the end of the session seals them");
        }
    }
}
