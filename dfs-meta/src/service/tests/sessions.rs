//! Sessions, mutations and reads.

use dfs_common::{ChunkId, ErrorCode, FileId, InodeId};
use dfs_proto::{
    convert::id_bytes,
    v1::{self, get_file_request::By, mutate_request::Op},
};

use super::cluster::{CHUNK_SIZE, TestClient, TestCluster, code, create, fast_settings, unlink};
use crate::leader::LeaderSettings;

#[tokio::test]
async fn retried_mutation_is_applied_once() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let first = client.send(1, create("f")).await.expect("creates");
    let again = client
        .send(1, create("f"))
        .await
        .expect("retry returns the cached response");
    assert_eq!(
        first,
        v1::MutateResponse {
            now_ns: first.now_ns,
            ..again
        }
    );
    assert!(
        first
            .attr
            .as_ref()
            .expect("response has attributes")
            .ctime_ns
            <= first.now_ns
            && first.now_ns <= again.now_ns
    );
    assert_eq!(
        client
            .send(2, create("f"))
            .await
            .expect_err("exclusive")
            .code,
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        client
            .send(2, create("f"))
            .await
            .expect_err("retry returns the cached error")
            .code,
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        client
            .send(0, create("g"))
            .await
            .expect_err("sequence number 0 is invalid")
            .code,
        ErrorCode::InvalidArgument
    );
    client.session += 100;
    assert_eq!(
        client.send(1, create("h")).await.expect_err("nobody").code,
        ErrorCode::SessionExpired
    );
    cluster.stop().await;
}

#[tokio::test]
async fn file_becomes_visible_at_commit() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let mut b = TestClient::open(&cluster, 2).await;
    let file = a.create("f").await;
    assert!(a.lookup("f").await.is_ok());
    assert_eq!(b.lookup("f").await, Err(ErrorCode::NotFound));
    let list = |session_id| v1::ReadDirRequest {
        ino: InodeId::ROOT.0,
        session_id,
        with_attrs: true,
        ..Default::default()
    };
    let mut names = async |session| {
        let page = a
            .meta
            .read_dir(list(session))
            .await
            .expect("lists")
            .into_inner();
        page.entries
            .into_iter()
            .map(|entry| entry.name)
            .collect::<Vec<_>>()
    };
    assert_eq!((names(a.session).await.len(), names(0).await.len()), (1, 0));
    let commit = v1::CommitFile {
        file_id: id_bytes(file.as_bytes()),
        size: 0,
        release_lease: true,
        ..Default::default()
    };
    a.mutate(Op::CommitFile(commit))
        .await
        .expect("an empty file has no chunks");
    let attr = b.lookup("f").await.expect("committed");
    assert_eq!((attr.size, &attr.file_id[..]), (0, file.as_bytes()));
    let found = b
        .meta
        .get_file(v1::GetFileRequest {
            by: Some(By::Ino(attr.ino)),
        })
        .await
        .expect("file has a layout")
        .into_inner();
    assert_eq!(
        found.layout.expect("file has a layout").chunk_size,
        CHUNK_SIZE
    );
    let listed = b
        .meta
        .list_files(v1::ListFilesRequest::default())
        .await
        .expect("lists")
        .into_inner();
    assert_eq!(
        (
            listed.files[0].path.as_ref(),
            listed.files.len(),
            listed.end
        ),
        (&b"/f"[..], 1, true)
    );
    let close = v1::CloseSessionRequest {
        session_id: a.session,
    };
    a.meta.close_session(close).await.expect("closes");
    a.meta
        .close_session(close)
        .await
        .expect("closing is idempotent");
    assert_eq!(
        a.mutate(unlink("f"))
            .await
            .expect_err("session is closed")
            .code,
        ErrorCode::SessionExpired
    );
    cluster.stop().await;
}

#[tokio::test]
async fn responses_include_parent_attributes() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let dir = v1::Mkdir {
        parent: InodeId::ROOT.0,
        name: "d".into(),
        mode: 0o700,
        ..Default::default()
    };
    let parent = a
        .mutate(Op::Mkdir(dir))
        .await
        .expect("makes")
        .attr
        .expect("attributes")
        .ino;
    let create = v1::Create {
        parent,
        name: "f".into(),
        mode: 0o600,
        exclusive: true,
        nonce: vec![1; 16].into(),
        ..Default::default()
    };
    let created = a.mutate(Op::Create(create)).await.expect("creates");
    let commit = v1::CommitFile {
        file_id: created.file_id.clone(),
        release_lease: true,
        ..Default::default()
    };
    let first = dir_generation(&mut a, created).await;
    let committed = a.mutate(Op::CommitFile(commit)).await.expect("commits");
    let second = dir_generation(&mut a, committed).await;
    let removed = a
        .mutate(Op::Unlink(v1::Unlink {
            parent,
            name: "f".into(),
        }))
        .await
        .expect("removes");
    let third = dir_generation(&mut a, removed).await;
    assert!(
        first < second && second < third,
        "create, commit and unlink each change the directory"
    );
    cluster.stop().await;
}

/// Checks that a response has the current attributes of a directory, and returns their generation.
async fn dir_generation(client: &mut TestClient, response: v1::MutateResponse) -> u64 {
    let dir_attr = response
        .dir
        .expect("response has the directory's attributes");
    let request = v1::GetAttrRequest {
        ino: dir_attr.ino,
        session_id: client.session,
    };
    let current = client
        .meta
        .get_attr(request)
        .await
        .expect("exists")
        .into_inner()
        .attr;
    assert_eq!(current.as_ref(), Some(&dir_attr));
    dir_attr.generation
}

#[tokio::test]
async fn expired_session_loses_its_reservations() {
    let settings = LeaderSettings {
        session_lease: std::time::Duration::from_millis(300),
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut a = TestClient::open(&cluster, 1).await;
    a.create("f").await;
    let mut last = a.lookup("f").await;
    for _ in 0..200 {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        last = a.lookup("f").await;
        if last.is_err() {
            break;
        }
    }
    assert_eq!(last, Err(ErrorCode::NotFound));
    let renewal = v1::RenewSessionRequest {
        session_id: a.session,
        ..Default::default()
    };
    assert_eq!(
        code(a.meta.renew_session(renewal).await),
        ErrorCode::SessionExpired
    );
    cluster.stop().await;
}

#[tokio::test]
async fn new_session_needs_no_full_renewal() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let response = a.renew(false, &[FileId([1; 16])], &[]).await;
    assert!(
        !response.need_full,
        "this leader opened the session, so it knows all pins"
    );
    assert_eq!(response.leader_term, cluster.meta_status().await.term);
    cluster.stop().await;
}

#[tokio::test]
async fn malformed_requests_are_rejected() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut a = TestClient::open(&cluster, 1).await;
    let mut meta = cluster.meta();
    assert_eq!(
        code(meta.open_session(v1::OpenSessionRequest::default()).await),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        code(meta.get_file(v1::GetFileRequest::default()).await),
        ErrorCode::InvalidArgument
    );
    let short = v1::GetFileRequest {
        by: Some(By::FileId(vec![1; 3].into())),
    };
    assert_eq!(code(meta.get_file(short).await), ErrorCode::InvalidArgument);
    let gone = v1::GetFileRequest {
        by: Some(By::FileId(vec![1; 16].into())),
    };
    assert_eq!(code(meta.get_file(gone).await), ErrorCode::VersionDeleted);
    let unknown = v1::GetChunkLocationsRequest {
        chunk_ids: vec![id_bytes(ChunkId([1; 32]).as_bytes())],
    };
    assert!(
        meta.get_chunk_locations(unknown)
            .await
            .expect("responds")
            .into_inner()
            .chunks
            .is_empty()
    );
    let many = v1::AllocateChunksRequest {
        session_id: a.session,
        count: 257,
        ..Default::default()
    };
    assert_eq!(
        code(meta.allocate_chunks(many).await),
        ErrorCode::InvalidArgument
    );
    assert_eq!(
        code(
            meta.mutate(v1::MutateRequest {
                seq: 1,
                ..Default::default()
            })
            .await
        ),
        ErrorCode::InvalidArgument
    );
    let invalid_request = v1::RegisterNodeRequest {
        wire_version: dfs_proto::WIRE_VERSION,
        ..Default::default()
    };
    assert_eq!(
        code(meta.register_node(invalid_request).await),
        ErrorCode::InvalidArgument
    );
    let long = a
        .mutate(create(&"x".repeat(256)))
        .await
        .expect_err("name is too long");
    assert_eq!(long.code, ErrorCode::NameTooLong);
    cluster.stop().await;
}
