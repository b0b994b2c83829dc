//! Compiles the `.proto` files with protox, so that no protoc is needed.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
};

/// Messages that implement `serde::Serialize`, because `dfsctl --json` prints them as they are.
/// The listed fields are omitted: they hold bytes or codes, which dfsctl converts to text.
const SERIALIZED: &[(&str, &[&str])] = &[
    ("ChunkCounts", &[]),
    ("ChunkTotals", &[]),
    ("DetectorSettings", &[]),
    ("ErasureTotals", &[]),
    ("FileUser", &[]),
    ("LastBackup", &[]),
    ("Load", &[]),
    ("MembershipProgress", &["done"]),
    (
        "MetaStatusResponse",
        &["address", "cluster_id", "leader", "members"],
    ),
    ("MisplacedChunks", &[]),
    ("NodeImpact", &["lost_paths", "endangered_paths"]),
    ("NodeObjection", &[]),
    ("NodeUtilization", &["node_id"]),
    ("Quota", &[]),
    ("RebalanceResponse", &[]),
    ("RepairFailure", &["chunk_id", "node_id", "code"]),
    ("RepairLimits", &[]),
    ("RepairNode", &["node_id"]),
    ("RepairProgress", &[]),
    ("ReplicaHistogramBucket", &[]),
    ("RestoreInfo", &[]),
    ("SafeModeResponse", &[]),
    ("SafeModeState", &[]),
    ("SetReplicationResponse", &[]),
    ("SnapshotSchedule", &[]),
    ("SpaceUsage", &[]),
    ("Usage", &[]),
];

/// Messages that contain secrets. `convert::security` implements `Debug` for them.
const SECRET: &[&str] = &[
    ".dfs.v1.CertificateAuthority",
    ".dfs.v1.CapabilityKey",
    ".dfs.v1.JoinToken",
    ".dfs.v1.JoinRequest",
    ".dfs.v1.AccessKeyRecord",
    ".dfs.v1.CreateAccessKeyRequest",
    ".dfs.v1.GetAccessKeyResponse",
    ".dfs.v1.MirrorCredentials",
];

/// Services whose requests are refused if they have unknown fields.
const STRICT_SERVICES: &[&str] = &["AdminService", "SecurityService"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("../proto");
    println!("cargo:rerun-if-changed=../proto");
    let files = [
        "common",
        "stream",
        "mirror",
        "metadata",
        "storage",
        "raft",
        "admin",
        "security",
        "log",
        "repository",
    ]
    .map(|name| root.join(format!("dfs/v1/{name}.proto")));
    let descriptors = protox::compile(files, [root])?;
    let mut methods = String::from("&[");
    let mut unary_requests = String::new();
    let mut strict_requests = String::from("[TypeId::of::<v1::MutateRequest>(),");
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let path = format!("/dfs.v1.{}/{}", service.name(), method.name());
            write!(methods, "{path:?},")?;
            let request = method.input_type().replace(".dfs.v1.", "v1::");
            if STRICT_SERVICES.contains(&service.name()) {
                write!(strict_requests, "TypeId::of::<{request}>(),")?;
            }
            // The methods of the Raft service share one request type.
            let is_unary = !method.client_streaming() && !method.server_streaming();
            if is_unary && service.name() != "RaftService" {
                let response = method.output_type().replace(".dfs.v1.", "v1::");
                writeln!(
                    unary_requests,
                    "impl UnaryRequest for {request} {{ type Response = {response}; \
                     const PATH: &'static str = {path:?}; }}"
                )?;
            }
        }
    }
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("methods.rs"), methods + "]")?;
    std::fs::write(out_dir.join("unary_requests.rs"), unary_requests)?;
    std::fs::write(out_dir.join("strict_requests.rs"), strict_requests + "]")?;
    let mut builder = tonic_prost_build::configure().skip_debug(SECRET);
    for (message, omitted) in SERIALIZED {
        let path = format!(".dfs.v1.{message}");
        builder = builder.message_attribute(&path, "#[derive(serde::Serialize)]");
        for field in *omitted {
            builder = builder.field_attribute(format!("{path}.{field}"), "#[serde(skip)]");
        }
    }
    builder
        .bytes(".")
        // Most records of a catalog are much smaller than an inode.
        .boxed(".dfs.v1.CatalogRecord.value.inode")
        // dfs-rpc makes all connections, so the clients need no `connect` functions.
        .build_transport(false)
        .codec_path("crate::codec::BoundedCodec")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}
