//! The tables of the security state. Their records are the messages of the Raft log.

use std::sync::Arc;

use dfs_common::CredentialId;
use dfs_proto::v1;
use prost::Message;

use super::{ClusterKeys, CredentialRecord, Sha256Digest, TokenRecord};
use crate::kv::{TableId, TableSchema, TableValue};

/// Has one record once the state is seeded.
pub(super) struct Keys;

impl TableSchema for Keys {
    const ID: TableId = TableId::ClusterKeys;
    type Key = ();
    type Value = Arc<ClusterKeys>;
}

/// The join tokens by the hash of their secret.
pub(super) struct Tokens;

impl TableSchema for Tokens {
    const ID: TableId = TableId::Tokens;
    type Key = Sha256Digest;
    type Value = Arc<TokenRecord>;
}

pub(super) struct CredentialTable;

impl TableSchema for CredentialTable {
    const ID: TableId = TableId::Credentials;
    type Key = CredentialId;
    type Value = Arc<CredentialRecord>;
}

pub(super) struct RevokedCredentials;

impl TableSchema for RevokedCredentials {
    const ID: TableId = TableId::RevokedCredentials;
    type Key = CredentialId;
    type Value = ();
}

impl TableValue for ClusterKeys {
    fn encode(&self) -> Vec<u8> {
        v1::TrustBundle::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let keys = Self::from(<v1::TrustBundle as Message>::decode(bytes).ok()?);
        keys.is_valid().then_some(keys)
    }
}

impl TableValue for TokenRecord {
    fn encode(&self) -> Vec<u8> {
        v1::TokenRecord::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::TokenRecord::decode(bytes).ok()?.try_into().ok()
    }
}

impl TableValue for CredentialRecord {
    fn encode(&self) -> Vec<u8> {
        v1::LogCredential::from(self).encode_to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        v1::LogCredential::decode(bytes).ok()?.try_into().ok()
    }
}
