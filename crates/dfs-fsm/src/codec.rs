//! The protobuf encoding of log commands, defined in `proto/dfs/v1/log.proto`.
//!
//! Every command that can be encoded can be decoded again. Decoding checks only the form: the state
//! machine validates names, ranges and limits. An unknown command, operation, event or enum value
//! is an error, because a node that skipped it would diverge from the others.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use dfs_proto::{
    convert::{
        self,
        erasure::stripe_id,
        id_bytes,
        security::credential_id,
        subvolume::{snapshot_period, snapshot_period_to_wire},
    },
    status::RpcError,
    v1::{self, log_administer::Action, log_command::Kind, log_subvolume::Change},
};
use dfs_types::{
    ChunkId, ChunkSlice, ErrorCode, Extent, InodeId, NodeId, SessionId, SnapshotId, StripeId,
    SubvolumeId, Uuid,
};
use prost::{Message, bytes::Bytes};

use crate::{
    command::{
        AdminAction, BackupChange, Command, CommandBatch, ErasureChange, RemovalCheck,
        SafeModeChange, SecurityChange, SubvolumeChange,
    },
    records::{EventKind, FileExtent, RebalanceChange, SavedPosition, node},
};

/// A log entry is not a command batch that this release understands.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a protobuf message of the expected type.
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    /// A command is unknown or malformed.
    #[error("command {index}: {}", source.message)]
    Command {
        /// Position of the command in its batch, from 0.
        index: usize,
        /// Why the command is invalid.
        source: RpcError,
    },
}

/// Encodes a batch as a `LogBatch` message.
#[must_use]
pub fn encode_batch(batch: &CommandBatch) -> Vec<u8> {
    let wire = v1::LogBatch {
        now_ns: batch.now_ns,
        commands: batch.commands.iter().map(Into::into).collect(),
        ..v1::LogBatch::default()
    };
    wire.encode_to_vec()
}

/// Decodes a `LogBatch` message.
///
/// # Errors
/// The message is malformed, or any of its commands is unknown to this release.
pub fn decode_batch(bytes: &[u8]) -> Result<CommandBatch, DecodeError> {
    let wire = v1::LogBatch::decode(bytes)?;
    let mut commands = Vec::with_capacity(wire.commands.len());
    for (index, command) in wire.commands.into_iter().enumerate() {
        let command = Command::try_from(command);
        commands.push(command.map_err(|source| DecodeError::Command { index, source })?);
    }
    Ok(CommandBatch {
        now_ns: wire.now_ns,
        commands,
    })
}

fn invalid(message: impl Into<String>) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}

impl From<&Command> for v1::LogCommand {
    fn from(command: &Command) -> Self {
        let kind = match command {
            Command::InitCluster {
                cluster_id,
                settings,
            } => Kind::InitCluster(v1::LogInitCluster {
                cluster_id: id_bytes(cluster_id.as_bytes()),
                settings: Some((*settings).into()),
            }),
            Command::OpenSession {
                client_id,
                description,
                credential,
            } => Kind::OpenSession(v1::LogOpenSession {
                client_id: id_bytes(client_id.as_bytes()),
                description: description.clone(),
                credential: Some(credential.into()),
            }),
            Command::CloseSession { session } => Kind::CloseSession(session.0),
            Command::ExpireSessions { sessions } => Kind::ExpireSessions(v1::LogIds {
                ids: sessions.iter().map(|session| session.0).collect(),
            }),
            Command::Mutate {
                session,
                seq,
                acked,
                op,
            } => Kind::Mutate(v1::MutateRequest {
                session_id: session.0,
                seq: *seq,
                acked: *acked,
                op: Some(op.clone()),
            }),
            Command::RegisterNode {
                uuid,
                name,
                address,
                rack,
                capacity_bytes,
                incarnation,
            } => Kind::RegisterNode(v1::RegisterNodeRequest {
                node_uuid: id_bytes(uuid.as_bytes()),
                name: name.clone(),
                address: address.clone(),
                rack: rack.clone(),
                capacity_bytes: *capacity_bytes,
                incarnation: *incarnation,
                ..Default::default()
            }),
            Command::DeregisterNode { node, incarnation } => {
                Kind::DeregisterNode(v1::DeregisterNodeRequest {
                    node_id: node.0,
                    incarnation: *incarnation,
                })
            }
            Command::SetNodeHealth { node, health, from } => {
                Kind::SetNodeHealth(v1::LogNodeHealth {
                    node_id: node.0,
                    health: convert::state_to_wire((*health).into()).into(),
                    from: convert::state_to_wire((*from).into()).into(),
                })
            }
            Command::RecordNodePositions { positions } => {
                let positions = positions.iter().map(|(node, saved)| v1::LogNodePosition {
                    node_id: node.0,
                    epoch: saved.epoch,
                    index: saved.index,
                });
                Kind::RecordNodePositions(v1::LogNodePositions {
                    positions: positions.collect(),
                })
            }
            Command::ReplicasAdded { replicas } => {
                let (chunk_ids, node_ids) = replicas
                    .iter()
                    .map(|(chunk, node)| (id_bytes(chunk.as_bytes()), node.0))
                    .unzip();
                Kind::ReplicasAdded(v1::LogReplicas {
                    chunk_ids,
                    node_ids,
                })
            }
            Command::ReplicasLost { node, chunks } => {
                Kind::ReplicasLost(node_chunks_to_wire(*node, chunks))
            }
            Command::ReleaseInodes { inodes } => Kind::ReleaseInodes(inodes_to_wire(inodes)),
            Command::Compact {
                ino,
                chunk,
                sources,
            } => {
                let (chunks, extents) = index_chunks(sources);
                Kind::Compact(v1::LogCompact {
                    ino: ino.0,
                    chunk: Some(chunk.into()),
                    sources: extents.into_iter().map(Into::into).collect(),
                    source_chunk_ids: chunk_ids_to_wire(&chunks),
                })
            }
            Command::ConfirmDeleted { node, chunks } => {
                Kind::ConfirmDeleted(node_chunks_to_wire(*node, chunks))
            }
            Command::DeleteOrphans { node, chunks } => {
                Kind::DeleteOrphans(node_chunks_to_wire(*node, chunks))
            }
            Command::SetTrashRetention { retention_ns } => Kind::SetTrashRetentionNs(*retention_ns),
            Command::DropTrash { ids } => Kind::DropTrash(inodes_to_wire(ids)),
            Command::SetRepairLimits { limits } => Kind::SetRepairLimits((*limits).into()),
            Command::RecordEvents { events } => Kind::RecordEvents(v1::LogEvents {
                events: events.iter().map(EventKind::to_log).collect(),
            }),
            Command::FinishRestore => Kind::FinishRestore(v1::LogEmpty {}),
            Command::Administer { node, action } => {
                Kind::Administer(admin_action_to_wire(*node, *action))
            }
            Command::Rebalance { change } => match change {
                RebalanceChange::Start => Kind::StartRebalance(v1::LogEmpty {}),
                RebalanceChange::End { reason } => Kind::EndRebalance(reason.clone()),
            },
            Command::SafeMode(change) => match change {
                SafeModeChange::Enter { reason } => Kind::EnterSafeMode(reason.clone()),
                SafeModeChange::ReportConflict { evidence } => {
                    Kind::ReportTimelineConflict(evidence.clone())
                }
                SafeModeChange::Leave => Kind::LeaveSafeMode(v1::LogEmpty {}),
                SafeModeChange::AcceptTimeline { epoch, leap } => {
                    Kind::AcceptTimeline(v1::LogAcceptTimeline {
                        epoch: *epoch,
                        leap: (*leap).into(),
                    })
                }
            },
            Command::ForgetReplicas { node } => Kind::ForgetReplicas(node.0),
            Command::UpdateReferences => Kind::UpdateReferences(v1::LogEmpty {}),
            Command::Subvolume(change) => Kind::Subvolume(change.into()),
            Command::Backup(change) => match *change {
                BackupChange::Begin { hold_s } => Kind::BeginBackupHoldS(hold_s),
                BackupChange::Finish { hold_s } => Kind::FinishBackupHoldS(hold_s),
                BackupChange::Release => Kind::ReleaseBackups(v1::LogEmpty {}),
                BackupChange::Expire => Kind::ExpireBackups(v1::LogEmpty {}),
            },
            Command::SetFeatureVersion { version } => Kind::SetFeatureVersion(*version),
            Command::SetReplication {
                replication,
                write_quorum,
            } => Kind::SetReplication(v1::ClusterSettings {
                chunk_size: 0,
                replication: *replication,
                write_quorum: *write_quorum,
            }),
            Command::Security(change) => change.into(),
            Command::Mirror {
                subvolume,
                repository,
                change,
            } => Kind::Mirror(v1::ChangeMirrorRequest {
                repository: repository.clone(),
                subvolume: subvolume.0,
                change: Some(change.clone()),
            }),
            Command::Erasure(change) => match change {
                ErasureChange::SetPolicy(policy) => Kind::SetErasurePolicy((*policy).into()),
                ErasureChange::CreateStripe { stripe, replaces } => {
                    Kind::CreateStripe(v1::LogCreateStripe {
                        stripe: Some(stripe.into()),
                        replaces: Some(stripe_ids_to_wire(replaces)),
                    })
                }
                ErasureChange::RemoveStripes(ids) => Kind::RemoveStripes(stripe_ids_to_wire(ids)),
            },
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::LogCommand> for Command {
    type Error = RpcError;

    fn try_from(wire: v1::LogCommand) -> Result<Self, RpcError> {
        // prost leaves a oneof empty if it does not know the field number.
        let kind = wire.kind.ok_or_else(|| invalid("unknown command"))?;
        Ok(match kind {
            Kind::InitCluster(init) => {
                let settings = init.settings.ok_or_else(|| invalid("missing settings"))?;
                Self::InitCluster {
                    cluster_id: convert::cluster_id(&init.cluster_id)?,
                    settings: settings.into(),
                }
            }
            Kind::OpenSession(open) => Self::OpenSession {
                client_id: uuid(&open.client_id)?,
                description: open.description,
                credential: open
                    .credential
                    .ok_or_else(|| invalid("session without a credential"))?
                    .try_into()?,
            },
            Kind::CloseSession(session) => Self::CloseSession {
                session: SessionId(session),
            },
            Kind::ExpireSessions(list) => Self::ExpireSessions {
                sessions: list.ids.into_iter().map(SessionId).collect(),
            },
            Kind::Mutate(request) => {
                let op = request.op.ok_or_else(|| invalid("unknown operation"))?;
                op.validate()?;
                Self::Mutate {
                    session: SessionId(request.session_id),
                    seq: request.seq,
                    acked: request.acked,
                    op,
                }
            }
            Kind::RegisterNode(node) => Self::RegisterNode {
                uuid: uuid(&node.node_uuid)?,
                name: node.name,
                address: node.address,
                rack: node.rack,
                capacity_bytes: node.capacity_bytes,
                incarnation: node.incarnation,
            },
            Kind::DeregisterNode(node) => Self::DeregisterNode {
                node: NodeId(node.node_id),
                incarnation: node.incarnation,
            },
            Kind::SetNodeHealth(change) => Self::SetNodeHealth {
                node: NodeId(change.node_id),
                health: node::liveness(change.health)?,
                from: node::liveness(change.from)?,
            },
            Kind::RecordNodePositions(list) => {
                let positions = list.positions.iter().map(|wire| {
                    let saved = SavedPosition {
                        epoch: wire.epoch,
                        index: wire.index,
                    };
                    (NodeId(wire.node_id), saved)
                });
                Self::RecordNodePositions {
                    positions: positions.collect(),
                }
            }
            Kind::ReplicasAdded(list) => {
                if list.chunk_ids.len() != list.node_ids.len() {
                    return Err(invalid("the lists of chunks and nodes differ in length"));
                }
                let chunks = chunk_ids(&list.chunk_ids)?;
                let nodes = list.node_ids.into_iter().map(NodeId);
                Self::ReplicasAdded {
                    replicas: chunks.into_iter().zip(nodes).collect(),
                }
            }
            Kind::ReplicasLost(list) => Self::ReplicasLost {
                node: NodeId(list.node_id),
                chunks: chunk_ids(&list.chunk_ids)?,
            },
            Kind::ReleaseInodes(list) => Self::ReleaseInodes {
                inodes: list.ids.into_iter().map(InodeId).collect(),
            },
            Kind::Compact(compact) => compact_command(compact)?,
            Kind::SetErasurePolicy(policy) => {
                Self::Erasure(ErasureChange::SetPolicy(policy.try_into()?))
            }
            Kind::CreateStripe(create) => Self::Erasure(ErasureChange::CreateStripe {
                stripe: create.stripe.unwrap_or_default().try_into()?,
                replaces: stripe_ids(&create.replaces.unwrap_or_default())?,
            }),
            Kind::RemoveStripes(ids) => {
                Self::Erasure(ErasureChange::RemoveStripes(stripe_ids(&ids)?))
            }
            Kind::ConfirmDeleted(list) => Self::ConfirmDeleted {
                node: NodeId(list.node_id),
                chunks: chunk_ids(&list.chunk_ids)?,
            },
            Kind::DeleteOrphans(list) => Self::DeleteOrphans {
                node: NodeId(list.node_id),
                chunks: chunk_ids(&list.chunk_ids)?,
            },
            Kind::SetTrashRetentionNs(retention_ns) => Self::SetTrashRetention { retention_ns },
            Kind::DropTrash(list) => Self::DropTrash {
                ids: list.ids.into_iter().map(InodeId).collect(),
            },
            Kind::SetRepairLimits(limits) => Self::SetRepairLimits {
                limits: limits.into(),
            },
            Kind::RecordEvents(list) => Self::RecordEvents {
                events: list
                    .events
                    .iter()
                    .map(EventKind::from_log)
                    .collect::<Result<_, _>>()?,
            },
            Kind::FinishRestore(_) => Self::FinishRestore,
            Kind::EnterSafeMode(reason) => Self::SafeMode(SafeModeChange::Enter { reason }),
            Kind::ReportTimelineConflict(evidence) => {
                Self::SafeMode(SafeModeChange::ReportConflict { evidence })
            }
            Kind::LeaveSafeMode(_) => Self::SafeMode(SafeModeChange::Leave),
            Kind::AcceptTimeline(accept) => Self::SafeMode(SafeModeChange::AcceptTimeline {
                epoch: accept.epoch,
                leap: u16::try_from(accept.leap).unwrap_or(u16::MAX),
            }),
            Kind::Administer(change) => Self::Administer {
                node: NodeId(change.node_id),
                action: admin_action(&change)?,
            },
            Kind::StartRebalance(_) => Self::Rebalance {
                change: RebalanceChange::Start,
            },
            Kind::EndRebalance(reason) => Self::Rebalance {
                change: RebalanceChange::End { reason },
            },
            Kind::ForgetReplicas(node) => Self::ForgetReplicas { node: NodeId(node) },
            Kind::UpdateReferences(_) => Self::UpdateReferences,
            Kind::Mirror(request) => Self::Mirror {
                subvolume: SubvolumeId(request.subvolume),
                repository: request.repository,
                change: request
                    .change
                    .ok_or_else(|| invalid("unknown mirror change"))?,
            },
            Kind::Subvolume(change) => Self::Subvolume(change.try_into()?),
            Kind::BeginBackupHoldS(hold_s) => Self::Backup(BackupChange::Begin { hold_s }),
            Kind::FinishBackupHoldS(hold_s) => Self::Backup(BackupChange::Finish { hold_s }),
            Kind::ReleaseBackups(_) => Self::Backup(BackupChange::Release),
            Kind::ExpireBackups(_) => Self::Backup(BackupChange::Expire),
            Kind::SetFeatureVersion(version) => Self::SetFeatureVersion { version },
            Kind::SetReplication(settings) => Self::SetReplication {
                replication: settings.replication,
                write_quorum: settings.write_quorum,
            },
            Kind::SeedSecurity(bundle) => Self::Security(bundle.try_into()?),
            Kind::CreateToken(token) => {
                Self::Security(SecurityChange::CreateToken(token.try_into()?))
            }
            Kind::CreateAccessKey(record) => {
                Self::Security(SecurityChange::CreateAccessKey(record.try_into()?))
            }
            Kind::RevokeToken(hash) => {
                Self::Security(SecurityChange::RevokeToken(convert::sha256(&hash)?))
            }
            Kind::RecordCredential(record) => {
                Self::Security(SecurityChange::RecordCredential(record.try_into()?))
            }
            Kind::RevokeCredential(id) => {
                let id = convert::security::credential_id(&id)?;
                Self::Security(SecurityChange::RevokeCredential(id))
            }
            Kind::AddAuthority(authority) => {
                Self::Security(SecurityChange::AddAuthority(authority))
            }
            Kind::RetireAuthorities(newest) => {
                Self::Security(SecurityChange::RetireAuthorities(convert::sha256(&newest)?))
            }
            Kind::AddCapabilityKey(key) => Self::Security(SecurityChange::AddCapabilityKey(key)),
            Kind::SetCertificateLifetimeS(seconds) => {
                Self::Security(SecurityChange::SetCertificateLifetime(seconds))
            }
            Kind::OpenRenewalWindow(window) => {
                Self::Security(SecurityChange::OpenRenewalWindow(window))
            }
            Kind::PruneExpiredBeforeNs(before_ns) => {
                Self::Security(SecurityChange::PruneExpired { before_ns })
            }
        })
    }
}

/// Returns the distinct chunks of `extents` in order of first use, and the extents with an index
/// into that list in place of each chunk id.
#[must_use]
pub fn index_chunks(extents: &[FileExtent]) -> (Vec<ChunkId>, Vec<Extent>) {
    let mut chunks = Vec::new();
    let mut indexes = BTreeMap::new();
    let mut indexed = Vec::with_capacity(extents.len());
    for extent in extents {
        let index = *indexes.entry(extent.chunk).or_insert_with(|| {
            chunks.push(extent.chunk);
            chunks.len() as u32 - 1
        });
        indexed.push(Extent {
            offset: extent.offset,
            data: ChunkSlice {
                chunk: index,
                offset: extent.chunk_offset,
                length: extent.length,
            },
        });
    }
    (chunks, indexed)
}

fn stripe_ids_to_wire(ids: &[StripeId]) -> v1::LogStripeIds {
    v1::LogStripeIds {
        ids: ids.iter().map(|id| id_bytes(id.as_bytes())).collect(),
    }
}

fn stripe_ids(wire: &v1::LogStripeIds) -> Result<Vec<StripeId>, RpcError> {
    wire.ids.iter().map(|id| stripe_id(id)).collect()
}

fn compact_command(wire: v1::LogCompact) -> Result<Command, RpcError> {
    let chunks = chunk_ids(&wire.source_chunk_ids)?;
    let mut sources = Vec::with_capacity(wire.sources.len());
    for Extent { offset, data } in wire.sources.into_iter().map(Extent::from) {
        let chunk = chunks
            .get(data.chunk as usize)
            .ok_or_else(|| invalid("an extent refers to an unlisted chunk"))?;
        sources.push(FileExtent {
            offset,
            length: data.length,
            chunk: *chunk,
            chunk_offset: data.offset,
        });
    }
    let chunk = wire.chunk.ok_or_else(|| invalid("missing chunk"))?;
    Ok(Command::Compact {
        ino: InodeId(wire.ino),
        chunk: chunk.try_into()?,
        sources,
    })
}

fn admin_action_to_wire(node: NodeId, action: AdminAction) -> v1::LogAdminister {
    let message = |action: Action| v1::LogAdminister {
        node_id: node.0,
        action: action.into(),
        ..Default::default()
    };
    match action {
        AdminAction::Drain => message(Action::Drain),
        AdminAction::Undrain => message(Action::Undrain),
        AdminAction::FinishDrain { version } => v1::LogAdminister {
            version,
            ..message(Action::FinishDrain)
        },
        AdminAction::StartMaintenance { until_ns } => v1::LogAdminister {
            until_ns,
            ..message(Action::StartMaintenance)
        },
        AdminAction::EndMaintenance { expired: false } => message(Action::EndMaintenance),
        AdminAction::EndMaintenance { expired: true } => message(Action::ExpireMaintenance),
        AdminAction::AcceptDisks => message(Action::AcceptDisks),
        AdminAction::Remove {
            check,
            endangered,
            lost,
        } => {
            let (action, version) = match check {
                RemovalCheck::Verified { version } => (Action::Remove, version),
                RemovalCheck::Forced => (Action::ForceRemove, 0),
            };
            v1::LogAdminister {
                version,
                endangered,
                lost,
                ..message(action)
            }
        }
    }
}

fn admin_action(wire: &v1::LogAdminister) -> Result<AdminAction, RpcError> {
    let version = wire.version;
    let remove = |check| AdminAction::Remove {
        check,
        endangered: wire.endangered,
        lost: wire.lost,
    };
    Ok(match Action::try_from(wire.action) {
        Ok(Action::Drain) => AdminAction::Drain,
        Ok(Action::Undrain) => AdminAction::Undrain,
        Ok(Action::FinishDrain) => AdminAction::FinishDrain { version },
        Ok(Action::StartMaintenance) => AdminAction::StartMaintenance {
            until_ns: wire.until_ns,
        },
        Ok(Action::EndMaintenance) => AdminAction::EndMaintenance { expired: false },
        Ok(Action::ExpireMaintenance) => AdminAction::EndMaintenance { expired: true },
        Ok(Action::AcceptDisks) => AdminAction::AcceptDisks,
        Ok(Action::Remove) => remove(RemovalCheck::Verified { version }),
        Ok(Action::ForceRemove) => remove(RemovalCheck::Forced),
        Ok(Action::Unspecified) | Err(_) => {
            return Err(invalid(format!("unknown admin action {}", wire.action)));
        }
    })
}

fn uuid(bytes: &[u8]) -> Result<Uuid, RpcError> {
    Uuid::from_slice(bytes).ok_or_else(|| invalid("malformed UUID"))
}

fn inodes_to_wire(inodes: &[InodeId]) -> v1::LogIds {
    v1::LogIds {
        ids: inodes.iter().map(|ino| ino.0).collect(),
    }
}

fn node_chunks_to_wire(node: NodeId, chunks: &[ChunkId]) -> v1::LogNodeChunks {
    v1::LogNodeChunks {
        node_id: node.0,
        chunk_ids: chunk_ids_to_wire(chunks),
    }
}

fn chunk_ids_to_wire(chunks: &[ChunkId]) -> Vec<Bytes> {
    chunks.iter().map(|id| id_bytes(id.as_bytes())).collect()
}

fn chunk_ids(wire: &[Bytes]) -> Result<Vec<ChunkId>, RpcError> {
    wire.iter().map(|id| convert::chunk_id(id)).collect()
}

impl From<&SubvolumeChange> for v1::LogSubvolume {
    fn from(change: &SubvolumeChange) -> Self {
        let none = SubvolumeId::NONE;
        let (id, change) = match change {
            SubvolumeChange::Create { root } => (none, Change::Create(root.0)),
            SubvolumeChange::Convert { id } => (*id, Change::Convert(v1::LogEmpty {})),
            SubvolumeChange::Remove { id } => (*id, Change::Remove(v1::LogEmpty {})),
            SubvolumeChange::SetQuota { id, quota } => (*id, Change::SetQuota((*quota).into())),
            SubvolumeChange::SetPolicy { id, policy } => (*id, Change::SetPolicy((*policy).into())),
            SubvolumeChange::SetSchedule { id, schedule } => {
                (*id, Change::SetSchedule((*schedule).into()))
            }
            SubvolumeChange::CreateSnapshot {
                id,
                name,
                period,
                token,
            } => {
                let snapshot = v1::LogSnapshot {
                    name: name.clone(),
                    period: snapshot_period_to_wire(*period).into(),
                    token: *token,
                };
                (*id, Change::CreateSnapshot(snapshot))
            }
            SubvolumeChange::DeleteSnapshot { snapshot } => {
                (none, Change::DeleteSnapshot(snapshot.0))
            }
            SubvolumeChange::Reclaim => (none, Change::Reclaim(v1::LogEmpty {})),
        };
        Self {
            id: id.0,
            change: Some(change),
        }
    }
}

impl TryFrom<v1::LogSubvolume> for SubvolumeChange {
    type Error = RpcError;

    fn try_from(wire: v1::LogSubvolume) -> Result<Self, RpcError> {
        let id = SubvolumeId(wire.id);
        let change = wire
            .change
            .ok_or_else(|| invalid("unknown subvolume change"))?;
        Ok(match change {
            Change::Create(root) => Self::Create {
                root: InodeId(root),
            },
            Change::Convert(_) => Self::Convert { id },
            Change::Remove(_) => Self::Remove { id },
            Change::SetQuota(quota) => Self::SetQuota {
                id,
                quota: quota.into(),
            },
            Change::SetPolicy(policy) => Self::SetPolicy {
                id,
                policy: policy.try_into()?,
            },
            Change::SetSchedule(schedule) => Self::SetSchedule {
                id,
                schedule: schedule.into(),
            },
            Change::CreateSnapshot(snapshot) => Self::CreateSnapshot {
                id,
                name: snapshot.name,
                period: snapshot_period(snapshot.period)?,
                token: snapshot.token,
            },
            Change::DeleteSnapshot(snapshot) => Self::DeleteSnapshot {
                snapshot: SnapshotId(snapshot),
            },
            Change::Reclaim(_) => Self::Reclaim,
        })
    }
}

impl From<&SecurityChange> for Kind {
    fn from(change: &SecurityChange) -> Self {
        match change {
            SecurityChange::Seed {
                keys,
                tokens,
                revoked,
            } => Self::SeedSecurity(v1::TrustBundle {
                initial_tokens: tokens.iter().map(Into::into).collect(),
                revoked: revoked.iter().map(|id| id_bytes(id.as_bytes())).collect(),
                ..keys.into()
            }),
            SecurityChange::CreateToken(token) => Self::CreateToken(token.into()),
            SecurityChange::CreateAccessKey(record) => Self::CreateAccessKey(record.into()),
            SecurityChange::RevokeToken(hash) => Self::RevokeToken(id_bytes(hash)),
            SecurityChange::RecordCredential(record) => Self::RecordCredential(record.into()),
            SecurityChange::RevokeCredential(id) => Self::RevokeCredential(id_bytes(id.as_bytes())),
            SecurityChange::AddAuthority(authority) => Self::AddAuthority(authority.clone()),
            SecurityChange::RetireAuthorities(newest) => Self::RetireAuthorities(id_bytes(newest)),
            SecurityChange::AddCapabilityKey(key) => Self::AddCapabilityKey(key.clone()),
            SecurityChange::SetCertificateLifetime(seconds) => {
                Self::SetCertificateLifetimeS(*seconds)
            }
            SecurityChange::OpenRenewalWindow(window) => Self::OpenRenewalWindow(*window),
            SecurityChange::PruneExpired { before_ns } => Self::PruneExpiredBeforeNs(*before_ns),
        }
    }
}

/// Converts a metadata node's trust bundle to [`SecurityChange::Seed`].
impl TryFrom<v1::TrustBundle> for SecurityChange {
    type Error = RpcError;

    fn try_from(bundle: v1::TrustBundle) -> Result<Self, RpcError> {
        let tokens = bundle.initial_tokens.iter().cloned().map(TryInto::try_into);
        let revoked = bundle.revoked.iter().map(|id| credential_id(id));
        Ok(Self::Seed {
            tokens: tokens.collect::<Result<_, _>>()?,
            revoked: revoked.collect::<Result<_, _>>()?,
            keys: bundle.into(),
        })
    }
}
