//! Fetches the commits of other mounts into an open file (rule F5 in `docs/semantics.md`).
//!
//! A *lease* from the metadata leader lets this mount cache a file's attributes. Before another
//! mount changes the file, the leader sends a *recall*. A file is *current* while it has the leased
//! attributes. Otherwise it needs a *refresh*, which a system call waits for, and which also runs in
//! the background for the sake of mappings.

use std::{sync::Arc, time::Duration};

use dfs_client::ClusterFile;
use dfs_types::Attr;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    descriptor::Access,
    file_state::{FileEvent, FileState},
    open_inode::OpenInode,
};
use crate::{error::Error, types::AttrReply};

/// How long stat(2) waits for the leader before it uses the known attributes.
const STAT_WAIT: Duration = Duration::from_secs(1);
/// How long a read waits for the leader before it uses the known content, if it may. Longer than a
/// failover.
const READ_WAIT: Duration = Duration::from_secs(5);
/// Delay before the first refresh after a recall. It doubles with each further attempt. A recall
/// arrives before the change that it announces, so one refresh may be too early, and the file is
/// refreshed until it has a lease again.
const RECALL_DELAY: Duration = Duration::from_millis(2);
/// Number of refreshes after a recall. After that, the periodic refresh takes over.
const RECALL_ATTEMPTS: u32 = 8;
/// Maximum number of commits in one call of [`settle_appends`]. Without a limit, a writer that
/// keeps appending could block a reader forever.
const SETTLE_ATTEMPTS: u32 = 3;

/// The progress of the refreshes of one file.
#[derive(Default)]
pub(crate) struct RefreshState(Mutex<RefreshProgress>);

#[derive(Default)]
struct RefreshProgress {
    has_task: bool,
    /// Since when refreshes have waited for the leader without any response.
    unanswered_since: Option<Instant>,
}

impl RefreshState {
    /// Records that a refresh waits for the leader. Returns since when refreshes have done so.
    fn begin_wait(&self) -> Instant {
        *self.0.lock().unanswered_since.get_or_insert(Instant::now())
    }

    fn record_response(&self) {
        self.0.lock().unanswered_since = None;
    }
}

/// Whether `inode` is known to have every commit of other mounts.
fn is_current(inode: &OpenInode) -> bool {
    let cache = inode.mount().cache();
    let is_current = match inode.loaded_file() {
        Some(file) if file.is_logged() || file.is_created() => {
            let cached = cache.attr(inode.ino());
            cached.is_some_and(|cached| file.update_attr(&cached.value))
        }
        // Another mount can commit this new file only under its name, so the file is current while
        // that name is known to be absent.
        Some(_) => {
            let dentry = inode.table().uncommitted_names().name_of(inode.ino());
            let cached = dentry.and_then(|(dir, name)| cache.entry(dir, &name));
            cached.is_some_and(|cached| cached.value.is_none())
        }
        None => false,
    };
    if is_current {
        inode.refresh_state().record_response();
    }
    is_current
}

/// Whether `inode` has every commit of other mounts, and a recall will announce the next one. A
/// file in a snapshot never changes, so the result is always true for it.
fn is_followed(inode: &OpenInode) -> bool {
    let followed = inode.mount().cache().followed_attr(inode.ino());
    let file = inode.loaded_file().zip(followed);
    inode.ino().is_in_snapshot() || file.is_some_and(|(file, attr)| file.update_attr(&attr))
}

/// Fetches the commits of other mounts. The caller must then update the kernel.
async fn refresh(inode: &Arc<OpenInode>) -> Result<(), Error> {
    inode.check_failure();
    inode.refresh_state().begin_wait();
    let was_loaded = inode.loaded_file().is_some();
    let outcome = match inode.file().await {
        Ok(file) if was_loaded => file.refresh().boxed().await.map(drop).map_err(Error::from),
        // An inherited file that was never committed stays lost.
        Ok(_) | Err(Error::DataLost) => Ok(()),
        Err(error) => Err(error),
    };
    if !outcome.as_ref().is_err_and(Error::is_outage) {
        inode.refresh_state().record_response();
    }
    outcome?;
    inode.recover();
    Ok(())
}

/// Refreshes `inode` unless it is current.
pub(crate) async fn ensure_current(inode: &Arc<OpenInode>) -> Result<(), Error> {
    inode.check_failure();
    match inode.state() {
        FileState::Unnamed => Ok(()),
        FileState::Failed | FileState::Lost => refresh(inode).await,
        _ if is_current(inode) => Ok(()),
        _ => refresh(inode).await,
    }
}

/// Refreshes `inode` unless `current`, the attributes that the leader has just reported, show that
/// the content is unchanged.
pub(crate) async fn revalidate(inode: &Arc<OpenInode>, current: Option<Attr>) -> Result<(), Error> {
    inode.check_failure();
    if !matches!(inode.state(), FileState::Failed | FileState::Lost)
        && let (Some(file), Some(attr)) = (inode.loaded_file(), current)
        && file.is_created()
        && file.update_attr(&attr)
    {
        return Ok(());
    }
    refresh(inode).await
}

/// Refreshes `inode` in the background, because it has changed in the cluster or is about to.
pub(crate) fn mark_outdated(inode: &Arc<OpenInode>) {
    refresh_in_background(inode, RECALL_ATTEMPTS);
}

/// Refreshes `inode` in the background if it is in use, and no recall would announce its changes.
pub(super) fn poll_unfollowed(inode: &Arc<OpenInode>) {
    let is_in_use = inode.handle_count() > 0 && inode.state() != FileState::Lost;
    if !is_in_use || inode.is_new() || inode.is_logged() {
        return;
    }
    if is_followed(inode) {
        inode.refresh_state().record_response();
    } else {
        refresh_in_background(inode, 1);
    }
}

/// Refreshes `inode` in a background task until [`is_followed`] is true, but at most `attempts`
/// times.
fn refresh_in_background(inode: &Arc<OpenInode>, attempts: u32) {
    if inode.state() == FileState::Unnamed
        || std::mem::replace(&mut inode.refresh_state().0.lock().has_task, true)
    {
        return;
    }
    let weak = Arc::downgrade(inode);
    inode.mount().spawn(async move {
        for attempt in 1..=attempts {
            sleep(RECALL_DELAY * (1 << (attempt - 1))).await;
            let Some(inode) = weak.upgrade() else {
                return;
            };
            // In an outage, the refreshes of other files keep all slots.
            inode.refresh_state().begin_wait();
            let slot = inode.table().refresh_slots().acquire().await;
            let outcome = refresh(&inode).await;
            drop(slot);
            inode.kernel_file().catch_up_in_background();
            if let Err(error) = &outcome {
                tracing::debug!(ino = inode.ino().0, %error, "cannot refresh an open file");
            }
            // Lock before checking `is_followed`. A recall that arrived between the check and the
            // end of the task would find this task running and start no other, and the file would
            // stay outdated.
            let mut progress = inode.refresh_state().0.lock();
            if outcome.is_err() || attempt == attempts || is_followed(&inode) {
                progress.has_task = false;
                return;
            }
        }
    });
}

/// Passes `committed`, attributes from the cluster, to `inode`, and returns the attributes that
/// this mount shows. If they belong to newer content, starts a refresh. Until that has finished, a
/// file that is in use keeps the attributes of its old content.
pub(super) fn merge_attr(inode: &Arc<OpenInode>, committed: Attr) -> Attr {
    let Some(file) = inode.loaded_file() else {
        return committed;
    };
    inode.refresh_state().record_response();
    if !file.update_attr(&committed) {
        mark_outdated(inode);
        // Without a handle, nothing can read the old content.
        if inode.state() == FileState::Clean && inode.handle_count() == 0 {
            return committed;
        }
    }
    file.attr()
}

/// Returns the file, after a refresh if it may be outdated. Gives the refresh up once the leader
/// has been silent for `limit`, so that open files stay usable during an outage.
async fn refresh_within(inode: &Arc<OpenInode>, limit: Duration) -> Result<&ClusterFile, Error> {
    let file = inode.file().await?;
    if !file.is_created() || inode.ino().is_in_snapshot() || is_current(inode) {
        return Ok(file);
    }
    let deadline = inode.refresh_state().begin_wait() + limit;
    if deadline > Instant::now() {
        match timeout_at(deadline, refresh(inode).boxed()).await {
            Ok(Err(error)) if error.is_outage() => {}
            Ok(outcome) => return outcome.map(|()| file),
            Err(_) => {}
        }
    }
    mark_outdated(inode);
    Ok(file)
}

/// Returns the file with its current attributes, or with the known ones if the leader does not
/// respond promptly.
pub(crate) async fn file_for_stat(inode: &Arc<OpenInode>) -> Result<&ClusterFile, Error> {
    if let Err(error) = refresh_within(inode, STAT_WAIT).await {
        tracing::debug!(ino = inode.ino().0, %error, "cannot refresh an open file");
    }
    inode.kernel_file().catch_up_in_background();
    inode.file().await
}

/// Answers a GETATTR request that names no handle.
pub(crate) async fn getattr(inode: &Arc<OpenInode>) -> Result<AttrReply, Error> {
    inode.kernel_file().record_new_call();
    settle_appends(inode).await;
    let file = file_for_stat(inode).await?;
    Ok(inode.attr_reply(inode.kernel_file().attr_for_stat(file).await))
}

/// Answers the GETATTR request that precedes a read through a handle with `access`.
///
/// A program that writes or holds a lock must not compute with old data, so its read waits for the
/// leader until the deadline.
pub(crate) async fn getattr_for_read(
    inode: &Arc<OpenInode>,
    access: Access,
) -> Result<AttrReply, Error> {
    inode.kernel_file().record_new_call();
    settle_appends(inode).await;
    let file = inode.file().await?;
    if file.is_created() && !is_current(inode) {
        if access == Access::Read && !inode.mount().client().locks().holds_lock(inode.ino()) {
            refresh_within(inode, READ_WAIT).await?;
        } else {
            refresh(inode).boxed().await?;
        }
    }
    Ok(inode.attr_reply(inode.kernel_file().attr_for_read(file).await))
}

/// Commits appended data that a reader on this mount is about to learn of.
///
/// An uncommitted append has only a provisional offset: the commit places it after whatever other
/// mounts have appended meanwhile. If a reader such as `tail -f` saw the data at its provisional
/// offset, it would skip the lines of the other mounts and then print this mount's lines again.
/// Every write invalidates the size in the kernel, so such a reader sends a GETATTR request first.
async fn settle_appends(inode: &Arc<OpenInode>) {
    for _ in 0..SETTLE_ATTEMPTS {
        if !inode.has_appends_to_settle() {
            return;
        }
        let appended = Arc::clone(inode);
        let commit = async move { appended.commit(FileEvent::SyncVisible, None).await };
        if !inode.try_commit(STAT_WAIT, commit).await {
            return;
        }
    }
}
