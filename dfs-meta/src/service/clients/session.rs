//! The RPCs that open, renew and close a session.

use dfs_fsm::{AccessChecker, ClusterSettings, Command, CommandReply};
use dfs_lease::DentryName;
use dfs_proto::{
    convert::{self, id_bytes},
    space::SpacePool,
    status::RpcError,
    v1,
};
use dfs_rpc::security::Caller;
use dfs_types::{
    ClusterId, ErrorCode, InodeId, SessionId, Uuid,
    commit::{DirectoryClaim, LOCAL_RESERVATIONS_MAX, NameReservation},
};

use super::{logged_changes, space};
use crate::{
    leader::clients::health::ClientHealth,
    leader::clients::{locks::LockReport, sessions::table::PinReport, space::SpaceRequest},
    service::{
        MetaService, invalid,
        limits::{read_budget, read_budget::ReadSize},
        security::access,
    },
};

/// Maximum length of a client description in bytes.
const DESCRIPTION_MAX: usize = 1024;

pub(crate) async fn handle_open_session(
    service: &MetaService,
    caller: &Caller,
    request: v1::OpenSessionRequest,
) -> Result<v1::OpenSessionResponse, RpcError> {
    let size = ReadSize::of_checks(service, caller, |checker| {
        check_pins(checker, request.pins.as_ref());
    });
    read_budget::with_checks(service, caller, size, open(service, caller, request)).await
}

async fn open(
    service: &MetaService,
    caller: &Caller,
    request: v1::OpenSessionRequest,
) -> Result<v1::OpenSessionResponse, RpcError> {
    let client_id = Uuid::from_slice(&request.client_id)
        .filter(|id| !id.is_zero())
        .ok_or_else(|| invalid("the client id must have 16 bytes and be nonzero"))?;
    if request.description.len() > DESCRIPTION_MAX {
        return Err(invalid(format!(
            "the client description exceeds {DESCRIPTION_MAX} bytes"
        )));
    }
    let pins = convert::pins(request.pins.as_ref())?;
    let cluster_id = cluster_id(service).await?;
    // Wait until the leader's components exist. If they were created after the session, they would
    // take it for a session of the previous leader, and wait for its reports.
    service.controller.leader().await?;
    let sessions_max = service.controller.settings().sessions_max;
    let admitted = service.raft.read_local(|state| {
        let sessions = state.cluster().sessions();
        sessions.check_limit(caller.credential(), client_id, sessions_max)
    });
    admitted.map_err(|error| RpcError::new(error.code(), error.to_string()))?;
    let command = Command::OpenSession(v1::LogOpenSession {
        client_id: id_bytes(client_id.as_bytes()),
        description: request.description,
        credential: Some(caller.credential().into()),
    });
    let proposal = service.controller.apply(command);
    let reply = service
        .shares
        .run(caller.credential().id, 0, proposal)
        .await?;
    let CommandReply::Session { session } = reply else {
        return Err(RpcError::new(
            ErrorCode::Internal,
            "unexpected reply to OpenSession",
        ));
    };
    let settings = service.raft.read_local(|state| state.cluster().settings());
    let leader = service.controller.try_leader()?;
    leader.security().record_session_address(session, caller);
    leader.sessions().opened(session, pins)?;
    Ok(v1::OpenSessionResponse {
        session_id: session.0,
        lease_ms: lease_ms(service),
        cluster_id: id_bytes(cluster_id.as_bytes()),
        settings: Some(settings_to_wire(settings)),
        meta_addresses: leader.admission().meta_addresses(),
        now_ns: service.raft.now_ns(),
        feature_version: feature_version(service),
    })
}

fn feature_version(service: &MetaService) -> u32 {
    service
        .raft
        .read_local(|state| state.cluster().header().feature_version)
}

pub(crate) async fn handle_renew_session(
    service: &MetaService,
    caller: &Caller,
    mut request: v1::RenewSessionRequest,
) -> Result<v1::RenewSessionResponse, RpcError> {
    let space = match request.space.take() {
        Some(report) => Some(space::scoped_request(service, caller, report).await?),
        None => None,
    };
    // Estimate the cost of the access checks from the wire form, because converting the lists is
    // part of the work that the budget limits.
    let size = ReadSize::of_checks(service, caller, |checker| {
        check_pins(checker, request.pins.as_ref());
        check_pins(checker, request.unpins.as_ref());
        let locked = request.locks.iter().map(|lock| lock.ino);
        let local = request
            .local_reservations
            .iter()
            .filter_map(|local| local.reservation.as_ref());
        let parents = request
            .reservations
            .iter()
            .chain(local)
            .map(|name| name.parent);
        for ino in locked.chain(parents) {
            _ = checker.check_reachable(InodeId(ino));
        }
    });
    let renewal = renew(service, caller, request, space);
    read_budget::with_checks(service, caller, size, renewal).await
}

fn check_pins(checker: &AccessChecker<'_>, pins: Option<&v1::PinSet>) {
    let Some(pins) = pins else {
        return;
    };
    let uploads = pins
        .uploads
        .iter()
        .map_while(|id| convert::upload_id(id).ok());
    for ino in &pins.inodes {
        _ = checker.may_open(InodeId(*ino));
    }
    for upload in uploads {
        _ = checker.may_upload(upload.ino());
    }
}

async fn renew(
    service: &MetaService,
    caller: &Caller,
    request: v1::RenewSessionRequest,
    space: Option<SpaceRequest>,
) -> Result<v1::RenewSessionResponse, RpcError> {
    let session = SessionId(request.session_id);
    let leader = service.controller.leader().await?;
    // Clients of release 0.3.0 send only the Raft term, and 0 as the incarnation.
    let names_this_leader = request.leader_term == leader.term_number()
        && [0, leader.incarnation()].contains(&request.leader_incarnation);
    // A request that was built for an earlier leader may lack a file lock that the earlier leader
    // granted afterwards. Treat it as incremental, so that the response asks for a new full report.
    let is_outdated = !names_this_leader && leader.locks().awaits_report(session);
    let renewal = PinReport {
        full: request.full && !is_outdated,
        pins: convert::pins(request.pins.as_ref())?,
        unpins: convert::pins(request.unpins.as_ref())?,
        age: std::time::Duration::from_millis(request.age_ms.into()),
    };
    // A client is not believed about changes that its credential cannot make.
    let health = ClientHealth {
        log: if logged_changes::may_have_log(caller.credential()) {
            request.log_health()
        } else {
            v1::LogHealth::Ok
        },
        commits_stalled: request.commits_stalled && !caller.credential().scope.read_only,
        needs_remount: request.needs_remount,
    };
    let locks = request
        .locks
        .iter()
        .map(|wire| convert::lock(session, wire))
        .collect::<Result<_, _>>()?;
    let locks = LockReport {
        locks,
        epoch: request.lock_epoch,
    };
    access::verify_session(service, caller, session).await?;
    leader.security().record_session_address(session, caller);
    leader.leases().record_health(session, health);
    let mut reservations: Vec<NameReservation> =
        request.reservations.into_iter().map(Into::into).collect();
    let mut local_inodes = Vec::new();
    for local in request
        .local_reservations
        .into_iter()
        .take(LOCAL_RESERVATIONS_MAX)
    {
        let (Some(reservation), Some(claim)) = (local.reservation, local.claim) else {
            return Err(invalid("a local reservation needs a name and a claim"));
        };
        let reservation = NameReservation::from(reservation);
        let NameReservation { parent, name, .. } = &reservation;
        let claim = DirectoryClaim::from(claim);
        let is_covered = match claim.name_lapses() {
            Some(lapses) => {
                let name = DentryName::new(*parent, name);
                leader.leases().has_kept_name(session, &name, lapses)
            }
            None => service
                .raft
                .read_local(|state| state.namespace().claim_covers(*parent, claim, name)),
        };
        if is_covered || leader.reservations().holds(session, reservation.ino) {
            local_inodes.push(reservation.ino);
            reservations.push(reservation);
        }
    }
    let need_full = leader
        .sessions()
        .renew(session, renewal, locks, &reservations)
        .await?;
    local_inodes.retain(|ino| leader.reservations().holds(session, *ino));
    let space_grants = space.map(|mut space| {
        // Check this after the renewal, which may have reported the session's first open file in a
        // subvolume.
        let has_file = |pool: &SpacePool| {
            leader
                .sessions()
                .has_writable_file_in(session, pool.subvolume)
        };
        space
            .permitted
            .extend(space.conditional.iter().copied().filter(has_file));
        leader.space().renew(session, &space)
    });
    Ok(v1::RenewSessionResponse {
        space_grants: space_grants.unwrap_or_default(),
        confirmed_reservations: local_inodes.iter().map(|ino| ino.0).collect(),
        leader_term: leader.term_number(),
        leader_incarnation: leader.incarnation(),
        need_full,
        feature_version: feature_version(service),
        bundle_version: service
            .raft
            .read_local(|state| state.cluster().security().bundle_version()),
        lease_ms: lease_ms(service),
        meta_addresses: leader.admission().meta_addresses(),
        now_ns: service.raft.now_ns(),
    })
}

pub(crate) async fn handle_close_session(
    service: &MetaService,
    caller: &Caller,
    request: v1::CloseSessionRequest,
) -> Result<v1::CloseSessionResponse, RpcError> {
    let session = SessionId(request.session_id);
    match access::verify_session(service, caller, session).await {
        // Closing is idempotent, and another credential's session appears to have ended.
        Err(error) if error.code == ErrorCode::SessionExpired => {
            return Ok(v1::CloseSessionResponse {});
        }
        result => result?,
    }
    let proposal = service.controller.apply(Command::CloseSession(session.0));
    service
        .shares
        .run(caller.credential().id, 0, proposal)
        .await?;
    let leader = service.controller.try_leader()?;
    leader.sessions().closed(session);
    leader.load().forget_client(session);
    leader.leases().close_session(session);
    leader.space().closed(session);
    Ok(v1::CloseSessionResponse {})
}

/// Returns the cluster id, or `Unavailable` while the cluster is bootstrapping.
pub(crate) async fn cluster_id(service: &MetaService) -> Result<ClusterId, RpcError> {
    let found = service
        .raft
        .read_linearizable(|state| state.cluster().id())
        .await?;
    found.ok_or_else(|| RpcError::new(ErrorCode::Unavailable, "the cluster is still bootstrapping"))
}

fn lease_ms(service: &MetaService) -> u64 {
    millis(service.controller.settings().session_lease)
}

/// Converts a duration to milliseconds, saturating.
pub(crate) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn settings_to_wire(settings: ClusterSettings) -> v1::ClusterSettings {
    v1::ClusterSettings {
        chunk_size: settings.chunk_size,
        replication: settings.replication,
        write_quorum: settings.write_quorum,
    }
}
