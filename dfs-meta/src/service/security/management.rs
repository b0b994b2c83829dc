//! `SecurityService`: administration of tokens, credentials, certificate authorities and clients.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use dfs_fsm::{Command, CredentialRecord, MetaState, SecurityState, Sha256Digest, TokenRecord};
use dfs_proto::{
    convert::{
        id_bytes,
        security::{credential_id, role, scope},
        sha256,
    },
    status::RpcError,
    v1,
};
use dfs_rpc::security::{AuthorityError, AuthorityInfo, Caller, CertificateIssuer};
use dfs_types::{
    CredentialId, ErrorCode, SessionId,
    credential::{Credential, Role},
    units::format_utc,
};

use super::audit_trail;
use crate::{
    leader::Leader,
    service::{MetaService, invalid},
};

/// Maximum size of an authority's certificate in bytes. It is part of every TLS handshake.
const AUTHORITY_BYTES_MAX: usize = 8 << 10;
/// Maximum number of credentials that an error names.
const NAMED_MAX: usize = 20;
/// How long a change of the authorities waits until this node's own credentials reflect it.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);
const ADOPTION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const SECOND_NS: u64 = 1_000_000_000;

pub(crate) async fn handle_create_token(
    service: &MetaService,
    caller: &Caller,
    request: v1::CreateTokenRequest,
) -> Result<v1::CreateTokenResponse, RpcError> {
    let secret_sha256 = sha256(&request.secret_sha256)?;
    let role = role(request.role)?;
    let scope = scope(request.scope)?;
    if !role.is_tenant() && !scope.is_unrestricted() {
        return Err(invalid(format!(
            "cannot restrict a token with the role {role}; use --role client"
        )));
    }
    if request.ttl_s == 0 {
        return Err(invalid("cannot create a token: --ttl must be at least 1s"));
    }
    let created_ns = service.raft.median_clock_ns()?;
    let requested = TokenRecord {
        secret_sha256,
        role,
        scope,
        created_ns,
        expires_ns: created_ns.saturating_add_unsigned(request.ttl_s.saturating_mul(SECOND_NS)),
        revoked: false,
    };
    let command = Command::CreateToken((&requested).into());
    service.controller.apply(command).await?;
    let security = service.security().await?;
    // A retry finds the token of its first attempt.
    let token = security.token(&secret_sha256).unwrap_or(&requested);
    let action = format!(
        "created token {} for the role {} ({}), valid until {} UTC",
        token_id(&secret_sha256),
        token.role,
        token.scope,
        format_utc(token.expires_ns)
    );
    audit_trail::record(service, caller, action).await;
    let newest = newest_authority(&security);
    Ok(v1::CreateTokenResponse {
        token: Some(token.into()),
        meta_addresses: service.raft.voter_addresses(),
        authority_fingerprint: newest.map(|newest| id_bytes(&newest)).unwrap_or_default(),
    })
}

pub(crate) async fn handle_list_tokens(
    service: &MetaService,
    _caller: &Caller,
    _: v1::ListTokensRequest,
) -> Result<v1::ListTokensResponse, RpcError> {
    let security = service.security().await?;
    let mut tokens: Vec<v1::TokenRecord> = security.tokens().map(Into::into).collect();
    tokens.sort_by_key(|token| token.created_ns);
    Ok(v1::ListTokensResponse {
        tokens,
        now_ns: service.raft.median_clock_ns()?,
    })
}

pub(crate) async fn handle_revoke_token(
    service: &MetaService,
    caller: &Caller,
    request: v1::RevokeTokenRequest,
) -> Result<v1::RevokeTokenResponse, RpcError> {
    let secret_sha256 = sha256(&request.secret_sha256)?;
    let command = Command::RevokeToken(id_bytes(&secret_sha256));
    service.controller.apply(command).await?;
    let action = format!("revoked token {}", token_id(&secret_sha256));
    audit_trail::record(service, caller, action).await;
    Ok(v1::RevokeTokenResponse {})
}

pub(crate) async fn handle_list_credentials(
    service: &MetaService,
    _caller: &Caller,
    _: v1::ListCredentialsRequest,
) -> Result<v1::ListCredentialsResponse, RpcError> {
    let security = service.security().await?;
    let leader = service.controller.try_leader()?;
    Ok(v1::ListCredentialsResponse {
        credentials: credentials_to_wire(&leader, &security, security.credentials()),
        now_ns: service.raft.median_clock_ns()?,
    })
}

/// Revokes a credential. Also accepts an id that is not recorded, because a credential that was
/// issued offline works without ever calling `Refresh`.
pub(crate) async fn handle_revoke_credential(
    service: &MetaService,
    caller: &Caller,
    request: v1::RevokeCredentialRequest,
) -> Result<v1::RevokeCredentialResponse, RpcError> {
    let id = credential_id(&request.id)?;
    let security = service.security().await?;
    let credential = security.credential(id).map(|record| &record.credential);
    let credential = credential.or(security.access_key(id).map(|record| &record.credential));
    let description = credential.map_or_else(|| id.short(), Credential::to_string);
    if id == caller.credential().id {
        return Err(not_permitted(format!(
            "cannot revoke {description}: it is the credential of this request; use another admin \
             credential with --credentials"
        )));
    }
    if credential.is_none_or(|credential| credential.role == Role::Meta) {
        for (member, member_id) in service.raft.member_admin().credentials().await {
            // A member that does not respond can only be matched by name.
            let has_name = credential.is_some_and(|credential| credential.name == member);
            if member_id.map_or(has_name, |member_id| member_id == id) {
                return Err(not_permitted(format!(
                    "cannot revoke {description}: the metadata node {member} uses it; run `dfsctl \
                     meta remove {member}` first"
                )));
            }
        }
    }
    let leader = service.controller.try_leader()?;
    let sessions: Vec<SessionId> = service
        .raft
        .read_local(|state| state.cluster().sessions().of_credential(id).collect());
    let command = Command::RevokeCredential(id_bytes(id.as_bytes()));
    service.controller.apply(command).await?;
    for session in sessions {
        leader.sessions().closed(session);
        leader.space().closed(session);
    }
    let action = format!("revoked the credential {description}");
    audit_trail::record(service, caller, action).await;
    Ok(v1::RevokeCredentialResponse {})
}

pub(crate) async fn handle_list_authorities(
    service: &MetaService,
    _caller: &Caller,
    _: v1::ListAuthoritiesRequest,
) -> Result<v1::ListAuthoritiesResponse, RpcError> {
    let security = service.security().await?;
    let authorities = security.keys().authorities.iter();
    let authorities = authorities.map(|authority| v1::AuthorityStatus {
        certificate: authority.certificate.clone(),
    });
    Ok(v1::ListAuthoritiesResponse {
        authorities: authorities.collect(),
    })
}

pub(crate) async fn handle_add_authority(
    service: &MetaService,
    caller: &Caller,
    request: v1::AddAuthorityRequest,
) -> Result<v1::AddAuthorityResponse, RpcError> {
    let authority = request.authority.unwrap_or_default();
    if authority.certificate.len() > AUTHORITY_BYTES_MAX {
        return Err(invalid(format!(
            "cannot use the CA certificate: it exceeds {AUTHORITY_BYTES_MAX} bytes"
        )));
    }
    let info = AuthorityInfo::parse(&authority.certificate)?;
    if info.expires_ns < service.raft.median_clock_ns()? {
        return Err(AuthorityError::Expired.into());
    }
    CertificateIssuer::check_authority(&authority)?;
    let command = Command::AddAuthority(authority);
    service.controller.apply(command).await?;
    let action = format!(
        "added the certificate authority {}",
        info.subject.escape_debug()
    );
    audit_trail::record(service, caller, action).await;
    wait_for_adoption(service).await;
    Ok(v1::AddAuthorityResponse {})
}

pub(crate) async fn handle_retire_authorities(
    service: &MetaService,
    caller: &Caller,
    request: v1::RetireAuthoritiesRequest,
) -> Result<v1::RetireAuthoritiesResponse, RpcError> {
    let security = service.security().await?;
    let [_, .., newest] = &security.keys().authorities[..] else {
        return Ok(v1::RetireAuthoritiesResponse {});
    };
    let newest = newest.fingerprint();
    let (running, idle) = find_unconfirmed(service, caller, &security, newest).await?;
    if !running.is_empty() {
        return Err(not_permitted(format!(
            "cannot retire the old certificate authority: no certificate from the new one is \
             confirmed yet by {}; running nodes and the caller must have one, so retry in 10 s",
            name_list(running.iter().chain(&idle))
        )));
    }
    if !idle.is_empty() && !request.force {
        return Err(not_permitted(format!(
            "cannot retire the old certificate authority: no certificate from the new one is \
             confirmed yet by {}; use each of these credentials once or revoke it, or add --force \
             and run `dfsctl join TOKEN` on those machines",
            name_list(idle.iter())
        )));
    }
    let command = Command::RetireAuthorities(id_bytes(&newest));
    service.controller.apply(command).await?;
    let mut action = "retired the old certificate authority".to_owned();
    if !idle.is_empty() {
        action = format!("{action}, which cuts off {}", name_list(idle.iter()));
    }
    audit_trail::record(service, caller, action).await;
    wait_for_adoption(service).await;
    Ok(v1::RetireAuthoritiesResponse {})
}

/// Describes the valid credentials that are not known to have a certificate from `authority`. The
/// first list has the credentials that must never be cut off: those of the caller and of running
/// nodes. The second list has the idle credentials.
///
/// A process reports only the authorities that it trusts, so its confirmation also proves that it
/// has the new trust bundle.
async fn find_unconfirmed(
    service: &MetaService,
    caller: &Caller,
    security: &SecurityState,
    authority: Sha256Digest,
) -> Result<(Vec<String>, Vec<String>), RpcError> {
    let leader = service.controller.try_leader()?;
    // The caller and the metadata nodes count even if the registry of credentials has no current
    // record of them.
    let mut running = BTreeMap::from([(caller.credential().id, caller.credential().to_string())]);
    for (member, id) in service.raft.member_admin().credentials().await {
        running.extend(id.map(|id| (id, format!("meta {member} ({})", id.short()))));
    }
    let mut idle = Vec::new();
    let now_ns = service.raft.median_clock_ns()?;
    for record in security.credentials() {
        let Credential { id, role, .. } = record.credential;
        if record.confirmed_authority == Some(authority) {
            running.remove(&id);
        } else if security.is_revoked(id) || record.expires_ns < now_ns {
            continue;
        } else if matches!(role, Role::Meta | Role::Storage) && leader.security().may_be_running(id)
        {
            running.insert(id, record.credential.to_string());
        } else if !running.contains_key(&id) {
            idle.push(record.credential.to_string());
        }
    }
    Ok((running.into_values().collect(), idle))
}

/// Waits briefly until this node's TLS identity reflects the authorities, so that a token that is
/// created next works at once. The node adopts them with its next refresh in any case.
async fn wait_for_adoption(service: &MetaService) {
    let deadline = tokio::time::Instant::now() + ADOPTION_TIMEOUT;
    while tokio::time::Instant::now() < deadline {
        let version = service
            .raft
            .read_local(|state| state.cluster().security().bundle_version());
        if service.raft.credentials().trust_bundle().version == version {
            return;
        }
        tokio::time::sleep(ADOPTION_POLL_INTERVAL).await;
    }
}

pub(crate) async fn handle_list_clients(
    service: &MetaService,
    _caller: &Caller,
    _: v1::ListClientsRequest,
) -> Result<v1::ListClientsResponse, RpcError> {
    let state = service.raft.read_linearizable(MetaState::clone).await?;
    let leader = service.controller.try_leader()?;
    Ok(v1::ListClientsResponse {
        clients: clients_to_wire(&leader, state.cluster().sessions().iter()),
        now_ns: service.raft.now_ns(),
    })
}

pub(crate) fn clients_to_wire<'a>(
    leader: &Leader,
    sessions: impl Iterator<Item = &'a dfs_fsm::SessionRecord>,
) -> Vec<v1::ClientStatus> {
    let locks = leader.locks().counts();
    let clients = sessions.map(|session| {
        let address = leader.security().session_address(session.id);
        let leases = leader.leases().holder_stats(session.id);
        let health = leader.leases().health(session);
        v1::ClientStatus {
            session_id: session.id.0,
            description: session.description.clone(),
            credential: Some((&session.credential).into()),
            address: address.map(|at| at.to_string()).unwrap_or_default(),
            opened_ns: session.opened_ns,
            open_files: leader.sessions().open_files(session.id),
            locks: locks.get(&session.id).copied().unwrap_or(0),
            leases: leases.leases,
            exclusive_leases: leases.exclusive,
            recalls: leases.recalls,
            delay_ms: crate::service::clients::session::millis(leases.delay),
            last_delayed_session: leases.last_delayed.map_or(0, |session| session.0),
            log_health: health.log.into(),
            commits_stalled: health.commits_stalled,
            needs_remount: health.needs_remount,
        }
    });
    clients.collect()
}

pub(crate) async fn handle_evict_client(
    service: &MetaService,
    caller: &Caller,
    request: v1::EvictClientRequest,
) -> Result<v1::EvictClientResponse, RpcError> {
    let session = SessionId(request.session_id);
    let owner = service
        .raft
        .read_linearizable(|state| Some(state.cluster().session(session)?.credential.clone()))
        .await?;
    let owner = owner.ok_or_else(|| {
        let message = format!(
            "cannot evict session {session}: it does not exist; `dfsctl clients` shows the sessions"
        );
        RpcError::new(ErrorCode::NotFound, message)
    })?;
    let leader = service.controller.try_leader()?;
    let command = Command::CloseSession(session.0);
    service.controller.apply(command).await?;
    leader.sessions().closed(session);
    leader.space().closed(session);
    let action = format!("evicted session {session} of {owner}");
    audit_trail::record(service, caller, action).await;
    Ok(v1::EvictClientResponse {})
}

/// Returns the credentials of members, storage nodes and sessions that have less than a quarter of
/// the certificate lifetime left.
///
/// Nodes are matched by name. Only the latest credential with a name counts, because a machine that
/// joins again leaves its former one behind.
pub(crate) fn expiring_credentials(
    service: &MetaService,
    leader: &Leader,
    state: &MetaState,
) -> Vec<v1::CredentialStatus> {
    let security = state.cluster().security();
    let mut latest: HashMap<(Role, &str), &CredentialRecord> = HashMap::new();
    for record in security.credentials() {
        let Credential { role, name, id, .. } = &record.credential;
        if matches!(role, Role::Meta | Role::Storage) && !security.is_revoked(*id) {
            let entry = latest.entry((*role, name)).or_insert(record);
            if record.expires_ns > entry.expires_ns {
                *entry = record;
            }
        }
    }
    let members = service.raft.members();
    let members = members
        .iter()
        .map(|status| (Role::Meta, &*status.member.name));
    let storage_nodes = state
        .cluster()
        .nodes()
        .iter()
        .filter(|node| node.is_member());
    let storage_nodes = storage_nodes.map(|node| (Role::Storage, &*node.name));
    let in_use: BTreeSet<CredentialId> = members
        .chain(storage_nodes)
        .filter_map(|node| Some(latest.get(&node)?.credential.id))
        .chain(
            state
                .cluster()
                .sessions()
                .iter()
                .map(|session| session.credential.id),
        )
        .collect();
    let lifetime_s = security.keys().certificate_lifetime_s;
    let now_ns = service.raft.credentials().cluster_time_ns();
    let limit_ns = now_ns.saturating_add_unsigned(lifetime_s.saturating_mul(SECOND_NS) / 4);
    let expiring = in_use
        .into_iter()
        .filter_map(|id| security.credential(id))
        .filter(|record| record.expires_ns < limit_ns);
    credentials_to_wire(leader, security, expiring)
}

/// Returns the expiry of the newest authority; 0 before the cluster has one.
pub(crate) fn authority_expires_ns(security: &SecurityState) -> Result<i64, RpcError> {
    match security.keys().authorities.last() {
        Some(authority) => Ok(AuthorityInfo::parse(&authority.certificate)?.expires_ns),
        None => Ok(0),
    }
}

/// Converts `records`, and sorts them by age.
fn credentials_to_wire<'a>(
    leader: &Leader,
    security: &SecurityState,
    records: impl Iterator<Item = &'a CredentialRecord>,
) -> Vec<v1::CredentialStatus> {
    let newest = newest_authority(security);
    let to_wire = |record: &CredentialRecord| {
        let id = record.credential.id;
        let refresh = leader.security().last_refresh(id);
        let address = refresh.and_then(|refresh| refresh.address);
        v1::CredentialStatus {
            credential: Some((&record.credential).into()),
            created_ns: record.created_ns,
            expires_ns: record.expires_ns,
            revoked: security.is_revoked(id),
            has_newest_authority: record.confirmed_authority == newest,
            last_seen_ns: refresh.map_or(0, |refresh| refresh.at_ns),
            last_address: address.map(|at| at.to_string()).unwrap_or_default(),
        }
    };
    let mut credentials: Vec<_> = records.map(to_wire).collect();
    credentials.sort_by_key(|status| status.created_ns);
    credentials
}

fn newest_authority(security: &SecurityState) -> Option<Sha256Digest> {
    let newest = security.keys().authorities.last();
    newest.map(v1::CertificateAuthority::fingerprint)
}

/// Returns the id by which administrators know a token.
pub(super) fn token_id(secret_sha256: &Sha256Digest) -> String {
    hex::encode(&secret_sha256[..6])
}

fn name_list<'a>(mut names: impl Iterator<Item = &'a String>) -> String {
    let named: Vec<&str> = names.by_ref().take(NAMED_MAX).map(String::as_str).collect();
    match names.count() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

fn not_permitted(message: String) -> RpcError {
    RpcError::new(ErrorCode::NotPermitted, message)
}
