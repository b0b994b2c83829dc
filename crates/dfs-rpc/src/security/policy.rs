//! The role table: which roles may call which RPC. An RPC that is not listed is denied.
//!
//! The table is the first of two checks. The handlers then apply the caller's
//! [`AccessScope`](dfs_types::credential::AccessScope) and capabilities.

use dfs_types::credential::Role::{self, Admin, Client, Meta, Mirror, S3, Storage};

/// The callers that an RPC accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Anyone, even without a certificate.
    Anonymous,
    /// Credentials with one of these roles.
    Roles(&'static [Role]),
}

const FILE_USERS: Access = Access::Roles(&[Client, Admin]);
/// The source of a mirror reads its target, and stores chunks there.
const CHUNK_USERS: Access = Access::Roles(&[Client, Admin, Mirror]);
const ADMINS: Access = Access::Roles(&[Admin]);
const META_NODES: Access = Access::Roles(&[Meta]);
const STORAGE_NODES: Access = Access::Roles(&[Storage]);

/// Returns who may call the RPC with the HTTP path `path`, or `None` if nobody may.
#[must_use]
pub fn access(path: &str) -> Option<Access> {
    let (service, method) = path.strip_prefix("/dfs.v1.")?.split_once('/')?;
    Some(match (service, method) {
        ("CredentialService", "Join") => Access::Anonymous,
        ("CredentialService", "Refresh") => Access::Roles(Role::ALL),
        ("CredentialService", "OpenRenewalWindow") => META_NODES,
        ("CredentialService", "GetAccessKey" | "CertifyHost") => Access::Roles(&[S3]),
        ("SecurityService", "ListAccessKeys") => Access::Roles(&[Admin, S3]),

        (
            "MetadataService",
            "OpenSession" | "RenewSession" | "CloseSession" | "Lookup" | "GetAttr" | "ReadDir"
            | "ReadLink" | "GetXattr" | "ListXattr" | "Mutate" | "Abandon" | "GetLayout"
            | "GetLayouts" | "AllocateChunks",
        ) => CHUNK_USERS,
        (
            "MetadataService",
            "StatFs" | "RenewLeases" | "Lock" | "ReserveName" | "ListFiles" | "LookupPath"
            | "GetNames" | "ReportLoad",
        )
        | ("AdminService", "ListTrash") => FILE_USERS,
        ("AdminService", "GetMirrorTarget") => Access::Roles(&[Admin, Mirror]),
        ("MetadataService", "GetChunkLocations" | "ReportCorruption") => {
            Access::Roles(&[Client, Admin, Mirror, Storage])
        }
        (
            "MetadataService",
            "RegisterNode" | "DeregisterNode" | "NodeStarting" | "Heartbeat" | "ReportRepairResult",
        ) => STORAGE_NODES,

        // A metadata node that has joined adds itself to the Raft group.
        ("AdminService", "AddMetaNode") => Access::Roles(&[Admin, Meta]),
        (
            "AdminService",
            "ClusterStatus" | "MetaStatus" | "TriggerSnapshot" | "EmptyTrash" | "TrashRetention"
            | "RepairStatus" | "RepairQueue" | "RepairNow" | "SetRepairLimits" | "SetReplication"
            | "FileUsers" | "ListEvents" | "RemoveMetaNode" | "TransferLeader" | "Backup"
            | "ScrubStatus" | "ControlScrub" | "FinishRestore" | "ChangeNode" | "Rebalance"
            | "SafeMode" | "DeleteOrphans" | "FinishBackup" | "ReleaseBackups" | "SetErasure"
            | "ErasureStatus",
        )
        | (
            "AdminService",
            "CreateSubvolume"
            | "RemoveSubvolume"
            | "ListSubvolumes"
            | "SetQuota"
            | "SetPolicy"
            | "SetSnapshotSchedule"
            | "CreateSnapshot"
            | "DeleteSnapshot"
            | "ListSnapshots"
            | "DiffSnapshots"
            | "ReadStream"
            | "ChangeMirror"
            | "GetMirrorCredentials"
            | "DiskUsage"
            | "GetLoad",
        )
        | (
            "SecurityService",
            "CreateToken" | "ListTokens" | "RevokeToken" | "ListCredentials" | "RevokeCredential"
            | "ListAuthorities" | "AddAuthority" | "RetireAuthorities" | "ListClients"
            | "EvictClient" | "CreateAccessKey",
        ) => ADMINS,

        (
            "RaftService",
            "AppendEntries" | "Heartbeat" | "PreVote" | "Vote" | "TransferLeader"
            | "InstallSnapshot" | "FetchSnapshot" | "Handshake" | "ReadIndex",
        ) => META_NODES,

        (
            "StorageService",
            "PutChunk" | "PutBatch" | "ReadBlocks" | "DecodeChunk" | "StatChunks",
        ) => CHUNK_USERS,
        ("StorageService", "GetChunk") => Access::Roles(&[Client, Admin, Mirror, Storage]),
        ("StorageService", "OpenChunk") => FILE_USERS,
        ("StorageService", "VerifyChunk") => Access::Roles(&[Admin, Storage]),
        ("StorageService", "DeleteChunk" | "NodeStatus") => ADMINS,
        ("ReplicationService", "ReplicateChunk" | "ReplicateBatch") => STORAGE_NODES,

        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rpc_is_listed_and_only_join_is_anonymous() {
        for path in dfs_proto::METHODS {
            let access = access(path).unwrap_or_else(|| panic!("{path} is not in the role table"));
            assert_eq!(access == Access::Anonymous, path.ends_with("/Join"));
        }
        assert_eq!(access("/dfs.v1.AdminService/Unknown"), None);
    }
}
