//! Who may set the lifecycle rules of a bucket, and what they change.

use std::{collections::BTreeMap, time::Duration};

use dfs_fsm::{Command, LIFECYCLE_VERSION};
use dfs_proto::{
    status::RpcError,
    v1::{self, admin_service_client::AdminServiceClient, mutate_request::Op},
};
use dfs_rpc::transport::Channel;
use dfs_types::{
    ErrorCode, InodeId,
    commit::NewLink,
    credential::{AccessScope, IdentityMapping},
};

use super::cluster::{TestClient, TestCluster, commit, fast_settings};
use crate::test_support::new_file;

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn scope(path: &str) -> AccessScope {
    AccessScope {
        path: path.parse().expect("valid"),
        ..AccessScope::default()
    }
}

fn rules(list: &[(&str, u32)]) -> BTreeMap<String, u32> {
    let list = list.iter();
    list.map(|&(prefix, days)| (prefix.to_owned(), days * 24 * 3600))
        .collect()
}

async fn mkdir(client: &mut TestClient, parent: u64, name: &str) -> u64 {
    let op = Op::Mkdir(v1::Mkdir {
        parent,
        name: name.to_owned().into(),
        mode: 0o777,
        ..Default::default()
    });
    let response = client.mutate(op).await.expect("creates");
    response.attr.expect("present").ino
}

/// A credential that accesses the rules of the bucket `data`.
struct TestKey(AdminServiceClient<Channel>);

impl TestKey {
    async fn send(
        &mut self,
        replacement: Option<v1::BucketRules>,
    ) -> Result<v1::BucketLifecycleResponse, RpcError> {
        let request = v1::BucketLifecycleRequest {
            bucket: "data".to_owned(),
            replacement,
        };
        let response = self.0.bucket_lifecycle(request).await;
        Ok(response.map_err(RpcError::from)?.into_inner())
    }

    async fn get(&mut self) -> Result<BTreeMap<String, u32>, ErrorCode> {
        let response = self.send(None).await.map_err(|error| error.code)?;
        Ok(response.rules.expect("present").after_s)
    }

    /// Repeats the request while it is pending, as the protocol requires.
    async fn put(&mut self, list: &[(&str, u32)]) -> Result<(), RpcError> {
        let replacement = Some(v1::BucketRules {
            after_s: rules(list),
        });
        let replacing = async {
            while self.send(replacement.clone()).await?.is_pending {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok::<(), RpcError>(())
        };
        let result = tokio::time::timeout(TIMEOUT, replacing).await;
        result.expect("the conversions end")
    }

    async fn refusal(&mut self, list: &[(&str, u32)]) -> ErrorCode {
        self.put(list).await.expect_err("is refused").code
    }
}

/// A cluster with the directories `/data/logs` and `/secret`.
struct BucketFixture {
    cluster: TestCluster,
    client: TestClient,
    bucket: u64,
    logs: u64,
}

impl BucketFixture {
    async fn start() -> Self {
        let cluster = TestCluster::start_with_all_features(fast_settings()).await;
        let upgrading = async {
            let raft = cluster.raft();
            while raft.read_local(|state| state.cluster().header().feature_version)
                < LIFECYCLE_VERSION
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let upgraded = tokio::time::timeout(TIMEOUT, upgrading).await;
        upgraded.expect("the feature version is raised");
        Self::populate(cluster).await
    }

    async fn populate(cluster: TestCluster) -> Self {
        let mut client = TestClient::open(&cluster, 1).await;
        let bucket = mkdir(&mut client, InodeId::ROOT.0, "data").await;
        let logs = mkdir(&mut client, bucket, "logs").await;
        mkdir(&mut client, InodeId::ROOT.0, "secret").await;
        Self {
            cluster,
            client,
            bucket,
            logs,
        }
    }

    fn key(&self, scope: AccessScope) -> TestKey {
        let credentials = self.cluster.client_credentials(scope);
        let channel = self.cluster.channel_as(&credentials);
        TestKey(AdminServiceClient::new(channel))
    }

    fn subvolume_ids(&self) -> Vec<u32> {
        self.cluster.raft().read_local(|state| {
            let subvolumes = state.namespace().subvolumes().iter();
            subvolumes.map(|subvolume| subvolume.id.0).collect()
        })
    }
}

#[tokio::test]
async fn lifecycle_rules_need_the_right_to_remove_the_whole_bucket() {
    let fixture = BucketFixture::start().await;
    let wanted = [("", 9), ("logs/", 5)];
    let mapped = AccessScope {
        identity: IdentityMapping::RootSquash,
        ..scope("/data")
    };
    for denied in [scope("/data/logs"), scope("/dat"), scope("/secret"), mapped] {
        let mut key = fixture.key(denied);
        assert_eq!(key.refusal(&wanted).await, ErrorCode::PermissionDenied);
        assert_eq!(key.get().await, Err(ErrorCode::PermissionDenied));
    }
    let mut reader = fixture.key(AccessScope {
        read_only: true,
        ..scope("/data")
    });
    assert_eq!(reader.refusal(&wanted).await, ErrorCode::ReadOnly);
    assert!(fixture.subvolume_ids().is_empty());

    let mut owner = fixture.key(scope("/data"));
    owner.put(&wanted).await.expect("allowed");
    assert_eq!(reader.get().await, Ok(rules(&wanted)));
    let created = fixture.subvolume_ids();
    owner.put(&wanted).await.expect("allowed");
    assert_eq!(fixture.subvolume_ids(), created);
    owner.put(&[]).await.expect("allowed");
    assert!(fixture.subvolume_ids().is_empty());

    let enter = Command::EnterSafeMode("test".to_owned());
    let entered = fixture.cluster.controller().apply(enter).await;
    entered.expect("enters safe mode");
    assert_eq!(owner.refusal(&wanted).await, ErrorCode::ReadOnly);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn refused_lifecycle_rules_change_nothing_and_reveal_nothing() {
    let mut fixture = BucketFixture::start().await;
    let symlink = Op::Symlink(v1::Symlink {
        parent: fixture.bucket,
        name: "link".into(),
        target: "/secret".into(),
        uid: 0,
        gid: 0,
    });
    let ino = fixture.client.allocate_inode().await;
    let file = new_file(ino, InodeId(fixture.bucket), b"secret", NewLink::Exclusive);
    let link = Op::Link(v1::Link {
        ino: ino.0,
        parent: fixture.logs,
        name: "f".into(),
    });
    for op in [symlink, commit(&[file]), link] {
        fixture.client.mutate(op).await.expect("succeeds");
    }
    mkdir(&mut fixture.client, fixture.bucket, "tmp").await;
    let mut key = fixture.key(scope("/data"));
    key.put(&[("tmp/", 5)]).await.expect("allowed");
    let before = fixture.subvolume_ids();

    for prefix in ["link/", "../secret/", "/", "logs", "tmp/.snapshot/"] {
        let code = key.refusal(&[(prefix, 1)]).await;
        assert_eq!(code, ErrorCode::InvalidArgument, "{prefix}");
    }
    assert_eq!(key.refusal(&[("missing/", 1)]).await, ErrorCode::NotFound);
    let error = key.put(&[("logs/", 1)]).await.expect_err("is blocked");
    assert_eq!(error.code, ErrorCode::CrossDevice);
    assert!(!error.message.contains("secret"), "{error}");
    assert_eq!(key.get().await, Ok(rules(&[("tmp/", 5)])));
    assert_eq!(fixture.subvolume_ids(), before);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn exemption_suspends_the_rules_below_it() {
    let fixture = BucketFixture::start().await;
    let mut key = fixture.key(scope("/data"));
    let wanted = [("logs/", 5)];
    key.put(&wanted).await.expect("allowed");
    let set_expiry = |value| v1::SetPolicyRequest {
        subvolume: fixture.subvolume_ids()[0],
        expire_after_s: Some(v1::SettingUpdate { value }),
        ..Default::default()
    };
    let exempted = fixture
        .cluster
        .admin()
        .set_policy(set_expiry(Some(0)))
        .await;
    exempted.expect("exempts the bucket");
    assert_eq!(key.get().await, Ok(rules(&[])));
    assert_eq!(key.refusal(&wanted).await, ErrorCode::PermissionDenied);

    let cleared = fixture.cluster.admin().set_policy(set_expiry(None)).await;
    cleared.expect("ends the exemption");
    assert_eq!(key.get().await, Ok(rules(&wanted)));
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn rules_of_a_bucket_that_was_moved_into_another_can_be_removed() {
    let mut fixture = BucketFixture::start().await;
    let mut key = fixture.key(scope("/"));
    key.put(&[("logs/", 5)]).await.expect("allowed");
    let root = InodeId::ROOT.0;
    let outer = mkdir(&mut fixture.client, root, "outer").await;
    for (name, new_parent) in [("data", outer), ("outer", root)] {
        let rename = Op::Rename(v1::Rename {
            parent: root,
            name: name.into(),
            new_parent,
            new_name: "data".into(),
            ..Default::default()
        });
        fixture.client.mutate(rename).await.expect("renames");
    }
    assert_eq!(key.get().await, Ok(rules(&[("data/logs/", 5)])));

    key.put(&[]).await.expect("allowed");
    assert!(fixture.subvolume_ids().is_empty());
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn lifecycle_rules_wait_for_the_upgrade_of_all_metadata_nodes() {
    let fixture = BucketFixture::populate(TestCluster::start(fast_settings()).await).await;
    let mut key = fixture.key(scope("/data"));
    assert_eq!(key.refusal(&[("", 1)]).await, ErrorCode::InvalidArgument);
    assert!(fixture.subvolume_ids().is_empty());
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn rules_end_with_their_bucket_or_not_at_all() {
    let mut fixture = BucketFixture::start().await;
    let mut key = fixture.key(scope("/data"));
    let wanted = [("", 30), ("logs/", 5)];
    key.put(&wanted).await.expect("allowed");
    let parent = fixture.bucket;
    let removal = |names: &[&'static str]| {
        let subdirectories = names.iter().map(|name| v1::Subdirectory {
            parent,
            name: (*name).into(),
        });
        Op::Rmdir(v1::Rmdir {
            parent: InodeId::ROOT.0,
            name: "data".into(),
            ends_rule: true,
            subdirectories: subdirectories.collect(),
            ..Default::default()
        })
    };

    // Another client writes after the gateway has listed the bucket.
    mkdir(&mut fixture.client, parent, "new").await;
    let refused = fixture.client.mutate(removal(&["logs"])).await;
    assert_eq!(refused.expect_err("is refused").code, ErrorCode::NotEmpty);
    assert_eq!(key.get().await, Ok(rules(&wanted)));

    let removed = fixture.client.mutate(removal(&["logs", "new"])).await;
    removed.expect("removes");
    assert!(fixture.subvolume_ids().is_empty());
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn suspended_rule_stays_suspended_when_it_is_added_again() {
    let mut fixture = BucketFixture::start().await;
    let raft = fixture.cluster.raft();
    let retention = raft.propose(Command::SetTrashRetentionNs(i64::MAX / 2));
    retention.await.expect("commits").expect("applies");
    let mut key = fixture.key(scope("/data"));
    let wanted = [("logs/", 5)];
    key.put(&wanted).await.expect("allowed");
    // The restore of a tree suspends expiry.
    let parent = fixture.logs;
    let id = mkdir(&mut fixture.client, parent, "tree").await;
    mkdir(&mut fixture.client, id, "content").await;
    let removal = Op::RemoveTree(v1::RemoveTree {
        parent,
        name: "tree".into(),
    });
    fixture.client.mutate(removal).await.expect("removes");
    let restore = Op::Restore(v1::Restore {
        id,
        parent,
        name: "tree".into(),
        is_relocation: false,
    });
    fixture.client.mutate(restore).await.expect("restores");

    key.put(&[]).await.expect("allowed");
    assert_eq!(key.get().await, Ok(rules(&[])));
    key.put(&wanted).await.expect("allowed");
    let is_suspended = fixture.cluster.raft().read_local(|state| {
        let logs = state.namespace().subvolume_of(InodeId(parent));
        let subvolumes = state.namespace().subvolumes();
        subvolumes.is_expiry_suspended(logs.expect("exists").id)
    });
    assert!(is_suspended);
    fixture.cluster.stop().await;
}
