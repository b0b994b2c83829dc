//! Names the servers of a machine, which determines their files and systemd units.
//!
//! The first server of a role is named after the role: `storage.toml`, `dfs-storage.service`. Each
//! further storage node is named after its class: `storage-hdd.toml`, `dfs-storage@hdd.service`.

use std::{fmt, fs, io, path::Path};

use dfs_types::{class::StorageClass, credential::Role};

/// One server of a machine. It displays as the name of its files without their extension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::cmd) struct ServerInstance {
    role: Role,
    /// `None` for the first server of the role, whatever its class is.
    suffix: Option<StorageClass>,
}

impl ServerInstance {
    /// Returns the first server of `role`.
    pub(in crate::cmd) fn first(role: Role) -> Self {
        Self { role, suffix: None }
    }

    /// Returns the storage node of `class` on a machine whose first one has another class.
    pub(super) fn further_storage(class: StorageClass) -> Self {
        Self {
            role: Role::Storage,
            suffix: Some(class),
        }
    }

    /// Returns the further storage node that `file` configures, judging by the name of the file.
    pub(in crate::cmd) fn of_further_config(file: &Path) -> Option<Self> {
        let name = file.file_name()?.to_str()?;
        let class = name.strip_prefix("storage-")?.strip_suffix(".toml")?;
        class.parse().ok().map(Self::further_storage)
    }

    /// Lists the further storage nodes that have a file in `config_dir`, ordered by class. Blocks.
    ///
    /// # Errors
    /// The directory exists but cannot be read.
    pub(in crate::cmd) fn list_further(config_dir: &Path) -> io::Result<Vec<Self>> {
        let entries = match fs::read_dir(config_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut instances = Vec::new();
        for entry in entries {
            instances.extend(Self::of_further_config(&entry?.path()));
        }
        instances.sort_by_key(|instance| instance.suffix);
        Ok(instances)
    }

    pub(in crate::cmd) fn role(self) -> Role {
        self.role
    }

    /// Returns the class after which a further storage node is named.
    pub(super) fn suffix(self) -> Option<StorageClass> {
        self.suffix
    }

    /// Returns the name of the systemd unit, without `.service`.
    pub(in crate::cmd) fn unit(self) -> String {
        match self.suffix {
            Some(class) => format!("dfs-{}@{class}", self.role),
            None => format!("dfs-{}", self.role),
        }
    }
}

impl fmt::Display for ServerInstance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.suffix {
            Some(class) => write!(f, "{}-{class}", self.role),
            None => write!(f, "{}", self.role),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_nodes_are_found_by_their_files() {
        let dir = tempfile::tempdir().expect("tmp");
        let missing = ServerInstance::list_further(&dir.path().join("missing"));
        assert_eq!(missing.expect("is no error"), []);
        for name in ["storage.toml", "storage-hdd.toml", "storage-ssd.toml.bak"] {
            fs::write(dir.path().join(name), "").expect("written");
        }
        let found = ServerInstance::list_further(dir.path()).expect("listed");
        assert_eq!(found, [ServerInstance::further_storage(StorageClass::HDD)]);
        assert_eq!(found[0].to_string(), "storage-hdd");
        assert_eq!(found[0].unit(), "dfs-storage@hdd");
    }
}
