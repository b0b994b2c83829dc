//! Online metadata backups: streams a point-in-time copy of the metadata state to the client.
//!
//! A backup contains no file data. It places a *hold* on the chunks that it refers to, which keeps
//! garbage collection from deleting them for a period that the client chooses.

use std::{
    io::{self, Write},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use dfs_fsm::{ClusterCounters, Command, EventKind, MetaState};
use dfs_os::clock::unix_now_ns;
use dfs_process::backup;
use dfs_proto::{status::RpcError, v1};
use dfs_raft::write_records;
use dfs_rpc::security::Caller;
use tokio::{runtime::Handle, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::service::{MetaService, ResponseStream, security::audit_trail};

/// Size of one message, in bytes.
const PART_BYTES: usize = 1 << 20;
/// Maximum number of messages buffered for the client.
const QUEUE_PARTS: usize = 4;
/// The backup is aborted if the client reads nothing for this long, because the metadata store
/// cannot reuse its disk pages while the backup's copy of the state refers to them.
const STALL_MAX: Duration = Duration::from_secs(30);

type Part = Result<v1::BackupPart, Status>;

pub(crate) async fn handle_backup(
    service: &MetaService,
    caller: &Caller,
    request: v1::BackupRequest,
) -> Result<ResponseStream<v1::BackupPart>, RpcError> {
    let (state, last_index, last_term) = freeze_for_backup(service, request.hold_s).await?;
    let backup_header = backup_header(service, &state, last_index, last_term);
    // Recorded before the transfer, because even a partial backup contains the cluster's keys.
    let action = format!("started a backup of log index {last_index}");
    audit_trail::record(service, caller, action).await;
    let (parts, stream) = mpsc::channel::<Part>(QUEUE_PARTS);
    let runtime = Handle::current();
    let controller = service.controller.clone();
    tokio::task::spawn_blocking(move || {
        let mut sink = PartWriter {
            parts: parts.clone(),
            buffer: BytesMut::new(),
            runtime: runtime.clone(),
            sent_bytes: 0,
        };
        let written = backup::write(&mut sink, &backup_header, |out| write_records(&state, out));
        match written {
            Ok(()) => {
                tracing::info!(
                    last_index,
                    inodes = backup_header.inodes,
                    bytes = sink.sent_bytes,
                    "backup complete"
                );
                controller.record_event(EventKind::BackupCreated {
                    index: last_index,
                    bytes: sink.sent_bytes,
                });
            }
            Err(error) => {
                tracing::info!(%error, "backup aborted");
                // Best effort: the client rejects a stream without a trailer anyway.
                drop(runtime.block_on(tokio::time::timeout(
                    STALL_MAX,
                    parts.send(Err(Status::aborted(error.to_string()))),
                )));
            }
        }
    });
    Ok(Box::pin(ReceiverStream::new(stream)))
}

/// Freezes the state and returns it with the index and term of its last entry. The state includes
/// every mutation acknowledged before the call, and its chunks are held for `hold_s` seconds.
async fn freeze_for_backup(
    service: &MetaService,
    hold_s: u32,
) -> Result<(MetaState, u64, u64), RpcError> {
    loop {
        let generation = service
            .raft
            .read_local(|state| state.chunks().backup_holds().generation());
        let begin = Command::BeginBackupHoldS(hold_s);
        service.controller.apply(begin).await?;
        let frozen = service.raft.clone_state();
        // A hold covers the chunks up to the chunk generation in which it began. If a new
        // generation has started since, the copy may have chunks that are not held, so try again.
        if frozen.0.chunks().backup_holds().generation() == generation {
            return Ok(frozen);
        }
    }
}

pub(crate) async fn handle_finish_backup(
    service: &MetaService,
    _caller: &Caller,
    request: v1::FinishBackupRequest,
) -> Result<v1::FinishBackupResponse, RpcError> {
    let hold_s = request.hold_s;
    let finish = Command::FinishBackupHoldS(hold_s);
    service.controller.apply(finish).await?;
    Ok(v1::FinishBackupResponse {})
}

pub(crate) async fn handle_release_backups(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReleaseBackupsRequest,
) -> Result<v1::ReleaseBackupsResponse, RpcError> {
    let counters = service.raft.read_linearizable(MetaState::counters).await?;
    if !request.dry_run {
        service
            .controller
            .leader()
            .await?
            .admission()
            .check_writable()?;
        let release = Command::ReleaseBackups(v1::LogEmpty {});
        service.controller.apply(release).await?;
        audit_trail::record(service, caller, "released the holds of all backups").await;
    }
    Ok(v1::ReleaseBackupsResponse {
        held: Some(held_space(counters)),
    })
}

/// Returns the space of the chunks that are kept only because a backup holds them.
pub(super) fn held_space(counters: ClusterCounters) -> v1::SpaceUsage {
    v1::SpaceUsage {
        files: 0,
        chunks: counters.backup_chunks,
        bytes: counters.backup_bytes,
        replicas: counters.backup_replicas,
        replica_bytes: counters.backup_replica_bytes,
    }
}

fn backup_header(
    service: &MetaService,
    state: &MetaState,
    last_index: u64,
    last_term: u64,
) -> backup::MetadataBackupHeader {
    let counters = state.counters();
    let settings = state.cluster().settings();
    backup::MetadataBackupHeader {
        cluster_id: state
            .cluster()
            .id()
            .map(|id| id.to_string())
            .unwrap_or_default(),
        epoch: service.raft.epoch(),
        created_ns: unix_now_ns(),
        created_by: service.raft.status().me.name,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        last_index,
        last_term,
        chunk_size: settings.chunk_size,
        replication: settings.replication,
        write_quorum: settings.write_quorum,
        inodes: counters.inodes,
        chunks: counters.chunks,
        nodes: state
            .cluster()
            .nodes()
            .iter()
            .filter(|node| node.is_member())
            .count() as u64,
        pending: service
            .controller
            .try_leader()
            .map_or(0, |leader| leader.sessions().files_being_written()),
    }
}

/// A writer that splits its input into `BackupPart` messages.
struct PartWriter {
    parts: mpsc::Sender<Part>,
    buffer: BytesMut,
    runtime: Handle,
    sent_bytes: u64,
}

impl PartWriter {
    fn send(&mut self) -> io::Result<()> {
        let data: Bytes = self.buffer.split().freeze();
        self.sent_bytes += data.len() as u64;
        if data.is_empty() {
            return Ok(());
        }
        let sent = self.parts.send(Ok(v1::BackupPart { data }));
        match self.runtime.block_on(tokio::time::timeout(STALL_MAX, sent)) {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(io::Error::other("the client disconnected")),
            Err(_) => Err(io::Error::other(format!(
                "the client stalled for {STALL_MAX:?}"
            ))),
        }
    }
}

impl Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free_bytes = PART_BYTES - self.buffer.len();
        let taken = &bytes[..bytes.len().min(free_bytes)];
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
