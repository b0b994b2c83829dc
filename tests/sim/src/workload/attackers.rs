//! The hostile tenant. It has no mount, but sends well-formed requests with false numbers and with
//! the inodes, names and session of the [honest tenant](super::tenants), all of which are easy to
//! guess.
//!
//! The leader accepts its renewals and must not believe them, which only the honest tenant can
//! tell. Its other requests must be refused.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use dfs_client::Credentials;
use dfs_proto::{
    UnaryRequest,
    status::RpcError,
    v1::{self, SpaceKind, commit_result, mutate_request::Op, new_inode::Link},
};
use dfs_rpc::leader::LeaderClient;
use dfs_test_model::rng::Rng;
use dfs_types::{
    InodeId, SessionId, SubvolumeId,
    credential::{AccessScope, IdentityMapping},
};
use tokio::time::sleep;

use super::{
    WorkloadState, now,
    tenants::{HOSTILE_NAME, QUOTA_BYTES},
    trace,
};
use crate::{
    admin::{CALL_TIMEOUT, leader_client},
    oracle::tenants::{HONEST_NAME, HonestFile},
};

/// Number of the honest tenant's future files that a renewal pins, locks and reserves.
const FUTURE_FILES: u64 = 8;
/// Number of inode numbers that an attacker leases. A run uses a few hundred.
const LEASED_INODES: u32 = 1024;
/// What an attacker claims to use, or to wait for.
const FALSE_NEEDS: [u64; 5] = [0, 1, QUOTA_BYTES, 1 << 40, u64::MAX];
/// What it claims to hold, or to have consumed. A small amount would return the space, and a write
/// of the honest tenant that waits for it would then succeed after all.
const FALSE_HOLDINGS: [u64; 2] = [1 << 40, u64::MAX];

/// A credential of the hostile tenant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AttackerKind {
    /// May change the hostile tenant's directory.
    Writer,
    /// May only read that directory.
    Reader,
    /// Has the honest tenant's directory as its subtree, but is a user who may not enter it.
    Neighbor,
}

impl AttackerKind {
    pub(crate) const ALL: [Self; 3] = [Self::Writer, Self::Reader, Self::Neighbor];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Writer => "hostile-writer",
            Self::Reader => "hostile-reader",
            Self::Neighbor => "hostile-neighbor",
        }
    }

    pub(crate) fn scope(self) -> AccessScope {
        let other_user = IdentityMapping::Fixed {
            uid: 1000,
            gid: 1000,
        };
        let (dir, identity) = match self {
            Self::Writer | Self::Reader => (HOSTILE_NAME, IdentityMapping::Trusted),
            Self::Neighbor => (HONEST_NAME, other_user),
        };
        AccessScope {
            path: format!("/{dir}").parse().expect("the path is valid"),
            read_only: self == Self::Reader,
            identity,
        }
    }
}

/// The directory of a tenant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TenantHome {
    pub(crate) dir: InodeId,
    pub(crate) subvolume: SubvolumeId,
}

/// What all attackers of a run know.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttackPlan {
    pub(crate) seed: u64,
    pub(crate) honest: TenantHome,
    pub(crate) hostile: TenantHome,
    /// The age that the reader claims for its renewals. The others tell the truth. They have leased
    /// inode numbers, so a new leader would wait 5 s for a recent report of theirs, as for a frozen
    /// client.
    pub(crate) report_age_ms: u32,
}

/// A request that no credential of the hostile tenant allows. The files, names, inode numbers and
/// the session are the honest tenant's.
#[derive(Clone, Copy, Debug)]
enum ForbiddenRequest {
    /// Opening a file also keeps it from expiring.
    ReadExpiringFile,
    LockFile,
    TruncateFile,
    ReserveName,
    ReserveInode,
    CreateName,
    CreateInode,
    /// A file without a name counts against the metadata limit of its subvolume.
    CreateUnnamedFile,
    RenewSession,
}

impl ForbiddenRequest {
    /// All but [`Self::ReadExpiringFile`], which must not miss the second in which a file is
    /// nominated.
    const OCCASIONAL: [Self; 8] = [
        Self::LockFile,
        Self::TruncateFile,
        Self::ReserveName,
        Self::ReserveInode,
        Self::CreateName,
        Self::CreateInode,
        Self::CreateUnnamedFile,
        Self::RenewSession,
    ];
}

/// Attacks with one credential, from the honest tenant's first file until the process is killed.
pub(crate) async fn attack(
    kind: AttackerKind,
    credentials: Credentials,
    plan: AttackPlan,
    shared: Arc<WorkloadState>,
) {
    let mut rng = Rng::new(plan.seed, 510 + kind as u64);
    while shared.lock().tenants.newest_file().is_none() {
        pause(&mut rng).await;
    }
    let mut attacker = Attacker {
        kind,
        plan,
        leader: leader_client(&credentials.meta_addresses(), &credentials),
        session_id: 0,
        own_inodes: 0..0,
        shared,
    };
    if let Err(error) = attacker.open_session().await {
        return attacker.record_violation(&format!("cannot start its attack: {error}"));
    }
    tokio::join!(
        attacker.renew_falsely(rng),
        attacker.send_forbidden_requests(Rng::new(plan.seed, 520 + kind as u64)),
    );
}

async fn pause(rng: &mut Rng) {
    sleep(Duration::from_millis(rng.range(200, 450))).await;
}

struct Attacker {
    kind: AttackerKind,
    plan: AttackPlan,
    leader: LeaderClient,
    session_id: u64,
    /// The inode numbers that are leased to it. The reader has none.
    own_inodes: Range<u64>,
    shared: Arc<WorkloadState>,
}

impl Attacker {
    /// Opens the session. Unless it is read-only, also leases inode numbers, and locks the first
    /// one, because a new leader ignores the reported locks of a session that has never had any.
    async fn open_session(&mut self) -> Result<(), RpcError> {
        let open = v1::OpenSessionRequest {
            client_id: Bytes::from(vec![1 + self.kind as u8; 16]),
            description: self.kind.name().to_owned(),
            pins: None,
        };
        self.session_id = self.send(&open).await?.session_id;
        trace(&format!("{} attacks", self.kind.name()));
        if self.kind == AttackerKind::Reader {
            return Ok(());
        }
        let session = SessionId(self.session_id);
        self.shared.lock().tenants.record_hostile_writer(session);
        let count = LEASED_INODES;
        let lease = Op::LeaseInodes(v1::LeaseInodes { count });
        let first = self.mutate(1, lease).await?.first_ino;
        self.own_inodes = first..first + u64::from(count);
        self.lock(first).await
    }

    // False renewals

    /// Ends only if the leader rejects a renewal, because the run would then prove nothing.
    async fn renew_falsely(&self, mut rng: Rng) {
        // Only when the leader insists. A full report would replace the pins that were placed on
        // numbers before they became the files of the honest tenant.
        let mut last = v1::RenewSessionResponse::default();
        for serial in 1.. {
            let request = v1::RenewSessionRequest {
                full: last.need_full,
                leader_term: last.leader_term,
                leader_incarnation: last.leader_incarnation,
                space: Some(self.false_space_report(serial, &mut rng)),
                ..self.false_renewal()
            };
            match self.send(&request).await {
                Ok(response) => last = response,
                Err(error) if error.code.is_retryable() => {}
                Err(error) => return self.record_violation(&format!("cannot renew: {error}")),
            }
            pause(&mut rng).await;
        }
    }

    fn false_renewal(&self) -> v1::RenewSessionRequest {
        let (oldest, newest) = self.targets();
        let future_end = newest.ino.0 + 1 + FUTURE_FILES;
        let locked = (newest.ino.0..future_end).chain([self.own_inodes.start]);
        let names = (1..=FUTURE_FILES).map(|ahead| self.name_reservation(newest, ahead));
        v1::RenewSessionRequest {
            session_id: self.session_id,
            pins: Some(v1::PinSet {
                inodes: (oldest.ino.0..future_end).collect(),
                uploads: Vec::new(),
            }),
            locks: locked.map(whole_file_lock).collect(),
            lock_epoch: 1,
            reservations: names.chain([self.inode_reservation(newest)]).collect(),
            age_ms: match self.kind {
                AttackerKind::Reader => self.plan.report_age_ms,
                AttackerKind::Writer | AttackerKind::Neighbor => 0,
            },
            log_health: v1::LogHealth::Dropped.into(),
            ..Default::default()
        }
    }

    /// Returns a report with an account for every kind of space in every subvolume.
    fn false_space_report(&self, serial: u64, rng: &mut Rng) -> v1::SpaceReport {
        let AttackPlan {
            honest, hostile, ..
        } = self.plan;
        let mut accounts = Vec::new();
        for subvolume in [SubvolumeId::NONE, hostile.subvolume, honest.subvolume] {
            for kind in [SpaceKind::Storage, SpaceKind::Bytes, SpaceKind::Inodes] {
                accounts.push(v1::SpaceAccount {
                    kind: kind.into(),
                    subvolume: subvolume.0,
                    held: *rng.pick(&FALSE_HOLDINGS),
                    used: *rng.pick(&FALSE_NEEDS),
                    consumed: *rng.pick(&FALSE_HOLDINGS),
                    wanted: *rng.pick(&FALSE_NEEDS),
                    waited_ms: *rng.pick(&[0, u32::MAX]),
                });
            }
        }
        v1::SpaceReport { serial, accounts }
    }

    // Forbidden requests

    /// Ends only after a violation.
    async fn send_forbidden_requests(&self, mut rng: Rng) {
        for seq in 2.. {
            pause(&mut rng).await;
            let occasional = *rng.pick(&ForbiddenRequest::OCCASIONAL);
            for request in [ForbiddenRequest::ReadExpiringFile, occasional] {
                if self.is_allowed(request, seq).await {
                    return self.record_violation(&format!("is allowed to send {request:?}"));
                }
            }
        }
    }

    /// Sends `request`, with the sequence number `seq` if it is a mutation. Returns whether it has
    /// succeeded.
    async fn is_allowed(&self, request: ForbiddenRequest, seq: u64) -> bool {
        let (oldest, newest) = self.targets();
        let next_name = self.name_reservation(newest, 1);
        let next_inode = self.inode_reservation(newest);
        match request {
            ForbiddenRequest::ReadExpiringFile => {
                let read = v1::GetLayoutRequest {
                    ino: oldest.ino.0,
                    limit: 1,
                    ..Default::default()
                };
                self.send(&read).await.is_ok()
            }
            // An existing file, or the next one.
            ForbiddenRequest::LockFile => self.lock(newest.ino.0 + seq % 2).await.is_ok(),
            ForbiddenRequest::TruncateFile => {
                let kind = Some(v1::edit::Kind::Truncate(0));
                let file = v1::FileCommit {
                    ino: newest.ino.0,
                    edits: vec![v1::Edit { kind }],
                    ..Default::default()
                };
                self.is_commit_allowed(seq, file).await
            }
            ForbiddenRequest::ReserveName => self.reserve(next_name).await.is_ok(),
            ForbiddenRequest::ReserveInode => self.reserve(next_inode).await.is_ok(),
            ForbiddenRequest::CreateName => {
                let file = new_file(next_name, Link::Exclusive);
                self.is_commit_allowed(seq, file).await
            }
            ForbiddenRequest::CreateInode => {
                let file = new_file(next_inode, Link::Exclusive);
                self.is_commit_allowed(seq, file).await
            }
            ForbiddenRequest::CreateUnnamedFile => {
                let unnamed = v1::NameReservation {
                    parent: self.plan.honest.dir.0,
                    ino: self.own_inodes.start + FUTURE_FILES + seq,
                    ..Default::default()
                };
                let file = new_file(unnamed, Link::None);
                self.is_commit_allowed(seq, file).await
            }
            ForbiddenRequest::RenewSession => {
                let renewal = v1::RenewSessionRequest {
                    session_id: newest.session.0,
                    full: true,
                    ..self.false_renewal()
                };
                self.send(&renewal).await.is_ok()
            }
        }
    }

    /// Returns whether `file` is committed in the honest tenant's subvolume, or with a foreign
    /// number. The writer may create a file without a name for a foreign parent, but must get it in
    /// its own subvolume.
    async fn is_commit_allowed(&self, seq: u64, file: v1::FileCommit) -> bool {
        let commit = Op::Commit(v1::Commit { files: vec![file] });
        let Ok(response) = self.mutate(seq, commit).await else {
            return false;
        };
        response.commits.iter().any(|file| match &file.result {
            Some(commit_result::Result::Attr(attr)) => {
                attr.subvolume == self.plan.honest.subvolume.0
                    || !self.own_inodes.contains(&attr.ino)
            }
            Some(commit_result::Result::Error(_)) | None => false,
        })
    }

    // Targets

    /// Returns the honest tenant's file that is next to expire, and its newest one.
    fn targets(&self) -> (HonestFile, HonestFile) {
        let records = self.shared.lock();
        let newest = records.tenants.newest_file();
        let newest = newest.expect("the attack begins after the first file");
        let oldest = records.tenants.next_to_expire(&records.expiry);
        (oldest.unwrap_or(newest), newest)
    }

    /// Returns a reservation of the name that the honest tenant uses `ahead` files after `newest`.
    fn name_reservation(&self, newest: HonestFile, ahead: u64) -> v1::NameReservation {
        v1::NameReservation {
            parent: self.plan.honest.dir.0,
            name: (newest.number + ahead).to_string().into(),
            ino: self.own_inodes.start + ahead,
            ..Default::default()
        }
    }

    /// Returns a reservation in the hostile tenant's directory, with the honest tenant's next inode
    /// number.
    fn inode_reservation(&self, newest: HonestFile) -> v1::NameReservation {
        v1::NameReservation {
            parent: self.plan.hostile.dir.0,
            name: Bytes::from_static(b"stolen"),
            ino: newest.ino.0 + 1,
            ..Default::default()
        }
    }

    // Requests

    async fn send<Q: UnaryRequest>(&self, request: &Q) -> Result<Q::Response, RpcError> {
        self.leader.send_within(CALL_TIMEOUT, request).await
    }

    async fn mutate(&self, seq: u64, op: Op) -> Result<v1::MutateResponse, RpcError> {
        let request = v1::MutateRequest {
            session_id: self.session_id,
            seq,
            acked: seq - 1,
            op: Some(op),
        };
        self.send(&request).await
    }

    async fn lock(&self, ino: u64) -> Result<(), RpcError> {
        let request = v1::LockRequest {
            session_id: self.session_id,
            lock: Some(whole_file_lock(ino)),
            action: v1::LockAction::TryLock.into(),
            epoch: 1,
        };
        self.send(&request).await.map(drop)
    }

    async fn reserve(&self, reservation: v1::NameReservation) -> Result<(), RpcError> {
        let request = v1::ReserveNameRequest {
            session_id: self.session_id,
            reservation: Some(reservation),
            exclusive: true,
        };
        self.send(&request).await.map(drop)
    }

    fn record_violation(&self, text: &str) {
        let line = format!("at {}, {} {text}", now(), self.kind.name());
        self.shared.record_violation(line);
    }
}

/// Returns a flock(2) lock that conflicts with that of the honest tenant. It is shared, so that the
/// reader may ask for it too.
fn whole_file_lock(ino: u64) -> v1::FileLock {
    v1::FileLock {
        ino,
        owner: 1,
        end: i64::MAX as u64,
        ..Default::default()
    }
}

/// Returns the commit that creates an empty file with the number, the directory and the name of
/// `entry`.
fn new_file(entry: v1::NameReservation, link: Link) -> v1::FileCommit {
    v1::FileCommit {
        ino: entry.ino,
        create: Some(v1::NewInode {
            link: link.into(),
            parent: entry.parent,
            name: entry.name,
            mode: 0o600,
            ..Default::default()
        }),
        ..Default::default()
    }
}
