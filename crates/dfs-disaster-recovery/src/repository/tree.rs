//! The copy-on-write B+ tree that holds a *catalog*, the metadata of one backup. Each node is
//! stored as one immutable blob in the repository.
//!
//! Changes collect in memory. A flush rewrites the nodes that they touch, and shares all others
//! with the previous version. The records of adjacent rewritten nodes are redistributed over new
//! nodes, which also merges small nodes.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use dfs_proto::v1::{self, catalog_record::Value};
use prost::Message as _;

use super::{
    Repository, RepositoryError, RepositoryProblem,
    pack::{BlobKind, PackWriter},
};

/// The size to which nodes are filled. A change of one record uploads one node for each level.
const NODE_BYTES: usize = 8 << 10;

/// `None` deletes the key.
type Change = (Bytes, Option<Value>);

/// A sorted map with the records of one catalog.
pub(super) struct CatalogTree<'a> {
    repository: &'a Repository,
    /// `None` for an empty tree.
    root: Option<v1::BlobRef>,
    changes: BTreeMap<Bytes, Option<Value>>,
}

impl<'a> CatalogTree<'a> {
    pub(super) fn new(repository: &'a Repository, root: Option<v1::BlobRef>) -> Self {
        Self {
            repository,
            root,
            changes: BTreeMap::new(),
        }
    }

    /// The number of keys that have changed since the last flush.
    pub(super) fn change_count(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn put(&mut self, key: Bytes, value: Value) {
        self.changes.insert(key, Some(value));
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        self.changes.insert(key, None);
    }

    pub(super) async fn get(&self, key: &[u8]) -> Result<Option<Value>, RepositoryError> {
        if let Some(changed) = self.changes.get(key) {
            return Ok(changed.clone());
        }
        let found = self.seek_stored(Bound::Included(key)).await?;
        Ok(found
            .filter(|(found, _)| found == key)
            .map(|(_, value)| value))
    }

    /// Returns the first record whose key is greater than `key` and starts with `prefix`. `key`
    /// itself must start with `prefix`.
    pub(super) async fn next(
        &self,
        prefix: &[u8],
        key: &[u8],
    ) -> Result<Option<(Bytes, Value)>, RepositoryError> {
        let mut after = Bytes::copy_from_slice(key);
        loop {
            let start = Bound::Excluded(&after[..]);
            let stored = self
                .seek_stored(start)
                .await?
                .filter(|(key, _)| key.starts_with(prefix));
            let changed = self
                .changes
                .range::<[u8], _>((start, Bound::Unbounded))
                .next();
            let changed = changed.filter(|(key, _)| {
                key.starts_with(prefix)
                    && stored
                        .as_ref()
                        .is_none_or(|(stored_key, _)| *key <= stored_key)
            });
            match changed {
                Some((key, Some(value))) => return Ok(Some((key.clone(), value.clone()))),
                Some((key, None)) => after = key.clone(),
                None => return Ok(stored),
            }
        }
    }

    async fn seek_stored(
        &self,
        start: Bound<&[u8]>,
    ) -> Result<Option<(Bytes, Value)>, RepositoryError> {
        let mut next = self.root;
        while let Some(blob) = next {
            let node = self.repository.read_node(blob).await?;
            let index = node.records.partition_point(|record| match start {
                Bound::Included(key) => record.key < key,
                Bound::Excluded(key) => record.key <= key,
                Bound::Unbounded => false,
            });
            let Some(record) = node.records.get(index) else {
                break;
            };
            match &record.value {
                Some(Value::Child(child)) => next = Some(*child),
                Some(value) => return Ok(Some((record.key.clone(), value.clone()))),
                None => return Err(self.repository.error(RepositoryProblem::NewerFormat)),
            }
        }
        Ok(None)
    }

    /// Finds the damaged node that contains the first stored record after `key`, and returns the
    /// node's last key, so that a reader can continue after the node. Returns `None` if the damaged
    /// node is the root.
    pub(super) async fn end_of_damage(&self, key: &[u8]) -> Result<Option<Bytes>, RepositoryError> {
        let mut last_key = None;
        let mut next = self.root;
        while let Some(blob) = next {
            let node = match self.repository.read_node(blob).await {
                Err(error) if error.is_damage() => return Ok(last_key),
                result => result?,
            };
            let index = node.records.partition_point(|record| record.key <= key);
            last_key = node.records.get(index).map(|record| record.key.clone());
            next = node.records.get(index).and_then(child_of);
        }
        Ok(None)
    }

    /// Stores the changes durably, with everything else in `packs`, and returns the new root.
    pub(super) async fn flush(
        &mut self,
        packs: &mut PackWriter<'_>,
    ) -> Result<Option<v1::BlobRef>, RepositoryError> {
        let changes: Vec<Change> = std::mem::take(&mut self.changes).into_iter().collect();
        if !changes.is_empty() {
            let root = match self.root {
                Some(root) => self.repository.read_node(root).await?,
                None => Default::default(),
            };
            let mut records = self.merge(&root, &changes, packs).await?;
            let mut level = root.level;
            while !records.is_empty() && (level == 0 || records.len() > 1) {
                records = write_nodes(level, records, packs).await?;
                level += 1;
            }
            self.root = records.first().and_then(child_of);
        }
        packs.flush().await?;
        Ok(self.root)
    }

    /// Returns the records of `node` after the changes. They may fill any number of nodes.
    async fn merge(
        &self,
        node: &v1::CatalogNode,
        mut changes: &[Change],
        packs: &mut PackWriter<'_>,
    ) -> Result<Vec<v1::CatalogRecord>, RepositoryError> {
        if node.level == 0 {
            let stored = node
                .records
                .iter()
                .map(|record| (&record.key, &record.value));
            let mut merged: BTreeMap<_, _> = stored.collect();
            merged.extend(changes.iter().map(|(key, value)| (key, value)));
            let kept = merged.into_iter().filter(|(_, value)| value.is_some());
            let records = kept.map(|(key, value)| v1::CatalogRecord {
                key: key.clone(),
                value: value.clone(),
            });
            return Ok(records.collect());
        }
        let mut records = Vec::new();
        let mut rewritten = Vec::new();
        for (index, record) in node.records.iter().enumerate() {
            let is_last = index + 1 == node.records.len();
            let own;
            (own, changes) =
                changes.split_at(changes.partition_point(|(key, _)| is_last || *key <= record.key));
            let child = child_of(record).filter(|_| !own.is_empty());
            if let Some(child) = child {
                let child = self.repository.read_node(child).await?;
                rewritten.extend(Box::pin(self.merge(&child, own, packs)).await?);
            }
            if child.is_none() || is_last {
                records.extend(
                    write_nodes(node.level - 1, std::mem::take(&mut rewritten), packs).await?,
                );
            }
            if child.is_none() {
                records.push(record.clone());
            }
        }
        Ok(records)
    }
}

fn child_of(record: &v1::CatalogRecord) -> Option<v1::BlobRef> {
    match record.value {
        Some(Value::Child(child)) => Some(child),
        _ => None,
    }
}

/// Divides `records` into nodes of similar size, and returns the records that refer to them.
async fn write_nodes(
    level: u32,
    records: Vec<v1::CatalogRecord>,
    packs: &mut PackWriter<'_>,
) -> Result<Vec<v1::CatalogRecord>, RepositoryError> {
    let total_bytes: usize = records.iter().map(v1::CatalogRecord::encoded_len).sum();
    let node_bytes = total_bytes.div_ceil(total_bytes.div_ceil(NODE_BYTES).max(1));
    let mut parents = Vec::new();
    let mut records = records.into_iter().peekable();
    while records.peek().is_some() {
        let mut node = v1::CatalogNode {
            level,
            records: Vec::new(),
        };
        let mut bytes = 0;
        let mut key = Bytes::new();
        while let Some(record) = records.next_if(|_| bytes < node_bytes) {
            bytes += record.encoded_len();
            key = record.key.clone();
            node.records.push(record);
        }
        let child = packs.add(BlobKind::Node, &node.encode_to_vec()).await?;
        parents.push(v1::CatalogRecord {
            key,
            value: Some(Value::Child(child)),
        });
    }
    Ok(parents)
}
