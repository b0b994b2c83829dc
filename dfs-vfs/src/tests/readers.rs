//! Tests of readers whose file is being written.

use std::os::unix::fs::MetadataExt as _;

use super::*;

#[tokio::test]
async fn reader_follows_appended_version() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    let ino = mount.file("log", "one\n").await;
    let first = mount.open(ino, READ).await;
    let second = mount.open(ino, READ).await;
    assert_eq!(mount.read(first.handle).await, "one\n");
    let writing = other.open(ino, WRITE).await;
    other.write(writing.handle, 0, "one\ntwo\n").await;
    other.close(writing.handle).await;
    // The kernel asks for the size before it reads at the end of what it knows.
    assert_eq!(mount.size(ino, Some(first.handle)).await.0, 8);
    assert_eq!(mount.read(first.handle).await, "one\ntwo\n");
    assert_eq!(
        mount.read(second.handle).await,
        "one\ntwo\n",
        "they share the pages"
    );
    let third = mount.open(ino, READ).await;
    assert_ne!(
        third.caching,
        CacheMode::Bypass,
        "all have the current version"
    );
    // Now the content differs from the start.
    let writing = other.open(ino, WRITE).await;
    other.write(writing.handle, 0, "ONE\ntwo\nthree\n").await;
    other.close(writing.handle).await;
    assert_eq!(mount.size(ino, Some(first.handle)).await, (8, false));
    assert_eq!(mount.read(first.handle).await, "one\ntwo\n");
    for opened in [first, second, third] {
        mount.close(opened.handle).await;
    }
    assert_eq!(mount.fs.inodes.len(), 0);
}

#[tokio::test]
async fn pages_past_version_end_contain_written_data() {
    let mount = Mount::new();
    let ino = mount.file("log", "one\n").await;
    let reader = mount.open(ino, READ).await.handle;
    let page = || async {
        mount
            .fs
            .read_pages(reader, 0, 4096)
            .await
            .expect("read")
            .concat()
    };
    assert_eq!(page().await, b"one\n");
    let writer = mount.open(ino, WRITE).await.handle;
    mount.write(writer, 4, "two\n").await;
    assert_eq!(
        page().await,
        b"one\ntwo\n",
        "a write may have raised the size in the kernel, which would show zeros"
    );
    assert_eq!(
        mount.size(ino, Some(reader)).await,
        (4, false),
        "but it is told the size of the version"
    );
    assert_eq!(
        mount.read(reader).await,
        "one\n",
        "who reads around the cache sees what is published"
    );
    assert!(
        mount
            .fs
            .try_write(writer, WriteOffset::At(8), b"three\n")
            .await
            .is_none(),
        "the kernel has to forget pages first"
    );
    mount.fs.resize(ino, Some(writer), 2).await.expect("cut");
    mount.write(writer, 2, "another one").await;
    assert_eq!(page().await, b"one\n", "this does not go on from it");
    mount.close(writer).await;
    mount.close(reader).await;
}

#[tokio::test]
async fn dirty_file_pages_are_readable_during_metadata_outage() {
    let mount = Mount::new();
    let ino = mount.file("f", "one").await;
    let reader = mount.open(ino, READ).await.handle;
    let mapped = mount.open(ino, libc::O_RDWR).await.handle;
    mount.write(mapped, 0, "O").await;
    mount.fs.fsync(mapped).await.expect("fsync");
    mount.cluster.end_session_unnoticed();
    mount.cluster.make_unreachable();
    let page = tokio::time::timeout(Duration::ZERO, mount.fs.read_pages(mapped, 0, 4096)).await;
    assert_eq!(
        page.expect("it asks nobody").expect("read").concat(),
        b"One"
    );
    mount.fs.release(reader).await;
}

#[tokio::test]
async fn direct_reader_follows_at_eof() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    let ino = mount.file("log", "one\n").await;
    let old = mount.open(ino, READ).await;
    let writing = other.open(ino, WRITE).await;
    other.write(writing.handle, 0, "another").await;
    other.close(writing.handle).await;
    let direct = mount.open(ino, READ).await;
    assert_eq!(
        direct.caching,
        CacheMode::Bypass,
        "the pages are those of the old version"
    );
    assert_eq!(mount.read(direct.handle).await, "another");
    let writing = other.open(ino, WRITE).await;
    other.write(writing.handle, 0, "another one").await;
    other.close(writing.handle).await;
    let more = mount
        .fs
        .read(direct.handle, 7, 100)
        .await
        .expect("read")
        .concat();
    assert_eq!(more, b" one");
    assert_eq!(mount.read(old.handle).await, "one\n");
    mount.close(old.handle).await;
    mount.close(direct.handle).await;
}

#[tokio::test]
async fn a_version_is_opened_once_for_all_its_readers() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    let ino = mount.file("f", "one").await;
    let before = mount.cluster.opened_readers();
    let opened = || mount.cluster.opened_readers() - before;
    let old = mount.open(ino, READ).await;
    let again = mount.open(ino, READ).await;
    assert_eq!(opened(), 1);
    mount.close(again.handle).await;
    // Whoever still reads the old version keeps the page cache from the others, but not what they
    // have in common.
    other.replace(ino, "two").await;
    let direct = [mount.open(ino, READ).await, mount.open(ino, READ).await];
    assert_eq!(opened(), 2);
    for reader in direct {
        assert_eq!(
            (reader.caching, mount.read(reader.handle).await),
            (CacheMode::Bypass, "two".into())
        );
        mount.close(reader.handle).await;
    }
    assert_eq!(mount.read(old.handle).await, "one");
    mount.close(old.handle).await;
    let before = opened();
    let latest = mount.open(ino, READ).await;
    assert_eq!(opened(), before + 1, "nobody had it open any more");
    mount.close(latest.handle).await;
}

#[tokio::test]
async fn new_reader_sees_local_appends() {
    let mount = Mount::new();
    let ino = mount.file("log", "one").await;
    let writer = mount.open(ino, WRITE | libc::O_APPEND).await.handle;
    let append = async |text: &str| {
        mount
            .fs
            .write(writer, WriteOffset::End, text.as_bytes())
            .await
            .expect("append")
    };
    append("\ntwo\n").await;
    let reader = mount.open(ino, READ).await.handle;
    assert_eq!(mount.read(reader).await, "one\ntwo\n");
    assert_eq!(
        mount.size(ino, None).await,
        (8, false),
        "this is what fstat(2) tells"
    );
    let changed = async || {
        mount
            .fs
            .getattr(ino, None)
            .await
            .expect("getattr")
            .attr
            .ctime_ns
    };
    assert_eq!(
        changed().await,
        changed().await,
        "tar(1) compares it before and after it reads"
    );
    assert_eq!(
        mount.size(ino, Some(reader)).await,
        (8, false),
        "and this lseek(2)"
    );
    assert_eq!(
        mount
            .fs
            .seek(reader, 4, dfs_client::Seek::Data)
            .await
            .expect("data"),
        4
    );
    // It goes on with what is published, and with what is appended to that.
    mount.fs.fsync(writer).await.expect("fsync");
    append("three\n").await;
    assert_eq!(
        mount.fs.read(reader, 8, 100).await.expect("read").concat(),
        b"three\n"
    );
    assert_eq!(mount.read(reader).await, "one\ntwo\nthree\n");
    let (_, copy) = mount.create("copy").await;
    assert_eq!(
        mount
            .fs
            .copy_range((reader, 0), (copy, 0), 100)
            .await
            .expect("what is published"),
        8
    );
    let rest = mount
        .fs
        .copy_range((reader, 8), (copy, 8), 100)
        .await
        .expect_err("the kernel reads and writes it");
    assert_eq!(rest.errno(), libc::EOPNOTSUPP);
    mount.cluster.fail_reads(ErrorCode::Io);
    assert_eq!(
        mount
            .fs
            .read(reader, 0, 100)
            .await
            .expect("what is published")
            .concat(),
        b"one\ntwo\n"
    );
    assert_eq!(
        mount
            .fs
            .read(reader, 8, 100)
            .await
            .expect_err("this is not the end")
            .errno(),
        libc::EIO
    );
    mount.close(copy).await;
    mount.close(writer).await;
    mount.close(reader).await;
}

#[tokio::test]
async fn new_reader_does_not_see_uncommitted_rewrite() {
    let mount = Mount::new();
    let ino = mount.file("f", "old").await;
    let writer = mount.open(ino, WRITE).await.handle;
    mount.write(writer, 3, "er").await;
    let early = mount.open(ino, READ).await.handle;
    assert_eq!(mount.read(early).await, "older");
    mount.write(writer, 0, "O").await;
    let late = mount.open(ino, READ).await.handle;
    assert_eq!(
        (mount.read(early).await, mount.read(late).await),
        ("old".into(), "old".into())
    );
    mount.fs.fsync(writer).await.expect("fsync");
    mount
        .fs
        .resize(ino, Some(writer), 0)
        .await
        .expect("emptied");
    mount.write(writer, 0, "something new").await;
    assert_eq!(
        (mount.read(early).await, mount.read(late).await),
        ("old".into(), "old".into())
    );
    let latest = mount.open(ino, READ).await.handle;
    assert_eq!(mount.read(latest).await, "Older");
    for handle in [writer, early, late, latest] {
        mount.close(handle).await;
    }
}

#[tokio::test]
async fn old_reader_does_not_poison_clean_writer() {
    let mount = Mount::new();
    let ino = mount.file("f", "one").await;
    let reader = mount.open(ino, READ).await.handle;
    assert_eq!(mount.read(reader).await, "one");
    let daemon = mount.open(ino, WRITE).await.handle;
    mount.write(daemon, 0, "longer").await;
    mount.fs.fsync(daemon).await.expect("fsync");
    assert_eq!(mount.size(ino, Some(reader)).await.0, 3);
    mount.cluster.end_session();
    assert_eq!(mount.size(ino, Some(reader)).await.0, 3);
    mount.write(daemon, 0, "L").await;
    mount.close(daemon).await;
    assert_eq!(mount.cluster.content("f").as_deref(), Some(&b"Longer"[..]));
    mount.close(reader).await;
}

#[tokio::test]
async fn process_reads_own_writes_or_last_commit() {
    // The program is this one. A local file stands for its descriptor of the file on the mount.
    let local = tempfile::NamedTempFile::new().expect("tmp");
    let number = InodeId(local.as_file().metadata().expect("metadata").ino());
    let ends: [fn(&Mount); 2] = [
        |mount| mount.cluster.fail_commit(Some(ErrorCode::NoSpace)),
        |mount| mount.cluster.end_session(),
    ];
    for end in ends {
        let mount = Mount::new();
        let (major, minor) = procfs::device_of(local.path());
        mount.fs.set_device(major, minor);
        mount.cluster.choose_number(number);
        let ino = mount.file("f", "old").await;
        let writer = mount.open(ino, WRITE).await.handle;
        mount.write(writer, 0, "new").await;
        let again = async || {
            let opened = mount
                .fs
                .open(ino, OpenMode::from_flags(READ, std::process::id()))
                .await
                .expect("open");
            mount.read(opened.handle).await
        };
        assert_eq!(again().await, "new");
        end(&mount);
        mount.fs.fsync(writer).await.expect_err("it is lost");
        assert_eq!(again().await, "old");
    }
}
