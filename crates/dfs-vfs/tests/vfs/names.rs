//! Names, directories, permissions, locks and extended attributes.

use std::time::Duration;

use dfs_client::RenameFlags;
use dfs_local_cluster::{CHUNK_SIZE, LocalCluster};
use dfs_types::{SetAttr, checksum, lock::LockClass};
use dfs_vfs::{FallocateMode, MountOptions, OpenMode, XattrSetMode};
use libc::{ENOENT, ESTALE, O_CREAT, O_EXCL, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

use crate::harness::{File, Mount, NOBODY, ROOT, ROOT_USER, errno, hiding, options};

#[tokio::test]
async fn hidden_file_is_visible_only_on_its_mount() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let b = Mount::new(&cluster).await;
    let dir = a
        .mkdir(ROOT, b"d", 0o755, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    a.mkdir(dir, b"z", 0o755, ROOT_USER).await.unwrap();
    let file = a
        .create_as(dir, "f", 0o644, O_WRONLY, ROOT_USER)
        .await
        .unwrap();
    assert_eq!(a.list(dir).await, ["f", "z"]);
    assert_eq!(b.list(dir).await, ["z"]);
    assert_eq!(
        a.lookup(dir, b"f", ROOT_USER).await.unwrap().attr.ino,
        file.ino
    );
    a.rmdir(dir, b"z", ROOT_USER).await.unwrap();
    assert_eq!(errno(a.rmdir(ROOT, b"d", ROOT_USER).await), libc::ENOTEMPTY);

    a.unlink(dir, b"f", ROOT_USER).await.unwrap();
    assert_eq!(errno(a.lookup(dir, b"f", ROOT_USER).await), ENOENT);
    let again = a
        .create_as(dir, "f", 0o644, O_WRONLY | O_EXCL, ROOT_USER)
        .await
        .unwrap();
    assert_ne!(again.ino, file.ino);
    a.unlink(dir, b"f", ROOT_USER).await.unwrap();
    a.rmdir(ROOT, b"d", ROOT_USER).await.unwrap();
    file.pwrite(0, "data").await.unwrap();
    file.fsync().await.unwrap();
    assert_eq!(file.content().await.unwrap(), "data");
    let attr = file.attr().await;
    assert_eq!((attr.nlink, attr.data_version), (0, 0));
    file.close().await.unwrap();
}

#[tokio::test]
async fn rename_and_link_commit_an_uncommitted_file() {
    for options in [options(), hiding()] {
        let cluster = LocalCluster::start().await;
        let a = Mount::with(&cluster, options).await;
        let b = Mount::new(&cluster).await;
        let moved = a.file("moved", O_CREAT | O_WRONLY).await;
        let replaced = a.file("target", O_CREAT | O_EXCL | O_WRONLY).await;
        let linked = a.file("linked", O_CREAT | O_WRONLY).await;
        moved.pwrite(0, "moved").await.unwrap();
        replaced.pwrite(0, "replaced").await.unwrap();
        linked.pwrite(0, "linked").await.unwrap();
        a.rename(
            (ROOT, b"moved"),
            (ROOT, b"target"),
            RenameFlags::default(),
            ROOT_USER,
        )
        .await
        .unwrap();
        assert_eq!(
            a.link(linked.ino, ROOT, b"link").await.unwrap().attr.nlink,
            2
        );
        assert_eq!(replaced.attr().await.nlink, 0);
        assert_eq!(replaced.content().await.unwrap(), "replaced");
        replaced.close().await.unwrap();
        for mount in [&a, &b] {
            assert_eq!(mount.list(ROOT).await, ["link", "linked", "target"]);
            assert_eq!(mount.cat("target").await.unwrap(), "moved");
            assert_eq!(mount.cat("link").await.unwrap(), "linked");
        }
    }
}

#[tokio::test]
async fn remote_rename_takes_the_name_of_an_uncommitted_file() {
    for options in [options(), hiding()] {
        let cluster = LocalCluster::start().await;
        let a = Mount::with(&cluster, options).await;
        let b = Mount::new(&cluster).await;
        let file = a.file("f", O_CREAT | O_WRONLY).await;
        file.pwrite(0, "loser").await.unwrap();
        b.put("other", "winner").await;
        b.rename(
            (ROOT, b"other"),
            (ROOT, b"f"),
            RenameFlags::default(),
            ROOT_USER,
        )
        .await
        .unwrap();
        assert_eq!(a.cat("f").await.unwrap(), "winner");
        file.close().await.unwrap();
        assert_eq!(b.cat("f").await.unwrap(), "winner");
    }
}

#[tokio::test]
async fn tmpfile_is_committed_when_it_is_linked() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    b.put("taken", "").await;
    let (found, opened) = a
        .tmpfile(ROOT, 0o600, OpenMode::from_flags(O_RDWR), ROOT_USER)
        .await
        .unwrap();
    let file = File {
        fs: &a,
        ino: found.attr.ino,
        handle: opened.handle,
        caching: opened.caching,
    };
    file.append("data").await.unwrap();
    file.pwrite(0, "D").await.unwrap();
    file.fsync().await.unwrap();
    assert_eq!(file.attr().await.nlink, 0);
    assert_eq!(errno(a.commit_all().await), libc::EBUSY);
    assert_eq!(errno(a.link(file.ino, ROOT, b"taken").await), libc::EEXIST);
    assert_eq!(a.link(file.ino, ROOT, b"f").await.unwrap().attr.nlink, 1);
    assert_eq!(b.cat("f").await.unwrap(), "Data");
}

#[tokio::test]
async fn open_of_an_unlinked_file_is_stale_until_it_is_retried() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let old = a.put("f", "old").await;
    a.put("new", "new").await;
    a.rename(
        (ROOT, b"new"),
        (ROOT, b"f"),
        RenameFlags::default(),
        ROOT_USER,
    )
    .await
    .unwrap();
    let chmod = SetAttr {
        mode: Some(0o600),
        ..SetAttr::default()
    };
    assert_eq!(
        errno(b.setattr(old, None, None, chmod, ROOT_USER).await),
        ESTALE
    );
    b.setattr(old, None, None, chmod, ROOT_USER).await.unwrap();
    assert_eq!(errno(b.open_inode(old, O_RDONLY).await), ESTALE);
    assert_eq!(b.cat("f").await.unwrap(), "new");

    // Through /proc/self/fd, the retry reaches the same inode.
    assert_eq!(errno(b.open_inode(old, O_RDONLY).await), ESTALE);
    let reopened = b.open_inode(old, O_RDONLY).await.unwrap();
    assert_eq!(reopened.content().await.unwrap(), "old");

    // The file that the retry has looked up may be replaced in turn.
    assert_eq!(errno(b.open_inode(old, O_RDONLY).await), ESTALE);
    let current = b.stat("f").await.unwrap().ino;
    a.unlink(ROOT, b"f", ROOT_USER).await.unwrap();
    b.open_inode(current, O_RDONLY).await.unwrap();

    // A request from another PID namespace may be the retry of any thread there.
    let invisible = dfs_vfs::Caller {
        pid: 0,
        ..ROOT_USER
    };
    let mode = dfs_vfs::OpenMode::from_flags(O_RDONLY);
    b.open(old, mode, invisible).await.unwrap();
}

#[tokio::test]
async fn open_gets_one_estale_if_its_file_is_moved_and_then_removed() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let ino = a.put("f", "old").await;
    b.stat("f").await.unwrap();
    a.rename(
        (ROOT, b"f"),
        (ROOT, b"g"),
        RenameFlags::default(),
        ROOT_USER,
    )
    .await
    .unwrap();
    // To the mount, this looks like the second lookup of a rename.
    assert_eq!(errno(b.stat("g").await), ESTALE);
    b.stat("g").await.unwrap();
    a.unlink(ROOT, b"g", ROOT_USER).await.unwrap();
    b.open_inode(ino, O_RDONLY).await.unwrap();
}

#[tokio::test]
async fn removed_open_directory_has_no_links() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::unnotified(&cluster).await;
    let dir = a
        .mkdir(ROOT, b"d", 0o700, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    a.opendir(dir).unwrap();
    let handle = b.opendir(dir).unwrap();
    a.rmdir(ROOT, b"d", ROOT_USER).await.unwrap();
    assert_eq!(a.getattr(dir).await.unwrap().attr.nlink, 0);
    assert_eq!(b.getattr(dir).await.unwrap().attr.nlink, 0);
    b.releasedir(handle);
    assert_eq!(errno(b.getattr(dir).await), ENOENT);
}

#[tokio::test]
async fn file_handles_resolve_within_the_mounted_subtree() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let top = a
        .mkdir(ROOT, b"top", 0o755, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    let inner = a
        .mkdir(top, b"inner", 0o755, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    let outside = a
        .mkdir(ROOT, b"outside", 0o755, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    let file = a.put("f", "").await;
    assert_eq!(
        a.lookup(file, b".", ROOT_USER).await.unwrap().attr.ino,
        file
    );
    assert_eq!(
        a.lookup(inner, b"..", ROOT_USER).await.unwrap().attr.ino,
        top
    );
    a.unlink(ROOT, b"f", ROOT_USER).await.unwrap();
    assert_eq!(errno(a.lookup(file, b".", ROOT_USER).await), ESTALE);

    let subtree = Mount::with(
        &cluster,
        MountOptions {
            root: top,
            ..options()
        },
    )
    .await;
    assert_eq!(
        subtree
            .lookup(inner, b".", ROOT_USER)
            .await
            .unwrap()
            .attr
            .ino,
        inner
    );
    for dir in [inner, top] {
        assert_eq!(
            subtree
                .lookup(dir, b"..", ROOT_USER)
                .await
                .unwrap()
                .attr
                .ino,
            ROOT
        );
    }
    assert_eq!(
        errno(subtree.lookup(outside, b".", ROOT_USER).await),
        ESTALE
    );
    assert_eq!(
        errno(subtree.lookup(outside, b"..", ROOT_USER).await),
        ESTALE
    );
}

#[tokio::test]
async fn create_grants_no_access_that_the_mode_denies() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    let b = Mount::new(&cluster).await;
    let file = a.file("f", O_CREAT | O_WRONLY).await;
    file.pwrite(0, "data").await.unwrap();
    assert_eq!(
        errno(b.create_as(ROOT, "f", 0o666, O_WRONLY, NOBODY).await),
        libc::EACCES
    );
    file.close().await.unwrap();
    assert_eq!(
        errno(
            b.create_as(ROOT, "f", 0o666, O_RDONLY | O_TRUNC, NOBODY)
                .await
        ),
        ESTALE
    );
    let reader = b
        .create_as(ROOT, "f", 0o666, O_RDONLY, NOBODY)
        .await
        .unwrap();
    assert_eq!(reader.content().await.unwrap(), "data");
}

#[tokio::test]
async fn set_id_bits_are_cleared_as_on_ext4() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let ino = a.put("f", "data").await;
    let file = a.file("f", O_WRONLY).await;
    let none = SetAttr::default();
    let chown = SetAttr {
        uid: Some(5),
        ..none
    };
    for (operation, caller, before, after) in [
        ("write", NOBODY, 0o6666, 0o666),
        ("truncate", NOBODY, 0o2666, 0o666),
        ("truncate", ROOT_USER, 0o6777, 0o6777),
        ("fallocate", NOBODY, 0o2666, 0o666),
        ("open", NOBODY, 0o4666, 0o666),
        ("chown", ROOT_USER, 0o6777, 0o777),
        ("chown", ROOT_USER, 0o6666, 0o2666),
        ("empty chown", NOBODY, 0o4755, 0o4755),
        ("empty chown", ROOT_USER, 0o4755, 0o755),
    ] {
        let chmod = SetAttr {
            mode: Some(before),
            ..none
        };
        a.setattr(ino, None, None, chmod, ROOT_USER).await.unwrap();
        assert!(a.has_set_id(file.handle));
        let outcome = match operation {
            "write" => errno(a.clear_set_id(ino, caller).await),
            "truncate" => errno(
                a.setattr(ino, Some(file.handle), Some(1), none, caller)
                    .await,
            ),
            "fallocate" => errno(
                a.allocate(file.handle, 0, 99, FallocateMode::Extend, caller)
                    .await,
            ),
            "open" => errno(
                a.open(ino, OpenMode::from_flags(O_WRONLY | O_TRUNC), caller)
                    .await,
            ),
            "chown" => errno(a.setattr(ino, None, None, chown, caller).await),
            _ => errno(a.setattr(ino, None, None, none, caller).await),
        };
        file.fsync().await.unwrap();
        assert_eq!(
            (outcome, a.stat("f").await.unwrap().mode),
            (0, after),
            "{operation}"
        );
    }
}

#[tokio::test]
async fn attributes_after_local_changes_need_no_rpc() {
    let mut cluster = LocalCluster::start().await;
    let long_lease = MountOptions {
        attr_timeout: Duration::from_secs(60),
        ..hiding()
    };
    let a = Mount::impatient(&cluster, long_lease).await;
    let dir = a
        .mkdir(ROOT, b"d", 0o755, ROOT_USER)
        .await
        .unwrap()
        .attr
        .ino;
    let closed = a.put("f", "data").await;
    a.rename((ROOT, b"f"), (dir, b"g"), RenameFlags::default(), ROOT_USER)
        .await
        .unwrap();
    let new = a
        .create_as(dir, "new", 0o644, O_WRONLY, ROOT_USER)
        .await
        .unwrap();
    cluster.stop_meta(0).await;
    for ino in [ROOT, dir, closed, new.ino] {
        assert!(!a.getattr(ino).await.unwrap().ttl.is_zero());
    }
    let any = XattrSetMode {
        create: false,
        replace: false,
    };
    assert_eq!(errno(a.getxattr(new.ino, b"user.a").await), libc::ENODATA);
    a.setxattr(new.ino, b"user.a", b"value", any, ROOT_USER)
        .await
        .unwrap();
    assert_eq!(a.listxattr(new.ino, ROOT_USER).await.unwrap(), b"user.a\0");
    cluster.start_meta(0).await;
    let b = Mount::new(&cluster).await;
    let ino = new.ino;
    new.close().await.unwrap();
    assert_eq!(b.getxattr(ino, b"user.a").await.unwrap(), b"value");
}

#[tokio::test]
async fn locks_exclude_other_mounts_and_end_with_their_descriptor() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let b = Mount::new(&cluster).await;
    let holder = a.file("f", O_CREAT | O_RDWR).await;
    let waiter = b.file("f", O_CREAT | O_RDWR).await;
    for class in [LockClass::Flock, LockClass::Record] {
        holder.lock(class).await.unwrap();
        assert_eq!(errno(waiter.lock(class).await), libc::EAGAIN);
    }
    holder.pwrite(0, "data").await.unwrap();
    holder.flush().await.unwrap();
    waiter.lock(LockClass::Record).await.unwrap();
    assert_eq!(waiter.content().await.unwrap(), "data");
    assert_eq!(errno(waiter.lock(LockClass::Flock).await), libc::EAGAIN);
    a.release(holder.handle).await;
    waiter.lock(LockClass::Flock).await.unwrap();
}

#[tokio::test]
async fn listing_keeps_its_position_while_entries_are_removed() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    // More than one page: committed directories between hidden files.
    let names: Vec<String> = (0..2200).map(|number| format!("{number:04}")).collect();
    let (files, dirs): (Vec<_>, Vec<_>) = names.iter().partition(|name| name.ends_with("00"));
    for batch in dirs.chunks(100) {
        let created = batch
            .iter()
            .map(|name| a.mkdir(ROOT, name.as_bytes(), 0o755, ROOT_USER));
        futures::future::try_join_all(created).await.unwrap();
    }
    for name in files {
        a.file(name, O_CREAT | O_WRONLY).await;
    }
    let handle = a.opendir(ROOT).unwrap();
    let (first, offset) = a.list_from(handle, 2, 5).await.unwrap();
    a.unlink(ROOT, b"0000", ROOT_USER).await.unwrap();
    a.rmdir(ROOT, b"0001", ROOT_USER).await.unwrap();
    let (rest, end) = a.list_from(handle, offset, usize::MAX).await.unwrap();
    assert_eq!([first, rest.clone()].concat(), names);
    assert!(a.list_from(handle, end, 1).await.unwrap().0.is_empty());
    assert_eq!(
        a.list_from(handle, offset, usize::MAX).await.unwrap().0,
        rest
    );
    assert_eq!(a.list(ROOT).await, names[2..]);
}

#[tokio::test]
async fn clone_has_the_checksum_of_its_range() {
    let cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let content = "0123456789".repeat(CHUNK_SIZE / 4);
    let small = a.put("small", "data").await;
    a.put("source", &content).await;
    let source = a.file("source", O_RDWR).await;
    let target = a.file("target", O_CREAT | O_WRONLY).await;
    let copied = a
        .copy_range((source.handle, 3), (target.handle, 0), 1 << 30, ROOT_USER)
        .await;
    assert_eq!(copied.unwrap(), content.len() as u64 - 3);
    source.pwrite(3, "x").await.unwrap();
    let dirty = a
        .copy_range((source.handle, 0), (target.handle, 0), 1, ROOT_USER)
        .await;
    assert_eq!(errno(dirty), libc::EOPNOTSUPP);
    target.fsync().await.unwrap();
    for (ino, expected) in [(small, "data"), (target.ino, &content[3..])] {
        let sha256 = a.getxattr(ino, b"user.dfs.sha256").await.unwrap();
        assert_eq!(
            sha256,
            hex::encode(checksum::sha256(expected.as_bytes())).as_bytes()
        );
    }
    let replicas = a.getxattr(small, b"user.dfs.replicas").await.unwrap();
    assert!(replicas.starts_with(b"0: storage-"));
}

#[tokio::test]
async fn cancelled_open_of_a_hidden_file_leaves_no_change() {
    let cluster = LocalCluster::start().await;
    let a = Mount::with(&cluster, hiding()).await;
    a.put("old", "data").await;
    for name in ["old", "new"] {
        let file = a.file(name, O_CREAT | O_TRUNC | O_WRONLY).await;
        a.release_orphan_handle(file.handle).await;
    }
    assert_eq!(a.list(ROOT).await, ["old"]);
    assert_eq!(a.cat("old").await.unwrap(), "data");
}

#[tokio::test]
async fn sticky_bit_protects_the_files_of_another_mount() {
    for options in [options(), hiding()] {
        let cluster = LocalCluster::start().await;
        let a = Mount::with(&cluster, options).await;
        let b = Mount::new(&cluster).await;
        let dir = a
            .mkdir(ROOT, b"tmp", 0o1777, ROOT_USER)
            .await
            .unwrap()
            .attr
            .ino;
        let own = b.create_as(dir, "own", 0o644, O_WRONLY, NOBODY).await;
        own.unwrap().close().await.unwrap();
        let file = a
            .create_as(dir, "f", 0o600, O_WRONLY | O_EXCL, ROOT_USER)
            .await
            .unwrap();
        let replace = || b.rename((dir, b"own"), (dir, b"f"), RenameFlags::default(), NOBODY);
        assert_eq!(errno(replace().await), libc::EPERM);
        file.close().await.unwrap();
        assert_eq!(errno(replace().await), libc::EPERM);
        assert_eq!(errno(b.unlink(dir, b"f", NOBODY).await), libc::EPERM);
        b.unlink(dir, b"own", NOBODY).await.unwrap();
    }
}
