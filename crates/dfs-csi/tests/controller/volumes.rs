//! The life cycle of volumes, their credentials, and the validation of requests.

use dfs_client::ErrorCode;
use dfs_csi::{
    capability::VolumeAccess,
    csi::{
        self,
        identity_client::IdentityClient,
        volume_capability::{AccessType, BlockVolume, access_mode::Mode},
    },
};
use dfs_types::SetAttr;
use futures::{StreamExt as _, stream};
use tonic::Code;

use crate::harness::{
    Fixture, MIB, TIMEOUT, assert_code, empty_volume, from_snapshot, from_volume, mount_capability,
    parameters, path, range,
};

/// Well-formed, but never issued.
const UNKNOWN_ID: &str = "a-0123456789abcdef";

#[tokio::test]
async fn volume_has_a_quota_and_its_own_credentials() {
    let fixture = Fixture::start().await;
    let mut request = empty_volume("pvc-a");
    request.parameters = parameters(&[
        ("replicas", "2"),
        ("trashRetention", "1h"),
        ("csi.storage.k8s.io/pvc/name", "data"),
    ]);
    let volume = fixture.create(&request).await.unwrap();
    let id = &volume.volume_id;
    assert_eq!(volume.capacity_bytes, MIB);
    assert_eq!(
        volume.volume_context,
        parameters(&[("path", &format!("/csi/volumes/{id}"))])
    );
    assert_eq!(fixture.create(&request).await.unwrap(), volume);
    let root = fixture
        .dfs
        .metadata(path(&volume, ""))
        .await
        .unwrap()
        .into_attr();
    assert_eq!(root.mode, 0o777);
    let subvolume = fixture.admin.subvolume_of(root.ino).await.unwrap().unwrap();
    assert_eq!(subvolume.effective_replicas, 2);
    assert_eq!(subvolume.effective_trash_retention_ns, 3_600_000_000_000);

    let writer = fixture.connect_to(&volume, VolumeAccess::ReadWrite).await;
    let file = path(&volume, "file");
    let data = vec![7; 3 << 19];
    let error = writer.write(&file, &data).await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::QuotaExceeded);
    assert_eq!(fixture.expand(id, 2 * MIB).await.unwrap(), 2 * MIB);
    assert_eq!(fixture.expand(id, MIB).await.unwrap(), 2 * MIB);
    assert_eq!(
        fixture.create(&request).await.unwrap().capacity_bytes,
        2 * MIB
    );
    writer.write(&file, &data).await.unwrap();

    let reader = fixture.connect_to(&volume, VolumeAccess::ReadOnly).await;
    assert!(reader.read(&file).await.unwrap() == data);
    assert_eq!(
        reader.remove_file(&file).await.unwrap_err().code(),
        ErrorCode::ReadOnly
    );

    let other = fixture.create(&empty_volume("pvc-b")).await.unwrap();
    let other_file = path(&other, "file");
    fixture.dfs.write(&other_file, "secret").await.unwrap();
    for forbidden in [&other_file, "/csi/records/pvc-a"] {
        assert!(fixture.dfs.exists(forbidden).await.unwrap());
        assert!(writer.read(forbidden).await.is_err(), "{forbidden}");
    }
    assert!(
        fixture
            .connect_as_node()
            .await
            .read(&other_file)
            .await
            .is_err()
    );
    let other_writer = fixture.connect_to(&other, VolumeAccess::ReadWrite).await;

    let token = fixture.token(&volume, VolumeAccess::ReadWrite).await;
    fixture.delete(id).await.unwrap();
    fixture.delete(id).await.unwrap();
    let error = token.join("mount", TIMEOUT).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::Unauthenticated);
    assert_code(fixture.expand(id, 4 * MIB).await, Code::NotFound);
    other_writer.write(&other_file, "unaffected").await.unwrap();

    // The id of a deleted volume does not refer to its successor.
    let successor = fixture.create(&request).await.unwrap();
    assert_ne!(&successor.volume_id, id);
    fixture.delete(id).await.unwrap();
    assert_eq!(fixture.volumes().await, [successor.clone(), other.clone()]);
    fixture.delete(&successor.volume_id).await.unwrap();
    fixture.delete(&other.volume_id).await.unwrap();
    fixture.assert_clean().await;
}

async fn inode_quota(fixture: &Fixture, volume: &csi::Volume) -> u64 {
    let root = fixture.dfs.metadata(path(volume, "")).await.unwrap();
    let subvolume = fixture.admin.subvolume_of(root.attr().ino).await.unwrap();
    subvolume.unwrap().quota.unwrap().inodes.unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn inode_quota_follows_the_capacity_and_admits_the_source() {
    let fixture = Fixture::start().await;
    let small = fixture.create(&empty_volume("small")).await.unwrap();
    assert_eq!(inode_quota(&fixture, &small).await, 1024);
    fixture.expand(&small.volume_id, 8 * MIB).await.unwrap();
    assert_eq!(inode_quota(&fixture, &small).await, 2048);

    let mut request = empty_volume("dense");
    request.parameters = parameters(&[("bytesPerInode", "1000")]);
    let dense = fixture.create(&request).await.unwrap();
    assert_eq!(inode_quota(&fixture, &dense).await, 1048);
    // The root is the first inode.
    stream::iter(1..1048)
        .for_each_concurrent(32, async |index| {
            let directory = path(&dense, &index.to_string());
            fixture.dfs.create_dir(directory).await.unwrap();
        })
        .await;
    let error = fixture.dfs.create_dir(path(&dense, "extra")).await;
    assert_eq!(error.unwrap_err().code(), ErrorCode::QuotaExceeded);

    // With its own parameters, the clone would get only 1,024 inodes.
    let request = from_volume("clone", &dense.volume_id);
    let clone = fixture.create(&request).await.unwrap();
    assert_eq!(fixture.names(&path(&clone, "")).await.len(), 1047);
    fixture.expand(&clone.volume_id, 2 * MIB).await.unwrap();
    assert_eq!(inode_quota(&fixture, &clone).await, 1048);

    fixture.expand(&dense.volume_id, 2 * MIB).await.unwrap();
    fixture.dfs.create_dir(path(&dense, "extra")).await.unwrap();
}

#[tokio::test]
async fn requests_get_the_responses_of_the_specification() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.volumes().await, []);
    check_identity_and_capacity(&fixture).await;
    let volume = fixture.create(&empty_volume("a")).await.unwrap();
    check_create_errors(&fixture).await;
    check_validation(&fixture, &volume.volume_id).await;
    check_unknown_ids(&fixture, &volume.volume_id).await;
    assert_eq!(fixture.volumes().await, [volume]);
    check_hostile_names_and_pagination(&fixture).await;
    fixture.assert_clean().await;
    assert_eq!(fixture.names("/").await, ["csi"]);
}

async fn check_identity_and_capacity(fixture: &Fixture) {
    let mut identity = IdentityClient::new(fixture.channel());
    let info = identity
        .get_plugin_info(csi::GetPluginInfoRequest {})
        .await
        .unwrap();
    assert_eq!(info.get_ref().name, "csi.dfs.io");
    let probe = identity.probe(csi::ProbeRequest {}).await.unwrap();
    assert_eq!(probe.get_ref().ready, Some(true));
    let publish = csi::ControllerPublishVolumeRequest::default();
    assert_code(
        fixture.client().controller_publish_volume(publish).await,
        Code::Unimplemented,
    );

    // Three storage nodes of 1 GiB.
    for (replicas, expected_bytes) in [("1", 3072 * MIB), ("3", 1024 * MIB)] {
        let request = csi::GetCapacityRequest {
            parameters: parameters(&[("replicas", replicas)]),
            ..Default::default()
        };
        let response = fixture.client().get_capacity(request).await.unwrap();
        let available = response.get_ref().available_capacity;
        assert!(
            (expected_bytes / 2..=expected_bytes).contains(&available),
            "{available}"
        );
    }
}

fn block_capability() -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        ..mount_capability(Mode::SingleNodeWriter)
    }
}

/// The volume `a` exists.
async fn check_create_errors(fixture: &Fixture) {
    for name in ["", "a\0", &"x".repeat(129)] {
        assert_code(
            fixture.create(&empty_volume(name)).await,
            Code::InvalidArgument,
        );
    }
    for capabilities in [
        vec![],
        vec![csi::VolumeCapability::default()],
        vec![mount_capability(Mode::Unknown)],
        vec![mount_capability(Mode::SingleNodeWriter), block_capability()],
    ] {
        let mut request = empty_volume("b");
        request.volume_capabilities = capabilities;
        assert_code(fixture.create(&request).await, Code::InvalidArgument);
    }
    for (name, parameter, code) in [
        ("b", ("replica", "2"), Code::InvalidArgument),
        ("b", ("replicas", "0"), Code::InvalidArgument),
        ("b", ("replicas", "17"), Code::InvalidArgument),
        ("b", ("trashRetention", "11y"), Code::InvalidArgument),
        ("b", ("bytesPerInode", "0"), Code::InvalidArgument),
        ("b", ("writeOnce", "yes"), Code::InvalidArgument),
        ("a", ("writeOnce", "true"), Code::AlreadyExists),
    ] {
        let mut request = empty_volume(name);
        request.parameters = parameters(&[parameter]);
        assert_code(fixture.create(&request).await, code);
    }
    for (name, capacity_range, code) in [
        ("b", range(-1, 0), Code::InvalidArgument),
        ("b", range(2 * MIB, MIB), Code::OutOfRange),
        ("a", range(2 * MIB, 0), Code::AlreadyExists),
        ("a", range(0, MIB - 1), Code::AlreadyExists),
    ] {
        let mut request = empty_volume(name);
        request.capacity_range = capacity_range;
        assert_code(fixture.create(&request).await, code);
    }
    assert_code(
        fixture.create(&from_snapshot("a", UNKNOWN_ID)).await,
        Code::AlreadyExists,
    );
}

async fn validate(
    fixture: &Fixture,
    volume_id: &str,
    capabilities: &[csi::VolumeCapability],
) -> Result<csi::ValidateVolumeCapabilitiesResponse, tonic::Status> {
    let request = csi::ValidateVolumeCapabilitiesRequest {
        volume_id: volume_id.to_owned(),
        volume_capabilities: capabilities.to_vec(),
        ..Default::default()
    };
    Ok(fixture
        .client()
        .validate_volume_capabilities(request)
        .await?
        .into_inner())
}

async fn check_validation(fixture: &Fixture, id: &str) {
    let supported = [Mode::MultiNodeReaderOnly, Mode::SingleNodeWriter].map(mount_capability);
    let response = validate(fixture, id, &supported).await.unwrap();
    assert_eq!(response.confirmed.unwrap().volume_capabilities, supported);
    let response = validate(fixture, id, &[block_capability()]).await.unwrap();
    assert_eq!(response.confirmed, None);
    assert!(response.message.contains("block"), "{response:?}");
    assert_code(validate(fixture, id, &[]).await, Code::InvalidArgument);
    assert_code(
        validate(fixture, "", &supported).await,
        Code::InvalidArgument,
    );
    assert_code(
        validate(fixture, UNKNOWN_ID, &supported).await,
        Code::NotFound,
    );
}

async fn check_unknown_ids(fixture: &Fixture, id: &str) {
    assert_code(fixture.delete("").await, Code::InvalidArgument);
    assert_code(fixture.delete_snapshot("").await, Code::InvalidArgument);
    assert_code(fixture.expand("", MIB).await, Code::InvalidArgument);
    assert_code(fixture.expand(id, 0).await, Code::InvalidArgument);
    assert_code(fixture.snapshot("", id).await, Code::InvalidArgument);
    assert_code(fixture.snapshot("s", "").await, Code::InvalidArgument);
    let traversal = format!("../volumes/{id}");
    for unknown in [UNKNOWN_ID, "a", "..", &traversal, &"é".repeat(100_000)] {
        fixture.delete(unknown).await.unwrap();
        fixture.delete_snapshot(unknown).await.unwrap();
        assert_code(fixture.expand(unknown, 2 * MIB).await, Code::NotFound);
        assert_code(fixture.snapshot("s", unknown).await, Code::NotFound);
        assert_code(
            fixture.create(&from_volume("b", unknown)).await,
            Code::NotFound,
        );
        assert_code(
            fixture.create(&from_snapshot("b", unknown)).await,
            Code::NotFound,
        );
    }
}

/// The volume `a` exists. Deletes all volumes.
async fn check_hostile_names_and_pagination(fixture: &Fixture) {
    for name in ["../../etc", ".", &"x".repeat(128)] {
        let mut request = empty_volume(name);
        request.capacity_range = None;
        assert_eq!(
            fixture.create(&request).await.unwrap().capacity_bytes,
            1024 * MIB
        );
    }
    let all = fixture.volumes().await;
    let ids: Vec<&str> = all.iter().map(|volume| volume.volume_id.as_str()).collect();
    assert_eq!(fixture.names("/csi/volumes").await, ids);
    assert_code(fixture.volume_page(-1, "").await, Code::InvalidArgument);
    assert_code(fixture.volume_page(0, "invalid-token").await, Code::Aborted);

    let (first, token) = fixture.volume_page(2, "").await.unwrap();
    assert_eq!(first, all[..2]);
    fixture.delete(ids[1]).await.unwrap();
    let second = fixture.volume_page(2, &token).await.unwrap();
    assert_eq!(second, (all[2..].to_vec(), String::new()));
    for id in ids {
        fixture.delete(id).await.unwrap();
    }
}

#[tokio::test]
async fn volume_is_created_and_deleted_within_an_enclosing_subvolume() {
    let fixture = Fixture::start().await;
    fixture.dfs.create_dir_all("/csi").await.unwrap();
    let root = fixture.dfs.metadata("/csi").await.unwrap().attr().ino;
    let enclosing = fixture.admin.create_subvolume(root).await.unwrap();
    let volume = fixture.create(&empty_volume("a")).await.unwrap();
    assert_eq!(fixture.admin.list_subvolumes().await.unwrap().len(), 2);
    fixture.delete(&volume.volume_id).await.unwrap();
    let subvolume = fixture.admin.subvolume_of(root).await.unwrap().unwrap();
    assert_eq!(subvolume.id, enclosing.id);
    fixture
        .admin
        .remove_subvolume(dfs_types::SubvolumeId(enclosing.id))
        .await
        .unwrap();
    fixture.assert_clean().await;
}

#[tokio::test]
async fn directory_of_records_that_another_user_can_write_to_is_refused() {
    let fixture = Fixture::start().await;
    fixture.create(&empty_volume("a")).await.unwrap();
    let metadata = fixture.dfs.metadata("/csi/deleted").await.unwrap();
    for (uid, mode) in [(1000, 0o700), (0, 0o1777)] {
        let change = SetAttr {
            uid: Some(uid),
            mode: Some(mode),
            ..SetAttr::default()
        };
        let client = fixture.dfs.client();
        client.setattr(metadata.attr().ino, change).await.unwrap();
        let status = fixture.create(&empty_volume("b")).await.unwrap_err();
        assert!(status.message().contains("/csi/deleted"), "{status:?}");
    }
}
