//! Erasure coding: its settings, and the stripes that it forms.
//!
//! A **stripe** consists of whole data chunks and of parity chunks, which are its **members**. Each
//! member is stored once, on a node of its own. With K data chunks, any K members suffice to
//! compute all others.

use std::{fmt, str::FromStr};

use crate::{
    id::{ChunkId, StripeId},
    layout::ChunkRef,
};

/// Age in seconds at which chunks are encoded, unless a policy sets another.
pub const ERASURE_AFTER_DEFAULT_S: u32 = 3600;

/// The shape of a full stripe: K data chunks and M parity chunks, written `K+M`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ErasureScheme {
    data: u8,
    parity: u8,
}

impl ErasureScheme {
    /// The highest K. A degraded read costs K reads.
    pub const DATA_MAX: u32 = 16;
    /// The highest M. The node that encodes a stripe keeps M chunks in memory.
    pub const PARITY_MAX: u32 = 4;

    /// Returns the scheme `data`+`parity`, or `None` if either is out of range.
    #[must_use]
    pub fn new(data: u32, parity: u32) -> Option<Self> {
        let is_valid =
            (2..=Self::DATA_MAX).contains(&data) && (1..=Self::PARITY_MAX).contains(&parity);
        is_valid.then_some(Self {
            data: data as u8,
            parity: parity as u8,
        })
    }

    /// K, the number of data chunks in a full stripe.
    #[must_use]
    pub fn data(self) -> u32 {
        self.data.into()
    }

    /// M, the number of parity chunks, and of members that may be lost.
    #[must_use]
    pub fn parity(self) -> u32 {
        self.parity.into()
    }

    /// K + M, the number of nodes that a full stripe needs.
    #[must_use]
    pub fn width(self) -> u32 {
        self.data() + self.parity()
    }

    /// The number of replicas that tolerate as many failures.
    #[must_use]
    pub fn equivalent_replicas(self) -> u32 {
        self.parity() + 1
    }

    /// The bytes on disk for `bytes` of data in full stripes.
    #[must_use]
    pub fn stored_bytes(self, bytes: u64) -> u64 {
        bytes.saturating_mul(self.width().into()) / u64::from(self.data)
    }

    /// The bytes of data that full stripes hold in `bytes` on disk.
    #[must_use]
    pub fn usable_bytes(self, bytes: u64) -> u64 {
        bytes / u64::from(self.width()) * u64::from(self.data)
    }
}

impl fmt::Display for ErasureScheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// Whether and how cold chunks are encoded. The text form is `off` or `K+M`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErasureMode {
    /// All chunks are replicated.
    Off,
    /// Cold chunks form stripes of this scheme.
    On(ErasureScheme),
}

impl ErasureMode {
    /// Returns the scheme, unless erasure coding is off.
    #[must_use]
    pub fn scheme(self) -> Option<ErasureScheme> {
        match self {
            Self::Off => None,
            Self::On(scheme) => Some(scheme),
        }
    }
}

impl From<Option<ErasureScheme>> for ErasureMode {
    fn from(scheme: Option<ErasureScheme>) -> Self {
        scheme.map_or(Self::Off, Self::On)
    }
}

impl fmt::Display for ErasureMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::On(scheme) => scheme.fmt(f),
        }
    }
}

/// The text is not an [`ErasureMode`].
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "expected `off` or K+M, such as 4+2, with K from 2 to {} and M from 1 to {}",
    ErasureScheme::DATA_MAX,
    ErasureScheme::PARITY_MAX
)]
pub struct ParseErasureModeError;

impl FromStr for ErasureMode {
    type Err = ParseErasureModeError;

    fn from_str(text: &str) -> Result<Self, ParseErasureModeError> {
        if text == "off" {
            return Ok(Self::Off);
        }
        let scheme = text.split_once('+').and_then(|(data, parity)| {
            ErasureScheme::new(data.parse().ok()?, parity.parse().ok()?)
        });
        scheme.map(Self::On).ok_or(ParseErasureModeError)
    }
}

/// The erasure coding settings of a subvolume or of the cluster. In a subvolume, `None` means the
/// setting of the enclosing subvolume, or else of the cluster. In the cluster, it means the
/// default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ErasurePolicy {
    /// Off by default.
    pub mode: Option<ErasureMode>,
    /// Seconds from the commit of a chunk until it is encoded; see [`ERASURE_AFTER_DEFAULT_S`].
    pub after_s: Option<u32>,
}

/// The code with which the parity of a stripe was computed. The numbers are part of the stored
/// format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ErasureCodec {
    /// Reed-Solomon over GF(2^8) with the polynomial 0x11d, and the matrix of ISA-L's
    /// `gf_gen_cauchy1_matrix`. Shorter data chunks are padded with zeros.
    Cauchy = 1,
}

impl ErasureCodec {
    /// Returns the codec with the number `id`, if this release knows it.
    #[must_use]
    pub fn from_id(id: u32) -> Option<Self> {
        (id == Self::Cauchy as u32).then_some(Self::Cauchy)
    }
}

/// A stripe with the locations of its members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stripe {
    /// Its id, from which the ids of the parity chunks are derived.
    pub id: StripeId,
    /// The code of the parity.
    pub codec: ErasureCodec,
    /// The scheme under which the stripe was encoded. If there were too few chunks to fill the
    /// stripe, it has fewer data chunks than the scheme, but it always has all parity chunks.
    pub scheme: ErasureScheme,
    /// The data chunks, followed by the parity chunks, which are as long as the longest data chunk.
    pub members: Vec<ChunkRef>,
}

impl Stripe {
    /// The number of data chunks, which is also the number of members that are needed to compute
    /// the others.
    #[must_use]
    pub fn data_count(&self) -> usize {
        let parity = self.scheme.parity() as usize;
        self.members.len().saturating_sub(parity)
    }

    /// The data chunks.
    #[must_use]
    pub fn data(&self) -> &[ChunkRef] {
        &self.members[..self.data_count()]
    }

    /// The parity chunks.
    #[must_use]
    pub fn parity(&self) -> &[ChunkRef] {
        &self.members[self.data_count()..]
    }

    /// The length of the longest member in bytes.
    #[must_use]
    pub fn member_length(&self) -> u32 {
        let lengths = self.members.iter().map(|member| member.length);
        lengths.max().unwrap_or(0)
    }

    /// Returns the index of the member `chunk`.
    #[must_use]
    pub fn index_of(&self, chunk: ChunkId) -> Option<usize> {
        self.members.iter().position(|member| member.id == chunk)
    }

    /// Whether the members are distinct, and their number, ids and lengths fit the scheme.
    #[must_use]
    pub fn is_well_formed(&self) -> bool {
        let length = self.data().iter().map(|chunk| chunk.length).max();
        let are_distinct = self
            .members
            .iter()
            .enumerate()
            .all(|(index, member)| self.index_of(member.id) == Some(index));
        (1..=self.scheme.data() as usize).contains(&self.data_count())
            && are_distinct
            && (0..).zip(self.parity()).all(|(index, chunk)| {
                chunk.id == ChunkId::of_parity(self.id, index) && Some(chunk.length) == length
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_parsed_and_printed() {
        for text in ["off", "2+1", "4+2", "6+3", "10+4", "16+4"] {
            let mode: ErasureMode = text.parse().expect(text);
            assert_eq!(mode.to_string(), text);
        }
        for text in ["", "4", "1+1", "4+0", "4+5", "17+2", "4+2+1", "260+2", "on"] {
            assert_eq!(text.parse::<ErasureMode>(), Err(ParseErasureModeError));
        }
    }
}
