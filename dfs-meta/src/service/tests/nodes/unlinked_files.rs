//! The limit on the unlinked open files of a subvolume.

use dfs_proto::status::RpcError;
use dfs_types::{
    ChunkSlice, InodeId,
    commit::{Edit, FileCommit, NewLink},
};

use super::*;
use crate::{
    service::tests::cluster::{CHUNK_SIZE, commit, commit_results, mkdir},
    test_support::{append_chunks, new_file},
};

const QUOTA_BYTES: u32 = 64 << 20;
/// The number of files of the size of the quota that fit into twice the quota plus 256 MiB.
const FILES_MAX: usize = 6;

/// Returns the commit of a new file with one chunk.
async fn small_file(client: &mut TestClient, dir: InodeId, name: &[u8]) -> FileCommit {
    let ino = client.allocate_inode().await;
    let chunk = ChunkId::derive(UploadId::generate(ino), 0, 0);
    append_chunks(
        new_file(ino, dir, name, NewLink::Exclusive),
        &[chunk],
        &[1, 2, 3],
    )
}

/// Creates an open file without a name that is as large as the quota.
async fn create_temporary(client: &mut TestClient, dir: InodeId) -> InodeId {
    let ino = client.allocate_inode().await;
    client.renew(false, &[Pin::Inode(ino)], &[]).await;
    let chunk = ChunkId::derive(UploadId::generate(ino), 0, 0);
    let mut file = append_chunks(new_file(ino, dir, b"", NewLink::None), &[chunk], &[1, 2, 3]);
    file.chunks[0].length = CHUNK_SIZE;
    let whole = ChunkSlice {
        chunk: 0,
        offset: 0,
        length: CHUNK_SIZE,
    };
    file.edits = vec![Edit::Append(whole); (QUOTA_BYTES / CHUNK_SIZE) as usize];
    let response = client.mutate(commit(&[file])).await.expect("commits");
    assert_eq!(commit_results(&response), [Ok(ino)]);
    ino
}

#[tokio::test]
async fn excess_stops_new_data_and_open_files_are_never_released() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let mut nodes = FakeStorageNodes::start(&cluster, 3).await;
    let created = client.mutate(mkdir("v")).await.expect("creates");
    let root = InodeId(created.attr.expect("present").ino);
    let request = v1::CreateSubvolumeRequest { root: root.0 };
    let response = cluster.admin().create_subvolume(request).await;
    let subvolume = response.expect("marks").into_inner().subvolume;
    let subvolume = subvolume.expect("present").id;
    let request = v1::SetQuotaRequest {
        subvolume,
        bytes: Some(v1::SettingUpdate {
            value: Some(QUOTA_BYTES.into()),
        }),
        inodes: None,
    };
    cluster.admin().set_quota(request).await.expect("sets");
    let leader = cluster.controller().leader().await.expect("leads");

    let mut files = Vec::new();
    for _ in 0..FILES_MAX {
        files.push(create_temporary(&mut client, root).await);
    }
    leader.measure_unlinked_files().await;
    let request = v1::AllocateChunksRequest {
        session_id: client.session,
        count: 1,
        subvolume,
        ..Default::default()
    };
    let allocated = client.meta.allocate_chunks(request.clone()).await;
    allocated.expect("the files fit");

    let excess = create_temporary(&mut client, root).await;
    files.push(excess);
    leader.measure_unlinked_files().await;
    let refused = client.meta.allocate_chunks(request).await;
    let error = RpcError::from(refused.expect_err("one file too many"));
    assert_eq!(error.code, ErrorCode::QuotaExceeded);
    assert!(error.message.contains("cannot write to /v"), "{error}");
    let next_step = format!("dfsctl clients remove {}", client.session);
    assert!(error.message.contains(&next_step), "{error}");

    // A client that needs no placement is refused too, but only for new data in the subvolume.
    let inside = small_file(&mut client, root, b"inside").await;
    let outside = small_file(&mut client, InodeId::ROOT, b"outside").await;
    let empty = new_file(
        client.allocate_inode().await,
        root,
        b"empty",
        NewLink::Exclusive,
    );
    let expected = [
        Err(ErrorCode::QuotaExceeded),
        Ok(outside.ino),
        Ok(empty.ino),
    ];
    let response = client.mutate(commit(&[inside, outside, empty])).await;
    assert_eq!(commit_results(&response.expect("applies")), expected);

    // Garbage is released oldest first, so the round that releases `closed` has seen all `files`.
    let closed = create_temporary(&mut client, InodeId::ROOT).await;
    for node in &mut nodes.0 {
        node.used_bytes = CAPACITY;
    }
    nodes.heartbeat_round(&[]).await;
    client.renew(false, &[], &[Pin::Inode(closed)]).await;
    let chunks = files.len() as u64;
    nodes.until_released(&cluster, &mut client, chunks).await;
    let exists = |ino| {
        cluster
            .raft()
            .read_local(|state| state.namespace().getattr(ino).is_ok())
    };
    assert!(files.into_iter().all(exists));

    client.renew(false, &[], &[Pin::Inode(excess)]).await;
    leader.measure_unlinked_files().await;
    let file = small_file(&mut client, root, b"inside").await;
    let ino = file.ino;
    let response = client.mutate(commit(&[file])).await.expect("applies");
    assert_eq!(commit_results(&response), [Ok(ino)]);
    cluster.stop().await;
}
