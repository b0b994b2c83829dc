//! Repair and trimming of chunks whose subvolume has its own replica target.

use dfs_types::{InodeId, commit::NewLink};

use super::*;
use crate::{
    service::tests::cluster::{commit, commit_results, mkdir},
    test_support::{append_chunks, new_file},
};

/// Four nodes with three replicas each of a chunk inside a subvolume and of one outside.
struct Scenario {
    cluster: TestCluster,
    client: TestClient,
    nodes: FakeStorageNodes,
    root: InodeId,
    subvolume: u32,
    inside: ChunkId,
    outside: ChunkId,
}

impl Scenario {
    async fn start() -> Self {
        let cluster = TestCluster::start(fast_settings()).await;
        let mut client = TestClient::open(&cluster, 1).await;
        let mut nodes = FakeStorageNodes::start(&cluster, 4).await;
        let (_, outside) = nodes.store(&mut client, "outside", 3).await;

        let created = client.mutate(mkdir("v")).await.expect("creates");
        let root = InodeId(created.attr.expect("present").ino);
        let request = v1::CreateSubvolumeRequest { root: root.0 };
        let response = cluster.admin().create_subvolume(request).await;
        let subvolume = response.expect("marks").into_inner().subvolume;

        let ino = client.allocate_inode().await;
        let inside = ChunkId::derive(UploadId::generate(ino), 0, 0);
        let mut replicas = Vec::new();
        for node in &mut nodes.0[..3] {
            node.stored.insert(inside);
            replicas.push(node.id);
        }
        let file = new_file(ino, root, b"inside", NewLink::Exclusive);
        let file = append_chunks(file, &[inside], &replicas);
        let response = client.mutate(commit(&[file])).await.expect("commits");
        assert_eq!(commit_results(&response), [Ok(ino)]);
        Self {
            cluster,
            client,
            nodes,
            root,
            subvolume: subvolume.expect("present").id,
            inside,
            outside,
        }
    }

    async fn set_replicas(&self, replicas: u64) {
        let request = v1::SetPolicyRequest {
            subvolume: self.subvolume,
            replicas: Some(v1::SettingUpdate {
                value: Some(replicas),
            }),
            ..Default::default()
        };
        let response = self.cluster.admin().set_policy(request).await;
        response.expect("the policy is valid");
    }

    fn stored_replicas(&self, chunk: ChunkId) -> usize {
        let nodes = self.nodes.0.iter();
        nodes.filter(|node| node.stored.contains(&chunk)).count()
    }

    fn recorded_replicas(&self, chunk: ChunkId) -> usize {
        let record = self
            .cluster
            .raft()
            .read_local(|state| state.chunks().get(chunk));
        record.expect("is referenced").replicas.len()
    }

    /// Runs heartbeat rounds until the chunk inside the subvolume has `count` replicas.
    async fn wait_for_replicas(&mut self, count: usize) {
        for _ in 0..300 {
            self.nodes.heartbeat_round(&[]).await;
            if self.stored_replicas(self.inside) == count
                && self.recorded_replicas(self.inside) == count
            {
                assert_eq!(self.stored_replicas(self.outside), 3);
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("timed out waiting for {count} replicas");
    }
}

#[tokio::test]
async fn repair_and_trim_follow_the_subvolume_policy() {
    let mut scenario = Scenario::start().await;
    for replicas in [4, 1, 2] {
        scenario.set_replicas(replicas).await;
        scenario.wait_for_replicas(replicas as usize).await;
    }
    scenario.cluster.stop().await;
}

#[tokio::test]
async fn chunk_that_only_a_snapshot_references_is_repaired_and_trimmed() {
    let mut scenario = Scenario::start().await;
    let request = v1::CreateSnapshotRequest {
        subvolume: scenario.subvolume,
        name: "before".into(),
        token: 1,
    };
    let response = scenario.cluster.admin().create_snapshot(request).await;
    response.expect("takes a snapshot");
    let unlink = v1::mutate_request::Op::Unlink(v1::Unlink {
        parent: scenario.root.0,
        name: Bytes::from_static(b"inside"),
        ..v1::Unlink::default()
    });
    scenario.client.mutate(unlink).await.expect("unlinks");
    for replicas in [4, 2] {
        scenario.set_replicas(replicas).await;
        scenario.wait_for_replicas(replicas as usize).await;
    }
    scenario.cluster.stop().await;
}

#[tokio::test]
async fn raising_the_subvolume_target_cancels_a_verified_trim() {
    let mut scenario = Scenario::start().await;
    scenario.set_replicas(2).await;
    // The newest node's replica leaves the metadata, but the command is not delivered yet.
    let third = scenario.nodes.0[2].id;
    let is_trimmed = |status: &v1::ClusterStatusResponse| {
        status
            .repair
            .is_some_and(|repair| repair.over_replicated == 0)
    };
    scenario
        .nodes
        .until(&scenario.cluster, &[third], is_trimmed)
        .await;
    assert_eq!(scenario.recorded_replicas(scenario.inside), 2);

    scenario.set_replicas(4).await;
    let response = scenario.nodes.node(third).heartbeat().await;
    assert!(response.delete.is_empty(), "the replica is needed again");
    scenario.cluster.stop().await;
}
