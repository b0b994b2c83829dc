//! Lists a live directory and its counterpart in a snapshot side by side, in pages.

use std::collections::BTreeMap;

use dfs_client::{Client, DirPage, Error};
use dfs_types::{Attr, FileKind, InodeId};

use super::RestoreEntry;

/// Directory entries per request.
const PAGE_ENTRIES: u32 = 1024;

/// A live directory, and the directory with the same path in the snapshot if there is one.
pub(super) struct DirectoryPair {
    entry: RestoreEntry,
    live: InodeId,
    /// The last name of the previous page; `None` after the last page.
    after: Option<Vec<u8>>,
    /// Subdirectories of the previous page that have not been walked yet.
    subdirectories: Vec<Self>,
}

impl DirectoryPair {
    /// `live` is the directory that has the name of `entry` now.
    pub(super) fn new(entry: RestoreEntry, live: InodeId) -> Self {
        Self {
            entry,
            live,
            after: Some(Vec::new()),
            subdirectories: Vec::new(),
        }
    }

    pub(super) fn entry(&self) -> &RestoreEntry {
        &self.entry
    }

    pub(super) fn live(&self) -> InodeId {
        self.live
    }

    /// The directory in the snapshot.
    pub(super) fn source(&self) -> Option<&Attr> {
        let source = self.entry.source.as_ref();
        source.filter(|source| source.kind == FileKind::Directory)
    }

    pub(super) fn push_subdirectories(&mut self, subdirectories: impl Iterator<Item = Self>) {
        self.subdirectories.extend(subdirectories);
    }

    pub(super) fn pop_subdirectory(&mut self) -> Option<Self> {
        self.subdirectories.pop()
    }

    /// Returns the next names of both directories, or `None` after the last ones.
    pub(super) async fn next_page(
        &mut self,
        client: &Client,
    ) -> Result<Option<Vec<RestoreEntry>>, Error> {
        let Some(after) = self.after.take() else {
            return Ok(None);
        };
        let live = self.list(client, self.live, &after).await?;
        let source = match self.source() {
            Some(source) => Some(self.list(client, source.ino, &after).await?),
            None => None,
        };
        // Beyond the end of either page, it is not known yet which names both directories have.
        self.after = source
            .iter()
            .chain([&live])
            .filter(|page| !page.end)
            .filter_map(|page| Some(page.entries.last()?.name.clone()))
            .min();

        let mut pairs: BTreeMap<Vec<u8>, (Option<Attr>, Option<Attr>)> = BTreeMap::new();
        for entry in source.into_iter().flat_map(|page| page.entries) {
            pairs.entry(entry.name).or_default().0 = Some(required(entry.attr)?);
        }
        for entry in live.entries {
            pairs.entry(entry.name).or_default().1 = Some(required(entry.attr)?);
        }
        let directory = &self.entry.path;
        let directory = directory.strip_suffix(b"/").unwrap_or(directory);
        let entries = pairs
            .into_iter()
            .take_while(|(name, _)| self.after.as_ref().is_none_or(|last| name <= last))
            .map(|(name, (source, live))| RestoreEntry {
                path: [directory, b"/", &name].concat(),
                parent: self.live,
                name,
                source,
                live,
            });
        Ok(Some(entries.collect()))
    }

    async fn list(&self, client: &Client, ino: InodeId, after: &[u8]) -> Result<DirPage, Error> {
        let page = client.readdir(ino, after, PAGE_ENTRIES, true).await;
        page.map_err(|error| self.entry.add_path(error))
    }
}

fn required(attr: Option<Attr>) -> Result<Attr, Error> {
    attr.ok_or(Error::MissingField { field: "attr" })
}
