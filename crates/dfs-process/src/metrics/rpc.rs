//! Server-side RPC counts and latencies.

use std::{
    borrow::Cow,
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::{Frame, SizeHint};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use tonic::{Code, body::Body};
use tower::{Layer, Service};

use super::latency::{LatencyFamily, latency_family};

type Label = (&'static str, Cow<'static, str>);

/// Receives the result of every RPC that an [`RpcMetricsLayer`] measures.
pub trait RpcObserver: fmt::Debug + Send + Sync {
    /// Records an RPC that has ended with the status `code`.
    fn record_rpc(&self, latency: Duration, code: Code);
}

/// A layer for [`tonic::transport::Server::layer`] that counts RPCs by method and status and
/// measures their latency. Clones share the counters.
#[derive(Clone, Debug)]
pub struct RpcMetricsLayer {
    requests: Family<[Label; 2], Counter>,
    durations: LatencyFamily<[Label; 1]>,
    observer: Option<Arc<dyn RpcObserver>>,
}

impl RpcMetricsLayer {
    /// Creates the metrics and registers them in `registry`.
    pub fn new(registry: &mut Registry) -> Self {
        let metrics = Self {
            requests: Family::default(),
            durations: latency_family(),
            observer: None,
        };
        registry.register(
            "dfs_rpc_requests",
            "RPCs served, by method and gRPC code",
            metrics.requests.clone(),
        );
        let help = "Time from the request to the end of the response, by method";
        registry.register("dfs_rpc_duration_seconds", help, metrics.durations.clone());
        metrics
    }

    /// Also passes every RPC to `observer`.
    #[must_use]
    pub fn with_observer(mut self, observer: Arc<dyn RpcObserver>) -> Self {
        self.observer = Some(observer);
        self
    }

    /// Starts measuring an RPC of `method`, such as `StorageService/GetChunk`.
    #[must_use]
    pub fn start(&self, method: impl Into<Cow<'static, str>>) -> InflightRpc {
        InflightRpc {
            metrics: self.clone(),
            method: method.into(),
            started: Instant::now(),
            code: Code::Cancelled,
        }
    }
}

impl<S> Layer<S> for RpcMetricsLayer {
    type Service = RpcMetricsService<S>;

    fn layer(&self, inner: S) -> RpcMetricsService<S> {
        RpcMetricsService {
            inner,
            metrics: self.clone(),
        }
    }
}

/// The service created by [`RpcMetricsLayer`].
#[derive(Clone, Debug)]
pub struct RpcMetricsService<S> {
    inner: S,
    metrics: RpcMetricsLayer,
}

impl<S> Service<Request<Body>> for RpcMetricsService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<MeasuredBody>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<MeasuredBody>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let method = path.strip_prefix("/dfs.v1.").unwrap_or(path);
        let mut call = self.metrics.start(method.to_owned());
        let pending = self.inner.call(request);
        Box::pin(async move {
            let response = pending.await?;
            call.read_code(response.headers());
            Ok(response.map(|body| MeasuredBody { body, call }))
        })
    }
}

/// An RPC in progress. It is recorded on drop, because the client may cancel it at any time.
#[derive(Debug)]
pub struct InflightRpc {
    metrics: RpcMetricsLayer,
    method: Cow<'static, str>,
    started: Instant,
    code: Code,
}

impl InflightRpc {
    /// Records that the RPC has completed with the status `code`.
    pub fn set_code(&mut self, code: Code) {
        self.code = code;
    }

    /// The status is in the headers of an error-only response, and in the trailers otherwise.
    fn read_code(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.code = Code::from_bytes(code.as_bytes());
        }
    }
}

impl Drop for InflightRpc {
    fn drop(&mut self) {
        let latency = self.started.elapsed();
        if let Some(observer) = &self.metrics.observer {
            observer.record_rpc(latency, self.code);
        }
        // Unknown method names must not create new time series.
        let method = if self.code == Code::Unimplemented {
            "other".into()
        } else {
            std::mem::take(&mut self.method)
        };
        let labels = [("method", method)];
        self.metrics
            .durations
            .get_or_create(&labels)
            .observe(latency.as_secs_f64());
        let [method] = labels;
        let code = match self.code {
            Code::Ok => "Ok".into(),
            code => format!("{code:?}").into(),
        };
        self.metrics
            .requests
            .get_or_create(&[method, ("code", code)])
            .inc();
    }
}

/// A response body that records its RPC when it ends.
pub struct MeasuredBody {
    body: Body,
    call: InflightRpc,
}

impl http_body::Body for MeasuredBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.call.read_code(trailers);
                }
            }
            Some(Err(error)) => self.call.code = error.code(),
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
