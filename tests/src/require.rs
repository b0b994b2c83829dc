//! What tests need from the machine.
//!
//! Each function fails if this machine lacks what it names. The [runner](crate::runner) then
//! reports the test as ignored, with that reason, however the test ends. The harness calls these
//! functions itself before it mounts a file system or creates a disk or a network, so a test states
//! only what it needs beyond those.

use std::{
    env,
    fs::{self, File},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use anyhow::{Result, bail};
use rustix::{
    process::geteuid,
    thread::{CapabilitySet, capability_is_in_bounding_set, no_new_privs},
};

const MOUNT_PRIVILEGE: &str = "the privilege to mount file systems";

static FIRST_UNMET: OnceLock<String> = OnceLock::new();

/// The first requirement that this process has found unmet, as in "needs root".
pub(crate) fn first_unmet() -> Option<&'static str> {
    FIRST_UNMET.get().map(String::as_str)
}

/// Requires `what`, such as "a writable cgroup file system", for which the caller has checked.
///
/// # Errors
/// `is_available` is false.
pub fn available(what: &str, is_available: bool) -> Result<()> {
    if !is_available {
        let reason = format!("needs {what}");
        FIRST_UNMET.get_or_init(|| reason.clone());
        bail!("this test {reason}");
    }
    Ok(())
}

/// Requires the privileges to act as other users and to mount file systems. Root in a container
/// usually lacks the second.
///
/// # Errors
/// This process lacks one of them.
pub fn root() -> Result<()> {
    static MAY_MOUNT: OnceLock<bool> = OnceLock::new();
    available("root", geteuid().is_root())?;
    available(MOUNT_PRIVILEGE, *MAY_MOUNT.get_or_init(may_mount))
}

/// Tries a mount, because capabilities, seccomp and AppArmor can each forbid it.
fn may_mount() -> bool {
    let script = "mount -t tmpfs none \"$1\" && umount \"$1\"";
    tempfile::tempdir().is_ok_and(|dir| {
        let mut shell = Command::new("sh");
        let output = shell.args(["-c", script, "sh"]).arg(dir.path()).output();
        output.is_ok_and(|output| output.status.success())
    })
}

/// Requires that this process can mount a FUSE file system, as root or through `fusermount3`.
///
/// # Errors
/// It cannot.
pub fn fuse() -> Result<()> {
    let device = File::options().read(true).write(true).open("/dev/fuse");
    let device = device.and_then(|device| device.metadata());
    available(
        "access to /dev/fuse",
        device.is_ok_and(|device| device.file_type().is_char_device()),
    )?;
    if geteuid().is_root() {
        return root();
    }
    let is_set_user_id = |path: PathBuf| {
        path.metadata()
            .is_ok_and(|file| file.mode() & libc::S_ISUID != 0)
    };
    available(
        "a set-user-ID fusermount3",
        find_program("fusermount3").is_some_and(is_set_user_id),
    )?;
    // In most containers such a program gains nothing.
    let gains_privilege =
        !no_new_privs()? && capability_is_in_bounding_set(CapabilitySet::SYS_ADMIN)?;
    available(MOUNT_PRIVILEGE, gains_privilege)
}

/// Requires that this process can create an ext4 file system in a file, and mount it.
///
/// # Errors
/// It cannot.
pub fn loop_devices() -> Result<()> {
    root()?;
    available("loop devices", Path::new("/dev/loop-control").exists())?;
    programs(&["mkfs.ext4"])
}

/// Requires Linux `major`.`minor` or later.
///
/// # Errors
/// The kernel is older.
pub fn linux(major: u32, minor: u32) -> Result<()> {
    available(
        &format!("Linux {major}.{minor} or later"),
        is_linux_at_least(major, minor)?,
    )
}

/// Returns whether the kernel is Linux `major`.`minor` or later, without requiring that.
///
/// # Errors
/// The version cannot be read.
pub fn is_linux_at_least(major: u32, minor: u32) -> Result<bool> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let numbers = release.split(|character: char| !character.is_ascii_digit());
    let version: Vec<u32> = numbers.take(2).map(str::parse).collect::<Result<_, _>>()?;
    Ok(version[..] >= [major, minor][..])
}

/// Requires a kernel on which a new process can take over a FUSE mount.
///
/// # Errors
/// The kernel is older.
pub fn mount_takeover() -> Result<()> {
    linux(6, 9)
}

/// Requires that each of `names` is a program in `PATH`.
///
/// # Errors
/// One is not.
pub fn programs(names: &[&str]) -> Result<()> {
    names.iter().try_for_each(|name| {
        available(&format!("the program {name}"), find_program(name).is_some())
    })
}

fn find_program(name: &str) -> Option<PathBuf> {
    let paths = env::var_os("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&paths).map(|dir| dir.join(name));
    candidates.find(|path| path.is_file())
}
