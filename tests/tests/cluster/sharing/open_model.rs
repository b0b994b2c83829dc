//! Applies random system calls to one file on several mounts, from its creation on, while another
//! thread calls stat(2) on it. Checks every size, and the length and content of every read, against
//! `docs/semantics.md`. No call is repeated.
//!
//! Sequences are numbered, and the number determines their calls. `DFS_TEST_FULL_SIZE=1` runs 5,000
//! of them without a time limit, and `DFS_TEST_CASES` sets any other number. The tests of hidden
//! files and of outages run a share of that number.

mod model;
mod sequence;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use anyhow::Result;
use dfs_tests::{Cluster, Mount, files, size};

use self::sequence::Sequence;

/// Number of sequences that run at the same time, each on a file of its own.
const WORKERS: usize = 4;
const SEQUENCES_PER_HIDDEN_FILE: u64 = 4;
const SEQUENCES_PER_OUTAGE: u64 = 32;

fn sequence_count() -> Result<u64> {
    size::cases(size::scaled(32, 5000))
}

fn run_sequences(mounts: &[Mount], count: u64) -> Result<()> {
    let roots: Vec<_> = mounts.iter().map(Mount::path).collect();
    let next_number = AtomicU64::new(0);
    let work = || {
        // The children of one sequence must not commit the files of the others.
        // SAFETY: a sequence uses only descriptors that it has opened itself.
        unsafe { files::unshare_descriptors() }?;
        loop {
            let number = next_number.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return Ok(());
            }
            if let Err(error) = Sequence::new(number, &roots).run(None) {
                next_number.store(count, Ordering::Relaxed);
                return Err(error);
            }
        }
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("does not panic"))
    })
}

#[test]
fn open_descriptors_on_three_mounts_follow_the_commits() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [
        cluster.mount()?,
        cluster.mount()?,
        cluster.mount_with("write_behind")?,
    ];
    run_sequences(&mounts, sequence_count()?)?;
    cluster.finish(mounts)
}

#[test]
fn hidden_file_is_an_ordinary_file_on_its_own_mount() -> Result<()> {
    let mut cluster = Cluster::builder().start()?;
    let mounts = [cluster.mount_with("visibility=commit")?];
    run_sequences(&mounts, sequence_count()? / SEQUENCES_PER_HIDDEN_FILE)?;
    cluster.finish(mounts)
}

#[test]
fn data_and_locks_of_open_files_outlast_outages() -> Result<()> {
    (0..sequence_count()? / SEQUENCES_PER_OUTAGE).try_for_each(run_with_outage)
}

/// Runs one sequence on a cluster of its own. After repeated outages, the leader would keep the
/// nodes suspect for longer than the mounts' timeout.
fn run_with_outage(number: u64) -> Result<()> {
    // Outside the outages no call may fail, so a busy machine must not make a node suspect.
    let mut cluster = Cluster::builder()
        .meta_flag("--suspect-timeout", "10s")
        .meta_flag("--dead-timeout", "10m")
        .faults()
        .start()?;
    let mounts = [
        cluster.mount_with("timeout=3s")?,
        cluster.mount_with("timeout=3s")?,
        cluster.mount_with("timeout=3s,write_behind")?,
    ];
    let roots: Vec<_> = mounts.iter().map(Mount::path).collect();
    Sequence::new(number, &roots).run(Some(&mut cluster))?;
    cluster.finish(mounts)
}
