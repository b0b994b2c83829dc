//! Write leases: ensures that each lease is released once it has no writer.
//!
//! The cluster keeps a write lease, and the name reserved for a new file, until the lease is
//! released or its session ends. A mount's session may last for months, and a leaked lease would
//! appear there as an empty file.
//!
//! | event                                        | handling                                             |
//! |----------------------------------------------|------------------------------------------------------|
//! | the response to the acquire request is lost  | released by id, which the client derives itself      |
//! | the caller is gone when the response arrives | released when [`LeaseGuard`] is dropped              |
//! | the response to the release request is lost  | retried until it succeeds or the session ends        |
//! | this process dies                            | released by the next process, see `session_resume`   |

use std::sync::Arc;

use dfs_common::FileId;
use dfs_proto::v1::mutate_request::Op;

use super::{MetaClient, Session};
use crate::Error;

/// The write lease that an operation acquired, if any. Dropping the guard releases the lease.
pub(crate) struct LeaseGuard {
    meta: Arc<MetaClient>,
    session: Arc<Session>,
    file_id: Option<FileId>,
}

impl LeaseGuard {
    pub(super) fn new(
        meta: Arc<MetaClient>,
        session: Arc<Session>,
        file_id: Option<FileId>,
    ) -> Self {
        Self {
            meta,
            session,
            file_id,
        }
    }

    /// Passes ownership of the lease to the caller, which must release it. The id is `None` if the
    /// operation acquired no lease.
    pub(crate) fn claim(mut self) -> (Arc<Session>, Option<FileId>) {
        (self.session.clone(), self.file_id.take())
    }

    /// Like [`Self::claim`], for operations that always acquire a lease.
    pub(crate) fn claim_required(self) -> Result<(Arc<Session>, FileId), Error> {
        let (session, file_id) = self.claim();

        Ok((
            session,
            file_id.ok_or(Error::MissingField { field: "file_id" })?,
        ))
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        if let Some(file_id) = self.file_id.take() {
            self.meta.release_lease(&self.session, file_id);
        }
    }
}

/// Returns the id of the write lease that `op` acquires, which is derived from the client's nonce.
pub(super) fn requested_lease(op: &Op) -> Option<FileId> {
    let nonce = match op {
        Op::Create(create) => &create.nonce,
        Op::OpenWrite(open) => &open.nonce,
        _ => return None,
    };
    Some(FileId::from_nonce(nonce[..].try_into().ok()?))
}
