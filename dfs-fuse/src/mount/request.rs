//! The parameters of a mount, for mount(2) and for fusermount3.

use std::path::{Path, PathBuf};

use anyhow::bail;
use rustix::mount::MountFlags as KernelFlags;

use crate::config::{Args, MountFlags};

/// Parameters of mount(2).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MountRequest {
    /// Absolute path of the directory.
    pub(crate) mountpoint: PathBuf,
    /// The source shown in the mount table.
    pub(crate) source: String,
    pub(crate) read_only: bool,
    pub(crate) allow_other: bool,
    pub(crate) flags: MountFlags,
    /// Options such as `context="..."`, which the kernel passes to SELinux.
    pub(crate) selinux_options: Vec<String>,
}

impl MountRequest {
    /// Returns the parameters according to the command line alone.
    pub(super) fn new(args: &Args, mountpoint: &Path) -> Self {
        Self {
            mountpoint: mountpoint.to_owned(),
            source: args.explicit_source().unwrap_or_default().to_owned(),
            read_only: args.read_only,
            allow_other: args.allows_other_users(is_root()),
            flags: args.mount_flags,
            selinux_options: args.selinux_options.clone(),
        }
    }

    /// Returns the flags for mount(2).
    pub(super) fn kernel_flags(&self) -> KernelFlags {
        let mut flags = KernelFlags::empty();
        flags.set(KernelFlags::RDONLY, self.read_only);
        flags.set(KernelFlags::NODEV, self.flags.dev != Some(true));
        flags.set(KernelFlags::NOSUID, self.flags.suid != Some(true));
        flags.set(KernelFlags::NOEXEC, self.flags.no_exec);
        flags.set(KernelFlags::NOATIME, self.flags.no_atime);
        flags.set(KernelFlags::NOSYMFOLLOW, self.flags.no_symfollow);
        flags.set(KernelFlags::SYNCHRONOUS, self.flags.sync);
        flags
    }

    /// Formats the mount options for fusermount3.
    pub(super) fn option_text(&self) -> anyhow::Result<String> {
        if self.source.contains(['\\', '\n', '"']) {
            bail!(
                "the cluster address contains characters that are not allowed in the mount table"
            );
        }
        if self.flags.no_symfollow {
            bail!("only root can mount with nosymfollow; remove the option");
        }
        if let Some(option) = self.selinux_options.first() {
            bail!("only root can mount with {option}; remove the option");
        }
        // Commas separate options, so a comma in a value must be escaped.
        let mut options = vec![
            format!("fsname={}", self.source.replace(',', "\\,")),
            "subtype=dfs".to_owned(),
            "default_permissions".to_owned(),
        ];
        let flags = self.flags;
        for (is_set, name) in [
            (self.read_only, "ro"),
            (self.allow_other, "allow_other"),
            (flags.no_exec, "noexec"),
            (flags.no_atime, "noatime"),
            (flags.sync, "sync"),
        ] {
            if is_set {
                options.push(name.to_owned());
            }
        }
        Ok(options.join(","))
    }
}

pub(super) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> MountRequest {
        MountRequest {
            mountpoint: "/m".into(),
            source: "a:1,b:2".into(),
            read_only: true,
            allow_other: false,
            flags: MountFlags {
                dev: Some(true),
                suid: Some(true),
                ..MountFlags::default()
            },
            selinux_options: Vec::new(),
        }
    }

    #[test]
    fn options_for_fusermount_escape_commas() {
        let text = request().option_text().expect("good");
        assert_eq!(text, "fsname=a:1\\,b:2,subtype=dfs,default_permissions,ro");
    }

    #[test]
    fn flags_for_mount() {
        assert_eq!(request().kernel_flags(), KernelFlags::RDONLY);
        let defaults = MountRequest {
            flags: MountFlags::default(),
            read_only: false,
            ..request()
        };
        assert_eq!(
            defaults.kernel_flags(),
            KernelFlags::NODEV | KernelFlags::NOSUID
        );
    }
}
