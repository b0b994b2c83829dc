//! Compiles the `.proto` files with protox, so that no protoc is needed.

use std::{
    fmt::Write as _,
    path::{Path, PathBuf},
};

use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorSet, field_descriptor_proto::Label,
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
    ("SafeModeState", &["rescue_session"]),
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
    ".dfs.v1.CheckJoinRequest",
    ".dfs.v1.AccessKeyRecord",
    ".dfs.v1.CreateAccessKeyRequest",
    ".dfs.v1.GetAccessKeyResponse",
    ".dfs.v1.MirrorCredentials",
];

/// The enums that list their variants, so that a test can check that it covers every command.
const NAMED_VARIANTS: &[&str] = &[
    ".dfs.v1.LogAdminister.Action",
    ".dfs.v1.LogCommand.kind",
    ".dfs.v1.LogSubvolume.change",
    ".dfs.v1.MutateRequest.op",
];

/// Appends a line for each value of an enum in `scope`, which is empty or ends with a dot.
fn describe_enum(scope: &str, descriptor: &EnumDescriptorProto, lines: &mut Vec<String>) {
    for value in &descriptor.value {
        let name = format!("{scope}{}.{}", descriptor.name(), value.name());
        lines.push(format!("enum {name} = {}", value.number()));
    }
}

/// Appends a line for each field of a message, and describes the types that it contains.
fn describe_message(scope: &str, message: &DescriptorProto, lines: &mut Vec<String>) {
    let scope = format!("{scope}{}.", message.name());
    for field in &message.field {
        let label = match field.oneof_index {
            _ if field.proto3_optional() => "optional ".to_owned(),
            Some(index) => format!("oneof {} ", message.oneof_decl[index as usize].name()),
            None if field.label() == Label::Repeated => "repeated ".to_owned(),
            None => String::new(),
        };
        let type_name = match &field.type_name {
            Some(name) => name.clone(),
            None => field
                .r#type()
                .as_str_name()
                .replace("TYPE_", "")
                .to_lowercase(),
        };
        let name = field.name();
        lines.push(format!(
            "field {scope}{name} = {}: {label}{type_name}",
            field.number()
        ));
    }
    for nested in &message.nested_type {
        describe_message(&scope, nested, lines);
    }
    for nested in &message.enum_type {
        describe_enum(&scope, nested, lines);
    }
}

/// Lists every field, enum value and RPC, for the test `frozen_schema`.
fn describe_schema(descriptors: &FileDescriptorSet) -> String {
    let mut lines = Vec::new();
    for file in &descriptors.file {
        for message in &file.message_type {
            describe_message("", message, &mut lines);
        }
        for descriptor in &file.enum_type {
            describe_enum("", descriptor, &mut lines);
        }
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                lines.push(format!(
                    "rpc {}.{}({}{}) returns ({}{})",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type(),
                    stream(method.server_streaming()),
                    method.output_type(),
                ));
            }
        }
    }
    lines.join("\n").replace(".dfs.v1.", "")
}

/// Generates the impls of `UnaryRequest` and `StreamingRequest`.
fn request_code(descriptors: &FileDescriptorSet) -> Result<String, std::fmt::Error> {
    let mut code = String::new();
    for service in descriptors.file.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            // The methods of the Raft service share one request type.
            if method.client_streaming() || service.name() == "RaftService" {
                continue;
            }
            let kind = if method.server_streaming() {
                "Streaming"
            } else {
                "Unary"
            };
            let path = format!("/dfs.v1.{}/{}", service.name(), method.name());
            let request = method.input_type().replace(".dfs.v1.", "v1::");
            let response = method.output_type().replace(".dfs.v1.", "v1::");
            writeln!(
                code,
                "impl {kind}Request for {request} {{ type Response = {response}; \
                 const PATH: &'static str = {path:?}; }}"
            )?;
        }
    }
    Ok(code)
}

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
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out_dir.join("requests.rs"), request_code(&descriptors)?)?;
    std::fs::write(out_dir.join("schema.txt"), describe_schema(&descriptors))?;
    let mut builder = tonic_prost_build::configure().skip_debug(SECRET);
    for (message, omitted) in SERIALIZED {
        let path = format!(".dfs.v1.{message}");
        builder = builder.message_attribute(&path, "#[derive(serde::Serialize)]");
        for field in *omitted {
            builder = builder.field_attribute(format!("{path}.{field}"), "#[serde(skip)]");
        }
    }
    for path in NAMED_VARIANTS {
        builder = builder.enum_attribute(path, "#[derive(strum::VariantNames)]");
    }
    builder
        .bytes(".")
        // Every metadata node must encode a record to the same bytes.
        .btree_map(".")
        // Most records of a catalog are much smaller than an inode.
        .boxed(".dfs.v1.CatalogRecord.value.inode")
        // dfs-rpc makes all connections, so the clients need no `connect` functions.
        .build_transport(false)
        // `dfs_rpc::server` compiles much faster than the generated servers.
        .build_server(false)
        .codec_path("crate::codec::BoundedCodec")
        .emit_rerun_if_changed(false)
        .compile_fds(descriptors)?;
    Ok(())
}
