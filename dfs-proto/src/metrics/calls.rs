//! Counts the calls that a server answers, and measures how long they take.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Instant,
};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::{Frame, SizeHint};
use tonic::{Code, body::Body};
use tower::{Layer, Service};

use super::{Counter, Family, Latencies, Registry, latencies_by};

/// Calls to the services of a process, by method and outcome. A layer for [`tonic::transport::Server::layer`]. Clones
/// share their counters.
#[derive(Clone, Debug)]
pub struct Calls {
    answered: Family<[(&'static str, String); 2], Counter>,
    durations: Latencies<[(&'static str, String); 1]>,
}

impl Calls {
    /// Counters that `registry` reports.
    pub fn new(registry: &mut Registry) -> Self {
        let calls = Self {
            answered: Family::default(),
            durations: latencies_by(),
        };
        registry.register(
            "dfs_rpcs",
            "Calls answered, by method and gRPC code",
            calls.answered.clone(),
        );
        let help = "Time from the request to the end of the answer, by method";
        registry.register("dfs_rpc_duration_seconds", help, calls.durations.clone());
        calls
    }
}

impl<S> Layer<S> for Calls {
    type Service = Counted<S>;

    fn layer(&self, inner: S) -> Counted<S> {
        Counted {
            inner,
            calls: self.clone(),
        }
    }
}

/// A service whose calls are counted.
#[derive(Clone, Debug)]
pub struct Counted<S> {
    inner: S,
    calls: Calls,
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Answer>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Answer>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let method = path.strip_prefix("/dfs.v1.").unwrap_or(path).to_owned();
        let mut call = Call {
            calls: self.calls.clone(),
            method,
            began: Instant::now(),
            code: Code::Cancelled,
        };
        let answering = self.inner.call(request);
        Box::pin(async move {
            let answer = answering.await?;
            call.read_code(answer.headers());
            Ok(answer.map(|body| Answer { body, call }))
        })
    }
}

/// A call in progress. It is counted when this is dropped, because a client may give up at any time.
struct Call {
    calls: Calls,
    method: String,
    began: Instant,
    code: Code,
}

impl Call {
    /// The code is in the headers of an answer that is only an error, and in the trailers of every other.
    fn read_code(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.code = Code::from_bytes(code.as_bytes());
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // Whoever invents method names must not add time series.
        let method = if self.code == Code::Unimplemented {
            "other".to_owned()
        } else {
            std::mem::take(&mut self.method)
        };
        let labels = [("method", method)];
        self.calls
            .durations
            .get_or_create(&labels)
            .observe(self.began.elapsed().as_secs_f64());
        let [method] = labels;
        self.calls
            .answered
            .get_or_create(&[method, ("code", format!("{:?}", self.code))])
            .inc();
    }
}

/// The answer to a call, which is counted when it ends.
pub struct Answer {
    body: Body,
    call: Call,
}

impl http_body::Body for Answer {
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
