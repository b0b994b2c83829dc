//! Calls on the stream `Multiplex` pass the same checks as unary ones.

use dfs_proto::{UnaryRequest, codec, status::RpcError, v1};
use dfs_rpc::security::Credentials;
use dfs_types::{
    ErrorCode, InodeId,
    credential::{AccessScope, Role},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};

use super::cluster::{TestClient, TestCluster, fast_settings, mkdir};
use crate::test_support::issue;

struct CallStream {
    requests: mpsc::UnboundedSender<v1::MultiplexedRequest>,
    responses: Streaming<v1::MultiplexedResponse>,
}

impl CallStream {
    async fn open(cluster: &TestCluster, credentials: &Credentials) -> Self {
        let (requests, queued) = mpsc::unbounded_channel();
        let mut meta = cluster.meta_as(credentials);
        let opened = meta.multiplex(UnboundedReceiverStream::new(queued)).await;
        Self {
            requests,
            responses: opened.expect("opens").into_inner(),
        }
    }

    async fn call<Q: UnaryRequest>(&mut self, request: Q) -> Result<Q::Response, ErrorCode> {
        let request = v1::MultiplexedRequest {
            path: Q::PATH.into(),
            message: request.encode_to_vec().into(),
            ..Default::default()
        };
        self.requests.send(request).expect("the stream is open");
        let status = match self.responses.message().await.transpose() {
            Some(Ok(response)) if response.code == 0 => {
                return Ok(codec::decode(response.message).expect("is well-formed"));
            }
            Some(Ok(response)) => {
                Status::with_details(Code::from(response.code), response.error, response.message)
            }
            ended => ended.expect("has a status").expect_err("is no response"),
        };
        Err(RpcError::from(status).code)
    }
}

fn lookup(name: &str) -> v1::LookupRequest {
    v1::LookupRequest {
        parent: InodeId::ROOT.0,
        name: name.to_owned().into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn stream_widens_neither_role_nor_scope() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut owner = TestClient::open(&cluster, 1).await;
    for name in ["own", "other"] {
        owner.mutate(mkdir(name)).await.expect("creates");
    }
    let scope = AccessScope {
        path: "/own".parse().expect("is a path"),
        ..AccessScope::default()
    };
    let mut tenant = CallStream::open(&cluster, &cluster.client_credentials(scope)).await;
    assert!(tenant.call(lookup("own")).await.is_ok());
    assert_eq!(
        tenant.call(lookup("other")).await,
        Err(ErrorCode::PermissionDenied)
    );
    assert_eq!(
        tenant.call(v1::ListTokensRequest::default()).await,
        Err(ErrorCode::InvalidArgument)
    );
    let foreign = v1::MutateRequest {
        session_id: owner.session,
        seq: 9,
        acked: 0,
        op: Some(mkdir("third")),
    };
    assert_eq!(tenant.call(foreign).await, Err(ErrorCode::SessionExpired));

    let mut mirror = CallStream::open(&cluster, &issue("mirror", Role::Mirror)).await;
    assert_eq!(
        mirror.call(v1::LookupPathRequest::default()).await,
        Err(ErrorCode::PermissionDenied)
    );

    let oversized = lookup(&"n".repeat(9000));
    assert!(tenant.call(oversized).await.is_err());
    assert!(!matches!(tenant.responses.message().await, Ok(Some(_))));
    drop(mirror);
    cluster.stop().await;
}
