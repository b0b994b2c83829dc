//! The access keys and the host certificates of S3 gateways.

use dfs_fsm::{AccessKeyRecord, Command};
use dfs_proto::{
    convert::security::{credential_id, scope},
    status::RpcError,
    v1,
};
use dfs_rpc::security::{AccessKeyId, Caller, PrivateKey, audit, bundle_for};
use dfs_types::{
    ErrorCode,
    credential::{Credential, Role, check_credential_name},
};

use super::audit_trail;
use crate::service::{MetaService, invalid};

/// Maximum number of access keys. They are kept in memory, and listed in one response.
const ACCESS_KEYS_MAX: usize = 10_000;
/// Maximum number of names in a host certificate.
const HOST_NAMES_MAX: usize = 100;

pub(crate) async fn handle_create_access_key(
    service: &MetaService,
    caller: &Caller,
    request: v1::CreateAccessKeyRequest,
) -> Result<v1::CreateAccessKeyResponse, RpcError> {
    check_credential_name(&request.name)?;
    let key = PrivateKey::from_der(request.private_key)?;
    let id = key.access_key_id();
    let record = AccessKeyRecord {
        credential: Credential {
            id: id.0,
            name: request.name,
            role: Role::Client,
            scope: scope(request.scope)?,
        },
        private_key: key.der().clone(),
        created_ns: service.raft.median_clock_ns()?,
    };
    let security = service.security().await?;
    if let Some(existing) = security.access_key(id.0) {
        let key = Some(status_of(existing));
        return Ok(v1::CreateAccessKeyResponse { key });
    }
    if security.access_keys().count() >= ACCESS_KEYS_MAX {
        return Err(invalid(format!(
            "cannot create more than {ACCESS_KEYS_MAX} access keys; revoke one with `dfsctl s3 key \
             revoke`"
        )));
    }
    let key = Some(status_of(&record));
    let Credential { name, scope, .. } = &record.credential;
    let action = format!("created the access key {id} for {name} ({scope})");
    let command = Command::CreateAccessKey((&record).into());
    service.controller.apply(command).await?;
    audit_trail::record(service, caller, action).await;
    Ok(v1::CreateAccessKeyResponse { key })
}

pub(crate) async fn handle_list_access_keys(
    service: &MetaService,
    _caller: &Caller,
    _: v1::ListAccessKeysRequest,
) -> Result<v1::ListAccessKeysResponse, RpcError> {
    let security = service.security().await?;
    let mut keys: Vec<_> = security.access_keys().map(status_of).collect();
    keys.sort_by_key(|key| key.created_ns);
    Ok(v1::ListAccessKeysResponse { keys })
}

pub(crate) async fn handle_get_access_key(
    service: &MetaService,
    _caller: &Caller,
    request: v1::GetAccessKeyRequest,
) -> Result<v1::GetAccessKeyResponse, RpcError> {
    let id = credential_id(&request.id)?;
    let security = service.security().await?;
    let record = security.access_key(id).ok_or_else(|| {
        let message = format!("the access key {} is unknown or revoked", AccessKeyId(id));
        RpcError::new(ErrorCode::NotFound, message)
    })?;
    let key = PrivateKey::from_der(record.private_key.clone())?;
    let leader = service.controller.try_leader()?;
    let issuer = leader.security().issuer(&security)?;
    let now_ns = service.raft.median_clock_ns()?;
    Ok(v1::GetAccessKeyResponse {
        private_key: record.private_key.clone(),
        certified: Some(v1::JoinResponse {
            raft_id: 0,
            certificates: issuer.sign(&record.credential, key.public_key(), now_ns)?,
            bundle: Some(bundle_for(&record.credential, issuer.bundle())),
            meta_addresses: service.raft.voter_addresses(),
        }),
    })
}

pub(crate) async fn handle_certify_host(
    service: &MetaService,
    caller: &Caller,
    request: v1::CertifyHostRequest,
) -> Result<v1::CertifyHostResponse, RpcError> {
    if !(1..=HOST_NAMES_MAX).contains(&request.names.len()) {
        return Err(invalid(format!(
            "cannot issue a host certificate: it must have 1 to {HOST_NAMES_MAX} names"
        )));
    }
    let security = service.security().await?;
    let leader = service.controller.try_leader()?;
    let issuer = leader.security().issuer(&security)?;
    let now_ns = service.raft.median_clock_ns()?;
    let certificate = issuer.certify_host(&request.names, &request.public_key, now_ns)?;
    // This goes only to the audit log, because the periodic renewals would fill the replicated
    // event log.
    audit::action(
        caller,
        &format_args!("obtained a host certificate for {:?}", request.names),
    );
    Ok(v1::CertifyHostResponse {
        certificate,
        lifetime_s: issuer.lifetime().as_secs(),
    })
}

fn status_of(record: &AccessKeyRecord) -> v1::AccessKeyStatus {
    v1::AccessKeyStatus {
        credential: Some((&record.credential).into()),
        created_ns: record.created_ns,
    }
}
