//! A lock is held until the data that was written under it is committed.

use std::sync::atomic::AtomicBool;

use dfs_local_cluster::LocalCluster;
use dfs_test_wait::wait_until_async;
use dfs_types::lock::LockClass;
use dfs_vfs::LockWait;
use libc::{EAGAIN, EIO, O_RDWR};

use crate::harness::{File, Mount, errno, options};

/// Returns a mount with a short deadline and another mount. The files `lock` and `data` exist.
async fn mounts(cluster: &LocalCluster) -> (Mount, Mount) {
    let other = Mount::new(cluster).await;
    other.put("lock", "").await;
    other.put("data", "old").await;
    (Mount::impatient(cluster, options()).await, other)
}

async fn write_in_outage(cluster: &mut LocalCluster, data: &File<'_>) {
    cluster.stop_storage(0).await;
    cluster.stop_storage(1).await;
    data.pwrite(0, "new").await.unwrap();
}

async fn end_outage(cluster: &mut LocalCluster) {
    cluster.start_storage(0).await;
    cluster.start_storage(1).await;
}

#[tokio::test]
async fn lock_outlasts_its_stalled_release_until_the_data_is_committed() {
    for ending in ["unlock", "flush", "release"] {
        let mut cluster = LocalCluster::start().await;
        let (holder, other) = mounts(&cluster).await;
        let class = match ending {
            "flush" => LockClass::Record,
            _ => LockClass::Flock,
        };
        let lock = holder.file("lock", O_RDWR).await;
        let data = holder.file("data", O_RDWR).await;
        let rival = other.file("lock", O_RDWR).await;
        lock.lock(class).await.unwrap();
        write_in_outage(&mut cluster, &data).await;
        match ending {
            "unlock" => assert_eq!(errno(lock.unlock(class).await), EIO),
            "flush" => assert_eq!(errno(lock.flush().await), EIO),
            _ => lock.close().await.unwrap(),
        }
        assert_eq!(errno(rival.lock(class).await), EAGAIN, "{ending}");

        end_outage(&mut cluster).await;
        let request = rival.lock_request(class);
        let cancelled = AtomicBool::new(false);
        let waiting = other.lock(
            rival.handle,
            rival.ino,
            request,
            LockWait::Block,
            &cancelled,
        );
        waiting.await.unwrap();
        assert_eq!(other.cat("data").await.unwrap(), "new", "{ending}");
        data.close().await.unwrap();
    }
}

#[tokio::test]
async fn background_unlock_spares_a_lock_that_was_taken_again() {
    let mut cluster = LocalCluster::start().await;
    let (holder, other) = mounts(&cluster).await;
    let lock = holder.file("lock", O_RDWR).await;
    let data = holder.file("data", O_RDWR).await;
    let rival = other.file("lock", O_RDWR).await;
    lock.lock(LockClass::Flock).await.unwrap();
    write_in_outage(&mut cluster, &data).await;
    assert_eq!(errno(lock.unlock(LockClass::Flock).await), EIO);
    lock.lock(LockClass::Flock).await.unwrap();

    end_outage(&mut cluster).await;
    // The nodes may take longer than the short deadline to return.
    wait_until_async("the background unlock has ended", async || {
        holder.commit_all().await.is_ok()
    })
    .await;
    assert_eq!(errno(rival.lock(LockClass::Flock).await), EAGAIN);
    lock.unlock(LockClass::Flock).await.unwrap();
    rival.lock(LockClass::Flock).await.unwrap();
}

#[tokio::test]
async fn non_blocking_lock_waits_for_a_release_that_has_not_arrived_yet() {
    let cluster = LocalCluster::start().await;
    let (holder, other) = mounts(&cluster).await;
    for mount in [&holder, &other] {
        let lock = holder.file("lock", O_RDWR).await;
        let rival = mount.file("lock", O_RDWR).await;
        lock.lock(LockClass::Flock).await.unwrap();
        lock.flush().await.unwrap();
        let late_release = async {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            holder.release(lock.handle).await;
        };
        let (locked, ()) = tokio::join!(rival.lock(LockClass::Flock), late_release);
        locked.unwrap();
        rival.close().await.unwrap();
    }
}
