//! New chunks whose last copies are on their way.

use super::*;

async fn figures(cluster: &Cluster) -> (u64, u64) {
    let status = cluster.status().await;
    (
        status.chunks.expect("told").under_replicated,
        status.replicating,
    )
}

fn fresh_for(fresh: Duration) -> LeaderSettings {
    let quick = quick();
    LeaderSettings {
        repair: RepairSettings {
            grace: fresh,
            ..quick.repair.clone()
        },
        ..quick
    }
}

#[tokio::test]
async fn a_new_chunk_is_told_apart_from_one_that_has_lost_a_copy() {
    let cluster = Cluster::start(fresh_for(Duration::from_secs(600))).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    let (_, chunk) = nodes.store(&mut client, "f", 2).await;
    nodes.store(&mut client, "g", 2).await;
    nodes.store(&mut client, "h", 3).await;
    assert_eq!(figures(&cluster).await, (2, 2));
    let node = &mut nodes.0[1];
    node.held.remove(&chunk);
    node.removed.push(id_bytes(chunk.as_bytes()));
    node.beat().await;
    assert_eq!(figures(&cluster).await, (2, 1));
    cluster.stop().await;
}

#[tokio::test]
async fn a_copy_that_does_not_come_in_time_is_missed() {
    let cluster = Cluster::start(fresh_for(Duration::ZERO)).await;
    let mut client = Client::open(&cluster, 1).await;
    let mut nodes = Nodes::start(&cluster, 3).await;
    nodes.store(&mut client, "f", 2).await;
    assert_eq!(figures(&cluster).await, (1, 0));
    cluster.stop().await;
}
