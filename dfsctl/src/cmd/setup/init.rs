//! `init`: creates the certificate authority and the files of the first metadata node.
//!
//! The node's credentials are first written under a temporary name, and renaming that staged file
//! completes the command. If the command is interrupted before the rename, the staged file shows a
//! repeated command that the administrator's credentials file is a leftover, which may be replaced.

use std::path::{Path, PathBuf};

use dfs_admin_views::{error::CliError, format::hex};
use dfs_os::{
    atomic_file,
    failpoint::{self, Failpoint},
};
use dfs_proto::{convert::security::role_to_wire, v1};
use dfs_rpc::{
    join::{JoinToken, TokenSecret},
    security::{CERTIFICATE_LIFETIME_DEFAULT, CertificateIssuer, Credentials, wall_clock_ns},
};
use dfs_types::credential::{AccessScope, Role, check_credential_name};
use serde_json::json;

use super::{
    InitArgs,
    address::is_loopback,
    data_dirs::{DirContent, DoomedDir},
    instance::ServerInstance,
    machine::{Machine, absolute, prepare_file, write_error},
    network,
    server_config::{ServerConfig, cluster_credentials_files},
    service::Service,
    verify::start_and_verify,
};
use crate::context::Context;

/// Lifetime of the tokens that `init` prints.
const TOKEN_TTL_NS: i64 = 24 * 60 * 60 * 1_000_000_000;

pub(in crate::cmd) fn run(context: &Context, args: &InitArgs) -> Result<(), CliError> {
    let machine = Machine::new(&args.node)?;
    let mut config = ServerConfig::load(&machine, ServerInstance::first(Role::Meta))?;
    if let Some(dir) = config.used_data_dir() {
        return Err(cluster_exists(&dir));
    }
    let service = machine.service(config.instance())?;
    if let Some(service) = &service {
        config.stop_earlier_attempt(service)?;
    }
    // Every other node obtains its id from the cluster.
    config.set("raft-id", 1);
    config.complete(&machine, &args.node, &[])?;
    if let Some(replicas) = args.replicas {
        config.set("replication", replicas);
        config.set("write-quorum", replicas / 2 + 1);
    }
    let name = config.get("name").unwrap_or_default();
    let address = config.get("advertise").unwrap_or_default();
    check_credential_name(name).map_err(CliError::usage)?;

    let meta_file = config.credentials_file(&machine)?;
    let staged_file = staged_path(&meta_file);
    let admin_file = match &context.global.client.credentials {
        Some(path) => absolute(path)?,
        None => machine.credentials_file(Role::Admin)?,
    };
    if let Some(dir) = config.used_data_dir() {
        return Err(cluster_exists(&dir));
    }
    if config.has_peers() {
        return Err(cluster_exists(config.path()));
    }
    if meta_file.exists() {
        return Err(cluster_exists(&meta_file));
    }
    if admin_file.exists() && !have_same_authority(&admin_file, &staged_file) {
        return Err(cluster_exists(&admin_file));
    }
    if !args.node.force {
        let mut files = cluster_credentials_files(&machine)?.into_iter();
        if let Some(file) = files.find(|file| *file != admin_file) {
            return Err(cluster_exists(&file).hint(
                "to leave that cluster, run `dfsctl reset`; to use this machine in both, add --force",
            ));
        }
    }
    if service.is_some() {
        network::check_first_node(context, &config)?;
    }

    let lifetime = args
        .certificate_lifetime
        .map_or(CERTIFICATE_LIFETIME_DEFAULT, |time| time.0);
    let authority = args.authority.load_or_generate()?;
    let issuer = CertificateIssuer::with_authority(authority, lifetime).map_err(CliError::local)?;
    let authority = issuer.fingerprints()[0];
    let tokens = [Role::Meta, Role::Storage, Role::Client].map(|role| JoinToken {
        meta_addresses: vec![address.to_owned()],
        authority,
        secret: TokenSecret::random(),
        role,
    });
    let issuer = CertificateIssuer::from_bundle(v1::TrustBundle {
        initial_tokens: tokens.iter().map(token_record).collect(),
        ..issuer.bundle().clone()
    })
    .map_err(CliError::local)?;
    let issue = |name, role| {
        issuer
            .issue(name, role, AccessScope::default(), vec![address.to_owned()])
            .map_err(CliError::local)
    };
    let meta = issue(name, Role::Meta)?;
    let admin = issue("admin", Role::Admin)?;

    prepare_file(&admin_file)?;
    machine.create_state_dir()?;
    prepare_file(&meta_file)?;
    config.prepare(&machine, service.as_ref(), &args.node)?;
    atomic_file::remove_file(&admin_file)
        .and_then(|()| atomic_file::sync_parent(&admin_file))
        .map_err(|error| write_error(&admin_file, &error))?;
    machine.save_server_credentials(&meta, &staged_file)?;
    config.save()?;
    admin.save(&admin_file).map_err(CliError::local)?;
    failpoint::hit(Failpoint::InitStaged);
    atomic_file::rename(&staged_file, &meta_file)
        .map_err(|error| write_error(&meta_file, &error))?;

    if let Some(service) = &service {
        if let Err(error) = start_and_verify(context, service, &config, &admin) {
            if let Err(error) = discard_cluster(service, &mut config, [&admin_file, &meta_file]) {
                context
                    .out
                    .warn(format!("{}; run `dfsctl reset`", error.message));
            }
            return Err(error);
        }
        if is_loopback(address) {
            context.out.warn(format!(
                "no other machine can join, because the node advertises {address}"
            ));
        }
    }
    let [meta_token, storage_token, client_token] = tokens.map(|token| token.reveal());
    if context.out.json {
        context.out.print_json(&json!({
            "name": name,
            "address": address,
            "config": config.path().to_string_lossy(),
            "credentials": admin_file.to_string_lossy(),
            "started": service.is_some(),
            "authority": hex(&authority),
            "tokens": { "meta": meta_token, "storage": storage_token, "client": client_token },
        }))?;
        return Ok(());
    }
    let mut lines = vec![
        format!("created a cluster with the metadata node {name} at {address}"),
        format!("configuration:     {}", config.path().display()),
        format!("admin credentials: {}", admin_file.display()),
    ];
    lines.push(machine.describe_start(config.instance()));
    lines.extend([
        String::new(),
        "on each further metadata node (2 or 4), run:".to_owned(),
        format!("  dfsctl join {meta_token}"),
        "on each storage node:".to_owned(),
        format!("  dfsctl join {storage_token}"),
        "on each client:".to_owned(),
        format!("  dfsctl join {client_token}"),
        String::new(),
        "keep the tokens secret; they are valid for 24 hours, and `dfsctl token create` prints more"
            .to_owned(),
    ]);
    context.out.lines(&lines)
}

/// Removes the cluster that this command has created. The cluster has no data, because its join
/// tokens have not been printed, so no other machine can have joined.
fn discard_cluster(
    service: &Service,
    config: &mut ServerConfig,
    credentials_files: [&Path; 2],
) -> Result<(), CliError> {
    service.disable()?;
    for dir in config.data_dirs() {
        if DirContent::of(&dir) != DirContent::Nothing {
            DoomedDir::lock(&dir)?.empty()?;
        }
    }
    for file in credentials_files {
        atomic_file::remove_file(file).map_err(|error| write_error(file, &error))?;
    }
    config.roll_back()
}

fn staged_path(meta_file: &Path) -> PathBuf {
    let mut name = meta_file.as_os_str().to_owned();
    name.push(".init");
    name.into()
}

fn have_same_authority(one: &Path, other: &Path) -> bool {
    match (first_authority(one), first_authority(other)) {
        (Some(one), Some(other)) => one.certificate == other.certificate,
        _ => false,
    }
}

fn first_authority(file: &Path) -> Option<v1::CertificateAuthority> {
    let bundle = Credentials::load(file).ok()?.trust_bundle();
    bundle.authorities.into_iter().next()
}

fn token_record(token: &JoinToken) -> v1::TokenRecord {
    let now_ns = wall_clock_ns();
    v1::TokenRecord {
        secret_sha256: token.secret.sha256().to_vec().into(),
        role: role_to_wire(token.role),
        scope: Some((&AccessScope::default()).into()),
        created_ns: now_ns,
        expires_ns: now_ns.saturating_add(TOKEN_TTL_NS),
        revoked: false,
    }
}

fn cluster_exists(path: &Path) -> CliError {
    CliError::already_exists(format!(
        "cannot create a cluster: {} belongs to an existing one",
        path.display()
    ))
    .hint(
        "to add machines to that cluster, start dfs-meta and run `dfsctl token create`; to discard \
         it, run `dfsctl reset`",
    )
}
