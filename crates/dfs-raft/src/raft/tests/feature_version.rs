//! Mixed-release clusters: when the feature version is raised, and what happens to a node that does
//! not support it.

use std::{fs, time::Duration};

use dfs_proto::status::RpcError;
use dfs_types::ErrorCode;
use tokio::time::timeout;

use super::group::{Group, TIMEOUT, run, start};
use crate::{raft::RaftSettings, test_support::listen_as};

/// The feature version of a hypothetical next release. The nodes of a group start with version 1.
const NEXT_VERSION: u32 = 2;

/// Restarts a node as a release that supports the given feature version.
async fn install(group: &mut Group, at: usize, version: u32) {
    group.stop(at).await;
    group.settings[at].feature_version_max = version;
    group.restart(at).await;
}

async fn raise(group: &Group, at: usize) -> Result<u32, RpcError> {
    group
        .handle(at)
        .member_admin()
        .raise_feature_version()
        .await
}

/// Makes a node the leader.
pub(super) async fn lead(group: &Group, at: usize) {
    timeout(TIMEOUT, async {
        loop {
            let leader = group.leader().await;
            if leader == at {
                break;
            }
            // A node that was just started does not vote yet.
            let members = group.handle(leader).member_admin();
            drop(
                members
                    .transfer_leadership(Some(&group.settings[at].me.name))
                    .await,
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
    .expect("it leads");
}

/// Returns the error with which a node stops or fails to start.
async fn fatal_error(settings: RaftSettings) -> String {
    match start(settings).await {
        Err(error) => error.to_string(),
        Ok(node) => {
            let message = timeout(TIMEOUT, node.failed())
                .await
                .expect("notices")
                .to_string();
            node.stop().await;
            message
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn feature_version_is_raised_after_upgrade_and_rejects_old_releases() {
    let mut group = Group::start(3).await;
    let session = group.open_session().await;
    for at in [0, 1] {
        install(&mut group, at, NEXT_VERSION).await;
    }
    lead(&group, 0).await;
    assert_eq!(
        raise(&group, 0).await,
        Ok(1),
        "one member has the old release"
    );
    group.stop(2).await;
    assert_eq!(
        raise(&group, 0).await,
        Ok(1),
        "it may come back with any release"
    );
    group.settings[2].feature_version_max = NEXT_VERSION;
    group.restart(2).await;
    timeout(TIMEOUT, async {
        // The leader may be replaced in between, and then the next one does it.
        while raise(&group, group.leader().await).await != Ok(NEXT_VERSION) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await
    .expect("all members support the version");

    // Downgrade, with and without data.
    lead(&group, 0).await;
    let old = RaftSettings {
        feature_version_max: 1,
        ..group.settings(1)
    };
    let text = "feature version 2, but this dfs-meta supports only up to 1. Nothing was changed: \
         install the release";
    group.stop(1).await;
    let message = fatal_error(old.clone()).await;
    assert!(message.contains(text), "{message}");
    group.restart(1).await;
    let applied = group.acknowledged_index().await;
    group.applied(1, applied).await;
    assert!(
        group
            .handle(1)
            .read_local(
                |state| state.cluster().header().feature_version == NEXT_VERSION
                    && state.cluster().session(session).is_some()
            )
    );
    group.stop(1).await;
    fs::remove_dir_all(group.path(1)).expect("it was there");
    let message = fatal_error(old).await;
    assert!(message.contains(text), "{message}");

    // A new member with the old release.
    let (me, listener) = listen_as(9).await;
    let join = vec![group.settings(0).me.address];
    let data_dir = group.path(0).with_extension("new");
    let new = run(
        RaftSettings {
            me: me.clone(),
            join,
            data_dir,
            feature_version_max: 1,
            ..group.settings(0)
        },
        listener,
    )
    .await;
    let (steps, _) = tokio::sync::mpsc::channel(1);
    let rejected = timeout(TIMEOUT, async {
        loop {
            let leader = group.leader().await;
            let error = group
                .handle(leader)
                .member_admin()
                .add(&me, None, &steps)
                .await
                .expect_err("rejected");
            // One of three nodes is stopped, so one slow response causes a transient error.
            if !error.code.is_retryable() {
                return (leader, error);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let (leader, error) = rejected.await.expect("responds");
    assert!(
        error.code == ErrorCode::Incompatible
            && error.message.contains("meta-9 supports only up to 1"),
        "{error}"
    );
    assert_eq!(
        group
            .handle(leader)
            .read_local(|state| state.cluster().header().feature_version),
        NEXT_VERSION
    );
    new.stop().await;
    group.end().await;
}
