//! Fits a storage node in with the other storage nodes of its machine, one for each class.
//!
//! The leader knows that nodes share a machine only because they advertise the same host. With
//! different hosts or racks, it would take them for independent and put two replicas of a chunk on
//! the machine.

use std::{
    io,
    net::{SocketAddr, TcpListener},
};

use dfs_admin_views::error::CliError;
use dfs_types::{class::StorageClass, credential::Role, ports};

use super::{NodeArgs, instance::ServerInstance, machine::Machine, server_config::ServerConfig};

/// The other storage nodes of the machine that have joined a cluster. A metadata node has none.
#[derive(Debug, Default)]
pub(super) struct SiblingNodes(Vec<ServerConfig>);

impl SiblingNodes {
    /// Returns the configuration of the storage node that `class` selects, and the other nodes.
    /// Without a `class`, the selected node is the machine's first storage node. With one, it is
    /// the node `storage-CLASS` if that has a configuration file or if the first node has already
    /// joined with a different class setting, and otherwise the first node.
    ///
    /// # Errors
    /// A configuration file cannot be read.
    pub(super) fn select(
        machine: &Machine,
        class: Option<StorageClass>,
    ) -> Result<(ServerConfig, Self), CliError> {
        let first = ServerConfig::load(machine, ServerInstance::first(Role::Storage))?;
        let further = machine.further_storage_nodes()?;
        let is_first_taken = first.has_joined(machine)
            && first.get("class") != class.as_ref().map(StorageClass::as_str);
        let selected = class
            .map(ServerInstance::further_storage)
            .filter(|instance| is_first_taken || further.contains(instance))
            .unwrap_or(first.instance());

        let mut siblings = vec![first];
        for instance in further {
            siblings.push(ServerConfig::load(machine, instance)?);
        }
        siblings.retain(|node| node.instance() != selected && node.has_joined(machine));
        Ok((ServerConfig::load(machine, selected)?, Self(siblings)))
    }

    /// Gives a new node the host and the rack of its siblings, and a name and a port of its own,
    /// unless `config` or `args` has these.
    ///
    /// # Errors
    /// The node has no data directory. The default directory is on the system disk, which is
    /// unlikely to be of the node's storage class.
    pub(super) fn set_defaults(
        &self,
        config: &mut ServerConfig,
        args: &NodeArgs,
    ) -> Result<(), CliError> {
        let Some(sibling) = self.0.first() else {
            return Ok(());
        };
        if args.data_dir.is_empty() && config.data_dirs().is_empty() {
            return Err(conflict(sibling, "needs --data-dir"));
        }
        if let (Some(name), Some(class)) = (sibling.get("name"), config.instance().suffix()) {
            config.set_default("name", format!("{name}-{class}"));
        }
        if let Some(rack) = sibling.get("rack") {
            config.set_default("rack", rack);
        }
        if config.get("listen").is_none() && config.get("advertise").is_none() {
            config.set("listen", self.free_address(sibling).to_string());
        }
        if let Some(host) = advertised_host(sibling) {
            config.set_default("advertise", host);
        }
        Ok(())
    }

    /// Returns the address of `sibling` with the first port that is neither configured nor in use.
    fn free_address(&self, sibling: &ServerConfig) -> SocketAddr {
        let ip = sibling.listen_address().ip();
        let is_free = |address: &SocketAddr| {
            let mut taken = self.0.iter().map(|node| node.listen_address().port());
            address.port() != ports::META
                && taken.all(|port| port != address.port())
                && !TcpListener::bind(address)
                    .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
        };
        let mut addresses = (ports::STORAGE..=u16::MAX).map(|port| SocketAddr::new(ip, port));
        // If every port is taken, `check` reports that this one is.
        addresses.find(is_free).unwrap_or(sibling.listen_address())
    }

    /// Checks the complete configuration of a new node.
    ///
    /// # Errors
    /// The node would be in another failure domain than a sibling, or use what belongs to one.
    pub(super) fn check(&self, config: &ServerConfig) -> Result<(), CliError> {
        let dirs = config.data_dirs();
        for sibling in &self.0 {
            let is_same = |key: &str| config.get(key) == sibling.get(key);
            let requirement = if sibling.data_dirs().iter().any(|dir| dirs.contains(dir)) {
                "needs its own --data-dir"
            } else if is_same("name") {
                "needs its own --name"
            } else if is_same("credentials") {
                "needs its own --credentials"
            } else if config.listen_address().port() == sibling.listen_address().port() {
                "needs its own port"
            } else if advertised_host(config) != advertised_host(sibling) {
                "must advertise the same host"
            } else if !is_same("rack") {
                "must have the same rack"
            } else {
                continue;
            };
            return Err(conflict(sibling, requirement));
        }
        Ok(())
    }
}

fn advertised_host(config: &ServerConfig) -> Option<&str> {
    let address = config.get("advertise").or(config.get("listen"))?;
    address.rsplit_once(':').map(|(host, _)| host)
}

fn conflict(sibling: &ServerConfig, requirement: &str) -> CliError {
    CliError::usage(format!(
        "cannot add a storage node: this machine has the one in {}, so the new one {requirement}",
        sibling.path().display()
    ))
    .hint("correct the options; to change the class of the existing node, set `class` in that file")
}
