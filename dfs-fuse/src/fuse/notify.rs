//! Sends FUSE notifications that invalidate or update the kernel's caches.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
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
    /// The `/dev/fuse` descriptor of `notifier`, for [`announce_byte`], whose notification fuser
    /// cannot send.
    device: OwnedFd,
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
    pub(crate) fn new(
        numbering: InodeNumbering,
        notifier: Notifier,
        device: OwnedFd,
        mountpoint: PathBuf,
    ) -> Self {
        Self {
            numbering,
            notifier,
            device,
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

/// Makes the kernel extend the file `ino` so that it includes `offset`, without changing any page.
///
/// The only notification that extends a file is `FUSE_NOTIFY_STORE` with at least one byte of data.
/// But storing a byte is never safe. write(2) copies the application's data into the page cache,
/// and the WRITE request refers to those pages. If the byte is stored before this process has read
/// that request, it overwrites a byte of the application's data, and the wrong byte gets committed.
///
/// The kernel sets the size before it copies the byte from this process. This function therefore
/// passes a null pointer for the byte, and takes `EFAULT` as success. A kernel that copied first
/// would keep the old size until the next stat(2) or read(2), but no data would be wrong.
fn announce_byte(device: &OwnedFd, ino: INodeNo, offset: u64) -> io::Result<()> {
    const FUSE_NOTIFY_STORE: i32 = 4;
    /// The sizes of `fuse_out_header` and `fuse_notify_store_out`.
    const HEADER_BYTES: u32 = 16 + 24;
    const DATA_BYTES: u32 = 1;
    let header = [
        &(HEADER_BYTES + DATA_BYTES).to_ne_bytes()[..],
        &FUSE_NOTIFY_STORE.to_ne_bytes(),
        // A notification answers no request.
        &0_u64.to_ne_bytes(),
        &ino.0.to_ne_bytes(),
        &offset.to_ne_bytes(),
        &DATA_BYTES.to_ne_bytes(),
        // Padding.
        &0_u32.to_ne_bytes(),
    ]
    .concat();
    let parts = [
        libc::iovec {
            iov_base: header.as_ptr().cast_mut().cast(),
            iov_len: header.len(),
        },
        libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: DATA_BYTES as usize,
        },
    ];
    // SAFETY: `parts` has two entries and outlives the call. Only the kernel follows their
    // pointers, and it checks them.
    if unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) } >= 0 {
        return Ok(());
    }
    match io::Error::last_os_error() {
        error if error.raw_os_error() == Some(libc::EFAULT) => Ok(()),
        error => Err(error),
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

    fn extend_size(&self, ino: InodeId, size: u64) {
        let outcome = announce_byte(&self.device, self.kernel_ino(ino), size - 1);
        log_failure("the file size", ino, outcome);
    }

    fn expire_entry(&self, parent: InodeId, name: &[u8]) -> bool {
        let name = OsStr::from_bytes(name);
        match self.notifier.expire_entry(self.kernel_ino(parent), name) {
            // The kernel cannot expire a dentry without dropping it: its FUSE_INIT request lacked
            // FUSE_HAS_EXPIRE_ONLY.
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
