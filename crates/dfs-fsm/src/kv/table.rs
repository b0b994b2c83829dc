//! The list of tables, and their types.

use std::marker::PhantomData;

/// Identifies a table. The numbers are part of the stored format.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Debug,
    strum::FromRepr,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
#[repr(u8)]
#[expect(missing_docs, reason = "each table is documented where its types are")]
pub enum TableId {
    NamespaceTotals = 10,
    Inodes = 11,
    Dentries = 12,
    Links = 13,
    InodePools = 14,
    DirectoryHeights = 15,

    Extents = 20,
    TrashHeader = 21,
    Trash = 22,
    TrashByAge = 23,
    TrashByPath = 24,
    Garbage = 25,
    GarbageByAge = 26,
    Recounts = 28,
    Adoptions = 29,

    SubvolumeHeader = 30,
    Subvolumes = 31,
    Snapshots = 32,
    ConversionQueue = 33,
    History = 34,
    ChangeIndex = 35,
    ReclaimQueue = 36,
    RemovedSubvolumes = 37,

    ChunkHeader = 40,
    ChunkNodeTotals = 41,
    ChunkGroupTotals = 42,
    Chunks = 43,
    ChunksByNode = 44,
    ChunksByGroup = 45,
    PendingDeletes = 46,
    Stripes = 47,
    CrowdedStripes = 48,

    MirrorSources = 50,
    MirrorCredentials = 51,
    MirrorTargets = 52,

    BackupHolds = 55,
    HeldChunks = 56,

    ClonedFileHeader = 57,
    ClonedFiles = 58,
    ClonedFileQueues = 59,

    ClusterHeader = 60,
    Nodes = 61,
    Sessions = 62,
    Outcomes = 63,
    Events = 64,
    ClusterKeys = 65,
    Tokens = 66,
    Credentials = 67,
    RevokedCredentials = 68,
    AccessKeys = 69,
}

impl TableId {
    /// All tables, in ascending order.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The name of the table in the store and in messages, such as `trash_by_age`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A table with keys of type `K` and values of type `V`.
pub(crate) struct TableSchema<K, V> {
    id: TableId,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> TableSchema<K, V> {
    pub(crate) const fn new(id: TableId) -> Self {
        Self {
            id,
            types: PhantomData,
        }
    }

    pub(crate) fn id(self) -> TableId {
        self.id
    }
}

// Derived implementations would require `K` and `V` to be `Copy`.
impl<K, V> Clone for TableSchema<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for TableSchema<K, V> {}

/// A stored value: a protobuf message, so that fields can be added. In the records that snapshots
/// preserve (inodes, directory entries, links and extents), fields 15 and 31 are reserved for
/// `query::history`.
pub(crate) trait TableValue: Sized {
    fn encode(&self) -> Vec<u8>;
    /// Returns `None` if the bytes are not a valid record.
    fn decode(bytes: &[u8]) -> Option<Self>;
}

/// Implements [`TableValue`] for protobuf messages.
macro_rules! protobuf_record {
    ($($type:ty),*) => {$(
        impl $crate::kv::TableValue for $type {
            fn encode(&self) -> Vec<u8> {
                prost::Message::encode_to_vec(self)
            }

            fn decode(bytes: &[u8]) -> Option<Self> {
                prost::Message::decode(bytes).ok()
            }
        }
    )*};
}
pub(crate) use protobuf_record;

// These are encoded as protobuf's wrapper types, whose only field has the number 1.
protobuf_record!((), u32, u64, Vec<u8>);

impl<T: TableValue> TableValue for std::sync::Arc<T> {
    fn encode(&self) -> Vec<u8> {
        T::encode(self)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        T::decode(bytes).map(Self::new)
    }
}
