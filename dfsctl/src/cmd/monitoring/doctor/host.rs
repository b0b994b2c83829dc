//! Checks of the operating system: FUSE, kernel features and resource limits.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
};

use dfs_admin_views::format::bytes;
use dfs_types::credential::Role;
use procfs::{Current as _, Meminfo};
use rustix::{
    process::{Resource, getrlimit},
    thread::{CapabilitySet, capabilities},
};

use super::{
    local_io::run_blocking,
    processes::LocalProcess,
    report::{Check, DoctorCode},
    servers::LocalServer,
};
use crate::local::{FUSERMOUNT_PROGRAMS, MOUNT_PROGRAMS, find_program};

const FUSE_DEVICE: &str = "/dev/fuse";
/// Lowest adequate open file limit of a server. A server accepts one authenticated connection for
/// every two descriptors of its limit.
const SERVER_OPEN_FILES_MIN: u64 = 4096;
/// Lowest adequate open file limit of a client. This is the usual default of a shell.
const CLIENT_OPEN_FILES_MIN: u64 = 1024;
/// Share of its limit above which a process is about to run out of descriptors.
const OPEN_FILES_HIGH_PERCENT: u64 = 80;
/// Lowest adequate amount of available memory: twice the default memory budget of a mount, and
/// twice the default cache of a metadata node.
const AVAILABLE_MEMORY_MIN_BYTES: u64 = 512 << 20;

/// An optional feature of mounts that depends on the kernel's FUSE driver.
struct KernelFeature {
    name: &'static str,
    /// Major and minor number of the first Linux release that supports the feature.
    since: (u32, u32),
    /// The behavior on older kernels.
    without: &'static str,
}

const KERNEL_FEATURES: [KernelFeature; 4] = [
    KernelFeature {
        name: "O_TMPFILE",
        since: (6, 1),
        without: "open() with O_TMPFILE fails",
    },
    KernelFeature {
        name: "birth times",
        since: (6, 6),
        without: "statx() returns no birth time",
    },
    KernelFeature {
        name: "mmap with direct_io",
        since: (6, 6),
        without: "shared mappings fail on a mount with direct_io",
    },
    KernelFeature {
        name: "mount takeover",
        since: (6, 9),
        without: "a mount does not survive a crash of its process, and an upgrade needs a remount",
    },
];

pub(super) async fn check(processes: &[LocalProcess], servers: &[LocalServer]) -> Vec<Check> {
    // The search for programs blocks if a directory in PATH hangs.
    let mut checks = run_blocking(|| Ok(check_fuse()))
        .await
        .unwrap_or_else(|error| {
            let codes = [
                DoctorCode::FuseDevice,
                DoctorCode::FusePermission,
                DoctorCode::MountProgram,
            ];
            Vec::from(codes.map(|code| Check::skip(code, "FUSE", &error)))
        });
    // A server does not need FUSE.
    if !servers.is_empty() {
        checks = checks.into_iter().map(Check::at_most_warn).collect();
    }
    checks.extend(check_kernel(&kernel_release()));
    checks.push(check_own_open_file_limit());
    checks.extend(processes.iter().map(check_open_files));
    checks.push(check_memory());
    checks
}

/// Returns the output of `uname -r`.
pub(super) fn kernel_release() -> String {
    let name = rustix::system::uname();
    name.release().to_string_lossy().into_owned()
}

fn check_fuse() -> Vec<Check> {
    vec![check_device(), check_permission(), check_mount_program()]
}

fn check_device() -> Check {
    let code = DoctorCode::FuseDevice;
    let Err(error) = File::options().read(true).write(true).open(FUSE_DEVICE) else {
        return Check::ok(code, FUSE_DEVICE, "can be opened");
    };
    let next_step = if error.raw_os_error() == Some(libc::EACCES) {
        "run `chmod 666 /dev/fuse` as root, or mount as root"
    } else {
        "run `modprobe fuse`, or start the container with `--device /dev/fuse`"
    };
    Check::fail(
        code,
        FUSE_DEVICE,
        format!("cannot open the device: {error}"),
        next_step,
    )
}

fn check_permission() -> Check {
    let code = DoctorCode::FusePermission;
    let uid = rustix::process::geteuid();
    let object = format!("uid {}", uid.as_raw());
    if capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN)) {
        return Check::ok(code, object, "can mount with CAP_SYS_ADMIN");
    }
    if uid.is_root() {
        let next_step = "start the container with `--cap-add SYS_ADMIN`";
        return Check::fail(
            code,
            object,
            "cannot mount without CAP_SYS_ADMIN",
            next_step,
        );
    }
    let Some(helper) = find_program(&FUSERMOUNT_PROGRAMS) else {
        let next_step = "install the package fuse3, or mount as root";
        return Check::fail(code, object, "cannot mount without fusermount3", next_step);
    };
    let path = helper.display();
    if fs::metadata(&helper).is_ok_and(|file| file.uid() == 0 && file.mode() & libc::S_ISUID != 0) {
        Check::ok(code, object, format!("can mount with {path}"))
    } else {
        let next_step = format!("run `chmod u+s {path}` as root, or mount as root");
        Check::fail(
            code,
            object,
            format!("{path} is not set-user-ID root"),
            next_step,
        )
    }
}

fn check_mount_program() -> Check {
    let code = DoctorCode::MountProgram;
    match find_program(&MOUNT_PROGRAMS) {
        Some(path) => Check::ok(code, "mount.dfs", format!("found at {}", path.display())),
        None => Check::warn(
            code,
            "mount.dfs",
            "not found next to dfsctl or in PATH",
            "install the package dfs-client",
        ),
    }
}

fn check_kernel(release: &str) -> Vec<Check> {
    let code = DoctorCode::KernelFeature;
    let Some(version) = parse_kernel_version(release) else {
        return vec![Check::skip(
            code,
            release,
            "cannot parse the kernel version",
        )];
    };
    let mut checks = Vec::new();
    for feature in KERNEL_FEATURES {
        let (major, minor) = feature.since;
        checks.push(if version >= feature.since {
            Check::ok(
                code,
                feature.name,
                format!("supported since Linux {major}.{minor}"),
            )
        } else {
            // The machine is healthy without the feature, so this must not change the exit code.
            Check::skip(
                code,
                feature.name,
                format!("needs Linux {major}.{minor}; here {}", feature.without),
            )
        });
    }
    checks
}

fn parse_kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Checks the limit that a mount inherits if it is started from the same shell as dfsctl.
fn check_own_open_file_limit() -> Check {
    let code = DoctorCode::OpenFileLimit;
    let object = "this shell";
    match getrlimit(Resource::Nofile).current {
        Some(limit) if limit < CLIENT_OPEN_FILES_MIN => Check::warn(
            code,
            object,
            format!("the limit of {limit} open files restricts the connections of a mount"),
            format!("run `ulimit -n {CLIENT_OPEN_FILES_MIN}` before mounting"),
        ),
        Some(limit) => Check::ok(code, object, format!("the limit is {limit} open files")),
        None => Check::ok(code, object, "open files are not limited"),
    }
}

fn check_open_files(process: &LocalProcess) -> Check {
    let code = DoctorCode::OpenFileLimit;
    let object = process.label();
    let (Some(limit), Some(open)) = (process.open_file_limit, process.open_files) else {
        return Check::skip(code, object, "cannot inspect the process; run as root");
    };
    let minimum = match process.role {
        Role::Meta | Role::Storage | Role::S3 => SERVER_OPEN_FILES_MIN,
        Role::Client | Role::Admin | Role::Mirror => CLIENT_OPEN_FILES_MIN,
    };
    let message = format!("{open} of {limit} file descriptors in use");
    if limit < minimum || open * 100 > limit.saturating_mul(OPEN_FILES_HIGH_PERCENT) {
        let next_step = format!(
            "raise the limit to at least {} (LimitNOFILE= in systemd, or `ulimit -n`) and restart \
             the process",
            minimum.max(open * 2)
        );
        return Check::warn(code, object, message, next_step);
    }
    Check::ok(code, object, message)
}

fn check_memory() -> Check {
    let code = DoctorCode::Memory;
    let object = "this machine";
    let memory = match Meminfo::current() {
        Ok(memory) => memory,
        Err(error) => return Check::skip(code, object, error),
    };
    let available = memory.mem_available.unwrap_or(memory.mem_free);
    let message = format!(
        "{} of {} available",
        bytes(available),
        bytes(memory.mem_total)
    );
    if available < AVAILABLE_MEMORY_MIN_BYTES {
        let next_step = "free memory, or lower --memory of mounts and storage nodes and \
                         --cache-size of metadata nodes";
        return Check::warn(code, object, message, next_step);
    }
    Check::ok(code, object, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_compare_numerically() {
        for (release, missing) in [
            ("5.15.0-91-generic", 4),
            ("6.1.0-18-amd64", 3),
            ("6.8", 1),
            ("6.12.38+deb13-amd64", 0),
            ("6.16-rc1", 0),
            ("7.0.1", 0),
        ] {
            let text = serde_json::to_string(&check_kernel(release)).expect("serializes");
            assert_eq!(text.matches("SKIP").count(), missing, "{release}");
        }
        assert_eq!(parse_kernel_version("unknown"), None);
    }
}
