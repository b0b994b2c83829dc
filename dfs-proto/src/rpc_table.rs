//! The RPC table: who may call each RPC, and under which limits. An RPC without a row is refused.
//!
//! The role of the caller's credential is the first of two checks. The handlers then check the
//! credential's [`AccessScope`](dfs_types::credential::AccessScope), which may confine it to a
//! directory, and the capabilities, which are signed tokens for access to chunks.

use dfs_types::credential::{
    Credential,
    Role::{self, Admin, Client, Meta, Mirror, S3, Storage},
};

use self::{
    Access::{Anonymous, Roles},
    RpcProperty::{
        AcceptsExpired, FollowerRead, Framed, Multiplexed, Strict, Unmetered, WholeTree,
    },
};

/// Maximum size in bytes of a message between metadata nodes. An append has a few MiB at most,
/// unless a single entry is larger; entries are bounded by the client message size.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 96 << 20;

/// The callers that an RPC accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Anyone, even without a certificate.
    Anonymous,
    /// Credentials with one of these roles.
    Roles(&'static [Role]),
}

/// A way in which the servers treat an RPC differently from others.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RpcProperty {
    /// Any metadata node serves the RPC from its local state if the request has a staleness bound.
    /// Other RPCs refuse such a bound, so that their access is never checked against an old state.
    FollowerRead,
    /// A request with an unknown field is refused, because the field may be a condition or a
    /// restriction that a later release has added.
    Strict,
    /// The request does not count towards the limit on the memory that one credential's requests
    /// may use, because a storage node has a separate budget for chunk data.
    Unmetered,
    /// A request with an expired certificate still reaches the handler, and the leader decides
    /// whether the certificate has expired. The server that has accepted the connection may have a
    /// wrong clock.
    AcceptsExpired,
    /// The RPC is not a gRPC method. It is a variant of
    /// [`FramedRequest`](crate::v1::FramedRequest), which is sent on a connection that carries
    /// length-prefixed messages without HTTP/2.
    Framed,
    /// The RPC may also be called through `Multiplex`, a long-lived gRPC stream that carries many
    /// calls. Its response must be small, because it delays the responses behind it on that stream.
    Multiplexed,
    /// The response describes the whole cluster, so a credential is refused if it is confined to a
    /// directory or has its user ids mapped, as with root squash.
    WholeTree,
}

/// A row of the [`RPC_TABLE`].
#[derive(Debug)]
pub struct RpcMethod {
    /// The HTTP path, such as `/dfs.v1.AdminService/ListTrash`.
    pub path: &'static str,
    /// The name of the service, such as `AdminService`.
    pub service: &'static str,
    /// The name without the service, such as `ListTrash`.
    pub name: &'static str,
    /// Who may call the RPC.
    pub access: Access,
    /// A verb phrase for error messages, such as `list the trash`.
    pub operation: &'static str,
    /// Maximum size of an encoded request in bytes. The handlers of chunk data parse their requests
    /// themselves, and have their own limits.
    pub request_bytes_max: usize,
    service_properties: &'static [RpcProperty],
    properties: &'static [RpcProperty],
}

impl RpcMethod {
    /// Returns the row of the RPC with the HTTP path `path`, or `None` if nobody may call it.
    #[must_use]
    pub fn find(path: &str) -> Option<&'static Self> {
        RPC_TABLE.iter().find(|method| method.path == path)
    }

    /// Returns the name with the service, such as `AdminService/ListTrash`.
    #[must_use]
    pub fn label(&self) -> &'static str {
        &self.path["/dfs.v1.".len()..]
    }

    /// Returns whether `credential` may call the RPC.
    #[must_use]
    pub fn allows(&self, credential: &Credential) -> bool {
        let has_role = match self.access {
            Anonymous => true,
            Roles(roles) => roles.contains(&credential.role),
        };
        has_role && (!self.has(WholeTree) || credential.scope.reads_whole_tree())
    }

    /// Returns whether the RPC has `property`, by itself or through its service.
    #[must_use]
    pub fn has(&self, property: RpcProperty) -> bool {
        self.properties.contains(&property) || self.service_properties.contains(&property)
    }
}

const FILE_USERS: Access = Roles(&[Client, Admin]);
/// Includes `Mirror`, the role with which the source cluster of a mirror reads the target cluster
/// and stores chunks there.
const CHUNK_USERS: Access = Roles(&[Client, Admin, Mirror]);
const CHUNK_READERS: Access = Roles(&[Client, Admin, Mirror, Storage]);
const ADMINS: Access = Roles(&[Admin]);
const HEALTH_READERS: Access = Roles(&[Admin, Meta, Storage, Client]);
/// A metadata node already has everything that a backup contains.
const BACKUP_TAKERS: Access = Roles(&[Admin, Meta]);
const META_NODES: Access = Roles(&[Meta]);
const STORAGE_NODES: Access = Roles(&[Storage]);

/// Expands blocks of the form `Service(request_bytes_max, [properties of all its RPCs]) { rows }`.
/// A row is `Name: access, "operation", properties;`.
macro_rules! rpc_table {
    ($($service:ident($request_bytes_max:expr, $service_properties:expr) {
        $($name:ident: $access:expr, $operation:literal $(, $property:ident)*;)+
    })+) => {
        &[$($(RpcMethod {
            path: concat!("/dfs.v1.", stringify!($service), "/", stringify!($name)),
            service: stringify!($service),
            name: stringify!($name),
            access: $access,
            operation: $operation,
            request_bytes_max: $request_bytes_max,
            service_properties: &$service_properties,
            properties: &[$($property),*],
        },)+)+]
    };
}

/// Every RPC. [`RpcMethod::find`] searches from the top, so the busiest services come first.
pub static RPC_TABLE: &[RpcMethod] = rpc_table! {
    // The largest requests are commits, and session renewals that list many open files and uploads.
    MetadataService(32 << 20, []) {
        OpenSession: CHUNK_USERS, "open a session";
        // An S3 gateway's credential has no session, but clients also use this RPC to find the
        // leader.
        RenewSession: Roles(&[Client, Admin, Mirror, S3]), "renew the session";
        CloseSession: CHUNK_USERS, "close the session";
        ReportLoad: FILE_USERS, "report the load";
        Lookup: CHUNK_USERS, "look up the name", FollowerRead, Multiplexed;
        LookupPath: FILE_USERS, "look up the path", FollowerRead, Multiplexed;
        GetAttr: CHUNK_USERS, "get the attributes", FollowerRead, Multiplexed;
        ReadDir: CHUNK_USERS, "read the directory", FollowerRead;
        ReadLink: CHUNK_USERS, "read the symbolic link", FollowerRead, Multiplexed;
        GetXattr: CHUNK_USERS, "get the extended attribute", FollowerRead, Multiplexed;
        ListXattr: CHUNK_USERS, "list the extended attributes", FollowerRead, Multiplexed;
        GetNames: FILE_USERS, "get the names of the inodes";
        StatFs: FILE_USERS, "get the capacity", FollowerRead;
        RenewLeases: FILE_USERS, "renew the cache leases", Multiplexed;
        Mutate: CHUNK_USERS, "change the file system", Strict, Multiplexed;
        Lock: FILE_USERS, "access the file lock";
        ReserveName: FILE_USERS, "reserve the name", Multiplexed;
        Abandon: CHUNK_USERS, "abandon the uploads";
        GetLayout: CHUNK_USERS, "get the layout of the file", FollowerRead;
        GetLayouts: CHUNK_USERS, "get the layouts of the files", FollowerRead;
        AllocateChunks: CHUNK_USERS, "allocate chunks", Multiplexed;
        GetChunkLocations: CHUNK_READERS, "locate chunks", FollowerRead;
        ListFiles: FILE_USERS, "list the files", FollowerRead;
        ReportCorruption: CHUNK_READERS, "report a bad replica";
        // Each call on the stream is checked against its own row.
        Multiplex: CHUNK_USERS, "open a stream of calls";
        RegisterNode: STORAGE_NODES, "register the storage node";
        DeregisterNode: STORAGE_NODES, "deregister the storage node";
        NodeStarting: STORAGE_NODES, "report that the storage node is starting";
        Heartbeat: STORAGE_NODES, "send a heartbeat";
        ReportRepairResult: STORAGE_NODES, "report the results of repairs";
    }

    // Twice the size of the largest `StatChunks`.
    StorageService(512 << 10, []) {
        PutChunk: CHUNK_USERS, "store the chunk", Unmetered;
        QueueUpload: CHUNK_USERS, "wait for a turn to store chunks", Unmetered;
        GetChunk: CHUNK_READERS, "read the chunk";
        DecodeChunk: CHUNK_USERS, "decode the chunk from its stripe";
        SalvageBlocks: STORAGE_NODES, "read the intact blocks of the chunk";
        OpenChunk: FILE_USERS, "open the chunk for short-circuit reads";
        DeleteChunk: ADMINS, "delete the replica";
        VerifyChunk: Roles(&[Admin, Storage]), "verify the replica";
        StatChunks: CHUNK_USERS, "check which replicas exist";
        NodeStatus: ADMINS, "get the status of the storage node";
        PutBatch: CHUNK_USERS, "store the chunks", Framed;
        ReadBlocks: CHUNK_USERS, "read blocks of chunks", Framed;
    }

    ReplicationService(512 << 10, []) {
        ReplicateChunk: STORAGE_NODES, "replicate the chunk";
        ReplicateBatch: STORAGE_NODES, "replicate the chunks", Framed;
    }

    RaftService(RAFT_MESSAGE_BYTES_MAX, []) {
        AppendEntries: META_NODES, "replicate log entries";
        Heartbeat: META_NODES, "send a heartbeat";
        PreVote: META_NODES, "request a pre-vote";
        Vote: META_NODES, "request a vote";
        TransferLeader: META_NODES, "transfer leadership";
        InstallSnapshot: META_NODES, "install a Raft snapshot";
        FetchSnapshot: META_NODES, "fetch a Raft snapshot";
        Handshake: META_NODES, "exchange identity and membership";
        ReadIndex: META_NODES, "get a read index";
    }

    AdminService(4 << 20, [Strict]) {
        ClusterStatus: HEALTH_READERS, "get the cluster status", WholeTree;
        MetaStatus: HEALTH_READERS, "get the status of the metadata node", WholeTree;
        TriggerSnapshot: ADMINS, "write a metadata snapshot";
        ListTrash: FILE_USERS, "list the trash";
        EmptyTrash: ADMINS, "empty the trash";
        TrashRetention: ADMINS, "access the trash retention period";
        RepairStatus: HEALTH_READERS, "get the repair status", WholeTree;
        RepairQueue: ADMINS, "list the repair queue";
        RepairNow: ADMINS, "start an immediate repair";
        SetRepairLimits: ADMINS, "set the repair limits";
        SetReplication: ADMINS, "set the replication factor";
        SetErasure: ADMINS, "set erasure coding";
        ErasureStatus: ADMINS, "get the status of erasure coding";
        FileUsers: ADMINS, "list the users of the file";
        ListEvents: ADMINS, "list cluster events";
        // A metadata node that has joined adds itself to the Raft group.
        AddMetaNode: Roles(&[Admin, Meta]), "add the metadata node";
        RemoveMetaNode: ADMINS, "remove the metadata node";
        TransferLeader: ADMINS, "transfer leadership";
        Backup: BACKUP_TAKERS, "back up the metadata";
        FinishBackup: BACKUP_TAKERS, "record the finished backup";
        ReleaseBackups: ADMINS, "release the backups";
        ScrubStatus: ADMINS, "get the scrub status";
        ControlScrub: ADMINS, "send the scrub command";
        FinishRestore: ADMINS, "finish the restore";
        SafeMode: ADMINS, "send the safe mode request";
        DeleteOrphans: ADMINS, "delete the orphan replicas";
        ChangeNode: ADMINS, "change the storage node";
        Rebalance: ADMINS, "send the rebalance request";
        CreateSubvolume: ADMINS, "create the subvolume";
        RemoveSubvolume: ADMINS, "remove the subvolume";
        ListSubvolumes: ADMINS, "list the subvolumes";
        SetQuota: ADMINS, "set the quota";
        SetPolicy: ADMINS, "set the policy";
        PreviewPolicy: ADMINS, "use the policy";
        BucketLifecycle: FILE_USERS, "access the lifecycle rules";
        SetSnapshotSchedule: ADMINS, "set the snapshot schedule";
        CreateSnapshot: ADMINS, "create the snapshot";
        DeleteSnapshot: ADMINS, "delete the snapshot";
        ListSnapshots: ADMINS, "list the snapshots";
        DiffSnapshots: ADMINS, "compare the snapshots";
        ReadStream: ADMINS, "read the snapshot stream";
        ChangeMirror: ADMINS, "change the mirror";
        GetMirrorCredentials: ADMINS, "get the credentials of the mirror";
        GetMirrorTarget: Roles(&[Admin, Mirror]), "get the state of the mirror";
        DiskUsage: ADMINS, "compute the disk usage";
        GetLoad: ADMINS, "get the cluster load";
    }

    // The limit is small because anyone may call `Join`.
    CredentialService(64 << 10, []) {
        Join: Anonymous, "join the cluster";
        CheckJoin: Anonymous, "check the machine";
        Refresh: Roles(Role::ALL), "refresh the credentials", AcceptsExpired;
        OpenRenewalWindow: META_NODES, "open a renewal window";
        GetAccessKey: Roles(&[S3]), "get the access key";
        CertifyHost: Roles(&[Admin, S3]), "get a host certificate";
    }

    SecurityService(64 << 10, [Strict]) {
        CreateToken: ADMINS, "create a token";
        ListTokens: ADMINS, "list the tokens";
        RevokeToken: ADMINS, "revoke the token";
        ListCredentials: ADMINS, "list the credentials";
        RevokeCredential: ADMINS, "revoke the credential";
        ListAuthorities: ADMINS, "list the authorities";
        AddAuthority: ADMINS, "add the authority";
        RetireAuthorities: ADMINS, "retire the old authority";
        ListClients: ADMINS, "list the clients";
        EvictClient: ADMINS, "evict the client";
        CreateAccessKey: ADMINS, "create the access key";
        ListAccessKeys: Roles(&[Admin, S3]), "list the access keys";
    }
};

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sorted names of the RPCs that satisfy `predicate`.
    fn names(predicate: impl Fn(&RpcMethod) -> bool) -> Vec<&'static str> {
        let matching = RPC_TABLE.iter().filter(|method| predicate(method));
        let mut names = Vec::from_iter(matching.map(|method| method.name));
        names.sort_unstable();
        names
    }

    #[test]
    fn table_has_exactly_the_rpcs_of_the_proto_files() {
        let schema = include_str!(concat!(env!("OUT_DIR"), "/schema.txt"));
        let grpc = RPC_TABLE.iter().filter(|method| !method.has(Framed));
        let mut listed = Vec::from_iter(grpc.map(|m| format!("{}.{}", m.service, m.name)));
        listed.sort_unstable();
        // A line is `rpc MetadataService.Lookup(LookupRequest) returns (AttrResponse)`.
        let declared = schema
            .lines()
            .filter_map(|line| line.strip_prefix("rpc ")?.split('(').next());
        let mut declared = Vec::from_iter(declared);
        declared.sort_unstable();
        assert_eq!(listed, declared);

        // A line is `field FramedRequest.put_batch = 2: oneof method PutBatchRequest`.
        let variants = schema.lines().filter_map(|line| {
            let field = line.strip_prefix("field FramedRequest.")?;
            field.split_once("oneof method ")?.1.strip_suffix("Request")
        });
        let mut variants = Vec::from_iter(variants);
        variants.sort_unstable();
        assert_eq!(names(|method| method.has(Framed)), variants);

        assert!(RpcMethod::find("/dfs.v1.AdminService/Unknown").is_none());
    }

    #[test]
    fn only_join_and_refresh_need_no_valid_certificate() {
        assert_eq!(
            names(|method| method.access == Anonymous),
            ["CheckJoin", "Join"]
        );
        assert_eq!(names(|method| method.has(AcceptsExpired)), ["Refresh"]);
    }
}
