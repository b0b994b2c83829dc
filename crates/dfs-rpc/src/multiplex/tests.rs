use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use dfs_proto::{HOLDER_HEADER, UnaryRequest as _, status::RpcError, v1};
use dfs_types::{
    ErrorCode,
    credential::{AccessScope, Role},
};
use futures::FutureExt as _;
use http::HeaderValue;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, body::Body};

use super::*;
use crate::{
    RequestId,
    security::{CertificateIssuer, DataEncryption, Dialer},
    server::Reply,
    stream,
    transport::{self, Channel},
    unary,
};

/// A multiplexed call whose handler waits for the test.
struct Arrival {
    holder: Option<u64>,
    request_id: Option<RequestId>,
    result: oneshot::Sender<Result<&'static str, RpcError>>,
}

/// A server that answers unary calls with an empty message, and passes the others to the test.
struct Fixture {
    channel: Channel,
    arrivals: mpsc::UnboundedReceiver<Arrival>,
    shutdown: CancellationToken,
}

async fn handle(
    arrivals: mpsc::UnboundedSender<Arrival>,
    call: MultiplexedCall,
) -> Result<Response<Reply>, Status> {
    let (result, decided) = oneshot::channel();
    let arrival = Arrival {
        holder: call.holder,
        request_id: RequestId::current(),
        result,
    };
    assert!(arrivals.send(arrival).is_ok());
    let message = decided.await.expect("the test decides")?;
    Ok(Response::new(Reply::Unary(Some(message.into()))))
}

impl Fixture {
    /// Returns once the channel's stream is open.
    async fn start() -> Self {
        let issuer = CertificateIssuer::generate(Duration::from_secs(3600)).unwrap();
        let [server, client] = [Role::Meta, Role::Client].map(|role| {
            issuer
                .issue("node", role, AccessScope::default(), vec![])
                .unwrap()
        });
        let listener = transport::listen(([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, arrivals) = mpsc::unbounded_channel();
        let shutdown = CancellationToken::new();
        let stop = shutdown.clone();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            let response = if request.uri().path() == PATH {
                let sender = sender.clone();
                let handler = move |call| handle(sender.clone(), call).boxed();
                serve(request, stop.clone(), Box::new(handler))
            } else {
                let mut response = stream::unary_response(&());
                response
                    .headers_mut()
                    .insert(OFFER_HEADER, HeaderValue::from_static("1"));
                response
            };
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let incoming = transport::incoming(listener, &server, DataEncryption::On);
        tokio::spawn(transport::server().serve_with_incoming(service, incoming));
        let dialer = Dialer::to_meta(&client);
        let mut fixture = Self {
            channel: transport::connect(&address, &dialer, Duration::from_secs(30)).unwrap(),
            arrivals,
            shutdown,
        };
        for _ in 0..1000 {
            let mut call = fixture.call(Request::new(Bytes::new()));
            tokio::select! {
                response = &mut call => assert_eq!(response.unwrap(), Ok(Bytes::new())),
                arrival = fixture.next() => {
                    arrival.result.send(Ok("open")).unwrap();
                    assert_eq!(call.await.unwrap(), Ok("open".into()));
                    return fixture;
                }
            }
        }
        panic!("the channel has not accepted the offer");
    }

    fn call(&self, request: Request<Bytes>) -> tokio::task::JoinHandle<Result<Bytes, RpcError>> {
        let response = unary::send(self.channel.clone(), v1::LookupRequest::PATH, request);
        tokio::spawn(crate::request_id::propagate(async {
            Ok(response.await?.into_inner())
        }))
    }

    async fn next(&mut self) -> Arrival {
        self.arrivals.recv().await.unwrap()
    }
}

#[tokio::test]
async fn calls_overtake_each_other_and_keep_their_headers_and_errors() {
    let mut fixture = Fixture::start().await;
    let id = RequestId::random();
    let mut request = Request::new(Bytes::new());
    request.metadata_mut().insert(HOLDER_HEADER, 7.into());
    let slow = id.sync_scope(|| fixture.call(request));
    let first = fixture.next().await;
    assert_eq!((first.holder, first.request_id), (Some(7), Some(id)));

    let failing = fixture.call(Request::new(Bytes::new()));
    let second = fixture.next().await;
    assert_eq!(second.holder, None);
    let error = RpcError {
        leader: Some("elsewhere:1".into()),
        ..ErrorCode::NotLeader.into()
    };
    second.result.send(Err(error.clone())).unwrap();
    assert_eq!(failing.await.unwrap(), Err(error));

    first.result.send(Ok("slow")).unwrap();
    assert_eq!(slow.await.unwrap(), Ok("slow".into()));
}

#[tokio::test]
async fn dropping_a_call_aborts_its_handler() {
    let mut fixture = Fixture::start().await;
    let call = fixture.call(Request::new(Bytes::new()));
    let mut arrival = fixture.next().await;
    call.abort();
    arrival.result.closed().await;
}

#[tokio::test]
async fn calls_that_do_not_fit_are_unary() {
    let mut fixture = Fixture::start().await;
    let large = Request::new(vec![0; MESSAGE_BYTES_MAX + 1].into());
    let mut bounded = Request::new(Bytes::new());
    bounded.metadata_mut().insert("dfs-other", 1.into());
    for request in [large, bounded] {
        assert_eq!(fixture.call(request).await.unwrap(), Ok(Bytes::new()));
    }

    let mut waiting = Vec::new();
    for _ in 0..CALLS_MAX / 2 {
        let call = fixture.call(Request::new(vec![0; MESSAGE_BYTES_MAX].into()));
        waiting.push((call, fixture.next().await));
    }
    let surplus = fixture.call(Request::new(Bytes::new()));
    assert_eq!(surplus.await.unwrap(), Ok(Bytes::new()));
}

#[tokio::test]
async fn shutdown_completes_the_calls_in_progress_and_fails_later_ones() {
    let mut fixture = Fixture::start().await;
    let earlier = fixture.call(Request::new(Bytes::new()));
    let arrival = fixture.next().await;
    fixture.shutdown.cancel();
    let later = fixture.call(Request::new(Bytes::new()));
    arrival.result.send(Ok("earlier")).unwrap();
    assert_eq!(earlier.await.unwrap(), Ok("earlier".into()));
    let error = later.await.unwrap().unwrap_err();
    assert_eq!(error.code, ErrorCode::Indeterminate);

    let retry = fixture.call(Request::new(Bytes::new()));
    assert_eq!(retry.await.unwrap(), Ok(Bytes::new()));
}
