//! Tests of the directory attributes cached from mutation responses.

use super::*;
use crate::fs::coherence::tests::FakeKernel;

const DIR: InodeId = InodeId::ROOT;

/// Attributes of the directory, and how often the cluster was asked for them.
async fn stat(mount: &Mount) -> (Attr, usize) {
    mount.cluster.take_asked();
    let found = mount.fs.getattr(DIR, None).await.expect("getattr");
    (found.attr, mount.cluster.take_asked())
}

#[tokio::test]
async fn after_a_change_the_directory_is_known() {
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
async fn what_is_known_of_the_root_is_shown_while_metadata_is_away() {
    let mount = Mount::new();
    stat(&mount).await;
    mount.create("f").await;
    let (latest, _) = stat(&mount).await;
    mount.cluster.go_away();
    mount.fs.coherence().lose(&Reached::default());
    assert_eq!(
        stat(&mount).await.0,
        latest,
        "not what was there before the change"
    );
}

#[tokio::test]
async fn an_older_leader_is_asked() {
    let mount = Mount::new();
    mount.file("f", "x").await;
    mount.cluster.set_old(true);
    mount.fs.unlink(DIR, b"f").await.expect("unlink");
    assert_eq!(stat(&mount).await, (mount.cluster.dir(), 1));
    let (_, handle) = mount.create("f").await;
    mount.cluster.set_old(false);
    mount.close(handle).await;
    assert_eq!(
        stat(&mount).await,
        (mount.cluster.dir(), 1),
        "somebody else may have changed it before"
    );
}

#[tokio::test]
async fn the_kernel_hears_that_a_new_file_was_published() {
    let mount = Mount::new();
    let kernel = FakeKernel::default();
    mount.fs.coherence().connect(Box::new(kernel.clone()));
    let (ino, handle) = mount.create("f").await;
    stat(&mount).await;
    mount.close(handle).await;
    assert_eq!(
        *kernel.0.lock(),
        [format!("attr {DIR}"), format!("attr {ino}")]
    );
}

#[tokio::test]
async fn what_another_mount_changes_meanwhile_is_not_hidden() {
    let mount = Mount::new();
    let other = Mount::of(&mount.cluster);
    mount.fs.coherence().renew(Instant::now());
    let (_, handle) = mount.create("f").await;
    let answer = mount.cluster.hold_answer();
    let change = async {
        other.create("g").await;
        mount.fs.coherence().attrs_changed(&[DIR]);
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

fn known(coherence: &Coherence) -> Option<u64> {
    coherence.dir(DIR).map(|found| found.attr.generation)
}

#[test]
fn changes_may_be_answered_in_any_order() {
    let coherence = Coherence::new(Duration::from_secs(1));
    let mark = coherence.mark();
    let asked = Some(mark);
    coherence.dir_changed_here(DIR, asked, after(2));
    coherence.dir_changed_here(DIR, asked, after(1));
    assert_eq!(known(&coherence), Some(2));
    coherence.dir_changed_here(DIR, None, after(3));
    assert_eq!(known(&coherence), Some(3));
    assert!(
        coherence.has_changed(mark, &[DIR]),
        "other answers on their way may be older"
    );
    coherence.dir_changed_here(DIR, asked, None);
    assert_eq!(known(&coherence), None);
    coherence.dir_changed_here(DIR, asked, after(5));
    assert_eq!(
        known(&coherence),
        None,
        "the fourth change may have been made after it"
    );
    coherence.dir_changed_here(DIR, None, after(6));
    assert_eq!(known(&coherence), None);
    coherence.dir_changed_here(DIR, Some(coherence.mark()), after(7));
    assert_eq!(known(&coherence), Some(7));
}

#[test]
fn whatever_else_may_have_changed_a_directory_counts() {
    let changes: [fn(&Coherence); 5] = [
        |coherence| coherence.attrs_changed(&[DIR]),
        |coherence| coherence.changed_here(DIR),
        |coherence| coherence.doubt(&Reached::default()),
        |coherence| assert!(coherence.lose(&Reached::default())),
        Coherence::dir_moved_here,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let coherence = Coherence::new(Duration::from_secs(1));
        coherence.renew(Instant::now());
        let asked = Some(coherence.mark());
        coherence.dir_changed_here(DIR, asked, after(1));
        assert_eq!(known(&coherence), Some(1), "{case}");
        change(&coherence);
        assert_eq!(known(&coherence), None, "{case}");
        coherence.dir_changed_here(DIR, asked, after(2));
        assert_eq!(known(&coherence), None, "{case}: it was requested before");
        coherence.dir_changed_here(DIR, Some(coherence.mark()), after(3));
        assert_eq!(known(&coherence), Some(3), "{case}");
    }
}

#[test]
fn without_a_cache_directories_are_asked_for() {
    let coherence = Coherence::new(Duration::ZERO);
    coherence.dir_changed_here(DIR, Some(coherence.mark()), after(1));
    assert_eq!(known(&coherence), None);
}
