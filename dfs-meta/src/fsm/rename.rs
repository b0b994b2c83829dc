//! Rename, with its variants that refuse to replace an entry or exchange two. The tree never gets a cycle.

use dfs_common::{ErrorCode, InodeId, SessionId};

use super::{
    command::{Outcome, Refusal, Reply},
    name::Name,
    namespace::Entry,
    record::{Body, Inode, Reason, Reserved},
    state::State,
};

/// A name in a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct DentryKey<'a> {
    pub(super) parent: InodeId,
    pub(super) name: &'a [u8],
}

impl DentryKey<'_> {
    fn refuse(self, code: ErrorCode) -> Refusal {
        State::refuse_name(code, self.parent, self.name)
    }
}

impl State {
    pub(super) fn rename(
        &mut self,
        now_ns: i64,
        session: SessionId,
        from: DentryKey<'_>,
        to: DentryKey<'_>,
        no_replace: bool,
        exchange: bool,
    ) -> Outcome {
        if no_replace && exchange {
            return Err(from.refuse(ErrorCode::InvalidArgument));
        }
        self.check_new(from.parent, from.name)?;
        self.check_new(to.parent, to.name)?;
        let source = self
            .resolve(Some(session), from.parent, from.name)
            .ok_or_else(|| from.refuse(ErrorCode::NotFound))?;
        if no_replace && self.is_taken(to.parent, to.name) {
            return Err(to.refuse(ErrorCode::AlreadyExists));
        }
        self.check_cycle(source.ino(), to)?;
        let target = self.resolve(Some(session), to.parent, to.name);
        if exchange {
            let target = target.ok_or_else(|| to.refuse(ErrorCode::NotFound))?;
            return self.exchange(now_ns, (from, source), (to, target));
        }
        if target.is_some_and(|target| target.ino() == source.ino()) {
            return Ok(self.mutated(source.ino()));
        }
        self.check_replace(source, to, target)?;
        let replaced = match target {
            Some(Entry::Reserved(ino)) => {
                self.drop_reservation(now_ns, session, ino, to.parent, to.name)
            }
            Some(Entry::Published(ino)) => Some(ino),
            None => None,
        };
        match source {
            Entry::Reserved(ino) => {
                let left = self.move_reservation(session, ino, from, to, replaced);
                self.drop_replaced(now_ns, from.parent, from.name, left, Reason::Replaced);
            }
            Entry::Published(ino) => {
                self.take_name(now_ns, to.parent, to.name);
                self.drop_dentry(now_ns, to.parent, to.name, Reason::Replaced);
                self.move_dentry(ino, from, to);
            }
        }
        self.moved(now_ns, source.ino(), from, to);
        Ok(self.mutated(source.ino()))
    }

    /// Refuses to move a directory into itself or below itself.
    fn check_cycle(&self, ino: InodeId, to: DentryKey<'_>) -> Result<(), Refusal> {
        if self.directory(ino).is_err() {
            return Ok(());
        }
        let mut above = to.parent;
        // Bounded by the number of inodes, in case a bug has created a cycle.
        for _ in 0..self.inodes.len() {
            if above == ino {
                return Err(to.refuse(ErrorCode::InvalidArgument));
            }
            match self.inodes.get(&above).map(|inode| &inode.body) {
                Some(Body::Directory { parent, .. }) if *parent != above => above = *parent,
                Some(_) | None => return Ok(()),
            }
        }
        Err(to.refuse(ErrorCode::Internal))
    }

    /// Checks that the source may replace the target: both the entry that this session sees and the published one.
    fn check_replace(
        &self,
        source: Entry,
        to: DentryKey<'_>,
        target: Option<Entry>,
    ) -> Result<(), Refusal> {
        let source_is_directory = self.directory(source.ino()).is_ok();
        let published = self.published(to.parent, to.name).map(Entry::Published);
        for target in target.into_iter().chain(published) {
            match (source_is_directory, self.directory(target.ino()).is_ok()) {
                (true, false) => return Err(to.refuse(ErrorCode::NotDirectory)),
                (false, true) => return Err(to.refuse(ErrorCode::IsDirectory)),
                (true, true) if self.is_occupied(target.ino()) => {
                    return Err(to.refuse(ErrorCode::NotEmpty));
                }
                (true, true) | (false, false) => {}
            }
        }
        Ok(())
    }

    /// Moves a reserved name to a place where it replaces the published inode `replaces`. Returns the one that it has
    /// replaced at its old place.
    fn move_reservation(
        &mut self,
        session: SessionId,
        ino: InodeId,
        from: DentryKey<'_>,
        to: DentryKey<'_>,
        replaces: Option<InodeId>,
    ) -> Option<InodeId> {
        let name = Name::from_slice(to.name);
        self.reservations
            .remove(&(from.parent, Name::from_slice(from.name), session));
        self.reservations
            .insert((to.parent, name.clone(), session), ino);
        let names = &mut self.unpublished.get_mut(&ino)?.names;
        let reserved = names
            .iter_mut()
            .find(|reserved| reserved.is_at(from.parent, from.name))?;
        std::mem::replace(
            reserved,
            Reserved {
                parent: to.parent,
                name,
                replaces,
            },
        )
        .replaces
    }

    fn move_dentry(&mut self, ino: InodeId, from: DentryKey<'_>, to: DentryKey<'_>) {
        self.remove_dentry(from.parent, from.name);
        self.insert_dentry(to.parent, Name::from_slice(to.name), ino);
        self.reparent(ino, from.parent, to.parent);
    }

    /// If the inode is a directory, updates its parent and the counts of sub-directories.
    fn reparent(&mut self, ino: InodeId, from: InodeId, to: InodeId) {
        if let Some(Inode {
            body: Body::Directory { parent, .. },
            ..
        }) = self.inode_mut(ino)
        {
            *parent = to;
            self.change_subdirs(from, -1);
            self.change_subdirs(to, 1);
        }
    }

    fn moved(&mut self, now_ns: i64, ino: InodeId, from: DentryKey<'_>, to: DentryKey<'_>) {
        self.touch(ino, |inode| inode.ctime_ns = now_ns);
        self.entries_changed(now_ns, from.parent);
        if to.parent != from.parent {
            self.entries_changed(now_ns, to.parent);
        }
    }

    /// Swaps two published entries. Unpublished ones are refused, because the swap could not become visible to everyone
    /// at once.
    fn exchange(
        &mut self,
        now_ns: i64,
        a: (DentryKey<'_>, Entry),
        b: (DentryKey<'_>, Entry),
    ) -> Outcome {
        let (from, source) = a;
        let (to, target) = b;
        let (Entry::Published(source), Entry::Published(target)) = (source, target) else {
            return Err(from.refuse(ErrorCode::NotSupported));
        };
        self.check_cycle(target, from)?;
        if source != target {
            self.take_name(now_ns, from.parent, from.name);
            self.take_name(now_ns, to.parent, to.name);
            self.remove_dentry(from.parent, from.name);
            self.remove_dentry(to.parent, to.name);
            self.insert_dentry(to.parent, Name::from_slice(to.name), source);
            self.insert_dentry(from.parent, Name::from_slice(from.name), target);
            self.reparent(source, from.parent, to.parent);
            self.reparent(target, to.parent, from.parent);
            self.touch(target, |inode| inode.ctime_ns = now_ns);
            self.moved(now_ns, source, from, to);
        }
        Ok(Reply::Mutated {
            attr: self.attr(source),
            file_id: None,
            existed: false,
        })
    }
}
