//! Identifiers. Each kind has its own type, so that a chunk id cannot be passed as an upload id.
//!
//! Identifiers are never reused: numeric ids only increase, and the others contain random bits or
//! are a hash of such bits.

use std::{fmt, ops::Range, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::checksum::sha256;

/// The text is not a hexadecimal identifier of the expected length.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{text:?} is not an identifier of {expected_bytes} bytes in hexadecimal")]
pub struct ParseIdError {
    text: String,
    expected_bytes: usize,
}

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $len:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// Length in bytes.
            pub const LEN: usize = $len;

            /// The raw bytes, as sent on the wire.
            #[must_use]
            pub fn as_bytes(&self) -> &[u8] {
                &self.0
            }

            /// Converts raw bytes to an identifier; `None` if the length is wrong.
            #[must_use]
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self)
            }

            /// Whether all bytes are zero, which is never the case for a real identifier.
            #[must_use]
            pub fn is_zero(&self) -> bool {
                self.0.iter().all(|b| *b == 0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let mut bytes = [0; $len];
                match hex::decode_to_slice(text, &mut bytes) {
                    Ok(()) => Ok(Self(bytes)),
                    Err(_) => Err(ParseIdError { text: text.to_owned(), expected_bytes: $len }),
                }
            }
        }
    };
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident, $int:ty) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

bytes_id!(
    /// A random 128-bit identifier without a more specific type, for example of a client or of a
    /// data directory.
    Uuid,
    16
);
bytes_id!(
    /// Permanent identifier of a cluster, stored in the identity file of every data directory.
    ClusterId,
    16
);
bytes_id!(
    /// Identifies the chunks that one writer uploads for one commit: the inode number (big endian)
    /// followed by 64 random bits. Never reused.
    UploadId,
    16
);
bytes_id!(
    /// Identifies a stripe of erasure-coded chunks. It is the [`UploadId`] of the parity chunks.
    StripeId,
    16
);
bytes_id!(
    /// Identifies a credential: the first 16 bytes of the SHA-256 of its public key.
    CredentialId,
    16
);
number_id!(
    /// Inode number, stable for the life of the file and never reused.
    ///
    /// | bits | content |
    /// |---|---|
    /// | 63 | set for a `.snapshot` directory and the inodes below it |
    /// | 48..63 | the [slot](SnapshotId::slot) of the snapshot, or 0 |
    /// | 44..48 | the [`MetaGroupId`] |
    /// | 0..44 | a sequence number within the group |
    ///
    /// The number of an inode in a snapshot and the id of a chunk both contain only the low 48 bits
    /// of the original number. That is why the group is within these bits.
    InodeId,
    u64
);
number_id!(
    /// Id of a storage node, assigned by the metadata leader at its first registration and never
    /// reused.
    NodeId,
    u32
);
number_id!(
    /// A client session.
    SessionId,
    u64
);

number_id!(
    /// A subvolume: a directory tree with its own snapshots, quota and policy. Never reused.
    SubvolumeId,
    u32
);
number_id!(
    /// A snapshot of a subvolume. Ids ascend across all subvolumes and are never reused.
    SnapshotId,
    u32
);

/// A Raft group that stores a part of the namespace and assigns its inode numbers. A cluster
/// currently has only [`MetaGroupId::ROOT`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct MetaGroupId(u8);

impl MetaGroupId {
    /// The group of the root directory.
    pub const ROOT: Self = Self(0);

    /// The inode numbers that the group may assign.
    #[must_use]
    pub const fn inodes(self) -> Range<InodeId> {
        let first = (self.0 as u64) << InodeId::GROUP_SHIFT;
        InodeId(first)..InodeId(first + (1 << InodeId::GROUP_SHIFT))
    }
}

impl SubvolumeId {
    /// Stands for everything outside of subvolumes.
    pub const NONE: Self = Self(0);
}

impl SnapshotId {
    /// Number of distinct values of [`SnapshotId::slot`].
    pub const SLOTS: u32 = 1 << 15;

    /// The part of the id that the inode numbers in the snapshot contain. Ids are assigned so that
    /// the slot is not 0, and no two existing snapshots have the same slot.
    #[must_use]
    pub const fn slot(self) -> u16 {
        (self.0 % Self::SLOTS) as u16
    }
}

impl InodeId {
    /// The root directory.
    pub const ROOT: Self = Self(1);

    const SNAPSHOT_FLAG: u64 = 1 << 63;
    const SLOT_SHIFT: u32 = 48;
    const GROUP_SHIFT: u32 = 44;
    /// The group and the sequence number.
    const ORIGINAL_MASK: u64 = (1 << Self::SLOT_SHIFT) - 1;

    /// The group that stores the inode, which may be in a snapshot.
    #[must_use]
    pub const fn group(self) -> MetaGroupId {
        MetaGroupId(((self.0 & Self::ORIGINAL_MASK) >> Self::GROUP_SHIFT) as u8)
    }

    /// The number under which this inode appears in `snapshot`.
    #[must_use]
    pub const fn in_snapshot(self, snapshot: SnapshotId) -> Self {
        Self(self.snapshot_directory().0 | (snapshot.slot() as u64) << Self::SLOT_SHIFT)
    }

    /// The number under which this inode appears in the snapshot that contains `other`.
    #[must_use]
    pub const fn in_snapshot_of(self, other: Self) -> Self {
        Self(self.0 & Self::ORIGINAL_MASK | other.0 & !Self::ORIGINAL_MASK)
    }

    /// The number that this inode has outside of snapshots.
    #[must_use]
    pub const fn original(self) -> Self {
        Self(self.0 & Self::ORIGINAL_MASK)
    }

    /// The number of the `.snapshot` directory in this directory.
    #[must_use]
    pub const fn snapshot_directory(self) -> Self {
        Self(self.0 & Self::ORIGINAL_MASK | Self::SNAPSHOT_FLAG)
    }

    /// Whether this is a `.snapshot` directory or an inode below one. These cannot be modified.
    #[must_use]
    pub const fn is_snapshot(self) -> bool {
        self.0 & Self::SNAPSHOT_FLAG != 0
    }

    /// Whether the inode is in a snapshot, and so never changes. This is false for a `.snapshot`
    /// directory, whose entries change with the snapshots.
    #[must_use]
    pub const fn is_in_snapshot(self) -> bool {
        matches!(self.snapshot_parts(), Some((1.., _)))
    }

    /// Splits a number for which [`InodeId::is_snapshot`] holds into the slot of the snapshot (0
    /// for a `.snapshot` directory) and the number of the original inode.
    #[must_use]
    pub const fn snapshot_parts(self) -> Option<(u16, Self)> {
        if !self.is_snapshot() {
            return None;
        }
        let slot = ((self.0 & !Self::SNAPSHOT_FLAG) >> Self::SLOT_SHIFT) as u16;
        Some((slot, Self(self.0 & Self::ORIGINAL_MASK)))
    }
}

impl Uuid {
    /// A fresh random identifier from the operating system's generator.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl ClusterId {
    /// A fresh random identifier.
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }
}

impl CredentialId {
    /// The id of the credential that has this SubjectPublicKeyInfo (DER).
    #[must_use]
    pub fn of_public_key(public_key: &[u8]) -> Self {
        let hash = sha256(public_key);
        Self(*hash.first_chunk().expect("a hash has 32 bytes"))
    }

    /// The first 12 hexadecimal digits, as shown to administrators.
    #[must_use]
    pub fn short(&self) -> String {
        hex::encode(&self.0[..6])
    }
}

impl UploadId {
    /// A fresh identifier for chunks of the file `ino`.
    #[must_use]
    pub fn generate(ino: InodeId) -> Self {
        let id = u128::from(ino.0) << 64 | u128::from(rand::random::<u64>());
        Self(id.to_be_bytes())
    }

    /// The file that the chunks were written for.
    #[must_use]
    pub fn ino(self) -> InodeId {
        InodeId((u128::from_be_bytes(self.0) >> 64) as u64)
    }
}

impl StripeId {
    /// A fresh identifier for a stripe that begins with `chunk`.
    #[must_use]
    pub fn generate(chunk: ChunkId) -> Self {
        Self(UploadId::generate(chunk.ino()).0)
    }

    /// The upload id under which the chunks are stored while the stripe is being encoded.
    #[must_use]
    pub fn upload_id(self) -> UploadId {
        UploadId(self.0)
    }
}

/// An object that a client uses and that the leader must not garbage-collect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Pin {
    /// An open file, which survives being unlinked.
    Inode(InodeId),
    /// Chunks that are stored but not committed yet.
    Upload(UploadId),
}

/// Identifies one chunk. Ids are ordered bytewise and consist of:
///
/// | bytes | content |
/// |---|---|
/// | 0..2 | shard: uniform, but equal for nearby chunks of nearby inodes |
/// | 2..8 | the low 48 bits of the inode that the chunk was written for (big endian) |
/// | 8..40 | name: SHA-256 of (upload id, index, attempt) |
///
/// The first 8 bytes make the chunks of consecutively created files adjacent in sorted tables.
/// Many chunks share them, so use [`ChunkId::name`] wherever a uniform value is needed. The text
/// form is `<16 hex digits>-<64 hex digits>`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId(pub [u8; ChunkId::LEN]);

impl ChunkId {
    /// Length in bytes.
    pub const LEN: usize = 40;
    /// The lowest value, for range bounds.
    pub const MIN: Self = Self([0; Self::LEN]);
    /// The highest value, for range bounds.
    pub const MAX: Self = Self([0xff; Self::LEN]);
    /// The chunk without replicas that stands, on the target of a mirror, for all data that a
    /// source has lost. Reads of this chunk fail, whereas a hole would return zeros.
    pub const LOST: Self = {
        let mut bytes = [0; Self::LEN];
        bytes[Self::LEN - 1] = 1;
        Self(bytes)
    };

    const PREFIX_LEN: usize = 8;
    /// 2^8 consecutive inodes share a shard.
    const INODE_RUN_BITS: u32 = 8;
    /// 2^6 consecutive chunks of a file share a shard.
    const INDEX_RUN_BITS: u32 = 6;

    /// The id of chunk `index` of `upload_id` in attempt `attempt`. Each attempt has a new id,
    /// because the bytes stored under an id never change. `attempt` must be random, because storage
    /// nodes take the knowledge of it as proof that the client has derived this id itself, and has
    /// not copied the id of another client's chunk.
    #[must_use]
    pub fn derive(upload_id: UploadId, index: u64, attempt: u64) -> Self {
        let mut input = [0; 32];
        input[..16].copy_from_slice(&upload_id.0);
        input[16..24].copy_from_slice(&index.to_be_bytes());
        input[24..].copy_from_slice(&attempt.to_be_bytes());

        let ino = upload_id.ino();
        let mut run = [0; 16];
        run[..8].copy_from_slice(&(ino.0 >> Self::INODE_RUN_BITS).to_be_bytes());
        run[8..].copy_from_slice(&(index >> Self::INDEX_RUN_BITS).to_be_bytes());
        Self::from_hashes(&sha256(&run), ino, sha256(&input))
    }

    /// The id of the chunk that the compaction job with `upload_id` writes. No input of
    /// [`ChunkId::derive`] yields it, so no client can store a chunk under it.
    #[must_use]
    pub fn of_compaction(upload_id: UploadId) -> Self {
        let name = sha256(&upload_id.0);
        Self::from_hashes(&name, upload_id.ino(), name)
    }

    /// The id of the parity chunk `index` of a stripe. As with [`ChunkId::of_compaction`], no
    /// client can store a chunk under this id.
    #[must_use]
    pub fn of_parity(stripe: StripeId, index: u8) -> Self {
        let mut input = [index; StripeId::LEN + 1];
        input[..StripeId::LEN].copy_from_slice(&stripe.0);
        Self::from_hashes(&sha256(&stripe.0), stripe.upload_id().ino(), sha256(&input))
    }

    fn from_hashes(shard_hash: &[u8; 32], ino: InodeId, name: [u8; 32]) -> Self {
        let mut prefix = ino.0.to_be_bytes();
        prefix[..2].copy_from_slice(&shard_hash[..2]);
        Self::from_parts(prefix, name)
    }

    fn from_parts(prefix: [u8; Self::PREFIX_LEN], name: [u8; 32]) -> Self {
        let mut bytes = [0; Self::LEN];
        bytes[..Self::PREFIX_LEN].copy_from_slice(&prefix);
        bytes[Self::PREFIX_LEN..].copy_from_slice(&name);
        Self(bytes)
    }

    /// Converts raw bytes to an identifier; `None` if the length is wrong.
    #[must_use]
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// The raw bytes, as sent on the wire.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Whether all bytes are zero, which is never the case for a real identifier.
    #[must_use]
    pub fn is_zero(&self) -> bool {
        *self == Self::MIN
    }

    fn prefix(&self) -> &[u8; Self::PREFIX_LEN] {
        self.0.first_chunk().expect("an id starts with its prefix")
    }

    /// The inode that the chunk was written for.
    #[must_use]
    pub fn ino(&self) -> InodeId {
        InodeId(u64::from_be_bytes(*self.prefix()) & InodeId::ORIGINAL_MASK)
    }

    /// The group of the inode that the chunk was written for.
    #[must_use]
    pub fn group(&self) -> MetaGroupId {
        self.ino().group()
    }

    /// The SHA-256 part, which is unique by itself.
    #[must_use]
    pub fn name(&self) -> &[u8; 32] {
        self.0.last_chunk().expect("an id ends with its name")
    }

    /// The first 12 hexadecimal digits of the name, as shown to administrators.
    #[must_use]
    pub fn short(&self) -> String {
        hex::encode(&self.name()[..6])
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = hex::encode(self.prefix());
        write!(f, "{prefix}-{}", hex::encode(self.name()))
    }
}

impl fmt::Debug for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChunkId({self})")
    }
}

/// The text is not a chunk id.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{text:?} is not a chunk id: expected 16 hexadecimal digits, a hyphen and 64 more")]
pub struct ParseChunkIdError {
    text: String,
}

impl FromStr for ChunkId {
    type Err = ParseChunkIdError;

    fn from_str(text: &str) -> Result<Self, ParseChunkIdError> {
        let malformed = || ParseChunkIdError {
            text: text.to_owned(),
        };
        let (prefix, name) = text.split_once('-').ok_or_else(malformed)?;
        let mut bytes = [0; Self::LEN];
        hex::decode_to_slice(prefix, &mut bytes[..Self::PREFIX_LEN]).map_err(|_| malformed())?;
        hex::decode_to_slice(name, &mut bytes[Self::PREFIX_LEN..]).map_err(|_| malformed())?;
        Ok(Self(bytes))
    }
}

// serde implements its traits only for arrays of up to 32 elements.
impl Serialize for ChunkId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.prefix(), self.name()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ChunkId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (prefix, name) = Deserialize::deserialize(deserializer)?;
        Ok(Self::from_parts(prefix, name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_round_trips() {
        let id = ChunkId::derive(UploadId([7; 16]), 3, 0);
        assert_eq!(id.to_string().parse::<ChunkId>().as_ref(), Ok(&id));
        assert_eq!(ChunkId::from_slice(id.as_bytes()), Some(id));
    }

    #[test]
    fn malformed_text_is_rejected() {
        for text in ["", "00", "zz", &"+f".repeat(16), &"é".repeat(16)] {
            assert!(text.parse::<UploadId>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn chunk_id_text_needs_both_parts() {
        let text = ChunkId([0xab; ChunkId::LEN]).to_string();
        assert_eq!(text, format!("{}-{}", "ab".repeat(8), "ab".repeat(32)));
        for malformed in [&text[17..], &text[2..], &text[..79], &text.replace('-', "")] {
            assert!(malformed.parse::<ChunkId>().is_err(), "{malformed:?}");
        }
    }

    fn chunk_of(ino: u64, index: u64) -> ChunkId {
        ChunkId::derive(UploadId::generate(InodeId(ino)), index, rand::random())
    }

    /// The first and the last inode number of every group.
    fn boundary_inodes() -> impl Iterator<Item = (MetaGroupId, InodeId)> {
        (0..16).map(MetaGroupId).flat_map(|group| {
            let Range { start, end } = group.inodes();
            [(group, start), (group, InodeId(end.0 - 1))]
        })
    }

    #[test]
    fn snapshot_inodes_keep_their_group() {
        for (group, ino) in boundary_inodes() {
            assert_eq!(ino.group(), group);
            assert!(!ino.is_snapshot());
            assert_eq!(ino.snapshot_directory().group(), group);
            assert_eq!(ino.snapshot_directory().snapshot_parts(), Some((0, ino)));
            for snapshot in [1, SnapshotId::SLOTS - 1].map(SnapshotId) {
                let copy = ino.in_snapshot(snapshot);
                assert_eq!(copy.group(), group);
                assert_eq!(copy.snapshot_parts(), Some((snapshot.slot(), ino)));
            }
        }
    }

    #[test]
    fn chunk_ids_keep_the_group_of_their_inode() {
        for (group, ino) in boundary_inodes() {
            assert_eq!(chunk_of(ino.0, 0).group(), group);
            let compacted = ChunkId::of_compaction(UploadId::generate(ino));
            assert_eq!(compacted.group(), group);
        }
    }

    #[test]
    fn chunks_of_consecutive_inodes_are_adjacent() {
        let ids: Vec<_> = (512..768).map(|ino| chunk_of(ino, ino % 64)).collect();
        assert!(ids.is_sorted());
        assert!(ids.iter().all(|id| id.0[..2] == ids[0].0[..2]));
    }

    #[test]
    fn shards_are_balanced_across_inodes_and_within_a_large_file() {
        let many_files = (0..4096).map(|run| chunk_of(run << 8, 0));
        let one_file = (0..4096).map(|run| chunk_of(7, run << 6));
        for ids in [many_files.collect::<Vec<_>>(), one_file.collect()] {
            let mut counts = [0; 16];
            for id in ids {
                counts[usize::from(id.0[0] >> 4)] += 1;
            }
            assert!(counts.iter().all(|n| (180..340).contains(n)), "{counts:?}");
        }
    }

    #[test]
    fn short_form_distinguishes_chunks_of_one_file() {
        assert_ne!(chunk_of(7, 0).short(), chunk_of(7, 1).short());
    }

    #[test]
    fn chunk_ids_differ_by_each_part() {
        let a = ChunkId::derive(UploadId([1; 16]), 0, 0);
        assert_ne!(a, ChunkId::derive(UploadId([2; 16]), 0, 0));
        assert_ne!(a, ChunkId::derive(UploadId([1; 16]), 1, 0));
        assert_ne!(a, ChunkId::derive(UploadId([1; 16]), 0, 1));
    }
}
