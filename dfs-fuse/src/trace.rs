//! The mount's side of `dfsctl mount trace`. [`dfs_mount_control::protocol::TRACE_REQUEST`]
//! describes the protocol.
//!
//! Requests put their events into a bounded queue. Each trace has its own thread, which resolves
//! paths and writes to the socket, so neither a slow reader nor the leader can delay a request.

mod event;
mod hub;
mod names;

use std::{
    collections::BTreeSet,
    io::{self, Write as _},
    os::unix::net::UnixStream as StdUnixStream,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use dfs_client::Client;
use dfs_mount_control::protocol::{TraceFilter, TraceMessage};
use dfs_types::{InodeId, name::NAME_REQUEST_INODES_MAX};
use dfs_vfs::FileSystem;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    runtime::{self, Handle},
    time::{sleep, timeout},
};

pub(crate) use self::{
    event::{TraceEvent, TracedPath},
    hub::TraceHub,
};
use self::{
    hub::{TRACES_MAX, TraceSubscription},
    names::NameTable,
};
use crate::operation::operation_names;

/// Maximum number of events that are processed together.
const BATCH_EVENTS: usize = 1024;
/// Pause after a batch that was not full, so that a busy mount does not wake the thread for each
/// request.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// Maximum length of the filter line, in bytes.
const FILTER_BYTES_MAX: u64 = 64 << 10;
/// Timeout for receiving the filter.
const FILTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for asking the leader for the names of inodes. It is short, because the trace must
/// continue during an outage.
const NAMES_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after a failed request for names during which no other is made.
const NAMES_BACKOFF: Duration = Duration::from_secs(5);

/// Starts a trace on a connection of the status socket, or refuses it. `runtime` is the runtime on
/// which the client `dfs` runs.
///
/// # Errors
/// The connection fails, or the thread cannot be started.
pub(crate) fn start(
    mut stream: StdUnixStream,
    hub: &Arc<TraceHub>,
    fs: Arc<FileSystem>,
    dfs: Client,
    runtime: Handle,
) -> io::Result<()> {
    let Some(subscription) = hub.subscribe() else {
        let error = format!("{TRACES_MAX} traces are already running");
        return stream.write_all(&encode(&[TraceMessage::Refused { error }])?);
    };
    let operations = operation_names().map(str::to_owned).collect();
    stream.write_all(&encode(&[TraceMessage::Ready { operations }])?)?;
    stream.set_nonblocking(true)?;
    let resolver = PathResolver {
        names: NameTable::new(fs.inode(InodeId::ROOT.0)),
        fs,
        dfs,
        runtime,
        next_request: Instant::now(),
    };
    let run = move || {
        let local = runtime::Builder::new_current_thread().enable_all().build();
        let served = local.and_then(|local| local.block_on(serve(stream, subscription, resolver)));
        if let Err(error) = served {
            tracing::debug!(%error, "lost the connection of a trace");
        }
    };
    thread::Builder::new()
        .name("trace".into())
        .spawn(run)
        .map(drop)
}

async fn serve(
    stream: StdUnixStream,
    mut subscription: TraceSubscription,
    mut resolver: PathResolver,
) -> io::Result<()> {
    let mut stream = BufReader::new(UnixStream::from_std(stream)?);
    let mut line = String::new();
    let mut limited = (&mut stream).take(FILTER_BYTES_MAX);
    timeout(FILTER_TIMEOUT, limited.read_line(&mut line)).await??;
    let filter: TraceFilter = serde_json::from_str(&line)?;

    let mut is_attached = true;
    loop {
        let batch = tokio::select! {
            biased;
            // The client sends nothing after the filter, so the read completes only when it closes
            // its side of the connection.
            _ = stream.read_u8(), if is_attached => {
                subscription.detach();
                is_attached = false;
                continue;
            }
            batch = subscription.receive(BATCH_EVENTS) => batch,
        };
        let mut messages = resolver.resolve(&batch, &filter).await;
        let operations = subscription.take_dropped();
        if operations > 0 {
            messages.push(TraceMessage::Dropped { operations });
        }
        stream.write_all(&encode(&messages)?).await?;
        match batch.len() {
            0 => return Ok(()),
            BATCH_EVENTS => {}
            _ => sleep(BATCH_DELAY).await,
        }
    }
}

fn encode(messages: &[TraceMessage]) -> io::Result<Vec<u8>> {
    let mut lines = Vec::new();
    for message in messages {
        serde_json::to_writer(&mut lines, message)?;
        lines.push(b'\n');
    }
    Ok(lines)
}

/// Maintains the [`NameTable`] of one trace.
struct PathResolver {
    names: NameTable,
    fs: Arc<FileSystem>,
    dfs: Client,
    runtime: Handle,
    /// The earliest time of the next request to the leader.
    next_request: Instant,
}

impl PathResolver {
    /// Returns the messages for the events that match `filter`. All events update the names.
    async fn resolve(
        &mut self,
        batch: &[Arc<TraceEvent>],
        filter: &TraceFilter,
    ) -> Vec<TraceMessage> {
        self.names.clear_if_full();
        self.fetch_names(needed_inodes(batch, filter)).await;
        let now = Instant::now();
        let mut messages = Vec::new();
        for event in batch {
            if event.matches(filter) {
                messages.push(TraceMessage::Operation(self.names.to_wire(event)));
            }
            self.names.apply(event, now);
        }
        messages
    }

    async fn fetch_names(&mut self, wanted: BTreeSet<InodeId>) {
        let now = Instant::now();
        let mut unchecked = self.names.take_unchecked(wanted, now);
        for ino in &mut unchecked {
            // The file is not committed yet, so the leader does not know its name. Take the name
            // from the mount, and ask the leader only about the directory.
            if let Some(dentry) = self.fs.uncommitted_name(*ino) {
                let dir = dentry.0;
                self.names.insert(*ino, dentry, now);
                *ino = dir;
            }
        }
        for inodes in unchecked.chunks(NAME_REQUEST_INODES_MAX) {
            if Instant::now() < self.next_request {
                return;
            }
            let dfs = self.dfs.clone();
            let inodes = inodes.to_vec();
            let mut request = self.runtime.spawn(async move { dfs.names(&inodes).await });
            let response = timeout(NAMES_TIMEOUT, &mut request).await;
            request.abort();
            match response {
                Ok(Ok(Ok(found))) => {
                    for entry in found {
                        self.names
                            .insert(entry.ino, (entry.parent, entry.name), now);
                    }
                }
                failure => {
                    tracing::debug!(?failure, "cannot get the names of traced inodes");
                    self.next_request = Instant::now() + NAMES_BACKOFF;
                }
            }
        }
    }
}

/// Returns the inodes whose paths are needed for the events of `batch` that match `filter`. If an
/// earlier event of the batch reveals the name of such an inode, as a lookup does, only the path of
/// its directory is needed.
fn needed_inodes(batch: &[Arc<TraceEvent>], filter: &TraceFilter) -> BTreeSet<InodeId> {
    let mut needed = BTreeSet::new();
    // In reverse, so that the event that names an inode is visited after those that need it.
    for event in batch.iter().rev() {
        let names_needed_inode =
            event.path.name.is_some() && event.entry.is_some_and(|ino| needed.remove(&ino));
        if names_needed_inode || event.matches(filter) {
            needed.insert(event.path.ino);
            needed.extend(event.target.as_ref().map(|target| target.ino));
        }
    }
    needed
}
