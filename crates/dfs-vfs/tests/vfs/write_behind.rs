//! Exclusive leases, and rule F8 of `docs/semantics.md`.

use std::collections::BTreeMap;

use dfs_client::RenameFlags;
use dfs_local_cluster::LocalCluster;
use dfs_test_model::rng::Rng;
use dfs_types::{Attr, FileKind, InodeId, SetAttr, SetTime, Timestamp};
use dfs_vfs::{Caller, Error, MountOptions};
use libc::{EEXIST, ENOTEMPTY, O_CREAT, O_EXCL, O_RDONLY, O_TRUNC, O_WRONLY};

use crate::harness::{Mount, ROOT, ROOT_USER, errno, hiding, options};

const CREATE_NEW: i32 = O_CREAT | O_EXCL | O_WRONLY;

/// Mounts with write-behind, and gets the root exclusively.
async fn write_behind(cluster: &LocalCluster) -> Mount {
    write_behind_with(cluster, options()).await
}

async fn write_behind_with(cluster: &LocalCluster, options: MountOptions) -> Mount {
    let mount = Mount::with(
        cluster,
        MountOptions {
            write_behind: true,
            ..options
        },
    )
    .await;
    mount.list(ROOT).await;
    mount.put("first", "").await;
    mount
}

async fn mkdir(mount: &Mount, parent: InodeId, name: &str) -> InodeId {
    let created = mount.mkdir(parent, name.as_bytes(), 0o755, ROOT_USER).await;
    created.unwrap().attr.ino
}

fn raft_entries(cluster: &LocalCluster) -> u64 {
    cluster.raft(0).status().applied_index
}

#[tokio::test]
async fn local_reservation_is_handed_over_to_the_leader() {
    // A hidden file does not prevent the removal of its directory.
    for (options, rmdir_errno) in [(options(), ENOTEMPTY), (hiding(), 0)] {
        let cluster = LocalCluster::start().await;
        let a = Mount::with(&cluster, options).await;
        let b = Mount::new(&cluster).await;
        let [locked, shared, occupied] = [
            mkdir(&a, ROOT, "1").await,
            mkdir(&a, ROOT, "2").await,
            mkdir(&a, ROOT, "3").await,
        ];
        let lock = a
            .create_as(locked, "f", 0o644, CREATE_NEW, ROOT_USER)
            .await
            .unwrap();
        let log = a
            .create_as(shared, "f", 0o644, O_CREAT | O_WRONLY, ROOT_USER)
            .await
            .unwrap();
        let inside = a
            .create_as(occupied, "f", 0o644, CREATE_NEW, ROOT_USER)
            .await
            .unwrap();

        assert_eq!(
            errno(b.create_as(locked, "f", 0o644, CREATE_NEW, ROOT_USER).await),
            EEXIST
        );
        let joined = b
            .create_as(shared, "f", 0o644, O_CREAT | O_WRONLY, ROOT_USER)
            .await
            .unwrap();
        assert_eq!(joined.ino, log.ino);
        assert_eq!(errno(b.rmdir(ROOT, b"3", ROOT_USER).await), rmdir_errno);
        // This ends the claim on the directory, which a confirmed reservation no longer needs.
        mkdir(&b, locked, "other").await;
        assert_eq!(inside.close().await.is_err(), rmdir_errno == 0);
        for file in [lock, log, joined] {
            file.close().await.unwrap();
        }
    }
}

#[tokio::test]
async fn logged_file_keeps_its_ctime() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    a.put("f", "data").await;
    let logged = a.stat("f").await.unwrap();
    a.fsyncdir(ROOT).await.unwrap();
    let b = Mount::new(&cluster).await;
    assert_eq!(b.stat("f").await.unwrap().ctime, logged.ctime);
}

#[tokio::test]
async fn changes_are_batched() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    let before = raft_entries(&cluster);
    for number in 0..100 {
        let name = format!("f{number}");
        let ino = a.put("new", "data").await;
        let chmod = SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        };
        a.setattr(ino, None, None, chmod, ROOT_USER).await.unwrap();
        a.rename(
            (ROOT, b"new"),
            (ROOT, name.as_bytes()),
            RenameFlags::default(),
            ROOT_USER,
        )
        .await
        .unwrap();
        assert_eq!(a.cat(&name).await.unwrap(), "data");
    }
    a.fsyncdir(ROOT).await.unwrap();
    let entries = raft_entries(&cluster) - before;
    assert!(entries < 50, "{entries} entries for 300 changes");
    let b = Mount::new(&cluster).await;
    assert_eq!(b.list(ROOT).await.len(), 101);
    assert_eq!(b.stat("f99").await.unwrap().mode, 0o600);
}

/// Only the leader knows whether such a directory is too deep.
#[tokio::test]
async fn deep_directories_are_not_logged() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    let mut dir = ROOT;
    for _ in 0..200 {
        dir = mkdir(&a, dir, "d").await;
    }
    let before = raft_entries(&cluster);
    for _ in 0..50 {
        dir = mkdir(&a, dir, "d").await;
    }
    let entries = raft_entries(&cluster) - before;
    assert!(entries > 40, "{entries} entries for 50 directories");
}

#[tokio::test]
async fn every_access_of_another_mount_sees_the_logged_changes() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    let b = Mount::new(&cluster).await;
    for access in [
        "lookup",
        "list",
        "getattr",
        "open",
        "create",
        "mkdir",
        "rmdir",
        "list the parent",
    ] {
        let parent = mkdir(&a, ROOT, access).await;
        let dir = mkdir(&a, parent, "dir").await;
        let old = a
            .create_as(dir, "old", 0o644, CREATE_NEW, ROOT_USER)
            .await
            .unwrap();
        let old_ino = old.ino;
        old.close().await.unwrap();
        a.fsyncdir(ROOT).await.unwrap();
        a.unlink(dir, b"old", ROOT_USER).await.unwrap();
        let new = mkdir(&a, dir, "new").await;
        match access {
            "lookup" => assert_eq!(
                b.lookup(dir, b"new", ROOT_USER).await.unwrap().attr.ino,
                new
            ),
            "list" => assert_eq!(b.list(dir).await, ["new"]),
            "getattr" => assert_eq!(b.getattr(dir).await.unwrap().attr.nlink, 3),
            "open" => assert_eq!(errno(b.open_inode(old_ino, O_RDONLY).await), libc::ESTALE),
            "create" => assert_eq!(
                errno(b.create_as(dir, "new", 0o644, CREATE_NEW, ROOT_USER).await),
                EEXIST
            ),
            "mkdir" => assert_eq!(errno(b.mkdir(dir, b"new", 0o755, ROOT_USER).await), EEXIST),
            "rmdir" => b.rmdir(dir, b"new", ROOT_USER).await.unwrap(),
            _ => {
                b.list(parent).await;
                assert_eq!(b.getattr(dir).await.unwrap().attr.nlink, 3);
            }
        }
        a.fsyncdir(ROOT).await.unwrap();
    }
}

#[tokio::test]
async fn file_that_is_open_elsewhere_prevents_logging() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    let b = Mount::new(&cluster).await;
    let dir = mkdir(&a, ROOT, "dir").await;
    let file = a
        .create_as(dir, "f", 0o644, CREATE_NEW, ROOT_USER)
        .await
        .unwrap();
    let ino = file.ino;
    file.close().await.unwrap();
    a.fsyncdir(ROOT).await.unwrap();
    let other_dir = mkdir(&a, ROOT, "other").await;
    let open = b.open_inode(ino, O_RDONLY).await.unwrap();
    a.rename(
        (dir, b"f"),
        (other_dir, b"f"),
        RenameFlags::default(),
        ROOT_USER,
    )
    .await
    .unwrap();
    for mode in [0o600, 0o640, 0o400] {
        mkdir(&a, other_dir, &format!("{mode}")).await;
        assert_eq!(open.attr().await.nlink, 1);
        let chmod = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        a.setattr(ino, None, None, chmod, ROOT_USER).await.unwrap();
        assert_eq!(open.attr().await.mode, mode);
    }
}

#[tokio::test]
async fn logged_file_can_be_written_and_rewritten() {
    for (options, rewritten) in [(options(), ""), (hiding(), "old")] {
        let cluster = LocalCluster::start().await;
        let a = write_behind_with(&cluster, options).await;
        // A shell closes one descriptor before it writes through the other.
        let redirected = a.file("redirected", O_CREAT | O_TRUNC | O_WRONLY).await;
        redirected.flush().await.unwrap();
        redirected.pwrite(0, "small").await.unwrap();
        redirected.close().await.unwrap();
        let grown = a.file("grown", O_CREAT | O_WRONLY).await;
        grown.flush().await.unwrap();
        grown.pwrite(0, &"x".repeat(3 << 20)).await.unwrap();
        grown.close().await.unwrap();
        a.put("rewritten", "old").await;
        let _rewriting = a.file("rewritten", O_WRONLY | O_TRUNC).await;
        a.put("last", "by unmount").await;
        a.shutdown().await.unwrap();

        let b = Mount::new(&cluster).await;
        assert_eq!(b.cat("redirected").await.unwrap(), "small");
        assert_eq!(b.stat("grown").await.unwrap().size, 3 << 20);
        assert_eq!(b.cat("rewritten").await.unwrap(), rewritten);
        assert_eq!(b.cat("last").await.unwrap(), "by unmount");
    }
}

#[tokio::test]
async fn logged_and_open_files_do_not_overwrite_the_time_of_their_directory() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    a.put("f", "data").await;
    let open = a.file("g", O_WRONLY | O_CREAT).await;
    let mtime = Timestamp::from_ns(1234);
    let change = SetAttr {
        mtime: Some(SetTime::At(mtime)),
        ..SetAttr::default()
    };
    a.setattr(ROOT, None, None, change, ROOT_USER)
        .await
        .unwrap();
    open.close().await.unwrap();
    let b = Mount::new(&cluster).await;
    assert_eq!(b.cat("g").await.as_deref(), Some(""));
    assert_eq!(b.getattr(ROOT).await.unwrap().attr.mtime, mtime);
    a.put("h", "data").await;
    assert!(b.getattr(ROOT).await.unwrap().attr.mtime > mtime);
}

#[tokio::test]
async fn file_can_be_changed_after_it_has_lost_a_link_in_another_directory() {
    let cluster = LocalCluster::start().await;
    let a = write_behind(&cluster).await;
    let b = Mount::new(&cluster).await;
    let chmod = SetAttr {
        mode: Some(0o700),
        ..SetAttr::default()
    };
    for (round, (is_synced, is_replaced)) in
        [(false, false), (false, true), (true, false), (true, true)]
            .into_iter()
            .enumerate()
    {
        let top = mkdir(&a, ROOT, &format!("top{round}")).await;
        let sub = mkdir(&a, top, "sub").await;
        let file = a
            .create_as(top, "file", 0o644, CREATE_NEW, ROOT_USER)
            .await
            .unwrap();
        let ino = file.ino;
        file.close().await.unwrap();
        if is_synced {
            a.fsyncdir(ROOT).await.unwrap();
        }
        a.link(ino, sub, b"link").await.unwrap();
        if is_replaced {
            a.symlink(sub, b"new", b"target", ROOT_USER).await.unwrap();
            a.rename(
                (sub, b"new"),
                (sub, b"link"),
                RenameFlags::default(),
                ROOT_USER,
            )
            .await
            .unwrap();
        } else {
            a.unlink(sub, b"link", ROOT_USER).await.unwrap();
        }
        // Both need the claim on `top`, although the file was last seen in `sub`.
        a.setattr(ino, None, None, chmod, ROOT_USER).await.unwrap();
        a.link(ino, sub, b"again").await.unwrap();
        a.fsyncdir(ROOT).await.unwrap();
        let attr = b.lookup(sub, b"again", ROOT_USER).await.unwrap().attr;
        assert_eq!((attr.ino, attr.mode, attr.nlink), (ino, 0o700, 2));
    }
}

/// Makes one random change below `top`.
async fn random_change(mount: &Mount, top: InodeId, mut rng: Rng) -> Result<(), Error> {
    let caller = Caller {
        uid: 0,
        gid: rng.below(3) as u32,
        umask: 0o022,
        pid: 0,
        ..Caller::default()
    };
    let mut name = || ["a", "b", "c", "d"][rng.below(4) as usize].as_bytes();
    let [first, second, from, to] = [name(), name(), name(), name()];
    let directory = async |name| match mount.lookup(top, name, caller).await {
        Ok(found) if found.attr.kind == FileKind::Directory => found.attr.ino,
        Ok(_) | Err(_) => top,
    };
    let (dir, other) = (directory(first).await, directory(second).await);
    let found = mount
        .lookup(dir, from, caller)
        .await
        .map(|found| found.attr.ino);
    match rng.below(10) {
        0..=2 => {
            let name = str::from_utf8(from).unwrap();
            let file = mount
                .create_as(dir, name, 0o666, CREATE_NEW, caller)
                .await?;
            file.pwrite(0, &"x".repeat(rng.below(5000) as usize))
                .await?;
            file.close().await
        }
        3 => mount.mkdir(dir, from, 0o777, caller).await.map(drop),
        4 => mount.symlink(dir, from, b"target", caller).await.map(drop),
        5 => mount.link(found?, other, to).await.map(drop),
        6 => {
            mount
                .rename((dir, from), (other, to), RenameFlags::default(), caller)
                .await
        }
        7 => {
            let change = SetAttr {
                mode: Some([0o700, 0o2775][rng.below(2) as usize]),
                mtime: Some(SetTime::At(Timestamp::from_ns(1))),
                ..SetAttr::default()
            };
            mount
                .setattr(found?, None, None, change, caller)
                .await
                .map(drop)
        }
        _ => match mount.getattr(found?).await?.attr.kind {
            FileKind::Directory => mount.rmdir(dir, from, caller).await,
            _ => mount.unlink(dir, from, caller).await,
        },
    }
}

/// Returns the attributes of everything below `top`, by path.
async fn tree(mount: &Mount, top: InodeId) -> BTreeMap<String, Attr> {
    let mut attrs = BTreeMap::new();
    let mut dirs = vec![(String::new(), top)];
    while let Some((path, dir)) = dirs.pop() {
        for name in mount.list(dir).await {
            let attr = mount
                .lookup(dir, name.as_bytes(), ROOT_USER)
                .await
                .unwrap()
                .attr;
            let path = format!("{path}/{name}");
            if attr.kind == FileKind::Directory {
                dirs.push((path.clone(), attr.ino));
            }
            attrs.insert(path, attr);
        }
    }
    attrs
}

#[tokio::test]
#[ignore = "slow"]
async fn logged_changes_have_the_results_of_synchronous_ones() {
    let cluster = LocalCluster::start().await;
    let behind = write_behind(&cluster).await;
    let sync = Mount::new(&cluster).await;
    let summary = |tree: &BTreeMap<String, Attr>| -> Vec<_> {
        let fields = |attr: &Attr| {
            (
                attr.kind,
                attr.mode,
                attr.gid,
                attr.nlink,
                attr.size,
                attr.mtime == Timestamp::from_ns(1),
            )
        };
        tree.iter()
            .map(|(path, attr)| (path.clone(), fields(attr)))
            .collect()
    };
    for round in 0..10 {
        let logged_top = mkdir(&behind, ROOT, &format!("logged{round}")).await;
        let sync_top = mkdir(&sync, ROOT, &format!("sync{round}")).await;
        let mut errors = Vec::new();
        for step in 0..100 {
            errors.push(errno(
                random_change(&sync, sync_top, Rng::new(round, step)).await,
            ));
        }
        for (step, error) in (0..).zip(errors) {
            let outcome = random_change(&behind, logged_top, Rng::new(round, step)).await;
            assert_eq!(errno(outcome), error, "round {round}, step {step}");
        }
        let expected = summary(&tree(&sync, sync_top).await);
        assert_eq!(
            summary(&tree(&behind, logged_top).await),
            expected,
            "round {round}"
        );
        assert_eq!(
            summary(&tree(&sync, logged_top).await),
            expected,
            "round {round}"
        );
        behind.fsyncdir(ROOT).await.unwrap();
    }
}
