//! The sticky bit: only the owner of an entry or of its directory may remove or replace the entry.
//!
//! A client's kernel applies this rule to the entries that it has cached, which may be outdated and
//! do not include reserved names. The leader therefore applies it again, under name locks.

use dfs_fsm::MetaState;
use dfs_proto::footprint::NameUse;
use dfs_types::{SessionId, credential::IdentityMapping};

/// The sticky bit of a mode.
const MODE_STICKY: u32 = 0o1000;

/// The user who removes or replaces entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct RemovingUser {
    /// The user id that the client reports. Root is exempt from the rule, unless `identity`
    /// restricts the client.
    uid: u32,
    identity: IdentityMapping,
}

impl RemovingUser {
    pub(super) fn new(metadata: &MetaState, session: SessionId, uid: u32) -> Self {
        let identity = metadata
            .cluster()
            .sessions()
            .restricted_credential(session)
            .map_or(IdentityMapping::Trusted, |credential| {
                credential.scope.identity
            });
        Self { uid, identity }
    }

    /// Returns whether the user has the rights of the user `owner`.
    pub(super) fn acts_as(self, owner: u32) -> bool {
        (self.uid == 0 || self.uid == owner) && self.identity.allows_user(owner)
    }

    /// Returns whether the sticky bit applies to `name`, so that the operation is allowed only if
    /// the user owns the inode that has the name.
    pub(super) fn must_own(self, metadata: &MetaState, name: &NameUse) -> bool {
        let is_exempt = self.uid == 0 && self.identity == IdentityMapping::Trusted;
        !is_exempt
            && name.is_vacated()
            && metadata
                .namespace()
                .getattr(name.entry.dir)
                .is_ok_and(|dir| dir.mode & MODE_STICKY != 0 && !self.acts_as(dir.uid))
    }
}
