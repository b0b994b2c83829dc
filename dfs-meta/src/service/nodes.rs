//! RPCs from storage nodes: registration, heartbeats and repair results.
//!
//! A node's record belongs to the credential that has registered it: see [`bound_incarnation`].

use std::time::{Duration, Instant};

use bytes::Bytes;
use dfs_fsm::{MetaState, index_chunks};
use dfs_proto::{
    WIRE_VERSION,
    convert::{self, disk::sanitize, id_bytes},
    status::RpcError,
    v1::{self, derivation_result::Outcome},
};
use dfs_rpc::{security::Caller, transport::check_address};
use dfs_types::{
    ChunkId, ChunkRef, CredentialId, ErrorCode, NodeId, SubvolumeId, Uuid, checksum::sha256,
    disk_report::DiskReport,
};
use prost::Message as _;

use super::{
    MetaService, addresses, clients::session::millis, files::layouts::sort_healthiest_first,
    invalid,
};
use crate::leader::{
    chunks::{
        jobs::{
            derivation::{DerivationReport, DerivedChunks},
            spec::{
                CompactionPhase, CompactionSpec, CopySpec, JobSpec, StripePhase, StripePurpose,
                StripeSpec,
            },
            table::Job,
        },
        repair::CopyResult,
        replicas::QuarantinedReplica,
    },
    load::NodeCounters,
    nodes::{
        chunk_reports::schedule::{PageResponse, ReportPage, ReportedReplica},
        heartbeat,
        heartbeat::{Heartbeat, NodeCommands},
        liveness::NodeLoad,
        registration,
        registration::NodeRegistration,
    },
};

/// Maximum length of a name, rack or address in bytes.
const TEXT_MAX: usize = 255;
/// The message of a failed repair is truncated to this many characters.
const MESSAGE_MAX: usize = 512;
/// Maximum number of volumes per node.
const DISKS_MAX: usize = 256;
/// Maximum number of repair results per report.
const OUTCOMES_MAX: usize = 4096;

pub(super) async fn handle_register_node(
    service: &MetaService,
    caller: &Caller,
    request: v1::RegisterNodeRequest,
) -> Result<v1::RegisterNodeResponse, RpcError> {
    let cluster_id = super::clients::session::cluster_id(service).await?;
    if !request.cluster_id.is_empty() && convert::cluster_id(&request.cluster_id)? != cluster_id {
        return Err(RpcError::new(
            ErrorCode::WrongCluster,
            format!(
                "the data directory of {} belongs to another cluster than {cluster_id}; \
                 check --meta and --data-dir, or start with an empty directory to join as \
                 a new node",
                request.name
            ),
        ));
    }
    if request.wire_version != WIRE_VERSION {
        return Err(RpcError::new(
            ErrorCode::Incompatible,
            format!(
                "the storage node has wire version {}, but the metadata leader has \
                 {WIRE_VERSION}; upgrade the metadata nodes first",
                request.wire_version
            ),
        ));
    }
    let request = registration(caller, request)?;
    let leader = service.controller.leader().await?;
    let node = registration::register(&leader, request).await?;
    Ok(v1::RegisterNodeResponse {
        node_id: node.0,
        cluster_id: id_bytes(cluster_id.as_bytes()),
        heartbeat_ms: millis(service.controller.settings().heartbeat),
        epoch: leader.admission().cluster_epoch(),
    })
}

pub(super) async fn handle_deregister_node(
    service: &MetaService,
    caller: &Caller,
    request: v1::DeregisterNodeRequest,
) -> Result<v1::DeregisterNodeResponse, RpcError> {
    let leader = service.controller.leader().await?;
    let incarnation = bound_incarnation(caller.credential().id, request.incarnation);
    registration::deregister(&leader, NodeId(request.node_id), incarnation).await?;
    Ok(v1::DeregisterNodeResponse {})
}

pub(super) async fn handle_node_starting(
    service: &MetaService,
    caller: &Caller,
    request: v1::NodeStartingRequest,
) -> Result<v1::NodeStartingResponse, RpcError> {
    let uuid = node_uuid(&request.uuid)?;
    let leader = service.controller.try_leader()?;
    registration::announce_startup(&leader, uuid, &caller.credential().name);
    Ok(v1::NodeStartingResponse {})
}

pub(super) async fn handle_heartbeat(
    service: &MetaService,
    caller: &Caller,
    mut request: v1::HeartbeatRequest,
) -> Result<v1::HeartbeatResponse, RpcError> {
    let request_bytes = request.encoded_len();
    let load = NodeCounters {
        incarnation: request.incarnation,
        uptime: Duration::from_millis(request.uptime_ms),
        counters: convert::load::counters(request.load.take())?,
    };
    let disks_balanced_for_ns = request.disks_balanced_for_ns;
    let request = heartbeat(caller, request)?;
    let node = request.node;
    let leader = service.controller.leader().await?;
    let handled = heartbeat::handle(&leader, request);
    let credential = caller.credential().id;
    let commands = service
        .shares
        .run(credential, request_bytes, handled)
        .await?;
    if !commands.register_again {
        leader.load().record_node(node, load, Instant::now());
        leader
            .rebalance()
            .disks()
            .record(node, disks_balanced_for_ns);
    }
    Ok(commands_to_wire(service, commands))
}

pub(super) async fn handle_report_repair_result(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReportRepairResultRequest,
) -> Result<v1::ReportRepairResultResponse, RpcError> {
    let count = request.outcomes.len() + request.received.len();
    if count > OUTCOMES_MAX {
        return Err(invalid(format!(
            "the report has {count} results, but the limit is {OUTCOMES_MAX}"
        )));
    }
    let results: Vec<CopyResult> = request
        .outcomes
        .into_iter()
        .map(repair_result_from_wire)
        .collect::<Result<_, _>>()?;
    let received = request.received.into_iter().map(|replica| {
        let entry = chunk_entry(&replica.entry.unwrap_or_default())?;
        Ok((entry, convert::sha256(&replica.sha256)?))
    });
    let received = received.collect::<Result<_, RpcError>>()?;
    let leader = service.controller.leader().await?;
    let node = NodeId(request.node_id);
    let incarnation = bound_incarnation(caller.credential().id, request.incarnation);
    let is_registered = service
        .raft
        .read_linearizable(|state| {
            state
                .cluster()
                .node(node)
                .is_some_and(|record| record.incarnation == incarnation && record.is_member())
        })
        .await?;
    if !is_registered {
        let message = format!(
            "cannot accept repair results from node {node}: the caller is not its registered process"
        );
        return Err(RpcError::new(ErrorCode::PermissionDenied, message));
    }
    let refused = leader.replicas().record_received(node, received).await?;
    leader.repair().record_results(node, &results).await?;
    Ok(v1::ReportRepairResultResponse {
        false_replicas: refused.iter().map(|id| id_bytes(id.as_bytes())).collect(),
    })
}

/// Returns the incarnation (the random id of one run of a storage node) as the metadata records it:
/// a hash of the caller's credential and the `incarnation` that the node has sent. A request with
/// another credential therefore never matches the record, and a machine that has joined again must
/// register again.
pub(super) fn bound_incarnation(credential: CredentialId, incarnation: u64) -> u64 {
    let hash = sha256(&[&credential.0[..], &incarnation.to_be_bytes()].concat());
    u64::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes"))
}

fn commands_to_wire(service: &MetaService, commands: NodeCommands) -> v1::HeartbeatResponse {
    let state = service.raft.read_local(MetaState::clone);
    let jobs = commands.jobs.iter();
    let repair = jobs
        .clone()
        .filter_map(|job| copy_to_wire(&state, job, job.spec().as_copy()?));
    let stripe_jobs = jobs
        .clone()
        .filter_map(|job| Some(stripe_job_to_wire(&state, job, job.spec().as_stripe()?)));
    let compact =
        jobs.filter_map(|job| Some(compaction_to_wire(&state, job, job.spec().as_compaction()?)));
    let rebalance = &state.cluster().header().rebalance;
    let may_move = rebalance.running && state.cluster().may_trim() && !commands.timeline_conflict;
    v1::HeartbeatResponse {
        rebalance_started_ns: if may_move { rebalance.started_ns } else { 0 },
        register_again: commands.register_again,
        acked_seq: commands.acked_seq,
        delete: commands
            .delete
            .iter()
            .map(|chunk| id_bytes(chunk.as_bytes()))
            .collect(),
        repair: repair.collect(),
        compact: compact.collect(),
        stripe_jobs: stripe_jobs.collect(),
        full_report: commands
            .full_report
            .map(|(page, recorded)| v1::ChunkReportRequest {
                after: page
                    .after
                    .map(|chunk| id_bytes(chunk.as_bytes()))
                    .unwrap_or_default(),
                limit: page.limit,
                report_id: page.id,
                ids_only: page.ids_only,
                recorded: Some(recorded.into()),
            }),
        more: commands.more,
        leader_term: commands.term,
        leader_incarnation: commands.leader_incarnation,
        verify: commands
            .verify
            .iter()
            .map(|chunk| id_bytes(chunk.as_bytes()))
            .collect(),
        repair_streams: commands.streams,
        scrub: commands.scrub.map(Into::into),
        epoch: commands.epoch,
        meta_addresses: commands.meta_addresses,
        position: commands.position,
        timeline_conflict: commands.timeline_conflict,
    }
}

/// Converts a job that copies a replica. Returns `None` if the target node is not registered.
fn copy_to_wire(state: &MetaState, job: &Job, copy: &CopySpec) -> Option<v1::RepairJob> {
    Some(v1::RepairJob {
        job_id: job.id(),
        chunk_id: id_bytes(job.chunk().as_bytes()),
        length: copy.length,
        sha256: id_bytes(&copy.sha256),
        target: copy.target.0,
        target_address: state.cluster().node(copy.target)?.address.clone(),
        lease_ms: millis(job.timeout()),
        urgent: copy.urgent,
        is_move: matches!(job.spec(), JobSpec::Move(_)),
    })
}

fn compaction_to_wire(state: &MetaState, job: &Job, spec: &CompactionSpec) -> v1::CompactionJob {
    let (_, extents) = index_chunks(&spec.sources);
    let mut sources = spec.chunks.clone();
    let mut nodes = spec.targets.to_vec();
    for source in &mut sources {
        sort_healthiest_first(state, &mut source.replicas);
        nodes.extend(&source.replicas);
    }
    v1::CompactionJob {
        job_id: job.id(),
        upload_id: id_bytes(spec.upload_id.as_bytes()),
        slices: extents.iter().map(|extent| extent.data.into()).collect(),
        sources: sources.iter().map(Into::into).collect(),
        targets: convert::replicas_to_wire(&spec.targets),
        write_quorum: spec.targets.len() as u32,
        nodes: addresses(state, nodes).iter().map(Into::into).collect(),
        lease_ms: millis(job.timeout()),
        verify: spec.phase != CompactionPhase::Write,
    }
}

fn stripe_job_to_wire(state: &MetaState, job: &Job, spec: &StripeSpec) -> v1::StripeJob {
    let is_new = matches!(spec.purpose, StripePurpose::Encode { .. });
    let action = match (spec.phase, is_new) {
        (StripePhase::Write, true) => v1::StripeAction::Encode,
        (StripePhase::Verify, true) => v1::StripeAction::VerifyParity,
        (StripePhase::Write, false) => v1::StripeAction::Restore,
        (StripePhase::Verify, false) => v1::StripeAction::VerifyReplicas,
    };
    let sources = spec
        .stripe
        .members
        .iter()
        .flat_map(|member| &member.replicas);
    let nodes = sources.chain(spec.outputs.iter().map(|(_, node)| node));
    let outputs = spec.outputs.iter().map(|(index, node)| v1::StripeOutput {
        member: *index as u32,
        node_id: node.0,
    });
    let io_class = match spec.purpose {
        StripePurpose::Rebuild { urgent: true } => v1::IoClass::UrgentRepair,
        StripePurpose::Rebuild { urgent: false } => v1::IoClass::Repair,
        StripePurpose::Encode { .. } | StripePurpose::Replicate => v1::IoClass::Background,
    };
    v1::StripeJob {
        io_class: io_class.into(),
        job_id: job.id(),
        action: action.into(),
        stripe: Some((&spec.stripe).into()),
        outputs: outputs.collect(),
        nodes: addresses(state, nodes.copied())
            .iter()
            .map(Into::into)
            .collect(),
        lease_ms: millis(job.timeout()),
    }
}

/// Converts the result of a compaction or erasure coding job. A malformed result fails only its
/// job, because rejecting the whole heartbeat would make the node resend the result.
fn derivation_result(wire: v1::DerivationResult) -> (u64, Result<DerivedChunks, RpcError>) {
    let result = match wire.outcome {
        Some(Outcome::Chunk(chunk)) => ChunkRef::try_from(chunk).map(DerivedChunks::Compacted),
        Some(Outcome::Stripe(result)) => result
            .parity_sha256
            .iter()
            .map(|hash| convert::sha256(hash))
            .collect::<Result<_, _>>()
            .map(DerivedChunks::Stripe),
        Some(Outcome::Error(error)) => Err(node_error(error.code, sanitize(&error.message))),
        None => Err(invalid("the result has no outcome")),
    };
    (wire.job_id, result)
}

/// Returns the error of a job as its node has reported it.
fn node_error(code: u32, message: String) -> RpcError {
    RpcError::new(ErrorCode::from_wire(code).unwrap_or(ErrorCode::Io), message)
}

fn node_uuid(bytes: &[u8]) -> Result<Uuid, RpcError> {
    let uuid = Uuid::from_slice(bytes).filter(|uuid| !uuid.is_zero());
    uuid.ok_or_else(|| invalid("the node uuid must have 16 bytes and be nonzero"))
}

fn registration(
    caller: &Caller,
    request: v1::RegisterNodeRequest,
) -> Result<NodeRegistration, RpcError> {
    let uuid = node_uuid(&request.node_uuid)?;
    check_address(&request.address).map_err(|error| invalid(error.to_string()))?;
    let is_text = |text: &str| text.len() <= TEXT_MAX && !text.chars().any(char::is_control);
    if request.name.is_empty()
        || !is_text(&request.name)
        || !is_text(&request.rack)
        || !is_text(&request.address)
    {
        return Err(invalid(format!(
            "the node name, rack and address must be printable text of at most {TEXT_MAX} \
             bytes"
        )));
    }
    // The name must be that of the credential. Names are unique among running nodes, so one
    // credential then cannot pose as several nodes.
    let credential = caller.credential();
    if request.name != credential.name {
        let message = format!(
            "cannot register node {}: its credential is for {}; use that name, or run `dfsctl join \
             TOKEN` again",
            request.name, credential.name
        );
        return Err(RpcError::new(ErrorCode::NotPermitted, message));
    }
    Ok(NodeRegistration {
        uuid,
        name: request.name,
        address: request.address,
        rack: request.rack,
        class: convert::subvolume::storage_class(&request.class)?,
        load: NodeLoad {
            capacity_bytes: request.capacity_bytes,
            used_bytes: request.used_bytes,
            chunk_count: request.chunk_count,
            disks: 1,
            queue_length: 0,
            overloaded_ms: 0,
            connection_shortage_ms: 0,
        },
        incarnation: bound_incarnation(caller.credential().id, request.incarnation),
        seen: request.seen,
    })
}

fn heartbeat(caller: &Caller, request: v1::HeartbeatRequest) -> Result<Heartbeat, RpcError> {
    if request.version.len() > TEXT_MAX {
        return Err(invalid(format!(
            "the version must have at most {TEXT_MAX} bytes"
        )));
    }
    let page = request
        .full_report
        .map(|page| {
            if page.matches {
                return Ok(PageResponse::Matches(page.report_id));
            }
            Ok::<_, RpcError>(PageResponse::Differs(ReportPage {
                request_id: page.report_id,
                chunks: chunk_entries(&page.chunks)?,
                last: page.last,
            }))
        })
        .transpose()?;
    let writable: Vec<&v1::DiskReport> = request
        .disks
        .iter()
        .filter(|disk| !disk.failed && !disk.read_only)
        .collect();
    let loads = writable.iter().filter_map(|disk| disk.load);
    let queue_lengths = loads.map(|load| load.queue_length);
    let load = NodeLoad {
        capacity_bytes: request.capacity_bytes,
        used_bytes: request.used_bytes,
        chunk_count: request.chunk_count,
        disks: writable.len().max(1) as u32,
        queue_length: queue_lengths.fold(0, u32::saturating_add),
        overloaded_ms: request.overloaded_ms,
        connection_shortage_ms: request.connection_shortage_ms,
    };
    Ok(Heartbeat {
        node: NodeId(request.node_id),
        incarnation: bound_incarnation(caller.credential().id, request.incarnation),
        class: convert::subvolume::storage_class(&request.class)?,
        load,
        added: chunk_entries(&request.added)?,
        removed: chunk_ids(&request.removed)?,
        deleted: chunk_ids(&request.deleted)?,
        unreachable: request.unreachable.into_iter().map(NodeId).collect(),
        seq: request.report_seq,
        page,
        verified: request
            .verified
            .iter()
            .map(|replica| {
                Ok((
                    convert::chunk_id(&replica.chunk_id)?,
                    convert::sha256(&replica.sha256)?,
                ))
            })
            .collect::<Result<_, RpcError>>()?,
        quarantined: request
            .quarantined
            .into_iter()
            .map(quarantined_from_wire)
            .collect::<Result<_, _>>()?,
        disk_events: request
            .disk_events
            .into_iter()
            // Skip events of a kind that only a later release knows. If they failed the heartbeat,
            // the node would resend them with every heartbeat.
            .filter(|event| event.kind.is_some())
            .map(TryInto::try_into)
            .collect::<Result<_, _>>()?,
        disks: disks_from_wire(request.disks)?,
        executed_scrub_command: request.applied_scrub_command,
        full_report_due: request.full_report_due,
        clock_ns: request.now_ns,
        version: request.version,
        seen: request.seen,
        saved: request.saved,
        derivations: DerivationReport {
            running: request.deriving,
            finished: request.derived.into_iter().map(derivation_result).collect(),
        },
    })
}

fn quarantined_from_wire(wire: v1::QuarantinedReplica) -> Result<QuarantinedReplica, RpcError> {
    Ok(QuarantinedReplica {
        chunk: convert::chunk_id(&wire.chunk_id)?,
        disk: sanitize(&wire.disk),
        reason: sanitize(&wire.reason),
    })
}

fn disks_from_wire(wire: Vec<v1::DiskReport>) -> Result<Vec<DiskReport>, RpcError> {
    if wire.len() > DISKS_MAX {
        return Err(invalid(format!(
            "the node reports {} volumes, but the limit is {DISKS_MAX}",
            wire.len()
        )));
    }
    wire.into_iter().map(TryInto::try_into).collect()
}

fn chunk_entries(wire: &[v1::ChunkEntry]) -> Result<Vec<ReportedReplica>, RpcError> {
    wire.iter().map(chunk_entry).collect()
}

fn chunk_entry(wire: &v1::ChunkEntry) -> Result<ReportedReplica, RpcError> {
    Ok(ReportedReplica {
        chunk: convert::chunk_id(&wire.chunk_id)?,
        file: convert::upload_id(&wire.upload_id)?,
        length: wire.length,
        charged_to: wire.charged_subvolume.map(SubvolumeId),
    })
}

fn repair_result_from_wire(wire: v1::RepairOutcome) -> Result<CopyResult, RpcError> {
    let message = wire.message.chars().filter(|c| !c.is_control());
    let failure =
        (wire.code != 0).then(|| node_error(wire.code, message.take(MESSAGE_MAX).collect()));
    let chunk = convert::chunk_id(&wire.chunk_id)?;
    Ok(CopyResult {
        job: wire.job_id,
        chunk,
        target: NodeId(wire.target),
        failure,
    })
}

fn chunk_ids(wire: &[Bytes]) -> Result<Vec<ChunkId>, RpcError> {
    wire.iter().map(|bytes| convert::chunk_id(bytes)).collect()
}
