//! The mount options that a volume may have.
//!
//! Mount options come from Kubernetes objects, and `mount.dfs` runs as root on the node. Options
//! that name a file, an address or a credential, or that enable set-user-ID files or devices, are
//! therefore rejected.

use serde::{Deserialize, Serialize};

use super::mount_points::BindFlags;

/// Allowed options without a value.
const SWITCHES: &[&str] = &[
    "async",
    "write_behind",
    "atime",
    "direct_io",
    "exec",
    "hard",
    "local_locks",
    "noatime",
    "nodev",
    "noexec",
    "nosuid",
    "nosymfollow",
    "relatime",
    "ro",
    "rw",
    "soft",
    "sync",
    "write_once",
];
/// Allowed options with a value, which `mount.dfs` validates.
const SETTINGS: &[&str] = &[
    "attr_timeout",
    "commit_interval",
    "mem",
    "read_ahead",
    "short_circuit",
    "stale",
    "timeout",
    "visibility",
];

/// A mount option that is not on the allow-list.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot use mount option {name:?}: the allowed options are {}, {}=VALUE",
    SWITCHES.join(", "),
    SETTINGS.join("=VALUE, ")
)]
pub(super) struct MountOptionError {
    /// Without the value, because the CSI specification treats mount flags as sensitive.
    name: String,
}

/// Allowed mount options. Of two that conflict, the later one applies.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct MountOptions(Vec<String>);

impl MountOptions {
    /// Parses `flags`, each of which is a comma-separated list.
    pub(super) fn parse(flags: &[String]) -> Result<Self, MountOptionError> {
        let mut options = Vec::new();
        for option in flags.iter().flat_map(|flag| flag.split(',')) {
            let (name, allowed) = match option.split_once('=') {
                Some((name, _)) => (name, SETTINGS),
                None if option.is_empty() => continue,
                None => (option, SWITCHES),
            };
            if !allowed.contains(&name) {
                return Err(MountOptionError {
                    name: name.to_owned(),
                });
            }
            options.push(option.to_owned());
        }
        Ok(Self(options))
    }

    /// Adds `ro`, which overrides an earlier `rw`.
    pub(super) fn force_read_only(&mut self) {
        self.0.push("ro".to_owned());
    }

    /// Returns the options that apply to a single mount point.
    pub(super) fn bind_flags(&self) -> BindFlags {
        let mut flags = BindFlags::default();
        for option in &self.0 {
            match option.as_str() {
                "ro" => flags.read_only = true,
                "rw" => flags.read_only = false,
                "noexec" => flags.no_exec = true,
                "exec" => flags.no_exec = false,
                _ => {}
            }
        }
        flags
    }

    /// Returns the argument of `mount.dfs -o`. These options override `defaults`.
    ///
    /// Mounts are `hard` unless either list says otherwise, because servers are routinely
    /// unreachable while their pods are rescheduled.
    pub(super) fn to_argument(&self, defaults: &Self) -> String {
        let mut options = vec!["hard"];
        options.extend(defaults.0.iter().chain(&self.0).map(String::as_str));
        options.join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flag: &str) -> Result<MountOptions, MountOptionError> {
        MountOptions::parse(&[flag.to_owned()])
    }

    #[test]
    fn options_outside_the_allow_list_are_rejected() {
        for flag in [
            "suid",
            "allow_suid",
            "allow_dev",
            "dev",
            "remount",
            "credentials=/etc/dfs/admin.pem",
            "mem=64M,log_file=/etc/passwd",
            "mem",
            "ro=1",
        ] {
            let error = parse(flag).expect_err(flag).to_string();
            assert!(!error.contains("/etc"), "{error}");
        }
    }

    #[test]
    fn later_options_take_precedence() {
        let defaults = parse("mem=64M").expect("allowed");
        let mut options = parse("soft,,rw,noexec").expect("allowed");
        assert!(!options.bind_flags().read_only && options.bind_flags().no_exec);
        options.force_read_only();
        assert!(options.bind_flags().read_only);
        assert_eq!(
            options.to_argument(&defaults),
            "hard,mem=64M,soft,rw,noexec,ro"
        );
    }
}
