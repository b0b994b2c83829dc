//! Uploads and downloads of directory trees.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File, Permissions},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink},
        net::UnixListener,
    },
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use dfs_client::{
    Client,
    copy::{self, TreeEvent, TreeStats},
};
use dfs_types::{ErrorCode, SetAttr};
use parking_lot::Mutex;

use crate::{CHUNK, Cluster, pattern};

/// The events of one copy.
#[derive(Default, Debug)]
struct EventLog {
    files: u64,
    bytes: u64,
    failed: Vec<String>,
}

impl EventLog {
    fn record(&mut self, event: TreeEvent<'_>) {
        match event {
            TreeEvent::Progress { files, bytes } => {
                self.files += files;
                self.bytes += bytes;
            }
            TreeEvent::Failed { path, .. } => {
                self.failed.push(path.escape_ascii().to_string());
                self.failed.sort();
            }
        }
    }
}

async fn upload(dfs: &Client, local: &Path) -> (TreeStats, EventLog) {
    let log = Mutex::new(EventLog::default());
    let stats = copy::upload_tree(dfs, local, b"a/tree", |event| log.lock().record(event)).await;
    (stats.expect("uploads"), log.into_inner())
}

async fn download(dfs: &Client, local: &Path) -> (TreeStats, EventLog) {
    let log = Mutex::new(EventLog::default());
    let stats = copy::download_tree(dfs, b"a/tree", local, |event| log.lock().record(event)).await;
    (stats.expect("downloads"), log.into_inner())
}

/// The type, mode, modification time and content or link target of everything below `root`.
fn snapshot(root: &Path) -> BTreeMap<PathBuf, (u32, SystemTime, Vec<u8>)> {
    let mut entries = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let metadata = fs::symlink_metadata(&path).expect("exists");
        let content = if metadata.is_dir() {
            pending.extend(
                fs::read_dir(&path)
                    .expect("list")
                    .map(|entry| entry.expect("entry").path()),
            );
            Vec::new()
        } else if metadata.is_symlink() {
            fs::read_link(&path)
                .expect("read")
                .as_os_str()
                .as_bytes()
                .to_vec()
        } else {
            fs::read(&path).expect("read")
        };
        let name = path.strip_prefix(root).expect("below the root").to_owned();
        entries.insert(
            name,
            (
                metadata.mode(),
                metadata.modified().expect("mtime"),
                content,
            ),
        );
    }
    entries
}

fn write(path: PathBuf, data: impl AsRef<[u8]>) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("created");
    fs::write(path, data).expect("written");
}

fn set_mode(path: PathBuf, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("set");
}

#[tokio::test]
async fn tree_round_trip_preserves_everything_and_rerun_skips_it() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    // In a container, /tmp may be on fuse-overlayfs, which does not report holes.
    let dir = tempfile::tempdir_in("/dev/shm").expect("tmp");
    let source = dir.path().join("in");
    let out = dir.path().join("out");
    write(source.join("d/e/large"), pattern(20 * CHUNK + 1, 1));
    write(source.join("d/empty"), "");
    write(source.join(OsStr::from_bytes(b"odd \n\xff")), "odd");
    fs::create_dir(source.join("empty directory")).expect("created");
    symlink("../nowhere", source.join("d/link")).expect("created");
    symlink("..", source.join("d/loop")).expect("created");
    let sparse = File::create(source.join("sparse")).expect("created");
    sparse.write_all_at(&[1; 4096], 1 << 20).expect("written");
    sparse.set_len(4 << 20).expect("set");
    sparse
        .set_modified(SystemTime::UNIX_EPOCH + Duration::new(86_400, 7))
        .expect("set");
    set_mode(source.join("sparse"), 0o400);
    set_mode(source.join("d/e"), 0o750);

    let (uploaded, log) = upload(&dfs, &source).await;
    let counts = (
        uploaded.files,
        uploaded.directories,
        uploaded.symlinks,
        uploaded.failed,
    );
    assert_eq!(counts, (4, 4, 2, 0), "{log:?}");
    assert_eq!((log.files, log.bytes), (4, uploaded.bytes));
    let sparse = dfs.resolve(b"a/tree/sparse").await.expect("uploaded");
    assert_eq!(sparse.allocated_bytes, 4096);
    let (downloaded, log) = download(&dfs, &out).await;
    assert_eq!(downloaded, uploaded);
    assert_eq!((log.files, log.bytes), (4, uploaded.bytes));
    assert!(snapshot(&out) == snapshot(&source));

    write(source.join("d/empty"), "changed");
    fs::remove_file(source.join("d/link")).expect("removed");
    write(source.join("d/link"), "now a file");
    fs::remove_file(source.join("d/loop")).expect("removed");
    symlink("elsewhere", source.join("d/loop")).expect("created");
    let (uploaded, _) = upload(&dfs, &source).await;
    assert_eq!(
        (uploaded.files, uploaded.unchanged_files, uploaded.failed),
        (2, 3, 0)
    );
    assert_eq!(download(&dfs, &out).await.0, uploaded);
    assert!(snapshot(&out) == snapshot(&source));
}

#[tokio::test]
async fn small_files_share_raft_entries() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    for number in 0..300 {
        write(dir.path().join(number.to_string()), "x");
    }
    assert_eq!(upload(&dfs, dir.path()).await.0.files, 300);
    // Two directories, an inode lease, two batches and the directory's time.
    let mutations = cluster.meta().calls("Mutate");
    assert!(mutations <= 8, "{mutations} mutations");
}

#[tokio::test]
async fn failed_entries_are_reported_and_do_not_stop_an_upload() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    write(dir.path().join("old/x/f"), "f");
    write(dir.path().join("old/y"), "y");
    upload(&dfs, &dir.path().join("old")).await;
    let source = dir.path().join("new");
    write(source.join("x"), "a file in place of a directory");
    write(source.join("y/f"), "a directory in place of a file");
    write(source.join("z/good"), "good");
    UnixListener::bind(source.join("z/socket")).expect("bound");
    let (stats, log) = upload(&dfs, &source).await;
    assert_eq!(log.failed, ["x", "y", "z/socket"]);
    assert_eq!((stats.files, stats.failed), (1, 3));

    let error = copy::upload_tree(&dfs, &source.join("x"), b"b", |_| {}).await;
    assert_eq!(error.expect_err("a file").code(), ErrorCode::NotDirectory);
}

#[tokio::test]
async fn download_does_not_write_through_links() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    for name in ["directory/victim", "soft", "hard"] {
        write(source.join(name), "hostile");
    }
    set_mode(source.join("soft"), 0o4755);
    upload(&dfs, &source).await;

    let outside = dir.path().join("outside");
    write(outside.join("victim"), "precious");
    let out = dir.path().join("out");
    fs::create_dir(&out).expect("created");
    symlink(&outside, out.join("directory")).expect("created");
    symlink(outside.join("victim"), out.join("soft")).expect("created");
    fs::hard_link(outside.join("victim"), out.join("hard")).expect("created");
    let before = snapshot(&outside);
    let (stats, log) = download(&dfs, &out).await;
    assert_eq!(snapshot(&outside), before);
    assert_eq!((stats.files, log.failed), (2, vec!["directory".to_owned()]));
    assert_eq!(fs::read(out.join("hard")).expect("read"), b"hostile");
    assert_eq!(
        fs::symlink_metadata(out.join("soft"))
            .expect("exists")
            .mode(),
        0o100_755
    );
}

#[tokio::test]
async fn upload_over_a_file_of_another_owner_clears_set_id_bits() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let local = tempfile::tempdir().expect("a temporary directory");
    let tool = local.path().join("tool");
    fs::write(&tool, "old").expect("written");
    upload(&dfs, local.path()).await;
    let ino = dfs.resolve(b"a/tree/tool").await.expect("exists").ino;
    let chown = SetAttr {
        uid: Some(fs::metadata(&tool).expect("exists").uid() + 1),
        ..SetAttr::default()
    };
    dfs.setattr(ino, chown).await.expect("changed");

    fs::write(&tool, "changed").expect("written");
    fs::set_permissions(&tool, Permissions::from_mode(0o6755)).expect("changed");
    upload(&dfs, local.path()).await;
    let attr = dfs.getattr(ino).await.expect("exists");
    assert_eq!((attr.size, attr.mode), (7, 0o755));
}

#[tokio::test]
async fn existing_directory_becomes_private_before_it_gets_new_files() {
    let cluster = Cluster::start(1, 3).await;
    let dfs = cluster.connect().await;
    let dir = tempfile::tempdir().expect("tmp");
    let source = dir.path().join("in");
    let out = dir.path().join("out");
    fs::create_dir_all(source.join("home")).expect("created");
    set_mode(source.join("home"), 0o755);
    upload(&dfs, &source).await;
    download(&dfs, &out).await;
    let home = dfs.resolve(b"a/tree/home").await.expect("uploaded").ino;

    set_mode(source.join("home"), 0o700);
    write(source.join("home/mail/inbox"), "secret");
    let modes = Mutex::new(Vec::new());
    let record_remote = |_: TreeEvent<'_>| {
        let attr = cluster.state(|state| state.namespace().getattr(home));
        modes.lock().push(attr.expect("exists").mode & 0o777);
    };
    copy::upload_tree(&dfs, &source, b"a/tree", record_remote)
        .await
        .expect("uploads");
    let record_local = |_: TreeEvent<'_>| {
        let metadata = fs::metadata(out.join("home")).expect("exists");
        modes.lock().push(metadata.mode() & 0o777);
    };
    copy::download_tree(&dfs, b"a/tree", &out, record_local)
        .await
        .expect("downloads");
    let modes = modes.into_inner();
    assert!(modes.len() >= 2, "{modes:?}");
    assert!(modes.iter().all(|mode| *mode == 0o700), "{modes:?}");
}
