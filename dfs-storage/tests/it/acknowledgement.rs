//! A secondary acknowledges only the data that it has stored, whatever the primary sends.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::v1::{PutBatchRequest, PutChunkHeader};
use dfs_rpc::security::{ContentHash, UploadDigest};
use dfs_storage::service::replicate::{self, ReceiverTimeouts};
use dfs_types::{checksum::block_crcs, credential::Capability};
use tokio::sync::mpsc;

use crate::harness::{TestNode, chunk_id, content, issuer_keys, node_credentials};

/// Forwards `data` under `header` as a primary does, and returns the acknowledgement.
async fn forward(node: &TestNode, header: &PutChunkHeader, data: &Bytes) -> Bytes {
    let (queue, batches) = mpsc::channel(1);
    queue.try_send(vec![data.clone()]).expect("empty");
    let channel = node
        .server
        .node()
        .peers(dfs_proto::v1::IoClass::Client)
        .get(&header.address);
    let policy = ReceiverTimeouts {
        timeout: Duration::from_secs(60),
        contended: None,
    };
    let channel = channel.expect("an address");
    let sent = replicate::send(channel, header.clone(), batches, policy, |_| ());
    sent.await.expect("stored")
}

/// Returns whether the writer of `header` and `data` accepts `acknowledgement`.
fn is_valid(header: &PutChunkHeader, data: &[u8], acknowledgement: &[u8]) -> bool {
    let name = node_credentials().credential().name;
    let key =
        issuer_keys().acknowledgement_key_of(&name, Capability::from_wire(&header.capability));
    let digest = UploadDigest::new(&PutBatchRequest::from(header.clone()).chunks);
    let digest = digest.with_content([ContentHash::of(data)]);
    key.expect("a current key").verify(digest, acknowledgement)
}

#[tokio::test]
async fn altered_replica_gets_no_valid_acknowledgement() {
    let node = TestNode::start(1, &[]).await;
    let data = content(300 << 10, 1);
    let header = |number| node.header(chunk_id(number), &data, &[], 1);
    let honest = forward(&node, &header(1), &data).await;
    assert!(is_valid(&header(1), &data, &honest));
    assert!(!is_valid(&header(2), &data, &honest));

    // Adding the polynomial of CRC32C leaves the CRC unchanged.
    let mut altered = data.to_vec();
    for (byte, term) in altered.iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]) {
        *byte ^= term;
    }
    assert_eq!(block_crcs(&altered), block_crcs(&data));
    let first = forward(&node, &header(2), &altered.into()).await;
    assert!(!is_valid(&header(2), &data, &first));
    // The node keeps the altered replica, which it takes for the same.
    let second = forward(&node, &header(2), &data).await;
    assert!(!is_valid(&header(2), &data, &second));

    let relabeled = PutChunkHeader {
        sha256: vec![0; 32].into(),
        ..header(3)
    };
    let third = forward(&node, &relabeled, &data).await;
    assert!(!is_valid(&header(3), &data, &third));
}
