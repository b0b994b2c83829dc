//! Conversion of the settings of erasure coding, and of stripes.

use dfs_types::{
    ChunkRef, StripeId,
    erasure::{ErasureCodec, ErasureMode, ErasurePolicy, ErasureScheme, Stripe},
    layout::CHUNK_SIZE_MAX,
};

use super::{id_bytes, malformed};
use crate::{status::RpcError, v1};

/// Parses a stripe id, which has 16 bytes.
///
/// # Errors
/// Fails if the length is wrong.
pub fn stripe_id(bytes: &[u8]) -> Result<StripeId, RpcError> {
    StripeId::from_slice(bytes).ok_or_else(|| malformed("stripe id"))
}

impl From<ErasureMode> for v1::ErasureScheme {
    fn from(mode: ErasureMode) -> Self {
        mode.scheme().map_or_else(Self::default, Into::into)
    }
}

impl From<ErasureScheme> for v1::ErasureScheme {
    fn from(scheme: ErasureScheme) -> Self {
        Self {
            data: scheme.data(),
            parity: scheme.parity(),
        }
    }
}

impl TryFrom<v1::ErasureScheme> for ErasureScheme {
    type Error = RpcError;

    fn try_from(wire: v1::ErasureScheme) -> Result<Self, RpcError> {
        Self::new(wire.data, wire.parity).ok_or_else(|| malformed("erasure coding scheme"))
    }
}

impl TryFrom<v1::ErasureScheme> for ErasureMode {
    type Error = RpcError;

    fn try_from(wire: v1::ErasureScheme) -> Result<Self, RpcError> {
        if wire == v1::ErasureScheme::default() {
            return Ok(Self::Off);
        }
        wire.try_into().map(Self::On)
    }
}

impl From<ErasurePolicy> for v1::ErasurePolicy {
    fn from(policy: ErasurePolicy) -> Self {
        Self {
            scheme: policy.mode.map(Into::into),
            after_s: policy.after_s,
        }
    }
}

impl TryFrom<v1::ErasurePolicy> for ErasurePolicy {
    type Error = RpcError;

    fn try_from(wire: v1::ErasurePolicy) -> Result<Self, RpcError> {
        Ok(Self {
            mode: wire.scheme.map(TryInto::try_into).transpose()?,
            after_s: wire.after_s,
        })
    }
}

impl From<&Stripe> for v1::Stripe {
    fn from(stripe: &Stripe) -> Self {
        Self {
            stripe_id: id_bytes(stripe.id.as_bytes()),
            codec: stripe.codec as u32,
            scheme: Some(stripe.scheme.into()),
            members: stripe.members.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Stripe> for Stripe {
    type Error = RpcError;

    /// Accepts only a [well-formed](Stripe::is_well_formed) stripe with a known codec.
    fn try_from(wire: v1::Stripe) -> Result<Self, RpcError> {
        let members = wire.members.into_iter().map(ChunkRef::try_from);
        let stripe = Self {
            id: stripe_id(&wire.stripe_id)?,
            codec: ErasureCodec::from_id(wire.codec).ok_or_else(|| malformed("codec id"))?,
            scheme: wire.scheme.unwrap_or_default().try_into()?,
            members: members.collect::<Result<_, _>>()?,
        };
        if !stripe.is_well_formed() || stripe.member_length() > CHUNK_SIZE_MAX {
            return Err(malformed("stripe"));
        }
        Ok(stripe)
    }
}
