//! inotify(7) reports the changes made by programs on the same mount, as editors, build tools and
//! file managers expect.

use std::{
    ffi::CString,
    fs::{self, File},
    io::Read as _,
    os::{fd::FromRawFd as _, unix::ffi::OsStrExt as _},
    path::Path,
};

use anyhow::{Result, ensure};
use dfs_tests::{Cluster, files};

/// An inotify descriptor that watches one directory.
struct Watch(File);

impl Watch {
    fn new(dir: &Path, mask: u32) -> Result<Self> {
        // SAFETY: the call takes no pointers and returns -1 or a new descriptor that is not used
        // elsewhere.
        let fd = unsafe { libc::inotify_init1(libc::IN_CLOEXEC) };
        ensure!(
            fd >= 0,
            "inotify_init1: {}",
            std::io::Error::last_os_error()
        );
        // SAFETY: see above.
        let file = unsafe { File::from_raw_fd(fd) };
        let path = CString::new(dir.as_os_str().as_bytes())?;
        // SAFETY: `path` is a NUL-terminated string that outlives the call.
        let watch = unsafe { libc::inotify_add_watch(fd, path.as_ptr(), mask) };
        ensure!(
            watch >= 0,
            "inotify_add_watch: {}",
            std::io::Error::last_os_error()
        );
        Ok(Self(file))
    }

    /// Waits for at least one event. Returns the kind of each event and the name of its file.
    fn next(&mut self) -> Result<Vec<(u32, String)>> {
        let mut buffer = [0; 4096];
        let length = self.0.read(&mut buffer)?;
        let mut rest = &buffer[..length];
        let mut events = Vec::new();
        // struct inotify_event: watch, mask, cookie, length of the name, name padded with NUL.
        while let Some((head, tail)) = rest.split_at_checked(16) {
            let field = |at: usize| {
                u32::from_ne_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]])
            };
            let (name, tail) = tail.split_at(usize::try_from(field(12))?);
            let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
            events.push((field(4), String::from_utf8_lossy(name).into_owned()));
            rest = tail;
        }
        Ok(events)
    }
}

#[test]
fn local_changes_generate_events() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mount = cluster.mount()?;
    fs::create_dir(mount.join("d"))?;
    let mask = libc::IN_CREATE
        | libc::IN_CLOSE_WRITE
        | libc::IN_MOVED_FROM
        | libc::IN_MOVED_TO
        | libc::IN_DELETE;
    let mut watch = Watch::new(&mount.join("d"), mask)?;
    files::write(&mount.join("d/f"), b"x")?;
    fs::rename(mount.join("d/f"), mount.join("d/g"))?;
    fs::remove_file(mount.join("d/g"))?;
    let mut events = Vec::new();
    while events.len() < 5 {
        events.extend(watch.next()?);
    }
    let wanted = [
        (libc::IN_CREATE, "f"),
        (libc::IN_CLOSE_WRITE, "f"),
        (libc::IN_MOVED_FROM, "f"),
        (libc::IN_MOVED_TO, "g"),
        (libc::IN_DELETE, "g"),
    ];
    ensure!(
        events
            .iter()
            .map(|(mask, name)| (*mask, name.as_str()))
            .eq(wanted),
        "{events:?}"
    );
    cluster.finish([mount])
}
