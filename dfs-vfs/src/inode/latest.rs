//! The most recently opened version of a file.
//!
//! All readers of a version share its chunk list, which takes 21 MB for a 1 TiB file. Readers that
//! use the page cache also share the read-ahead; the others have their own, because they may read
//! anywhere.

use std::sync::Arc;

use dfs_common::Attr;

use super::{OpenInode, open_committed, reader_version};
use crate::{
    backend::{Backend, VersionReader as _},
    error::Error,
};

impl<B: Backend> OpenInode<B> {
    /// Opens the published version, and returns it with the current attributes; `None` if there is
    /// none. If it is open already, only the attributes are fetched.
    pub(crate) async fn open_latest(
        &self,
        backend: &B,
    ) -> Result<Option<(Arc<B::Reader>, Attr)>, Error> {
        // While this holds the version, the cluster keeps it.
        let open = self.latest.lock().upgrade();
        if let Some(open) = open {
            let attr = backend.getattr(self.ino).await?;
            if attr.file_id == Some(reader_version::<B>(&open)) {
                return Ok(Some((open, attr)));
            }
        }
        let Some(reader) = open_committed(backend, self.ino).await? else {
            return Ok(None);
        };
        let attr = reader.attr().clone();
        Ok(Some((self.join(reader), attr)))
    }

    /// The reader for a handle that does not use the kernel's page cache.
    pub(crate) fn clone_cursor(reader: Arc<B::Reader>) -> Arc<B::Reader> {
        // Nobody else has it yet, and later readers can find it as long as the handle is open.
        if Arc::strong_count(&reader) == 1 {
            reader
        } else {
            Arc::new(reader.clone_cursor())
        }
    }

    /// Lets later readers of the same version share `reader`. Returns the one to use, because
    /// several calls may have opened the version at the same time.
    pub(crate) fn join(&self, reader: B::Reader) -> Arc<B::Reader> {
        let mut latest = self.latest.lock();
        let same = latest
            .upgrade()
            .filter(|open| reader_version::<B>(open) == reader_version::<B>(&reader));
        let reader = same.unwrap_or_else(|| Arc::new(reader));
        *latest = Arc::downgrade(&reader);
        reader
    }
}
