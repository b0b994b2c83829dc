//! Conversions for disk reports and scrubs. Strings from a node are sanitized here, because they
//! are printed in terminals.

use dfs_types::{
    Uuid,
    chunk_digest::ChunkRangeDigest,
    disk_report::{
        DiskEvent, DiskEventKind, DiskLoad, DiskReport, FileSystemUsage, ScrubAction, ScrubCommand,
        ScrubPass, ScrubReport, ScrubState,
    },
};

use super::{chunk_id, id_bytes, malformed, sha256};
use crate::{status::RpcError, v1};

/// Maximum length of a path or reason in characters.
const TEXT_MAX: usize = 300;

/// Removes control characters from a node's string and truncates it.
#[must_use]
pub fn sanitize(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(TEXT_MAX)
        .collect()
}

/// Parses a disk id.
///
/// # Errors
/// Fails if the id is not 16 bytes long or is zero.
pub fn disk_id(bytes: &[u8]) -> Result<Uuid, RpcError> {
    Uuid::from_slice(bytes)
        .filter(|id| !id.is_zero())
        .ok_or_else(|| malformed("disk id"))
}

impl From<&DiskReport> for v1::DiskReport {
    fn from(report: &DiskReport) -> Self {
        Self {
            disk_id: id_bytes(report.id.as_bytes()),
            path: report.path.clone(),
            failed: report.failure.is_some(),
            reason: report.failure.clone().unwrap_or_default(),
            read_only: report.read_only,
            capacity_bytes: report.capacity_bytes,
            used_bytes: report.used_bytes,
            chunk_count: report.chunk_count,
            quarantined_replicas: report.quarantined.0,
            quarantined_bytes: report.quarantined.1,
            scrub: Some(report.scrub.into()),
            file_system: report.file_system.map(Into::into),
            sync_latency_ms: report.sync_latency_ms,
            load: report.load.map(Into::into),
        }
    }
}

impl TryFrom<v1::DiskReport> for DiskReport {
    type Error = RpcError;

    fn try_from(wire: v1::DiskReport) -> Result<Self, RpcError> {
        Ok(Self {
            id: disk_id(&wire.disk_id)?,
            path: sanitize(&wire.path),
            failure: wire.failed.then(|| sanitize(&wire.reason)),
            read_only: wire.read_only,
            capacity_bytes: wire.capacity_bytes,
            used_bytes: wire.used_bytes,
            chunk_count: wire.chunk_count,
            quarantined: (wire.quarantined_replicas, wire.quarantined_bytes),
            scrub: wire
                .scrub
                .map(ScrubReport::try_from)
                .transpose()?
                .unwrap_or_default(),
            file_system: wire.file_system.map(Into::into),
            sync_latency_ms: wire.sync_latency_ms,
            load: wire.load.map(Into::into),
        })
    }
}

same_fields!(DiskLoad {
    rotating,
    busy_percent,
    queue_length
});

same_fields!(FileSystemUsage {
    total_bytes,
    free_bytes,
    total_inodes,
    free_inodes
});

impl From<ScrubReport> for v1::ScrubReport {
    fn from(report: ScrubReport) -> Self {
        Self {
            state: scrub_state_to_wire(report.state).into(),
            started_ns: report.started_ns,
            chunks: report.chunks,
            bytes: report.bytes,
            corrupt: report.corrupt,
            progress: report.progress,
            bytes_per_s: report.bytes_per_s,
            eta_ms: report.eta_ms,
            next_ns: report.next_ns,
            last: report.last.map(Into::into),
        }
    }
}

impl TryFrom<v1::ScrubReport> for ScrubReport {
    type Error = RpcError;

    fn try_from(wire: v1::ScrubReport) -> Result<Self, RpcError> {
        Ok(Self {
            state: scrub_state(wire.state)?,
            started_ns: wire.started_ns,
            chunks: wire.chunks,
            bytes: wire.bytes,
            corrupt: wire.corrupt,
            progress: if wire.progress.is_finite() {
                wire.progress.clamp(0.0, 1.0)
            } else {
                0.0
            },
            bytes_per_s: if wire.bytes_per_s.is_finite() {
                wire.bytes_per_s.max(0.0)
            } else {
                0.0
            },
            eta_ms: wire.eta_ms,
            next_ns: wire.next_ns,
            last: wire.last.map(Into::into),
        })
    }
}

impl From<ScrubPass> for v1::ScrubPass {
    fn from(pass: ScrubPass) -> Self {
        Self {
            started_ns: pass.started_ns,
            ended_ns: pass.ended_ns,
            chunks: pass.chunks,
            bytes: pass.bytes,
            corrupt: pass.bad,
        }
    }
}

impl From<v1::ScrubPass> for ScrubPass {
    fn from(wire: v1::ScrubPass) -> Self {
        Self {
            started_ns: wire.started_ns,
            ended_ns: wire.ended_ns,
            chunks: wire.chunks,
            bytes: wire.bytes,
            bad: wire.corrupt,
        }
    }
}

fn scrub_state_to_wire(state: ScrubState) -> v1::ScrubState {
    match state {
        ScrubState::Off => v1::ScrubState::Off,
        ScrubState::Waiting => v1::ScrubState::Waiting,
        ScrubState::Running => v1::ScrubState::Running,
        ScrubState::Paused => v1::ScrubState::Paused,
    }
}

/// Parses a scrub state from its wire number. A state that a later release has added is parsed as
/// `Waiting`.
///
/// # Errors
/// Fails if the value is unspecified.
pub fn scrub_state(wire: i32) -> Result<ScrubState, RpcError> {
    match v1::ScrubState::try_from(wire) {
        Ok(v1::ScrubState::Off) => Ok(ScrubState::Off),
        Ok(v1::ScrubState::Waiting) | Err(_) => Ok(ScrubState::Waiting),
        Ok(v1::ScrubState::Running) => Ok(ScrubState::Running),
        Ok(v1::ScrubState::Paused) => Ok(ScrubState::Paused),
        Ok(v1::ScrubState::Unspecified) => Err(malformed("scrub state")),
    }
}

/// Converts a scrub action to the wire.
#[must_use]
pub fn scrub_action_to_wire(action: ScrubAction) -> v1::ScrubAction {
    match action {
        ScrubAction::Start => v1::ScrubAction::Start,
        ScrubAction::Pause => v1::ScrubAction::Pause,
        ScrubAction::Resume => v1::ScrubAction::Resume,
    }
}

/// Parses a scrub action from its wire number.
///
/// # Errors
/// Fails if the value is unspecified or unknown.
pub fn scrub_action(wire: i32) -> Result<ScrubAction, RpcError> {
    match v1::ScrubAction::try_from(wire) {
        Ok(v1::ScrubAction::Start) => Ok(ScrubAction::Start),
        Ok(v1::ScrubAction::Pause) => Ok(ScrubAction::Pause),
        Ok(v1::ScrubAction::Resume) => Ok(ScrubAction::Resume),
        Ok(v1::ScrubAction::Unspecified) | Err(_) => Err(malformed("scrub action")),
    }
}

impl From<ScrubCommand> for v1::ScrubCommand {
    fn from(ScrubCommand { seq, action }: ScrubCommand) -> Self {
        Self {
            seq,
            action: scrub_action_to_wire(action).into(),
        }
    }
}

impl TryFrom<v1::ScrubCommand> for ScrubCommand {
    type Error = RpcError;

    fn try_from(wire: v1::ScrubCommand) -> Result<Self, RpcError> {
        Ok(Self {
            seq: wire.seq,
            action: scrub_action(wire.action)?,
        })
    }
}

impl From<ChunkRangeDigest> for v1::ChunkRangeDigest {
    fn from(digest: ChunkRangeDigest) -> Self {
        let end = digest.end.map(|id| id_bytes(id.as_bytes()));
        Self {
            end: end.unwrap_or_default(),
            sha256: id_bytes(&digest.sha256),
        }
    }
}

impl TryFrom<&v1::ChunkRangeDigest> for ChunkRangeDigest {
    type Error = RpcError;

    fn try_from(wire: &v1::ChunkRangeDigest) -> Result<Self, RpcError> {
        let end = (!wire.end.is_empty()).then(|| chunk_id(&wire.end));
        Ok(Self {
            end: end.transpose()?,
            sha256: sha256(&wire.sha256)?,
        })
    }
}

impl From<&DiskEvent> for v1::DiskEvent {
    fn from(event: &DiskEvent) -> Self {
        use v1::disk_event::Kind;
        let kind = match &event.kind {
            DiskEventKind::Failed { reason, replicas } => Kind::Failed(v1::DiskFailure {
                reason: reason.clone(),
                replicas: *replicas,
            }),
            DiskEventKind::Recovered => Kind::Recovered(v1::DiskRecovery {}),
            DiskEventKind::Pass(pass) => Kind::ScrubPass((*pass).into()),
        };
        Self {
            disk_id: id_bytes(event.id.as_bytes()),
            disk: event.path.clone(),
            kind: Some(kind),
        }
    }
}

impl TryFrom<v1::DiskEvent> for DiskEvent {
    type Error = RpcError;

    fn try_from(wire: v1::DiskEvent) -> Result<Self, RpcError> {
        use v1::disk_event::Kind;
        let kind = match wire.kind.ok_or_else(|| malformed("disk event"))? {
            Kind::Failed(v1::DiskFailure { reason, replicas }) => DiskEventKind::Failed {
                reason: sanitize(&reason),
                replicas,
            },
            Kind::Recovered(v1::DiskRecovery {}) => DiskEventKind::Recovered,
            Kind::ScrubPass(pass) => DiskEventKind::Pass(pass.into()),
        };
        Ok(Self {
            id: disk_id(&wire.disk_id)?,
            path: sanitize(&wire.disk),
            kind,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_and_events_round_trip() {
        let pass = ScrubPass {
            started_ns: -1,
            ended_ns: 5,
            chunks: 6,
            bytes: 7,
            bad: 1,
        };
        for state in [
            ScrubState::Off,
            ScrubState::Waiting,
            ScrubState::Running,
            ScrubState::Paused,
        ] {
            let scrub = ScrubReport {
                state,
                started_ns: 3,
                chunks: 4,
                bytes: 5,
                corrupt: 1,
                progress: 0.5,
                bytes_per_s: 2.0,
                eta_ms: Some(9),
                next_ns: 8,
                last: Some(pass),
            };
            let report = DiskReport {
                id: Uuid([1; 16]),
                path: "/d".into(),
                failure: (state == ScrubState::Off).then(|| "gone".into()),
                read_only: state == ScrubState::Paused,
                capacity_bytes: 10,
                used_bytes: 9,
                chunk_count: 8,
                quarantined: (1, 2),
                load: Some(DiskLoad {
                    rotating: true,
                    busy_percent: 97,
                    queue_length: 5,
                }),
                file_system: Some(FileSystemUsage {
                    total_bytes: 20,
                    free_bytes: 11,
                    total_inodes: 30,
                    free_inodes: 12,
                }),
                sync_latency_ms: 13,
                scrub,
            };
            assert_eq!(
                DiskReport::try_from(v1::DiskReport::from(&report)),
                Ok(report)
            );
        }
        let failed = DiskEventKind::Failed {
            reason: "EIO".into(),
            replicas: 3,
        };
        for kind in [failed, DiskEventKind::Recovered, DiskEventKind::Pass(pass)] {
            let event = DiskEvent {
                id: Uuid([2; 16]),
                path: "/e".into(),
                kind,
            };
            assert_eq!(DiskEvent::try_from(v1::DiskEvent::from(&event)), Ok(event));
        }
        for action in [ScrubAction::Start, ScrubAction::Pause, ScrubAction::Resume] {
            let command = ScrubCommand { seq: 7, action };
            assert_eq!(
                ScrubCommand::try_from(v1::ScrubCommand::from(command)),
                Ok(command)
            );
        }
    }

    #[test]
    fn malformed_input_is_rejected_and_strings_are_sanitized() {
        let wire = v1::DiskReport {
            disk_id: vec![1; 16].into(),
            path: "a\nb\u{1b}[0m".into(),
            ..Default::default()
        };
        assert_eq!(
            DiskReport::try_from(wire.clone()).map(|report| report.path),
            Ok("ab[0m".into())
        );
        assert!(
            DiskReport::try_from(v1::DiskReport {
                disk_id: vec![0; 16].into(),
                ..wire
            })
            .is_err()
        );
        assert!(ScrubReport::try_from(v1::ScrubReport::default()).is_err());
        assert!(ScrubCommand::try_from(v1::ScrubCommand { seq: 1, action: 77 }).is_err());
        assert!(
            DiskEvent::try_from(v1::DiskEvent {
                disk_id: vec![1; 16].into(),
                ..Default::default()
            })
            .is_err()
        );
    }
}
