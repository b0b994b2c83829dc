//! Tests of the file system on an in-memory cluster.

use std::{sync::atomic::AtomicBool, time::Instant};

use dfs_client::NewFile;
use dfs_common::ErrorCode;

use super::{
    fake::FakeCluster,
    file::{OpenMode, OpenReply, WriteOffset},
    page_cache::CacheMode,
    *,
};

mod appended;
mod directories;
mod listings;
mod locks;
mod readers;
mod takeover;
mod writers;

const READ: i32 = libc::O_RDONLY;
const WRITE: i32 = libc::O_WRONLY;
/// No thread has this number, so its flushes count as explicit closes.
const NOBODY: u32 = 0;

struct Mount {
    cluster: FakeCluster,
    fs: FileSystem<FakeCluster>,
}

impl Mount {
    fn new() -> Self {
        Self::of(&FakeCluster::default())
    }

    fn of(cluster: &FakeCluster) -> Self {
        Self::with(cluster, |_| {})
    }

    /// With other options than the usual ones.
    fn with(cluster: &FakeCluster, set: impl FnOnce(&mut MountOptions)) -> Self {
        let mut options = MountOptions {
            root: InodeId::ROOT,
            write_once: false,
            attr_timeout: Duration::from_secs(1),
            keeps_killed: false,
        };
        set(&mut options);
        Self {
            cluster: cluster.clone(),
            fs: FileSystem::new(cluster.clone(), options, CheckpointLog::default()),
        }
    }

    async fn create(&self, name: &str) -> (InodeId, u64) {
        self.create_with(name, 0).await
    }

    async fn create_with(&self, name: &str, flags: i32) -> (InodeId, u64) {
        let mode = OpenMode::from_flags(WRITE | libc::O_CREAT | flags, NOBODY);
        let (attr, opened) = self
            .fs
            .create(InodeId::ROOT, name.as_bytes(), 0o644, (0, 0), mode)
            .await
            .expect("create");
        (attr.ino, opened.handle)
    }

    async fn open(&self, ino: InodeId, flags: i32) -> OpenReply {
        self.fs
            .open(ino, OpenMode::from_flags(flags, NOBODY))
            .await
            .expect("open")
    }

    async fn append(&self, handle: u64, text: &str) {
        self.fs
            .write(handle, WriteOffset::End, text.as_bytes())
            .await
            .expect("append");
    }

    async fn write(&self, handle: u64, offset: u64, text: &str) {
        self.fs
            .write(handle, WriteOffset::At(offset), text.as_bytes())
            .await
            .expect("write");
    }

    async fn read(&self, handle: u64) -> String {
        String::from_utf8(
            self.fs
                .read(handle, 0, 1 << 20)
                .await
                .expect("read")
                .concat(),
        )
        .expect("text")
    }

    async fn close(&self, handle: u64) {
        self.fs.flush(handle, NOBODY).await.expect("flush");
        self.fs.release(handle).await;
    }

    async fn file(&self, name: &str, text: &str) -> InodeId {
        let (ino, handle) = self.create(name).await;
        self.write(handle, 0, text).await;
        self.close(handle).await;
        self.cluster.take_log();
        ino
    }

    /// Replaces the content of a file.
    async fn replace(&self, ino: InodeId, text: &str) {
        let writer = self.open(ino, WRITE | libc::O_TRUNC).await.handle;
        self.write(writer, 0, text).await;
        self.close(writer).await;
    }

    async fn size(&self, ino: InodeId, handle: Option<u64>) -> (u64, bool) {
        let found = self.fs.getattr(ino, handle).await.expect("getattr");
        (found.attr.size, found.ttl > Duration::ZERO)
    }
}

/// A killed child process that was not waited for. A flush sees it as a process that is being
/// killed.
struct Killed(std::process::Child);

impl Killed {
    fn new() -> Self {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .expect("spawn");
        child.kill().expect("kill");
        // A zombie keeps its flags and exit code until somebody waits for it.
        for _ in 0..500 {
            if procfs::close_reason(child.id()) == procfs::CloseReason::Killed(9) {
                return Self(child);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = child.wait();
        panic!("a killed process must look killed");
    }
}

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn small_file_takes_one_commit() {
    let mount = Mount::new();
    let (_, handle) = mount.create("f").await;
    mount.write(handle, 0, "hello").await;
    assert_eq!(
        mount.cluster.content("f"),
        None,
        "others see the name when it is published"
    );
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"hello"[..]));
    assert_eq!(mount.cluster.take_log(), ["publish_and_finish"]);
    assert_eq!(mount.fs.inodes.len(), 0);
}

#[tokio::test]
async fn close_commits_empty_file() {
    let mount = Mount::new();
    let (_, handle) = mount.create("f").await;
    mount.fs.flush(handle, NOBODY).await.expect("flush");
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b""[..]));
    mount.fs.release(handle).await;
    assert_eq!(mount.cluster.take_log(), ["publish_and_finish"]);
}

#[tokio::test]
async fn close_of_empty_file_succeeds_after_lost_create_race() {
    let mount = Mount::new();
    let (_, silent) = mount.create("silent").await;
    let (_, late) = mount.create("late").await;
    mount.cluster.fail_commit(Some(ErrorCode::AlreadyExists));
    mount.close(silent).await;
    assert_eq!(mount.cluster.take_log(), ["publish_and_finish", "finish"]);
    mount
        .fs
        .fsync(late)
        .await
        .expect("there is nothing to lose");
    mount.cluster.fail_commit(None);
    mount.write(late, 0, "text").await;
    mount.close(late).await;
    assert_eq!(
        mount.cluster.content("late").as_deref(),
        Some(&b"text"[..]),
        "what was written is published"
    );
}

#[tokio::test]
async fn lost_create_race_blocks_upgrade() {
    let mount = Mount::new();
    let (_, empty) = mount.create("log").await;
    mount.cluster.fail_commit(Some(ErrorCode::AlreadyExists));
    let refused = mount
        .fs
        .commit_all()
        .await
        .expect_err("it would be lost")
        .to_string();
    assert!(
        refused.contains("empty new file") && refused.contains("restart that process"),
        "{refused}"
    );
    mount.close(empty).await;
    mount.fs.commit_all().await.expect("nothing is open");
}

#[tokio::test]
async fn failed_upgrade_commit_keeps_writer_usable() {
    let mount = Mount::new();
    let (_, written) = mount.create("f").await;
    mount.write(written, 0, "one ").await;
    for code in [ErrorCode::Io, ErrorCode::NoSpace, ErrorCode::NotEnoughNodes] {
        mount.cluster.fail_commit(Some(code));
        mount
            .fs
            .commit_all()
            .await
            .expect_err("nothing takes the data");
    }
    mount.cluster.fail_commit(None);
    mount.write(written, 4, "two").await;
    mount.fs.commit_all().await.expect("it works again");
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"one two"[..]));
    mount.close(written).await;
}

#[tokio::test]
async fn writes_continue_after_flush_of_duplicate() {
    let mount = Mount::new();
    let (_, handle) = mount.create("f").await;
    mount.write(handle, 0, "one").await;
    mount.fs.flush(handle, NOBODY).await.expect("flush");
    mount.write(handle, 3, "two").await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"one"[..]));
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"onetwo"[..]));
    assert_eq!(
        mount.cluster.take_log(),
        ["publish_and_finish", "reopen", "publish_and_finish"]
    );
}

#[tokio::test]
async fn killed_writer_commits_nothing() {
    let mount = Mount::new();
    let killed = Killed::new();
    let (ino, handle) = mount.create("f").await;
    mount.write(handle, 0, "half").await;
    mount.fs.flush(handle, killed.0.id()).await.expect("flush");
    mount.fs.release(handle).await;
    assert_eq!(mount.cluster.content("f"), None);
    assert_eq!(mount.cluster.take_log(), ["abort"]);

    let ino_of_old = mount.file("old", "whole").await;
    assert_ne!(ino, ino_of_old);
    let handle = mount.open(ino_of_old, WRITE | libc::O_TRUNC).await.handle;
    mount.write(handle, 0, "ha").await;
    mount.fs.flush(handle, killed.0.id()).await.expect("flush");
    mount.fs.release(handle).await;
    assert_eq!(mount.cluster.content("old").as_deref(), Some(&b"whole"[..]));
}

#[tokio::test]
async fn process_exit_commits() {
    let mount = Mount::new();
    let mut child = std::process::Command::new("true").spawn().expect("spawn");
    for _ in 0..500 {
        if procfs::close_reason(child.id()) == procfs::CloseReason::AtExit {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (_, handle) = mount.create("f").await;
    mount.write(handle, 0, "whole").await;
    mount.fs.flush(handle, child.id()).await.expect("flush");
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"whole"[..]));
    mount.fs.release(handle).await;
    assert_eq!(
        mount.cluster.take_log(),
        ["publish", "finish"],
        "a parent may go on writing"
    );
    child.wait().expect("wait");
}

#[tokio::test]
async fn parent_commits_data_of_killed_child() {
    let mount = Mount::new();
    let killed = Killed::new();
    let (_, handle) = mount.create("f").await;
    mount.write(handle, 0, "child ").await;
    mount.fs.flush(handle, killed.0.id()).await.expect("flush");
    mount.write(handle, 6, "parent").await;
    mount.close(handle).await;
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"child parent"[..])
    );
}

#[tokio::test]
async fn handles_of_one_inode_share_a_writer() {
    let mount = Mount::new();
    let ino = mount.file("f", "0000").await;
    let a = mount.open(ino, libc::O_RDWR).await.handle;
    let b = mount.open(ino, WRITE).await.handle;
    mount.write(a, 0, "a").await;
    mount.write(b, 1, "b").await;
    assert_eq!(mount.read(a).await, "ab00");
    mount.close(b).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"ab00"[..]));
    mount.write(a, 2, "c").await;
    mount.close(a).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"abc0"[..]));
    assert_eq!(
        mount.cluster.take_log(),
        ["open_writer", "publish", "publish", "finish"]
    );
}

#[tokio::test]
async fn append_ignores_kernel_offset() {
    let mount = Mount::new();
    let ino = mount.file("f", "12345").await;
    let handle = mount.open(ino, WRITE).await.handle;
    mount
        .fs
        .write(handle, WriteOffset::End, b"67")
        .await
        .expect("write");
    mount
        .fs
        .write(handle, WriteOffset::End, b"8")
        .await
        .expect("write");
    mount.write(handle, 0, "!").await;
    mount.close(handle).await;
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"!2345678"[..]),
        "the last one came without O_APPEND"
    );
}

#[tokio::test]
async fn opening_for_writing_without_a_write_changes_nothing() {
    let mount = Mount::new();
    let ino = mount.file("f", "text").await;
    let handle = mount.open(ino, libc::O_RDWR).await.handle;
    assert_eq!(mount.read(handle).await, "text");
    mount.close(handle).await;
    assert_eq!(mount.cluster.take_log(), [] as [&str; 0]);
}

#[tokio::test]
async fn errors_are_sticky_until_last_release() {
    let mount = Mount::new();
    let (_, handle) = mount.create("f").await;
    mount.write(handle, 0, "x").await;
    mount.cluster.fail_commit(Some(ErrorCode::NoSpace));
    assert_eq!(
        mount.fs.fsync(handle).await.expect_err("fails").errno(),
        libc::ENOSPC
    );
    mount.cluster.fail_commit(None);
    assert_eq!(
        mount
            .fs
            .write(handle, WriteOffset::At(1), b"y")
            .await
            .expect_err("fails")
            .errno(),
        libc::ENOSPC
    );
    assert_eq!(
        mount
            .fs
            .flush(handle, NOBODY)
            .await
            .expect_err("fails")
            .errno(),
        libc::ENOSPC
    );
    mount.fs.release(handle).await;
    assert_eq!(mount.cluster.content("f"), None);
    assert_eq!(mount.cluster.take_log(), ["publish", "abort"]);
}

#[tokio::test]
async fn mtime_set_before_close_survives_commit() {
    let mount = Mount::new();
    let (ino, handle) = mount.create("f").await;
    mount.write(handle, 0, "x").await;
    let change = SetAttr {
        mtime: Some(SetTime::At(42)),
        ..SetAttr::default()
    };
    mount
        .fs
        .setattr(ino, None, None, change)
        .await
        .expect("utimensat");
    mount.close(handle).await;
    assert_eq!(mount.cluster.attr(ino).mtime_ns, 42);
    let handle = mount.open(ino, WRITE).await.handle;
    mount
        .fs
        .setattr(ino, None, None, change)
        .await
        .expect("utimensat");
    mount.write(handle, 0, "y").await;
    mount.close(handle).await;
    assert_ne!(
        mount.cluster.attr(ino).mtime_ns,
        42,
        "a later write counts again"
    );
}

#[tokio::test]
async fn fast_path_write_needs_writer_and_single_chunk() {
    let mount = Mount::new();
    let ino = mount.file("f", "text").await;
    let handle = mount.open(ino, WRITE).await.handle;
    assert!(
        mount
            .fs
            .try_write(handle, WriteOffset::At(0), b"T")
            .await
            .is_none(),
        "a writer must be opened first"
    );
    mount.write(handle, 0, "T").await;
    assert!(matches!(
        mount.fs.try_write(handle, WriteOffset::At(1), b"E").await,
        Some(Ok(()))
    ));
    assert!(
        mount
            .fs
            .try_write(handle, WriteOffset::At((1 << 22) - 1), b"XX")
            .await
            .is_none(),
        "over the end of a chunk"
    );
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"TExt"[..]));
    let append = mount.open(ino, WRITE).await.handle;
    mount.write(append, 4, "!").await;
    assert!(matches!(
        mount.fs.try_write(append, WriteOffset::End, b"?").await,
        Some(Ok(()))
    ));
    mount.close(append).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"TExt!?"[..]));
}

#[tokio::test]
async fn attributes_of_a_removed_new_file_can_still_be_changed() {
    let mount = Mount::new();
    let (ino, handle) = mount.create("f").await;
    let mode = |mode| SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    };
    mount
        .fs
        .setattr(ino, None, None, mode(0o600))
        .await
        .expect("set");
    mount.fs.unlink(InodeId::ROOT, b"f").await.expect("removed");
    let found = mount
        .fs
        .setattr(ino, None, None, mode(0o640))
        .await
        .expect("set");
    assert_eq!(found.attr.mode & 0o777, 0o640);
    assert_eq!(
        mount
            .fs
            .getattr(ino, Some(handle))
            .await
            .expect("found")
            .attr
            .mode
            & 0o777,
        0o640
    );
    mount.close(handle).await;
}

#[tokio::test]
async fn attributes_of_new_file_are_deferred_to_commit() {
    let mount = Mount::new();
    let (ino, handle) = mount.create("f").await;
    mount.write(handle, 0, "x").await;
    let owner = SetAttr {
        uid: Some(7),
        gid: Some(8),
        ..SetAttr::default()
    };
    let times = SetAttr {
        atime: Some(SetTime::At(41)),
        mtime: Some(SetTime::At(42)),
        ..SetAttr::default()
    };
    for change in [
        owner,
        times,
        SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        },
    ] {
        mount
            .fs
            .setattr(ino, None, None, change)
            .await
            .expect("set");
    }
    let source = |attr: Attr| (attr.uid, attr.gid, attr.atime_ns, attr.mtime_ns, attr.mode);
    let set = (7, 8, 41, 42, 0o600);
    assert_eq!(
        source(mount.fs.getattr(ino, None).await.expect("found").attr),
        set,
        "seen here at once"
    );
    assert_ne!(source(mount.cluster.attr(ino)), set, "no call of their own");
    mount.close(handle).await;
    assert_eq!(source(mount.cluster.attr(ino)), set);
    mount
        .fs
        .setattr(
            ino,
            None,
            None,
            SetAttr {
                mode: Some(0o640),
                ..SetAttr::default()
            },
        )
        .await
        .expect("set");
    assert_eq!(
        mount.cluster.attr(ino).mode,
        0o640,
        "a published file changes at once"
    );
}

#[tokio::test]
async fn an_open_reader_keeps_its_version_and_its_size() {
    let mount = Mount::new();
    let ino = mount.file("f", "the old text").await;
    let old = mount.open(ino, READ).await;
    assert_eq!(mount.read(old.handle).await, "the old text");
    assert_eq!(mount.size(ino, None).await, (12, true));
    let writer = mount.open(ino, WRITE | libc::O_TRUNC).await.handle;
    assert_eq!(mount.size(ino, None).await, (0, false));
    assert_eq!(mount.size(ino, Some(old.handle)).await, (12, false));
    mount.write(writer, 0, "new").await;
    mount.close(writer).await;
    assert_eq!(mount.read(old.handle).await, "the old text");
    assert_eq!(
        mount.size(ino, None).await,
        (3, false),
        "sizes are not cached while versions are mixed"
    );
    assert_eq!(mount.size(ino, Some(old.handle)).await, (12, false));
    let new = mount.open(ino, READ).await;
    assert_eq!(new.caching, CacheMode::Bypass);
    assert_eq!(mount.read(new.handle).await, "new");
    mount.fs.release(old.handle).await;
    assert_eq!(mount.size(ino, None).await, (3, true));
    assert_eq!(mount.open(ino, READ).await.caching, CacheMode::Fresh);
}

#[tokio::test]
async fn uncommitted_file_is_read_through_writer() {
    let mount = Mount::new();
    let (ino, writer) = mount.create("f").await;
    mount.write(writer, 0, "live").await;
    let reader = mount.open(ino, READ).await;
    assert_eq!(reader.caching, CacheMode::Bypass);
    assert_eq!(mount.read(reader.handle).await, "live");
    mount.write(writer, 4, " text").await;
    mount.close(writer).await;
    assert_eq!(
        mount.read(reader.handle).await,
        "live text",
        "and after the writer is gone from the cluster"
    );
}

#[tokio::test]
async fn truncate_by_path_commits_immediately() {
    let mount = Mount::new();
    let ino = mount.file("f", "12345").await;
    let found = mount
        .fs
        .setattr(ino, None, Some(2), SetAttr::default())
        .await
        .expect("truncate");
    assert_eq!(found.attr.size, 2);
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"12"[..]));
    assert_eq!(mount.fs.inodes.len(), 0);
    let handle = mount.open(ino, WRITE).await.handle;
    mount
        .fs
        .setattr(ino, None, Some(1), SetAttr::default())
        .await
        .expect("truncate");
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"1"[..]),
        "whoever else has it open has written nothing"
    );
    mount
        .fs
        .setattr(ino, Some(handle), Some(2), SetAttr::default())
        .await
        .expect("ftruncate");
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"1"[..]),
        "a descriptor publishes at its close"
    );
    mount
        .fs
        .setattr(ino, None, Some(4), SetAttr::default())
        .await
        .expect("truncate");
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"1"[..]),
        "nor does it with what another one has changed"
    );
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"1\0\0\0"[..]));
}

#[tokio::test]
async fn unlinked_file_stays_usable_while_open() {
    let mount = Mount::new();
    let ino = mount.file("f", "text").await;
    let reader = mount.open(ino, READ).await.handle;
    let writer = mount.open(ino, WRITE).await.handle;
    mount.write(writer, 4, " more").await;
    mount.fs.unlink(InodeId::ROOT, b"f").await.expect("unlink");
    assert_eq!(mount.read(reader).await, "text");
    let found = mount.fs.getattr(ino, None).await.expect("fstat");
    assert_eq!((found.attr.nlink, found.attr.size), (0, 9));
    mount.close(writer).await;
    assert_eq!(
        mount.size(ino, Some(reader)).await,
        (4, true),
        "or the kernel would ask before each read"
    );
    mount.fs.release(reader).await;
    assert_eq!(
        mount.fs.getattr(ino, None).await.expect_err("gone").errno(),
        libc::ENOENT
    );
}

#[tokio::test]
async fn unlinked_read_write_file_is_readable_before_first_write() {
    let mount = Mount::new();
    let ino = mount.file("f", "text").await;
    let both = mount.open(ino, libc::O_RDWR).await.handle;
    mount.fs.unlink(InodeId::ROOT, b"f").await.expect("unlink");
    assert_eq!(mount.read(both).await, "text");
    assert_eq!(
        mount.fs.getattr(ino, None).await.expect("fstat").attr.nlink,
        0
    );
    mount.close(both).await;
}

#[tokio::test]
async fn unlinked_new_file_stays_writable() {
    let mount = Mount::new();
    for replace in [false, true] {
        let (ino, handle) = mount.create("f").await;
        mount.write(handle, 0, "one").await;
        if replace {
            mount.file("g", "other").await;
            mount
                .fs
                .rename(
                    (InodeId::ROOT, b"g"),
                    (InodeId::ROOT, b"f"),
                    RenameFlags::default(),
                )
                .await
                .expect("rename");
        } else {
            mount.fs.unlink(InodeId::ROOT, b"f").await.expect("unlink");
        }
        mount
            .fs
            .flush(handle, NOBODY)
            .await
            .expect("a duplicate is closed");
        mount.write(handle, 3, "two").await;
        mount.fs.fsync(handle).await.expect("fsync");
        assert_eq!(mount.read(handle).await, "onetwo");
        assert_eq!(mount.size(ino, None).await.0, 6);
        mount.close(handle).await;
        assert_eq!(mount.cluster.take_log(), ["finish"]);
        assert_eq!(mount.fs.inodes.len(), 0);
    }
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"other"[..]));
}

#[tokio::test]
async fn create_of_existing_file_honours_o_excl() {
    let mount = Mount::new();
    let ino = mount.file("f", "text").await;
    let mode = OpenMode::from_flags(WRITE | libc::O_CREAT | libc::O_EXCL, NOBODY);
    let error = mount
        .fs
        .create(InodeId::ROOT, b"f", 0o644, (0, 0), mode)
        .await
        .expect_err("exists");
    assert_eq!(error.errno(), libc::EEXIST);
    let (same, handle) = mount.create("f").await;
    assert_eq!(same, ino);
    mount.close(handle).await;
    assert_eq!(
        mount.cluster.content("f").as_deref(),
        Some(&b"text"[..]),
        "without O_TRUNC the content stays"
    );
    let mode = OpenMode::from_flags(WRITE | libc::O_CREAT | libc::O_TRUNC, NOBODY);
    let error = mount
        .fs
        .create(InodeId::ROOT, b"f", 0o644, (7, 7), mode)
        .await
        .expect_err("of another user");
    assert_eq!(
        error.errno(),
        libc::ESTALE,
        "the kernel has not looked whether this user may open it"
    );
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"text"[..]));
}

#[tokio::test]
async fn statfs_uses_cache_while_metadata_is_unreachable() {
    let mount = Mount::new();
    mount.fs.getattr(InodeId::ROOT, None).await.expect("root");
    assert_eq!(mount.fs.statfs().await.capacity_bytes, 1000);
    mount.cluster.make_unreachable();
    assert_eq!(
        mount
            .fs
            .getattr(InodeId::ROOT, None)
            .await
            .expect("root")
            .ttl,
        Duration::ZERO
    );
    assert_eq!(mount.fs.statfs().await.capacity_bytes, 1000);
}

#[tokio::test]
async fn virtual_xattrs() {
    let mount = Mount::new();
    let ino = mount.file("f", "abc").await;
    let sum = mount
        .fs
        .getxattr(ino, b"user.dfs.sha256")
        .await
        .expect("sum");
    assert_eq!(
        sum,
        b"ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
    );
    assert_eq!(mount.fs.listxattr(ino, true).await.expect("list"), b"");
    let mode = xattr::XattrSetMode {
        create: false,
        replace: false,
    };
    let errno = |outcome: Result<(), Error>| outcome.expect_err("refused").errno();
    assert_eq!(
        errno(mount.fs.setxattr(ino, b"user.dfs.sha256", b"", mode).await),
        libc::EPERM
    );
    assert_eq!(
        errno(
            mount
                .fs
                .getxattr(ino, b"security.capability")
                .await
                .map(drop)
        ),
        libc::EOPNOTSUPP
    );
    assert_eq!(
        errno(
            mount
                .fs
                .getxattr(ino, b"system.posix_acl_access")
                .await
                .map(drop)
        ),
        libc::EOPNOTSUPP
    );
    mount
        .fs
        .setxattr(ino, b"user.mine", b"1", mode)
        .await
        .expect("set");
    assert_eq!(
        mount.fs.getxattr(ino, b"user.mine").await.expect("get"),
        b"1"
    );
    assert_eq!(
        mount.fs.listxattr(ino, true).await.expect("list"),
        b"user.mine\0"
    );
}

#[tokio::test]
async fn the_checksum_of_a_large_file_takes_several_calls() {
    let mount = Mount::new();
    let ino = mount.file("f", &"large".repeat(1 << 20)).await;
    let expected = Mount::of(&mount.cluster)
        .fs
        .getxattr(ino, b"user.dfs.sha256")
        .await
        .expect("sum");
    for _ in 0..2 {
        mount.cluster.limit_reads(2);
        let late =
            tokio::time::timeout(Duration::ZERO, mount.fs.getxattr(ino, b"user.dfs.sha256")).await;
        assert!(late.is_err());
    }
    mount.cluster.limit_reads(1);
    assert_eq!(
        mount
            .fs
            .getxattr(ino, b"user.dfs.sha256")
            .await
            .expect("only the rest is read"),
        expected
    );
    assert_eq!(
        mount
            .fs
            .getxattr(ino, b"user.dfs.sha256")
            .await
            .expect("nothing is read"),
        expected
    );
}

#[tokio::test]
async fn cancelled_request_truncates_nothing() {
    let mount = Mount::new();
    let ino = mount.file("f", "one").await;
    let writing = mount.open(ino, WRITE).await;
    mount.write(writing.handle, 0, "two").await;
    let answered = || Arc::new(AtomicBool::new(true));
    let emptying = OpenMode::from_flags(WRITE | libc::O_TRUNC, NOBODY);
    let late = cancellation::scope(answered(), mount.fs.open(ino, emptying)).await;
    assert_eq!(late.expect_err("too late").errno(), libc::ETIMEDOUT);
    let late = cancellation::scope(
        answered(),
        mount.fs.setattr(ino, None, Some(0), SetAttr::default()),
    )
    .await;
    assert_eq!(late.expect_err("too late").errno(), libc::ETIMEDOUT);
    mount.close(writing.handle).await;
    mount.file("other", "three").await;
    let late = cancellation::scope(answered(), mount.fs.unlink(InodeId::ROOT, b"f")).await;
    assert_eq!(late.expect_err("too late").errno(), libc::ETIMEDOUT);
    let names = [b"other".as_slice(), b"f"].map(|name| (InodeId::ROOT, name));
    let late = cancellation::scope(
        answered(),
        mount.fs.rename(names[0], names[1], RenameFlags::default()),
    )
    .await;
    assert_eq!(late.expect_err("too late").errno(), libc::ETIMEDOUT);
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"two"[..]));
}

#[tokio::test]
async fn read_write_handle_pins_version_until_first_write() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    let ino = mount.file("f", "one").await;
    let first = mount.open(ino, libc::O_RDWR).await;
    let writing = other.open(ino, WRITE).await;
    other.write(writing.handle, 0, "two").await;
    other.close(writing.handle).await;
    // A writer without changes, as it is announced to the cluster before a name is removed.
    mount
        .fs
        .inodes
        .get(ino)
        .expect("open")
        .acquire_lease(&mount.cluster)
        .await
        .expect("hold");
    assert_eq!(mount.read(first.handle).await, "one");
    let second = mount.open(ino, libc::O_RDWR).await;
    assert_eq!(
        (
            mount.read(first.handle).await,
            mount.read(second.handle).await
        ),
        ("one".into(), "two".into())
    );
    mount.write(second.handle, 3, "!").await;
    assert_eq!(
        (
            mount.read(first.handle).await,
            mount.read(second.handle).await
        ),
        ("two!".into(), "two!".into())
    );
    mount.close(first.handle).await;
    mount.close(second.handle).await;
}

#[tokio::test]
async fn synced_file_stays_writable_after_session_expiry() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    let ino = mount.file("db", "one").await;
    let daemon = mount.open(ino, libc::O_RDWR).await;
    mount.write(daemon.handle, 3, "two").await;
    mount.fs.fsync(daemon.handle).await.expect("fsync");
    assert_eq!(mount.read(daemon.handle).await, "onetwo");
    mount.cluster.end_session();
    assert_eq!(mount.read(daemon.handle).await, "onetwo");
    mount.write(daemon.handle, 6, "three").await;
    mount.fs.fsync(daemon.handle).await.expect("fsync");
    assert_eq!(
        mount.cluster.content("db").as_deref(),
        Some(&b"onetwothree"[..])
    );
    let losing = mount.open(mount.file("log", "one").await, WRITE).await;
    mount.write(losing.handle, 0, "lost").await;
    mount.cluster.end_session();
    mount
        .fs
        .write(losing.handle, WriteOffset::At(4), b"x")
        .await
        .expect_err("something was lost with the session");
    mount
        .fs
        .flush(losing.handle, NOBODY)
        .await
        .expect_err("and its close says so");
    mount.fs.release(losing.handle).await;
    // A write that may depend on one version must not change another one.
    assert_eq!(mount.read(daemon.handle).await, "onetwothree");
    other.replace(ino, "other").await;
    mount.cluster.end_session();
    mount
        .fs
        .write(daemon.handle, WriteOffset::At(0), b"x")
        .await
        .expect_err("it may follow from what was read");
    mount
        .fs
        .flush(daemon.handle, NOBODY)
        .await
        .expect_err("and its close says so");
    mount.fs.release(daemon.handle).await;
    assert_eq!(mount.cluster.content("db").as_deref(), Some(&b"other"[..]));
}

#[tokio::test]
async fn open_for_write_replaces_expired_writer() {
    let mount = Mount::new();
    let ino = mount.file("log", "one").await;
    let daemon = mount.open(ino, WRITE).await;
    mount.write(daemon.handle, 3, "two").await;
    mount.fs.fsync(daemon.handle).await.expect("fsync");
    mount.cluster.end_session();
    let writing = mount.open(ino, WRITE).await;
    mount
        .fs
        .write(writing.handle, WriteOffset::End, b"three")
        .await
        .expect("write");
    mount.close(writing.handle).await;
    assert_eq!(
        mount.cluster.content("log").as_deref(),
        Some(&b"onetwothree"[..])
    );
    mount.cluster.end_session();
    mount.replace(ino, "four").await;
    mount.close(daemon.handle).await;
    assert_eq!(mount.cluster.content("log").as_deref(), Some(&b"four"[..]));
}

#[tokio::test]
async fn late_create_does_not_replace_existing_writer() {
    let mount = Mount::new();
    let file = NewFile {
        mode: 0o644,
        ..NewFile::default()
    };
    let created = mount
        .cluster
        .create(InodeId::ROOT, b"f", file)
        .await
        .expect("created");
    let writing = mount.open(created.attr.ino, WRITE).await;
    mount.write(writing.handle, 0, "two").await;
    let inode = mount.fs.inodes.get(created.attr.ino).expect("open");
    let late = mount
        .cluster
        .open_new_writer(&created)
        .await
        .expect("a writer");
    inode
        .install_new(late, created.attr)
        .await
        .expect("left out");
    mount.close(writing.handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"two"[..]));
}

#[tokio::test]
async fn name_of_failed_create_is_reusable_after_cleanup() {
    let mount = Mount::new();
    let file = NewFile {
        mode: 0o600,
        uid: 7,
        gid: 8,
        exclusive: false,
    };
    let create = || async {
        mount
            .cluster
            .create(InodeId::ROOT, b"f", file)
            .await
            .expect("created, the answer was lost")
    };
    let hear = || async {
        mount
            .cluster
            .unlink(InodeId::ROOT, b"f")
            .await
            .expect("its end")
    };
    create().await;
    let (found, _) = tokio::join!(mount.fs.lookup(InodeId::ROOT, b"f"), hear());
    assert_eq!(
        found.expect_err("nobody has written it").errno(),
        libc::ENOENT
    );
    create().await;
    let (made, _) = tokio::join!(mount.fs.mkdir(InodeId::ROOT, b"f", 0o755, (0, 0)), hear());
    assert_eq!(made.expect("made").attr.kind, FileKind::Directory);
    hear().await;
    create().await;
    let ((ino, handle), _) = tokio::join!(mount.create("f"), hear());
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b""[..]));
    assert_eq!(mount.cluster.attr(ino).mode, 0o644, "a file of its own");
}

#[tokio::test]
async fn failed_create_does_not_hide_committed_file() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    mount
        .cluster
        .create(InodeId::ROOT, b"f", NewFile::default())
        .await
        .expect("created, the answer was lost");
    let published = async {
        mount
            .cluster
            .unlink(InodeId::ROOT, b"f")
            .await
            .expect("its end");
        other.file("f", "theirs").await
    };
    let ((ino, handle), theirs) = tokio::join!(mount.create("f"), published);
    assert_eq!(ino, theirs);
    mount.write(handle, 6, "+").await;
    mount.close(handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"theirs+"[..]));
}

#[tokio::test]
async fn lost_handle_cannot_truncate() {
    let mount = Mount::new();
    let ino = mount.file("f", "one").await;
    let checkpoint_log = CheckpointLog::default();
    let inode = mount.fs.inodes.acquire(ino, super::inode::AccessMode::Read);
    let _recorded = checkpoint_log
        .add(super::takeover::CheckpointRecord::Lost { handle: 7, ino })
        .expect("record");
    mount
        .fs
        .handles
        .insert(7, super::file::FileHandleState::Lost { inode, _recorded });
    let cut = mount
        .fs
        .setattr(ino, Some(7), Some(1), SetAttr::default())
        .await;
    assert_eq!(cut.expect_err("its bytes are lost").errno(), libc::EIO);
    mount.fs.release(7).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"one"[..]));
}

#[tokio::test]
async fn partial_write_is_not_committed() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    let writing = mount.open(ino, WRITE | libc::O_TRUNC).await;
    mount.cluster.fail_getattr(Some(ErrorCode::TimedOut));
    assert!(
        mount
            .fs
            .clear_set_id(writing.handle, WriteOffset::At(0))
            .await
            .is_err(),
        "whether it has such bits is not known"
    );
    assert!(
        mount.fs.flush(writing.handle, NOBODY).await.is_err(),
        "close tells it"
    );
    mount.fs.release(writing.handle).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"old"[..]));
}

#[tokio::test]
async fn close_reports_failed_first_write() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    let writing = mount.open(ino, WRITE).await;
    mount.cluster.fail_getattr(Some(ErrorCode::TimedOut));
    assert!(
        mount
            .fs
            .clear_set_id(writing.handle, WriteOffset::At(0))
            .await
            .is_err(),
        "whether it has such bits is not known"
    );
    assert!(
        mount.fs.flush(writing.handle, NOBODY).await.is_err(),
        "close tells it"
    );
    mount.fs.release(writing.handle).await;
}

#[tokio::test]
async fn rename_target_is_invalidated() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    let renamed = async |flags| {
        mount
            .fs
            .rename((InodeId::ROOT, b"f"), (InodeId::ROOT, b"g"), flags)
            .await
    };
    let forgotten = || {
        mount
            .fs
            .cache()
            .entries_to_invalidate(vec![], Instant::now() + Duration::from_secs(10))
    };
    mount.fs.cache().renew(Instant::now());
    renamed(RenameFlags::default()).await.expect("rename");
    assert_eq!(
        forgotten(),
        [(InodeId::ROOT, b"g".to_vec())],
        "the kernel may have moved an older file there"
    );
    mount.fs.link(ino, InodeId::ROOT, b"f").await.expect("link");
    renamed(RenameFlags {
        exchange: true,
        ..RenameFlags::default()
    })
    .await
    .expect("rename");
    assert_eq!(
        forgotten(),
        [
            (InodeId::ROOT, b"g".to_vec()),
            (InodeId::ROOT, b"f".to_vec())
        ]
    );
}
