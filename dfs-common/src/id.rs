//! Identifiers. Each kind has its own type, so that a chunk id cannot be passed as a file id.
//!
//! Identifiers are never reused: numeric ids only increase, and the others contain random bits or
//! are a hash of such bits.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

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
    Uuid, 16
);
bytes_id!(
    /// Permanent identifier of a cluster, stored in the identity file of every data directory.
    ClusterId, 16
);
bytes_id!(
    /// Identifies the chunks that one writer uploads for one commit: the inode number (big endian)
    /// followed by 64 random bits. Never reused.
    FileId, 16
);
bytes_id!(
    /// One chunk: SHA-256 of (file id, index, attempt).
    ChunkId, 32
);
bytes_id!(
    /// Identifies a credential: the first 16 bytes of the SHA-256 of its public key.
    CredentialId, 16
);
number_id!(
    /// Inode number, stable for the life of the file and never reused. The upper 16 bits are the
    /// metadata group, currently 0.
    InodeId, u64
);
number_id!(
    /// Id of a storage node, assigned by the metadata leader at its first registration and never
    /// reused.
    NodeId, u32
);
number_id!(
    /// A client session.
    SessionId, u64
);

impl InodeId {
    /// The root directory.
    pub const ROOT: Self = Self(1);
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

impl FileId {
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

/// An object that a client uses and that the leader must not garbage-collect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Pin {
    /// An open file, which survives being unlinked.
    Inode(InodeId),
    /// Chunks that are stored but not committed yet.
    Upload(FileId),
}

impl ChunkId {
    /// The id of chunk `index` of `file_id` in attempt `attempt`. Each attempt has a new
    /// id, because the bytes stored under an id never change. `attempt` must be random: storage
    /// nodes accept it as proof that a client has named the chunk.
    #[must_use]
    pub fn derive(file_id: FileId, index: u64, attempt: u64) -> Self {
        let mut input = [0; 32];
        input[..16].copy_from_slice(&file_id.0);
        input[16..24].copy_from_slice(&index.to_be_bytes());
        input[24..].copy_from_slice(&attempt.to_be_bytes());
        Self(sha256(&input))
    }

    /// The id of the chunk that the compaction job with `file_id` writes. No input of
    /// [`ChunkId::derive`] yields it, so no client can store a chunk under it.
    #[must_use]
    pub fn of_compaction(file_id: FileId) -> Self {
        Self(sha256(&file_id.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_round_trips() {
        let id = ChunkId::derive(FileId([7; 16]), 3, 0);
        assert_eq!(id.to_string().parse::<ChunkId>().as_ref(), Ok(&id));
        assert_eq!(ChunkId::from_slice(id.as_bytes()), Some(id));
    }

    #[test]
    fn malformed_text_is_rejected() {
        for text in ["", "00", "zz", &"+f".repeat(16), &"é".repeat(16)] {
            assert!(text.parse::<FileId>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn chunk_ids_differ_by_each_part() {
        let a = ChunkId::derive(FileId([1; 16]), 0, 0);
        assert_ne!(a, ChunkId::derive(FileId([2; 16]), 0, 0));
        assert_ne!(a, ChunkId::derive(FileId([1; 16]), 1, 0));
        assert_ne!(a, ChunkId::derive(FileId([1; 16]), 0, 1));
    }
}
