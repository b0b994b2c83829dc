//! Commits, layouts and the users of a file.

use dfs_fsm::{Command, LAYOUT_EXTENTS_MAX};
use dfs_proto::{convert, v1};
use dfs_types::{
    ChunkId, ErrorCode, InodeId, NodeId, UploadId,
    commit::{FileCommit, NewLink},
    id::Pin,
};

use super::cluster::{TestClient, TestCluster, commit, commit_results, no_failure_detection};
use crate::test_support::{append_chunks, new_file};

#[tokio::test]
async fn layout_is_fetched_in_ranges_with_healthy_replicas_first() {
    let cluster = TestCluster::start(no_failure_detection()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let file = client.create("f").await;
    let ids: Vec<ChunkId> = (0..5000)
        .map(|index| ChunkId::derive(file, index, 0))
        .collect();
    client
        .commit_chunks(file, &ids, &[2, 3])
        .await
        .expect("commits");
    let suspect = Command::SetNodeHealth(v1::LogNodeHealth {
        node_id: 2,
        health: v1::NodeState::Suspect.into(),
        from: v1::NodeState::Alive.into(),
    });
    let applied = cluster.raft().propose(suspect).await.expect("committed");
    applied.expect("node is alive");

    let mut request = v1::GetLayoutRequest {
        ino: file.ino().0,
        offset: 0,
        limit: u32::MAX,
        unless_data_version: Some(0),
    };
    let mut found = Vec::new();
    while request.offset < u64::MAX {
        let response = client.meta.get_layout(request).await.expect("exists");
        let wire = response.into_inner().layout.expect("version 0 is outdated");
        let (layout, nodes) = convert::layout(wire).expect("valid");
        assert!(layout.extents.len() <= LAYOUT_EXTENTS_MAX);
        assert_eq!(nodes.len(), 2);
        for extent in &layout.extents {
            let chunk = &layout.chunks[extent.data.chunk as usize];
            assert_eq!(chunk.replicas[..], [NodeId(3), NodeId(2)]);
            found.push(chunk.id);
        }
        request.offset = layout.end;
    }
    assert!(found == ids);

    request.offset = 0;
    request.unless_data_version = Some(1);
    let response = client.meta.get_layout(request).await.expect("exists");
    let response = response.into_inner();
    assert!(response.attr.is_some() && response.layout.is_none());
    cluster.stop().await;
}

#[tokio::test]
async fn layout_batch_is_bounded_and_omits_other_inodes() {
    let cluster = TestCluster::start(no_failure_detection()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut inodes = vec![InodeId::ROOT.0, u64::MAX];
    for (name, chunks) in [("fragmented", 9), ("small", 8)] {
        let file = client.create(name).await;
        let ids: Vec<ChunkId> = (0..chunks)
            .map(|index| ChunkId::derive(file, index, 0))
            .collect();
        let committed = client.commit_chunks(file, &ids, &[2, 3]).await;
        committed.expect("commits");
        inodes.push(file.ino().0);
    }
    let small = inodes[3];
    let response = client.meta.get_layouts(v1::GetLayoutsRequest { inodes });
    let mut response = response.await.expect("valid").into_inner();
    assert_eq!((response.files.len(), response.nodes.len()), (1, 2));
    let file = response.files.remove(0);
    assert_eq!(file.attr.expect("present").ino, small);
    assert_eq!(file.layout.expect("present").extents.len(), 8);

    let inodes = vec![small; 257];
    let response = client.meta.get_layouts(v1::GetLayoutsRequest { inodes });
    let error = dfs_proto::status::RpcError::from(response.await.expect_err("too many"));
    assert_eq!(error.code, ErrorCode::InvalidArgument);
    cluster.stop().await;
}

#[tokio::test]
async fn files_of_a_commit_fail_independently() {
    let cluster = TestCluster::start(no_failure_detection()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let ino = client.allocate_inode().await;
    let files = [
        FileCommit::new(InodeId(1 << 40)),
        new_file(ino, InodeId::ROOT, b"f", NewLink::Exclusive),
        append_chunks(FileCommit::new(ino), &[ChunkId([1; ChunkId::LEN])], &[1, 2]),
    ];
    let response = client.mutate(commit(&files)).await.expect("applied");
    assert_eq!(
        commit_results(&response),
        [Err(ErrorCode::NotFound), Ok(ino), Ok(ino)]
    );
    assert_eq!(client.lookup("f").await.map(|attr| attr.size), Ok(100));
    cluster.stop().await;
}

#[tokio::test]
async fn file_users_are_derived_from_pins() {
    let cluster = TestCluster::start(no_failure_detection()).await;
    let ino = InodeId(7);
    let _reader = TestClient::open_with(&cluster, 1, &[Pin::Inode(ino)]).await;
    let upload = Pin::Upload(UploadId::generate(ino));
    let _writer = TestClient::open_with(&cluster, 2, &[Pin::Inode(ino), upload]).await;
    let _other = TestClient::open_with(&cluster, 3, &[Pin::Inode(InodeId(8))]).await;
    let request = v1::FileUsersRequest { ino: ino.0 };
    let response = cluster.admin().file_users(request).await.expect("lists");
    let users = response.into_inner().users;
    let users: Vec<_> = users
        .iter()
        .map(|user| (user.client.as_str(), user.writing))
        .collect();
    assert_eq!(users, [("test 1", false), ("test 2", true)]);
    cluster.stop().await;
}
