//! POSIX access control lists, as described in acl(5).
//!
//! An ACL is stored as an extended attribute in the encoding of Linux
//! (`include/uapi/linux/posix_acl_xattr.h`): a 32-bit version, then a 16-bit tag, 16 permission
//! bits and a 32-bit id for each entry, all little-endian.
//!
//! The owner, mask and other entries of an access ACL are the permission bits of the inode's mode.
//! The mode is authoritative: readers of a stored access ACL apply [`PosixAcl::with_mode`], so a
//! mode change never has to rewrite the ACL.

use crate::{ErrorCode, credential::IdentityMapping};

/// The permission to read a file or list a directory.
pub const MAY_READ: u16 = 4;
/// The permission to write a file or change the entries of a directory.
pub const MAY_WRITE: u16 = 2;
/// The permission to look up names in a directory.
pub const MAY_SEARCH: u16 = 1;

/// Name of the extended attribute that holds the access ACL of an inode.
pub const ACCESS_ACL_XATTR: &[u8] = b"system.posix_acl_access";
/// Name of the extended attribute that holds the default ACL of a directory.
pub const DEFAULT_ACL_XATTR: &[u8] = b"system.posix_acl_default";

/// Maximum number of entries; about as many as ext4 stores in a block of 4 KiB.
const ENTRIES_MAX: usize = 500;
const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;
/// The id of an entry that names no user or group.
const UNDEFINED_ID: u32 = u32::MAX;

/// The type of an entry. Entries are sorted in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::FromRepr)]
#[repr(u16)]
enum AclTag {
    Owner = 0x01,
    User = 0x02,
    OwningGroup = 0x04,
    Group = 0x08,
    Mask = 0x10,
    Other = 0x20,
}

impl AclTag {
    fn is_named(self) -> bool {
        matches!(self, Self::User | Self::Group)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AclEntry {
    tag: AclTag,
    /// Read (4), write (2) and execute (1).
    permissions: u16,
    id: u32,
}

impl AclEntry {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first_chunk()?;
        let (permissions, id) = rest.split_first_chunk()?;
        let tag = AclTag::from_repr(u16::from_le_bytes(*tag))?;
        let permissions = u16::from_le_bytes(*permissions);
        let id = u32::from_le_bytes(id.try_into().ok()?);
        if permissions > 0o7 || (tag.is_named() && id == UNDEFINED_ID) {
            return None;
        }
        Some(Self {
            tag,
            permissions,
            id: if tag.is_named() { id } else { UNDEFINED_ID },
        })
    }
}

/// A valid ACL: it has one entry each for the owner, the owning group and others, and a mask if it
/// names any user or group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PosixAcl {
    entries: Vec<AclEntry>,
}

impl PosixAcl {
    /// Decodes the value of an extended attribute.
    ///
    /// # Errors
    /// `InvalidArgument` if the value is not a valid ACL; `NoSpace` if it has over 500 entries.
    pub fn decode(value: &[u8]) -> Result<Self, ErrorCode> {
        let entries: Vec<AclEntry> = value
            .strip_prefix(&VERSION.to_le_bytes())
            .and_then(|body| body.chunks(ENTRY_BYTES).map(AclEntry::decode).collect())
            .ok_or(ErrorCode::InvalidArgument)?;
        if entries.len() > ENTRIES_MAX {
            return Err(ErrorCode::NoSpace);
        }
        let acl = Self { entries };
        let is_ordered = acl.entries.is_sorted_by(|first, second| {
            first.tag < second.tag || (first.tag == second.tag && first.tag.is_named())
        });
        let is_complete = [AclTag::Owner, AclTag::OwningGroup, AclTag::Other]
            .into_iter()
            .all(|tag| acl.permissions(tag).is_some());
        let lacks_mask = acl.is_minimal() && acl.entries.iter().any(|entry| entry.tag.is_named());
        if !is_ordered || !is_complete || lacks_mask {
            return Err(ErrorCode::InvalidArgument);
        }
        Ok(acl)
    }

    /// Returns the minimal ACL that is equivalent to `mode`.
    #[must_use]
    pub fn from_mode(mode: u32) -> Self {
        let entries = [AclTag::Owner, AclTag::OwningGroup, AclTag::Other].map(|tag| AclEntry {
            tag,
            permissions: 0,
            id: UNDEFINED_ID,
        });
        let entries = entries.to_vec();
        Self { entries }.with_mode(mode)
    }

    /// Returns whether this access ACL grants all of `wanted` ([`MAY_READ`] and so on) to some user
    /// as which `identity` may act, other than the owner. `owning_gid` is the group of the inode.
    /// Implements the access check algorithm of acl(5).
    #[must_use]
    pub fn grants(&self, identity: IdentityMapping, owning_gid: u32, wanted: u16) -> bool {
        let mask = self.permissions(AclTag::Mask).unwrap_or(0o7);
        let is_sufficient = |entry: &AclEntry| entry.permissions & mask & wanted == wanted;
        let entries = self.entries.iter();
        let mut users = entries
            .clone()
            .filter(|entry| entry.tag == AclTag::User && identity.allows_user(entry.id));
        let mut groups = entries
            .filter(|entry| match entry.tag {
                AclTag::OwningGroup => identity.allows_group(owning_gid),
                AclTag::Group => identity.allows_group(entry.id),
                AclTag::Owner | AclTag::User | AclTag::Mask | AclTag::Other => false,
            })
            .peekable();
        let grants_others = self.permissions(AclTag::Other).unwrap_or(0) & wanted == wanted;
        match identity {
            IdentityMapping::Trusted => true,
            IdentityMapping::RootSquash => grants_others || users.chain(groups).any(is_sufficient),
            IdentityMapping::Fixed { .. } => match users.next() {
                Some(user) => is_sufficient(user),
                None if groups.peek().is_some() => groups.any(is_sufficient),
                None => grants_others,
            },
        }
    }

    /// Encodes the ACL as the value of an extended attribute.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut value = VERSION.to_le_bytes().to_vec();
        for entry in &self.entries {
            value.extend((entry.tag as u16).to_le_bytes());
            value.extend(entry.permissions.to_le_bytes());
            value.extend(entry.id.to_le_bytes());
        }
        value
    }

    /// Whether a mode expresses the whole ACL. A minimal access ACL is not stored.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        self.permissions(AclTag::Mask).is_none()
    }

    /// Returns `mode` with the permission bits (`0o777`) that correspond to this ACL.
    #[must_use]
    pub fn apply_to_mode(&self, mode: u32) -> u32 {
        let mut mode = mode & !0o777;
        for (tag, shift) in self.mode_classes() {
            mode |= u32::from(self.permissions(tag).unwrap_or(0)) << shift;
        }
        mode
    }

    /// Returns the ACL after a change of the inode's mode to `mode`.
    #[must_use]
    pub fn with_mode(mut self, mode: u32) -> Self {
        for (tag, shift) in self.mode_classes() {
            for entry in self.entries.iter_mut().filter(|entry| entry.tag == tag) {
                entry.permissions = ((mode >> shift) & 0o7) as u16;
            }
        }
        self
    }

    fn permissions(&self, tag: AclTag) -> Option<u16> {
        let entry = self.entries.iter().find(|entry| entry.tag == tag)?;
        Some(entry.permissions)
    }

    /// The entries that correspond to the mode, each with the position of its bits.
    fn mode_classes(&self) -> [(AclTag, u32); 3] {
        let group_class = if self.is_minimal() {
            AclTag::OwningGroup
        } else {
            AclTag::Mask
        };
        [(AclTag::Owner, 6), (group_class, 3), (AclTag::Other, 0)]
    }
}

/// The mode and access ACL of a new inode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InitialPermissions {
    /// Permission bits.
    pub mode: u32,
    /// The access ACL; `None` if the mode expresses it.
    pub access_acl: Option<PosixAcl>,
}

impl InitialPermissions {
    /// Limits the requested `mode` by the default ACL of the parent directory or, if there is none,
    /// by `umask`.
    #[must_use]
    pub fn new(mode: u32, umask: u32, default_acl: Option<&PosixAcl>) -> Self {
        let Some(default_acl) = default_acl else {
            return Self {
                mode: mode & !(umask & 0o777),
                access_acl: None,
            };
        };
        let mode = mode & default_acl.apply_to_mode(mode);
        Self {
            mode,
            access_acl: (!default_acl.is_minimal()).then(|| default_acl.clone().with_mode(mode)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AclTag::*, *};

    const NONE: u32 = UNDEFINED_ID;

    fn encoded(entries: &[(AclTag, u16, u32)]) -> Vec<u8> {
        let entries = entries.iter().map(|&(tag, permissions, id)| AclEntry {
            tag,
            permissions,
            id,
        });
        let entries = entries.collect();
        PosixAcl { entries }.encode()
    }

    /// `u::rwx,u:7:rw-,g::r--,g:9:-w-,m::rwx,o::r--`
    fn extended() -> PosixAcl {
        let value = encoded(&[
            (Owner, 7, NONE),
            (User, 6, 7),
            (OwningGroup, 4, NONE),
            (Group, 2, 9),
            (Mask, 7, NONE),
            (Other, 4, NONE),
        ]);
        PosixAcl::decode(&value).unwrap()
    }

    #[test]
    fn linux_encoding_round_trips() {
        let value =
            hex::decode("0200000001000600ffffffff04000400ffffffff20000000ffffffff").unwrap();
        let acl = PosixAcl::decode(&value).unwrap();
        assert!(acl.is_minimal());
        assert_eq!(acl.apply_to_mode(0o2777), 0o2640);
        assert_eq!(acl.encode(), value);
    }

    #[test]
    fn invalid_values_are_rejected() {
        let owner = (Owner, 6, NONE);
        let group = (OwningGroup, 4, NONE);
        let mask = (Mask, 4, NONE);
        let other = (Other, 0, NONE);
        let valid = encoded(&[owner, group, other]);
        for value in [
            Vec::new(),
            valid[..valid.len() - 1].to_vec(),
            [&[1], &valid[1..]].concat(),
            [&valid[..], &[0x40, 0, 0, 0, 0, 0, 0, 0]].concat(),
            encoded(&[]),
            encoded(&[owner, other]),
            encoded(&[group, owner, other]),
            encoded(&[owner, owner, group, other]),
            encoded(&[owner, (User, 4, 7), group, other]),
            encoded(&[owner, (User, 4, NONE), group, mask, other]),
            encoded(&[owner, group, (Other, 8, NONE)]),
        ] {
            let result = PosixAcl::decode(&value);
            assert_eq!(result, Err(ErrorCode::InvalidArgument), "{value:?}");
        }
        let mut entries = vec![owner];
        entries.extend((0..500).map(|uid| (User, 4, uid)));
        entries.extend([group, mask, other]);
        assert_eq!(
            PosixAcl::decode(&encoded(&entries)),
            Err(ErrorCode::NoSpace)
        );
    }

    #[test]
    fn group_bits_of_the_mode_are_the_mask() {
        assert_eq!(extended().apply_to_mode(0), 0o774);
        let acl = extended().with_mode(0o610);
        assert_eq!(acl.apply_to_mode(0), 0o610);
        assert_eq!(acl.permissions(OwningGroup), Some(4));
    }

    #[test]
    fn first_matching_class_decides_for_a_fixed_identity() {
        let grants = |acl: &PosixAcl, uid, gid, wanted| {
            acl.grants(IdentityMapping::Fixed { uid, gid }, 5, wanted)
        };
        let acl = extended();
        assert!(grants(&acl, 7, 1, MAY_READ | MAY_WRITE));
        assert!(grants(&acl, 8, 9, MAY_WRITE) && !grants(&acl, 8, 9, MAY_READ));
        assert!(grants(&acl, 8, 5, MAY_READ) && !grants(&acl, 8, 5, MAY_WRITE));
        assert!(grants(&acl, 8, 1, MAY_READ) && !grants(&acl, 8, 1, MAY_WRITE));
        assert!(!grants(&acl.with_mode(0o746), 7, 1, MAY_WRITE), "masked");
    }

    #[test]
    fn root_squash_gets_every_entry_except_those_of_root() {
        let squash = IdentityMapping::RootSquash;
        assert!(PosixAcl::from_mode(0o640).grants(squash, 5, MAY_READ));
        assert!(!PosixAcl::from_mode(0o640).grants(squash, 0, MAY_READ));
        assert!(PosixAcl::from_mode(0o604).grants(squash, 0, MAY_READ));
        assert!(extended().grants(squash, 0, MAY_WRITE));
        assert!(!extended().grants(squash, 0, MAY_SEARCH));
    }

    #[test]
    fn default_acl_replaces_the_umask() {
        assert_eq!(InitialPermissions::new(0o2666, 0o027, None).mode, 0o2640);
        let inherited = InitialPermissions::new(0o2666, 0o077, Some(&extended()));
        assert_eq!(inherited.mode, 0o2664);
        assert_eq!(inherited.access_acl, Some(extended().with_mode(0o664)));
    }
}
