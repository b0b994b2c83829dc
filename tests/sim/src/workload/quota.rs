//! The quota workload. Every client creates and unlinks files in a subvolume that is usually full.
//!
//! A file keeps the writes that have succeeded, and its `close` must not fail for lack of quota. A
//! hidden file is whole or absent instead.

use std::{sync::Arc, time::Duration};

use dfs_test_model::rng::Rng;
use dfs_types::InodeId;
use dfs_vfs::{Error, Visibility};
use tokio::time::sleep;

use super::{WorkloadState, now, trace};
use crate::{
    mount::{CALLER, Mount},
    oracle::{
        pattern,
        quota::{CreateOutcome, QuotaFile},
    },
    world::{Ns, SECOND},
};

/// A mount can be left without a valid grant only if it has not reached a leader for at least this
/// long: its session has expired, a new leader has stopped waiting for its report, or a write has
/// stopped waiting for a response.
const OUTAGE_MIN: Ns = 3 * SECOND;

/// Creates and unlinks files from the time that the quota is set until the workload stops.
pub(super) async fn work(mount: Mount, seed: u64, shared: Arc<WorkloadState>) {
    let mut rng = Rng::new(seed, 300);
    // When the last successful operation began. Any outage that still matters has begun later.
    let mut reachable_at = 0;
    while !shared.stopped() {
        sleep(Duration::from_millis(rng.range(200, 1600))).await;
        let Some(dir) = shared.lock().quota_dir else {
            continue;
        };
        let called = now();
        let (operation, result) = if rng.once_in(4) {
            let result = check_and_unlink(&mount, dir, &mut rng, &shared).await;
            ("unlink under quota", result)
        } else {
            let result = create(&mount, dir, reachable_at, &mut rng, &shared).await;
            ("create under quota", result)
        };
        match result {
            Ok(()) => reachable_at = called,
            Err(error) => shared.record_failure(operation, &error),
        }
    }
}

/// Creates a file. `EDQUOT` is an expected outcome, not an error.
async fn create(
    mount: &Mount,
    dir: InodeId,
    reachable_at: Ns,
    rng: &mut Rng,
    shared: &WorkloadState,
) -> Result<(), Error> {
    let id = shared.next_value();
    // With these sizes, either limit can be reached first.
    let length = rng.range(1000, 10_000);
    let mut file = QuotaFile {
        length,
        head_length: length / 2,
        visibility: mount.visibility,
        outcome: CreateOutcome::Unknown,
    };
    shared.lock().quota_history.files.insert(id, file);
    let is_refusal = |error: &Error| error.errno() == libc::EDQUOT;
    let handle = match mount.create(dir, id.to_string().as_bytes()).await {
        Ok((_, handle)) => handle,
        Err(error) if is_refusal(&error) => {
            file.outcome = CreateOutcome::Rejected;
            shared.lock().quota_history.files.insert(id, file);
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let (accepted, written) = write_file(mount, handle, id, length, rng).await;
    let is_hidden = mount.visibility == Visibility::Commit;
    if !is_hidden {
        file.length = accepted;
        shared.lock().quota_history.files.insert(id, file);
    }
    let closed = mount.close_new_content(handle, &written).await;
    let is_incomplete = is_hidden && written.is_err();
    // A file without a name needs quota for all its data at every commit. No grant covers that,
    // because another mount can remove the name after the last write.
    let is_unlinked = shared.lock().quota_history.unlinked.contains(&id);
    if let Err(error) = &closed
        && is_refusal(error)
        && !is_incomplete
        && !is_unlinked
        && now() < reachable_at + OUTAGE_MIN
    {
        shared.record_violation(format!("file {id} lacks space in close: {error}"));
    }
    file.outcome = match (written, closed) {
        (Ok(()), Ok(())) => CreateOutcome::Committed,
        (Err(error), Ok(())) if is_refusal(&error) => CreateOutcome::CutShort,
        (_, Err(error)) if is_refusal(&error) && is_hidden => CreateOutcome::Rejected,
        // The writes of an outage have found no room. The file keeps its earlier commits.
        (_, Err(error)) if is_refusal(&error) => CreateOutcome::Unknown,
        (_, Err(error)) | (Err(error), _) => return Err(error),
    };
    trace(&format!("file {id} under the quota: {file:?}"));
    shared.lock().quota_history.files.insert(id, file);
    Ok(())
}

/// Writes a file in two halves. Returns the number of bytes that were accepted, and the error if
/// that is not all.
async fn write_file(
    mount: &Mount,
    handle: u64,
    id: u64,
    length: u64,
    rng: &mut Rng,
) -> (u64, Result<(), Error>) {
    let bytes = pattern(id, length as usize);
    let (head, tail) = bytes.split_at(bytes.len() / 2);
    let written = mount.write_at(handle, 0, head).await;
    // Other mounts use up the remaining quota in the meantime.
    sleep(Duration::from_millis(rng.range(5, 600))).await;
    if written.is_err() {
        return (0, written);
    }
    match mount.write_at(handle, head.len() as u64, tail).await {
        Ok(()) => (length, Ok(())),
        Err(error) => (head.len() as u64, Err(error)),
    }
}

/// Checks and unlinks a random file. Fails if another client unlinks it first.
async fn check_and_unlink(
    mount: &Mount,
    dir: InodeId,
    rng: &mut Rng,
    shared: &WorkloadState,
) -> Result<(), Error> {
    let files = list(mount, dir, shared).await?;
    if files.is_empty() {
        return Ok(());
    }
    let (id, ino) = *rng.pick(&files);
    check_content(mount, id, ino, shared).await?;
    shared.lock().quota_history.unlinked.insert(id);
    mount
        .fs
        .unlink(dir, id.to_string().as_bytes(), CALLER)
        .await
}

/// Records the final listing, and checks all its files.
pub(super) async fn audit(mount: &Mount, shared: &WorkloadState) -> Result<(), Error> {
    let Some(dir) = shared.lock().quota_dir else {
        return Ok(());
    };
    for (id, ino) in list(mount, dir, shared).await? {
        check_content(mount, id, ino, shared).await?;
    }
    Ok(())
}

/// Records a listing, and returns the id and the inode of each file.
async fn list(
    mount: &Mount,
    dir: InodeId,
    shared: &WorkloadState,
) -> Result<Vec<(u64, InodeId)>, Error> {
    let earlier = shared.lock().quota_history.files.clone();
    let mut files = Vec::new();
    for (name, ino) in mount.list(dir).await? {
        let id = String::from_utf8_lossy(&name).parse();
        files.push((id.expect("all names are numbers"), ino));
    }
    let length_min = |id: u64| earlier.get(&id).map_or(0, |file| file.visible_lengths()[0]);
    let listing = files.iter().map(|(id, _)| (*id, length_min(*id))).collect();
    shared.lock().quota_history.listings.push(listing);
    Ok(files)
}

async fn check_content(
    mount: &Mount,
    id: u64,
    ino: InodeId,
    shared: &WorkloadState,
) -> Result<(), Error> {
    let file = shared.lock().quota_history.files.get(&id).copied();
    let bytes = mount.read_file(ino).await?.bytes;
    let length = bytes.len() as u64;
    if file.is_some_and(|file| !file.visible_lengths().contains(&length))
        || bytes != pattern(id, bytes.len())
    {
        shared.record_violation(format!(
            "file {id} under the quota is incomplete or corrupt: {} bytes for {file:?}",
            bytes.len()
        ));
    }
    Ok(())
}
