//! Tests of the directory attributes cached from mutation responses.

use super::*;
use crate::cache_lease::tests::FakeKernel;

const DIR: InodeId = InodeId::ROOT;

/// Attributes of the directory, and how often the cluster was asked for them.
async fn stat(mount: &Mount) -> (Attr, usize) {
    mount.cluster.take_getattr_count();
    let found = mount.fs.getattr(DIR, None).await.expect("getattr");
    (found.attr, mount.cluster.take_getattr_count())
}

#[tokio::test]
async fn mutation_caches_directory_attributes() {
    let mount = Mount::new();
    let (_, handle) = mount.create("f").await;
    assert_eq!(stat(&mount).await, (mount.cluster.dir(), 0));
    mount.close(handle).await;
    assert_eq!(
        stat(&mount).await,
        (mount.cluster.dir(), 0),
        "its times have changed once more"
    );
    mount.fs.unlink(DIR, b"f").await.expect("unlink");
    assert_eq!(stat(&mount).await, (mount.cluster.dir(), 0));
    mount
        .fs
        .mkdir(DIR, b"d", 0o755, (0, 0))
        .await
        .expect("mkdir");
    assert_eq!(
        stat(&mount).await,
        (mount.cluster.dir(), 1),
        "this answer does not tell it"
    );
}

#[tokio::test]
async fn cached_root_attributes_are_used_while_metadata_is_unreachable() {
    let mount = Mount::new();
    stat(&mount).await;
    mount.create("f").await;
    let (latest, _) = stat(&mount).await;
    mount.cluster.make_unreachable();
    mount.fs.cache().expire(&OpenInodeSet::default());
    assert_eq!(
        stat(&mount).await.0,
        latest,
        "not what was there before the change"
    );
}

#[tokio::test]
async fn response_without_directory_attributes_forces_getattr() {
    let mount = Mount::new();
    mount.file("f", "x").await;
    mount.cluster.omit_dir_attrs(true);
    mount.fs.unlink(DIR, b"f").await.expect("unlink");
    assert_eq!(stat(&mount).await, (mount.cluster.dir(), 1));
    let (_, handle) = mount.create("f").await;
    mount.cluster.omit_dir_attrs(false);
    mount.close(handle).await;
    assert_eq!(
        stat(&mount).await,
        (mount.cluster.dir(), 1),
        "somebody else may have changed it before"
    );
}

#[tokio::test]
async fn first_commit_invalidates_parent_attributes() {
    let mount = Mount::new();
    let kernel = FakeKernel::default();
    mount.fs.cache().connect(Box::new(kernel.clone()));
    let (ino, handle) = mount.create("f").await;
    stat(&mount).await;
    mount.close(handle).await;
    assert_eq!(
        *kernel.0.lock(),
        [format!("attr {DIR}"), format!("attr {ino}")]
    );
}

#[tokio::test]
async fn concurrent_remote_change_is_not_hidden() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    mount.fs.cache().renew(Instant::now());
    let (_, handle) = mount.create("f").await;
    let answer = mount.cluster.delay_response();
    let change = async {
        other.create("g").await;
        mount.fs.cache().attrs_changed(&[DIR]);
        answer.notify_one();
    };
    let (synced, ()) = tokio::join!(mount.fs.fsync(handle), change);
    synced.expect("fsync");
    assert_eq!(stat(&mount).await, (mount.cluster.dir(), 1));
    mount.close(handle).await;
}

/// Attributes after so many changes.
fn after(changes: u64) -> Option<Attr> {
    Some(Attr {
        generation: changes,
        ..FakeCluster::default().dir()
    })
}

fn known(cache: &CacheLease) -> Option<u64> {
    cache
        .cached_dir_attr(DIR)
        .map(|found| found.attr.generation)
}

#[test]
fn responses_may_be_reordered() {
    let cache = CacheLease::new(Duration::from_secs(1));
    let seq = cache.change_seq();
    let request = Some(seq);
    cache.record_local_dir_change(DIR, request, after(2));
    cache.record_local_dir_change(DIR, request, after(1));
    assert_eq!(known(&cache), Some(2));
    cache.record_local_dir_change(DIR, None, after(3));
    assert_eq!(known(&cache), Some(3));
    assert!(
        cache.has_changed(seq, &[DIR]),
        "other answers on their way may be older"
    );
    cache.record_local_dir_change(DIR, request, None);
    assert_eq!(known(&cache), None);
    cache.record_local_dir_change(DIR, request, after(5));
    assert_eq!(
        known(&cache),
        None,
        "the fourth change may have been made after it"
    );
    cache.record_local_dir_change(DIR, None, after(6));
    assert_eq!(known(&cache), None);
    cache.record_local_dir_change(DIR, Some(cache.change_seq()), after(7));
    assert_eq!(known(&cache), Some(7));
}

#[test]
fn other_changes_evict_directory_attributes() {
    let changes: [fn(&CacheLease); 5] = [
        |cache| cache.attrs_changed(&[DIR]),
        |cache| cache.record_local_change(DIR),
        |cache| cache.invalidate_all(&OpenInodeSet::default()),
        |cache| assert!(cache.expire(&OpenInodeSet::default())),
        CacheLease::record_local_dir_move,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let cache = CacheLease::new(Duration::from_secs(1));
        cache.renew(Instant::now());
        let request = Some(cache.change_seq());
        cache.record_local_dir_change(DIR, request, after(1));
        assert_eq!(known(&cache), Some(1), "{case}");
        change(&cache);
        assert_eq!(known(&cache), None, "{case}");
        cache.record_local_dir_change(DIR, request, after(2));
        assert_eq!(known(&cache), None, "{case}: it was requested before");
        cache.record_local_dir_change(DIR, Some(cache.change_seq()), after(3));
        assert_eq!(known(&cache), Some(3), "{case}");
    }
}

#[test]
fn zero_attr_timeout_disables_directory_cache() {
    let cache = CacheLease::new(Duration::ZERO);
    cache.record_local_dir_change(DIR, Some(cache.change_seq()), after(1));
    assert_eq!(known(&cache), None);
}
