//! Starts the FUSE server on a new mount, or on one taken over from a previous server.

use std::{
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::Arc,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use dfs_client::Client;
use dfs_common::{
    InodeId,
    record_file::{RecordGuard, RecordFile},
};
use tokio::{sync::oneshot, task::spawn_blocking};

use super::{
    channel::{Channel, FORMAT, Facts as Mounted, Handover, Word},
    detach, device, device_of, find_root, open_socket, request, sessions, set_read_ahead,
};
use crate::{
    config::{Args, Killed},
    fs::{
        self, Fs,
        handover::{HandoverLog, HandoverRecord},
        locks::{Owner, left_name_locks},
    },
    fuse::{Adapter, Counters, Gate, Kernel, keep_lease},
    status::{Facts, Socket},
};

/// Number of threads that read requests. With two, a reader and a writer do not wait for each
/// other's memory copies; more gained nothing.
const REQUEST_THREADS: usize = 2;
/// Handle numbers reserved for each server process; more than it can ever use.
const HANDLES_PER_PROCESS: u64 = 1 << 40;

/// Receives the result of all sessions when the mount ends.
type Ended = oneshot::Receiver<std::io::Result<()>>;

/// Everything needed to start serving a mount.
pub(super) struct Served<'a> {
    pub(super) args: &'a Args,
    pub(super) mountpoint: &'a Path,
    pub(super) dfs: &'a Client,
    pub(super) counters: Arc<Counters>,
    pub(super) supervisor: Option<&'a Arc<Channel>>,
}

/// A mount that is being served.
pub(super) struct Serving {
    pub(super) ended: Ended,
    /// Device number of the mount.
    pub(super) device: u64,
    /// The gate that all requests pass.
    pub(super) gate: Arc<Gate>,
    pub(super) fs: Arc<Fs<Client>>,
    _socket: Option<Socket>,
}

/// The `/dev/fuse` descriptors, each with its fuser session.
struct Connected {
    devices: Vec<OwnedFd>,
    sessions: Vec<fuser::Session<Adapter>>,
    answer: Vec<u8>,
}

impl Served<'_> {
    /// Creates a new mount and starts serving it.
    ///
    /// # Errors
    /// The directory does not exist in the cluster, the cluster is unreachable, or mounting fails.
    pub(super) async fn attach(&self, ledger: Option<Arc<RecordFile>>) -> anyhow::Result<Serving> {
        let root = find_root(self.dfs, &self.args.subtree).await?;
        let fs = self.file_system(root, ledger.clone());
        fs.prepare_df().await;
        let adapter = self.adapter(&fs);
        let mut facts = self.facts(&fs, &adapter, 0);
        let gate = adapter.gate();
        let request = request(self.args, self.mountpoint);
        let (connected, init) = spawn_blocking(move || -> anyhow::Result<_> {
            let first = device::attach(&request)?;
            let init =
                sessions::read_init(&first).context("cannot read FUSE_INIT")?;
            let mut devices = vec![first];
            while devices.len() < REQUEST_THREADS {
                devices.push(
                    sessions::another(&devices[0]).context("cannot clone the FUSE device")?,
                );
            }
            let connected = connect(&adapter, devices, &init)?;
            sessions::answer(&connected.devices[0], &connected.answer)?;
            Ok((connected, init))
        })
        .await
        .context("the mount thread panicked")??;
        let Connected {
            devices,
            sessions,
            answer,
        } = connected;
        let ended = self.serve(&fs, &devices, sessions)?;
        let outcome = device_of(self.mountpoint);
        if outcome.is_err() {
            detach(self.mountpoint, None, true).await?;
        }
        let device = outcome?;
        fs.set_device(libc::major(device), libc::minor(device));
        set_read_ahead(device);
        if let (Some(supervisor), Some(ledger)) = (self.supervisor, ledger) {
            if sessions::can_resend(&init) {
                let mounted = Mounted {
                    format: FORMAT,
                    init,
                    answer,
                    root: root.0,
                    device,
                    lives: 1,
                    is_orderly: false,
                    refusal: None,
                };
                let descriptors: Vec<_> = devices
                    .iter()
                    .map(|device| device.as_fd())
                    .chain([ledger.descriptor()])
                    .collect();
                supervisor
                    .send(&Word::Mounted(mounted), &descriptors)
                    .context("the supervisor has exited")?;
            } else {
                tracing::info!(
                    "mount takeover is disabled: it requires Linux 6.9"
                );
                facts.supervisor = None;
            }
        }
        Ok(Serving {
            ended,
            device,
            gate,
            fs,
            _socket: open_socket(self.args, device, &devices[0], facts),
        })
    }

    /// Takes over the mount of a previous server, with its handles and locks.
    ///
    /// # Errors
    /// The mount was created by an incompatible version of `mount.dfs`.
    pub(super) async fn take_over(
        &self,
        left: Handover,
        ledger: Option<Arc<RecordFile>>,
        records: Vec<(HandoverRecord, RecordGuard)>,
        locks: &[Owner],
    ) -> anyhow::Result<Serving> {
        let Handover {
            facts: mounted,
            devices,
            ..
        } = left;
        ensure!(
            mounted.format == FORMAT,
            "this version of mount.dfs cannot take over a mount with takeover format {}: \
             unmount, and mount again",
            mounted.format
        );
        let fs = self.file_system(InodeId(mounted.root), ledger.clone());
        let mut adapter = self.adapter(&fs);
        if mounted.is_orderly {
            adapter.repeat_everything();
        }
        let mut facts = self.facts(&fs, &adapter, mounted.lives);
        facts.refusal.clone_from(&mounted.refusal);
        let connected = connect(&adapter, devices, &mounted.init)?;
        sessions::check_answer(&mounted.answer, &connected.answer)?;
        // Must precede the first read, or the kernel would send that request twice.
        sessions::resend(&connected.devices[0]).context("cannot make the kernel resend pending requests")?;
        // Nothing can fail from here on, so this server now owns the checkpoint.
        if let Some(ledger) = &ledger {
            ledger.take_over();
        }
        fs.set_device(libc::major(mounted.device), libc::minor(mounted.device));
        fs.inherit(
            records,
            mounted.lives * HANDLES_PER_PROCESS,
            mounted.is_orderly,
        );
        self.dfs.resume_unlocks();
        for (name_lock, request) in left_name_locks(locks) {
            // Do not wait: applications are blocked, and the cluster may be unreachable.
            self.dfs.unlock_in_background(name_lock, request).await;
        }
        if let Some(supervisor) = self.supervisor {
            supervisor
                .send(&Word::Serving, &[])
                .context("the supervisor has exited")?;
        }
        let ended = self.serve(&fs, &connected.devices, connected.sessions)?;
        let inherited = Arc::clone(&fs);
        spawn_blocking(move || inherited.take_over_kernel())
            .await
            .context("the cache invalidation thread panicked")?;
        tracing::info!(mountpoint = %self.mountpoint.display(), lives = mounted.lives + 1, "took over the mount");
        let device = mounted.device;
        let gate = adapter.gate();
        let socket = open_socket(self.args, device, &connected.devices[0], facts);
        Ok(Serving {
            ended,
            device,
            gate,
            fs,
            _socket: socket,
        })
    }

    fn file_system(&self, root: InodeId, ledger: Option<Arc<RecordFile>>) -> Arc<Fs<Client>> {
        let options = fs::Options {
            root,
            write_once: self.args.write_once,
            cache_ttl: self.args.cache.0,
            keeps_killed: self.args.killed == Killed::Keep,
        };
        Arc::new(Fs::new(self.dfs.clone(), options, HandoverLog::new(ledger)))
    }

    fn adapter(&self, fs: &Arc<Fs<Client>>) -> Adapter {
        let runtime = tokio::runtime::Handle::current();
        let mut adapter = Adapter::new(
            Arc::clone(fs),
            self.dfs.clone(),
            runtime,
            Arc::clone(&self.counters),
        );
        adapter.set_local_locks(self.args.local_locks);
        adapter
    }

    fn facts(&self, fs: &Arc<Fs<Client>>, adapter: &Adapter, predecessors: u64) -> Facts {
        Facts {
            dfs: self.dfs.clone(),
            fs: Arc::clone(fs),
            flights: adapter.flights(),
            counters: Arc::clone(&self.counters),
            since: Instant::now(),
            gate: adapter.gate(),
            supervisor: self.supervisor.cloned(),
            predecessors,
            refusal: None,
            log_error: self.args.log_error.clone(),
            is_leaving: Arc::default(),
        }
    }

    /// Starts the request threads and background tasks.
    fn serve(
        &self,
        fs: &Arc<Fs<Client>>,
        devices: &[OwnedFd],
        sessions: Vec<fuser::Session<Adapter>>,
    ) -> anyhow::Result<Ended> {
        let for_notes = devices[0]
            .try_clone()
            .context("cannot duplicate the FUSE device descriptor")?;
        let root = fs.inode(InodeId::ROOT.0);
        let mountpoint = self.mountpoint.to_owned();
        fs.coherence().connect(Box::new(Kernel::new(
            root,
            sessions[0].notifier(),
            for_notes,
            mountpoint,
        )));
        let (tell, ended) = oneshot::channel();
        std::thread::Builder::new()
            .name("fuse".into())
            .spawn(move || tell.send(run_all(sessions)))
            .context("cannot start the request threads")?;
        if fs.coherence().can_lease() {
            tokio::spawn(keep_lease(Arc::downgrade(fs), self.dfs.clone()));
        }
        if !self.args.commit.0.is_zero() {
            tokio::spawn(fs::save_regularly(Arc::downgrade(fs), self.args.commit.0));
        }
        Ok(ended)
    }
}

fn connect(adapter: &Adapter, devices: Vec<OwnedFd>, init: &[u8]) -> anyhow::Result<Connected> {
    let mut sessions = Vec::new();
    let mut answer = Vec::new();
    for device in &devices {
        let device = device
            .try_clone()
            .context("cannot duplicate the FUSE device descriptor")?;
        let (session, said) = sessions::begin(adapter.clone(), device, init)?;
        sessions.push(session);
        answer = said;
    }
    Ok(Connected {
        devices,
        sessions,
        answer,
    })
}

/// Runs all sessions until the mount ends; returns the first error, if any.
fn run_all(sessions: Vec<fuser::Session<Adapter>>) -> std::io::Result<()> {
    std::thread::scope(|scope| {
        let all: Vec<_> = sessions
            .into_iter()
            .map(|session| scope.spawn(|| session.run()))
            .collect();
        let ended = all.into_iter().map(|one| {
            one.join()
                .unwrap_or_else(|_| Err(std::io::Error::other("a request thread panicked")))
        });
        ended.collect::<Vec<_>>().into_iter().collect()
    })
}
