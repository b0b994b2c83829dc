//! Files with many chunks.

use std::pin::pin;

use dfs_common::{ChunkId, ErrorCode, FileId, Layout, SessionId};
use dfs_proto::{
    convert::{self, id_bytes},
    v1::{self, get_file_request::By, mutate_request::Op},
};
use futures::poll;

use super::{
    super::{LONG_LAYOUTS_MAX, Service},
    cluster::{Client, Cluster},
};
use crate::{
    leader::{self, LeaderSettings},
    fsm::CommittedChunk,
};

#[tokio::test]
async fn a_long_file_does_not_hold_up_the_runtime() {
    let cluster = Cluster::start(LeaderSettings::default()).await;
    cluster.add_storage(3).await;
    let mut client = Client::open(&cluster, 1).await;
    let short = client.create("short").await;
    let long = client.create("long").await;
    client.commit(short, ChunkId([1; 32]), &[1, 2]).await;
    let ids: Vec<ChunkId> = (0..10_000)
        .map(|index| ChunkId::derive(long, index, 0))
        .collect();
    client
        .publish(long, &ids, &[2, 3], true)
        .await
        .expect("publishes");
    let service = Service::new(
        cluster.raft(),
        leader::Controller::new(cluster.raft(), LeaderSettings::default()),
    );

    // While all others have the turns, its layout is not put together.
    let turns = service
        .long_layouts
        .clone()
        .acquire_many_owned(LONG_LAYOUTS_MAX as u32)
        .await;
    let by_id = |file: FileId| v1::GetFileRequest {
        by: Some(By::FileId(id_bytes(file.as_bytes()))),
    };
    let by_ino = v1::GetFileRequest {
        by: Some(By::Ino(client.lookup("long").await.expect("published").ino)),
    };
    let mut first = pin!(service.handle_get_file(by_id(long)));
    let mut second = pin!(service.handle_get_file(by_ino));
    assert!(poll!(first.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
    service
        .handle_get_file(by_id(short))
        .await
        .expect("a short file needs no turn");
    assert!(poll!(first.as_mut()).is_pending() && poll!(second.as_mut()).is_pending());
    drop(turns);
    for answer in [first.await, second.await] {
        let layout = answer
            .expect("is there")
            .layout
            .expect("a file has a layout");
        let (Layout::Replicated { chunks, .. }, nodes) = convert::layout(layout).expect("is valid");
        assert!(chunks.iter().map(|chunk| chunk.id).eq(ids.iter().copied()));
        assert_eq!(
            nodes.iter().map(|node| node.id.0).collect::<Vec<_>>(),
            [2, 3]
        );
    }

    // Others may run in the middle of the check before a publication.
    let committed = |id: &ChunkId| CommittedChunk {
        chunk: *id,
        length: 100,
        sha256: [1; 32],
        replicas: Default::default(),
        slots: 1,
    };
    let chunks: Vec<CommittedChunk> = ids.iter().map(committed).collect();
    let chunks: Vec<&CommittedChunk> = chunks.iter().collect();
    let session = SessionId(client.session);
    assert!(poll!(pin!(service.check_reach(session, 9, &chunks))).is_pending());
    assert!(poll!(pin!(service.check_reach(session, 9, &chunks[..1000]))).is_ready());
    cluster.stop().await;
}

#[tokio::test]
async fn a_change_of_a_long_file_is_published_without_the_rest() {
    let cluster = Cluster::start(LeaderSettings::default()).await;
    cluster.add_storage(3).await;
    let mut client = Client::open(&cluster, 1).await;
    let file = client.create("f").await;
    let mut ids: Vec<ChunkId> = (0..1000)
        .map(|index| ChunkId::derive(file, index, 0))
        .collect();
    client
        .publish(file, &ids, &[2, 3], false)
        .await
        .expect("publishes");
    let before = client.lookup("f").await.expect("published");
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
        .expect("publishes");
    let request = v1::GetFileRequest {
        by: Some(By::Ino(before.ino)),
    };
    let answer = client
        .meta
        .get_file(request)
        .await
        .expect("answers")
        .into_inner();
    let (Layout::Replicated { chunks, .. }, _) =
        convert::layout(answer.layout.expect("published")).expect("is valid");
    assert!(chunks.iter().map(|chunk| chunk.id).eq(ids));
    client
        .mutate(Op::CommitChanges(changes.clone()))
        .await
        .expect("the answer may have been lost");
    let others = v1::CommitChanges {
        chunks: vec![],
        ..changes
    };
    let refusal = client
        .mutate(Op::CommitChanges(others))
        .await
        .expect_err("another version is current");
    assert_eq!(refusal.code, ErrorCode::VersionConflict);
    cluster.stop().await;
}
