//! Keys, tokens, credentials and revocations.

use dfs_proto::{
    convert::id_bytes,
    v1::{self, CapabilityKey, CertificateAuthority},
};
use dfs_types::{
    CredentialId, ErrorCode,
    credential::{AccessScope, Credential, IdentityMapping, Role},
};

use super::{checkpoints::reopened, fixture::Fixture};
use crate::{
    AccessKeyRecord, ClusterKeys, Command, CredentialRecord, TokenRecord,
    records::CAPABILITY_KEYS_MAX,
};

const DAY_NS: i64 = 24 * 3600 * 1_000_000_000;
/// Every byte of every secret.
const SECRET_BYTE: u8 = 173;

fn authority(n: u8) -> CertificateAuthority {
    CertificateAuthority {
        certificate: vec![n; 8].into(),
        private_key: vec![SECRET_BYTE; 8].into(),
    }
}

fn capability_key(id: u32) -> CapabilityKey {
    CapabilityKey {
        id,
        secret: vec![SECRET_BYTE; 32].into(),
        created_ns: 5,
        ..CapabilityKey::default()
    }
}

fn scope() -> AccessScope {
    AccessScope {
        path: "/a".parse().expect("valid"),
        read_only: true,
        identity: IdentityMapping::Fixed { uid: 1, gid: 2 },
    }
}

fn token(n: u8, expires_ns: i64) -> TokenRecord {
    TokenRecord {
        secret_sha256: [n; 32],
        role: Role::Client,
        scope: scope(),
        created_ns: 1,
        expires_ns,
        revoked: false,
    }
}

fn record(n: u8, expires_ns: i64) -> CredentialRecord {
    CredentialRecord {
        credential: Credential {
            id: CredentialId([n; 16]),
            name: format!("web-{n}"),
            role: Role::Client,
            scope: scope(),
        },
        created_ns: 2,
        expires_ns,
        confirmed_authority: Some(authority(1).fingerprint()),
    }
}

fn access_key(n: u8) -> AccessKeyRecord {
    AccessKeyRecord {
        credential: record(n, 0).credential,
        private_key: vec![SECRET_BYTE; 8].into(),
        created_ns: 2,
    }
}

fn seed(n: u8) -> Command {
    Command::SeedSecurity(v1::TrustBundle {
        initial_tokens: [token(1, 100)].iter().map(Into::into).collect(),
        revoked: [CredentialId([200; 16])]
            .iter()
            .map(|id| id_bytes(id.as_bytes()))
            .collect(),
        ..(&ClusterKeys {
            authorities: vec![authority(n)],
            capability_keys: vec![capability_key(1)],
            certificate_lifetime_s: 60,
            renewal_window: None,
        })
            .into()
    })
}

fn renewal_window() -> Command {
    Command::OpenRenewalWindow(dfs_proto::v1::RenewalWindow {
        expired_since_ns: 100,
        closes_ns: 500,
    })
}

/// Returns one change of each kind, in an order in which all succeed.
pub(crate) fn every_change() -> Vec<Command> {
    vec![
        seed(1),
        Command::CreateToken((&token(2, 300)).into()),
        Command::RevokeToken(id_bytes(&[2; 32])),
        Command::RecordCredential((&record(201, 400)).into()),
        Command::RevokeCredential(id_bytes(&[201; 16])),
        Command::CreateAccessKey((&access_key(202)).into()),
        Command::AddAuthority(authority(2)),
        Command::RetireAuthorities(id_bytes(&authority(2).fingerprint())),
        Command::AddCapabilityKey(capability_key(2)),
        Command::SetCertificateLifetimeS(90),
        renewal_window(),
        Command::PruneExpiredBeforeNs(200),
    ]
}

fn seeded() -> Fixture {
    let mut fixture = Fixture::new();
    must(&mut fixture, seed(1));
    fixture
}

fn must(fixture: &mut Fixture, change: Command) {
    fixture.must(change);
}

fn rejection(fixture: &mut Fixture, change: Command) -> ErrorCode {
    let before = fixture.state.clone();
    let error = fixture.apply(change);
    assert_eq!(fixture.state, before);
    error.expect_err("rejected").code()
}

#[test]
fn expired_certificates_are_renewable_only_while_the_window_is_open() {
    let mut fixture = seeded();
    assert_eq!(
        fixture.state.cluster().security().renewal_cutoff_ns(400),
        400
    );
    must(&mut fixture, renewal_window());
    assert_eq!(
        fixture.state.cluster().security().renewal_cutoff_ns(400),
        100
    );
    assert_eq!(
        fixture.state.cluster().security().renewal_cutoff_ns(500),
        500
    );
}

#[test]
fn only_the_first_seed_counts() {
    let mut fixture = Fixture::new();
    let early = Command::CreateToken((&token(2, 1)).into());
    assert_eq!(rejection(&mut fixture, early), ErrorCode::Unavailable);
    must(&mut fixture, seed(1));
    must(&mut fixture, seed(2));
    let security = fixture.state.cluster().security();
    assert_eq!(security.keys().authorities, [authority(1)]);
    assert_eq!(security.token(&[1; 32]), Some(&token(1, 100)));
    assert!(security.is_revoked(CredentialId([200; 16])));
}

#[test]
fn every_change_is_idempotent_and_survives_a_restart() {
    let mut fixture = Fixture::new();
    for change in every_change() {
        must(&mut fixture, change.clone());
        let once = fixture.state.clone();
        must(&mut fixture, change);
        assert_eq!(fixture.state, once);
        assert_eq!(
            reopened(&once).cluster().security(),
            once.cluster().security()
        );
    }
}

#[test]
fn debug_output_has_no_secret() {
    let text = format!(
        "{:?} {:?}",
        every_change(),
        seeded().state.cluster().security()
    );
    assert!(!text.contains(&format!("{SECRET_BYTE}, {SECRET_BYTE}")));
    assert!(!text.contains(&[SECRET_BYTE; 2].escape_ascii().to_string()));
}

#[test]
fn bundle_version_changes_only_with_the_bundle() {
    let mut fixture = Fixture::new();
    for change in every_change() {
        fixture.now_ns += DAY_NS;
        let before = fixture.state.cluster().security().trust_bundle();
        must(&mut fixture, change);
        let mut after = fixture.state.cluster().security().trust_bundle();
        let has_same_version = after.version == before.version;
        after.version = before.version;
        assert_eq!(has_same_version, after == before);
    }
}

#[test]
fn revocation_ends_sessions_and_is_permanent() {
    let mut fixture = seeded();
    let session = fixture.session(1);
    let owner = fixture.state.cluster().session(session).expect("open");
    let owner = CredentialRecord {
        credential: owner.credential.clone(),
        ..record(1, 100)
    };
    let id = owner.credential.id;
    must(&mut fixture, Command::RecordCredential((&owner).into()));
    let other = CredentialId([201; 16]);
    must(
        &mut fixture,
        Command::RevokeCredential(id_bytes(other.as_bytes())),
    );
    assert!(fixture.state.cluster().session(session).is_some());
    must(
        &mut fixture,
        Command::RevokeCredential(id_bytes(id.as_bytes())),
    );
    assert!(fixture.state.cluster().session(session).is_none());

    let prune = Command::PruneExpiredBeforeNs(i64::MAX);
    must(&mut fixture, prune);
    assert_eq!(
        fixture.state.cluster().security().credential(id),
        Some(&owner)
    );
    let again = Command::RecordCredential((&owner).into());
    assert_eq!(rejection(&mut fixture, again), ErrorCode::Unauthenticated);
}

#[test]
fn retried_creation_does_not_reinstate_a_revoked_access_key() {
    let mut fixture = seeded();
    let id = access_key(202).credential.id;
    let create = Command::CreateAccessKey((&access_key(202)).into());
    must(&mut fixture, create.clone());
    assert_eq!(
        fixture.state.cluster().security().access_key(id),
        Some(&access_key(202))
    );
    must(
        &mut fixture,
        Command::RevokeCredential(id_bytes(id.as_bytes())),
    );
    assert_eq!(rejection(&mut fixture, create), ErrorCode::Unauthenticated);
    assert_eq!(fixture.state.cluster().security().access_key(id), None);
}

#[test]
fn retried_creation_does_not_reinstate_a_revoked_token() {
    let mut fixture = seeded();
    must(&mut fixture, Command::RevokeToken(id_bytes(&[1; 32])));
    must(&mut fixture, Command::CreateToken((&token(1, 100)).into()));
    let security = fixture.state.cluster().security();
    assert!(security.token(&[1; 32]).expect("kept").revoked);
    let unknown = Command::RevokeToken(id_bytes(&[9; 32]));
    assert_eq!(rejection(&mut fixture, unknown), ErrorCode::NotFound);
}

#[test]
fn pruning_drops_only_expired_records() {
    let mut fixture = seeded();
    must(&mut fixture, Command::CreateToken((&token(2, 300)).into()));
    must(
        &mut fixture,
        Command::RecordCredential((&record(1, 100)).into()),
    );
    must(
        &mut fixture,
        Command::RecordCredential((&record(2, 300)).into()),
    );
    assert!(fixture.state.cluster().security().has_expired_before(200));
    must(&mut fixture, Command::PruneExpiredBeforeNs(200));
    let security = fixture.state.cluster().security();
    assert!(!security.has_expired_before(200));
    assert!(security.tokens().eq([&token(2, 300)]));
    assert!(security.credentials().eq([&record(2, 300)]));
}

#[test]
fn one_rotation_runs_at_a_time() {
    let mut fixture = seeded();
    must(&mut fixture, Command::AddAuthority(authority(2)));
    let third = Command::AddAuthority(authority(3));
    assert_eq!(rejection(&mut fixture, third), ErrorCode::NotPermitted);
    let stale = Command::RetireAuthorities(id_bytes(&authority(1).fingerprint()));
    assert_eq!(rejection(&mut fixture, stale), ErrorCode::NotPermitted);
    let retire = Command::RetireAuthorities(id_bytes(&authority(2).fingerprint()));
    must(&mut fixture, retire);
    assert_eq!(
        fixture.state.cluster().security().keys().authorities,
        [authority(2)]
    );
}

#[test]
fn capability_keys_rotate_daily_and_survive_clock_jumps() {
    let mut fixture = seeded();
    let mut add_after = |elapsed_ns, id| {
        fixture.now_ns += elapsed_ns;
        must(&mut fixture, Command::AddCapabilityKey(capability_key(id)));
        let keys = &fixture.state.cluster().security().keys().capability_keys;
        keys.iter().map(|key| key.id).collect::<Vec<_>>()
    };
    assert_eq!(add_after(DAY_NS / 2, 2), [1]);
    assert_eq!(add_after(DAY_NS / 2, 2), [1, 2]);
    assert_eq!(add_after(365 * DAY_NS, 3), [1, 2, 3]);
    for id in 4..40 {
        add_after(DAY_NS, id);
    }
    let ids = add_after(DAY_NS, 40);
    assert_eq!(ids.len(), CAPABILITY_KEYS_MAX);
    assert_eq!(ids.last(), Some(&40));
}
