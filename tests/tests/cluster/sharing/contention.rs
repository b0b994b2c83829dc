//! Directories that several mounts change at once: what their operations cost, and that they stay
//! coherent.

use std::{
    fs,
    io::{ErrorKind, Write as _},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Barrier,
    thread,
    time::Instant,
};

use anyhow::{Result, ensure};
use dfs_lease::LEASE_TERM;
use dfs_tests::{Cluster, Mount, cluster::Builder, files, require};
use rustix::fs::{XattrFlags, getxattr, listxattr, setxattr};

use super::coherence::wait_leased;
use crate::monitoring::metrics::{MetricsPage, start_with_metrics};

/// Makes `dirs`, which are one directory as three or more mounts see it, contended. It is left as
/// it was.
pub(crate) fn contend(dirs: &[PathBuf]) -> Result<()> {
    for (number, dir) in dirs.iter().cycle().take(45).enumerate() {
        let path = dir.join(format!("contending{number}"));
        fs::create_dir(&path)?;
        fs::remove_dir(&path)?;
    }
    Ok(())
}

/// Three mounts of a cluster with the contended directory `busy`.
struct BusyDirectory {
    cluster: Cluster,
    mounts: [Mount; 3],
    dirs: [PathBuf; 3],
    metrics: String,
}

impl BusyDirectory {
    fn start() -> Result<Self> {
        Self::start_with(Cluster::builder())
    }

    /// Like [`Self::start`], for tests that count requests.
    ///
    /// The leases from before the contention end only with their term. Until then every change
    /// recalls the directory's attributes from the other mounts, which costs one more request for
    /// each operation.
    fn start_in_steady_state() -> Result<Self> {
        let busy = Self::start()?;
        let contended_at = Instant::now();
        while contended_at.elapsed() < LEASE_TERM {
            contend(&busy.dirs)?;
        }
        Ok(busy)
    }

    fn start_with(builder: Builder) -> Result<Self> {
        let (mut cluster, addresses) = start_with_metrics(builder)?;
        let mounts = [cluster.mount()?, cluster.mount()?, cluster.mount()?];
        let dirs = mounts.each_ref().map(|mount| mount.join("busy"));
        fs::create_dir(&dirs[0])?;
        mounts.iter().try_for_each(wait_leased)?;
        let metrics = addresses["meta-1"].clone();
        contend(&dirs)?;
        Ok(Self {
            cluster,
            mounts,
            dirs,
            metrics,
        })
    }

    /// Lets the mounts take turns at `operation`, and returns the requests to the leader for each
    /// call.
    fn requests_per_call(&self, operation: impl Fn(&Path, usize) -> Result<()>) -> Result<f64> {
        const CALLS: usize = 300;
        let requests = || -> Result<f64> {
            let page = MetricsPage::fetch(&self.metrics)?;
            let methods = [
                "Lookup",
                "GetAttr",
                "GetLayout",
                "ReadDir",
                "ReserveName",
                "Mutate",
            ];
            Ok(methods
                .map(|method| page.sum("dfs_rpc_requests_total", method))
                .iter()
                .sum())
        };
        let before = requests()?;
        for call in 0..CALLS {
            operation(&self.dirs[call % 3], call)?;
        }
        Ok((requests()? - before) / CALLS as f64)
    }

    fn finish(self) -> Result<()> {
        self.cluster.finish(self.mounts)
    }
}

#[test]
fn operations_in_a_busy_directory_take_few_requests() -> Result<()> {
    require::root()?;
    let busy = BusyDirectory::start_in_steady_state()?;
    let create = busy.requests_per_call(|dir, call| {
        Ok(files::write(&dir.join(call.to_string()), b"content")?)
    })?;
    // Each call finds the file of another mount.
    let read = busy.requests_per_call(|dir, call| {
        ensure!(fs::read(dir.join(((call + 1) % 300).to_string()))? == b"content");
        Ok(())
    })?;
    let unlink = busy.requests_per_call(|dir, call| {
        Ok(fs::remove_file(dir.join(((call + 1) % 300).to_string()))?)
    })?;
    // A mount asks the leader if it cannot tell which system call it serves, as when the caller is
    // preempted. A new file takes a reservation, two commits, and a check for file capabilities
    // before its first write.
    ensure!(
        create < 4.8 && read < 1.8 && unlink < 2.8,
        "{create}, {read}, {unlink}"
    );
    busy.finish()
}

#[test]
fn files_in_a_busy_directory_stay_coherent() -> Result<()> {
    let busy = BusyDirectory::start_in_steady_state()?;
    let [writer, reader, _] = &busy.dirs;
    (10..50).try_for_each(|number| files::write(&writer.join(number.to_string()), b""))?;
    for number in 10..50 {
        let [written, read] = [writer, reader].map(|dir| dir.join(number.to_string()));
        match number % 4 {
            0 => fs::remove_file(&written)?,
            1 => files::write(&written, b"changed")?,
            _ => {}
        }
        let size = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.len());
        ensure!(
            size(&read) == [None, Some(7), Some(0), Some(0)][number % 4],
            "{number}"
        );
    }
    busy.finish()
}

#[test]
fn attributes_of_a_busy_directory_are_current() -> Result<()> {
    require::root()?;
    let busy = BusyDirectory::start()?;
    for round in 0..60 {
        let [writer, reader] = [round, round + 1].map(|mount| &busy.dirs[mount % 3]);
        // The permission checks of these calls get earlier times, which must not reach stat(2).
        files::write(&reader.join(format!("own{round}")), b"")?;
        fs::create_dir(writer.join(format!("dir{round}")))?;
        ensure!(fs::File::open(reader.join("missing")).is_err());
        let [written, read] = [fs::metadata(writer)?, fs::metadata(reader)?];
        ensure!((read.modified()?, read.nlink()) == (written.modified()?, written.nlink()));
    }
    let may_create = |dir: &Path| {
        let script = "setpriv --reuid 1000 --regid 1000 --clear-groups sh -c ': >\"$0\"/$$' \"$1\"";
        files::sh(script, &[dir]).is_ok()
    };
    for round in 0..20 {
        let mode = [0o777, 0o755][round % 2];
        files::write(&busy.dirs[2].join(format!("more{round}")), b"")?;
        fs::set_permissions(&busy.dirs[0], fs::Permissions::from_mode(mode))?;
        ensure!(may_create(&busy.dirs[1]) == (mode == 0o777));
    }
    busy.finish()
}

#[test]
fn one_of_several_exclusive_creators_wins_in_a_busy_directory() -> Result<()> {
    let busy = BusyDirectory::start()?;
    for round in 0..100 {
        let start = Barrier::new(3);
        let outcomes = thread::scope(|scope| {
            let creators = busy.dirs.each_ref().map(|dir| {
                let path = dir.join(format!("lock{round}"));
                let start = &start;
                scope.spawn(move || {
                    start.wait();
                    fs::File::create_new(path)
                })
            });
            creators.map(|creator| creator.join().expect("no panic"))
        });
        let mut winners = 0;
        for outcome in outcomes {
            match outcome {
                Ok(file) => winners += files::close(file).map(|()| 1)?,
                Err(error) => ensure!(error.kind() == ErrorKind::AlreadyExists, "{error}"),
            }
        }
        ensure!(winners == 1, "{winners} creators of lock{round}");
    }
    busy.finish()
}

#[test]
fn lock_file_of_a_frozen_mount_is_not_taken_twice_unnoticed() -> Result<()> {
    let busy =
        BusyDirectory::start_with(Cluster::builder().expect_log("did not respond for a while"))?;
    for dir in &busy.dirs {
        files::write(&dir.join("warm-up"), b"")?;
    }
    let [mut lock, bystander] = [
        fs::File::create_new(busy.dirs[0].join("lock"))?,
        fs::File::create_new(busy.dirs[0].join("bystander"))?,
    ];
    lock.write_all(b"first")?;
    busy.mounts[0].process().signal(libc::SIGSTOP)?;
    let second = fs::File::create_new(busy.dirs[1].join("lock"));
    let is_taken_twice = second.is_ok();
    if let Ok(second) = second {
        files::close(second)?;
        fs::remove_file(busy.dirs[1].join("lock"))?;
    }
    busy.mounts[0].process().signal(libc::SIGCONT)?;
    ensure!(files::close(lock).is_err() == is_taken_twice);
    files::close(bystander)?;
    busy.finish()
}

#[test]
fn lock_file_of_a_frozen_mount_is_not_taken_twice_unnoticed_across_a_failover() -> Result<()> {
    let mut busy = BusyDirectory::start_with(Cluster::builder().metas(3).faults())?;
    for is_taken_first in [true, false] {
        // No program may be started while the lock file is open: it would close a copy of the
        // descriptor.
        let leader = busy.cluster.leader()?;
        busy.mounts.iter().try_for_each(wait_leased)?;
        contend(&busy.dirs)?;
        let name = format!("lock-{is_taken_first}");
        files::write(&busy.dirs[0].join("warm-up"), b"")?;
        let lock = fs::File::create_new(busy.dirs[0].join(&name))?;
        busy.mounts[0].process().signal(libc::SIGSTOP)?;
        let theirs = busy.dirs[1].join(&name);
        let take = || {
            files::close(fs::File::create_new(&theirs)?)?;
            fs::remove_file(&theirs)
        };
        let taken_early = is_taken_first.then(take);
        busy.cluster.kill(&leader)?;
        let taken = taken_early.unwrap_or_else(take);
        busy.mounts[0].process().signal(libc::SIGCONT)?;
        let kept = files::close(lock);
        ensure!(taken.is_ok() != kept.is_ok(), "{taken:?}, {kept:?}");
        busy.cluster.start(&leader)?;
    }
    busy.finish()
}

#[test]
fn new_files_in_a_busy_directory_survive_a_failover() -> Result<()> {
    let mut busy = BusyDirectory::start_with(Cluster::builder().metas(3).faults())?;
    let leader = busy.cluster.leader()?;
    let mut open = Vec::new();
    for (number, dir) in busy.dirs.iter().enumerate() {
        files::write(&dir.join("warm-up"), b"")?;
        open.push(fs::File::create_new(dir.join(number.to_string()))?);
    }
    busy.cluster.kill(&leader)?;
    open.into_iter().try_for_each(files::close)?;
    busy.cluster.start(&leader)?;
    busy.finish()
}

#[test]
fn mounts_that_replace_each_others_files_do_not_wait_for_their_kernels() -> Result<()> {
    const ROUNDS: usize = 7;
    /// What a mount logs after it has waited in vain for its kernel to expire a dentry.
    const WAITED: &str = "a busy directory has kept dentries until their timeout";

    let mut cluster = Cluster::builder().start()?;
    let options = "log=dfs_vfs::kernel=debug";
    let mounts = [cluster.mount_with(options)?, cluster.mount_with(options)?];
    mounts.iter().try_for_each(wait_leased)?;
    let step = Barrier::new(2);
    let rank = |own: usize| -> Result<()> {
        for round in 0..ROUNDS {
            let dir = mounts[own].join(round.to_string());
            fs::create_dir_all(&dir)?;
            for state in ["started", "done"] {
                let staged = dir.join(format!(".{own}"));
                files::write(&staged, state.as_bytes())?;
                step.wait();
                fs::rename(staged, dir.join(own.to_string()))?;
                step.wait();
                ensure!(fs::read_to_string(dir.join((1 - own).to_string()))? == state);
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| rank(1));
        rank(0)?;
        other.join().expect("no panic")
    })?;
    let mut waits = 0;
    for mount in &mounts {
        waits += fs::read_to_string(mount.process().log())?
            .matches(WAITED)
            .count();
    }
    // Mounts that block each other wait in every round.
    ensure!(waits <= ROUNDS / 2, "{waits} waits in {ROUNDS} rounds");
    cluster.finish(mounts)
}

#[test]
fn extended_attributes_are_cached_until_they_change() -> Result<()> {
    let (mut cluster, addresses) = start_with_metrics(Cluster::builder())?;
    let mounts = [cluster.mount()?, cluster.mount()?];
    let [written, read] = mounts.each_ref().map(|mount| mount.join("file"));
    files::write(&written, b"")?;
    wait_leased(&mounts[1])?;
    let requests = || -> Result<f64> {
        let page = MetricsPage::fetch(&addresses["meta-1"])?;
        let counts =
            ["GetXattr", "ListXattr"].map(|method| page.sum("dfs_rpc_requests_total", method));
        Ok(counts.iter().sum())
    };
    // Direct system calls: in the time that a program takes to start on a busy machine, the lease
    // can end.
    let show = || -> Result<Vec<u8>> {
        let mut buffer = [0; 64];
        let length = listxattr(&read, &mut buffer)?;
        ensure!(&buffer[..length] == b"user.a\0");
        let length = getxattr(&read, "user.a", &mut buffer)?;
        Ok(buffer[..length].to_vec())
    };
    setxattr(&written, "user.a", b"first", XattrFlags::empty())?;
    ensure!(show()? == b"first");
    let before = requests()?;
    ensure!(show()? == b"first");
    ensure!(requests()? == before);
    // Requests are not counted again: if this recall is slow, the reader gets no new lease for a
    // while.
    setxattr(&written, "user.a", b"second", XattrFlags::empty())?;
    ensure!(show()? == b"second");
    cluster.finish(mounts)
}
