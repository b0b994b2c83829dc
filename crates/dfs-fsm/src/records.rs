//! The keys and values of the tables, their encodings, and reads that need only one kind of record.
//!
//! Records are plain data. They refer to each other by id, and know nothing of the rest of the
//! state.

pub(crate) mod change_index;
pub(crate) mod chunk;
pub(crate) mod chunk_index;
mod claim;
pub(crate) mod cloned_file;
mod dentry;
mod event;
mod event_field;
pub(crate) mod event_text;
mod extent;
mod file_kind;
pub(crate) mod garbage;
mod header;
mod inode;
pub(crate) mod node;
mod rebalance;
mod reference_update;
mod security;
mod settings;
mod snapshot;
mod stripe;
mod subvolume;
pub(crate) mod time;
pub(crate) mod trash;
mod wire;
mod xattr;

pub(crate) use self::{
    change_index::{CHANGE_INDEX, ChangeEvent, ChangeKey, RECLAIM_QUEUE, ReclaimTask},
    chunk::CHUNKS,
    chunk_index::{CHUNKS_BY_GROUP, CHUNKS_BY_NODE, HELD_CHUNKS, PENDING_DELETES},
    claim::{ClaimKey, Claimant, DirectoryWriter},
    dentry::{DENTRIES, DIRECTORY_HEIGHTS, DentryKey, LINKS},
    extent::{EXTENTS, ExtentMapId, resolve_chunks},
    garbage::{GARBAGE, GARBAGE_BY_AGE, GarbageEntry, GarbageOrigin},
    inode::{FileContent, HistoryScope, INODES, Inode, InodeKind, S_ISGID},
    node::{NODES, RegistrationRequest},
    reference_update::{ADOPTIONS, Adoption, RECOUNTS, ReferenceStates},
    security::{
        ACCESS_KEYS, AUTHORITIES_MAX, CAPABILITY_KEYS_MAX, CLUSTER_KEYS, CREDENTIALS,
        REVOKED_CREDENTIALS, TOKENS,
    },
    snapshot::{NestedTarget, NewSnapshot, SNAPSHOTS, SnapshotOrigin},
    stripe::{CROWDED_STRIPES, STRIPES},
    subvolume::{CONVERSION_QUEUE, REMOVED_SUBVOLUMES, SUBVOLUMES},
    time::observed_or_now,
    trash::{TRASH, TRASH_BY_AGE, TRASH_BY_PATH},
    xattr::ExtendedAttributes,
};
pub use self::{
    chunk::{ChunkRecord, ChunkUsage, EarlierLayout, LinkState, ReplicaSet},
    chunk_index::{ChunkGroup, ChunkRole},
    cloned_file::{ClonedFile, ClonedFileHeader},
    dentry::Dentry,
    event::{EVENT_BYTES_MAX, EVENTS_MAX, Event, EventKind},
    extent::{FileExtent, index_chunks},
    header::{ClusterHeader, RestoreInfo},
    node::{AdminState, ReplicaClass, SavedPosition, StorageNode},
    rebalance::RebalanceState,
    security::{AccessKeyRecord, ClusterKeys, CredentialRecord, Sha256Digest, TokenRecord},
    settings::{ClusterSettings, RepairLimits},
    snapshot::SnapshotRecord,
    stripe::{StripeMember, StripeMembership, StripeRecord},
    subvolume::Subvolume,
    trash::{FormerAncestor, TrashCursor, TrashEntry, TrashReason},
};
