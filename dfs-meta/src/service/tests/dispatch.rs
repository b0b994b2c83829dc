//! The route from a request to its handler.

use bytes::Bytes;
use dfs_proto::rpc_table::{Access, RPC_TABLE, RpcMethod};
use dfs_rpc::{stream, transport::Channel};
use dfs_types::credential::Role;
use tonic::{Code, Status, codegen::Service as _};

use super::cluster::TestCluster;
use crate::{leader::LeaderSettings, test_support::issue};

/// Returns a channel with a role that may call `method`.
fn channel_for(cluster: &TestCluster, method: &RpcMethod) -> Channel {
    let role = match method.access {
        Access::Anonymous => Role::Client,
        Access::Roles(roles) => roles[0],
    };
    cluster.channel_as(&issue("caller", role))
}

/// Sends a message that claims to have `length` bytes and has one, which is not valid protobuf.
/// Returns the status with which the server rejects it.
async fn send_garbage(mut channel: Channel, method: &RpcMethod, length: usize) -> Status {
    let length = u32::try_from(length).expect("fits").to_be_bytes();
    let body = stream::raw_body(Bytes::from([&[0], &length[..], &[0xff]].concat()));
    let ready = std::future::poll_fn(|cx| channel.poll_ready(cx));
    ready.await.expect("connects lazily");
    let response = channel.call(stream::request(method.path, body)).await;
    Status::from_header_map(response.expect("responds").headers()).expect("is rejected")
}

#[tokio::test]
async fn every_rpc_has_a_handler_and_a_size_limit() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    // The module `multiplex` tests its stream.
    for method in RPC_TABLE.iter().filter(|method| method.name != "Multiplex") {
        let path = method.path;
        let channel = channel_for(&cluster, method);
        let status = send_garbage(channel.clone(), method, 1).await;
        if ["StorageService", "ReplicationService"].contains(&method.service) {
            assert_eq!(status.code(), Code::Unimplemented, "{path}: {status}");
            continue;
        }
        // Only the entry of a handler decodes a request.
        assert_eq!(status.code(), Code::Internal, "{path}: {status}");
        assert!(status.message().contains("decode"), "{path}: {status}");
        assert!(status.details().is_empty(), "{path}: {status}");

        let status = send_garbage(channel, method, method.request_bytes_max + 1).await;
        assert_eq!(status.code(), Code::OutOfRange, "{path}: {status}");
    }
    cluster.stop().await;
}
