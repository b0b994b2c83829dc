//! Kills the controller between every two durable steps. See docs/crash-points.md.

use dfs_csi::{capability::VolumeAccess, csi, record::VolumeRecord};
use tonic::Code;

use crate::{
    harness::{
        Fixture, assert_code, empty_volume, from_snapshot, from_volume, layout, path, retry,
    },
    snapshots::{assert_cloned, create_source},
    tokens::wait_for_replacement,
};

#[tokio::test]
async fn create_volume_is_completed_by_a_retry() {
    let mut fixture = Fixture::start().await;
    let source = create_source(&fixture).await;
    let request = from_volume("clone", &source.volume_id);
    for (point, ready_volumes) in [
        ("csi-volume-recorded", 1),
        ("csi-directory-created", 1),
        ("csi-clone-advanced", 1),
        ("csi-tokens-created", 1),
        ("csi-volume-ready", 2),
    ] {
        fixture.restart(point).await;
        fixture.create(&request).await.expect_err(point);
        fixture.recover().await;
        assert_eq!(fixture.volumes().await.len(), ready_volumes, "{point}");
        let clone = retry(async || fixture.create(&request).await).await;
        assert_cloned(&fixture, &clone).await;
        assert!(
            fixture.names(&path(&source, ".snapshot")).await.is_empty(),
            "{point}"
        );
        fixture.delete(&clone.volume_id).await.unwrap();
    }

    // An incomplete volume cannot be mounted, and is removed if its source no longer exists.
    let snapshot = fixture
        .snapshot("snapshot", &source.volume_id)
        .await
        .unwrap();
    let request = from_snapshot("clone", &snapshot.snapshot_id);
    fixture.restart("csi-clone-advanced").await;
    fixture.create(&request).await.unwrap_err();
    fixture.recover().await;
    let id = fixture.names("/csi/volumes").await.remove(0);
    assert!(id.starts_with("clone-"), "{id}");
    let record = VolumeRecord::load_ready(&fixture.dfs, &layout(), &id).await;
    assert_eq!(record.err().map(|error| error.code()), Some(Code::NotFound));
    assert_code(fixture.snapshot("other", &id).await, Code::NotFound);
    fixture
        .delete_snapshot(&snapshot.snapshot_id)
        .await
        .unwrap();
    assert_code(fixture.create(&request).await, Code::NotFound);

    fixture.delete(&source.volume_id).await.unwrap();
    fixture.assert_clean().await;
}

#[tokio::test]
async fn delete_volume_is_completed_by_a_retry() {
    let mut fixture = Fixture::start().await;
    for point in [
        "csi-volume-retired",
        "csi-tokens-revoked",
        "csi-subvolume-removed",
        "csi-directory-removed",
    ] {
        fixture.restart(point).await;
        let volume = create_source(&fixture).await;
        fixture
            .connect_to(&volume, VolumeAccess::ReadWrite)
            .await
            .close()
            .await;
        fixture.delete(&volume.volume_id).await.expect_err(point);
        fixture.recover().await;
        assert_eq!(fixture.volumes().await, [], "{point}");
        retry(async || fixture.delete(&volume.volume_id).await).await;
        fixture.assert_clean().await;
    }
}

#[tokio::test]
async fn snapshot_calls_are_completed_by_a_retry() {
    let mut fixture = Fixture::start().await;
    let id = create_source(&fixture).await.volume_id;
    let all = csi::ListSnapshotsRequest::default();

    fixture.restart("csi-snapshot-recorded").await;
    fixture.snapshot("snapshot", &id).await.unwrap_err();
    fixture.recover().await;
    assert_eq!(fixture.snapshots(all.clone()).await.0, []);
    let snapshot = retry(async || fixture.snapshot("snapshot", &id).await).await;
    assert_eq!(
        fixture.snapshots(all.clone()).await.0,
        std::slice::from_ref(&snapshot)
    );
    fixture.delete(&id).await.unwrap();

    fixture.restart("csi-snapshot-deleted").await;
    fixture
        .delete_snapshot(&snapshot.snapshot_id)
        .await
        .unwrap_err();
    fixture.recover().await;
    assert_eq!(fixture.snapshots(all).await.0, []);
    retry(async || fixture.delete_snapshot(&snapshot.snapshot_id).await).await;
    fixture.assert_clean().await;
}

#[tokio::test]
async fn token_replacement_is_completed_after_a_restart() {
    let mut fixture = Fixture::start().await;
    let request = empty_volume("a");

    // The key changes while the volume is incomplete.
    fixture.restart("csi-tokens-created").await;
    fixture.create(&request).await.unwrap_err();
    fixture.write_key('b');
    fixture.recover().await;
    let volume = retry(async || fixture.create(&request).await).await;
    let mut token = fixture.token(&volume, VolumeAccess::ReadWrite).await;

    for (point, key) in [("csi-tokens-revoked", 'c'), ("csi-volume-recorded", 'd')] {
        fixture.write_key(key);
        fixture.restart_to_crash(point).await;
        fixture.recover().await;
        token = wait_for_replacement(&fixture, &volume, &token).await;
    }
    retry(async || fixture.delete(&volume.volume_id).await).await;
    fixture.assert_clean().await;
}
