//! The write-behind workload. A mount runs a fixed script in a new directory, so the directory
//! shows how many of its changes have been applied. Other mounts list it, and sometimes change it.
//!
//! The directory must always hold a prefix of the script, and everything that has been synced. A
//! reader must see every change that has returned, unless the writer's lease may have lapsed. The
//! other mounts change only a name that the script does not use, so no change may be dropped,
//! whatever the faults.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_client::{Client, RenameFlags};
use dfs_test_model::rng::Rng;
use dfs_types::InodeId;
use dfs_vfs::Error;
use tokio::time::sleep;

use super::{EMPTY_FILE, MARKER, WorkloadState, make_dir, now, pattern, trace, trees};
use crate::{
    mount::{CALLER, Mount},
    world::{MS, Ns},
};

/// Number of changes in one round of the script.
const ROUND_STEPS: usize = 5;

/// Number of changes of the script. A listing of the result fits into one page.
const STEPS: usize = 8 * ROUND_STEPS;

/// A change is logged only under a lease that lasts longer than this.
const LEASE_MIN: Ns = 350 * MS;

/// The names of a directory, each with the round that has created its inode.
type Names = BTreeMap<Vec<u8>, usize>;

/// What has happened to one directory.
#[derive(Debug)]
pub(super) struct Journal {
    dir: InodeId,
    /// When each change of the script has returned.
    returned: Vec<Ns>,
    /// Number of changes that a successful sync has covered.
    synced: usize,
    /// Whether the writer has been told of a failure.
    may_have_failed: bool,
    listings: Vec<Listing>,
}

#[derive(Debug)]
struct Listing {
    called: Ns,
    returned: Ns,
    names: Vec<Vec<u8>>,
}

fn content(round: usize) -> Vec<u8> {
    pattern(round as u64 + 1, 100 + 300 * round)
}

fn name(prefix: &str, round: usize) -> Vec<u8> {
    format!("{prefix}{round}").into_bytes()
}

/// Returns the directory after `steps` changes. Its names differ for every number of steps.
fn expected(steps: usize) -> Names {
    let mut names = Names::new();
    for step in 0..steps {
        let round = step / ROUND_STEPS;
        match step % ROUND_STEPS {
            0 => names.insert(b"new".to_vec(), round),
            1 => names.insert(name("file", round), round),
            2 => names
                .remove(&b"new"[..])
                .and(names.insert(b"head".to_vec(), round)),
            3 => names.insert(name("dir", round), round),
            _ => names.remove(&name("file", round)),
        };
    }
    names
}

async fn run_step(mount: &Mount, dir: InodeId, step: usize) -> Result<(), Error> {
    let fs = &mount.fs;
    let round = step / ROUND_STEPS;
    match step % ROUND_STEPS {
        0 => {
            let (_, handle) = mount.create(dir, b"new").await?;
            let written = mount.write_at(handle, 0, &content(round)).await;
            written.and(mount.close(handle).await)
        }
        1 => {
            let ino = fs.lookup(dir, b"new", CALLER).await?.attr.ino;
            fs.link(ino, dir, &name("file", round)).await.map(drop)
        }
        2 => {
            fs.rename(
                (dir, b"new"),
                (dir, b"head"),
                RenameFlags::default(),
                CALLER,
            )
            .await
        }
        3 => fs
            .mkdir(dir, &name("dir", round), 0o755, CALLER)
            .await
            .map(drop),
        _ => fs.unlink(dir, &name("file", round), CALLER).await,
    }
}

/// Runs the script in one directory after another, on a mount of its own. Sometimes that mount also
/// removes a tree that `gateway` has made.
pub(super) async fn write(gateway: Client, client: String, seed: u64, shared: Arc<WorkloadState>) {
    let mut rng = Rng::new(seed, 300);
    let credentials = &gateway.options().credentials;
    let Ok(mount) = Mount::connect_write_behind(credentials, &format!("{client} behind")).await
    else {
        return;
    };
    while !shared.stopped() {
        sleep(Duration::from_millis(rng.range(100, 6000))).await;
        if let Err(error) = write_journal(&mount, &mut rng, &shared).await {
            shared.record_failure("journal", &error);
        }
        if rng.once_in(2)
            && let Err(error) = trees::make_and_remove(&gateway, &mount, &mut rng, &shared).await
        {
            shared.record_failure("remove a tree", &error);
        }
    }
    if let Err(error) = mount.unmount().await {
        shared.record_violation(format!("{client} has a log after its last sync: {error}"));
    }
}

async fn write_journal(mount: &Mount, rng: &mut Rng, shared: &WorkloadState) -> Result<(), Error> {
    let dir = make_dir(
        mount,
        shared.work_dir(),
        format!("journal-{:x}", rng.next()),
    )
    .await?;
    sync(mount).await?;
    let index = {
        let journals = &mut shared.lock().journals;
        journals.push(Journal {
            dir,
            returned: Vec::new(),
            synced: 0,
            may_have_failed: false,
            listings: Vec::new(),
        });
        journals.len() - 1
    };
    for step in 0..STEPS {
        let changed = run_step(mount, dir, step).await;
        trace(&format!("journal {dir}, step {step}: {changed:?}"));
        if changed.is_ok() {
            shared.lock().journals[index].returned.push(now());
        }
        if changed.is_err() || step + 1 == STEPS || rng.once_in(25) {
            let synced = sync(mount).await;
            if let Err(Error::Cluster(dfs_client::Error::LogFailed { source, .. })) = &synced {
                shared.record_violation(format!(
                    "journal {dir} is dropped without a conflict: {source}"
                ));
            }
            let journal = &mut shared.lock().journals[index];
            match synced {
                Ok(()) => journal.synced = journal.returned.len(),
                Err(_) => journal.may_have_failed = true,
            }
            synced.and(changed)?;
        }
        sleep(Duration::from_millis(rng.below(40))).await;
    }
    Ok(())
}

/// Waits through an outage until the log is empty, and reports its failure.
pub(super) async fn sync(mount: &Mount) -> Result<(), Error> {
    while mount.client.drain_log().await.is_err() {}
    mount.fs.fsyncdir(InodeId::ROOT).await
}

/// Lists and changes the newest directories.
pub(super) async fn visit(mount: Mount, seed: u64, shared: Arc<WorkloadState>) {
    let mut rng = Rng::new(seed, 301);
    while !shared.stopped() {
        sleep(Duration::from_millis(rng.range(100, 5000))).await;
        let count = shared.lock().journals.len();
        let Some(index) = count.checked_sub(1 + rng.below(2) as usize) else {
            continue;
        };
        let dir = shared.lock().journals[index].dir;
        let outcome = if rng.once_in(4) {
            mount.fs.mknod(dir, MARKER, EMPTY_FILE).await.map(drop)
        } else {
            list(&mount, dir)
                .await
                .map(|listing| shared.lock().journals[index].listings.push(listing))
        };
        if let Err(error) = outcome {
            shared.record_failure("visit a journal", &error);
        }
    }
}

async fn list(mount: &Mount, dir: InodeId) -> Result<Listing, Error> {
    let called = now();
    let entries = mount.list(dir).await?.into_iter();
    let names = entries
        .map(|(name, _)| name)
        .filter(|name| name != MARKER)
        .collect();
    Ok(Listing {
        called,
        returned: now(),
        names,
    })
}

/// Returns the number of changes after which the directory has `names`.
fn steps_of(names: &[Vec<u8>]) -> Option<usize> {
    (0..=STEPS).find(|steps| expected(*steps).keys().eq(names))
}

/// Checks every directory and its listings after the recovery.
pub(super) async fn audit(mount: &Mount, shared: &WorkloadState) -> Result<(), Error> {
    let journals = std::mem::take(&mut shared.lock().journals);
    for journal in journals {
        let dir = journal.dir;
        let last = list(mount, dir).await?;
        // A writer continues after a failure until it syncs.
        if journal.may_have_failed && journal.synced < STEPS {
            continue;
        }
        let Some(steps) = steps_of(&last.names).filter(|steps| *steps >= journal.synced) else {
            shared.record_violation(format!(
                "journal {dir} is not a prefix that includes its sync: {last:?}, {journal:?}"
            ));
            continue;
        };
        if let Some(round) = expected(steps).get(&b"head"[..]) {
            let head = mount.fs.lookup(dir, b"head", CALLER).await?.attr.ino;
            if mount.read_file(head).await?.bytes != content(*round) {
                shared.record_violation(format!(
                    "the head of journal {dir} is not that of round {round}"
                ));
            }
        }
        for listing in &journal.listings {
            let is_due = |returned: &Ns| {
                *returned < listing.called && listing.returned < returned + LEASE_MIN
            };
            let due = journal
                .returned
                .iter()
                .rposition(is_due)
                .map_or(0, |step| step + 1);
            if steps_of(&listing.names).is_none_or(|steps| steps < due) {
                shared.record_violation(format!(
                    "a listing of journal {dir} lacks some of {due} changes: {listing:?}"
                ));
            }
        }
    }
    Ok(())
}
