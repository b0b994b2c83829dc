//! Startup, registration and shutdown of storage nodes.

use dfs_fsm::{Command, CommandReply, LIFECYCLE_VERSION, MetaState, StorageNode};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert::{id_bytes, subvolume::storage_class_to_wire},
    status::RpcError,
    v1::{self, TimelinePosition},
};
use dfs_types::{ErrorCode, NodeId, Uuid, class::StorageClass, node::NodeLiveness};

use super::{
    admission::TimelineVerdict,
    disk_history,
    liveness::{NodeLoad, detector::FailureReporter},
};
use crate::leader::{Leader, LeaderError};

/// The registration request of a storage node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRegistration {
    /// Node identity, stored in its volumes.
    pub(crate) uuid: Uuid,
    /// Node name.
    pub(crate) name: String,
    /// `host:port`.
    pub(crate) address: String,
    /// Failure domain; may be empty.
    pub(crate) rack: String,
    /// Storage class; `None` from release 0.2.0, and if it depends on a disk that is offline.
    pub(crate) class: Option<StorageClass>,
    /// Its space and I/O load.
    pub(crate) load: NodeLoad,
    /// Random id of this run of the node's process.
    pub(crate) incarnation: u64,
    /// The timeline position: how far the metadata had advanced when the node last heard from a
    /// leader. See `admission`.
    pub(crate) seen: Option<TimelinePosition>,
}

/// Records that a node is starting. The node indexes its chunks before it registers, which takes
/// minutes on a full volume. While it keeps announcing itself it is not declared dead, so that a
/// restart causes no repair. `name` comes from the caller's credential, so that a node cannot make
/// this announcement for another node.
pub(crate) fn announce_startup(leader: &Leader, uuid: Uuid, name: &str) {
    if let Some(node) = find_by_uuid(leader, uuid).filter(|node| node.name == name) {
        leader.liveness.expect_return(node.id);
    }
}

/// Registers a storage node and returns its id.
pub(crate) async fn register(
    leader: &Leader,
    request: NodeRegistration,
) -> Result<NodeId, RpcError> {
    let name = request.name.clone();
    let result = try_register(leader, request).await;
    match &result {
        Ok(_) => leader.admission.record_admission(&name),
        Err(error) if error.code.is_retryable() => {}
        Err(error) => leader.admission.record_refusal(&name, &error.message),
    }
    result
}

async fn try_register(leader: &Leader, request: NodeRegistration) -> Result<NodeId, RpcError> {
    let NodeRegistration {
        uuid,
        name,
        address,
        rack,
        class,
        load,
        incarnation,
        seen,
    } = request;
    let class = leader
        .term
        .read_linearizable(|metadata| recordable_class(metadata, class))
        .await?;
    let previous = find_by_uuid(leader, uuid);
    let class = class.or(previous.as_ref().and_then(|node| node.class));
    // A conflict means that the node has seen metadata which this leader lacks. A node that this
    // metadata knows may still register and serve reads. An unknown node is refused: it has an id
    // in the newer metadata, and would get a second one.
    let verdict = leader.admission.check(&name, seen).await?;
    if verdict == TimelineVerdict::Conflict && previous.is_none() {
        return Err(LeaderError::NodeFromOtherTimeline { name }.into());
    }
    if let Some(node) = &previous {
        disk_history::check(node, seen)?;
    }
    let was_down = previous
        .as_ref()
        .is_some_and(|node| node.health != NodeLiveness::Alive);
    if let Some(node) = previous
        && node.is_member()
        && node.health == NodeLiveness::Alive
        && node.address != address
        && node.incarnation != incarnation
    {
        report_conflict(leader, uuid, &address);
        return Err(LeaderError::DuplicateIdentity {
            name: node.name,
            address: node.address,
        }
        .into());
    }

    let command = Command::RegisterNode(v1::RegisterNodeRequest {
        node_uuid: id_bytes(uuid.as_bytes()),
        name: name.clone(),
        address: address.clone(),
        rack: rack.clone(),
        class: storage_class_to_wire(class),
        capacity_bytes: load.capacity_bytes,
        incarnation,
        ..Default::default()
    });
    let reply = leader.term.apply(command).await.inspect_err(|error| {
        if error.code == ErrorCode::AlreadyExists {
            report_conflict(leader, uuid, &address);
        }
    })?;
    failpoint::hit(Failpoint::RegistrationApplied);
    let CommandReply::Node { node, created } = reply else {
        return Err(LeaderError::UnexpectedReply {
            action: "register the node",
        }
        .into());
    };
    // If the term has ended, the node must register again so that the next leader scans it.
    leader.term.ensure_active()?;

    if was_down {
        leader.liveness.record_return(node);
    }
    leader.liveness.record_registration(node, load);
    // The node's volumes may have changed, so only a full chunk report can tell what it has. Mark
    // the node as unreported before its known orphans are discarded below. Otherwise a drain could
    // complete in between, although the node holds uncommitted chunks.
    leader.chunk_reports.record_registration(node);
    // Watch for signs of an old disk image only if the node's position is on this timeline and in
    // this epoch. After a restore or a rollback of the metadata, the node may lack recorded chunks
    // because the metadata is old, not its disks.
    let epoch = leader.admission.cluster_epoch();
    if verdict == TimelineVerdict::Consistent && seen.is_some_and(|seen| seen.epoch == epoch) {
        leader.disk_history.record_start(node);
    }
    leader.replicas.node_registered(node);
    let recorded_chunks = leader
        .term
        .read_local(|metadata| metadata.chunks().summary().replicas_on(node).chunks);
    if load.chunk_count < recorded_chunks {
        leader.chunk_reports.volume_lost(node);
    }
    tracing::info!(
        %node,
        name,
        address,
        rack,
        class = class.map(tracing::field::display),
        capacity_bytes = load.capacity_bytes,
        chunk_count = load.chunk_count,
        created,
        "storage node registered"
    );
    leader.liveness.evaluate(node).await?;
    Ok(node)
}

/// Returns the class that the metadata should have for a node that reports `class`. That is `None`
/// until all metadata nodes support storage classes: a metadata node of release 0.2.0 would not
/// store the class, and its state would diverge from that of the other nodes.
pub(super) fn recordable_class(
    metadata: &MetaState,
    class: Option<StorageClass>,
) -> Option<StorageClass> {
    class.filter(|_| metadata.cluster().header().feature_version >= LIFECYCLE_VERSION)
}

/// Records the graceful shutdown of a storage node.
pub(crate) async fn deregister(
    leader: &Leader,
    node: NodeId,
    incarnation: u64,
) -> Result<(), RpcError> {
    let command = Command::DeregisterNode(v1::DeregisterNodeRequest {
        node_id: node.0,
        incarnation,
    });
    leader.term.apply(command).await?;
    tracing::info!(%node, "storage node stopped");
    leader.liveness.record_shutdown(node);
    Ok(())
}

fn find_by_uuid(leader: &Leader, uuid: Uuid) -> Option<StorageNode> {
    leader.term.read_local(|metadata| {
        metadata
            .cluster()
            .nodes()
            .iter()
            .find(|node| node.uuid == uuid)
            .cloned()
    })
}

/// Files a failure report for each node that has either the identity or the address of a rejected
/// registration, for example the same node before it moved. If such a node has missed a heartbeat,
/// it becomes suspect at once, and the next attempt to register replaces it.
fn report_conflict(leader: &Leader, uuid: Uuid, address: &str) {
    for node in leader.term.snapshot().cluster().nodes().iter() {
        if (node.uuid == uuid) != (node.address == address) {
            leader
                .liveness
                .report_failure(node.id, FailureReporter::Successor);
        }
    }
}
