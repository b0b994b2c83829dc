//! Quotas, policies and tree removal.

use std::io;

use dfs_client::{
    CommitMode, CreateOutcome, Dfs, Error, ErrorCode, NewFile, OpenOptions, copy::UploadMode,
};
use dfs_fsm::{Command, CommandReply};
use dfs_proto::v1::{self, log_subvolume::Change};
use dfs_test_wait::wait_until;
use dfs_types::{
    InodeId, SubvolumeId,
    credential::{AccessScope, Role},
    subvolume::{Quota, SubvolumePolicy},
};

use crate::{CHUNK, Cluster, ROOT, pattern, proxy::Fault};

/// A cluster in which `/v` is a subvolume.
struct Fixture {
    cluster: Cluster,
    dfs: Dfs,
    root: InodeId,
    id: SubvolumeId,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = Cluster::start(1, 3).await;
        let dfs = Dfs::from(cluster.connect().await);
        let created = dfs.client().mkdir(ROOT, b"v", 0o777, 0, 0).await;
        let root = created.expect("created").attr.ino;
        let reply = propose(
            &cluster,
            v1::LogSubvolume::new(SubvolumeId::NONE, Change::Create(root.0)),
        )
        .await;
        let CommandReply::Subvolume { id } = reply else {
            panic!("unexpected reply {reply:?}");
        };
        Self {
            cluster,
            dfs,
            root,
            id,
        }
    }

    async fn limit_bytes(&self, bytes: usize) {
        let quota = Quota {
            bytes: Some(bytes as u64),
            inodes: None,
        };
        let change = v1::LogSubvolume::new(self.id, Change::SetQuota(quota.into()));
        propose(&self.cluster, change).await;
    }

    async fn set_policy(&self, policy: SubvolumePolicy) {
        let id = self.id;
        propose(
            &self.cluster,
            v1::LogSubvolume::new(id, Change::SetPolicy(policy.into())),
        )
        .await;
    }

    async fn set_replicas(&self, replicas: u32) {
        self.set_policy(SubvolumePolicy {
            replicas: Some(replicas),
            ..SubvolumePolicy::default()
        })
        .await;
    }
}

async fn propose(cluster: &Cluster, change: v1::LogSubvolume) -> CommandReply {
    let raft = cluster.nodes.raft(0);
    let result = raft.propose(Command::Subvolume(change)).await;
    result.expect("proposed").expect("applied")
}

#[track_caller]
fn code<T>(result: Result<T, Error>) -> ErrorCode {
    result.map(drop).expect_err("fails").code()
}

#[tokio::test]
async fn write_and_upload_stop_at_the_quota() -> io::Result<()> {
    let fixture = Fixture::start().await;
    fixture.limit_bytes(4 * CHUNK).await;
    let dfs = &fixture.dfs;
    let data = pattern(100 * CHUNK, 1);
    assert_eq!(
        code(dfs.write("/v/f", &data).await),
        ErrorCode::QuotaExceeded
    );

    let dir = tempfile::tempdir()?;
    let local = dir.path().join("f");
    std::fs::write(&local, &data)?;
    let upload = dfs.upload(&local, "/v/f", dir.path(), UploadMode::Restart, |_, _| {});
    assert_eq!(code(upload.await), ErrorCode::QuotaExceeded);
    // Each attempt stores at most four chunks, on three nodes.
    let puts = fixture.cluster.puts();
    assert!(puts <= 24, "{puts} replicas were stored");
    assert!(!dfs.exists("/v/f").await?);
    dfs.write("/outside", &data).await?;
    Ok(())
}

#[tokio::test]
async fn file_over_the_quota_does_not_fail_others_in_its_batch() -> io::Result<()> {
    let fixture = Fixture::start().await;
    let client = fixture.dfs.client();
    let mut files = Vec::new();
    for (name, length) in [(b"a", 9000), (b"b", 100), (b"c", 200)] {
        let created = client.create_file(fixture.root, name, NewFile::default());
        let CreateOutcome::Created(file) = created.await? else {
            panic!("the name is taken");
        };
        file.write_at(0, &pattern(length, 1)).await?;
        files.push(file);
    }
    fixture.limit_bytes(8000).await;
    let results = client.commit_files(&files, CommitMode::Foreground).await;
    let errors = results.iter().map(|r| r.as_ref().err().map(Error::code));
    assert!(errors.eq([Some(ErrorCode::QuotaExceeded), None, None]));
    Ok(())
}

#[tokio::test]
async fn commit_that_the_leader_refuses_for_one_file_does_not_fail_the_others() -> io::Result<()> {
    let fixture = Fixture::start().await;
    let client = fixture.dfs.client();
    let mut files = Vec::new();
    for dir in [fixture.root, ROOT] {
        let created = client.create_file(dir, b"f", NewFile::default());
        let CreateOutcome::Created(file) = created.await? else {
            panic!("the name is taken");
        };
        file.write_at(0, b"data").await?;
        files.push(file);
    }
    // The two requests that contain the first file.
    let refusal = Fault::Reject(ErrorCode::QuotaExceeded);
    fixture.cluster.meta().inject("Mutate", refusal, 2);
    let results = client.commit_files(&files, CommitMode::Foreground).await;
    let errors = results.iter().map(|r| r.as_ref().err().map(Error::code));
    assert!(errors.eq([Some(ErrorCode::QuotaExceeded), None]));
    Ok(())
}

#[tokio::test]
async fn full_quota_allows_rewrites_and_recovers_after_a_removal() -> io::Result<()> {
    let fixture = Fixture::start().await;
    fixture.limit_bytes(4 * CHUNK).await;
    let dfs = &fixture.dfs;
    dfs.write("/v/f", pattern(4 * CHUNK, 1)).await?;
    dfs.write("/v/f", pattern(4 * CHUNK, 2)).await?;
    let file = OpenOptions::new().write(true).open(dfs, "/v/f").await?;
    file.write_at(&pattern(3 * CHUNK, 3), 5).await?;
    file.close().await?;
    assert_eq!(code(dfs.write("/v/g", "x").await), ErrorCode::QuotaExceeded);
    dfs.remove_file("/v/f").await?;
    dfs.write("/v/g", pattern(4 * CHUNK, 4)).await?;
    Ok(())
}

#[tokio::test]
async fn raised_replica_policy_does_not_fail_an_open_file() -> io::Result<()> {
    let fixture = Fixture::start().await;
    fixture.set_replicas(1).await;
    let dfs = &fixture.dfs;
    let data = pattern(2 * CHUNK, 1);
    dfs.write("/v/f", &data).await?;
    assert_eq!(fixture.cluster.puts(), 2);
    assert_eq!(fixture.cluster.meta().calls("GetAttr"), 0);

    let file = dfs.create("/v/g").await?;
    file.write_at(&data, 0).await?;
    wait_until("the chunks are stored", || fixture.cluster.puts() == 4).await;
    fixture.set_replicas(3).await;
    file.close().await?;
    assert!(dfs.read("/v/g").await? == data);
    Ok(())
}

#[tokio::test]
async fn staged_commit_uses_the_write_quorum_of_the_subvolume() -> io::Result<()> {
    let fixture = Fixture::start().await;
    fixture.set_replicas(1).await;
    let dfs = &fixture.dfs;
    dfs.write("/v/f", "").await?;
    let file = OpenOptions::new().write(true).open(dfs, "/v/f").await?;
    for index in 0..9000 {
        file.write_at(b"x", 2 * index).await?;
    }
    file.close().await?;
    assert_eq!(dfs.metadata("/v/f").await?.len(), 17_999);
    Ok(())
}

#[tokio::test]
async fn write_once_file_is_sealed_when_its_creator_drops_it() -> io::Result<()> {
    let fixture = Fixture::start().await;
    let policy = SubvolumePolicy {
        write_once: true,
        ..SubvolumePolicy::default()
    };
    fixture.set_policy(policy).await;
    let dfs = &fixture.dfs;
    let file = dfs.create("/v/f").await?;
    file.write_at(b"a", 0).await?;
    file.sync_all().await?;
    file.write_at(b"b", 1).await?;
    file.close().await?;
    assert_eq!(code(dfs.create("/v/f").await), ErrorCode::NotPermitted);

    // The inode-level API leaves the check to the leader. Rewriting the same byte is harmless.
    let ino = dfs.client().lookup(fixture.root, b"f").await?.ino;
    let rejection = async {
        loop {
            let file = dfs.client().open_file(ino).await?;
            file.write_at(0, b"a").await?;
            if let Err(error) = file.commit(CommitMode::Foreground).await {
                return Ok::<_, Error>(error.code());
            }
        }
    };
    let rejection = tokio::time::timeout(crate::TEST_TIMEOUT, rejection).await??;
    assert_eq!(rejection, ErrorCode::NotPermitted);
    assert_eq!(dfs.read("/v/f").await?, b"ab");
    Ok(())
}

#[tokio::test]
async fn unnamed_file_can_be_named_only_in_its_subvolume() -> io::Result<()> {
    let fixture = Fixture::start().await;
    let client = fixture.dfs.client();
    let dir = client.getattr(fixture.root).await?;
    let file = client.create_unnamed(&dir, NewFile::default()).await?;
    file.write_at(0, b"x").await?;
    assert_eq!(
        code(file.set_name(ROOT, b"f").await),
        ErrorCode::CrossDevice
    );
    assert!(file.set_name(fixture.root, b"f").await?);
    let outcome = file.commit(CommitMode::Foreground).await?;
    assert_eq!(outcome.attr.subvolume, fixture.id);
    Ok(())
}

#[tokio::test]
async fn restricted_credential_sees_only_the_quota_of_its_scope() -> io::Result<()> {
    let fixture = Fixture::start().await;
    fixture.limit_bytes(CHUNK).await;
    for (path, expected) in [("/v/team", Some(CHUNK as u64)), ("/other", None)] {
        fixture.dfs.create_dir_all(path).await?;
        let scope = AccessScope {
            path: path.parse().expect("a valid path"),
            ..AccessScope::default()
        };
        let credentials = fixture.cluster.nodes.issue("team", Role::Client, scope);
        let dfs = Dfs::connect_with(fixture.cluster.options_as(credentials)).await?;
        let team = fixture.dfs.client().resolve(b"/v/team").await?.ino;
        assert_eq!(dfs.client().statfs(team).await?.quota.bytes, expected);
        if expected.is_some() {
            let written = dfs.write("/v/team/f", pattern(50 * CHUNK, 1)).await;
            assert_eq!(code(written), ErrorCode::QuotaExceeded);
            assert!(fixture.cluster.puts() <= 3, "refused before the upload");
        }
    }
    Ok(())
}

#[tokio::test]
async fn remove_dir_all_needs_one_mutation() -> io::Result<()> {
    let fixture = Fixture::start().await;
    let dfs = &fixture.dfs;
    dfs.create_dir_all("/v/a/b").await?;
    dfs.write("/v/a/b/f", "x").await?;
    let before = fixture.cluster.meta().calls("Mutate");
    dfs.remove_dir_all("/v/a").await?;
    assert_eq!(fixture.cluster.meta().calls("Mutate"), before + 1);
    assert!(!dfs.exists("/v/a").await?);
    Ok(())
}

#[tokio::test]
async fn upload_limit_is_retried_and_blames_no_node() -> io::Result<()> {
    let cluster = Cluster::start(1, 3).await;
    let dfs = Dfs::from(cluster.connect_impatient().await);
    cluster.inject_storage("PutChunk", Fault::Reject(ErrorCode::QuotaExceeded));
    assert_eq!(code(dfs.write("/f", "x").await), ErrorCode::QuotaExceeded);
    assert!(
        cluster.puts() > 1,
        "the node may have credited earlier uploads"
    );
    assert_eq!(dfs.client().avoided_nodes(), 0);
    cluster.heal();
    dfs.write("/f", "x").await?;
    Ok(())
}
