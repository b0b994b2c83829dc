//! Checks that commands are well-formed, before they are proposed or applied. Names, ranges and
//! limits are checked later, when the command is applied.
//!
//! An unknown command, operation, event or enum value is an error, because a node that skipped it
//! would diverge from the others.

use dfs_proto::{
    convert::{
        self, malformed,
        security::credential_id,
        subvolume::{snapshot_period, storage_class},
    },
    status::RpcError,
    v1::{SessionMark, log_administer::Action, log_subvolume::Change},
};
use dfs_types::{
    ChunkRef, ErrorCode, Uuid,
    class::ClassPolicy,
    credential::Credential,
    erasure::{ErasurePolicy, Stripe},
    subvolume::SubvolumePolicy,
};

use super::Command;
use crate::records::{
    AccessKeyRecord, CredentialRecord, EventKind, TokenRecord, node, resolve_chunks,
};

/// Checks that every field which the state machine parses when it applies `command` is well-formed.
///
/// The leader proposes only commands that pass, and a node stops at a log entry with a command that
/// does not pass. The check must therefore never become stricter for an existing command.
///
/// # Errors
/// `InvalidArgument` for the first field that is missing, malformed or unknown to this release.
pub fn validate(command: &Command) -> Result<(), RpcError> {
    match command {
        Command::Mutate(request) => known(request.op.as_ref(), "operation")?.validate()?,
        Command::InitCluster(init) => {
            required(init.settings, "settings")?;
            convert::cluster_id(&init.cluster_id)?;
        }
        Command::OpenSession(open) => {
            uuid(&open.client_id)?;
            Credential::try_from(required(open.credential.clone(), "credential")?)?;
        }
        Command::RegisterNode(request) => {
            uuid(&request.node_uuid)?;
            storage_class(&request.class)?;
        }
        Command::SetNodeHealth(change) => {
            node::liveness(change.health)?;
            node::liveness(change.from)?;
        }
        Command::Administer(change) if change.action() == Action::Unspecified => {
            return Err(invalid(format!("unknown admin action {}", change.action)));
        }
        Command::MarkSessions(marks) if marks.mark() == SessionMark::Unspecified => {
            return Err(invalid(format!("unknown session mark {}", marks.mark)));
        }
        Command::ReplicasAdded(list) => _ = list.replicas()?,
        Command::ReplicasLost(list)
        | Command::ConfirmDeleted(list)
        | Command::DeleteOrphans(list) => _ = list.chunks()?,
        Command::Compact(compact) => {
            resolve_chunks(&compact.source_chunk_ids, &compact.sources)?;
            ChunkRef::try_from(required(compact.chunk.as_ref(), "chunk")?)?;
        }
        Command::RecordEvents(list) => {
            for event in &list.events {
                EventKind::from_log(event)?;
            }
        }
        Command::Subvolume(change) => match known(change.change.as_ref(), "subvolume change")? {
            Change::SetPolicy(policy) | Change::SetPolicyAndResumeExpiry(policy) => {
                _ = SubvolumePolicy::try_from(policy.clone())?
            }
            Change::CreateSnapshot(snapshot) => _ = snapshot_period(snapshot.period)?,
            _ => {}
        },
        Command::Mirror(request) => _ = known(request.change.as_ref(), "mirror change")?,
        Command::SetErasurePolicy(policy) => _ = ErasurePolicy::try_from(*policy)?,
        Command::SetClassPolicy(policy) => _ = ClassPolicy::try_from(policy.clone())?,
        Command::CreateStripe(create) => {
            Stripe::try_from(create.stripe.clone().unwrap_or_default())?;
            create.replaces.clone().unwrap_or_default().stripes()?;
        }
        Command::RemoveStripes(list) => _ = list.stripes()?,
        Command::SeedSecurity(bundle) => {
            for token in &bundle.initial_tokens {
                TokenRecord::try_from(token.clone())?;
            }
            for id in &bundle.revoked {
                credential_id(id)?;
            }
        }
        Command::CreateToken(token) => _ = TokenRecord::try_from(token.clone())?,
        Command::CreateAccessKey(record) => _ = AccessKeyRecord::try_from(record.clone())?,
        Command::RecordCredential(record) => _ = CredentialRecord::try_from(record.clone())?,
        Command::RevokeToken(digest) | Command::RetireAuthorities(digest) => {
            convert::sha256(digest)?;
        }
        Command::RevokeCredential(id) => _ = credential_id(id)?,
        // Every value of the other commands is well-formed.
        _ => {}
    }
    Ok(())
}

/// Returns the value of a `oneof`, which prost leaves empty if it does not know the field number.
pub(crate) fn known<T>(oneof: Option<T>, what: &str) -> Result<T, RpcError> {
    oneof.ok_or_else(|| invalid(format!("unknown {what}")))
}

/// Returns a field that the leader always sets.
pub(crate) fn required<T>(field: Option<T>, what: &str) -> Result<T, RpcError> {
    field.ok_or_else(|| invalid(format!("missing {what}")))
}

pub(crate) fn uuid(bytes: &[u8]) -> Result<Uuid, RpcError> {
    Uuid::from_slice(bytes).ok_or_else(|| malformed("UUID"))
}

fn invalid(message: String) -> RpcError {
    RpcError::new(ErrorCode::InvalidArgument, message)
}
