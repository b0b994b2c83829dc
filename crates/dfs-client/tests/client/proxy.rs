//! A gRPC proxy in front of each node, which records requests and injects network faults.
//!
//! It terminates TLS with the credentials of its node, and forwards each request with those of the
//! caller.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use dfs_proto::{
    convert::capability_to_wire,
    status::RpcError,
    v1::{self, framed_request::Method, framed_response::Reply},
};
use dfs_rpc::{
    multiplex,
    security::{Caller, Credentials, DataEncryption, Dialer, Grant},
    stall_timeout::TrafficCounter,
    stream,
    transport::{self, Channel, FRAMED_DATA_BYTES_MAX, FramedConnection},
};
use dfs_types::{ChunkId, CredentialId, ErrorCode, credential::Role};
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Status, body::Body};
use tower::ServiceExt as _;

/// Matches every method of the metadata and storage services.
pub(crate) const ANY_METHOD: &str = "*";

/// Requests between storage nodes, which [`ANY_METHOD`] does not match.
pub(crate) const REPLICATE_BATCH: &str = "ReplicateBatch";

/// Timeout for connecting to a node and for sending a frame.
const TIMEOUT: Duration = Duration::from_secs(5);

/// All proxies of the process, by the address of their node.
static PROXIES: Mutex<BTreeMap<String, Arc<Proxy>>> = Mutex::new(BTreeMap::new());
/// The credentials of all nodes and clients of the process.
static CALLERS: Mutex<BTreeMap<CredentialId, Credentials>> = Mutex::new(BTreeMap::new());

/// Allows the proxies to forward requests that are made with `credentials`.
pub(crate) fn register_caller(credentials: &Credentials) {
    let id = credentials.credential().id;
    CALLERS.lock().insert(id, credentials.clone());
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// Responds with an error instead of forwarding the request.
    Reject(ErrorCode),
    /// Refuses a framed connection as one too many. gRPC requests are forwarded.
    RefuseFramed,
    /// Forwards the request, and responds as if the connection had broken.
    LoseResponse,
    /// Delays the request until [`Proxy::heal`].
    HoldRequest,
    /// Responds as if the connection had broken, and keeps the request for
    /// [`Proxy::deliver_stranded`].
    StrandRequest,
    /// Delays a read until this many ranges have been requested, and then releases all held
    /// requests.
    HoldUntilRanges(usize),
    /// Forwards the request, and delays the response until [`Proxy::heal`].
    HoldResponse,
    /// Answers `QueueUpload` like a node whose queue advances for this long.
    Queue(Duration),
    /// Flips the last bit of the response.
    CorruptResponse,
    /// Replaces the capabilities in a layout with genuine ones that have expired.
    ExpireCapabilities,
    /// Acts as a primary that forwards nothing, and claims that every node has stored the batch.
    InventReplicas,
    /// Changes the data of a `ReplicateBatch` without changing its CRCs.
    AlterReplicas,
}

fn advancing_queue(time: Duration) -> http::Response<Body> {
    const REPORTS: u32 = 50;
    let (mut responses, body) = stream::body(2);
    tokio::spawn(async move {
        for report in 1..=REPORTS {
            tokio::time::sleep(time / REPORTS).await;
            let admitted = report == REPORTS;
            let response = v1::QueueUploadResponse { admitted };
            responses.send_message(&response).await?;
        }
        responses.finish().await
    });
    stream::response(body)
}

struct Rule {
    method: &'static str,
    fault: Fault,
    remaining: usize,
}

pub(crate) struct Proxy {
    pub(crate) address: String,
    node_address: String,
    node_credentials: Credentials,
    /// Connections to the node, by caller.
    channels: Mutex<BTreeMap<CredentialId, Channel>>,
    rules: Mutex<Vec<Rule>>,
    healed: watch::Sender<()>,
    held_responses: Mutex<usize>,
    stranded: Mutex<Vec<http::Request<Body>>>,
    /// The method and the first message of each request.
    requests: Mutex<Vec<(String, Bytes)>>,
}

impl Proxy {
    /// Returns the address of the proxy for the node at `listen`, starting it if necessary.
    pub(crate) fn advertise(listen: &str, credentials: &Credentials) -> String {
        register_caller(credentials);
        let mut proxies = PROXIES.lock();
        let proxy = proxies
            .entry(listen.to_owned())
            .or_insert_with(|| Self::start(listen, credentials));
        proxy.address.clone()
    }

    pub(crate) fn of(listen: &str) -> Arc<Self> {
        PROXIES.lock()[listen].clone()
    }

    fn start(listen: &str, credentials: &Credentials) -> Arc<Self> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("loopback");
        listener
            .set_nonblocking(true)
            .expect("a socket can be non-blocking");
        let proxy = Arc::new(Self {
            address: listener.local_addr().expect("bound").to_string(),
            node_address: listen.to_owned(),
            node_credentials: credentials.clone(),
            channels: Mutex::default(),
            rules: Mutex::default(),
            healed: watch::Sender::new(()),
            held_responses: Mutex::default(),
            stranded: Mutex::default(),
            requests: Mutex::default(),
        });
        let listener = tokio::net::TcpListener::from_std(listener).expect("a runtime exists");
        let served = proxy.clone();
        let service = tower::service_fn(move |request| {
            let proxy = served.clone();
            async move {
                Ok::<_, Infallible>(proxy.serve(request).await.unwrap_or_else(Status::into_http))
            }
        });
        let served = proxy.clone();
        let serve_framed =
            move |connection| drop(tokio::spawn(served.clone().serve_framed(connection)));
        let incoming = transport::incoming_with_framed(
            listener,
            credentials,
            DataEncryption::On,
            serve_framed,
        );
        tokio::spawn(transport::server().serve_with_incoming(service, incoming));
        proxy
    }

    /// Applies `fault` to the next `count` requests of `method`.
    pub(crate) fn inject(&self, method: &'static str, fault: Fault, count: usize) {
        self.rules.lock().push(Rule {
            method,
            fault,
            remaining: count,
        });
    }

    /// Removes all faults, and releases the held requests and responses.
    pub(crate) fn heal(&self) {
        self.rules.lock().clear();
        self.healed.send_replace(());
    }

    /// Forwards the requests that [`Fault::StrandRequest`] has kept, and waits until the node has
    /// answered them.
    pub(crate) async fn deliver_stranded(&self) {
        let stranded = std::mem::take(&mut *self.stranded.lock());
        assert!(!stranded.is_empty(), "no request was stranded");
        for request in stranded {
            let response = self.forward(request).await.expect("the node answers");
            collect(response.into_body()).await.expect("a response");
        }
    }

    /// Returns the number of responses that have been held so far.
    pub(crate) fn held_responses(&self) -> usize {
        *self.held_responses.lock()
    }

    pub(crate) fn calls(&self, method: &str) -> usize {
        self.requests
            .lock()
            .iter()
            .filter(|(called, _)| called == method)
            .count()
    }

    pub(crate) fn requests<M: prost::Message + Default>(&self, method: &str) -> Vec<M> {
        let requests = self.requests.lock();
        let matching = requests.iter().filter(|(called, _)| called == method);
        matching
            .map(|(_, message)| M::decode(&message[..]).expect("a valid request"))
            .collect()
    }

    /// Applies [`Fault::HoldUntilRanges`]. `healed` must have subscribed before the request was
    /// recorded, or it could miss the release.
    async fn hold_until_ranges(&self, count: usize, healed: &mut watch::Receiver<()>) {
        if self.calls("GetChunk") < count {
            healed.changed().await.expect("the proxy exists");
        } else {
            self.healed.send_replace(());
        }
    }

    fn take_fault(&self, method: &str) -> Option<Fault> {
        let mut rules = self.rules.lock();
        let rule = rules.iter_mut().find(|rule| {
            let is_wildcard = rule.method == ANY_METHOD && method != REPLICATE_BATCH;
            rule.remaining > 0 && (rule.method == method || is_wildcard)
        })?;
        rule.remaining -= 1;
        Some(rule.fault)
    }

    async fn serve(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let path = request.uri().path();
        let method = ["/dfs.v1.MetadataService/", "/dfs.v1.StorageService/"]
            .iter()
            .find_map(|service| path.strip_prefix(service));
        let Some(method) = method.map(str::to_owned) else {
            return self.forward(request).await;
        };
        let caller = Caller::of(request.extensions())?.credential().id;
        let (head, body) = request.into_parts();
        let (data, _) = collect(body).await?;
        let length = u32::from_be_bytes(data[1..5].try_into().expect("a gRPC frame header"));
        let mut healed = self.healed.subscribe();
        let fault = self.take_fault(&method);
        let message = Bytes::copy_from_slice(&data[5..5 + length as usize]);
        self.requests.lock().push((method, message));
        let request = http::Request::from_parts(head, buffered(data, None));
        match fault {
            Some(Fault::HoldUntilRanges(count)) => self.hold_until_ranges(count, &mut healed).await,
            Some(Fault::Reject(code)) => return Err(RpcError::from(code).into()),
            Some(Fault::StrandRequest) => {
                self.stranded.lock().push(request);
                return Err(Status::unknown("connection reset"));
            }
            Some(Fault::HoldRequest) => healed.changed().await.expect("the proxy exists"),
            Some(Fault::Queue(time)) => return Ok(advancing_queue(time)),
            _ => {}
        }
        let response = self.forward(request).await?;
        match fault {
            Some(Fault::LoseResponse) => return Err(Status::unknown("connection reset")),
            Some(Fault::HoldResponse) => {
                *self.held_responses.lock() += 1;
                healed.changed().await.expect("the proxy exists");
            }
            Some(Fault::CorruptResponse) => {
                let (head, body) = response.into_parts();
                let (mut data, trailers) = collect(body).await?;
                if let Some(last) = data.last_mut() {
                    *last ^= 1;
                }
                return Ok(http::Response::from_parts(head, buffered(data, trailers)));
            }
            Some(Fault::ExpireCapabilities) => {
                let (data, _) = collect(response.into_body()).await?;
                return Ok(stream::unary_response(&self.expire(caller, &data[5..])));
            }
            _ => {}
        }
        Ok(response)
    }

    /// Forwards framed requests. `ReadBlocks` gets the faults of `GetChunk` and `PutBatch` those of
    /// `PutChunk`, and each range or chunk is also recorded as a request of that method, so that
    /// tests need not know which of the two a transfer uses. Returns `None` when either connection
    /// ends.
    async fn serve_framed(self: Arc<Self>, mut client: FramedConnection) -> Option<Infallible> {
        // Every role may call this method. The node applies the RPC table to the real one.
        let caller = client.authorize("/dfs.v1.CredentialService/Refresh").ok()?;
        let credentials = CALLERS.lock()[&caller.credential().id].clone();
        let dialer = Dialer::to_storage(&credentials);
        let traffic = TrafficCounter::default();
        let node = FramedConnection::connect(&self.node_address, &dialer, TIMEOUT, &traffic);
        let mut node = node.await.ok()?;
        loop {
            let request = client.receive::<v1::FramedRequest>(FRAMED_DATA_BYTES_MAX);
            let mut request = request.await.ok()?;
            let mut healed = self.healed.subscribe();
            let fault = match request.message.method.as_ref()? {
                Method::ReadBlocks(read) => {
                    self.record_ranges(read);
                    self.take_fault("GetChunk")
                }
                Method::PutBatch(batch) => {
                    self.record_chunks(batch);
                    self.take_fault("PutChunk")
                }
                Method::ReplicateBatch(_) => self.take_fault(REPLICATE_BATCH),
            };
            let reply = match fault {
                Some(Fault::Reject(code)) => Some(Reply::Error(RpcError::from(code).into())),
                Some(Fault::RefuseFramed) => {
                    Some(Reply::Refusal(RpcError::from(ErrorCode::Overloaded).into()))
                }
                _ => None,
            };
            if reply.is_some() {
                let response = v1::FramedResponse { reply };
                client.send(&response, &[], TIMEOUT).await.ok()?;
                continue;
            }
            if let Some(Fault::HoldRequest) = fault {
                healed.changed().await.expect("the proxy exists");
            }
            if let Some(Fault::HoldUntilRanges(count)) = fault {
                self.hold_until_ranges(count, &mut healed).await;
            }
            let mut invented = Vec::new();
            match (fault, &mut request.message.method) {
                (Some(Fault::InventReplicas), Some(Method::PutBatch(batch))) => {
                    invented = std::mem::take(&mut batch.forward);
                    batch.write_quorum = 1;
                }
                (Some(Fault::AlterReplicas), _) => request.data = alter(&request.data),
                _ => {}
            }
            let data = [request.data];
            node.send(&request.message, &data, TIMEOUT).await.ok()?;
            let mut response = loop {
                let response = node.receive::<v1::FramedResponse>(FRAMED_DATA_BYTES_MAX);
                let response = response.await.ok()?;
                if !matches!(response.message.reply, Some(Reply::InProgress(_))) {
                    break response;
                }
                client.send(&response.message, &[], TIMEOUT).await.ok()?;
            };
            if let Some(Reply::PutBatch(put)) = &mut response.message.reply
                && !invented.is_empty()
            {
                // The primary also counts itself twice.
                put.stored.push(put.stored[0]);
                put.stored.extend(invented.iter().map(|to| to.node_id));
                put.acknowledgements = vec![put.acknowledgements[0].clone(); put.stored.len()];
            }
            let mut data = response.data.to_vec();
            match (fault, data.last_mut()) {
                (Some(Fault::LoseResponse), _) => return None,
                (Some(Fault::HoldResponse), _) => {
                    *self.held_responses.lock() += 1;
                    healed.changed().await.expect("the proxy exists");
                }
                (Some(Fault::CorruptResponse), Some(last)) => *last ^= 1,
                _ => {}
            }
            let data = [data.into()];
            client.send(&response.message, &data, TIMEOUT).await.ok()?;
        }
    }

    fn record_ranges(&self, request: &v1::ReadBlocksRequest) {
        let mut requests = self.requests.lock();
        requests.push(("ReadBlocks".to_owned(), request.encode_to_vec().into()));
        for range in &request.ranges {
            let get = v1::GetChunkRequest {
                chunk_id: range.chunk_id.clone(),
                offset: range.offset,
                length: range.length,
                ..v1::GetChunkRequest::default()
            };
            requests.push(("GetChunk".to_owned(), get.encode_to_vec().into()));
        }
    }

    fn record_chunks(&self, request: &v1::PutBatchRequest) {
        let mut requests = self.requests.lock();
        requests.push(("PutBatch".to_owned(), request.encode_to_vec().into()));
        for chunk in &request.chunks {
            let header = v1::PutChunkHeader {
                chunk_id: chunk.chunk_id.clone(),
                ..v1::PutChunkHeader::default()
            };
            let put = v1::PutChunkRequest {
                header: Some(header),
                data: Bytes::new(),
            };
            requests.push(("PutChunk".to_owned(), put.encode_to_vec().into()));
        }
    }

    fn expire(&self, caller: CredentialId, message: &[u8]) -> v1::GetLayoutResponse {
        let mut response = v1::GetLayoutResponse::decode(message).expect("a valid response");
        let keys = self.node_credentials.capability_keys();
        for chunk in response
            .layout
            .iter_mut()
            .flat_map(|layout| &mut layout.chunks)
        {
            let id = ChunkId::from_slice(&chunk.chunk_id).expect("an id");
            chunk.capability = capability_to_wire(keys.issue(caller, Grant::Chunk(id), 0));
        }
        response
    }

    fn channel(&self, caller: CredentialId) -> Channel {
        let mut channels = self.channels.lock();
        let channel = channels.entry(caller).or_insert_with(|| {
            let credentials = CALLERS.lock()[&caller].clone();
            let dialer = match self.node_credentials.credential().role {
                Role::Meta => Dialer::to_meta(&credentials),
                _ => Dialer::to_storage(&credentials),
            };
            transport::connect(&self.node_address, &dialer, TIMEOUT).expect("a valid address")
        });
        channel.clone()
    }

    async fn forward(&self, request: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let caller = Caller::of(request.extensions())?.credential().id;
        let response = self.channel(caller).oneshot(request).await;
        let mut response = response.map_err(|error| Status::unavailable(error.to_string()))?;
        // Faults apply to single calls, which must therefore not share a stream.
        response.headers_mut().remove(multiplex::OFFER_HEADER);
        Ok(response)
    }
}

/// Adds the polynomial of CRC32C to the start of `data`.
fn alter(data: &[u8]) -> Bytes {
    let mut altered = data.to_vec();
    for (byte, term) in altered.iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]) {
        *byte ^= term;
    }
    altered.into()
}

async fn collect(mut body: Body) -> Result<(Vec<u8>, Option<http::HeaderMap>), Status> {
    let mut data = Vec::new();
    let mut trailers = None;
    while let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        match frame?.into_data() {
            Ok(bytes) => data.extend_from_slice(&bytes),
            Err(frame) => trailers = frame.into_trailers().ok(),
        }
    }
    Ok((data, trailers))
}

fn buffered(data: Vec<u8>, trailers: Option<http::HeaderMap>) -> Body {
    let mut frames = VecDeque::from([Frame::data(data.into())]);
    frames.extend(trailers.map(Frame::trailers));
    Body::new(BufferedBody(frames))
}

struct BufferedBody(VecDeque<Frame<Bytes>>);

impl http_body::Body for BufferedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(Ok))
    }
}
