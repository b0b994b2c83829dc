//! Files with many chunks.

use std::pin::pin;

use dfs_common::{ChunkId, ErrorCode, FileId, Layout, SessionId};
use dfs_fsm::CommittedChunk;
use dfs_proto::{
    convert::{self, id_bytes},
    v1::{self, get_file_request::By, mutate_request::Op},
};
use futures::poll;

use super::{
    super::{LARGE_LAYOUTS_MAX, MetaService},
    cluster::{TestClient, TestCluster},
};
use crate::leader::{self, LeaderSettings};

#[tokio::test]
async fn large_file_does_not_block_runtime() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let short = client.create("short").await;
    let long = client.create("long").await;
    client.commit(short, ChunkId([1; 32]), &[1, 2]).await;
    let ids: Vec<ChunkId> = (0..10_000)
        .map(|index| ChunkId::derive(long, index, 0))
        .collect();
    client
        .commit_chunks(long, &ids, &[2, 3], true)
        .await
        .expect("commits");
    let service = MetaService::new(
        cluster.raft(),
        leader::Controller::new(cluster.raft(), LeaderSettings::default()),
    );

    // A large layout waits while all permits are taken.
    let permits = service
        .large_layouts
        .clone()
        .acquire_many_owned(LARGE_LAYOUTS_MAX as u32)
        .await;
    let by_id = |file: FileId| v1::GetFileRequest {
        by: Some(By::FileId(id_bytes(file.as_bytes()))),
    };
    let by_ino = v1::GetFileRequest {
        by: Some(By::Ino(client.lookup("long").await.expect("committed").ino)),
    };
    let mut first = pin!(crate::service::files::handle_get_file(
        &service,
        by_id(long)
    ));
    let mut second = pin!(crate::service::files::handle_get_file(&service, by_ino));
    assert!(poll!(first.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
    crate::service::files::handle_get_file(&service, by_id(short))
        .await
        .expect("a small file needs no permit");
    assert!(poll!(first.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
    drop(permits);
    for response in [first.await, second.await] {
        let layout = response
            .expect("file exists")
            .layout
            .expect("a file has a layout");
        let (Layout::Replicated { chunks, .. }, nodes) =
            convert::layout(layout).expect("layout is valid");
        assert!(chunks.iter().map(|chunk| chunk.id).eq(ids.iter().copied()));
        assert_eq!(
            nodes.iter().map(|node| node.id.0).collect::<Vec<_>>(),
            [2, 3]
        );
    }

    // The replica check of a large commit yields to other tasks.
    let committed = |id: &ChunkId| CommittedChunk {
        chunk: *id,
        length: 100,
        sha256: [1; 32],
        replicas: Default::default(),
        hole_run: 1,
    };
    let chunks: Vec<CommittedChunk> = ids.iter().map(committed).collect();
    let chunks: Vec<&CommittedChunk> = chunks.iter().collect();
    let session = SessionId(client.session);
    assert!(
        poll!(pin!(crate::service::mutation::check_replicas_live(
            &service, session, 9, &chunks
        )))
        .is_pending()
    );
    assert!(
        poll!(pin!(crate::service::mutation::check_replicas_live(
            &service,
            session,
            9,
            &chunks[..1000]
        )))
        .is_ready()
    );
    cluster.stop().await;
}

#[tokio::test]
async fn incremental_commit_sends_only_changed_chunks() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    cluster.add_storage(3).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let file = client.create("f").await;
    let mut ids: Vec<ChunkId> = (0..1000)
        .map(|index| ChunkId::derive(file, index, 0))
        .collect();
    client
        .commit_chunks(file, &ids, &[2, 3], false)
        .await
        .expect("commits");
    let before = client.lookup("f").await.expect("committed");
    ids[500] = ChunkId([7; 32]);
    let chunk = v1::CommittedChunk {
        chunk_id: id_bytes(ids[500].as_bytes()),
        length: 100,
        sha256: vec![1; 32].into(),
        replicas: vec![1, 2],
        hole_run: 1,
    };
    let changes = v1::CommitChanges {
        file_id: id_bytes(file.as_bytes()),
        base: before.file_id,
        size: before.size,
        chunks: vec![v1::ChangedChunk {
            index: 500,
            chunk: Some(chunk),
        }],
        release_lease: false,
        attrs: None,
    };
    client
        .mutate(Op::CommitChanges(changes.clone()))
        .await
        .expect("commits");
    let request = v1::GetFileRequest {
        by: Some(By::Ino(before.ino)),
    };
    let response = client
        .meta
        .get_file(request)
        .await
        .expect("responds")
        .into_inner();
    let (Layout::Replicated { chunks, .. }, _) =
        convert::layout(response.layout.expect("committed")).expect("layout is valid");
    assert!(chunks.iter().map(|chunk| chunk.id).eq(ids));
    client
        .mutate(Op::CommitChanges(changes.clone()))
        .await
        .expect("a retry is idempotent");
    let others = v1::CommitChanges {
        chunks: vec![],
        ..changes
    };
    let error = client
        .mutate(Op::CommitChanges(others))
        .await
        .expect_err("another version is current");
    assert_eq!(error.code, ErrorCode::VersionConflict);
    cluster.stop().await;
}
