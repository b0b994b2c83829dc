//! Backups: the state at one moment, streamed while the cluster continues to work.

use std::{
    io::{self, Write},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use dfs_daemon::{backup, clock::unix_now_ns};
use dfs_proto::{status::RpcError, v1};
use tokio::{runtime::Handle, sync::mpsc};
use tokio_stream::{Stream, wrappers::ReceiverStream};
use tonic::Status;

use super::Service;
use crate::fsm::{Command, Fact, State};

/// Size of one message, in bytes.
const PART_BYTES: usize = 1 << 20;
/// Most messages that wait for the client.
const QUEUE_PARTS: usize = 4;
/// A client that reads nothing for this long is given up, because a clone of the state costs more and more memory as
/// the state changes.
const STALL_MAX: Duration = Duration::from_secs(30);

type Part = Result<v1::BackupPart, Status>;

impl Service {
    pub(super) async fn handle_backup(
        &self,
        _: v1::BackupRequest,
    ) -> Result<impl Stream<Item = Part> + Send + use<>, RpcError> {
        let (state, last_index, last_term) = self.freeze_noted().await?;
        let head = self.head(&state, last_index, last_term);
        let (parts, stream) = mpsc::channel::<Part>(QUEUE_PARTS);
        let runtime = Handle::current();
        let control = self.control.clone();
        tokio::task::spawn_blocking(move || {
            let mut sink = Parts {
                parts: parts.clone(),
                buffer: BytesMut::new(),
                runtime: runtime.clone(),
                sent: 0,
            };
            let written = backup::write(&mut sink, &head, |out| state.write_snapshot(out));
            match written {
                Ok(()) => {
                    tracing::info!(
                        last_index,
                        inodes = head.inodes,
                        bytes = sink.sent,
                        "a backup was taken"
                    );
                    control.record_event(Fact::BackupMade {
                        index: last_index,
                        bytes: sink.sent,
                    });
                }
                Err(error) => {
                    tracing::info!(%error, "a backup was not finished");
                    // For the client, a stream that ends without a trailer is not a backup anyway.
                    drop(runtime.block_on(tokio::time::timeout(
                        STALL_MAX,
                        parts.send(Err(Status::aborted(error.to_string()))),
                    )));
                }
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    /// The state with index and term of its last entry. It contains everything that was acknowledged before the call.
    /// The content of its files goes into the trash when it is replaced.
    async fn freeze_noted(&self) -> Result<(State, u64, u64), RpcError> {
        loop {
            self.control.apply(Command::NoteBackup).await?;
            let frozen = self.raft.clone_state();
            // The command covers what was published up to the second of its own time. If later ones were applied before the
            // state was frozen, it may contain newer content.
            if frozen.0.is_covered_by_backup(self.raft.applied_ns()) {
                return Ok(frozen);
            }
        }
    }

    fn head(&self, state: &State, last_index: u64, last_term: u64) -> backup::BackupHeader {
        let counters = state.counters();
        let settings = state.settings();
        backup::BackupHeader {
            cluster_id: state
                .cluster_id()
                .map(|id| id.to_string())
                .unwrap_or_default(),
            epoch: self.raft.epoch(),
            created_ns: unix_now_ns(),
            created_by: self.raft.status().me.name,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            last_index,
            last_term,
            chunk_size: settings.chunk_size,
            replication: settings.replication,
            write_quorum: settings.write_quorum,
            inodes: counters.inodes,
            chunks: counters.chunks,
            nodes: state.nodes().filter(|node| node.is_member()).count() as u64,
            pending: counters.pending,
        }
    }
}

/// Splits what is written into messages.
struct Parts {
    parts: mpsc::Sender<Part>,
    buffer: BytesMut,
    runtime: Handle,
    sent: u64,
}

impl Parts {
    fn send(&mut self) -> io::Result<()> {
        let data: Bytes = self.buffer.split().freeze();
        self.sent += data.len() as u64;
        if data.is_empty() {
            return Ok(());
        }
        let sent = self.parts.send(Ok(v1::BackupPart { data }));
        match self.runtime.block_on(tokio::time::timeout(STALL_MAX, sent)) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::other("the client has gone")),
            Err(_) => Err(io::Error::other(format!(
                "the client took nothing for {STALL_MAX:?}"
            ))),
        }
    }
}

impl Write for Parts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = PART_BYTES - self.buffer.len();
        let taken = &bytes[..bytes.len().min(room)];
        self.buffer.extend_from_slice(taken);
        if self.buffer.len() == PART_BYTES {
            self.send()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send()
    }
}
