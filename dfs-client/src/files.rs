//! Whole files.

use std::sync::Arc;

use dfs_common::{Attr, ErrorCode, FileId, InodeId, Layout};
use dfs_proto::{
    convert::{self, NodeAddress},
    v1::{self, mutate_request::Op},
};

use crate::{
    Created, Dfs, Error, FilePage, ListedFile, Reader, Writer,
    cluster::{Opened, metadata},
    meta::attr,
    write::Start,
};

impl Dfs {
    /// Files whose path starts with `prefix`, in byte order of their paths: at most `limit` files after the path
    /// `after` (empty: from the start).
    ///
    /// # Errors
    /// No answer within the deadline.
    pub async fn list_files(
        &self,
        prefix: &[u8],
        after: &[u8],
        limit: u32,
    ) -> Result<FilePage, Error> {
        let what = || format!("listing files \"{}*\"", prefix.escape_ascii());
        let prefix = prefix.to_vec().into();
        let after = after.to_vec().into();
        let request = v1::ListFilesRequest {
            prefix,
            after,
            limit,
        };
        let page = self
            .shared
            .cluster
            .call(&what, request, |c, q| async move {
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

    /// Layout of the published version of a file, with the addresses of the nodes in it.
    ///
    /// # Errors
    /// `NotFound`, also if the file was never published; `IsDirectory`; no answer within the deadline.
    pub async fn layout(&self, ino: InodeId) -> Result<(Attr, Layout, Vec<NodeAddress>), Error> {
        let by = v1::get_file_request::By::Ino(ino.0);
        let (known, layout, nodes) = self
            .get_file(by, &|| format!("layout of inode {ino}"))
            .await?;
        Ok((attr(known)?, layout, nodes))
    }

    async fn get_file(
        &self,
        by: v1::get_file_request::By,
        what: &(dyn Fn() -> String + Sync),
    ) -> Result<(Option<v1::Attr>, Layout, Vec<NodeAddress>), Error> {
        let request = v1::GetFileRequest { by: Some(by) };
        let answer = self
            .shared
            .cluster
            .call(what, request, |c, q| async move {
                metadata(c).get_file(q).await
            })
            .await?;
        let layout = answer
            .layout
            .ok_or_else(|| Error::new(ErrorCode::NotFound, format!("{}: not published", what())))?;
        let (layout, nodes) = convert::layout(layout)?;
        self.shared.nodes.learn(nodes.clone());
        self.shared.locations.correct(&layout);
        Ok((answer.attr, layout, nodes))
    }

    /// Opens the published version of a file for reading.
    ///
    /// # Errors
    /// As [`Dfs::layout`].
    pub async fn open_reader(&self, ino: InodeId) -> Result<Reader, Error> {
        // The version will be pinned in the session, so there must be one.
        self.shared.cluster.session().await?;
        let (attr, layout, _) = self.layout(ino).await?;
        let layout = Arc::new(layout);
        Ok(self.reader(attr, layout))
    }

    /// Opens a version that somebody has open, whether it is the published one or not. If its file has no name any
    /// more, only the caller still knows the attributes: `last` provides all of them except the size.
    ///
    /// # Errors
    /// `Stale` if the version was deleted; no answer within the deadline.
    pub async fn open_version(&self, file_id: FileId, last: Attr) -> Result<Reader, Error> {
        self.shared.cluster.session().await?;
        // Pinned before the call, so that the version cannot be deleted in between.
        let _pin = self.pin(file_id);
        let by = v1::get_file_request::By::FileId(convert::id_bytes(file_id.as_bytes()));
        let (known, layout, _) = self
            .get_file(by, &|| format!("layout of version {file_id}"))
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

    /// Keeps a version that this client or the previous process has open.
    #[must_use]
    pub fn pin(&self, file_id: FileId) -> crate::Pin {
        self.shared.cluster.sessions.pin(file_id)
    }

    fn reader(&self, attr: Attr, layout: Arc<Layout>) -> Reader {
        let pin = self.shared.cluster.sessions.pin(layout.file_id());
        Reader::new(self.shared.clone(), attr, layout, pin)
    }

    /// Returns a writer for the pending version that [`Dfs::create`] opened.
    ///
    /// # Errors
    /// `InvalidArgument` if the file existed (use [`Dfs::open_writer`]); `SessionExpired` if the session has ended
    /// since.
    pub async fn open_new_writer(&self, created: &Created) -> Result<Writer, Error> {
        let Some(file_id) = created.file_id else {
            let message = format!(
                "inode {} existed: it has no new pending version",
                created.attr.ino
            );
            return Err(Error::new(ErrorCode::InvalidArgument, message));
        };
        let session = self.shared.cluster.session().await?;
        if session.id != created.session {
            let message = format!(
                "inode {}: the session in which it was created has ended",
                created.attr.ino
            );
            return Err(Error::new(ErrorCode::SessionExpired, message));
        }
        let start = Start {
            session,
            file_id,
            attr: created.attr.clone(),
            base: None,
            published: false,
        };
        Ok(Writer::new(
            self.shared.clone(),
            self.settings().chunk_size,
            start,
        ))
    }

    /// Opens a new version of an existing file for writing. It starts with the published content, or empty with
    /// `truncate`.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`; no answer within the deadline.
    pub async fn open_writer(&self, ino: InodeId, truncate: bool) -> Result<Writer, Error> {
        let what = format!("opening inode {ino} for writing");
        let op = |draw| Op::OpenWrite(v1::OpenWrite { ino: ino.0, draw });
        let (answer, opened) = self.shared.cluster.open_pending(None, what, op).await?;
        self.start_writer(opened, attr(answer.attr)?, truncate)
            .await
    }

    async fn start_writer(
        &self,
        opened: Opened,
        mut attr: Attr,
        truncate: bool,
    ) -> Result<Writer, Error> {
        let mut base = None;
        if !truncate && attr.size > 0 {
            let (current, layout, _) = self.layout(attr.ino).await?;
            let pin = self.shared.cluster.sessions.pin(layout.file_id());
            attr = current;
            base = Some((layout, pin));
        }
        let (session, file_id) = opened.claim_one()?;
        // A file that was never published is deleted with its last pending version, so an empty one must be published
        // too.
        let published = !truncate && attr.file_id.is_some();
        let start = Start {
            session,
            file_id,
            attr,
            base,
            published,
        };
        Ok(Writer::new(
            self.shared.clone(),
            self.settings().chunk_size,
            start,
        ))
    }
}
