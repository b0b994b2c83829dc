//! Leases and recalls, as a client without a cache sees them on the wire.

use dfs_lease::{DentryName, Recall};
use dfs_proto::{
    HOLDER_HEADER,
    v1::{self, metadata_service_client::MetadataServiceClient, mutate_request::Op},
};
use dfs_types::{
    InodeId,
    credential::{AccessScope, IdentityMapping},
};
use tonic::Request;

use super::cluster::{TestClient, TestCluster, fast_settings};
use crate::leader::Controller;

const ROOT: u64 = InodeId::ROOT.0;

fn mkdir(parent: u64, name: &'static str) -> Op {
    Op::Mkdir(v1::Mkdir {
        parent,
        name: name.into(),
        mode: 0o755,
        uid: 7,
        ..Default::default()
    })
}

async fn make(client: &mut TestClient, parent: u64, name: &'static str) -> u64 {
    let response = client.mutate(mkdir(parent, name)).await.expect("creates");
    response.attr.expect("has attributes").ino
}

/// Lists `dir` as `holder`, and returns whether that is leased.
async fn lease(client: &mut TestClient, holder: u64, dir: u64) -> bool {
    let mut request = Request::new(v1::ReadDirRequest {
        ino: dir,
        ..Default::default()
    });
    request.metadata_mut().insert(HOLDER_HEADER, holder.into());
    let response = client.meta.read_dir(request).await;
    response.is_ok_and(|response| response.get_ref().is_leased)
}

/// Registers a holder without a term, for which no change waits.
async fn register(client: &mut TestClient) -> u64 {
    let request = v1::RenewLeasesRequest {
        session_id: client.session,
        ..Default::default()
    };
    let response = client.meta.renew_leases(request).await;
    response.expect("registers").into_inner().holder
}

async fn recalls(client: &mut TestClient, holder: u64) -> Vec<Recall> {
    let response = client.renew_leases(holder, 0).await;
    assert_eq!(response.holder, holder);
    response.recalls.iter().map(Into::into).collect()
}

#[tokio::test]
async fn only_holders_of_a_directory_learn_of_its_changes() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut writer = TestClient::open(&cluster, 1).await;
    let busy = make(&mut writer, ROOT, "busy").await;
    let quiet = make(&mut writer, ROOT, "quiet").await;
    let mut near = TestClient::open(&cluster, 2).await;
    let mut far = TestClient::open(&cluster, 3).await;
    let near_id = register(&mut near).await;
    let far_id = register(&mut far).await;
    assert!(lease(&mut near, near_id, busy).await);
    assert!(lease(&mut far, far_id, quiet).await && lease(&mut far, far_id, ROOT).await);

    make(&mut writer, busy, "new").await;
    let busy = InodeId(busy);
    let expected = [
        Recall::Name(DentryName::new(busy, b"new")),
        Recall::Inode(busy),
    ];
    assert_eq!(recalls(&mut near, near_id).await, expected);
    assert_eq!(recalls(&mut far, far_id).await, []);
    cluster.stop().await;
}

/// Begins a term, leases the absent `name` exclusively, and reserves it without telling the leader.
async fn reserve_locally(client: &mut TestClient, name: &'static str) -> v1::LocalReservation {
    let holder = client.renew_leases(0, 0).await.holder;
    let mut request = Request::new(v1::LookupRequest {
        parent: ROOT,
        name: name.into(),
        intent: v1::lookup_request::Intent::Create.into(),
        ..Default::default()
    });
    request.metadata_mut().insert(HOLDER_HEADER, holder.into());
    let response = client.meta.lookup(request).await.expect("is leased");
    let leases = response.get_ref().brief.expect("is contended");
    let reservation = v1::NameReservation {
        parent: ROOT,
        name: name.into(),
        ino: client.allocate_inode().await.0,
        ..Default::default()
    };
    v1::LocalReservation {
        reservation: Some(reservation),
        claim: Some(leases.name_claim.expect("is leased exclusively")),
    }
}

#[tokio::test]
async fn new_leader_refuses_only_the_names_of_a_session_that_has_missed_a_recall() {
    let cluster = TestCluster::start_with_all_features(fast_settings()).await;
    let mut writer = TestClient::open(&cluster, 1).await;
    let mut frozen = TestClient::open(&cluster, 2).await;
    let mut bystander = TestClient::open(&cluster, 3).await;
    frozen.allocate_inode().await;
    bystander.allocate_inode().await;
    let holder = frozen.renew_leases(0, 0).await.holder;
    assert!(lease(&mut frozen, holder, ROOT).await);
    // This waits for the whole term of the holder, which makes the directory contended.
    make(&mut writer, ROOT, "contending").await;

    let lock = reserve_locally(&mut frozen, "lock").await;
    let other = reserve_locally(&mut bystander, "other").await;
    make(&mut writer, ROOT, "lock").await;
    let removal = Op::Rmdir(v1::Rmdir {
        parent: ROOT,
        name: "lock".into(),
        ..Default::default()
    });
    writer.mutate(removal).await.expect("removes");

    let successor = Controller::new(cluster.raft(), fast_settings());
    let channel = cluster
        .serve_again(successor, cluster.admin_credentials())
        .await;
    let mut meta = MetadataServiceClient::new(channel);
    for (client, local, confirmed) in [(frozen, lock, 0), (bystander, other, 1)] {
        let request = v1::RenewSessionRequest {
            session_id: client.session,
            full: true,
            local_reservations: vec![local],
            ..Default::default()
        };
        let response = meta.renew_session(request).await.expect("renews");
        assert_eq!(response.get_ref().confirmed_reservations.len(), confirmed);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn tenant_neither_learns_nor_recalls_what_it_may_not_access() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut admin = TestClient::open(&cluster, 1).await;
    let home = make(&mut admin, ROOT, "home").await;
    let shared = make(&mut admin, home, "shared").await;
    let outside = make(&mut admin, ROOT, "outside").await;
    let credentials = cluster.client_credentials(AccessScope {
        path: "/home".parse().expect("valid"),
        read_only: false,
        identity: IdentityMapping::Trusted,
    });
    let mut tenant = TestClient::open_as(&cluster, &credentials, 2).await;
    let mut victim = TestClient::open(&cluster, 3).await;
    let tenant_id = register(&mut tenant).await;
    let victim_id = register(&mut victim).await;
    assert!(lease(&mut victim, victim_id, outside).await);
    assert!(!lease(&mut tenant, tenant_id, outside).await);
    assert!(!lease(&mut tenant, victim_id, shared).await);
    assert!(tenant.mutate(mkdir(outside, "denied")).await.is_err());
    assert_eq!(recalls(&mut victim, victim_id).await, []);

    assert!(lease(&mut tenant, tenant_id, shared).await);
    let rename = Op::Rename(v1::Rename {
        parent: home,
        name: "shared".into(),
        new_parent: ROOT,
        new_name: "private".into(),
        ..Default::default()
    });
    admin.mutate(rename).await.expect("renames");
    make(&mut admin, shared, "secret").await;
    let recalls = recalls(&mut tenant, tenant_id).await;
    assert!(recalls.contains(&Recall::Unlisted(InodeId(shared))));
    assert!(
        !recalls
            .iter()
            .any(|recall| matches!(recall, Recall::Name(_)))
    );
    cluster.stop().await;
}
