//! The identity of a process in the cluster, and the restrictions that apply to it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::CredentialId;

/// Maximum length of a credential's name in bytes: the limit of an X.509 common name.
pub const CREDENTIAL_NAME_MAX: usize = 64;
/// Maximum length of a subtree path in bytes. The path is part of every TLS handshake.
const SUBTREE_PATH_MAX: usize = 1024;
/// The uid and gid that root is mapped to by [`IdentityMapping::RootSquash`].
pub const NOBODY: u32 = 65534;

/// Determines which RPCs a credential may call.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    Hash,
    Debug,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
    strum::VariantArray,
)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A metadata node. It holds the key of the certificate authority.
    Meta,
    /// A storage node.
    Storage,
    /// A mount or another user of the file system, restricted by its [`AccessScope`].
    Client,
    /// An administrator, who can also use the whole file system.
    Admin,
    /// An S3 gateway. It reaches files only with the credentials of the access keys.
    S3,
    /// The source of a mirror in another cluster. It can read the directory of its [`AccessScope`],
    /// and send snapshots to that directory while it is the target of a mirror.
    Mirror,
}

impl Role {
    /// Every role.
    pub const ALL: &'static [Self] = <Self as strum::VariantArray>::VARIANTS;

    /// Whether the role is given to parties that the cluster does not trust, and has a scope.
    #[must_use]
    pub fn is_tenant(self) -> bool {
        matches!(self, Self::Client | Self::Mirror)
    }

    /// Whether the role is that of a metadata or storage node.
    #[must_use]
    pub fn is_node(self) -> bool {
        matches!(self, Self::Meta | Self::Storage)
    }
}

/// How the leader treats the uids and gids that a client claims.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum IdentityMapping {
    /// The client's kernel checks permissions, and the leader accepts any uid.
    #[default]
    Trusted,
    /// The client may act as any user and group except root, which becomes [`NOBODY`].
    RootSquash,
    /// Every request is made as this user.
    Fixed {
        /// User id.
        uid: u32,
        /// The user's only group.
        gid: u32,
    },
}

impl IdentityMapping {
    /// Returns whether the credential may act as the user `uid`.
    #[must_use]
    pub fn allows_user(self, uid: u32) -> bool {
        match self {
            Self::Trusted => true,
            Self::RootSquash => uid != 0,
            Self::Fixed { uid: own, .. } => uid == own,
        }
    }

    /// Returns whether the credential may act as a member of the group `gid`.
    #[must_use]
    pub fn allows_group(self, gid: u32) -> bool {
        match self {
            Self::Trusted => true,
            Self::RootSquash => gid != 0,
            Self::Fixed { gid: own, .. } => gid == own,
        }
    }

    /// Returns the uid and gid that apply to a client which claims to be `uid` and `gid`.
    #[must_use]
    pub fn map(self, uid: u32, gid: u32) -> (u32, u32) {
        match self {
            Self::Trusted => (uid, gid),
            Self::RootSquash => [uid, gid]
                .map(|id| if id == 0 { NOBODY } else { id })
                .into(),
            Self::Fixed { uid, gid } => (uid, gid),
        }
    }
}

/// A name or path that a credential cannot have.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCredential {
    /// See [`check_credential_name`].
    #[error(
        "cannot use {0:?} as the name of a credential: use 1 to {CREDENTIAL_NAME_MAX} letters, \
         digits, '-', '_', '.' and '@'"
    )]
    Name(String),
    /// See [`SubtreePath`].
    #[error(
        "cannot restrict a credential to {0:?}: give an absolute path of at most \
         {SUBTREE_PATH_MAX} bytes, without '.', '..' and control characters"
    )]
    Path(String),
}

/// Checks that `name` is safe to print and fits into a certificate.
///
/// # Errors
/// The name is empty, too long or contains another character than those in the message.
pub fn check_credential_name(name: &str) -> Result<(), InvalidCredential> {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || ['-', '_', '.', '@'].contains(&c);
    if name.is_empty() || name.len() > CREDENTIAL_NAME_MAX || !name.chars().all(is_valid) {
        let shown = name.chars().take(2 * CREDENTIAL_NAME_MAX).collect();
        return Err(InvalidCredential::Name(shown));
    }
    Ok(())
}

/// A normalized absolute path: no empty, `.` or `..` components and no trailing slash. The default
/// is the root.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SubtreePath {
    /// Each component with its leading slash, so it is empty for the root.
    text: String,
}

impl SubtreePath {
    /// Returns whether this is `/`.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.text.is_empty()
    }

    /// Returns the path as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        if self.is_root() { "/" } else { &self.text }
    }

    /// Returns the names from the root downwards.
    pub fn components(&self) -> impl Iterator<Item = &[u8]> {
        self.text.split('/').skip(1).map(str::as_bytes)
    }

    /// Returns whether the normalized absolute `path` is this directory or lies below it.
    #[must_use]
    pub fn contains(&self, path: &[u8]) -> bool {
        path.strip_prefix(self.text.as_bytes())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
    }
}

impl std::str::FromStr for SubtreePath {
    type Err = InvalidCredential;

    fn from_str(path: &str) -> Result<Self, InvalidCredential> {
        let invalid = || InvalidCredential::Path(path.chars().take(SUBTREE_PATH_MAX).collect());
        if !path.starts_with('/')
            || path.len() > SUBTREE_PATH_MAX
            || path.contains(char::is_control)
        {
            return Err(invalid());
        }
        let mut text = String::new();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            if name == "." || name == ".." {
                return Err(invalid());
            }
            text.push('/');
            text.push_str(name);
        }
        Ok(Self { text })
    }
}

impl fmt::Display for SubtreePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The restrictions of a client or mirror credential. The default, which all other roles have, is
/// unrestricted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccessScope {
    /// The only subtree that the credential can reach.
    pub path: SubtreePath,
    /// Whether all changes are denied.
    pub read_only: bool,
    /// The users as which the credential may act.
    pub identity: IdentityMapping,
}

impl AccessScope {
    /// Returns whether the scope allows everything.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.reads_whole_tree() && !self.read_only
    }

    /// Returns whether the scope allows reading every file.
    #[must_use]
    pub fn reads_whole_tree(&self) -> bool {
        self.path.is_root() && self.identity == IdentityMapping::Trusted
    }
}

impl fmt::Display for AccessScope {
    /// Formats the scope as in `/data ro root-squash`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let access = if self.read_only { "ro" } else { "rw" };
        write!(f, "{} {access}", self.path)?;
        match self.identity {
            IdentityMapping::Trusted => Ok(()),
            IdentityMapping::RootSquash => f.write_str(" root-squash"),
            IdentityMapping::Fixed { uid, gid } => write!(f, " uid={uid} gid={gid}"),
        }
    }
}

/// The subject of a certificate. It stays the same when the certificate is renewed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credential {
    /// Derived from the public key.
    pub id: CredentialId,
    /// Chosen by the machine that joined, and not necessarily unique.
    pub name: String,
    /// Determines the RPCs that it may call.
    pub role: Role,
    /// Determines the files that it may use.
    pub scope: AccessScope,
}

impl Credential {
    /// Returns the credential of a client that is named after its id.
    #[must_use]
    pub fn client(id: CredentialId, scope: AccessScope) -> Self {
        Self {
            id,
            name: id.to_string(),
            role: Role::Client,
            scope,
        }
    }
}

impl fmt::Display for Credential {
    /// Formats the credential as in `client web-1 (3f2a9c1e07b4)`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} ({})", self.role, self.name, self.id.short())
    }
}

/// A signed token, issued by the leader or a storage node, that lets one credential use one chunk
/// or storage node, like a block access token in HDFS. Only `dfs_rpc::security::CapabilityKeys`
/// interprets the bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Capability(pub [u8; 24]);

impl Capability {
    /// The absent capability, which is never valid.
    pub const NONE: Self = Self([0; 24]);

    /// Parses the wire form. Anything malformed becomes [`Capability::NONE`].
    #[must_use]
    pub fn from_wire(bytes: &[u8]) -> Self {
        bytes.try_into().map_or(Self::NONE, Self)
    }

    /// Returns the wire form, which is empty for [`Capability::NONE`].
    #[must_use]
    pub fn as_wire(&self) -> &[u8] {
        if *self == Self::NONE { &[] } else { &self.0 }
    }
}

impl fmt::Debug for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Capability(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtree_paths_are_normalized() {
        let path: SubtreePath = "//a//b/".parse().expect("valid");
        assert_eq!(path.as_str(), "/a/b");
        assert_eq!(path.components().collect::<Vec<_>>(), [b"a", b"b"]);
        assert_eq!("/".parse(), Ok(SubtreePath::default()));
        assert_eq!(SubtreePath::default().components().count(), 0);
        for bad in ["", "a", "/a/../b", "/.", "/a\n"] {
            assert!(bad.parse::<SubtreePath>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn subtree_does_not_contain_siblings_with_its_prefix() {
        let path: SubtreePath = "/a".parse().expect("valid");
        assert!(path.contains(b"/a") && path.contains(b"/a/b"));
        assert!(!path.contains(b"/ab") && !path.contains(b"/"));
        assert!(SubtreePath::default().contains(b"/ab"));
    }
}
