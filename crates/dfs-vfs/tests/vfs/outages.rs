//! An outage fails calls, but neither loses accepted data nor applies a failed call later (F6).

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use dfs_local_cluster::LocalCluster;
use dfs_types::SetAttr;
use dfs_vfs::cancellation;
use libc::{EIO, O_CREAT, O_TRUNC, O_WRONLY};
use tokio::time::timeout;

use crate::harness::{Mount, ROOT, ROOT_USER, SHORT_DEADLINE, errno, options};

#[tokio::test]
async fn cancelled_open_create_and_truncate_are_never_applied() {
    let mut cluster = LocalCluster::start().await;
    let a = Mount::new(&cluster).await;
    let names = ["by handle", "by name", "opened"];
    let by_handle = a.put("by handle", "data").await;
    let by_name = a.put("by name", "data").await;
    let opened = a.put("opened", "data").await;
    let file = a.open_inode(by_handle, O_WRONLY).await.unwrap();
    cluster.stop_meta(0).await;

    let truncate = |ino, handle| a.setattr(ino, handle, Some(1), SetAttr::default(), ROOT_USER);
    let cancelled = Arc::new(AtomicBool::new(false));
    let mut calls = Box::pin(cancellation::scope(Arc::clone(&cancelled), async {
        tokio::join!(
            a.open_inode(opened, O_WRONLY | O_TRUNC),
            a.try_open("created", O_CREAT | O_WRONLY),
            truncate(by_name, None),
            truncate(by_handle, Some(file.handle)),
        )
    }));
    assert!(
        timeout(Duration::from_millis(500), &mut calls)
            .await
            .is_err()
    );
    cancelled.store(true, Ordering::Release);
    // As in a mount, cancelled calls keep running while the cluster returns.
    let ((open, create, truncate, ftruncate), ()) = tokio::join!(calls, cluster.start_meta(0));
    let errors = [
        errno(open),
        errno(create),
        errno(truncate),
        errno(ftruncate),
    ];
    assert!(!errors.contains(&0), "{errors:?}");
    file.close().await.unwrap();
    a.syncfs().await.unwrap();

    let b = Mount::new(&cluster).await;
    for mount in [&a, &b] {
        assert_eq!(mount.list(ROOT).await, names);
        for name in names {
            assert_eq!(mount.cat(name).await.unwrap(), "data", "{name}");
        }
    }
}

#[tokio::test]
async fn shutdown_outlasts_the_deadline_and_commits_the_kept_data() {
    let mut cluster = LocalCluster::start().await;
    let a = Mount::impatient(&cluster, options()).await;
    let file = a.file("f", O_CREAT | O_WRONLY).await;
    file.pwrite(0, "data").await.unwrap();
    cluster.stop_meta(0).await;
    assert_eq!(errno(file.close().await), EIO);

    let mut shutdown = pin!(a.shutdown());
    // A call that transfers data has four times the deadline.
    assert!(timeout(5 * SHORT_DEADLINE, &mut shutdown).await.is_err());
    cluster.start_meta(0).await;
    shutdown.await.unwrap();
    assert_eq!(Mount::new(&cluster).await.cat("f").await.unwrap(), "data");
}
