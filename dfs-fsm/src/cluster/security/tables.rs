//! The tables of the security state. Their records are the messages of the Raft log.

use std::sync::Arc;

use dfs_common::CredentialId;
use dfs_proto::v1;
use prost::Message;

use super::{ClusterKeys, CredentialRecord, Sha256Digest, TokenRecord};
use crate::kv::{Record, Table, TableId};

/// Has one record once the state is seeded.
pub(super) struct Keys;

impl Table for Keys {
    const ID: TableId = TableId::ClusterKeys;
    type Key = ();
    type Value = Arc<ClusterKeys>;
}

/// The join tokens by the hash of their secret.
pub(super) struct Tokens;

impl Table for Tokens {
    const ID: TableId = TableId::Tokens;
    type Key = Sha256Digest;
    type Value = Arc<TokenRecord>;
}

pub(super) struct Credentials;

impl Table for Credentials {
    const ID: TableId = TableId::Credentials;
    type Key = CredentialId;
    type Value = Arc<CredentialRecord>;
}

pub(super) struct RevokedCredentials;

impl Table for RevokedCredentials {
    const ID: TableId = TableId::RevokedCredentials;
    type Key = CredentialId;
    type Value = ();
}

impl Record for ClusterKeys {
    fn encode(&self) -> Vec<u8> {
        v1::TrustBundle::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let keys = Self::from(<v1::TrustBundle as Message>::decode(bytes).ok()?);
        keys.is_valid().then_some(keys)
    }
}

impl Record for TokenRecord {
    fn encode(&self) -> Vec<u8> {
        v1::TokenRecord::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::TokenRecord::decode(bytes).ok()?.try_into().ok()
    }
}

impl Record for CredentialRecord {
    fn encode(&self) -> Vec<u8> {
        v1::LogCredential::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::LogCredential::decode(bytes).ok()?.try_into().ok()
    }
}
