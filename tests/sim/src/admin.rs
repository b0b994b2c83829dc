//! The administrator, who rotates the certificate authority and admits and revokes a client while
//! the faults are injected.
//!
//! Every step is idempotent and is repeated until it succeeds, also after a crash of the
//! administrator's process. The run requires that the last step succeeds once the faults have
//! ended.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use dfs_proto::{
    convert::security::role_to_wire,
    v1::{
        self, credential_service_client::CredentialServiceClient,
        security_service_client::SecurityServiceClient,
    },
};
use dfs_rpc::{
    backoff::BackoffPolicy,
    join::{JoinToken, TokenSecret},
    leader::{LeaderClient, LeaderOptions},
    refresh::{keep_fresh, refresh},
    security::{Credentials, Dialer, generate_authority},
    transport::{self, Channel},
    with_timeout,
};
use dfs_test_model::rng::Rng;
use dfs_types::{
    ErrorCode,
    credential::{self, AccessScope},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use crate::{workload::WorkloadState, world::World};

/// Name of the credential that joins and is revoked.
const GUEST: &str = "guest";
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Deadline of one call, including its retries.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The next step of the administrator. The guest joins during the rotation, so that it has a
/// certificate from the new authority and only its revocation can explain that it is rejected.
#[derive(Clone, Debug, strum::IntoStaticStr)]
enum AdminStep {
    AddAuthority,
    CreateToken,
    Join(JoinToken),
    UseCredential(JoinToken, Credentials),
    Revoke(JoinToken, Credentials),
    RetireAuthority(JoinToken, Credentials),
    CheckRejection(JoinToken, Credentials),
    Done,
}

/// The addresses and the size of the cluster.
pub(crate) struct ClusterLayout {
    pub(crate) metas: Vec<String>,
    pub(crate) storages: Vec<String>,
    /// Number of credentials that were issued offline.
    pub(crate) credentials: usize,
}

/// The plan and the progress of the administrator, which survive a crash of the process.
pub(crate) struct Administrator {
    layout: ClusterLayout,
    authority: v1::CertificateAuthority,
    secret: TokenSecret,
    step: Mutex<AdminStep>,
    last_error: Mutex<String>,
}

impl Administrator {
    pub(crate) fn new(layout: ClusterLayout) -> Self {
        Self {
            layout,
            authority: generate_authority().expect("the world provides random numbers"),
            secret: TokenSecret::random(),
            step: Mutex::new(AdminStep::AddAuthority),
            last_error: Mutex::default(),
        }
    }

    /// Describes the step that has not succeeded yet; `None` after the last one.
    pub(crate) fn unfinished_reason(&self) -> Option<String> {
        match &*self.step.lock() {
            AdminStep::Done => None,
            step => Some(format!(
                "the administrator's step {} fails: {}",
                <&str>::from(step),
                self.last_error.lock()
            )),
        }
    }

    /// Whether `credentials` trust the new authority and no other.
    pub(crate) fn has_completed_rotation(&self, credentials: &Credentials) -> bool {
        matches!(
            credentials.trust_bundle().authorities.as_slice(),
            [only] if only.certificate == self.authority.certificate
        )
    }

    /// Runs the administrator's process.
    pub(crate) async fn run(
        self: Arc<Self>,
        credentials: Credentials,
        seed: u64,
        workload: Arc<WorkloadState>,
    ) {
        tokio::spawn(stay_fresh(self.layout.metas.clone(), credentials.clone()));
        let leader = leader_client(&self.layout.metas, &credentials);
        let mut rng = Rng::new(seed, 30);
        loop {
            sleep(Duration::from_millis(rng.range(200, 2000))).await;
            let step = self.step.lock().clone();
            let name = <&str>::from(&step);
            match step {
                AdminStep::Done => return,
                // The check must see every server after its last restart.
                AdminStep::CheckRejection(..) if !workload.stop.load(Ordering::Relaxed) => continue,
                _ => {}
            }
            match self.execute(&leader, step).await {
                Ok(next) => {
                    World::with(|world| world.trace_line(&format!("admin: {name} succeeds")));
                    *self.step.lock() = next;
                }
                Err(error) => *self.last_error.lock() = format!("{error:#}"),
            }
        }
    }

    /// Executes `step`, and returns the next one.
    async fn execute(&self, leader: &LeaderClient, step: AdminStep) -> anyhow::Result<AdminStep> {
        Ok(match step {
            AdminStep::AddAuthority => {
                self.add_authority(leader).await?;
                AdminStep::CreateToken
            }
            AdminStep::CreateToken => AdminStep::Join(self.create_token(leader).await?),
            AdminStep::Join(token) => {
                let guest = token.join(GUEST, CALL_TIMEOUT).await?;
                AdminStep::UseCredential(token, guest)
            }
            AdminStep::UseCredential(token, guest) => {
                let as_guest = leader_client(&self.layout.metas, &guest);
                refresh(&guest, &as_guest, CALL_TIMEOUT).await?;
                AdminStep::Revoke(token, guest)
            }
            AdminStep::Revoke(token, guest) => {
                self.revoke(leader).await?;
                AdminStep::RetireAuthority(token, guest)
            }
            AdminStep::RetireAuthority(token, guest) => {
                call(leader, |mut service| async move {
                    let request = v1::RetireAuthoritiesRequest { force: false };
                    service.retire_authorities(request).await
                })
                .await?;
                AdminStep::CheckRejection(token, guest)
            }
            AdminStep::CheckRejection(token, guest) => {
                self.check_rejection(&token, &guest).await?;
                AdminStep::Done
            }
            AdminStep::Done => AdminStep::Done,
        })
    }

    async fn add_authority(&self, leader: &LeaderClient) -> anyhow::Result<()> {
        // A rotation cannot wait for an offline credential that the cluster has never seen.
        let known = list_credentials(leader).await?.len();
        ensure!(
            known >= self.layout.credentials,
            "the cluster knows only {known} credentials"
        );
        call(leader, |mut service| async move {
            let authority = Some(self.authority.clone());
            service
                .add_authority(v1::AddAuthorityRequest { authority })
                .await
        })
        .await?;
        Ok(())
    }

    async fn create_token(&self, leader: &LeaderClient) -> anyhow::Result<JoinToken> {
        let role = credential::Role::Client;
        let created = call(leader, |mut service| async move {
            let request = v1::CreateTokenRequest {
                secret_sha256: Bytes::copy_from_slice(&self.secret.sha256()),
                role: role_to_wire(role),
                scope: Some((&AccessScope::default()).into()),
                ttl_s: 3600,
            };
            service.create_token(request).await
        })
        .await?;
        Ok(JoinToken {
            meta_addresses: created.meta_addresses,
            authority: created.authority_fingerprint[..].try_into()?,
            secret: self.secret.clone(),
            role,
        })
    }

    /// Revokes the token and then all its credentials: a join that has timed out may have left one.
    async fn revoke(&self, leader: &LeaderClient) -> anyhow::Result<()> {
        call(leader, |mut service| async move {
            let secret_sha256 = Bytes::copy_from_slice(&self.secret.sha256());
            service
                .revoke_token(v1::RevokeTokenRequest { secret_sha256 })
                .await
        })
        .await?;
        for credential in list_credentials(leader).await? {
            if credential.name == GUEST {
                call(leader, |mut service| {
                    let id = credential.id.clone();
                    async move {
                        service
                            .revoke_credential(v1::RevokeCredentialRequest { id })
                            .await
                    }
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Checks that every server rejects the revoked credential, and the leader the revoked token.
    async fn check_rejection(&self, token: &JoinToken, guest: &Credentials) -> anyhow::Result<()> {
        for (addresses, dialer) in [
            (&self.layout.metas, Dialer::to_meta(guest)),
            (&self.layout.storages, Dialer::to_storage(guest)),
        ] {
            for address in addresses {
                let channel = transport::connect(address, &dialer, RPC_TIMEOUT)?;
                // A server checks the certificate before it looks for the service.
                let mut service = CredentialServiceClient::new(channel);
                let request = service.refresh(v1::RefreshRequest::default());
                let error = with_timeout(RPC_TIMEOUT, request).await.err();
                let error = error.with_context(|| format!("{address} accepts the guest"))?;
                ensure!(
                    error.code == ErrorCode::Unauthenticated && error.message.contains("revoked"),
                    "{address} responds to the guest with: {error}"
                );
            }
        }
        match token.join(GUEST, CALL_TIMEOUT).await {
            Ok(_) => bail!("the revoked token is accepted"),
            Err(error) if error.message.contains("revoked") => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Refreshes `credentials` until the process ends.
pub(crate) async fn stay_fresh(metas: Vec<String>, credentials: Credentials) {
    match keep_fresh(&credentials, &leader_client(&metas, &credentials)).await {}
}

pub(crate) fn leader_client(metas: &[String], credentials: &Credentials) -> LeaderClient {
    let backoff = BackoffPolicy {
        initial: Duration::from_millis(100),
        max: Duration::from_secs(1),
    };
    let options = LeaderOptions::new(RPC_TIMEOUT, backoff);
    LeaderClient::new(metas, Dialer::to_meta(credentials), options).expect("valid addresses")
}

async fn call<R, Fut>(
    leader: &LeaderClient,
    rpc: impl Fn(SecurityServiceClient<Channel>) -> Fut,
) -> anyhow::Result<R>
where
    Fut: Future<Output = Result<Response<R>, Status>>,
{
    let deadline = Instant::now() + CALL_TIMEOUT;
    let response = leader.call(deadline, |channel| rpc(SecurityServiceClient::new(channel)));
    Ok(response.await?)
}

async fn list_credentials(leader: &LeaderClient) -> anyhow::Result<Vec<v1::Credential>> {
    let listed = call(leader, |mut service| async move {
        service
            .list_credentials(v1::ListCredentialsRequest {})
            .await
    })
    .await?;
    let statuses = listed.credentials.into_iter();
    Ok(statuses.filter_map(|status| status.credential).collect())
}
