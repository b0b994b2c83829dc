//! `CredentialService`: joining with a token, and the periodic refresh of every process.
//!
//! Tokens and certificates expire by the median clock of the nodes.

use std::{net::IpAddr, time::Duration};

use dfs_fsm::{Command, CredentialRecord, SecurityState, TokenRecord};
use dfs_proto::{status::RpcError, v1};
use dfs_rpc::security::{Caller, CertificateIssuer, audit, bundle_for};
use dfs_types::{
    CredentialId, ErrorCode,
    checksum::sha256,
    credential::{Credential, Role},
    units::format_utc,
};

use super::{audit_trail, management::token_id};
use crate::service::{MetaService, admin::members::assign_raft_id};

/// How long a `Refresh` waits for its credential to be recorded in the replicated registry of
/// credentials. This is well within the caller's timeout.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(1);
const SECOND_NS: i64 = 1_000_000_000;

pub(crate) async fn handle_join(
    service: &MetaService,
    source: Option<IpAddr>,
    request: v1::JoinRequest,
) -> Result<v1::JoinResponse, RpcError> {
    let result = join(service, source, request).await;
    if let Err(error) = &result
        && error.code == ErrorCode::Unauthenticated
    {
        audit::anonymous_denial(source, "Join", error);
    }
    result
}

async fn join(
    service: &MetaService,
    source: Option<IpAddr>,
    request: v1::JoinRequest,
) -> Result<v1::JoinResponse, RpcError> {
    let security = service.security().await?;
    let issuer = service
        .controller
        .try_leader()?
        .security()
        .issuer(&security)?;
    let now_ns = service.raft.median_clock_ns()?;
    let token = check_token(&security, &request.token_secret, now_ns)?;
    let credential = Credential {
        id: CredentialId::of_public_key(&request.public_key),
        name: request.name,
        role: token.role,
        scope: token.scope.clone(),
    };
    // A join does not prove possession of the private key, so it must not alter the record of an
    // existing credential with the same public key.
    let existing = security.credential(credential.id);
    if existing.is_some_and(|record| record.credential != credential)
        || security.access_key(credential.id).is_some()
    {
        return Err(unauthenticated(
            "cannot join: the key belongs to another credential; run `dfsctl join TOKEN`, which \
             generates a new key"
                .to_owned(),
        ));
    }
    let certificates = issuer.sign(&credential, &request.public_key, now_ns)?;
    let record = CredentialRecord {
        credential: credential.clone(),
        created_ns: now_ns,
        expires_ns: expiry_ns(&issuer, now_ns),
        // A new credential has only the certificates that are issued here, so it is known to use
        // the newest certificate authority.
        confirmed_authority: issuer.fingerprints().pop().filter(|_| existing.is_none()),
    };
    let command = Command::RecordCredential((&record).into());
    service.controller.apply(command).await?;
    if existing.is_none() {
        let caller = match source {
            Some(address) => format!("{credential} from {address}"),
            None => credential.to_string(),
        };
        let action = format!(
            "{} {}",
            dfs_fsm::JOIN_ACTION,
            token_id(&token.secret_sha256)
        );
        audit_trail::record(service, caller, action).await;
    }
    Ok(v1::JoinResponse {
        certificates,
        bundle: Some(bundle_for(&credential, issuer.bundle())),
        meta_addresses: service.raft.voter_addresses(),
        raft_id: match credential.role {
            Role::Meta => assign_raft_id(&service.raft, &credential.name),
            _ => 0,
        },
    })
}

pub(super) fn check_token<'a>(
    security: &'a SecurityState,
    secret: &[u8],
    now_ns: i64,
) -> Result<&'a TokenRecord, RpcError> {
    let Some(token) = security.token(&sha256(secret)) else {
        return Err(unauthenticated(
            "cannot join: the token is unknown to this cluster; get a new one with `dfsctl token \
             create`"
                .to_owned(),
        ));
    };
    let problem = if token.revoked {
        "has been revoked".to_owned()
    } else if now_ns > token.expires_ns {
        format!("expired at {} UTC", format_utc(token.expires_ns))
    } else {
        return Ok(token);
    };
    Err(unauthenticated(format!(
        "cannot join: token {} {problem}; get a new one with `dfsctl token create --role {}`",
        token_id(&token.secret_sha256),
        token.role
    )))
}

/// Renews the caller's certificates if that is due, and sends the trust bundle if the caller's is
/// outdated. Unless something has changed, this costs one read under the leader's read lease and no
/// Raft proposal.
pub(crate) async fn handle_refresh(
    service: &MetaService,
    caller: &Caller,
    request: v1::RefreshRequest,
) -> Result<v1::RefreshResponse, RpcError> {
    let credential = caller.credential();
    let security = service.security().await?;
    check_not_revoked(&security, credential)?;
    let leader = service.controller.try_leader()?;
    // Record the caller's clock even if its certificate has expired. The certificate may only seem
    // expired because this node's clock is wrong.
    leader.clocks().record(credential, request.clock_ns);
    let now_ns = service.raft.median_clock_ns()?;
    caller
        .check_expiry(security.renewal_cutoff_ns(now_ns))
        .inspect_err(|error| audit::denial(caller, "Refresh", error))?;
    let issuer = leader.security().issuer(&security)?;
    leader.security().record_refresh(caller, now_ns);

    let is_renewal = issuer.is_renewal_due(&request, now_ns);
    let (certificates, expires_ns) = if is_renewal {
        let certificates = issuer.sign(credential, caller.public_key(), now_ns)?;
        (certificates, expiry_ns(&issuer, now_ns))
    } else {
        (Vec::new(), request.expires_ns)
    };
    let newest_authority = issuer.fingerprints().pop();
    let confirmed_authority = newest_authority.filter(|newest| {
        request
            .signed_by
            .iter()
            .any(|signer| signer[..] == newest[..])
    });
    let is_recorded = security.credential(credential.id).is_some_and(|record| {
        // Processes that share a credential renew at different times; the record has the latest.
        let has_expiry =
            record.expires_ns == expires_ns || (!is_renewal && record.expires_ns > expires_ns);
        let has_authority =
            confirmed_authority.is_none() || record.confirmed_authority == confirmed_authority;
        record.credential == *credential && has_expiry && has_authority
    });
    // A gateway gets new certificates for an access key whenever it needs them. Access keys are
    // therefore not recorded here, or an unused key would be listed as expired and would delay the
    // rotation of the certificate authority.
    if !is_recorded && security.access_key(credential.id).is_none() {
        let record = CredentialRecord {
            credential: credential.clone(),
            created_ns: now_ns,
            expires_ns,
            confirmed_authority,
        };
        update_registry(service, record).await;
    }
    // If the caller's trust bundle is newer than this leader's, the metadata has been restored, and
    // the leader's bundle lacks later revocations. Hand it out only once a storage node has
    // confirmed this leader, which until then could be a rehearsal of a restore or an old disk
    // image.
    let is_bundle_stale = request.bundle_version < security.bundle_version()
        || (request.bundle_version > security.bundle_version()
            && leader.admission().is_confirmed());
    Ok(v1::RefreshResponse {
        certificates,
        bundle: is_bundle_stale.then(|| bundle_for(credential, issuer.bundle())),
        meta_addresses: leader.admission().meta_addresses(),
        now_ns: match service.raft.credentials().synchronized_time_ns() {
            Some(_) => service.raft.median_clock_ns()?,
            None => 0,
        },
    })
}

pub(crate) async fn handle_open_renewal_window(
    service: &MetaService,
    caller: &Caller,
    request: v1::OpenRenewalWindowRequest,
) -> Result<v1::OpenRenewalWindowResponse, RpcError> {
    // A follower must redirect the caller, whatever its clock reads.
    service.controller.leader().await?;
    let now_ns = service.raft.median_clock_ns()?;
    let nanos = |seconds: u64| seconds.saturating_mul(SECOND_NS.unsigned_abs());
    let window = v1::RenewalWindow {
        expired_since_ns: now_ns
            .saturating_sub_unsigned(nanos(request.expired_within_s))
            .max(0),
        closes_ns: now_ns.saturating_add_unsigned(nanos(request.ttl_s)),
    };
    let command = Command::OpenRenewalWindow(window);
    service.controller.apply(command).await?;
    let action = format!(
        "allowed the renewal of certificates that have expired since {} UTC, until {} UTC",
        format_utc(window.expired_since_ns),
        format_utc(window.closes_ns)
    );
    audit_trail::record(service, caller, action).await;
    Ok(v1::OpenRenewalWindowResponse {
        window: Some(window),
    })
}

/// Records a credential in the replicated registry. A failure is only logged, because it must not
/// withhold a renewal or a revocation from the caller. The next `Refresh` tries again.
async fn update_registry(service: &MetaService, record: CredentialRecord) {
    let id = record.credential.id;
    let command = Command::RecordCredential((&record).into());
    let result = tokio::time::timeout(REGISTRY_TIMEOUT, service.controller.apply(command)).await;
    if let Err(error) = result.unwrap_or_else(|_| Err(ErrorCode::TimedOut.into())) {
        tracing::debug!(credential = id.short(), %error, "cannot record a credential");
    }
}

/// Fails with `Unauthenticated` if `credential` has been revoked.
pub(crate) fn check_not_revoked(
    security: &SecurityState,
    credential: &Credential,
) -> Result<(), RpcError> {
    if !security.is_revoked(credential.id) {
        return Ok(());
    }
    Err(unauthenticated(format!(
        "the credential of {credential} has been revoked; get a token with `dfsctl token create \
         --role {}` and run `dfsctl join TOKEN` on that machine",
        credential.role
    )))
}

/// Returns the expiry of the certificates that `issuer` signs at `now_ns`.
fn expiry_ns(issuer: &CertificateIssuer, now_ns: i64) -> i64 {
    (now_ns / SECOND_NS)
        .saturating_add_unsigned(issuer.lifetime().as_secs())
        .saturating_mul(SECOND_NS)
}

fn unauthenticated(message: String) -> RpcError {
    RpcError::new(ErrorCode::Unauthenticated, message)
}
