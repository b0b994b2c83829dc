//! The policies for expiry and for storage classes, and their previews.

use std::time::Duration;

use dfs_fsm::{FEATURE_VERSION_MAX, MetaState};
use dfs_proto::{
    HOLDER_HEADER, WIRE_VERSION,
    status::RpcError,
    v1::{self, mutate_request::Op, reserve_name_response},
};
use dfs_types::{ChunkId, ErrorCode, InodeId, commit::NewLink, id::Pin};

use super::cluster::{TestClient, TestCluster, code, commit, commit_results, fast_settings};
use crate::test_support::{CHUNK_LENGTH, append_chunks, new_file};

const ROOT: InodeId = InodeId::ROOT;
const FILE_BYTES: u64 = CHUNK_LENGTH as u64;
const TIMEOUT: Duration = Duration::from_secs(120);
/// The age at which files expire, in seconds.
const AGE_S: u32 = 120;
/// A step of the clock that lets files expire, and is too short to count as a jump.
const CLOCK_STEP: Duration = Duration::from_secs(150);

fn set_to(value: u64) -> Option<v1::SettingUpdate> {
    Some(v1::SettingUpdate { value: Some(value) })
}

fn classes(class: &str, cold_class: &str) -> Option<v1::ClassPolicy> {
    Some(v1::ClassPolicy {
        class: class.to_owned(),
        cold_class: cold_class.to_owned(),
        cold_after_s: None,
    })
}

/// A cluster with the storage nodes 1 to 3 in the class `ssd`, 4 and 5 in `hdd`, and one client.
struct Fixture {
    cluster: TestCluster,
    client: TestClient,
    /// The files that the client has open.
    pins: Vec<Pin>,
    files: u8,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = TestCluster::start_with_all_features(fast_settings()).await;
        let mut fixture = Self {
            client: TestClient::open(&cluster, 1).await,
            cluster,
            pins: Vec::new(),
            files: 0,
        };
        let is_upgraded =
            |state: &MetaState| state.cluster().header().feature_version >= FEATURE_VERSION_MAX;
        fixture.wait_until("the upgrade", is_upgraded).await;
        for (number, class) in (1..).zip(["ssd", "ssd", "ssd", "hdd", "hdd"]) {
            let request = v1::RegisterNodeRequest {
                node_uuid: vec![number; 16].into(),
                name: format!("storage-{number}"),
                address: format!("127.0.0.{number}:4000"),
                class: class.to_owned(),
                capacity_bytes: 1 << 40,
                incarnation: 1,
                wire_version: WIRE_VERSION,
                ..Default::default()
            };
            let registered = fixture.cluster.storage(number).register_node(request).await;
            registered.expect("registers");
        }
        fixture
    }

    async fn mkdir(&mut self, parent: InodeId, name: &str) -> InodeId {
        let mkdir = Op::Mkdir(v1::Mkdir {
            parent: parent.0,
            name: name.to_owned().into(),
            mode: 0o755,
            ..Default::default()
        });
        let response = self.client.mutate(mkdir).await.expect("creates");
        InodeId(response.attr.expect("present").ino)
    }

    /// Creates a file with one small chunk on the nodes 2, 3 and 4.
    async fn write(&mut self, parent: InodeId, name: &str) -> InodeId {
        self.files += 1;
        let ino = self.client.allocate_inode().await;
        let file = new_file(ino, parent, name.as_bytes(), NewLink::Exclusive);
        let file = append_chunks(file, &[ChunkId([self.files; ChunkId::LEN])], &[2, 3, 4]);
        let response = self.client.mutate(commit(&[file])).await.expect("commits");
        assert_eq!(commit_results(&response), [Ok(ino)]);
        ino
    }

    /// Begins to create a file, which is not committed.
    async fn reserve(&mut self, parent: InodeId, name: &str) {
        let request = v1::ReserveNameRequest {
            session_id: self.client.session,
            reservation: Some(v1::NameReservation {
                parent: parent.0,
                name: name.to_owned().into(),
                ino: self.client.allocate_inode().await.0,
                ..Default::default()
            }),
            exclusive: true,
        };
        let response = self.client.meta.reserve_name(request).await;
        let result = response.expect("reserves").into_inner().result;
        let Some(reserve_name_response::Result::Reserved(granted)) = result else {
            panic!("{result:?}");
        };
        self.client.reservations.insert(granted.ino, granted);
    }

    /// Creates a directory in the root, and makes it a subvolume.
    async fn create_subvolume(&mut self, name: &str) -> (InodeId, u32) {
        let root = self.mkdir(ROOT, name).await;
        let request = v1::CreateSubvolumeRequest { root: root.0 };
        let created = self.cluster.admin().create_subvolume(request).await;
        let subvolume = created.expect("creates").into_inner().subvolume;
        (root, subvolume.expect("present").id)
    }

    async fn set_policy(&self, request: v1::SetPolicyRequest) -> Result<(), RpcError> {
        self.cluster.admin().set_policy(request).await?;
        Ok(())
    }

    /// Returns the last response of a preview that counts everything.
    async fn preview(
        &self,
        dir: InodeId,
        policy: v1::SubvolumePolicy,
    ) -> Result<v1::PreviewPolicyResponse, RpcError> {
        let request = v1::PreviewPolicyRequest {
            ino: dir.0,
            policy: Some(policy),
            count_moves: true,
            count_expired: true,
        };
        let response = self.cluster.admin().preview_policy(request).await?;
        let mut stream = response.into_inner();
        loop {
            let response = stream.message().await?;
            let response = response.expect("the last response has `done`");
            if response.done {
                return Ok(response);
            }
        }
    }

    /// Sends the request with which the client opens a file that it has not cached.
    async fn get_layout(&mut self, holder: u64, ino: InodeId) -> v1::GetLayoutResponse {
        let mut request = tonic::Request::new(v1::GetLayoutRequest {
            ino: ino.0,
            ..Default::default()
        });
        request.metadata_mut().insert(HOLDER_HEADER, holder.into());
        let response = self.client.meta.get_layout(request).await;
        response.expect("is a file").into_inner()
    }

    fn names(&self, dir: InodeId) -> Vec<String> {
        let raft = self.cluster.raft();
        let page = raft.read_local(|state| state.namespace().readdir(dir, b"", 100));
        let entries = page.expect("is a directory").entries.into_iter();
        entries
            .map(|entry| String::from_utf8(entry.name).expect("is text"))
            .collect()
    }

    /// Renews the session meanwhile, because a pass of expiry waits for the open files of every
    /// client.
    async fn wait_until(&mut self, what: &str, condition: impl Fn(&MetaState) -> bool) {
        let waiting = async {
            while !self.cluster.raft().read_local(&condition) {
                self.client.renew(true, &self.pins, &[]).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let result = tokio::time::timeout(TIMEOUT, waiting).await;
        assert!(result.is_ok(), "timed out waiting for {what}");
    }

    async fn wait_until_trashed(&mut self, ino: InodeId) {
        let is_trashed = |state: &MetaState| state.namespace().trashed(ino).is_some();
        self.wait_until("the expiry of a file", is_trashed).await;
    }
}

#[tokio::test]
async fn expiry_spares_open_files_and_directories_in_use() {
    let mut fixture = Fixture::start().await;
    let (root, subvolume) = fixture.create_subvolume("scratch").await;
    let outer = fixture.mkdir(root, "outer").await;
    let emptied = fixture.mkdir(outer, "emptied").await;
    fixture.mkdir(outer, "idle").await;
    let busy = fixture.mkdir(outer, "busy").await;
    let mounted = fixture.mkdir(outer, "mounted").await;
    fixture.mkdir(outer, ".s3-uploads.7").await;
    fixture.mkdir(root, "user").await;
    let uploads = fixture.mkdir(root, ".s3-uploads").await;
    for dir in [emptied, uploads] {
        fixture.write(dir, "f").await;
    }
    let old = fixture.write(root, "old").await;
    let open = fixture.write(root, "open").await;
    fixture.cluster.raft().set_clock_ahead(CLOCK_STEP);
    fixture.write(root, "young").await;
    fixture.reserve(busy, "new").await;
    // The leader has not heard of these when the policy is set.
    fixture.pins = vec![Pin::Inode(open), Pin::Inode(mounted)];
    let request = v1::SetPolicyRequest {
        subvolume,
        trash_retention_ns: set_to(1 << 50),
        expire_after_s: set_to(AGE_S.into()),
        ..Default::default()
    };
    fixture.set_policy(request).await.expect("sets the policy");

    // So few entries are removed by one command.
    fixture.wait_until_trashed(old).await;
    assert_eq!(
        fixture.names(root),
        [".s3-uploads", "open", "outer", "user", "young"]
    );
    assert_eq!(
        fixture.names(outer),
        [".s3-uploads.7", "busy", "emptied", "mounted"]
    );
    assert!(fixture.names(emptied).is_empty());
    assert_eq!(fixture.names(uploads), ["f"]);

    fixture.pins.clear();
    fixture.wait_until_trashed(open).await;
    assert_eq!(fixture.names(outer), [".s3-uploads.7", "busy", "emptied"]);
    fixture.cluster.stop().await;
}

/// A client reports a file only with the next renewal of its session, which may come after the
/// removal.
#[tokio::test]
async fn file_that_is_opened_after_the_last_report_does_not_expire() {
    let mut fixture = Fixture::start().await;
    let (root, subvolume) = fixture.create_subvolume("scratch").await;
    let cached = fixture.write(root, "cached").await;
    let requested = fixture.write(root, "requested").await;
    let unused = fixture.write(root, "unused").await;
    fixture.cluster.raft().set_clock_ahead(CLOCK_STEP);
    let holder = fixture.client.renew_leases(0, 0).await.holder;
    assert_ne!(fixture.get_layout(holder, cached).await.lease, 0);
    let request = v1::SetPolicyRequest {
        subvolume,
        trash_retention_ns: set_to(1 << 50),
        expire_after_s: set_to(AGE_S.into()),
        ..Default::default()
    };
    fixture.set_policy(request).await.expect("sets the policy");

    // The client has reported no open file so far. It opens one from its cache just before the
    // recall arrives.
    let recalled = async {
        loop {
            fixture.client.renew(true, &[], &[]).await;
            let response = fixture.client.renew_leases(holder, 0).await;
            if !response.recalls.is_empty() {
                return response.position;
            }
        }
    };
    let serial = tokio::time::timeout(TIMEOUT, recalled).await;
    let serial = serial.expect("the files are recalled");
    fixture.pins = vec![Pin::Inode(cached)];
    fixture.client.renew_leases(holder, serial).await;
    // It has to ask for the other one, and does not get to report it.
    assert_eq!(fixture.get_layout(holder, requested).await.lease, 0);

    fixture.wait_until_trashed(unused).await;
    assert_eq!(fixture.names(root), ["cached", "requested"]);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn preview_counts_what_would_expire_and_move() {
    let mut fixture = Fixture::start().await;
    let root = fixture.mkdir(ROOT, "logs").await;
    let dir = fixture.mkdir(root, "dir").await;
    fixture.write(ROOT, "outside").await;
    fixture.write(root, "a").await;
    fixture.write(dir, "b").await;
    fixture.cluster.raft().set_clock_ahead(CLOCK_STEP);
    fixture.write(root, "young").await;
    for (retention_ns, for_good) in [(0, 2), (1 << 50, 0)] {
        let policy = v1::SubvolumePolicy {
            trash_retention_ns: Some(retention_ns),
            classes: classes("ssd", ""),
            expiry: Some(v1::Expiry {
                after_s: AGE_S,
                is_rule: false,
            }),
            ..Default::default()
        };
        let preview = fixture.preview(root, policy).await.expect("is possible");
        let expiring = preview.expiring.expect("present");
        assert_eq!((expiring.inodes, expiring.bytes), (2, 2 * FILE_BYTES));
        assert_eq!(preview.expiring_paths, ["/logs/a", "/logs/dir/b"]);
        assert_eq!(preview.expiring_for_good, for_good);
        let moving = Vec::from_iter(preview.moving);
        assert_eq!(moving, [("ssd".to_owned(), 3 * FILE_BYTES)]);
        assert_eq!(preview.effective.expect("present").replicas, Some(3));
    }
    assert_eq!(fixture.names(root), ["a", "dir", "young"]);
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn node_that_reports_no_class_keeps_its_class() {
    let fixture = Fixture::start().await;
    let request = v1::RegisterNodeRequest {
        node_uuid: vec![4; 16].into(),
        name: "storage-4".to_owned(),
        address: "127.0.0.4:4000".to_owned(),
        capacity_bytes: 1 << 40,
        incarnation: 2,
        wire_version: WIRE_VERSION,
        ..Default::default()
    };
    let registered = fixture.cluster.storage(4).register_node(request).await;
    registered.expect("registers");
    let nodes = fixture.cluster.status().await.nodes;
    let node = nodes.iter().find(|node| node.name == "storage-4");
    assert_eq!(node.expect("is listed").class, "hdd");
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn class_policy_that_the_nodes_cannot_satisfy_is_refused() {
    let mut fixture = Fixture::start().await;
    let (root, subvolume) = fixture.create_subvolume("v").await;
    fixture.write(root, "f").await;
    let tiered = |subvolume, replicas| v1::SetPolicyRequest {
        subvolume,
        replicas,
        classes: classes("ssd", "hdd"),
        ..Default::default()
    };
    let previewed = v1::SubvolumePolicy {
        classes: classes("ssd", "hdd"),
        ..Default::default()
    };
    for outcome in [
        fixture.preview(root, previewed).await.map(drop),
        fixture.set_policy(tiered(subvolume, None)).await,
        fixture.set_policy(tiered(0, None)).await,
    ] {
        let error = outcome.expect_err("is refused");
        let reason = "the class hdd has 2 storage nodes in service, too few for 3 replicas";
        assert_eq!(error.code, ErrorCode::NotPermitted);
        assert!(error.message.contains(reason), "{error}");
    }
    let overview = fixture.cluster.status().await.storage_classes;
    assert!(!overview.expect("present").in_use);

    let accepted = fixture.set_policy(tiered(subvolume, set_to(2))).await;
    accepted.expect("two nodes can hold two replicas");
    let raised = v1::SetPolicyRequest {
        subvolume,
        replicas: set_to(3),
        ..Default::default()
    };
    let refusal = fixture.set_policy(raised).await.expect_err("is refused");
    assert_eq!(refusal.code, ErrorCode::NotPermitted);

    let overview = fixture.cluster.status().await.storage_classes;
    let statuses = overview.expect("present").classes;
    let incoming = statuses.iter().map(|class| {
        assert_eq!(class.problem, "");
        (class.name.as_str(), class.incoming.expect("present").chunks)
    });
    assert_eq!(Vec::from_iter(incoming), [("hdd", 0), ("ssd", 1)]);

    let on_flash = v1::SetPolicyRequest {
        classes: classes("ssd", "ssd"),
        ..Default::default()
    };
    let accepted = fixture.set_policy(on_flash).await;
    accepted.expect("three nodes can hold three replicas");
    let raised = v1::SetReplicationRequest {
        replication: 4,
        ..Default::default()
    };
    let refusal = fixture.cluster.admin().set_replication(raised).await;
    let error = RpcError::from(refusal.expect_err("is refused"));
    assert!(error.message.contains("too few for 4 replicas"), "{error}");
    fixture.cluster.stop().await;
}

#[tokio::test]
async fn classes_and_expiry_wait_for_the_upgrade_of_all_metadata_nodes() {
    let cluster = TestCluster::start(fast_settings()).await;
    let with_classes = v1::SetPolicyRequest {
        classes: classes("ssd", ""),
        ..Default::default()
    };
    let with_expiry = v1::SetPolicyRequest {
        subvolume: 1,
        expire_after_s: set_to(AGE_S.into()),
        ..Default::default()
    };
    for request in [with_classes, with_expiry] {
        let response = cluster.admin().set_policy(request).await;
        assert_eq!(code(response), ErrorCode::InvalidArgument);
    }
    cluster.stop().await;
}
