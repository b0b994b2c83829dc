//! The leader's side of pipelined replication: one bidirectional `AppendEntries` stream.
//!
//! Up to [`WINDOW`] requests are in flight. The stream fails if the oldest one is not acknowledged
//! in time; openraft then opens a new stream from the last acknowledged entry. An idle stream has
//! no timeout.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use dfs_proto::{
    status::RpcError,
    v1::{RaftRequest, RaftResponse},
};
use dfs_types::ErrorCode;
use futures::{Stream, StreamExt as _, stream::BoxStream};
use openraft::raft::{AppendEntriesRequest, AppendResult, StreamAppendResult};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::peer::{Peer, decode, encode, no_response};
use crate::raft_types::TypeConfig;

/// Maximum number of unacknowledged requests.
const WINDOW: usize = 16;
/// The throughput of the slowest supported link. Each request's timeout is extended by its
/// transmission time at this rate.
const BYTES_PER_MILLISECOND_MIN: u64 = 2 << 10;

type Request = AppendEntriesRequest<TypeConfig>;
type Response = Result<AppendResult<TypeConfig>, RpcError>;

/// An open replication stream to one peer.
pub(crate) struct AppendStream {
    peer: Arc<Peer>,
    /// Requests from openraft; `None` after the last one.
    input: Option<BoxStream<'static, Request>>,
    requests: mpsc::Sender<RaftRequest>,
    responses: Streaming<RaftResponse>,
    base_timeout: Duration,
    /// The timeout of each unacknowledged request, oldest first.
    in_flight: VecDeque<Duration>,
    /// When the oldest unacknowledged request became the oldest.
    waiting_since: Instant,
}

impl AppendStream {
    /// Opens a stream and sends `first`. The requests of `input` follow while responses are polled.
    pub(crate) async fn open(
        peer: Arc<Peer>,
        first: &Request,
        input: BoxStream<'static, Request>,
        base_timeout: Duration,
    ) -> Result<Self, RpcError> {
        let first = peer.request(encode(first)?);
        let timeout = timeout_for(&first, base_timeout);
        let (requests, queue) = mpsc::channel(WINDOW);
        let outgoing = tokio_stream::once(first).chain(ReceiverStream::new(queue));
        let responses = peer.open_append_stream(outgoing, timeout).await?;
        Ok(Self {
            peer,
            input: Some(input),
            requests,
            responses,
            base_timeout,
            in_flight: VecDeque::from([timeout]),
            waiting_since: Instant::now(),
        })
    }

    /// Returns one response per request. The stream ends after the first error.
    pub(super) fn into_responses(self) -> impl Stream<Item = Response> + Send {
        futures::stream::unfold(Some(self), |stream| async move {
            let mut stream = stream?;
            let response = stream.next_response().await?;
            let response = stream.peer.track(response);
            let stream = matches!(response, Ok(Ok(_))).then_some(stream);
            Some((response, stream))
        })
    }

    /// Sends requests until the next response arrives. Returns `None` when the stream has ended
    /// with every request acknowledged.
    async fn next_response(&mut self) -> Option<Response> {
        loop {
            let timeout = self.in_flight.front().copied();
            if timeout.is_none() && self.input.is_none() {
                return None;
            }
            let deadline = self.waiting_since + timeout.unwrap_or_default();
            tokio::select! {
                biased;
                message = self.responses.message() => {
                    // A peer that closes an idle stream has not failed a request.
                    self.in_flight.pop_front()?;
                    self.waiting_since = Instant::now();
                    return Some(self.decode_response(message));
                }
                request = next_request(&mut self.input), if self.in_flight.len() < WINDOW => {
                    let Some(request) = request else {
                        self.input = None;
                        continue;
                    };
                    if let Err(error) = self.send(&request) {
                        return Some(Err(error));
                    }
                }
                () = tokio::time::sleep_until(deadline), if timeout.is_some() => {
                    return Some(Err(no_response(timeout.unwrap_or_default())));
                }
            }
        }
    }

    fn send(&mut self, request: &Request) -> Result<(), RpcError> {
        let request = self.peer.request(encode(request)?);
        if self.in_flight.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.in_flight
            .push_back(timeout_for(&request, self.base_timeout));
        // The queue holds a whole window, so this fails only if the call has ended. Earlier
        // responses and the cause are still to be read from `responses`.
        drop(self.requests.try_send(request));
        Ok(())
    }

    fn decode_response(&self, message: Result<Option<RaftResponse>, tonic::Status>) -> Response {
        let response = message?.ok_or_else(|| {
            RpcError::new(ErrorCode::Unavailable, "the peer closed the append stream")
        })?;
        self.peer.record_leader_lease(&response);
        let result: StreamAppendResult<TypeConfig> = decode(&response.payload)?;
        Ok(result.map_err(Into::into))
    }
}

/// Waits for the next request; forever if the input has ended.
async fn next_request(input: &mut Option<BoxStream<'static, Request>>) -> Option<Request> {
    match input {
        Some(input) => input.next().await,
        None => std::future::pending().await,
    }
}

fn timeout_for(request: &RaftRequest, base: Duration) -> Duration {
    base + Duration::from_millis(request.payload.len() as u64 / BYTES_PER_MILLISECOND_MIN)
}
