//! `join`: exchanges a token for credentials, and configures the server of the token's role.
//!
//! Everything that can be checked is checked before the cluster issues a credential.

use std::{
    io::{self, BufRead as _, Read as _},
    path::{Path, PathBuf},
};

use dfs_admin_views::{credential::CredentialView, error::CliError, format::quote_path};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::v1::{AdminState, ClusterStatusResponse, NodeStatus};
use dfs_rpc::{
    join::{Enrollment, JoinToken},
    security::Credentials,
};
use dfs_types::{
    checksum::sha256,
    credential::{Role, check_credential_name},
};
use serde_json::json;

use super::{
    JoinArgs,
    instance::ServerInstance,
    machine::{Machine, absolute, is_superuser, prepare_file},
    network::{NetworkCheck, check_joining, join_error},
    server_config::{ServerConfig, cluster_credentials_files},
    service::Service,
    siblings::SiblingNodes,
    verify::start_and_verify,
};
use crate::{
    cmd::security::{
        credential::check_replaceable,
        machine_name::{check_default_name, default_name},
    },
    context::Context,
    secret::SecretArg,
};

/// Maximum length of a token on standard input.
const TOKEN_BYTES_MAX: u64 = 64 << 10;

pub(in crate::cmd) fn run(context: &Context, args: &JoinArgs) -> Result<(), CliError> {
    let mut token = read_token(&args.token)?;
    if token.role == Role::Mirror {
        let error = CliError::usage("cannot join with the token: it is for a mirror");
        return Err(error.hint("run `dfsctl mirror create PATH --to TOKEN` on the source cluster"));
    }
    // The token lists the metadata nodes that were voters when it was created. Addresses from
    // `--meta` are safe to add, because the token also names the certificate authority that must
    // have signed the certificate of any node that is contacted.
    for address in &context.global.client.meta {
        if !token.meta_addresses.contains(address) {
            token.meta_addresses.push(address.clone());
        }
    }
    let machine = Machine::new(&args.node)?;
    let given_file = context.global.client.credentials.as_deref();
    let given_file = given_file.map(absolute).transpose()?;
    if given_file.is_none() && !args.node.force {
        check_one_cluster(&machine, &token)?;
    }
    let is_server = matches!(token.role, Role::Meta | Role::Storage);
    if is_server && (given_file.is_none() || args.node.root.is_some()) {
        return join_server(context, args, &token, &machine, given_file);
    }
    if let Some(option) = server_option(args) {
        let cause = if is_server {
            "with --credentials, no configuration is written unless --root is given too".to_owned()
        } else {
            format!(
                "the token has the role {}, not that of a metadata or storage node",
                token.role
            )
        };
        return Err(CliError::usage(format!("cannot use {option}: {cause}")));
    }
    // The service user must be able to renew the credentials of the packaged gateway.
    let is_for_service = token.role == Role::S3 && given_file.is_none();
    if is_for_service {
        machine.create_state_dir()?;
    }
    // With --credentials or --root, the file may be for another machine.
    let is_checked = given_file.is_none()
        && args.node.root.is_none()
        && matches!(token.role, Role::Client | Role::S3)
        && !args.node.force;
    let file = match given_file {
        Some(file) => file,
        None => machine.credentials_file(token.role)?,
    };
    if !args.node.force {
        check_replaceable(&file, token.role)?;
    }
    let name = args.node.name.clone();
    let name = name.unwrap_or_else(|| default_name(token.role));
    if args.node.name.is_none() {
        check_default_name(&name)?;
    }
    prepare_file(&file)?;
    if is_checked {
        check_same_authority(&file, &token, "the credentials", &file)?;
        check_joining(context, &token, None, NetworkCheck::Outgoing)?;
    }
    let credentials = exchange(context, &token, &name, &file)?.credentials;
    if is_for_service {
        machine.save_server_credentials(&credentials, &file)?;
    } else {
        credentials.save(&file).map_err(CliError::local)?;
    }

    if context.out.json {
        return print_json(context, &credentials, &file, None, None);
    }
    let mut lines = joined_lines(&credentials, &file);
    if token.role == Role::S3 {
        lines.push(
            "write /etc/dfs/s3.toml, for which /usr/share/doc/dfs-s3/examples has an example, and run:"
                .to_owned(),
        );
        lines.push("  systemctl enable --now dfs-s3".to_owned());
    }
    if token.role == Role::Client {
        lines.push("mount the file system with:".to_owned());
        lines.push(format!("  {}", mount_command(&credentials, &file)));
    }
    context.out.lines(&lines)
}

fn join_server(
    context: &Context,
    args: &JoinArgs,
    token: &JoinToken,
    machine: &Machine,
    given_file: Option<PathBuf>,
) -> Result<(), CliError> {
    let role = token.role;
    if role == Role::Meta && args.rack.is_some() {
        return Err(CliError::usage(
            "cannot use --rack: only storage nodes have a rack",
        ));
    }
    if role == Role::Meta && args.class.is_some() {
        return Err(CliError::usage(
            "cannot use --class: only storage nodes have a class",
        ));
    }
    let (mut config, siblings) = if role == Role::Storage {
        SiblingNodes::select(machine, args.class)?
    } else {
        let config = ServerConfig::load(machine, ServerInstance::first(role))?;
        (config, SiblingNodes::default())
    };
    let service = machine.service(config.instance())?;
    if let Some(service) = &service {
        config.stop_earlier_attempt(service)?;
    }
    let is_member = config.used_data_dir().is_some();
    if is_member {
        check_unchanged(machine, args, token, &config)?;
    } else {
        siblings.set_defaults(&mut config, &args.node)?;
        config.complete(machine, &args.node, &token.meta_addresses)?;
        config.set_cluster(&token.meta_addresses);
        if let Some(rack) = &args.rack {
            config.set("rack", rack.as_str());
        }
        if let Some(class) = args.class {
            config.set("class", class.as_str());
        }
        if let Some(file) = &given_file {
            config.set_credentials_file(file)?;
        }
        siblings.check(&config)?;
    }
    let file = match given_file {
        Some(file) => file,
        None => config.credentials_file(machine)?,
    };
    if !args.node.force {
        check_replaceable(&file, role)?;
        if let Some(dir) = config.used_data_dir() {
            check_same_authority(&file, token, "the data", &dir)?;
        }
    }
    machine.create_state_dir()?;
    prepare_file(&file)?;
    let extent = match &service {
        None => NetworkCheck::Names,
        Some(service) if service.pid()?.is_some() => NetworkCheck::Outgoing,
        Some(_) => NetworkCheck::BothDirections,
    };
    if !is_member {
        config.prepare(machine, service.as_ref(), &args.node)?;
    }
    let cluster = check_joining(context, token, Some(&config), extent)?;
    if let Some(cluster) = cluster {
        config.check_cluster(cluster)?;
    }
    let had_data = config.used_data_dir().is_some();

    let name = config.get("name");
    let name = name.map_or_else(|| default_name(role), str::to_owned);
    let Enrollment {
        credentials,
        raft_id,
    } = exchange(context, token, &name, &file)?;
    if cluster.is_none() {
        context.out.warn(
            "the cluster runs an older release, so it was not checked whether this node's name and \
             address are unused, its clock is right, and it can exchange connections with the servers",
        );
    }
    if let Some(raft_id) = raft_id.filter(|_| !had_data) {
        config.set(
            "raft-id",
            i64::try_from(raft_id.get()).map_err(CliError::local)?,
        );
    }
    // The token may be older than the last membership change.
    if config.is_modified() && !credentials.meta_addresses().is_empty() {
        config.set_cluster(&credentials.meta_addresses());
    }
    config.save()?;
    failpoint::hit(Failpoint::JoinConfigured);
    machine.save_server_credentials(&credentials, &file)?;

    let mut status = None;
    if let Some(service) = &service
        && let Err(error) = start_and_verify(context, service, &config, &credentials)
            .map(|verified| status = Some(verified))
    {
        // A node that has become a member may hold data by now, or be needed for the quorum.
        let is_in_use = is_member || (!had_data && config.used_data_dir().is_some());
        if is_in_use {
            context.out.warn(format!(
                "the node is a member, so {} stays enabled",
                service.unit()
            ));
        } else if let Err(error) = service.disable().and_then(|()| {
            // The node may have become a member just before it stopped.
            if !had_data && config.used_data_dir().is_some() {
                return service.start();
            }
            config.roll_back()
        }) {
            context.out.warn(error.message);
        }
        return Err(error);
    }
    if context.out.json {
        let config = Some(config.path());
        return print_json(context, &credentials, &file, config, service.as_ref());
    }
    let mut lines = joined_lines(&credentials, &file);
    lines.push(format!("configuration: {}", config.path().display()));
    if !config.is_modified() {
        lines.push(
            "the node had joined before; a running node switches to the new credentials by itself"
                .to_owned(),
        );
    }
    lines.push(machine.describe_start(config.instance()));
    if role == Role::Storage {
        lines.extend(status.as_ref().and_then(write_quorum_note));
    }
    context.out.lines(&lines)
}

/// Tells the administrator if the cluster has too few storage nodes to accept a write.
fn write_quorum_note(status: &ClusterStatusResponse) -> Option<String> {
    let quorum = status.detector?.write_quorum;
    let states = status.nodes.iter().map(NodeStatus::admin);
    let nodes = states
        .filter(|state| !matches!(state, AdminState::Draining | AdminState::Drained))
        .count();
    (nodes < quorum as usize).then(|| {
        format!(
            "note: writes need {quorum} storage nodes, and the cluster has {nodes}; join more, or run \
             `dfsctl policy set --cluster --replicas {nodes}`"
        )
    })
}

/// Refuses options that differ from the configuration of a node that has data. The configuration of
/// such a node is never changed. `--class` is not compared, because another class selects another
/// storage node on this machine (see `SiblingNodes::select`).
fn check_unchanged(
    machine: &Machine,
    args: &JoinArgs,
    token: &JoinToken,
    config: &ServerConfig,
) -> Result<(), CliError> {
    let mut requested = ServerConfig::load(machine, config.instance())?;
    requested.complete(machine, &args.node, &token.meta_addresses)?;
    let node = &args.node;
    let option = if node.name.is_some() && requested.get("name") != config.get("name") {
        "--name"
    } else if node.advertise.is_some() && requested.advertised() != config.advertised() {
        "--advertise"
    } else if node
        .listen
        .is_some_and(|listen| listen != config.listen_address())
    {
        "--listen"
    } else if requested.data_dirs() != config.data_dirs() {
        "--data-dir"
    } else if args.rack.is_some() && args.rack.as_deref() != config.get("rack") {
        "--rack"
    } else {
        return Ok(());
    };
    let instance = config.instance();
    Err(CliError::already_exists(format!(
        "cannot change {option}: this machine has already joined as a {} node",
        instance.role()
    ))
    .hint(format!(
        "edit {} and restart {}, or run `dfsctl reset {instance}` to discard the node and its data",
        config.path().display(),
        instance.unit()
    )))
}

/// Parses a token, which `-` reads from standard input.
pub(in crate::cmd) fn read_token(argument: &SecretArg) -> Result<JoinToken, CliError> {
    if argument.reveal() != "-" {
        return argument.reveal().parse().map_err(CliError::usage);
    }
    let mut line = String::new();
    io::stdin()
        .lock()
        .take(TOKEN_BYTES_MAX)
        .read_line(&mut line)
        .map_err(|error| CliError::io("cannot read the token from standard input", &error))?;
    line.parse().map_err(CliError::usage)
}

/// Returns the first option that was given and only applies to the configuration of a server.
fn server_option(args: &JoinArgs) -> Option<&'static str> {
    [
        ("--advertise", args.node.advertise.is_some()),
        ("--listen", args.node.listen.is_some()),
        ("--data-dir", !args.node.data_dir.is_empty()),
        ("--rack", args.rack.is_some()),
        ("--class", args.class.is_some()),
    ]
    .into_iter()
    .find_map(|(option, is_given)| is_given.then_some(option))
}

/// Returns whether `file` trusts the authority of `token`, or `None` if it cannot be loaded.
fn trusts_authority(file: &Path, token: &JoinToken) -> Option<bool> {
    let bundle = Credentials::load(file).ok()?.trust_bundle();
    let mut authorities = bundle.authorities.iter();
    Some(authorities.any(|authority| sha256(&authority.certificate) == token.authority))
}

/// Refuses a token from another cluster than the one that this machine is a part of. After such a
/// join, `dfsctl` would show one cluster while the mount or the storage node uses the other.
///
/// One credentials file that trusts the token's certificate authority suffices, because a file that
/// is rarely used may have missed a rotation of the authority.
fn check_one_cluster(machine: &Machine, token: &JoinToken) -> Result<(), CliError> {
    let mut foreign = None;
    for file in cluster_credentials_files(machine)? {
        match trusts_authority(&file, token) {
            Some(true) => return Ok(()),
            Some(false) => foreign = foreign.or(Some(file)),
            None => {}
        }
    }
    let Some(file) = foreign else {
        return Ok(());
    };
    Err(CliError::already_exists(format!(
        "cannot join: this machine belongs to another cluster than the token, according to {}",
        file.display()
    ))
    .hint(
        "if `dfsctl init` was run here, it has created a separate cluster (it is for the first \
         machine only); to leave the other cluster, run `dfsctl reset`; to use both, or if the \
         certificate authority was rotated while this machine was off, add --force",
    ))
}

/// Refuses to replace the credentials in `file` with those of another cluster. The error names
/// `contents` in `location` as what belongs to the old cluster: the data in a server's data
/// directory, or the credentials in the file of a client or a gateway.
///
/// Without a usable file there is nothing to lose, and a server checks the cluster id of its data
/// itself.
fn check_same_authority(
    file: &Path,
    token: &JoinToken,
    contents: &str,
    location: &Path,
) -> Result<(), CliError> {
    if trusts_authority(file, token) != Some(false) {
        return Ok(());
    }
    Err(CliError::already_exists(format!(
        "cannot join: the token is from another cluster than {contents} in {}",
        location.display()
    ))
    .hint(
        "if it is the same cluster and its certificate authority was rotated while this node was \
         off, add --force; to move the machine, run `dfsctl reset` first",
    ))
}

/// Obtains the credentials that will replace `file`.
fn exchange(
    context: &Context,
    token: &JoinToken,
    name: &str,
    file: &Path,
) -> Result<Enrollment, CliError> {
    check_credential_name(name).map_err(CliError::usage)?;
    let timeout = context.global.client.deadline.0;
    let existing = Credentials::load(file).ok();
    let joined = context.block_on(token.enroll(existing.as_ref(), name, timeout));
    joined.map_err(|error| join_error(token, error))
}

fn joined_lines(credentials: &Credentials, file: &Path) -> Vec<String> {
    let credential = credentials.credential();
    let mut joined = format!("joined as {credential}");
    if !credential.scope.is_unrestricted() {
        joined += &format!(", restricted to {}", credential.scope);
    }
    vec![joined, format!("credentials:   {}", file.display())]
}

fn mount_command(credentials: &Credentials, file: &Path) -> String {
    let scope = credentials.credential().scope;
    // `dfs` stands for the addresses in the credentials file, which follow the membership. The
    // command may end up in fstab, where a list of addresses would go out of date.
    let source = format!("dfs:{}", scope.path);
    let source = quote_path(source.as_ref());
    let read_only = if scope.read_only { "ro," } else { "" };
    let options = format!("{read_only}credentials={}", quote_path(file));
    if is_superuser() {
        format!("mkdir -p /mnt/dfs && mount -t dfs {source} /mnt/dfs -o {options}")
    } else {
        format!("mkdir -p ~/dfs && mount.dfs {source} ~/dfs -o {options}")
    }
}

fn print_json(
    context: &Context,
    credentials: &Credentials,
    file: &Path,
    config: Option<&Path>,
    service: Option<&Service>,
) -> Result<(), CliError> {
    context.out.print_json(&json!({
        "credential": CredentialView(credentials.credential()),
        "credentials": file.to_string_lossy(),
        "config": config.map(Path::to_string_lossy),
        "started": service.is_some(),
    }))
}

#[cfg(test)]
mod tests {
    use dfs_proto::v1::DetectorSettings;

    use super::*;

    #[test]
    fn note_appears_until_the_write_quorum_has_joined() {
        let note = |nodes| {
            write_quorum_note(&ClusterStatusResponse {
                nodes: vec![NodeStatus::default(); nodes],
                detector: Some(DetectorSettings {
                    write_quorum: 2,
                    ..DetectorSettings::default()
                }),
                ..ClusterStatusResponse::default()
            })
        };
        assert!(
            note(1)
                .expect("a note")
                .ends_with("`dfsctl policy set --cluster --replicas 1`")
        );
        assert_eq!(note(2), None);
    }
}
