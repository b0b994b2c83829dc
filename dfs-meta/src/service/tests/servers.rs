//! Several complete servers, which add themselves and refresh their credentials.

use std::{ffi::OsString, path::Path, time::Duration};

use dfs_process::metrics;
use dfs_proto::{
    status::RpcError,
    v1::{self, security_service_client::SecurityServiceClient},
};
use dfs_rpc::security::{Credentials, generate_authority};
use dfs_test_wait::wait_until;
use dfs_types::{ErrorCode, credential::Role};
use tokio::time::Instant;

use super::security::{audit_trail, leader_client, refresh};
use crate::{
    config::Config,
    leader::{Controller, LeaderSettings},
    server::MetaServer,
    test_support::issue,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a server on a free port, and returns it with its address.
async fn start(dir: &Path, name: &str, more_args: &[&str]) -> (MetaServer, String) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("listener binds");
    let address = listener.local_addr().expect("bound").to_string();
    drop(listener);
    let data_dir = dir.join(name).display().to_string();
    let args = [
        "dfs-meta",
        "--name",
        name,
        "--listen",
        &address,
        "--data-dir",
        &data_dir,
    ];
    let config = Config::load(args.iter().chain(more_args).map(OsString::from));
    let config = config.unwrap_or_else(|error| panic!("{error}"));
    let server = MetaServer::start(&config, issue(name, Role::Meta)).await;
    (server.expect("starts"), address)
}

async fn retire(address: &str, admin: &Credentials, force: bool) -> Result<(), RpcError> {
    let request = v1::RetireAuthoritiesRequest { force };
    let leader = leader_client(address.to_owned(), admin);
    let retired = leader.call(Instant::now() + TIMEOUT, |channel| async move {
        SecurityServiceClient::new(channel)
            .retire_authorities(request)
            .await
    });
    retired.await?;
    Ok(())
}

#[tokio::test]
async fn cluster_grows_unattended_and_rotates_its_authority() {
    let dir = tempfile::tempdir().expect("temporary directory is created");
    let (first, address) = start(dir.path(), "alpha", &[]).await;
    let join = ["--join", &address, "--auto-add"];
    let (second, _) = start(dir.path(), "beta", &join).await;
    let (third, _) = start(dir.path(), "gamma", &join).await;
    let servers = [first, second, third];
    let raft = servers[0].raft();
    wait_until("three nodes vote", || raft.voter_addresses().len() == 3).await;
    wait_until("both additions are audited", || {
        let trail = audit_trail(&raft);
        let additions = trail
            .iter()
            .filter(|line| line.contains("added the metadata node"));
        additions.count() == 2
    })
    .await;

    let admin = issue("admin", Role::Admin);
    let laptop = issue("laptop", Role::Client);
    refresh(address.clone(), &laptop).await.expect("refreshes");
    let authority = generate_authority().expect("generated");
    let leader = leader_client(address.clone(), &admin);
    let added = leader.call(Instant::now() + TIMEOUT, |channel| {
        let authority = Some(authority.clone());
        let request = v1::AddAuthorityRequest { authority };
        async move {
            SecurityServiceClient::new(channel)
                .add_authority(request)
                .await
        }
    });
    added.await.expect("added");
    let error = retire(&address, &admin, true).await;
    let error = error.expect_err("the caller would be cut off");
    assert!(error.message.contains("admin admin"), "{error}");

    // The first refresh delivers the certificate, and the second confirms it.
    refresh(address.clone(), &admin).await.expect("renews");
    refresh(address.clone(), &admin).await.expect("confirms");
    let newest = Some(dfs_types::checksum::sha256(&authority.certificate));
    wait_until("the nodes and the administrator have confirmed", || {
        raft.read_local(|state| {
            let records = state.cluster().security().credentials();
            records
                .filter(|record| record.confirmed_authority == newest)
                .count()
                == 4
        })
    })
    .await;
    let error = retire(&address, &admin, false).await;
    let error = error.expect_err("the client would be cut off");
    assert!(error.message.contains("client laptop"), "{error}");
    retire(&address, &admin, true).await.expect("retired");

    wait_until("all nodes trust only the new authority", || {
        servers.iter().all(|server| {
            server.raft().credentials().trust_bundle().authorities
                == std::slice::from_ref(&authority)
        })
    })
    .await;
    refresh(address.clone(), &admin)
        .await
        .expect("still trusted");
    let error = refresh(address, &laptop).await.expect_err("cut off");
    assert_eq!(error.code, ErrorCode::Unauthenticated);
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn metrics_of_a_leader_without_quorum_report_no_leader() {
    let dir = tempfile::tempdir().expect("temporary directory is created");
    let (first, address) = start(dir.path(), "alpha", &[]).await;
    let (second, _) = start(dir.path(), "beta", &["--join", &address, "--auto-add"]).await;
    let raft = first.raft();
    wait_until("two nodes vote", || raft.voter_addresses().len() == 2).await;
    second.stop().await;
    wait_until("the leader stops serving", || {
        !raft.leadership().borrow().is_leader
    })
    .await;

    let mut registry = metrics::Registry::default();
    let controller = Controller::new(raft.clone(), LeaderSettings::default());
    crate::metrics::register(&mut registry, raft, controller);
    let page = metrics::encode_text(&registry).expect("metrics are encoded");
    assert!(
        page.contains("dfs_meta_is_leader 0\n") && page.contains("dfs_meta_has_leader 0\n"),
        "{page}"
    );
    first.stop().await;
}
