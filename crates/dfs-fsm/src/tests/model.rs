//! A reference model of names, the trash, chunks and nodes: plain maps, no maintained counts, and a
//! sweep after every command that removes what is no longer referenced.
//!
//! Files consist of whole chunks here; `content_model` covers arbitrary byte ranges, and
//! `snapshot_model` covers subvolumes.

pub(super) mod nodes;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{
    ErrorCode,
    commit::{Edit, FileCommit, NewLink},
    node::NodeState,
};

use super::fixture::CHUNK_SIZE;
use crate::{AdminState, Command, LinkState, TrashReason, records::node::liveness};

type Ino = u64;
type Name = Vec<u8>;
/// A directory and a name in it.
type Dentry = (Ino, Name);
/// The path of a trash entry, and why it is in the trash.
type Origin = (Name, TrashReason);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ModelInode {
    Directory,
    File { chunks: Vec<u8>, created_s: i64 },
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) next_ino: Ino,
    pub(super) inodes: BTreeMap<Ino, ModelInode>,
    pub(super) dentries: BTreeMap<Dentry, Ino>,
    /// The name that gives an inode its path. When it is removed, the lowest other one follows.
    first_names: BTreeMap<Ino, Dentry>,
    pub(super) trash: BTreeMap<Ino, Origin>,
    pub(super) retention_ns: i64,
    now_s: i64,
    /// The nodes that hold each chunk.
    pub(super) chunks: BTreeMap<u8, BTreeSet<u32>>,
    pub(super) to_delete: BTreeSet<(u32, u8)>,
    pub(super) nodes: BTreeMap<u32, nodes::Node>,
    pub(super) is_rebalancing: bool,
    /// Changes of node states that the event log must contain: node, from, to.
    pub(super) transitions: Vec<(u32, NodeState, NodeState)>,
}

/// The inode that an operation returns, if any.
pub(super) type ModelResult = Result<Option<Ino>, ErrorCode>;

impl Model {
    pub(super) fn new() -> Self {
        Self {
            next_ino: 2,
            inodes: BTreeMap::from([(1, ModelInode::Directory)]),
            nodes: (1..=4).map(|n| (n, nodes::Node::NEW)).collect(),
            ..Self::default()
        }
    }

    pub(super) fn apply(&mut self, now_ns: i64, command: &Command) -> ModelResult {
        self.now_s = now_ns / 1_000_000_000;
        let result = self.run(now_ns, command);
        self.choose_first_names();
        self.sweep();
        result
    }

    fn run(&mut self, now_ns: i64, command: &Command) -> ModelResult {
        match command {
            Command::Mutate(request) => return self.mutate(request.op.as_ref().unwrap()),
            Command::SetNodeHealth(change) => {
                return self.set_health(change.node_id, liveness(change.health).unwrap());
            }
            Command::Administer(change) => return self.administer(now_ns, change),
            Command::CloseSession(_) => {}
            Command::StartRebalance(_) => self.is_rebalancing = true,
            Command::EndRebalance(_) => self.is_rebalancing = false,
            Command::ReplicasAdded(list) => {
                for (chunk, node) in list.replicas().unwrap() {
                    if self.chunks.contains_key(&chunk.0[0]) {
                        self.add_replica(chunk.0[0], node.0);
                    }
                }
            }
            Command::ReplicasLost(list) => {
                for chunk in &list.chunk_ids {
                    if let Some(holders) = self.chunks.get_mut(&chunk[0]) {
                        holders.remove(&list.node_id);
                    }
                }
            }
            Command::ReleaseInodes(list) => {
                for ino in &list.ids {
                    if self.link_state(*ino) == Some(LinkState::Garbage) {
                        self.inodes.remove(ino);
                    }
                }
            }
            Command::SetTrashRetentionNs(retention_ns) => self.retention_ns = *retention_ns,
            Command::DropTrash(list) => {
                for id in &list.ids {
                    self.trash.remove(id);
                }
            }
            Command::ConfirmDeleted(list) => {
                for chunk in &list.chunk_ids {
                    self.to_delete.remove(&(list.node_id, chunk[0]));
                }
            }
            Command::DeleteOrphans(list) => {
                if self.nodes[&list.node_id].admin == AdminState::Decommissioned {
                    return Err(ErrorCode::NotFound);
                }
                for chunk in &list.chunk_ids {
                    if !self.chunks.contains_key(&chunk[0]) {
                        self.to_delete.insert((list.node_id, chunk[0]));
                    }
                }
            }
            other => panic!("the model does not know {other:?}"),
        }
        Ok(None)
    }

    fn add_replica(&mut self, chunk: u8, node: u32) {
        if self.may_hold(chunk, node) {
            self.chunks.entry(chunk).or_default().insert(node);
        }
    }

    fn may_hold(&self, chunk: u8, node: u32) -> bool {
        !self.to_delete.contains(&(node, chunk))
            && self.nodes[&node].admin != AdminState::Decommissioned
    }

    pub(super) fn is_directory(&self, ino: Ino) -> bool {
        self.inodes.get(&ino) == Some(&ModelInode::Directory)
    }

    fn check_directory(&self, ino: Ino) -> Result<(), ErrorCode> {
        match self.inodes.get(&ino) {
            Some(ModelInode::Directory) => Ok(()),
            Some(ModelInode::File { .. }) => Err(ErrorCode::NotDirectory),
            None => Err(ErrorCode::NotFound),
        }
    }

    fn check_free(&self, dentry: &Dentry) -> Result<(), ErrorCode> {
        self.check_directory(dentry.0)?;
        match self.dentries.get(dentry) {
            Some(_) => Err(ErrorCode::AlreadyExists),
            None => Ok(()),
        }
    }

    fn resolve(&self, dentry: &Dentry) -> Result<Ino, ErrorCode> {
        self.check_directory(dentry.0)?;
        self.dentries
            .get(dentry)
            .copied()
            .ok_or(ErrorCode::NotFound)
    }

    fn has_entries(&self, ino: Ino) -> bool {
        self.dentries.keys().any(|(parent, _)| *parent == ino)
    }

    fn dentries_of(&self, ino: Ino) -> impl Iterator<Item = &Dentry> {
        let dentries = self.dentries.iter();
        dentries.filter_map(move |(dentry, child)| (*child == ino).then_some(dentry))
    }

    pub(super) fn nlink(&self, ino: Ino) -> usize {
        if !self.is_directory(ino) {
            return self.dentries_of(ino).count();
        }
        let entries = self
            .dentries
            .iter()
            .filter(|((parent, _), _)| *parent == ino);
        2 + entries
            .filter(|(_, child)| self.is_directory(**child))
            .count()
    }

    pub(super) fn link_state(&self, ino: Ino) -> Option<LinkState> {
        match self.inodes.get(&ino)? {
            ModelInode::Directory => None,
            _ if self.nlink(ino) > 0 => Some(LinkState::Linked),
            _ if self.trash.contains_key(&ino) => Some(LinkState::Trashed),
            _ => Some(LinkState::Garbage),
        }
    }

    /// Whether `directory` is `ancestor` or lies below it.
    fn is_within(&self, directory: Ino, ancestor: Ino) -> bool {
        let mut parents = self.dentries_of(directory);
        directory == ancestor || parents.any(|(parent, _)| self.is_within(*parent, ancestor))
    }

    fn path(&self, (parent, name): &Dentry) -> Name {
        let prefix = self
            .dentries_of(*parent)
            .next()
            .map(|dentry| self.path(dentry));
        [&prefix.unwrap_or_default(), &b"/"[..], name].concat()
    }

    fn choose_first_names(&mut self) {
        self.first_names
            .retain(|ino, dentry| self.dentries.get(dentry) == Some(ino));
        for (dentry, ino) in &self.dentries {
            self.first_names
                .entry(*ino)
                .or_insert_with(|| dentry.clone());
        }
    }

    fn allocate(&mut self) -> Ino {
        self.next_ino += 1;
        self.next_ino - 1
    }

    fn is_worth_keeping(&self, ino: Ino, path: &Name) -> bool {
        let ModelInode::File { created_s, .. } = self.inodes[&ino] else {
            return false;
        };
        let entries = self.trash.values().filter(|(other, _)| other == path);
        self.now_s - created_s >= 10 || entries.count() < 8
    }

    /// Moves a file to the trash if it has no name and is worth keeping.
    fn retire(&mut self, ino: Ino, dentry: &Dentry, reason: TrashReason) {
        let path = self.path(dentry);
        if self.retention_ns > 0 && self.nlink(ino) == 0 && self.is_worth_keeping(ino, &path) {
            self.trash.insert(ino, (path, reason));
        }
    }

    fn remove_dentry(&mut self, dentry: &Dentry, reason: TrashReason) {
        match self.dentries.remove(dentry) {
            Some(ino) if self.is_directory(ino) => drop(self.inodes.remove(&ino)),
            Some(ino) => self.retire(ino, dentry, reason),
            None => {}
        }
    }

    fn mutate(&mut self, op: &Op) -> ModelResult {
        let ino = match op {
            Op::LeaseInodes(v1::LeaseInodes { count: 1 }) => self.allocate(),
            Op::Commit(v1::Commit { files }) => self.commit(&(&files[0]).try_into().unwrap())?,
            Op::Mkdir(v1::Mkdir { parent, name, .. }) => {
                let dentry = (*parent, name.to_vec());
                self.check_free(&dentry)?;
                let ino = self.allocate();
                self.inodes.insert(ino, ModelInode::Directory);
                self.dentries.insert(dentry, ino);
                ino
            }
            Op::Link(v1::Link { ino, parent, name }) => {
                if self.is_directory(*ino) {
                    return Err(ErrorCode::NotPermitted);
                }
                if self.nlink(*ino) == 0 {
                    return Err(ErrorCode::NotFound);
                }
                let dentry = (*parent, name.to_vec());
                self.check_free(&dentry)?;
                self.dentries.insert(dentry, *ino);
                *ino
            }
            Op::Unlink(v1::Unlink { parent, name, .. }) => {
                let dentry = (*parent, name.to_vec());
                let ino = self.resolve(&dentry)?;
                if self.is_directory(ino) {
                    return Err(ErrorCode::IsDirectory);
                }
                self.remove_dentry(&dentry, TrashReason::Removed);
                ino
            }
            Op::Rmdir(v1::Rmdir { parent, name, .. }) => {
                let dentry = (*parent, name.to_vec());
                let ino = self.resolve(&dentry)?;
                self.check_directory(ino)?;
                if self.has_entries(ino) {
                    return Err(ErrorCode::NotEmpty);
                }
                self.remove_dentry(&dentry, TrashReason::Removed);
                ino
            }
            Op::Rename(v1::Rename {
                parent,
                name,
                new_parent,
                new_name,
                no_replace,
                exchange,
                ..
            }) => {
                if *no_replace && *exchange {
                    return Err(ErrorCode::InvalidArgument);
                }
                let from = (*parent, name.to_vec());
                let to = (*new_parent, new_name.to_vec());
                self.check_directory(from.0)?;
                self.check_directory(to.0)?;
                let source = self.resolve(&from)?;
                if *no_replace {
                    self.check_free(&to)?;
                }
                if self.is_within(to.0, source) {
                    return Err(ErrorCode::InvalidArgument);
                }
                if *exchange {
                    self.exchange(source, from, to)?;
                } else {
                    self.rename(source, &from, to)?;
                }
                source
            }
            Op::Restore(v1::Restore {
                id, parent, name, ..
            }) => {
                if !self.trash.contains_key(id) {
                    return Err(ErrorCode::NotFound);
                }
                let dentry = (*parent, name.to_vec());
                self.check_free(&dentry)?;
                self.trash.remove(id);
                self.dentries.insert(dentry, *id);
                if let Some(ModelInode::File { created_s, .. }) = self.inodes.get_mut(id) {
                    *created_s = self.now_s;
                }
                *id
            }
            other => panic!("the model does not know {other:?}"),
        };
        Ok(Some(ino))
    }

    fn exchange(&mut self, source: Ino, from: Dentry, to: Dentry) -> Result<(), ErrorCode> {
        let target = self.resolve(&to)?;
        if self.is_within(from.0, target) {
            return Err(ErrorCode::InvalidArgument);
        }
        if target != source {
            self.dentries.remove(&from);
            self.dentries.remove(&to);
            self.choose_first_names();
            self.dentries.insert(from, target);
            self.dentries.insert(to, source);
        }
        Ok(())
    }

    fn rename(&mut self, source: Ino, from: &Dentry, to: Dentry) -> Result<(), ErrorCode> {
        if let Some(&target) = self.dentries.get(&to) {
            match (self.is_directory(source), self.is_directory(target)) {
                _ if target == source => return Ok(()),
                (true, false) => return Err(ErrorCode::NotDirectory),
                (false, true) => return Err(ErrorCode::IsDirectory),
                _ if self.has_entries(target) => return Err(ErrorCode::NotEmpty),
                _ => self.remove_dentry(&to, TrashReason::Replaced),
            }
        }
        self.dentries.remove(from);
        self.choose_first_names();
        self.dentries.insert(to, source);
        Ok(())
    }

    fn commit(&mut self, commit: &FileCommit) -> Result<Ino, ErrorCode> {
        let ino = commit.ino.0;
        let new = commit
            .create
            .as_ref()
            .filter(|_| !self.inodes.contains_key(&ino));
        let new = new.map(|new| (new.link, (new.parent.0, new.name.clone())));
        match &new {
            Some(_) if ino >= self.next_ino => return Err(ErrorCode::InvalidArgument),
            Some((NewLink::None, _)) => {}
            Some((NewLink::Exclusive, dentry)) => self.check_free(dentry)?,
            Some((NewLink::Replacing { .. }, dentry))
                if self.resolve(dentry).is_ok_and(|ino| self.is_directory(ino)) =>
            {
                return Err(ErrorCode::IsDirectory);
            }
            Some((_, dentry)) => self.check_directory(dentry.0)?,
            None if self.is_directory(ino) => return Err(ErrorCode::IsDirectory),
            None if !self.inodes.contains_key(&ino) => return Err(ErrorCode::NotFound),
            None => {}
        }
        for chunk in &commit.chunks {
            let number = chunk.id.0[0];
            let replicas = chunk
                .replicas
                .iter()
                .filter(|node| self.may_hold(number, node.0));
            if !self.chunks.contains_key(&number) && replicas.count() < 2 {
                return Err(ErrorCode::InvalidArgument);
            }
        }

        for chunk in &commit.chunks {
            for node in &chunk.replicas {
                self.add_replica(chunk.id.0[0], node.0);
            }
        }
        let empty = ModelInode::File {
            chunks: Vec::new(),
            created_s: self.now_s,
        };
        if let Some((link, dentry)) = new {
            self.inodes.insert(ino, empty);
            match link {
                NewLink::None => {}
                NewLink::Trash => self.retire(ino, &dentry, TrashReason::Removed),
                NewLink::Replacing { .. } if self.dentries.contains_key(&dentry) => {
                    self.remove_dentry(&dentry, TrashReason::Replaced);
                    self.dentries.insert(dentry, ino);
                }
                _ if self.dentries.contains_key(&dentry) => {
                    self.retire(ino, &dentry, TrashReason::Replaced);
                }
                _ => drop(self.dentries.insert(dentry, ino)),
            }
        } else if commit.replace {
            self.trash_content(ino);
            self.inodes.insert(ino, empty);
        }
        let Some(ModelInode::File { chunks, .. }) = self.inodes.get_mut(&ino) else {
            panic!("inode {ino} is a file");
        };
        for edit in &commit.edits {
            match *edit {
                Edit::Append(slice) => chunks.push(commit.chunks[slice.chunk as usize].id.0[0]),
                Edit::Truncate { size } => chunks.truncate((size / u64::from(CHUNK_SIZE)) as usize),
                other => panic!("the model does not know {other:?}"),
            }
        }
        Ok(ino)
    }

    fn trash_content(&mut self, ino: Ino) {
        let path = match self.first_names.get(&ino) {
            Some(dentry) => Some(self.path(dentry)),
            None => self.trash.get(&ino).map(|(path, _)| path.clone()),
        };
        if let Some(path) = path
            && self.retention_ns > 0
            && !self.content(ino).is_empty()
            && self.is_worth_keeping(ino, &path)
        {
            let id = self.allocate();
            self.inodes.insert(id, self.inodes[&ino].clone());
            self.trash.insert(id, (path, TrashReason::Replaced));
        }
    }

    /// The chunks of a file; empty for anything else.
    pub(super) fn content(&self, ino: Ino) -> &[u8] {
        match self.inodes.get(&ino) {
            Some(ModelInode::File { chunks, .. }) => chunks,
            Some(ModelInode::Directory) | None => &[],
        }
    }

    /// The number of references to a chunk, indexed by [`LinkState`].
    pub(super) fn refs(&self, chunk: u8) -> [u32; 4] {
        let mut refs = [0; 4];
        for &ino in self.inodes.keys() {
            for _ in self.content(ino).iter().filter(|other| **other == chunk) {
                refs[self.link_state(ino).expect("a file") as usize] += 1;
            }
        }
        refs
    }

    /// Schedules the deletion of unreferenced chunks.
    fn sweep(&mut self) {
        for (chunk, holders) in self.chunks.clone() {
            if self.refs(chunk) == [0; 4] {
                self.chunks.remove(&chunk);
                self.to_delete
                    .extend(holders.into_iter().map(|node| (node, chunk)));
            }
        }
    }
}
