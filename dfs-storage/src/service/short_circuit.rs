//! `OpenChunk`: passes a read-only descriptor of a chunk file to a client on the same host, like a
//! short-circuit read in HDFS.
//!
//! The RPC checks that the client may read the chunk, opens the file, and returns a random
//! *ticket*. The client sends the ticket to the node's [Unix socket](dfs_rpc::short_circuit), once,
//! and receives the descriptor there. Segment files, in which small chunks are packed, are never
//! passed, because they also contain other files' data.

use std::{
    collections::{HashMap, VecDeque},
    fs::File,
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{
    status::RpcError,
    v1::{OpenChunkRequest, OpenChunkResponse},
};
use dfs_rpc::short_circuit::{self, OneTimeSecret};
use dfs_types::{CredentialId, ErrorCode};
use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt as _,
    net::{UnixListener, UnixStream},
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

use super::{access::Requester, validate};
use crate::node::StorageNode;

/// Time that a client has to redeem a ticket. An unused ticket is removed within twice this time.
const TICKET_LIFETIME: Duration = Duration::from_secs(2);
/// Maximum number of unredeemed tickets. Each holds a descriptor.
const TICKETS_MAX: usize = 128;
/// Maximum number of unredeemed tickets of one credential.
const TICKETS_PER_CREDENTIAL: usize = 32;
/// Maximum number of connections. A new one evicts the oldest, so that idle connections cannot lock
/// out clients.
const CONNECTIONS_MAX: usize = 64;
/// Delay after a failed accept, which usually means that the process has no free descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The node's Unix socket and the tickets that can be redeemed on it.
#[derive(Debug)]
pub(crate) struct DescriptorServer {
    /// Random, so that no other process can bind it first.
    socket_name: String,
    tickets: Mutex<HashMap<OneTimeSecret, PendingDescriptor>>,
}

/// An open chunk file whose ticket has not been redeemed.
#[derive(Debug)]
struct PendingDescriptor {
    file: File,
    confirmation: OneTimeSecret,
    credential: CredentialId,
    issued_at: Instant,
}

impl DescriptorServer {
    /// Listens on a new socket until `node` stops.
    pub(crate) fn start(node: &StorageNode) -> io::Result<Arc<Self>> {
        let socket_name = format!("dfs-storage-{:032x}", rand::random::<u128>());
        let listener = short_circuit::listen(&socket_name)?;
        let server = Arc::new(Self {
            socket_name,
            tickets: Mutex::default(),
        });
        node.tasks().spawn_job(
            tracing::error_span!("short_circuit"),
            server.clone().serve(listener),
        );
        Ok(server)
    }

    /// Handles `OpenChunk`.
    pub(super) async fn open_chunk(
        &self,
        node: &Arc<StorageNode>,
        requester: &Requester,
        request: OpenChunkRequest,
    ) -> Result<OpenChunkResponse, RpcError> {
        let Requester::User(caller) = requester else {
            let message = "cannot pass a descriptor to a storage node";
            return Err(RpcError::new(ErrorCode::PermissionDenied, message));
        };
        let _slot = requester.admit(node)?;
        validate::destination(node, &request.cluster_id, request.node_id)?;
        let id = validate::chunk_id(&request.chunk_id)?;
        requester.check_read(node, "OpenChunk", id, &request.capability)?;
        let (file, info) = node
            .with_volumes(move |volumes| volumes.export_file(id))
            .await
            .inspect_err(|error| node.on_read_error(id, error))?
            .ok_or_else(|| {
                let message = format!(
                    "cannot pass chunk {id}: it is in a segment or on a hard disk; use GetChunk"
                );
                RpcError::new(ErrorCode::InvalidArgument, message)
            })?;
        let confirmation: OneTimeSecret = rand::random();
        let ticket = self.issue_ticket(PendingDescriptor {
            file,
            confirmation,
            credential: caller.credential().id,
            issued_at: Instant::now(),
        })?;
        Ok(OpenChunkResponse {
            length: info.length,
            sha256: Bytes::copy_from_slice(&info.sha256),
            block_crc32c: info.block_crcs,
            socket_name: self.socket_name.clone(),
            ticket: Bytes::copy_from_slice(&ticket),
            confirmation: Bytes::copy_from_slice(&confirmation),
        })
    }

    fn issue_ticket(&self, pending: PendingDescriptor) -> Result<OneTimeSecret, RpcError> {
        let mut tickets = self.tickets.lock();
        let own_tickets = tickets
            .values()
            .filter(|other| other.credential == pending.credential);
        if tickets.len() >= TICKETS_MAX || own_tickets.count() >= TICKETS_PER_CREDENTIAL {
            let message = "cannot pass a descriptor: too many tickets are unredeemed; use GetChunk";
            return Err(RpcError::new(ErrorCode::Overloaded, message));
        }
        let ticket = rand::random();
        tickets.insert(ticket, pending);
        Ok(ticket)
    }

    async fn serve(self: Arc<Self>, listener: UnixListener) {
        let mut connections: VecDeque<AbortOnDropHandle<()>> = VecDeque::new();
        let mut expiry = interval(TICKET_LIFETIME);
        expiry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                _ = expiry.tick() => {
                    self.remove_expired_tickets();
                    continue;
                }
            };
            match accepted {
                Ok((stream, _)) => {
                    connections.retain(|task| !task.is_finished());
                    if connections.len() >= CONNECTIONS_MAX {
                        connections.pop_front();
                    }
                    let task = tokio::spawn(self.clone().serve_connection(stream));
                    connections.push_back(AbortOnDropHandle::new(task));
                    // Let the aborted task of an evicted connection run, because only then does it
                    // close its socket.
                    tokio::task::yield_now().await;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a short-circuit connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn remove_expired_tickets(&self) {
        let mut tickets = self.tickets.lock();
        tickets.retain(|_, pending| pending.issued_at.elapsed() < TICKET_LIFETIME);
    }

    async fn serve_connection(self: Arc<Self>, stream: UnixStream) {
        let passed = timeout(TICKET_LIFETIME, self.pass_descriptor(stream)).await;
        if let Err(error) = passed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::debug!(%error, "cannot pass a descriptor");
        }
    }

    async fn pass_descriptor(&self, mut stream: UnixStream) -> io::Result<()> {
        let mut ticket = OneTimeSecret::default();
        stream.read_exact(&mut ticket).await?;
        let pending = self.tickets.lock().remove(&ticket);
        let pending = pending.ok_or_else(|| io::Error::other("unknown or expired ticket"))?;
        short_circuit::send_file(&stream, &pending.confirmation, &pending.file).await
    }
}
