//! The client side of the multiplexed stream, which carries many small unary calls.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{HOLDER_HEADER, codec::BoundedCodec, v1};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming, client::Grpc, transport::Channel};

use super::{CALLS_MAX, MESSAGE_BYTES_MAX, PATH};
use crate::RequestId;

/// A stream without calls is closed after this time, because the connection is pinged while it is
/// open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The stream of one channel.
#[derive(Debug, Default)]
pub(crate) struct Multiplexer(Mutex<MultiplexerState>);

#[derive(Debug, Default)]
struct MultiplexerState {
    stream: StreamState,
    /// The id of the latest call. Ids keep growing when a new stream is opened, because a late
    /// cancellation of an old call could otherwise cancel a new call with the same id.
    last_id: u64,
}

#[derive(Debug, Default)]
enum StreamState {
    #[default]
    Closed,
    Opening,
    Open {
        requests: mpsc::Sender<v1::MultiplexedRequest>,
        waiting: BTreeMap<u64, oneshot::Sender<v1::MultiplexedResponse>>,
    },
}

impl Multiplexer {
    /// Sends `request` to the method `path`. Returns `None` if it has to be a unary call.
    pub(crate) fn send(
        &self,
        path: &'static str,
        request: &Request<Bytes>,
    ) -> Option<PendingCall<'_>> {
        let holder = request.metadata().get(HOLDER_HEADER);
        let has_other_headers = request.metadata().len() > usize::from(holder.is_some());
        if has_other_headers || request.get_ref().len() > MESSAGE_BYTES_MAX {
            return None;
        }
        let holder = match holder {
            Some(holder) => Some(holder.to_str().ok()?.parse().ok()?),
            None => None,
        };
        let state = &mut *self.0.lock();
        let StreamState::Open { requests, waiting } = &mut state.stream else {
            return None;
        };
        if waiting.len() >= CALLS_MAX / 2 {
            return None;
        }
        state.last_id += 1;
        let id = state.last_id;
        let request = v1::MultiplexedRequest {
            id,
            path: Bytes::from_static(path.as_bytes()),
            message: request.get_ref().clone(),
            holder,
            request_id: RequestId::to_wire(RequestId::current()),
        };
        requests.try_send(request).ok()?;
        let (sender, response) = oneshot::channel();
        waiting.insert(id, sender);
        Some(PendingCall {
            multiplexer: self,
            id,
            response,
        })
    }

    /// Begins to open the stream on `channel`, unless there is one.
    pub(crate) fn open(self: &Arc<Self>, channel: &Channel) {
        {
            let stream = &mut self.0.lock().stream;
            if !matches!(stream, StreamState::Closed) {
                return;
            }
            *stream = StreamState::Opening;
        }
        let driver = StreamDriver(Arc::downgrade(self));
        let channel = channel.clone();
        tokio::spawn(async move {
            if let Err(status) = driver.run(channel).await {
                tracing::debug!(%status, "the stream of multiplexed calls has failed");
            }
        });
    }
}

/// A call that has been sent. Dropping it cancels the call, which may take effect nevertheless.
pub(crate) struct PendingCall<'a> {
    multiplexer: &'a Multiplexer,
    id: u64,
    response: oneshot::Receiver<v1::MultiplexedResponse>,
}

impl PendingCall<'_> {
    /// Waits for the encoded response, or for the status that a unary call would have returned.
    pub(crate) async fn response(mut self) -> Result<Bytes, Status> {
        let Ok(response) = (&mut self.response).await else {
            return Err(Status::unknown("the connection was closed"));
        };
        match Code::from_i32(response.code) {
            Code::Ok => Ok(response.message),
            code => Err(Status::with_details(code, response.error, response.message)),
        }
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if let StreamState::Open { requests, waiting } = &mut self.multiplexer.0.lock().stream
            && waiting.remove(&self.id).is_some()
        {
            // If the queue is full, the handler runs to its end, and its response is ignored.
            drop(requests.try_send(v1::MultiplexedRequest {
                id: self.id,
                ..Default::default()
            }));
        }
    }
}

/// Passes the responses of a stream to their callers. Dropping it fails the calls that still wait.
///
/// The reference is weak, so that the stream ends with the last clone of its channel.
struct StreamDriver(Weak<Multiplexer>);

impl StreamDriver {
    async fn run(&self, channel: Channel) -> Result<(), Status> {
        let (requests, queued) = mpsc::channel(CALLS_MAX);
        let mut responses = connect(channel, queued).await?;
        self.with_stream(|stream| {
            let waiting = BTreeMap::new();
            *stream = StreamState::Open { requests, waiting };
        });
        loop {
            let received = timeout(IDLE_TIMEOUT, responses.message()).await;
            let response = match received {
                Ok(Ok(None)) => return Ok(()),
                Ok(response) => response?,
                Err(_) => None,
            };
            let is_open = self.with_stream(|stream| {
                let StreamState::Open { waiting, .. } = stream else {
                    return false;
                };
                if let Some(response) = response {
                    if let Some(caller) = waiting.remove(&response.id) {
                        // The caller may be giving up at this moment.
                        drop(caller.send(response));
                    }
                } else if waiting.is_empty() {
                    // The stream is idle, so end it. The state `Opening` accepts no further call,
                    // and keeps another stream from being opened until dropping this driver sets
                    // `Closed`.
                    *stream = StreamState::Opening;
                    return false;
                }
                true
            });
            if is_open != Some(true) {
                return Ok(());
            }
        }
    }

    fn with_stream<R>(&self, f: impl FnOnce(&mut StreamState) -> R) -> Option<R> {
        let multiplexer = self.0.upgrade()?;
        Some(f(&mut multiplexer.0.lock().stream))
    }
}

impl Drop for StreamDriver {
    fn drop(&mut self) {
        self.with_stream(|stream| *stream = StreamState::Closed);
    }
}

async fn connect(
    channel: Channel,
    requests: mpsc::Receiver<v1::MultiplexedRequest>,
) -> Result<Streaming<v1::MultiplexedResponse>, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(crate::unary::RESPONSE_BYTES_MAX);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::from_error(error.into()))?;
    let request = Request::new(ReceiverStream::new(requests));
    let path = PathAndQuery::from_static(PATH);
    let response = grpc.streaming(request, path, BoundedCodec::default());
    Ok(response.await?.into_inner())
}
