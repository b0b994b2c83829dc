//! `reset`: removes servers from this machine, so that `init` or `join` can start over.
//!
//! The configuration is deleted last, so an interrupted command finds the data directories again.

use std::path::PathBuf;

use dfs_admin_views::{error::CliError, format::quote_path};
use dfs_os::atomic_file;
use dfs_process::mount_table;
use dfs_types::credential::Role;
use serde_json::json;

use super::{
    NodeArgs, ResetArgs,
    data_dirs::{DirContent, DoomedDir, check_no_mounts_inside, foreign_entries},
    machine::Machine,
    server_config::ServerConfig,
    service::{Service, disable_unit},
};
use crate::{context::Context, local::failed};

/// The systemd units that use the administrator's credentials. Deleting the files does not affect
/// them while they run, because they keep the credentials in memory, and the console also its login
/// tokens.
const ADMIN_UNITS: [&str; 2] = ["dfs-console.service", "dfs-worker.service"];

pub(in crate::cmd) fn run(context: &Context, args: &ResetArgs) -> Result<(), CliError> {
    let machine = Machine::new(&NodeArgs {
        root: args.root.clone(),
        ..NodeArgs::default()
    })?;
    machine.check_privileges()?;
    let mut servers = machine.servers()?;
    let mut files = Vec::new();
    if let Some(name) = &args.server {
        servers.retain(|server| server.to_string() == *name);
        if servers.is_empty() {
            let error =
                CliError::not_found(format!("cannot reset {name:?}: there is no such server"));
            return Err(error.hint("specify meta, storage or storage-CLASS"));
        }
    } else {
        files.push(machine.credentials_file(Role::Admin)?);
        files.push(machine.credentials_file(Role::Client)?);
        files.extend(machine.console_token_files());
    }
    let mut dirs = Vec::new();
    let mut lines = Vec::new();
    for &server in &servers {
        let config = ServerConfig::load(&machine, server)?;
        let mut own_dirs = config.data_dirs();
        if own_dirs.is_empty() {
            own_dirs.push(machine.default_data_dir(server));
        }
        own_dirs.retain(|dir| DirContent::of(dir) != DirContent::Nothing && !dirs.contains(dir));
        let content = match server.role() {
            Role::Meta => "this node's copy of the names and locations of all files",
            _ => "this node's replicas of file data",
        };
        lines.extend(
            own_dirs
                .iter()
                .map(|dir| format!("  the data in {}: {content}", quote_path(dir))),
        );
        dirs.extend(own_dirs);
        files.extend([config.credentials_file(&machine)?, config.path().to_owned()]);
    }
    files.retain(|file| file.exists());
    lines.extend(files.iter().map(|file| format!("  {}", quote_path(file))));
    let list = lines.join("\n");
    for dir in &dirs {
        check_no_mounts_inside(dir)?;
        for path in foreign_entries(dir)? {
            context.out.warn(format!(
                "{} does not belong to dfs, and is kept",
                quote_path(&path)
            ));
        }
    }
    if args.root.is_none() && args.server.is_none() {
        let mounts = mount_table::read().map_err(failed("read", mount_table::TABLE.as_ref()))?;
        for mount in mounts.iter().filter(|mount| mount.is_dfs()) {
            let path = quote_path(&mount.path);
            context.out.warn(format!(
                "{path} stays mounted; if it belongs to this cluster, run `umount {path}` and remove it \
                 from /etc/fstab"
            ));
        }
    }
    if !args.yes && !lines.is_empty() {
        let consequence = format!(
            "these would be deleted permanently, and with them all data that has no copy on another \
             machine:\n{list}"
        );
        let question = format!("{consequence}\nstop the servers and delete these?");
        context.block_on(context.out.ask(&question, &consequence))?;
    }

    if machine.has_systemd() {
        if args.server.is_none() {
            ADMIN_UNITS.into_iter().try_for_each(disable_unit)?;
        }
        for &server in &servers {
            Service::new(server).disable()?;
        }
    }
    let locked: Result<Vec<_>, _> = dirs.iter().map(|dir| DoomedDir::lock(dir)).collect();
    locked?.into_iter().try_for_each(DoomedDir::empty)?;
    for file in &files {
        atomic_file::remove_file(file)
            .and_then(|()| atomic_file::sync_parent(file))
            .map_err(failed("delete", file))?;
    }

    let texts = |paths: &[PathBuf]| -> Vec<String> {
        paths
            .iter()
            .map(|path| path.display().to_string())
            .collect()
    };
    let text = if lines.is_empty() {
        "no files of a cluster are left on this machine".to_owned()
    } else {
        format!(
            "deleted:\n{list}\nif the cluster lives on, remove this machine from it with `dfsctl meta \
             remove` and `dfsctl node remove`"
        )
    };
    let view = json!({ "data_dirs": texts(&dirs), "files": texts(&files) });
    context.out.print_change(&view, &[text])
}
