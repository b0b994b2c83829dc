//! The `ReserveName` and `Abandon` RPCs, which reserve and release the name of a new file before
//! its first commit. See "Who may create a name" in `docs/metadata.md`.

use dfs_fsm::{AccessChecker, MetaState};
use dfs_lease::{ChangeOrigin, DentryName};
use dfs_os::failpoint::{self, Failpoint};
use dfs_proto::{
    convert,
    status::RpcError,
    v1::{self, reserve_name_response},
};
use dfs_rpc::security::Caller;
use dfs_types::{InodeId, SessionId, SubvolumeId, commit::NameReservation};

use crate::{
    leader::clients::reservations::table::{CreateMode, ReserveOutcome},
    service::{
        MetaService, invalid,
        limits::{read_budget, read_budget::ReadSize},
        security::access,
    },
};

/// Maximum number of reservations and uploads in one `Abandon` request.
const ABANDONED_MAX: usize = 1 << 16;

pub(crate) async fn handle_reserve_name(
    service: &MetaService,
    caller: &Caller,
    request: v1::ReserveNameRequest,
) -> Result<v1::ReserveNameResponse, RpcError> {
    let reservation: NameReservation = request
        .reservation
        .ok_or_else(|| invalid("cannot reserve a name: the request has no reservation"))?
        .into();
    let mode = if request.exclusive {
        CreateMode::Exclusive
    } else {
        CreateMode::Shared
    };
    let leader = service.controller.leader().await?;
    let session = SessionId(request.session_id);
    access::verify_session(service, caller, session).await?;
    leader.admission().check_session_may_write(session)?;
    if !caller.credential().scope.is_unrestricted() {
        // This check exists only to record a denial in the audit log. The reservation table checks
        // access again when it decides.
        access::read(service, caller, "ReserveName", |_, checker| {
            checker.check_writable_directory(reservation.parent)
        })
        .await?;
    }
    let origin = ChangeOrigin {
        session,
        credential: caller.credential().id,
        holder: None,
    };
    let name = DentryName::new(reservation.parent, &reservation.name);
    let _visit = leader.leases().visit(origin, name).await?;
    let reservations = leader.reservations();
    let size = ReadSize::of_checks(service, caller, |checker| {
        _ = checker.authorize_reservation(&reservation);
    });
    let reserved = reservations.reserve(session, &reservation, mode);
    let outcome = read_budget::with_checks(service, caller, size, reserved).await?;
    let result = match &outcome {
        ReserveOutcome::Reserved(reservation) => {
            failpoint::hit(Failpoint::NameReserved);
            reserve_name_response::Result::Reserved(reservation.into())
        }
        ReserveOutcome::Existing(attr) => reserve_name_response::Result::Existing(attr.into()),
    };
    let (subvolume, write_once) = service.raft.read_local(|state| {
        state.namespace().subvolume_of(reservation.parent).map_or(
            (SubvolumeId::NONE, false),
            |subvolume| {
                (
                    subvolume.id,
                    state
                        .namespace()
                        .subvolumes()
                        .policy_of(subvolume.id)
                        .write_once,
                )
            },
        )
    });
    Ok(v1::ReserveNameResponse {
        subvolume: subvolume.0,
        write_once,
        result: Some(result),
        now_ns: service.raft.now_ns(),
    })
}

pub(crate) async fn handle_abandon(
    service: &MetaService,
    caller: &Caller,
    request: v1::AbandonRequest,
) -> Result<v1::AbandonResponse, RpcError> {
    if request.reservations.len() + request.uploads.len() > ABANDONED_MAX {
        return Err(invalid(format!(
            "cannot abandon more than {ABANDONED_MAX} reservations and uploads per request"
        )));
    }
    let uploads = request
        .uploads
        .iter()
        .map(|id| convert::upload_id(id))
        .collect::<Result<Vec<_>, _>>()?;
    let session = SessionId(request.session_id);
    let leader = service.controller.leader().await?;
    access::verify_session(service, caller, session).await?;
    leader.check_session(session).await?;
    let inodes = request.reservations.into_iter().map(InodeId);
    leader.reservations().abandon(session, inodes);
    let size = ReadSize::of_checks(service, caller, |checker| {
        for upload in &uploads {
            _ = checker.may_upload(upload.ino());
        }
    });
    let abandoned = async {
        let state = service.raft.read_local(MetaState::clone);
        let checker = AccessChecker::new(&state, caller.credential());
        for &upload in &uploads {
            if checker.may_upload(upload.ino()) {
                leader
                    .replicas()
                    .notify_abandoned(caller.credential(), session, upload);
            } else {
                // The caller may have lost access to the file since it pinned the upload. It may
                // still remove its own pin.
                leader.sessions().unpin_upload(session, upload);
            }
        }
        Ok(())
    };
    read_budget::with_checks(service, caller, size, abandoned).await?;
    Ok(v1::AbandonResponse {})
}
