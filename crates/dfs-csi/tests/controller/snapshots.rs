//! Snapshots, and volumes that are created from snapshots and from other volumes.

use std::time::Duration;

use dfs_csi::{capability::VolumeAccess, csi};
use dfs_test_wait::wait_for;
use dfs_types::{SnapshotId, SubvolumeId};
use tonic::{Code, Request};

use crate::harness::{
    Fixture, MIB, assert_code, empty_volume, from_snapshot, from_volume, path, range, retry,
};

/// Creates a volume with a small tree, whose file `dir/file` contains `original`.
pub(crate) async fn create_source(fixture: &Fixture) -> csi::Volume {
    let volume = fixture.create(&empty_volume("source")).await.unwrap();
    let dfs = &fixture.dfs;
    dfs.create_dir(path(&volume, "dir")).await.unwrap();
    dfs.write(path(&volume, "dir/file"), "original")
        .await
        .unwrap();
    dfs.hard_link(path(&volume, "dir/file"), path(&volume, "link"))
        .await
        .unwrap();
    dfs.symlink("/csi/records", path(&volume, "symlink"))
        .await
        .unwrap();
    volume
}

/// Checks, with the volume's own credential, that it has the tree of [`create_source`].
pub(crate) async fn assert_cloned(fixture: &Fixture, volume: &csi::Volume) {
    assert_eq!(
        fixture.names(&path(volume, "")).await,
        ["dir", "link", "symlink"]
    );
    let dfs = fixture.connect_to(volume, VolumeAccess::ReadOnly).await;
    assert_eq!(
        dfs.read(path(volume, "dir/file")).await.unwrap(),
        b"original"
    );
    assert_eq!(
        dfs.metadata(path(volume, "link"))
            .await
            .unwrap()
            .attr()
            .nlink,
        2
    );
    assert!(
        dfs.symlink_metadata(path(volume, "symlink"))
            .await
            .unwrap()
            .is_symlink()
    );
    dfs.close().await;
}

#[tokio::test]
async fn snapshots_and_clones_outlive_their_volume() {
    let fixture = Fixture::start().await;
    let source = create_source(&fixture).await;
    let source_id = &source.volume_id;
    let snapshot = fixture.snapshot("first", source_id).await.unwrap();
    assert!(snapshot.ready_to_use);
    assert_eq!(snapshot.size_bytes, MIB);
    assert_eq!(
        fixture.snapshot("first", source_id).await.unwrap(),
        snapshot
    );

    let request = from_volume("clone", source_id);
    let clone = fixture.create(&request).await.unwrap();
    assert_eq!(clone.content_source, request.volume_content_source);
    fixture
        .dfs
        .write(path(&source, "dir/file"), "modified")
        .await
        .unwrap();
    assert_eq!(fixture.create(&request).await.unwrap(), clone);
    assert_cloned(&fixture, &clone).await;
    let names = fixture.names(&path(&source, ".snapshot")).await;
    assert_eq!(names, [snapshot.snapshot_id.as_str()]);
    assert_code(
        fixture.snapshot("first", &clone.volume_id).await,
        Code::AlreadyExists,
    );
    for mut request in [
        from_volume("b", source_id),
        from_snapshot("b", &snapshot.snapshot_id),
    ] {
        request.capacity_range = range(0, MIB - 1);
        assert_code(fixture.create(&request).await, Code::OutOfRange);
    }

    let second = fixture.snapshot("second", &clone.volume_id).await.unwrap();
    fixture.delete(source_id).await.unwrap();
    assert!(fixture.names(&path(&source, "")).await.is_empty());
    assert_eq!(fixture.volumes().await, std::slice::from_ref(&clone));
    assert_code(fixture.snapshot("third", source_id).await, Code::NotFound);
    assert_code(
        fixture.create(&from_volume("b", source_id)).await,
        Code::NotFound,
    );
    check_listing(&fixture, &snapshot, &second).await;

    // The name of the retained volume is free.
    let restored = fixture
        .create(&from_snapshot("source", &snapshot.snapshot_id))
        .await
        .unwrap();
    for _ in 0..2 {
        fixture
            .delete_snapshot(&snapshot.snapshot_id)
            .await
            .unwrap();
    }
    assert!(!fixture.dfs.exists(path(&source, "")).await.unwrap());
    assert_cloned(&fixture, &restored).await;

    fixture.delete_snapshot(&second.snapshot_id).await.unwrap();
    fixture.delete(&clone.volume_id).await.unwrap();
    fixture.delete(&restored.volume_id).await.unwrap();
    fixture.assert_clean().await;
}

/// `first` and `second` are the only snapshots, and belong to different volumes.
async fn check_listing(fixture: &Fixture, first: &csi::Snapshot, second: &csi::Snapshot) {
    let mut request = csi::ListSnapshotsRequest {
        max_entries: 1,
        ..Default::default()
    };
    let (page, token) = fixture.snapshots(request.clone()).await;
    assert_eq!(page, std::slice::from_ref(first));
    request.starting_token = token;
    assert_eq!(
        fixture.snapshots(request).await,
        (vec![second.clone()], String::new())
    );

    for (snapshot_id, source_volume_id, expected) in [
        ("", "", vec![first, second]),
        (&first.snapshot_id, "", vec![first]),
        ("", &second.source_volume_id, vec![second]),
        (&first.snapshot_id, &second.source_volume_id, vec![]),
        ("unknown", "", vec![]),
        ("", "unknown", vec![]),
    ] {
        let request = csi::ListSnapshotsRequest {
            snapshot_id: snapshot_id.to_owned(),
            source_volume_id: source_volume_id.to_owned(),
            ..Default::default()
        };
        let (listed, _) = fixture.snapshots(request).await;
        assert_eq!(Vec::from_iter(&listed), expected);
    }
}

#[tokio::test]
async fn clone_continues_after_its_call_times_out_and_excludes_other_calls() {
    let mut fixture = Fixture::start().await;
    let source = create_source(&fixture).await;
    let snapshot = fixture
        .snapshot("snapshot", &source.volume_id)
        .await
        .unwrap();
    let create = from_snapshot("clone", &snapshot.snapshot_id);

    // Without a leader, the operation stays in progress.
    fixture.cluster.stop_meta(0).await;
    let mut request = Request::new(create.clone());
    request.set_timeout(Duration::from_secs(1));
    assert_code(
        fixture.client().create_volume(request).await,
        Code::Cancelled,
    );
    assert_code(fixture.create(&create).await, Code::Aborted);
    assert_code(
        fixture.delete_snapshot(&snapshot.snapshot_id).await,
        Code::FailedPrecondition,
    );
    fixture.cluster.start_meta(0).await;

    let clone = wait_for("the clone is ready without a retry", async || {
        let mut volumes = fixture.volumes().await.into_iter();
        volumes.find(|volume| volume.content_source.is_some())
    })
    .await;
    assert_cloned(&fixture, &clone).await;
    assert_eq!(retry(async || fixture.create(&create).await).await, clone);
}

#[tokio::test]
async fn deleted_volume_is_retained_for_the_snapshots_of_an_administrator() {
    let mut fixture = Fixture::start().await;
    let volume = create_source(&fixture).await;
    let subvolume = SubvolumeId(fixture.admin.list_subvolumes().await.unwrap()[0].id);
    let snapshot = fixture
        .admin
        .create_snapshot(subvolume, "manual")
        .await
        .unwrap();
    fixture.delete(&volume.volume_id).await.unwrap();
    let file = path(&volume, ".snapshot/manual/dir/file");
    assert_eq!(fixture.dfs.read(file).await.unwrap(), b"original");

    fixture
        .admin
        .delete_snapshot(SnapshotId(snapshot.id))
        .await
        .unwrap();
    fixture.restart("").await;
    wait_for("the volume is removed", async || {
        fixture.names("/csi/deleted").await.is_empty().then_some(())
    })
    .await;
    fixture.assert_clean().await;
}
