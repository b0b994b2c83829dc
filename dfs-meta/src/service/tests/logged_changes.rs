//! What the leader believes about the write-behind logs of clients.

use dfs_fsm::EventKind;
use dfs_proto::v1::{self, mutate_request::Op};
use dfs_types::{
    SessionId,
    credential::{AccessScope, IdentityMapping},
};

use super::cluster::{TestClient, TestCluster, fast_settings, mkdir};
use crate::service::clients::logged_changes::BatchDirectories;

#[tokio::test]
async fn only_a_client_that_can_have_a_log_is_believed_and_it_blames_only_itself() {
    let cluster = TestCluster::start(fast_settings()).await;
    let mut admin = TestClient::open(&cluster, 1).await;
    admin.mutate(mkdir("own")).await.expect("creates");
    let created = admin.mutate(mkdir("foreign")).await.expect("creates");
    let foreign = v1::ClaimedDirectory {
        ino: created.attr.expect("present").ino,
        epoch: 1,
    };
    let batch = BatchDirectories::of(&Op::Batch(v1::Batch {
        changes: vec![v1::LoggedChange {
            directories: vec![foreign],
            ..Default::default()
        }],
        ..Default::default()
    }));

    for (id, read_only, identity, is_believed) in [
        (2, true, IdentityMapping::Trusted, false),
        (3, false, IdentityMapping::RootSquash, false),
        (4, false, IdentityMapping::Trusted, true),
    ] {
        let credentials = cluster.client_credentials(AccessScope {
            path: "/own".parse().expect("valid"),
            read_only,
            identity,
        });
        let mut client = TestClient::open_as(&cluster, &credentials, id).await;
        let request = v1::RenewSessionRequest {
            session_id: client.session,
            log_health: v1::LogHealth::Dropped.into(),
            ..Default::default()
        };
        client.meta.renew_session(request).await.expect("renews");
        let unhealthy = cluster.status().await.unhealthy_clients;
        let blamed = unhealthy.iter().map(|status| status.session_id);
        assert!(
            blamed.eq(is_believed.then_some(client.session)),
            "{unhealthy:?}"
        );

        let credential = credentials.credential();
        let session = SessionId(client.session);
        let event = cluster
            .raft()
            .read_local(|state| batch.failure_event(state, &credential, session, 0, "conflict"));
        let expected = EventKind::WriteBehindFailed {
            client: format!("session {session} of {credential} (\"test {id}\")"),
            path: "/own".to_owned(),
            reason: "conflict".to_owned(),
        };
        assert_eq!(event, is_believed.then_some(expected));
    }
    cluster.stop().await;
}
