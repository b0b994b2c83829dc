//! Sessions, mutations and reads.

use dfs_proto::{
    convert::id_bytes,
    v1::{self, mutate_request::Op},
};
use dfs_types::{ChunkId, ErrorCode, InodeId, commit::NewLink, id::Pin};

use super::cluster::{TestClient, TestCluster, code, commit, fast_settings, mkdir, unlink};
use crate::{leader::LeaderSettings, test_support::new_file};

#[test]
fn session_limit_follows_the_memory() {
    for (gib, expected) in [(0_u64, 16_384), (4, 16_384), (64, 262_144)] {
        let settings = LeaderSettings::default().with_memory(gib << 30);
        assert_eq!(settings.sessions_max, expected);
    }
}

#[tokio::test]
async fn credential_at_its_session_limit_is_refused_and_reported() {
    let settings = LeaderSettings {
        sessions_max: 2,
        ..LeaderSettings::default()
    };
    let cluster = TestCluster::start(settings).await;
    TestClient::open(&cluster, 1).await;
    assert!(
        cluster
            .status()
            .await
            .credentials_at_session_limit
            .is_empty()
    );
    TestClient::open(&cluster, 2).await;
    assert_eq!(cluster.status().await.credentials_at_session_limit.len(), 1);

    let third = v1::OpenSessionRequest {
        client_id: vec![3; 16].into(),
        ..Default::default()
    };
    let mut meta = cluster.meta_as(cluster.admin_credentials());
    assert_eq!(code(meta.open_session(third).await), ErrorCode::Overloaded);
    // A retry finds its session, and another credential has a limit of its own.
    TestClient::open(&cluster, 2).await;
    let other = cluster.client_credentials(Default::default());
    TestClient::open_as(&cluster, &other, 3).await;
    cluster.stop().await;
}

#[tokio::test]
async fn retried_mutation_is_applied_once() {
    let cluster = TestCluster::start(LeaderSettings::default()).await;
    let mut client = TestClient::open(&cluster, 1).await;
    let first = client.send(1, mkdir("f")).await.expect("creates");
    let again = client
        .send(1, mkdir("f"))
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
            .ctime
            .map_or(0, |time| time.seconds * 1_000_000_000
                + i64::from(time.nanos))
            <= first.now_ns
            && first.now_ns <= again.now_ns
    );
    assert_eq!(
        client
            .send(2, mkdir("f"))
            .await
            .expect_err("exclusive")
            .code,
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        client
            .send(2, mkdir("f"))
            .await
            .expect_err("retry returns the cached error")
            .code,
        ErrorCode::AlreadyExists
    );
    assert_eq!(
        client
            .send(0, mkdir("g"))
            .await
            .expect_err("sequence number 0 is invalid")
            .code,
        ErrorCode::InvalidArgument
    );
    client.session += 100;
    assert_eq!(
        client.send(1, mkdir("h")).await.expect_err("nobody").code,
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
    assert_eq!(a.lookup("f").await, Err(ErrorCode::NotFound));
    let list = v1::ReadDirRequest {
        ino: InodeId::ROOT.0,
        ..Default::default()
    };
    let page = b.meta.read_dir(list).await.expect("lists").into_inner();
    assert_eq!(page.entries, []);
    a.commit_chunks(file, &[], &[]).await.expect("commits");
    let attr = b.lookup("f").await.expect("committed");
    assert_eq!((attr.ino, attr.size), (file.ino().0, 0));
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
    let made = a.mutate(mkdir("d")).await.expect("creates");
    let root = InodeId::ROOT;
    let dir = InodeId(made.attr.as_ref().expect("present").ino);
    check_dirs(&mut a, &made, &[root]).await;
    let first = a.allocate_inode().await;
    let second = a.allocate_inode().await;
    let files = [
        new_file(first, dir, b"f", NewLink::Exclusive),
        new_file(second, root, b"g", NewLink::Shared),
    ];
    let committed = a.mutate(commit(&files)).await.expect("commits");
    check_dirs(&mut a, &committed, &[root, dir]).await;
    let rename = v1::Rename {
        parent: dir.0,
        name: "f".into(),
        new_parent: root.0,
        new_name: "g".into(),
        ..Default::default()
    };
    let renamed = a.mutate(Op::Rename(rename)).await.expect("renames");
    check_dirs(&mut a, &renamed, &[root, dir]).await;
    let replaced = renamed.replaced.expect("the name was taken");
    assert_eq!((replaced.ino, replaced.nlink), (second.0, 0));
    let removed = a.mutate(unlink("g")).await.expect("removes");
    check_dirs(&mut a, &removed, &[root]).await;
    cluster.stop().await;
}

/// Checks that a response has the current attributes of exactly these directories.
async fn check_dirs(client: &mut TestClient, response: &v1::MutateResponse, dirs: &[InodeId]) {
    let mut current = Vec::new();
    for dir in dirs {
        let request = v1::GetAttrRequest { ino: dir.0 };
        let found = client.meta.get_attr(request).await.expect("exists");
        current.extend(found.into_inner().attr);
    }
    assert_eq!(response.dirs, current);
}

#[tokio::test]
async fn expired_session_loses_its_reservations() {
    let settings = LeaderSettings {
        session_lease: std::time::Duration::from_secs(2),
        ..fast_settings()
    };
    let cluster = TestCluster::start(settings).await;
    let mut a = TestClient::open(&cluster, 1).await;
    a.create("f").await;
    // The other session outlives the first one by renewing.
    let mut b = TestClient::open(&cluster, 2).await;
    while let Err(code) = b.reserve("f").await {
        assert_eq!(code, ErrorCode::AlreadyExists);
        b.renew(false, &[], &[]).await;
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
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
    let response = a.renew(false, &[Pin::Inode(InodeId(7))], &[]).await;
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
    for (ino, offset, expected) in [
        (77, 0, ErrorCode::NotFound),
        (InodeId::ROOT.0, 0, ErrorCode::IsDirectory),
        (77, u64::MAX, ErrorCode::InvalidArgument),
    ] {
        let request = v1::GetLayoutRequest {
            ino,
            offset,
            limit: 1,
            unless_data_version: Some(0),
        };
        assert_eq!(code(meta.get_layout(request).await), expected);
    }
    let files = vec![v1::FileCommit::default(); dfs_fsm::COMMIT_FILES_MAX + 1];
    let error = a
        .mutate(Op::Commit(v1::Commit { files }))
        .await
        .expect_err("too many files");
    assert!(error.message.contains("split the commit"), "{error}");
    let superseding = v1::FileCommit {
        create: Some(v1::NewInode {
            supersedes: Some(v1::SupersededFiles {
                parent: 1,
                names: vec!["part".into(); dfs_types::commit::SUPERSEDED_FILES_MAX],
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let files = vec![superseding; 2];
    let error = a
        .mutate(Op::Commit(v1::Commit { files }))
        .await
        .expect_err("too many superseded files");
    assert_eq!(error.code, ErrorCode::TooLarge, "{error}");
    assert_eq!(a.reserve("a/b").await, Err(ErrorCode::InvalidArgument));
    let unknown = v1::GetChunkLocationsRequest {
        chunk_ids: vec![id_bytes(ChunkId([1; ChunkId::LEN]).as_bytes())],
        ..Default::default()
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
        code(cluster.storage(1).register_node(invalid_request).await),
        ErrorCode::InvalidArgument
    );
    let long = a
        .mutate(mkdir(&"x".repeat(256)))
        .await
        .expect_err("name is too long");
    assert_eq!(long.code, ErrorCode::NameTooLong);
    cluster.stop().await;
}
