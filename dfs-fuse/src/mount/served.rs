//! The mount that this process serves, whether it was made here or taken over.

use std::{
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::Arc,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use dfs_client::Dfs;
use dfs_common::{
    InodeId,
    ledger::{Entry, Ledger},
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

/// Threads that read requests. With two, a reader and a writer do not wait for each other's copies; more gained
/// nothing.
const REQUEST_THREADS: usize = 2;
/// Handle numbers reserved for each process: more than it can use in its lifetime.
const HANDLES_PER_PROCESS: u64 = 1 << 40;

/// Receives the result of all sessions when the mount ends.
type Ended = oneshot::Receiver<std::io::Result<()>>;

/// What is needed to serve a mount.
pub(super) struct Served<'a> {
    pub(super) args: &'a Args,
    pub(super) mountpoint: &'a Path,
    pub(super) dfs: &'a Dfs,
    pub(super) counters: Arc<Counters>,
    pub(super) supervisor: Option<&'a Arc<Channel>>,
}

/// A mount in service.
pub(super) struct Serving {
    pub(super) ended: Ended,
    /// Device number of the mount.
    pub(super) device: u64,
    /// The gate that its operations pass.
    pub(super) gate: Arc<Gate>,
    pub(super) fs: Arc<Fs<Dfs>>,
    _socket: Option<Socket>,
}

/// The descriptors of `/dev/fuse`, and a session of fuser on each of them.
struct Connected {
    devices: Vec<OwnedFd>,
    sessions: Vec<fuser::Session<Adapter>>,
    answer: Vec<u8>,
}

impl Served<'_> {
    /// Makes a new mount and serves it.
    ///
    /// # Errors
    /// The directory does not exist in the cluster, the cluster does not answer, or the mount cannot be made.
    pub(super) async fn attach(&self, ledger: Option<Arc<Ledger>>) -> anyhow::Result<Serving> {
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
                sessions::read_init(&first).context("the kernel says nothing about the mount")?;
            let mut devices = vec![first];
            while devices.len() < REQUEST_THREADS {
                devices.push(
                    sessions::another(&devices[0]).context("no second descriptor of the device")?,
                );
            }
            let connected = connect(&adapter, devices, &init)?;
            sessions::answer(&connected.devices[0], &connected.answer)?;
            Ok((connected, init))
        })
        .await
        .context("the mounting thread panicked")??;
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
                    .context("the supervisor is gone")?;
            } else {
                tracing::info!(
                    "before Linux 6.9, a mount cannot continue after its process has died"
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

    /// Takes over the mount of a previous process, with its handles and locks.
    ///
    /// # Errors
    /// The mount was made by an incompatible version of this program.
    pub(super) async fn take_over(
        &self,
        left: Handover,
        ledger: Option<Arc<Ledger>>,
        records: Vec<(HandoverRecord, Entry)>,
        locks: &[Owner],
    ) -> anyhow::Result<Serving> {
        let Handover {
            facts: mounted,
            devices,
            ..
        } = left;
        ensure!(
            mounted.format == FORMAT,
            "this version of mount.dfs cannot take over from the one that mounted (format {}): unmount, and mount again",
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
        // Called before any request is read, because the kernel would send that one twice.
        sessions::resend(&connected.devices[0]).context("the kernel does not ask again")?;
        // From here on nothing can fail, so the ledger now belongs to this process.
        if let Some(ledger) = &ledger {
            ledger.take_over();
        }
        fs.set_device(libc::major(mounted.device), libc::minor(mounted.device));
        fs.inherit(
            records,
            mounted.lives * HANDLES_PER_PROCESS,
            mounted.is_orderly,
        );
        self.dfs.finish_giving_up();
        for (name_lock, request) in left_name_locks(locks) {
            // Programs are waiting, and the cluster may be unreachable.
            self.dfs.give_up_lock_later(name_lock, request).await;
        }
        if let Some(supervisor) = self.supervisor {
            supervisor
                .send(&Word::Serving, &[])
                .context("the supervisor is gone")?;
        }
        let ended = self.serve(&fs, &connected.devices, connected.sessions)?;
        let inherited = Arc::clone(&fs);
        spawn_blocking(move || inherited.take_over_kernel())
            .await
            .context("the thread that tells the kernel panicked")?;
        tracing::info!(mountpoint = %self.mountpoint.display(), lives = mounted.lives + 1, "took the mount over");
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

    fn file_system(&self, root: InodeId, ledger: Option<Arc<Ledger>>) -> Arc<Fs<Dfs>> {
        let options = fs::Options {
            root,
            write_once: self.args.write_once,
            cache_ttl: self.args.cache.0,
            keeps_killed: self.args.killed == Killed::Keep,
        };
        Arc::new(Fs::new(self.dfs.clone(), options, HandoverLog::new(ledger)))
    }

    fn adapter(&self, fs: &Arc<Fs<Dfs>>) -> Adapter {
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

    fn facts(&self, fs: &Arc<Fs<Dfs>>, adapter: &Adapter, predecessors: u64) -> Facts {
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

    /// Starts to read requests.
    fn serve(
        &self,
        fs: &Arc<Fs<Dfs>>,
        devices: &[OwnedFd],
        sessions: Vec<fuser::Session<Adapter>>,
    ) -> anyhow::Result<Ended> {
        let for_notes = devices[0]
            .try_clone()
            .context("cannot keep a second descriptor of the device")?;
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
            .context("cannot keep a second descriptor of the device")?;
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
                .unwrap_or_else(|_| Err(std::io::Error::other("it panicked")))
        });
        ended.collect::<Vec<_>>().into_iter().collect()
    })
}
