//! The path-based API.

use std::{
    fs::Permissions,
    io::{self, ErrorKind, SeekFrom},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use dfs_client::{Dfs, Error, ErrorCode, OpenOptions, PutCondition, fs::SymlinkPolicy};
use dfs_types::credential::{AccessScope, Role};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::join_all};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};

use crate::{CHUNK, Cluster, pattern, proxy::Fault};

async fn connect(cluster: &Cluster) -> Dfs {
    Dfs::from(cluster.connect().await)
}

#[track_caller]
fn code<T>(result: Result<T, Error>) -> ErrorCode {
    result.map(drop).expect_err("fails").code()
}

#[tokio::test]
async fn connects_with_a_credentials_file() -> io::Result<()> {
    let cluster = dfs_local_cluster::LocalCluster::start().await;
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("client.pem");
    let error = Dfs::connect(&path).await.expect_err("there is no file");
    assert!(error.to_string().contains("client.pem"), "{error}");

    cluster.client().save(&path).expect("saved");
    Dfs::connect(&path).await?.create_dir("d").await?;
    Ok(())
}

#[tokio::test]
async fn cold_path_resolves_in_one_request() -> io::Result<()> {
    let cluster = Cluster::start(1, 0).await;
    let dfs = connect(&cluster).await;
    dfs.create_dir_all("a/b/c/d").await?;
    let deep = ["x"; 100].join("/");
    dfs.create_dir_all(&deep).await?;
    dfs.symlink("b/c", "a/link").await?;
    let requests = || cluster.meta().calls("LookupPath") + cluster.meta().calls("Lookup");
    for (path, exists, expected) in [
        ("a/b/c/d", true, 1),
        ("a/b/c/missing", false, 1),
        ("a/missing/c/d", false, 1),
        ("a/link/d", true, 2),
        ("a/b/../b/c", true, 2),
        (&deep, true, 2),
    ] {
        let before = requests();
        assert_eq!(dfs.metadata(path).await.is_ok(), exists, "{path}");
        assert_eq!(requests() - before, expected, "{path}");
    }
    Ok(())
}

#[tokio::test]
async fn errors_name_the_path_and_have_the_kinds_of_std() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = connect(&cluster).await;
    dfs.create_dir("d").await?;
    dfs.write("d/f", "x").await?;
    let no_access = OpenOptions::new().open(&dfs, "d/f").await.map(drop);
    let read_only = dfs.open("d/f").await?.write_at(b"y", 0).await;
    for (result, kind) in [
        (dfs.read("").await.map(drop), ErrorKind::NotFound),
        (dfs.write("x/f", "").await, ErrorKind::NotFound),
        (dfs.create_dir("d").await, ErrorKind::AlreadyExists),
        (dfs.write("d", "").await, ErrorKind::IsADirectory),
        (dfs.remove_file("d").await, ErrorKind::IsADirectory),
        (dfs.create_dir_all("d/f/g").await, ErrorKind::NotADirectory),
        (dfs.remove_dir_all("d/f").await, ErrorKind::NotADirectory),
        (dfs.remove_dir("d").await, ErrorKind::DirectoryNotEmpty),
        (dfs.remove_dir_all("/").await, ErrorKind::InvalidInput),
        (no_access, ErrorKind::InvalidInput),
        (read_only, ErrorKind::PermissionDenied),
    ] {
        let error = io::Error::from(result.expect_err("fails"));
        assert_eq!(error.kind(), kind, "{error}");
    }
    let error = io::Error::from(dfs.open("/d/g").await.expect_err("missing"));
    assert_eq!(error.to_string(), "cannot open \"/d/g\": not found");
    assert_eq!(error.downcast::<Error>()?.code(), ErrorCode::NotFound);
    Ok(())
}

#[tokio::test]
async fn symbolic_links_resolve_as_on_linux() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = connect(&cluster).await;
    dfs.create_dir_all("a/b").await?;
    dfs.write("a/f", "content").await?;
    dfs.symlink("a/b", "relative").await?;
    dfs.symlink("/a/f", "a/b/absolute").await?;
    dfs.symlink("new", "a/dangling").await?;
    dfs.symlink("loop", "loop").await?;

    for path in ["relative/../f", "relative/absolute", "/../a/./f"] {
        assert_eq!(dfs.read(path).await?, b"content", "{path}");
    }
    assert!(
        dfs.symlink_metadata("relative/absolute")
            .await?
            .is_symlink()
    );
    let put = dfs.put("a/dangling", "", PutCondition::IfAbsent).await;
    assert_eq!(code(put), ErrorCode::PreconditionFailed);
    dfs.write("a/dangling", "target").await?;
    assert_eq!(dfs.read("a/new").await?, b"target");
    assert_eq!(code(dfs.metadata("loop").await), ErrorCode::InvalidArgument);

    let strict = dfs.clone().with_symlink_policy(SymlinkPolicy::NoFollow);
    assert!(strict.metadata("relative").await?.is_symlink());
    assert_eq!(
        code(strict.read("relative/absolute").await),
        ErrorCode::NotDirectory
    );

    dfs.remove_dir_all("relative").await?;
    dfs.remove_dir_all("a/b").await?;
    assert!(dfs.exists("a/f").await?);
    Ok(())
}

#[tokio::test]
async fn links_copies_and_permissions() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = connect(&cluster).await;
    let data = pattern(CHUNK + 1, 1);
    dfs.write("f", &data).await?;
    dfs.hard_link("f", "link").await?;
    dfs.set_permissions("link", Permissions::from_mode(0o600))
        .await?;
    dfs.write("existing", pattern(2 * CHUNK, 2)).await?;

    for to in ["new", "existing", "f"] {
        assert_eq!(dfs.copy("f", to).await?, data.len() as u64);
        assert_eq!(dfs.read(to).await?, data, "{to}");
    }
    assert_eq!(dfs.metadata("new").await?.permissions().mode(), 0o600);
    dfs.write("f", "changed").await?;
    assert_eq!(dfs.read("link").await?, b"changed");
    assert_eq!(dfs.read("new").await?, data);
    assert_eq!(
        code(dfs.rename_no_replace("f", "new").await),
        ErrorCode::AlreadyExists
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn listings_and_removal_span_pages() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = connect(&cluster).await;
    dfs.create_dir_all("top/d").await?;
    let dir = dfs.metadata("top/d").await?.attr().ino;
    let names: Vec<_> = (0..4100).map(|index| format!("{index:04}")).collect();
    futures::stream::iter(&names)
        .map(|name| dfs.client().symlink(dir, name.as_bytes(), b"x", 0, 0))
        .buffer_unordered(256)
        .try_for_each(async |_| Ok(()))
        .await?;

    let expected: Vec<_> = names
        .iter()
        .map(|name| Path::new("/top/d").join(name))
        .collect();
    for listing in [dfs.read_dir("/top/d").await?, dfs.list_files("/to").await?] {
        let paths = listing.map_ok(|entry| entry.path().to_owned());
        assert!(paths.try_collect::<Vec<_>>().await? == expected);
    }
    let remover = dfs.clone();
    tokio::spawn(async move { remover.remove_dir_all("top").await }).await??;
    assert_eq!(dfs.read_dir("/").await?.next_entry().await?, None);
    Ok(())
}

#[tokio::test]
async fn streams_see_their_own_writes_and_commit_atomically() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = connect(&cluster).await;
    // Far more chunks than may be in flight, so that writes have to wait.
    let mut data = pattern(40 * CHUNK + 7, 1);
    let mut options = OpenOptions::new();
    let mut file = options
        .read(true)
        .write(true)
        .create(true)
        .open(&dfs, "f")
        .await?;
    file.write_all(&data).await?;
    assert_eq!(file.seek(SeekFrom::End(-2)).await?, data.len() as u64 - 2);
    file.write_all(b"tail").await?;
    data.splice(data.len() - 2.., *b"tail");
    file.flush().await?;
    assert!(!dfs.exists("f").await?);
    file.shutdown().await?;
    assert!(connect(&cluster).await.read("f").await? == data);

    // A cancelled read must neither move the cursor nor hide a later write.
    file.rewind().await?;
    let cancelled = file.read(&mut vec![0; 20 * CHUNK]).now_or_never();
    assert!(cancelled.is_none(), "the data is not in memory");
    file.write_at(b"head", 0).await?;
    let mut uncommitted = Vec::new();
    file.read_to_end(&mut uncommitted).await?;
    assert!(uncommitted[..4] == *b"head" && uncommitted[4..] == data[4..]);
    let before_start = file.seek(SeekFrom::Current(i64::MIN)).await;
    assert_eq!(
        before_start.expect_err("negative").kind(),
        ErrorKind::InvalidInput
    );

    drop(file);
    let mut replacement = dfs.create("f").await?;
    replacement.write_all(b"never committed").await?;
    drop(replacement);
    let reader = dfs.open("f").await?;
    let mut buffer = vec![0; data.len() + 1];
    assert_eq!(reader.read_at(&mut buffer, 0).await?, data.len());
    assert!(buffer[..data.len()] == data);

    dfs.write("f", "new").await?;
    reader.refresh().await?;
    assert_eq!(reader.metadata().await?.len(), 3);
    Ok(())
}

#[tokio::test]
async fn write_that_fails_after_it_was_accepted_prevents_the_commit() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = Dfs::from(cluster.connect_impatient().await);
    let mut file = dfs.create("f").await?;
    cluster.inject_storage("PutChunk", Fault::Reject(ErrorCode::Unavailable));
    // The first write fills the upload queue, and the second one times out behind it.
    file.write_all(&pattern(16 * CHUNK, 1)).await?;
    file.write_all(b"lost").await?;
    assert_eq!(
        file.flush().await.expect_err("stalled").kind(),
        ErrorKind::TimedOut
    );

    cluster.heal();
    let error = file.close().await.expect_err("failed");
    assert!(error.to_string().contains("cannot write inode"), "{error}");
    assert!(!connect(&cluster).await.exists("f").await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn racing_conditional_puts_lose_no_update() -> io::Result<()> {
    const WRITERS: usize = 4;
    const INCREMENTS: usize = 5;
    let cluster = Cluster::start(1, 3).await;
    let clients = join_all((0..WRITERS).map(|_| connect(&cluster))).await;

    let creations = clients
        .iter()
        .map(|dfs| dfs.put("n", "0", PutCondition::IfAbsent));
    let (won, lost): (Vec<_>, Vec<_>) = join_all(creations)
        .await
        .into_iter()
        .partition(Result::is_ok);
    assert_eq!(won.len(), 1);
    assert!(
        lost.into_iter()
            .all(|result| code(result) == ErrorCode::PreconditionFailed)
    );

    let writers = clients.iter().cloned().map(|dfs| {
        tokio::spawn(async move {
            let mut done = 0;
            while done < INCREMENTS {
                let (data, version) = dfs.read_versioned("n").await?;
                let count: usize = String::from_utf8_lossy(&data).parse().expect("a number");
                let next = (count + 1).to_string();
                match dfs.put("n", next, PutCondition::IfVersion(version)).await {
                    Ok(_) => done += 1,
                    Err(error) if error.code() == ErrorCode::PreconditionFailed => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    });
    for result in join_all(writers).await {
        result??;
    }
    assert_eq!(
        clients[0].read("n").await?,
        (WRITERS * INCREMENTS).to_string().as_bytes()
    );
    Ok(())
}

#[tokio::test]
async fn version_detects_another_file_with_the_same_name() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let admin = connect(&cluster).await;
    admin.create_dir("team").await?;
    // A restricted credential takes another path through the state machine.
    let scope = AccessScope {
        path: "/team".parse().expect("a valid path"),
        ..AccessScope::default()
    };
    let options = cluster.options_as(cluster.nodes.issue("team", Role::Client, scope));
    let dfs = Dfs::connect_with(options).await?;
    dfs.create_dir_all("team/d").await?;

    let first = dfs.put("team/d/f", "1", PutCondition::IfAbsent).await?;
    dfs.set_permissions("team/d/f", Permissions::from_mode(0o600))
        .await?;
    let second = dfs
        .put("team/d/f", "", PutCondition::IfVersion(first))
        .await?;
    assert_eq!(dfs.read_versioned("team/d/f").await?, (Vec::new(), second));

    // The other file has had as many commits.
    dfs.write("team/g", "1").await?;
    dfs.write("team/g", "other").await?;
    dfs.rename("team/g", "team/d/f").await?;
    let stale = PutCondition::IfVersion(second);
    assert_eq!(
        code(dfs.put("team/d/f", "x", stale).await),
        ErrorCode::PreconditionFailed
    );
    assert_eq!(dfs.read("team/d/f").await?, b"other");
    dfs.remove_dir_all("team/d").await?;
    assert_eq!(
        code(dfs.put("team/d/f", "x", stale).await),
        ErrorCode::PreconditionFailed
    );
    Ok(())
}
