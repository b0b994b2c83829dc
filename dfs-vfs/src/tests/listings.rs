//! Tests of listings.

use std::fs::File;

use dfs_daemon::record_file::RecordFile;

use super::{dir::ListingCacheMode, *};

fn opendir(mount: &Mount) -> (u64, ListingCacheMode) {
    mount.fs.opendir(InodeId::ROOT).expect("opendir")
}

async fn list(mount: &Mount, stream: u64, from: u64, limit: usize) -> (Vec<String>, u64) {
    let mut names = Vec::new();
    let mut next = from;
    let sink = |entry: dir::ReaddirEntry<'_>| {
        if names.len() == limit {
            return true;
        }
        names.push(String::from_utf8_lossy(entry.name).into_owned());
        next = entry.next;
        false
    };
    mount
        .fs
        .readdir(stream, from, false, sink)
        .await
        .expect("readdir");
    (names, next)
}

/// A directory with ten files.
async fn ten(mount: &Mount) {
    for index in 0..10 {
        mount.file(&format!("n{index}"), "").await;
    }
}

#[tokio::test]
async fn listing_is_complete_for_any_buffer_size() {
    let mount = Mount::new();
    let mut expected = vec![".".to_owned(), "..".to_owned()];
    for index in 0..10 {
        let name = format!("n{index}");
        mount.file(&name, "").await;
        expected.push(name);
    }
    for limit in 1..14 {
        let (stream, _) = opendir(&mount);
        let mut all = Vec::new();
        let mut offset = 0;
        loop {
            let (names, next) = list(&mount, stream, offset, limit).await;
            if names.is_empty() {
                break;
            }
            all.extend(names);
            offset = next;
        }
        assert_eq!(all, expected, "in buffers of {limit}");
        // Every offset that was returned can be read from again.
        for offset in (0..12).rev() {
            let (names, _) = list(&mount, stream, offset, usize::MAX).await;
            assert_eq!(
                names,
                expected[usize::try_from(offset).expect("small")..],
                "from {offset}"
            );
        }
        mount.fs.releasedir(stream);
    }
}

#[tokio::test]
async fn seekdir_works_across_pages() {
    let mount = Mount::new();
    for index in 0..50 {
        mount.file(&format!("n{index:02}"), "").await;
    }
    let (first, _) = opendir(&mount);
    let (second, listing) = opendir(&mount);
    assert_eq!(listing, ListingCacheMode::Bypass);
    // The second one starts in the middle, and both go back and forth.
    for (stream, from) in [
        (first, 2),
        (second, 45),
        (first, 12),
        (first, 49),
        (second, 3),
        (second, 25),
    ] {
        let (names, _) = list(&mount, stream, from, 1).await;
        assert_eq!(names, [format!("n{:02}", from - 2)]);
    }
}

#[tokio::test]
async fn removing_while_listing_misses_nothing() {
    let mount = Mount::new();
    for index in 0..10 {
        mount.file(&format!("n{index}"), "").await;
    }
    let (stream, _) = opendir(&mount);
    let mut seen = 0;
    let mut offset = 0;
    loop {
        let (names, next) = list(&mount, stream, offset, 2).await;
        if names.is_empty() {
            break;
        }
        offset = next;
        for name in names.iter().filter(|name| name.starts_with('n')) {
            seen += 1;
            mount
                .fs
                .unlink(InodeId::ROOT, name.as_bytes())
                .await
                .expect("unlink");
        }
    }
    assert_eq!(seen, 10);
}

#[tokio::test]
async fn files_being_written_are_listed_with_their_size() {
    let mount = Mount::new();
    mount.file("a", "").await;
    mount.file("z", "").await;
    let (_, handle) = mount.create("m").await;
    mount.write(handle, 0, "12345").await;
    let (stream, _) = opendir(&mount);
    let mut sizes = Vec::new();
    let sink = |entry: dir::ReaddirEntry<'_>| {
        let found = entry.attr.expect("asked for");
        sizes.push((
            String::from_utf8_lossy(entry.name).into_owned(),
            found.attr.size,
        ));
        false
    };
    mount
        .fs
        .readdir(stream, 2, true, sink)
        .await
        .expect("readdirplus");
    assert_eq!(sizes, [("a".into(), 0), ("m".into(), 5), ("z".into(), 0)]);
    mount.close(handle).await;
    let (names, _) = list(&mount, stream, 0, usize::MAX).await;
    assert_eq!(names, [".", "..", "a", "m", "z"]);
}

#[tokio::test]
async fn readdir_cache_hits_once_and_only_under_lease() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    for name in ["a", "b", "c", "d", "e"] {
        mount.file(name, "x").await;
    }
    let looked_up = async |name: &str| {
        mount
            .fs
            .lookup(InodeId::ROOT, name.as_bytes())
            .await
            .is_ok()
    };
    let listed = async || {
        let (stream, _) = opendir(&mount);
        assert_eq!(list(&mount, stream, 0, 100).await.0.len(), 7);
        mount.fs.releasedir(stream);
    };
    listed().await;
    mount.fs.cache().renew(std::time::Instant::now());
    listed().await;
    // Changes of the other mount are not reported here, so outdated answers show what comes from
    // the cache.
    for name in ["a", "b", "c", "d"] {
        other
            .fs
            .unlink(InodeId::ROOT, name.as_bytes())
            .await
            .expect("unlink");
    }
    assert!(looked_up("a").await, "from the listing");
    assert!(
        !looked_up("a").await,
        "the second time the cluster is asked"
    );
    mount.fs.cache().record_local_change(InodeId::ROOT);
    mount.fs.readdir_cache.evict(InodeId::ROOT, b"b");
    assert!(
        !looked_up("b").await,
        "it was told that this name has changed"
    );
    assert!(looked_up("c").await, "and nothing of this one");
    mount.fs.expire_lease();
    assert!(
        !looked_up("d").await && looked_up("e").await,
        "without the lease everything is asked for"
    );
}

#[tokio::test]
async fn listing_resumes_after_kernel_cached_entries() {
    let mount = Mount::new();
    ten(&mount).await;
    mount.fs.cache().renew(Instant::now());
    let (first, listing) = opendir(&mount);
    assert_eq!(listing, ListingCacheMode::Fresh);
    let (_, offset) = list(&mount, first, 0, 7).await;
    let (_, end) = list(&mount, first, offset, usize::MAX).await;
    mount.fs.releasedir(first);
    // From its cache, the kernel shows entries up to "n4", and they are removed. Then it loses the
    // cache.
    let (second, listing) = opendir(&mount);
    assert_eq!(listing, ListingCacheMode::Keep);
    for index in 0..5 {
        mount
            .fs
            .unlink(InodeId::ROOT, format!("n{index}").as_bytes())
            .await
            .expect("unlink");
    }
    assert_eq!(
        list(&mount, second, offset, usize::MAX).await.0,
        ["n5", "n6", "n7", "n8", "n9"]
    );
    mount.file("a", "").await;
    assert!(
        list(&mount, second, end, usize::MAX).await.0.is_empty(),
        "everything was shown"
    );
    mount.fs.releasedir(second);
    assert_eq!(
        opendir(&mount).1,
        ListingCacheMode::Fresh,
        "the directory has changed"
    );
}

/// Reads half of a directory and removes what was read. Returns the mount as served by the next
/// process, the open directory, and the offsets of the next entry and of the end.
async fn taken_over(is_orderly: bool) -> (Mount, u64, u64, u64) {
    let ledger = RecordFile::new().expect("memory");
    let mut mount = Mount::new();
    let options = mount.fs.options;
    let serve = |ledger| {
        FileSystem::new(
            mount.cluster.clone(),
            options,
            CheckpointLog::new(Some(ledger)),
        )
    };
    let before = serve(Arc::clone(&ledger));
    let after = File::from(ledger.descriptor().try_clone_to_owned().expect("fd"));
    mount.fs = before;
    ten(&mount).await;
    let (stream, _) = opendir(&mount);
    let (_, end) = list(&mount, stream, 0, usize::MAX).await;
    let (names, next) = list(&mount, stream, 0, 7).await;
    for name in &names[2..] {
        mount
            .fs
            .unlink(InodeId::ROOT, name.as_bytes())
            .await
            .expect("unlink");
    }
    let recorded = mount.fs.checkpoint_listings().await.expect("memory");
    let (ledger, found) = RecordFile::open(after).expect("whole");
    ledger.take_over();
    let next_process = FileSystem::new(
        mount.cluster.clone(),
        options,
        CheckpointLog::new(Some(ledger)),
    );
    next_process.inherit(found, 1 << 40, is_orderly);
    // A process that ends drops nothing.
    std::mem::forget((recorded, std::mem::replace(&mut mount.fs, next_process)));
    (mount, stream, next, end)
}

#[tokio::test]
async fn listing_resumes_after_upgrade() {
    let (mount, stream, next, end) = taken_over(true).await;
    assert_eq!(
        list(&mount, stream, next, usize::MAX).await.0,
        ["n5", "n6", "n7", "n8", "n9"]
    );
    assert!(list(&mount, stream, end, usize::MAX).await.0.is_empty());
}

#[tokio::test]
async fn partial_listing_fails_after_crash() {
    let (mount, stream, next, end) = taken_over(false).await;
    let outcome = mount.fs.readdir(stream, next, false, |_| true).await;
    assert_eq!(
        outcome.expect_err("entries could be missing").errno(),
        libc::EIO
    );
    assert!(list(&mount, stream, end, usize::MAX).await.0.is_empty());
    assert_eq!(
        list(&mount, stream, 0, usize::MAX).await.0.len(),
        7,
        "it can be read again"
    );
    mount.fs.cache().renew(Instant::now());
    assert_eq!(
        opendir(&mount).1,
        ListingCacheMode::Bypass,
        "somebody else has it open"
    );
}
