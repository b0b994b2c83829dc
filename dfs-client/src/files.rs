//! Opening and listing files.

use std::sync::Arc;

use dfs_common::{Attr, ErrorCode, FileId, InodeId, Layout};
use dfs_proto::{
    convert::{self, NodeAddress},
    v1::{self, mutate_request::Op},
};

use crate::{
    CreatedFile, Client, Error, FilePage, ListedFile, FileReader, FileWriter,
    meta_client::{LeaseGuard, metadata},
    namespace::attr,
    write::WriterInit,
};

impl Client {
    /// Lists up to `limit` files whose path starts with `prefix`, in byte order of their paths,
    /// starting after the path `after` (empty for the first page).
    ///
    /// # Errors
    /// The deadline expired.
    pub async fn list_files(
        &self,
        prefix: &[u8],
        after: &[u8],
        limit: u32,
    ) -> Result<FilePage, Error> {
        let operation = || format!("list files \"{}*\"", prefix.escape_ascii());
        let prefix = prefix.to_vec().into();
        let after = after.to_vec().into();
        let request = v1::ListFilesRequest {
            prefix,
            after,
            limit,
        };
        let page = self
            .inner
            .meta
            .call(&operation, request, |c, q| async move {
                metadata(c).list_files(q).await
            })
            .await?;
        let file = |wire: v1::ListedFile| {
            Ok::<_, Error>(ListedFile {
                path: wire.path.into(),
                attr: attr(wire.attr)?,
            })
        };
        Ok(FilePage {
            files: page.files.into_iter().map(file).collect::<Result<_, _>>()?,
            end: page.end,
        })
    }

    /// Returns the attributes and layout of a file's committed version, and the addresses of the
    /// nodes in that layout.
    ///
    /// # Errors
    /// `NotFound` (also if the file has never been committed), `IsDirectory`, or the deadline
    /// expired.
    pub async fn layout(&self, ino: InodeId) -> Result<(Attr, Layout, Vec<NodeAddress>), Error> {
        let by = v1::get_file_request::By::Ino(ino.0);
        let (known, layout, nodes) = self
            .get_file(by, &|| format!("get the layout of inode {ino}"))
            .await?;
        Ok((attr(known)?, layout, nodes))
    }

    async fn get_file(
        &self,
        by: v1::get_file_request::By,
        operation: &(dyn Fn() -> String + Sync),
    ) -> Result<(Option<v1::Attr>, Layout, Vec<NodeAddress>), Error> {
        let request = v1::GetFileRequest { by: Some(by) };
        let response = self
            .inner
            .meta
            .call(operation, request, |c, q| async move {
                metadata(c).get_file(q).await
            })
            .await?;
        let layout = response
            .layout
            .ok_or_else(|| Error::new(ErrorCode::NotFound, format!("{}: not published", operation())))?;
        let (layout, nodes) = convert::layout(layout)?;
        self.inner.storage.update_nodes(nodes.clone());
        self.inner.locations.update_from(&layout);
        Ok((response.attr, layout, nodes))
    }

    /// Opens the committed version of a file for reading.
    ///
    /// # Errors
    /// Same as [`Client::layout`].
    pub async fn open_reader(&self, ino: InodeId) -> Result<FileReader, Error> {
        // Pinning the version requires a session.
        self.inner.meta.session().await?;
        let (attr, layout, _) = self.layout(ino).await?;
        let layout = Arc::new(layout);
        Ok(self.reader(attr, layout))
    }

    /// Opens a specific version, which need not be the current one as long as some client has it
    /// pinned. If the file has been unlinked, `last` supplies all attributes except the size.
    ///
    /// # Errors
    /// `VersionDeleted` if the version has been deleted, or the deadline expired.
    pub async fn open_version(&self, file_id: FileId, last: Attr) -> Result<FileReader, Error> {
        self.inner.meta.session().await?;
        // Pin first, so that the version cannot be deleted during the call.
        let _pin = self.pin(file_id);
        let by = v1::get_file_request::By::FileId(convert::id_bytes(file_id.as_bytes()));
        let (known, layout, _) = self
            .get_file(by, &|| format!("get the layout of version {file_id}"))
            .await?;
        let layout = Arc::new(layout);
        let attr = known.map_or_else(
            || {
                Ok(Attr {
                    size: layout.size(),
                    ..last
                })
            },
            |wire| attr(Some(wire)),
        )?;
        Ok(self.reader(attr, layout))
    }

    /// Pins a version that this client or the previous process has open, so that it is not deleted.
    #[must_use]
    pub fn pin(&self, file_id: FileId) -> crate::VersionPin {
        self.inner.meta.sessions.pin(file_id)
    }

    fn reader(&self, attr: Attr, layout: Arc<Layout>) -> FileReader {
        let pin = self.inner.meta.sessions.pin(layout.file_id());
        FileReader::new(self.inner.clone(), attr, layout, pin)
    }

    /// Returns a writer for the write lease that [`Client::create`] acquired.
    ///
    /// # Errors
    /// `InvalidArgument` if the file already existed (use [`Client::open_writer`]), or
    /// `SessionExpired` if the lease's session has expired.
    pub async fn open_new_writer(&self, created: &CreatedFile) -> Result<FileWriter, Error> {
        let Some(file_id) = created.file_id else {
            let message = format!(
                "inode {} existed: it has no new pending version",
                created.attr.ino
            );
            return Err(Error::new(ErrorCode::InvalidArgument, message));
        };
        let session = self.inner.meta.session().await?;
        if session.id != created.session {
            let message = format!(
                "inode {}: the session in which it was created has ended",
                created.attr.ino
            );
            return Err(Error::new(ErrorCode::SessionExpired, message));
        }
        let start = WriterInit {
            session,
            file_id,
            attr: created.attr.clone(),
            base: None,
            committed: false,
        };
        Ok(FileWriter::new(
            self.inner.clone(),
            self.settings().chunk_size,
            start,
        ))
    }

    /// Opens an existing file for writing. The writer starts with the committed content, or empty
    /// if `truncate` is set.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or the deadline expired.
    pub async fn open_writer(&self, ino: InodeId, truncate: bool) -> Result<FileWriter, Error> {
        let operation = format!("open inode {ino} for writing");
        let op = |draw| Op::OpenWrite(v1::OpenWrite { ino: ino.0, nonce: draw });
        let (response, opened) = self.inner.meta.acquire_lease(None, operation, op).await?;
        self.start_writer(opened, attr(response.attr)?, truncate)
            .await
    }

    async fn start_writer(
        &self,
        opened: LeaseGuard,
        mut attr: Attr,
        truncate: bool,
    ) -> Result<FileWriter, Error> {
        let mut base = None;
        if !truncate && attr.size > 0 {
            let (current, layout, _) = self.layout(attr.ino).await?;
            let pin = self.inner.meta.sessions.pin(layout.file_id());
            attr = current;
            base = Some((layout, pin));
        }
        let (session, file_id) = opened.claim_one()?;
        // A file that was never committed is deleted with its last write lease, so even an empty
        // file needs a commit.
        let published = !truncate && attr.file_id.is_some();
        let start = WriterInit {
            session,
            file_id,
            attr,
            base,
            committed: published,
        };
        Ok(FileWriter::new(
            self.inner.clone(),
            self.settings().chunk_size,
            start,
        ))
    }
}
