//! Sends FUSE notifications that invalidate or update the kernel's caches.

use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::{AsRawFd as _, OwnedFd},
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_common::InodeId;
use dfs_daemon::mount_table::{self, Mount};
use dfs_vfs::KernelCache;
use fuser::{INodeNo, Notifier};
use parking_lot::Mutex;
use procfs::KernelVersion;

/// `FUSE_NOTIFY_INC_EPOCH` of include/uapi/linux/fuse.h: invalidates all dentries. Since Linux
/// 6.16; not supported by fuser 0.18.
const NOTIFY_INC_EPOCH: i32 = 8;
/// `FUSE_NOTIFY_INVAL_ENTRY` of the same file.
const NOTIFY_INVAL_ENTRY: i32 = 3;
/// `FUSE_EXPIRE_ONLY`: the kernel revalidates the dentry before its next use instead of dropping
/// it. Dropping it would detach submounts and break the working directory of processes inside it.
/// Kernels before 6.2 drop it regardless.
const EXPIRE_ONLY: u32 = 1;

/// Sends notifications over the FUSE device.
pub(crate) struct KernelNotifier {
    /// The inode that the kernel knows as inode 1.
    root: InodeId,
    notifier: Notifier,
    device: File,
    submounts: SubmountProbe,
}

/// Interval between scans of other mount namespaces, whose changes the kernel does not announce.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Detects submounts of this mount and bind mounts of its directories.
struct SubmountProbe {
    mountpoint: PathBuf,
    /// The open mount table, which can be polled for changes, and the result of the last check.
    cached: Mutex<Option<(File, bool)>>,
    /// Result of the last scan of other mount namespaces.
    found_in_other_namespace: Arc<AtomicBool>,
}

impl SubmountProbe {
    fn new(mountpoint: PathBuf) -> Self {
        let found_in_other_namespace = Arc::default();
        let scanned_mountpoint = mountpoint.clone();
        let found = Arc::downgrade(&found_in_other_namespace);
        // The scan is slow with many containers, so it must not run on the request path.
        let scan_thread = std::thread::Builder::new()
            .name("mounts".into())
            .spawn(move || scan_other_namespaces(&scanned_mountpoint, &found));
        if let Err(error) = scan_thread {
            tracing::warn!(%error, "cannot start the mount namespace scan; submounts in containers will not be \
             detected");
        }
        Self {
            mountpoint,
            cached: Mutex::new(None),
            found_in_other_namespace,
        }
    }

    fn has_submounts(&self) -> bool {
        self.found_in_other_namespace.load(Ordering::Relaxed) || self.check_own_namespace()
    }

    fn check_own_namespace(&self) -> bool {
        let mut cache = self.cached.lock();
        if let Some((table, found)) = &*cache
            && !has_changed(table)
        {
            return *found;
        }
        // Open before reading, so that a change in between is detected by the next poll.
        let read =
            File::open(mount_table::TABLE).and_then(|table| Ok((table, mount_table::read()?)));
        match read {
            Ok((table, mounts)) => {
                let device = device_at(&mounts, &self.mountpoint);
                let found = device.is_some_and(|device| {
                    mount_table::has_submounts(&mounts, device, &self.mountpoint)
                });
                *cache = Some((table, found));
                found
            }
            Err(error) => {
                tracing::debug!(%error, "cannot read the mount table");
                false
            }
        }
    }
}

fn device_at(mounts: &[Mount], mountpoint: &Path) -> Option<(u32, u32)> {
    mounts
        .iter()
        .rfind(|mount| mount.path == mountpoint && mount.is_dfs())
        .map(|mount| mount.device)
}

/// Scans other mount namespaces until `found` is dropped.
fn scan_other_namespaces(mountpoint: &Path, found: &Weak<AtomicBool>) {
    while let Some(found) = found.upgrade() {
        let device = mount_table::read()
            .ok()
            .and_then(|mounts| device_at(&mounts, mountpoint));
        let has_submounts = device.is_some_and(|device| {
            mount_table::read_other_namespaces()
                .any(|mounts| mount_table::has_submounts(&mounts, device, mountpoint))
        });
        found.store(has_submounts, Ordering::Relaxed);
        drop(found);
        std::thread::sleep(SCAN_INTERVAL);
    }
}

/// Whether the kernel version supports `FUSE_NOTIFY_INC_EPOCH`.
fn supports_epochs() -> bool {
    KernelVersion::current().is_ok_and(|version| version >= KernelVersion::new(6, 16, 0))
}

/// Whether the mount table changed since it was opened or last polled.
fn has_changed(table: &File) -> bool {
    let mut poll = libc::pollfd {
        fd: table.as_raw_fd(),
        events: libc::POLLPRI,
        revents: 0,
    };
    // SAFETY: the pointer is to one valid entry, and the call does not wait.
    let ready_count = unsafe { libc::poll(&raw mut poll, 1, 0) };
    ready_count != 0
}

impl KernelNotifier {
    pub(crate) fn new(
        root: InodeId,
        notifier: Notifier,
        device: OwnedFd,
        mountpoint: PathBuf,
    ) -> Self {
        Self {
            root,
            notifier,
            device: device.into(),
            submounts: SubmountProbe::new(mountpoint),
        }
    }

    fn kernel_ino(&self, ino: InodeId) -> INodeNo {
        if ino == self.root {
            INodeNo::ROOT
        } else {
            INodeNo(ino.0)
        }
    }
}

/// Encodes a notification: `struct fuse_out_header` with the code in place of the error, followed
/// by `body`.
pub(crate) fn notification(code: i32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(16 + body.len()).expect("messages are short");
    let mut message = Vec::with_capacity(16 + body.len());
    message.extend(length.to_ne_bytes());
    message.extend(code.to_ne_bytes());
    message.extend(0_u64.to_ne_bytes());
    message.extend(body);
    message
}

/// Encodes `struct fuse_notify_inval_entry_out`, followed by the name.
fn expire_entry_notification(parent: INodeNo, name: &[u8]) -> Vec<u8> {
    let length = u32::try_from(name.len()).expect("names are short");
    let mut body = Vec::with_capacity(17 + name.len());
    body.extend(parent.0.to_ne_bytes());
    body.extend(length.to_ne_bytes());
    body.extend(EXPIRE_ONLY.to_ne_bytes());
    body.extend(name);
    body.push(0);
    notification(NOTIFY_INVAL_ENTRY, &body)
}

fn log_failure(what: &str, ino: InodeId, outcome: io::Result<()>) {
    if let Err(error) = outcome {
        tracing::debug!(ino = ino.0, %error, "cannot invalidate {what} in the kernel cache");
    }
}

impl KernelCache for KernelNotifier {
    fn invalidate_attr(&self, ino: InodeId) {
        log_failure(
            "attributes",
            ino,
            self.notifier.inval_inode(self.kernel_ino(ino), -1, 0),
        );
    }

    fn invalidate_data(&self, ino: InodeId, offset: u64) {
        let offset = i64::try_from(offset).expect("files are shorter than 2^63 bytes");
        log_failure(
            "file data",
            ino,
            self.notifier.inval_inode(self.kernel_ino(ino), offset, 0),
        );
    }

    fn extend_size(&self, ino: InodeId, size: u64, last: u8) {
        // The kernel derives the size from the byte that it has to store.
        log_failure(
            "the file size",
            ino,
            self.notifier.store(self.kernel_ino(ino), size - 1, &[last]),
        );
    }

    fn invalidate_listing(&self, dir: InodeId) {
        // Drops all pages of the directory, which contain the listing.
        log_failure(
            "a directory listing",
            dir,
            self.notifier.inval_inode(self.kernel_ino(dir), 0, 0),
        );
    }

    fn invalidate_entry(&self, parent: InodeId, name: &[u8]) {
        let written =
            (&self.device).write(&expire_entry_notification(self.kernel_ino(parent), name));
        // ENOENT is normal: most names are not cached.
        let outcome = match written {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(_) | Err(_) => Ok(()),
        };
        log_failure("a dentry", parent, outcome);
    }

    fn has_submounts(&self) -> bool {
        self.submounts.has_submounts()
    }

    fn invalidate_all_entries(&self) -> bool {
        // A new epoch would drop the dentries and detach submounts. They expire within a minute
        // anyway.
        if self.submounts.has_submounts() {
            return supports_epochs();
        }
        let written = (&self.device).write(&notification(NOTIFY_INC_EPOCH, &[]));
        written
            .inspect_err(|error| tracing::debug!(%error, "cannot invalidate all dentries"))
            .is_ok()
    }
}
