//! Tokens, joins, refreshes, revocation and the audit trail on a single metadata node.

use std::time::Duration;

use dfs_fsm::{Command, CredentialRecord, EventKind, TokenRecord};
use dfs_proto::{
    convert::{id_bytes, security::role_to_wire},
    status::RpcError,
    v1::{
        self, credential_service_client::CredentialServiceClient,
        security_service_client::SecurityServiceClient,
    },
};
use dfs_raft::RaftHandle;
use dfs_rpc::{
    backoff::BackoffPolicy,
    join::{JoinToken, TokenSecret},
    leader::{LeaderClient, LeaderOptions},
    refresh,
    security::{CertificateIssuer, Credentials, Dialer, generate_authority, wall_clock_ns},
    transport::{self, Channel},
};
use dfs_test_wait::wait_until;
use dfs_types::{
    CredentialId, ErrorCode, InodeId,
    credential::{AccessScope, Role},
    id::Pin,
};

use super::cluster::{TestClient, TestCluster, code, fast_settings};
use crate::{leader::LeaderSettings, test_support::issuer};

const TIMEOUT: Duration = Duration::from_secs(20);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The SubjectPublicKeyInfo of the base point of P-256.
const PUBLIC_KEY: &str = "3059301306072a8648ce3d020106082a8648ce3d03010703420004\
    6b17d1f2e12c4247f8bce6e563a440f277037d812deb33a0f4a13945d898c296\
    4fe342e2fe1a7f9b8ee7eb4a7c0f9e162bce33576b315ececbb6406837bf51f5";

pub(super) fn leader_client(address: String, credentials: &Credentials) -> LeaderClient {
    let backoff = BackoffPolicy {
        initial: Duration::from_millis(20),
        max: Duration::from_millis(200),
    };
    let options = LeaderOptions::new(TIMEOUT, backoff);
    LeaderClient::new(&[address], Dialer::to_meta(credentials), options).expect("address is valid")
}

pub(super) async fn refresh(address: String, credentials: &Credentials) -> Result<(), RpcError> {
    refresh::refresh(credentials, &leader_client(address, credentials), TIMEOUT).await
}

/// Returns the audit events as `caller: action`.
pub(super) fn audit_trail(raft: &RaftHandle) -> Vec<String> {
    raft.read_local(|state| {
        state
            .cluster()
            .events()
            .after(0)
            .filter(|event| matches!(event.kind, EventKind::Audit { .. }))
            .map(|event| state.cluster().describe_event(event).text)
            .collect()
    })
}

/// Starts a cluster and waits until it appends no more entries by itself.
async fn start() -> TestCluster {
    let cluster = TestCluster::start(fast_settings()).await;
    wait_until("the leader has announced itself", || {
        cluster.raft().read_local(|state| {
            let mut events = state.cluster().events().after(0);
            events.any(|event| matches!(event.kind, EventKind::LeaderChanged { .. }))
        })
    })
    .await;
    cluster
}

fn applied_index(cluster: &TestCluster) -> u64 {
    cluster.raft().clone_state().1
}

fn security(cluster: &TestCluster) -> SecurityServiceClient<Channel> {
    SecurityServiceClient::new(cluster.channel())
}

async fn apply(cluster: &TestCluster, change: Command) {
    let applied = cluster.controller().apply(change).await;
    applied.expect("the change is accepted");
}

fn token_request(
    secret_sha256: [u8; 32],
    role: Role,
    scope: &AccessScope,
) -> v1::CreateTokenRequest {
    v1::CreateTokenRequest {
        secret_sha256: id_bytes(&secret_sha256),
        role: role_to_wire(role),
        scope: Some(scope.into()),
        ttl_s: 3600,
    }
}

/// Stores a client token with a secret that [`join`] can present.
async fn store_token(cluster: &TestCluster, secret: &str, expires_ns: i64, revoked: bool) {
    let token = TokenRecord {
        secret_sha256: dfs_types::checksum::sha256(secret.as_bytes()),
        role: Role::Client,
        scope: AccessScope::default(),
        created_ns: 1,
        expires_ns,
        revoked,
    };
    apply(cluster, Command::CreateToken((&token).into())).await;
}

fn public_key() -> Vec<u8> {
    hex::decode(PUBLIC_KEY).expect("hexadecimal")
}

async fn join(
    cluster: &TestCluster,
    secret: &str,
    name: &str,
    public_key: Vec<u8>,
) -> Result<(), RpcError> {
    let dialer = Dialer::anonymous(issuer().fingerprints()[0], Role::Meta);
    let channel = transport::connect(&cluster.address(), &dialer, TIMEOUT).expect("valid");
    let request = v1::JoinRequest {
        token_secret: id_bytes(secret.as_bytes()),
        public_key: public_key.into(),
        name: name.to_owned(),
    };
    CredentialServiceClient::new(channel).join(request).await?;
    Ok(())
}

async fn revoke(cluster: &TestCluster, id: CredentialId) -> Result<(), RpcError> {
    let id = id_bytes(id.as_bytes());
    let request = v1::RevokeCredentialRequest { id };
    security(cluster).revoke_credential(request).await?;
    Ok(())
}

#[tokio::test]
async fn token_grants_its_role_and_scope() {
    let cluster = start().await;
    let scope = AccessScope {
        path: "/a".parse().expect("valid"),
        read_only: true,
        ..AccessScope::default()
    };
    let secret = TokenSecret::random();
    let restricted_admin = token_request(secret.sha256(), Role::Admin, &scope);
    let rejected = security(&cluster).create_token(restricted_admin).await;
    assert_eq!(code(rejected), ErrorCode::InvalidArgument);

    let request = token_request(secret.sha256(), Role::Client, &scope);
    let created = security(&cluster).create_token(request).await;
    let created = created.expect("created").into_inner();
    let token = JoinToken {
        meta_addresses: created.meta_addresses,
        authority: created.authority_fingerprint[..]
            .try_into()
            .expect("32 bytes"),
        secret,
        // The cluster goes by its own record.
        role: Role::Meta,
    };
    // Only the token of a server makes the leader connect to an address.
    let probe = v1::CheckJoinRequest {
        address: "127.0.0.1:1".to_owned(),
        greeting: Some("hello".into()),
        ..Default::default()
    };
    let refused = token
        .check(probe, TIMEOUT)
        .await
        .expect_err("is a client's");
    assert_eq!(refused.code, ErrorCode::InvalidArgument);
    let joined = token.join("web-1", TIMEOUT).await.expect("joins");
    let token = JoinToken {
        role: Role::Client,
        ..token
    };
    let again = token.rejoin(&joined, "web-1", TIMEOUT).await;
    let again = again.expect("joins");
    assert_eq!(again.credential(), joined.credential());
    let credential = joined.credential();
    assert_eq!((credential.role, &credential.scope), (Role::Client, &scope));
    assert!(joined.trust_bundle().capability_keys.is_empty());
    assert!(CertificateIssuer::from_bundle(joined.trust_bundle()).is_err());

    let listed = security(&cluster)
        .list_credentials(v1::ListCredentialsRequest {})
        .await;
    let listed = listed.expect("listed").into_inner().credentials;
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].credential, Some((&credential).into()));
    assert_eq!(listed[0].expires_ns, again.expires_ns());
    assert!(listed[0].has_newest_authority);

    let trail = audit_trail(&cluster.raft());
    assert_eq!(trail.len(), 2, "{trail:?}");
    assert!(trail[0].starts_with("admin admin (") && trail[0].contains("created token"));
    assert!(trail[1].starts_with(&format!("{credential} from 127.0.0.1: joined")));
    cluster.stop().await;
}

#[tokio::test]
async fn rejected_join_names_the_cause_and_appends_no_entry() {
    let cluster = start().await;
    store_token(&cluster, "valid", i64::MAX, false).await;
    store_token(&cluster, "old", wall_clock_ns() - 1, false).await;
    store_token(&cluster, "leaked", i64::MAX, true).await;
    let before = applied_index(&cluster);
    for (secret, cause) in [
        ("guess", "unknown"),
        ("old", "expired"),
        ("leaked", "revoked"),
    ] {
        let error = join(&cluster, secret, "web-1", public_key()).await;
        let error = error.expect_err("rejected");
        assert_eq!(error.code, ErrorCode::Unauthenticated);
        assert!(error.message.contains(cause), "{error}");
        assert!(error.message.contains("dfsctl token create"), "{error}");
    }
    for (name, key) in [("a b", public_key()), ("web-1", vec![1, 2, 3])] {
        let error = join(&cluster, "valid", name, key).await;
        assert_eq!(
            error.expect_err("rejected").code,
            ErrorCode::InvalidArgument
        );
    }
    assert_eq!(applied_index(&cluster), before);
    cluster.stop().await;
}

#[tokio::test]
async fn key_cannot_join_under_another_name_or_after_revocation() {
    let cluster = start().await;
    store_token(&cluster, "valid", i64::MAX, false).await;
    let join_as = |name| join(&cluster, "valid", name, public_key());
    join_as("web-1").await.expect("joins");
    join_as("web-1").await.expect("a retry succeeds");
    let error = join_as("web-2").await.expect_err("the key is taken");
    assert!(error.message.contains("another credential"), "{error}");
    let id = CredentialId::of_public_key(&public_key());
    revoke(&cluster, id).await.expect("revoked");
    let error = join_as("web-1").await.expect_err("revoked");
    assert!(error.message.contains("has been revoked"), "{error}");
    cluster.stop().await;
}

#[tokio::test]
async fn refresh_appends_an_entry_only_for_a_change() {
    let cluster = start().await;
    let client = cluster.client_credentials(AccessScope::default());
    let recorded_expiry = || {
        cluster.raft().read_local(|state| {
            let record = state
                .cluster()
                .security()
                .credential(client.credential().id);
            record.map(|record| record.expires_ns)
        })
    };
    refresh(cluster.address(), &client)
        .await
        .expect("refreshes");
    assert_eq!(recorded_expiry(), Some(client.expires_ns()));
    assert_ne!(client.trust_bundle().version, 0);
    let before = applied_index(&cluster);
    refresh(cluster.address(), &client)
        .await
        .expect("refreshes");
    assert_eq!(applied_index(&cluster), before);

    apply(&cluster, Command::SetCertificateLifetimeS(3600)).await;
    let old_expiry = client.expires_ns();
    refresh(cluster.address(), &client).await.expect("renews");
    assert!(client.expires_ns() < old_expiry);
    assert_eq!(recorded_expiry(), Some(client.expires_ns()));
    cluster.stop().await;
}

#[tokio::test]
async fn revocation_denies_at_once_and_spares_caller_and_members() {
    let cluster = start().await;
    let credentials = cluster.client_credentials(AccessScope::default());
    let mut client = TestClient::open_as(&cluster, &credentials, 1).await;
    let id = credentials.credential().id;
    revoke(&cluster, id).await.expect("revoked");
    assert_eq!(cluster.status().await.sessions, 0);
    assert_eq!(client.lookup("f").await, Err(ErrorCode::Unauthenticated));
    let error = refresh(cluster.address(), &credentials).await;
    assert_eq!(error.expect_err("revoked").code, ErrorCode::Unauthenticated);

    let storage = cluster.storage_credentials(1);
    refresh(cluster.address(), &storage)
        .await
        .expect("refreshes");
    assert_eq!(storage.trust_bundle().revoked, [id_bytes(id.as_bytes())]);

    for (protected, next_step) in [
        (cluster.admin_credentials(), "another admin"),
        (cluster.meta_credentials(), "dfsctl meta remove meta-1"),
    ] {
        let error = revoke(&cluster, protected.credential().id).await;
        let error = error.expect_err("refused");
        assert!(error.message.contains(next_step), "{error}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn authority_with_a_foreign_key_is_rejected() {
    let cluster = start().await;
    let authority = v1::CertificateAuthority {
        private_key: generate_authority().expect("generated").private_key,
        ..generate_authority().expect("generated")
    };
    for authority in [None, Some(authority)] {
        let request = v1::AddAuthorityRequest { authority };
        let added = security(&cluster).add_authority(request).await;
        assert_eq!(code(added), ErrorCode::InvalidArgument);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn leader_applies_the_lifetime_rotates_keys_and_prunes_tokens() {
    let cluster = TestCluster::start(LeaderSettings {
        certificate_lifetime: Some(DAY),
        ..fast_settings()
    })
    .await;
    store_token(&cluster, "ancient", 1, false).await;
    store_token(&cluster, "recent", wall_clock_ns() - 1, false).await;
    cluster.raft().set_clock_ahead(DAY * 2);
    wait_until("the security state is maintained", || {
        let security = cluster
            .raft()
            .read_local(|state| state.cluster().security().clone());
        security.keys().certificate_lifetime_s == DAY.as_secs()
            && security.keys().capability_keys.len() == 2
            && security.tokens().count() == 1
    })
    .await;
    cluster.stop().await;
}

#[tokio::test]
async fn expired_credentials_stay_listed_until_the_cluster_is_back() {
    let cluster = TestCluster::start(fast_settings()).await;
    // A round that seeds the keys does not prune.
    let is_seeded = |state: &dfs_fsm::MetaState| state.cluster().security().is_seeded();
    wait_until("the keys are seeded", || {
        cluster.raft().read_local(is_seeded)
    })
    .await;
    let leader = cluster.controller().leader().await.expect("leads");
    let mut storage = cluster.admin_credentials().credential();
    storage.id = dfs_types::CredentialId([9; 16]);
    storage.role = dfs_types::credential::Role::Storage;
    storage.name = "storage-9".to_owned();
    let record = |expires_ns| {
        Command::RecordCredential(
            (&CredentialRecord {
                credential: storage.clone(),
                created_ns: 1,
                expires_ns,
                confirmed_authority: None,
            })
                .into(),
        )
    };
    let tokens = || {
        cluster
            .raft()
            .read_local(|state| state.cluster().security().tokens().count())
    };
    apply(&cluster, record(1)).await;
    store_token(&cluster, "ancient", 1, false).await;
    leader.security().tick().await.expect("runs");
    assert_eq!(tokens(), 1);
    let is_listed =
        |state: &dfs_fsm::MetaState| state.cluster().security().credential(storage.id).is_some();
    assert!(cluster.raft().read_local(is_listed));

    apply(&cluster, record(i64::MAX)).await;
    leader.security().tick().await.expect("runs");
    assert_eq!(tokens(), 0);
    cluster.stop().await;
}

#[tokio::test]
async fn clients_are_listed_and_evicted() {
    let cluster = start().await;
    let mut client = TestClient::open(&cluster, 1).await;
    client.renew(true, &[Pin::Inode(InodeId::ROOT)], &[]).await;
    let listed = security(&cluster)
        .list_clients(v1::ListClientsRequest {})
        .await;
    let listed = listed.expect("listed").into_inner().clients;
    let owner = cluster.admin_credentials().credential();
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].credential, Some((&owner).into()));
    assert_eq!((listed[0].open_files, listed[0].locks), (1, 0));
    assert!(listed[0].address.starts_with("127.0.0.1:"), "{listed:?}");

    let request = v1::EvictClientRequest {
        session_id: client.session,
    };
    security(&cluster)
        .evict_client(request)
        .await
        .expect("evicted");
    assert_eq!(cluster.status().await.sessions, 0);
    let again = security(&cluster).evict_client(request).await;
    assert_eq!(code(again), ErrorCode::NotFound);
    cluster.stop().await;
}

#[tokio::test]
async fn status_lists_only_expiring_credentials_that_are_in_use() {
    let cluster = start().await;
    let mounted = cluster.client_credentials(AccessScope::default());
    let unused = cluster.client_credentials(AccessScope::default());
    TestClient::open_as(&cluster, &mounted, 1).await;
    for credentials in [&mounted, &unused, cluster.meta_credentials()] {
        let record = CredentialRecord {
            credential: credentials.credential(),
            created_ns: 1,
            expires_ns: wall_clock_ns(),
            confirmed_authority: None,
        };
        apply(&cluster, Command::RecordCredential((&record).into())).await;
    }
    assert_eq!(cluster.status().await.expiring_credentials.len(), 2);
    let refreshed = refresh(cluster.address(), cluster.meta_credentials()).await;
    refreshed.expect("refreshes");
    let status = cluster.status().await;
    assert_eq!(status.expiring_credentials.len(), 1);
    let expiring = &status.expiring_credentials[0];
    assert_eq!(expiring.credential, Some((&mounted.credential()).into()));
    assert!(status.authority_expires_ns > wall_clock_ns());
    cluster.stop().await;
}

#[tokio::test]
async fn changes_and_backups_are_audited_but_reads_are_not() {
    let cluster = start().await;
    for set in [false, true] {
        let request = v1::TrashRetentionRequest {
            set,
            retention_ms: 5000,
        };
        cluster
            .admin()
            .trash_retention(request)
            .await
            .expect("responds");
    }
    let no_change = v1::SetRepairLimitsRequest::default();
    cluster
        .admin()
        .set_repair_limits(no_change)
        .await
        .expect("responds");
    cluster.status().await;
    cluster.backup().await;
    let trail = audit_trail(&cluster.raft());
    assert_eq!(trail.len(), 2, "{trail:?}");
    assert!(trail[0].ends_with("from 127.0.0.1: set the trash retention to 5s"));
    assert!(trail[1].contains("started a backup"), "{trail:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn restore_issues_credentials_that_the_cluster_trusts() {
    let cluster = start().await;
    let dir = tempfile::tempdir().expect("temporary directory is created");
    let backup = dir.path().join("backup");
    std::fs::write(&backup, cluster.backup().await).expect("backup file is written");
    let me = cluster.raft().status().me;
    let path = dir.path().join("meta.pem");
    let data_dir = dir.path().join("data");
    let restore = || dfs_raft::restore(&backup, &data_dir, &me, None, Some(&path));
    restore().await.expect("restored");
    let restored = Credentials::load_for(Role::Meta, &path).expect("loaded");
    CertificateIssuer::from_bundle(restored.trust_bundle()).expect("it has the authority's key");
    refresh(cluster.address(), &restored)
        .await
        .expect("trusted");

    restore().await.expect_err("the directory has data");
    let kept = Credentials::load(&path).expect("loaded");
    assert_eq!(kept.credential(), restored.credential());
    cluster.stop().await;
}

/// Refreshes with a clock that reads `clock_ns`, and returns the response after the next vote.
async fn report_clock(
    cluster: &TestCluster,
    credentials: &Credentials,
    clock_ns: i64,
) -> v1::RefreshResponse {
    let mut client = CredentialServiceClient::new(cluster.channel_as(credentials));
    let request = v1::RefreshRequest {
        clock_ns,
        ..Default::default()
    };
    client.refresh(request.clone()).await.expect("responds");
    let leader = cluster.controller().try_leader().expect("leads");
    leader.clocks().tick();
    let response = client.refresh(request).await;
    response.expect("responds").into_inner()
}

#[tokio::test]
async fn time_and_certificates_follow_the_majority_of_the_members() {
    let day_ns = 24 * 3600 * 1_000_000_000;
    for days in [-20, 20] {
        let cluster = start().await;
        cluster.add_storage(2).await;
        let start_ns = wall_clock_ns();
        let clock_ns = start_ns + days * day_ns;
        let days_from_start = |time_ns: i64| (time_ns - start_ns + day_ns / 2).div_euclid(day_ns);
        // Neither a client nor a node that is not registered has a vote.
        let minority = [
            cluster.storage_credentials(1),
            cluster.storage_credentials(9),
            cluster.client_credentials(AccessScope::default()),
        ];
        for credentials in &minority {
            let response = report_clock(&cluster, credentials, clock_ns).await;
            assert_eq!(days_from_start(response.now_ns), 0);
        }

        let second = cluster.storage_credentials(2);
        let response = report_clock(&cluster, &second, clock_ns).await;
        assert_eq!(days_from_start(response.now_ns), days);
        assert_eq!(days_from_start(cluster.raft().now_ns()), days.max(0));
        let expires_ns = cluster.raft().read_local(|state| {
            let record = state
                .cluster()
                .security()
                .credential(second.credential().id);
            record.expect("recorded").expires_ns
        });
        assert_eq!(days_from_start(expires_ns), days + 30);
        cluster.stop().await;
    }
}
