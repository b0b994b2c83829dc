//! The secrecy and the replacement of the join tokens of volumes.

use dfs_client::ErrorCode;
use dfs_csi::{capability::VolumeAccess, csi};
use dfs_rpc::join::{JoinToken, TOKEN_PREFIX};
use dfs_test_wait::wait_for;
use serde_json::{Value, json};
use tonic::Code;

use crate::harness::{Fixture, TIMEOUT, empty_volume, path, retry};

/// Waits until the read-write token of `volume` is valid and not `old`. Checks that `old` is
/// rejected, and returns the new token.
pub(crate) async fn wait_for_replacement(
    fixture: &Fixture,
    volume: &csi::Volume,
    old: &JoinToken,
) -> JoinToken {
    let new = wait_for("the token is replaced", async || {
        let token = fixture.try_token(volume, VolumeAccess::ReadWrite).await;
        let token = token.ok().filter(|token| token.secret != old.secret)?;
        token.join("mount", TIMEOUT).await.ok().map(|_| token)
    })
    .await;
    let error = old.join("mount", TIMEOUT).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::Unauthenticated);
    new
}

#[tokio::test]
async fn record_contains_no_usable_token() {
    let fixture = Fixture::start().await;
    let volume = fixture.create(&empty_volume("a")).await.unwrap();
    let node = fixture.connect_as_node().await;
    let text = String::from_utf8(node.read("/csi/records/a").await.unwrap()).unwrap();
    assert!(!text.contains(TOKEN_PREFIX), "{text}");

    let read_only = fixture.token(&volume, VolumeAccess::ReadOnly).await;
    let read_write = fixture.token(&volume, VolumeAccess::ReadWrite).await;
    assert_ne!(read_only.secret, read_write.secret);
    let record: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        record["tokens"],
        json!({
            "generation": 0,
            "read_only_sha256": hex::encode(read_only.secret.sha256()),
            "read_write_sha256": hex::encode(read_write.secret.sha256()),
        })
    );

    fixture.write_key('b');
    let token = fixture.try_token(&volume, VolumeAccess::ReadWrite).await;
    assert_eq!(token.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn only_revoked_tokens_and_those_of_another_key_are_replaced() {
    let mut fixture = Fixture::start().await;
    let intact = fixture.create(&empty_volume("a")).await.unwrap();
    let volume = fixture.create(&empty_volume("b")).await.unwrap();
    let intact_token = fixture.token(&intact, VolumeAccess::ReadWrite).await;
    let first = fixture.token(&volume, VolumeAccess::ReadWrite).await;
    let mount = fixture.connect_to(&volume, VolumeAccess::ReadWrite).await;
    // A damaged record must not affect the records that follow it.
    fixture.dfs.write("/csi/records/0", "{").await.unwrap();

    let hash = first.secret.sha256().to_vec();
    fixture.admin.revoke_token(hash.into()).await.unwrap();
    fixture.restart("").await;
    let second = wait_for_replacement(&fixture, &volume, &first).await;
    assert_eq!(
        fixture.token(&intact, VolumeAccess::ReadWrite).await,
        intact_token
    );

    fixture.write_key('b');
    fixture.restart("").await;
    wait_for_replacement(&fixture, &intact, &intact_token).await;
    wait_for_replacement(&fixture, &volume, &second).await;
    mount.write(path(&volume, "file"), "data").await.unwrap();
    mount.close().await;

    fixture.dfs.remove_file("/csi/records/0").await.unwrap();
    for volume in [intact, volume] {
        retry(async || fixture.delete(&volume.volume_id).await).await;
    }
    fixture.assert_clean().await;
}
