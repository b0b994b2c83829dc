//! Sends FUSE notifications that invalidate or update the kernel's caches.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::{fd::AsRawFd as _, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_process::mount_table::{self, Mount};
use dfs_types::InodeId;
use dfs_vfs::{InodeNumbering, KernelCache};
use fuser::{INodeNo, Notifier};
use parking_lot::Mutex;

/// Sends notifications over the FUSE device.
pub(crate) struct KernelNotifier {
    numbering: InodeNumbering,
    notifier: Notifier,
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
    pub(crate) fn new(numbering: InodeNumbering, notifier: Notifier, mountpoint: PathBuf) -> Self {
        Self {
            numbering,
            notifier,
            submounts: SubmountProbe::new(mountpoint),
        }
    }

    fn kernel_ino(&self, ino: InodeId) -> INodeNo {
        if ino == self.numbering.root() {
            INodeNo::ROOT
        } else {
            INodeNo(self.numbering.number(ino))
        }
    }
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

    fn expire_entry(&self, parent: InodeId, name: &[u8]) -> bool {
        let name = OsStr::from_bytes(name);
        match self.notifier.expire_entry(self.kernel_ino(parent), name) {
            // FUSE_INIT has not announced FUSE_HAS_EXPIRE_ONLY.
            Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => false,
            outcome => {
                log_failure("a dentry", parent, outcome);
                true
            }
        }
    }

    fn drop_entry(&self, parent: InodeId, name: &[u8]) {
        let outcome = self
            .notifier
            .inval_entry(self.kernel_ino(parent), OsStr::from_bytes(name));
        log_failure("a dentry", parent, outcome);
    }

    fn has_submounts(&self) -> bool {
        self.submounts.has_submounts()
    }
}
