//! The workload of the runs with gray faults. Each host has a default mount and one with
//! write-behind. Every mount has a home directory, creates files there and in the homes of others,
//! and moves directories.
//!
//! No process is killed and no disk is lost in these runs, so much more is required than in the
//! others:
//!
//! - A closed file is never missing, unless another client has created the same name while the file
//!   was still in a log. That drops the rest of the log, which health must then show.
//! - A host without a fault gets no error, and does not wait long for one with a fault.
//! - Lack of space is reported by `open` or `write`, never by `close`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use dfs_admin_views::health::{self, CheckCode};
use dfs_client::{Credentials, RenameFlags};
use dfs_proto::v1::ClusterStatusRequest;
use dfs_test_model::rng::Rng;
use dfs_types::{FileKind, InodeId};
use dfs_vfs::Error;
use tokio::time::sleep;

use super::{EMPTY_FILE, WorkloadState, make_dir, now, pattern, trace};
use crate::{
    admin::leader_client,
    mount::{CALLER, Mount},
    world::{MS, Ns, SECOND},
};

/// Longest time for which a system call may wait for another host: the 4 s of a recall, and some
/// time for the call itself.
const WAIT_MAX: Ns = 5 * SECOND;
/// Interval between two health checks, and the timeout of each.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// Number of responses in a row that may lack a dropped log. A mount that was cut off, or whose
/// session has expired, needs a renewal to report it.
const HEALTH_ATTEMPTS: u32 = 6;
/// Name of the directory that moves between a home and its attic.
const BOX_NAME: &[u8] = b"box";

/// What can run out during a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SpaceLimit {
    Quota,
    Cluster,
}

/// Whether other hosts create the names that a sick host has in its log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NameConflicts {
    Avoided,
    Provoked,
}

/// What the hosts must know about their run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostRules {
    /// The number of the only host that faults hit, from 0. `None` if they hit servers.
    pub(crate) sick_host: Option<usize>,
    pub(crate) limit: Option<SpaceLimit>,
    pub(crate) conflicts: NameConflicts,
}

/// The mount with write-behind of a host. The one before it is the host's default mount.
fn write_behind_mount(host: usize) -> usize {
    2 * host + 1
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileState {
    /// The file need not exist: it is open, has failed, is unlinked, or was dropped after a
    /// conflict.
    Unknown,
    Closed,
    /// The file is closed, and another host creates the same name or has done so.
    Contested,
}

#[derive(Clone, Copy, Debug)]
struct HostFile {
    mount: usize,
    dir: InodeId,
    ino: InodeId,
    length: usize,
    state: FileState,
}

/// The directories of one mount.
#[derive(Clone, Copy, Debug)]
struct Home {
    dir: InodeId,
    attic: InodeId,
    /// Named [`BOX_NAME`], in `dir` or in `attic`.
    moving_box: InodeId,
}

/// What the hosts have done.
#[derive(Default, Debug)]
pub(crate) struct HostHistory {
    /// The two directories between which the homes move. The second one is inside the first.
    parents: Vec<InodeId>,
    /// By the number of the mount.
    homes: Vec<Home>,
    /// By a number that is also the name. The numbers of a mount are in the order of its log.
    files: BTreeMap<u64, HostFile>,
    /// Whether the sick host has a fault at present.
    pub(crate) has_fault: bool,
    /// Number of files that the sick host has closed without a request.
    pub(crate) logged_files: u64,
    pub(crate) calls: usize,
    /// Number of calls that have failed for lack of space.
    pub(crate) refusals: u64,
    pub(crate) dropped_logs: u64,
    /// Number of hosts that have delivered everything and unmounted.
    pub(crate) finished_hosts: usize,
}

impl HostHistory {
    fn set_state(&mut self, id: u64, state: FileState) {
        self.files.entry(id).and_modify(|file| file.state = state);
    }

    /// Returns the closed files for which `filter` holds, oldest first.
    fn closed(&self, filter: impl Fn(u64, &HostFile) -> bool) -> Vec<(u64, HostFile)> {
        let files = self.files.iter().map(|(id, file)| (*id, *file));
        files
            .filter(|(id, file)| file.state == FileState::Closed && filter(*id, file))
            .collect()
    }

    /// Gives up the files of `mount` from its first conflict on. Returns false if it has none.
    fn drop_from_conflict(&mut self, mount: usize) -> bool {
        self.dropped_logs += 1;
        let own = self.files.values_mut().filter(|file| file.mount == mount);
        let mut has_conflict = false;
        for file in own.skip_while(|file| file.state != FileState::Contested) {
            file.state = FileState::Unknown;
            has_conflict = true;
        }
        has_conflict
    }
}

/// Whether a file is never unlinked, so that any mount can read it.
fn is_permanent(id: u64) -> bool {
    id.is_multiple_of(4)
}

fn file_name(id: u64) -> Vec<u8> {
    id.to_string().into_bytes()
}

fn home_name(mount: usize) -> String {
    format!("home{mount}")
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SystemCall {
    Create,
    Write,
    Close,
    Read,
    List,
    Lookup,
    Rename,
    Unlink,
    Sync,
}

/// Creates the directories of `hosts` hosts, and returns the one that contains all others.
pub(crate) async fn prepare(
    credentials: &Credentials,
    hosts: usize,
    shared: &WorkloadState,
) -> Result<InodeId, Error> {
    let mount = Mount::connect(credentials, "first").await?;
    let top = make_dir(&mount, InodeId::ROOT, "hosts".into()).await?;
    let moved = make_dir(&mount, top, "moved".into()).await?;
    shared.lock().hosts.parents = vec![top, moved];
    for number in 0..2 * hosts {
        let dir = make_dir(&mount, top, home_name(number)).await?;
        let attic = make_dir(&mount, dir, "attic".into()).await?;
        let moving_box = mount.fs.mkdir(dir, BOX_NAME, 0o755, CALLER).await?.attr.ino;
        shared.lock().hosts.homes.push(Home {
            dir,
            attic,
            moving_box,
        });
    }
    mount.unmount().await?;
    Ok(top)
}

/// A machine with two mounts.
pub(crate) struct Host {
    pub(crate) number: usize,
    pub(crate) credentials: Credentials,
    /// For health checks.
    pub(crate) admin_credentials: Credentials,
    pub(crate) rules: HostRules,
    pub(crate) shared: Arc<WorkloadState>,
}

impl Host {
    /// Works until the workload stops, and then syncs and unmounts.
    pub(crate) async fn run(self, seed: u64) {
        let behind = write_behind_mount(self.number);
        let (first, second) = tokio::join!(self.work(behind - 1, seed), self.work(behind, seed));
        if let Err(error) = first.and(second) {
            let name = self.credentials.credential().name;
            self.shared
                .record_violation(format!("{name} cannot mount or unmount: {error}"));
        }
        self.shared.lock().hosts.finished_hosts += 1;
    }

    async fn work(&self, number: usize, seed: u64) -> Result<(), Error> {
        let mut name = self.credentials.credential().name;
        let mount = if number == write_behind_mount(self.number) {
            name.push_str(" behind");
            Mount::connect_write_behind(&self.credentials, &name).await?
        } else {
            Mount::connect(&self.credentials, &name).await?
        };
        let mut user = MountUser {
            host: self,
            number,
            name,
            mount,
            rng: Rng::new(seed, 400 + number as u64),
        };
        while !self.shared.stopped() {
            sleep(Duration::from_millis(user.rng.range(50, 900))).await;
            // `MountUser::call` has judged the error.
            _ = user.step().await;
            if user.mount.client.check_log().is_err() {
                user.sync().await;
            }
        }
        user.sync().await;
        user.mount.unmount().await
    }

    fn is_sick(&self) -> bool {
        self.rules.sick_host == Some(self.number)
    }

    /// Returns whether health names the mount with this description as one that has dropped
    /// changes.
    async fn is_drop_reported(&self, description: &str) -> bool {
        let credentials = &self.admin_credentials;
        let leader = leader_client(&credentials.meta_addresses(), credentials);
        let mut attempts = 0;
        while attempts < HEALTH_ATTEMPTS {
            let status = leader.send_within(HEALTH_INTERVAL, &ClusterStatusRequest {});
            if let Ok(status) = status.await {
                let mut checks = health::evaluate(Some(&status), &[]).checks.into_iter();
                if checks.any(|check| {
                    check.code == CheckCode::WriteBehindFailed
                        && check.message.contains(description)
                }) {
                    return true;
                }
                attempts += 1;
            } else {
                attempts = 0;
            }
            sleep(HEALTH_INTERVAL).await;
        }
        false
    }
}

/// The only process that uses a mount.
struct MountUser<'a> {
    host: &'a Host,
    /// Index of its home.
    number: usize,
    name: String,
    mount: Mount,
    rng: Rng,
}

impl MountUser<'_> {
    async fn step(&mut self) -> Result<(), Error> {
        let rules = self.host.rules;
        let homes = self.host.shared.lock().hosts.homes.clone();
        let home = homes[self.number];
        // A directory that others use all the time is not leased exclusively, and nothing is logged
        // in it. So visits are rare, except when they are most likely to do harm.
        let has_fault = self.host.shared.lock().hosts.has_fault;
        let stalled = rules.sick_host.map(write_behind_mount);
        if let Some(stalled) = stalled.filter(|_| has_fault && !self.host.is_sick())
            && self.rng.once_in(3)
        {
            return match rules.conflicts {
                NameConflicts::Provoked => self.contest_newest_file(stalled).await,
                NameConflicts::Avoided => self.visit(stalled, homes[stalled]).await,
            };
        }
        match self.rng.below(40) {
            0 | 1 => {
                let other = self.rng.below(homes.len() as u64) as usize;
                self.visit(other, homes[other]).await
            }
            2 => self.read_file().await,
            3..=6 => self.move_dir(BOX_NAME, [home.dir, home.attic]).await,
            7..=14 => self.unlink_file().await,
            15..=19 => self.write_file(home.moving_box).await,
            _ => self.write_file(home.dir).await,
        }
    }

    /// Uses the home of the mount `owner`.
    async fn visit(&mut self, owner: usize, home: Home) -> Result<(), Error> {
        let mounts = self.host.shared.lock().hosts.homes.len();
        // A home has only one mover, because two could rename the same name.
        if (owner + 2) % mounts == self.number && self.rng.once_in(2) {
            let parents = self.host.shared.lock().hosts.parents.clone();
            let name = home_name(owner);
            return self
                .move_dir(name.as_bytes(), [parents[0], parents[1]])
                .await;
        }
        if self.rng.once_in(3) {
            let listing = self.mount.list(home.dir);
            return self.call(SystemCall::List, listing).await.map(drop);
        }
        self.write_file(home.dir).await
    }

    async fn write_file(&mut self, dir: InodeId) -> Result<(), Error> {
        let shared = &self.host.shared;
        let id = shared.next_value();
        let length = match self.rng.below(10) {
            // A second or two on a slow link.
            0 => self.rng.range(100_000, 250_000),
            _ => self.rng.range(100, 30_000),
        } as usize;
        // The log gets the creation at `open`, and may have sent it by the end of a pause. The
        // close then waits for a commit, and leaves no closed file in the log.
        let pause = match self.host.rules.limit {
            Some(_) => Duration::from_millis(self.rng.below(200)),
            None => Duration::ZERO,
        };
        let name = file_name(id);
        // As the kernel does. A file is logged only if the mount has cached that its name is free.
        let lookup = succeeds_unless(libc::ENOENT, self.mount.fs.lookup(dir, &name, CALLER));
        self.call(SystemCall::Lookup, lookup).await?;
        let create = self.mount.create(dir, &name);
        let (ino, handle) = self.call(SystemCall::Create, create).await?;
        let bytes = pattern(id, length);
        let write = self.mount.write_at(handle, 0, &bytes);
        if let Err(error) = self.call(SystemCall::Write, write).await {
            // Repeating the error of the write would be no violation.
            _ = self.mount.close(handle).await;
            return Err(error);
        }
        // Other mounts use up the remaining space in the meantime.
        sleep(pause).await;
        let called = now();
        self.call(SystemCall::Close, self.mount.close(handle))
            .await?;
        let file = HostFile {
            mount: self.number,
            dir,
            ino,
            length,
            state: FileState::Closed,
        };
        let is_logged = now() == called;
        trace(&format!(
            "file {id} is closed: {file:?}, logged: {is_logged}"
        ));
        let history = &mut shared.lock().hosts;
        history.files.insert(id, file);
        history.logged_files += u64::from(is_logged && self.host.is_sick());
        Ok(())
    }

    /// Reads a file of a default mount. One that is still in a log may rightly be invisible.
    async fn read_file(&mut self) -> Result<(), Error> {
        let is_readable = |id, file: &HostFile| is_permanent(id) && file.mount.is_multiple_of(2);
        let files = self.host.shared.lock().hosts.closed(is_readable);
        if files.is_empty() {
            return Ok(());
        }
        let (id, file) = *self.rng.pick(&files);
        let check = check_content(&self.mount, id, file, &self.host.shared);
        self.call(SystemCall::Read, check).await
    }

    async fn unlink_file(&mut self) -> Result<(), Error> {
        let is_removable = |id, file: &HostFile| !is_permanent(id) && file.mount == self.number;
        let files = self.host.shared.lock().hosts.closed(is_removable);
        if files.is_empty() {
            return Ok(());
        }
        let (id, file) = *self.rng.pick(&files);
        self.host
            .shared
            .lock()
            .hosts
            .set_state(id, FileState::Unknown);
        let name = file_name(id);
        let unlink = self.mount.fs.unlink(file.dir, &name, CALLER);
        let unlinked = self.call(SystemCall::Unlink, unlink).await;
        // Not even a fault of this host explains that, and the audit no longer expects the file.
        if unlinked
            .as_ref()
            .is_err_and(|error| error.errno() == libc::ENOENT)
            && self.mount.client.check_log().is_ok()
        {
            self.record_violation(&format!("misses the closed file {id}"));
        }
        unlinked
    }

    /// Moves the directory `name` from one of `parents` to the other.
    async fn move_dir(&self, name: &[u8], mut parents: [InodeId; 2]) -> Result<(), Error> {
        let fs = &self.mount.fs;
        let lookup = succeeds_unless(libc::ENOENT, fs.lookup(parents[0], name, CALLER));
        if !self.call(SystemCall::Lookup, lookup).await? {
            parents.reverse();
        }
        let [from, to] = parents.map(|parent| (parent, name));
        let rename = fs.rename(from, to, RenameFlags::default(), CALLER);
        self.call(SystemCall::Rename, rename).await
    }

    /// Creates the name of the file that the mount `owner` has closed last. That succeeds only if
    /// the file is stuck in a log.
    async fn contest_newest_file(&self, owner: usize) -> Result<(), Error> {
        let shared = &self.host.shared;
        let newest = shared
            .lock()
            .hosts
            .closed(|_, file| file.mount == owner)
            .pop();
        let Some((id, file)) = newest else {
            return Ok(());
        };
        shared.lock().hosts.set_state(id, FileState::Contested);
        let name = file_name(id);
        let create = self.mount.fs.mknod(file.dir, &name, EMPTY_FILE);
        let create = succeeds_unless(libc::EEXIST, create);
        let created = self.call(SystemCall::Create, create).await;
        let history = &mut shared.lock().hosts;
        if !matches!(created, Ok(true)) && history.files[&id].state == FileState::Contested {
            history.set_state(id, FileState::Closed);
        }
        created.map(drop)
    }

    /// Waits until the log is empty. If it was dropped, checks the cause and the cluster's health,
    /// and then lets the mount accept changes again.
    async fn sync(&self) {
        let client = &self.mount.client;
        let drain = || async { Ok(client.drain_log().await?) };
        while self.call(SystemCall::Sync, drain()).await.is_err() {}
        let Err(error) = client.check_log() else {
            return;
        };
        trace(&format!("{} has dropped its log", self.name));
        let has_conflict = self
            .host
            .shared
            .lock()
            .hosts
            .drop_from_conflict(self.number);
        if !has_conflict {
            self.record_violation(&format!("has dropped its log without a conflict: {error}"));
        }
        if !self.host.is_drop_reported(&self.name).await {
            self.record_violation("has dropped its log, which health does not show");
        }
        // This returns the same error.
        _ = self.mount.fs.fsyncdir(InodeId::ROOT).await;
    }

    /// Awaits a system call, and checks its duration and its error.
    async fn call<T>(
        &self,
        call: SystemCall,
        result: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let Host { rules, shared, .. } = self.host;
        let called = now();
        let result = result.await;
        let waited_ms = (now() - called) / MS;
        let errno = result.as_ref().err().map(Error::errno);
        trace(&format!(
            "{}: {call:?} in {waited_ms} ms, {errno:?}",
            self.name
        ));
        shared.lock().hosts.calls += 1;

        // Near the limit, such a call waits until other mounts have returned their grants.
        let needs_space =
            rules.limit.is_some() && matches!(call, SystemCall::Create | SystemCall::Write);
        let is_bystander = rules.sick_host.is_some() && !self.host.is_sick();
        if is_bystander && !needs_space && waited_ms > WAIT_MAX / MS {
            self.record_violation(&format!(
                "has waited {waited_ms} ms for a sick host in {call:?}"
            ));
        }
        match (&result, errno) {
            (Err(_), Some(libc::ENOSPC | libc::EDQUOT)) if needs_space => {
                shared.lock().hosts.refusals += 1;
            }
            (Err(error), Some(libc::ENOSPC | libc::EDQUOT)) => {
                self.record_violation(&format!("lacks space in {call:?}: {error}"));
            }
            (Err(error), _) if !self.host.is_sick() => {
                self.record_violation(&format!("is healthy, but fails in {call:?}: {error}"));
            }
            (Err(error), _) => shared.record_failure(&format!("{call:?}"), error),
            (Ok(_), _) => {}
        }
        result
    }

    fn record_violation(&self, text: &str) {
        let line = format!("at {}, {} {text}", now(), self.name);
        self.host.shared.record_violation(line);
    }
}

/// Returns false instead of the error `errno`.
async fn succeeds_unless<T>(
    errno: i32,
    result: impl Future<Output = Result<T, Error>>,
) -> Result<bool, Error> {
    match result.await {
        Ok(_) => Ok(true),
        Err(error) if error.errno() == errno => Ok(false),
        Err(error) => Err(error),
    }
}

async fn check_content(
    mount: &Mount,
    id: u64,
    file: HostFile,
    shared: &WorkloadState,
) -> Result<(), Error> {
    if mount.read_file(file.ino).await?.bytes != pattern(id, file.length) {
        shared.record_violation(format!("the closed file {id} is corrupt: {file:?}"));
    }
    shared.lock().reads += 1;
    Ok(())
}

/// Checks through a new mount that every closed file can be reached by its path, and is complete.
pub(crate) async fn audit(credentials: &Credentials, shared: &WorkloadState) -> Result<(), Error> {
    let mount = Mount::connect(credentials, "auditor").await?;
    let mut found = BTreeMap::new();
    let mut unlisted = vec![InodeId::ROOT];
    while let Some(dir) = unlisted.pop() {
        for (name, ino) in mount.list(dir).await? {
            if mount.fs.getattr(ino).await?.attr.kind == FileKind::Directory {
                unlisted.push(ino);
            }
            found.insert((dir, name), ino);
        }
    }
    let files = shared.lock().hosts.files.clone();
    for (id, file) in files {
        // A file that is still contested was lost without a failure of its log.
        if file.state == FileState::Unknown {
            continue;
        }
        if found.get(&(file.dir, file_name(id))) == Some(&file.ino) {
            check_content(&mount, id, file, shared).await?;
        } else {
            shared.record_violation(format!("the closed file {id} is missing: {file:?}"));
        }
    }
    mount.unmount().await
}
