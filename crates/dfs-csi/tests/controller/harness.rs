//! A cluster, a controller process, and shorthands for CSI calls.

use std::{
    collections::HashMap, fmt::Debug, os::unix::process::ExitStatusExt as _, time::Duration,
};

use dfs_admin_client::AdminClient;
use dfs_client::{Credentials, Dfs, Options};
use dfs_csi::{
    capability::VolumeAccess,
    csi::{
        self,
        controller_client::ControllerClient,
        volume_capability::{AccessMode, AccessType, MountVolume, access_mode::Mode},
        volume_content_source::{self, SnapshotSource, VolumeSource},
    },
    error::CsiError,
    key::DriverKey,
    layout::Layout,
    record::VolumeRecord,
};
use dfs_local_cluster::{ClusterOptions, LocalCluster};
use dfs_proto::v1;
use dfs_rpc::join::JoinToken;
use dfs_test_wait::wait_for;
use dfs_types::credential::{AccessScope, Role};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
};
use tonic::{Code, Status, transport::Channel};

pub(crate) const MIB: i64 = 1 << 20;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
const KEY_FILE: &str = "driver.key";

/// A cluster with a controller whose root is `/csi`.
pub(crate) struct Fixture {
    process: ControllerProcess,
    /// An admin connection.
    pub(crate) dfs: Dfs,
    pub(crate) admin: AdminClient,
    pub(crate) cluster: LocalCluster,
    dir: TempDir,
}

struct ControllerProcess {
    child: Child,
    channel: Channel,
}

impl ControllerProcess {
    fn endpoint(dir: &TempDir) -> String {
        format!("unix://{}/csi.sock", dir.path().display())
    }

    fn spawn(dir: &TempDir, crash_point: &str) -> Child {
        let mut child = Command::new(env!("CARGO_BIN_EXE_dfs-csi"))
            .args(["controller", "--endpoint", &Self::endpoint(dir)])
            .arg("--key-file")
            .arg(dir.path().join(KEY_FILE))
            .env_clear()
            .env("DFS_CREDENTIALS", dir.path().join("admin.pem"))
            .env("DFS_CRASH_POINT", crash_point)
            .kill_on_drop(true)
            .stderr(std::process::Stdio::piped())
            .spawn()
            .expect("dfs-csi starts");
        // Through `eprintln!`, the log is shown only if the test fails.
        let mut log = BufReader::new(child.stderr.take().expect("piped")).lines();
        tokio::spawn(async move {
            while let Ok(Some(line)) = log.next_line().await {
                eprintln!("{line}");
            }
        });
        child
    }

    async fn start(dir: &TempDir, crash_point: &str) -> Self {
        let mut child = Self::spawn(dir, crash_point);
        let endpoint = Self::endpoint(dir);
        let endpoint = tonic::transport::Endpoint::try_from(endpoint).expect("a valid endpoint");
        let channel = wait_for("the controller listens", async || {
            let exit = child.try_wait().expect("the child can be polled");
            assert_eq!(exit, None, "the controller has exited");
            endpoint.connect().await.ok()
        })
        .await;
        Self { child, channel }
    }
}

impl Fixture {
    pub(crate) async fn start() -> Self {
        // A crashed controller keeps its name reservations until its session expires.
        let cluster = LocalCluster::start_with(ClusterOptions {
            meta_flags: vec![("--session-lease", "5s")],
            ..ClusterOptions::default()
        })
        .await;
        let dir = TempDir::new().expect("a temporary directory");
        let credentials = cluster.issue("controller", Role::Admin, AccessScope::default());
        let path = dir.path().join("admin.pem");
        credentials.save(&path).expect("the credentials are saved");
        write_key(&dir, 'a');
        let dfs = connect(cluster.admin()).await;
        Self {
            process: ControllerProcess::start(&dir, "").await,
            admin: AdminClient::new(dfs.client()),
            dfs,
            cluster,
            dir,
        }
    }

    /// Replaces the controller. `crash_point` is empty for a normal start.
    pub(crate) async fn restart(&mut self, crash_point: &str) {
        self.process
            .child
            .kill()
            .await
            .expect("the controller ends");
        self.process = ControllerProcess::start(&self.dir, crash_point).await;
    }

    /// Replaces the controller with one that reaches `crash_point` without a request, possibly
    /// before it accepts a connection.
    pub(crate) async fn restart_to_crash(&mut self, crash_point: &str) {
        let child = &mut self.process.child;
        child.kill().await.expect("the controller ends");
        *child = ControllerProcess::spawn(&self.dir, crash_point);
    }

    /// Replaces the driver key. A running controller keeps the old one.
    pub(crate) fn write_key(&self, letter: char) {
        write_key(&self.dir, letter);
    }

    /// Checks that the controller has killed itself, and starts another.
    pub(crate) async fn recover(&mut self) {
        let exit = tokio::time::timeout(TIMEOUT, self.process.child.wait()).await;
        let exit = exit.expect("the controller exits").expect("an exit status");
        assert_eq!(exit.signal(), Some(libc::SIGKILL));
        self.process = ControllerProcess::start(&self.dir, "").await;
    }

    pub(crate) fn channel(&self) -> Channel {
        self.process.channel.clone()
    }

    pub(crate) fn client(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel())
    }

    pub(crate) async fn create(
        &self,
        request: &csi::CreateVolumeRequest,
    ) -> Result<csi::Volume, Status> {
        let response = self.client().create_volume(request.clone()).await?;
        Ok(response.into_inner().volume.expect("a volume"))
    }

    pub(crate) async fn delete(&self, volume_id: &str) -> Result<(), Status> {
        let request = csi::DeleteVolumeRequest {
            volume_id: volume_id.to_owned(),
            ..Default::default()
        };
        self.client().delete_volume(request).await.map(drop)
    }

    pub(crate) async fn expand(&self, volume_id: &str, bytes: i64) -> Result<i64, Status> {
        let request = csi::ControllerExpandVolumeRequest {
            volume_id: volume_id.to_owned(),
            capacity_range: range(bytes, 0),
            ..Default::default()
        };
        let response = self.client().controller_expand_volume(request).await?;
        assert!(!response.get_ref().node_expansion_required);
        Ok(response.into_inner().capacity_bytes)
    }

    pub(crate) async fn snapshot(&self, name: &str, source: &str) -> Result<csi::Snapshot, Status> {
        let request = csi::CreateSnapshotRequest {
            name: name.to_owned(),
            source_volume_id: source.to_owned(),
            ..Default::default()
        };
        let response = self.client().create_snapshot(request).await?;
        Ok(response.into_inner().snapshot.expect("a snapshot"))
    }

    pub(crate) async fn delete_snapshot(&self, snapshot_id: &str) -> Result<(), Status> {
        let request = csi::DeleteSnapshotRequest {
            snapshot_id: snapshot_id.to_owned(),
            ..Default::default()
        };
        self.client().delete_snapshot(request).await.map(drop)
    }

    /// Returns the volumes of one page, and the token of the next.
    pub(crate) async fn volume_page(
        &self,
        max_entries: i32,
        starting_token: &str,
    ) -> Result<(Vec<csi::Volume>, String), Status> {
        let request = csi::ListVolumesRequest {
            max_entries,
            starting_token: starting_token.to_owned(),
        };
        let page = self.client().list_volumes(request).await?.into_inner();
        let volumes = page.entries.into_iter().filter_map(|entry| entry.volume);
        Ok((volumes.collect(), page.next_token))
    }

    pub(crate) async fn volumes(&self) -> Vec<csi::Volume> {
        self.volume_page(0, "").await.expect("volumes are listed").0
    }

    /// Returns the snapshots of one page, and the token of the next.
    pub(crate) async fn snapshots(
        &self,
        request: csi::ListSnapshotsRequest,
    ) -> (Vec<csi::Snapshot>, String) {
        let response = self.client().list_snapshots(request).await;
        let page = response.expect("snapshots are listed").into_inner();
        let snapshots = page.entries.into_iter().filter_map(|entry| entry.snapshot);
        (snapshots.collect(), page.next_token)
    }

    /// Connects with the credential of a node plugin.
    pub(crate) async fn connect_as_node(&self) -> Dfs {
        let scope = AccessScope {
            path: "/csi/records".parse().expect("a valid path"),
            read_only: true,
            ..AccessScope::default()
        };
        connect(self.cluster.issue("node", Role::Client, scope)).await
    }

    /// Derives the token of a volume from the current key file, as a node plugin does.
    pub(crate) async fn try_token(
        &self,
        volume: &csi::Volume,
        access: VolumeAccess,
    ) -> Result<JoinToken, CsiError> {
        let key = DriverKey::load(&self.dir.path().join(KEY_FILE)).expect("a valid key");
        let node = self.connect_as_node().await;
        let record = VolumeRecord::load_ready(&node, &layout(), &volume.volume_id).await;
        let token = record.and_then(|record| record.join_token(&node, &key, access));
        node.close().await;
        token
    }

    pub(crate) async fn token(&self, volume: &csi::Volume, access: VolumeAccess) -> JoinToken {
        self.try_token(volume, access).await.expect("a valid token")
    }

    /// Connects with a new credential of the volume.
    pub(crate) async fn connect_to(&self, volume: &csi::Volume, access: VolumeAccess) -> Dfs {
        let token = self.token(volume, access).await;
        connect(token.join("mount", TIMEOUT).await.expect("a valid token")).await
    }

    pub(crate) async fn names(&self, directory: &str) -> Vec<String> {
        let mut entries = self.dfs.read_dir(directory).await.expect("a directory");
        let mut names = Vec::new();
        while let Some(entry) = entries.next_entry().await.expect("an entry") {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
        names
    }

    /// Checks that no volume or snapshot has left anything behind.
    pub(crate) async fn assert_clean(&self) {
        for directory in ["volumes", "records", "deleted", "snapshots"] {
            let names = self.names(&format!("/csi/{directory}")).await;
            assert!(names.is_empty(), "{directory} contains {names:?}");
        }
        assert_eq!(self.admin.list_subvolumes().await.expect("listed"), []);
        for token in self
            .admin
            .send(v1::ListTokensRequest {})
            .await
            .expect("listed")
            .tokens
        {
            assert!(token.revoked, "{token:?}");
        }
        for status in self
            .admin
            .send(v1::ListCredentialsRequest {})
            .await
            .expect("listed")
            .credentials
        {
            let is_mount = status
                .credential
                .as_ref()
                .is_some_and(|c| c.name == "mount");
            assert_eq!(status.revoked, is_mount, "{status:?}");
        }
        let filter = v1::TrashFilter {
            path: "/csi/volumes/".into(),
            ..Default::default()
        };
        let trash = self
            .admin
            .send(v1::ListTrashRequest {
                filter: Some(filter),
                after: None,
                limit: 100,
            })
            .await
            .expect("listed");
        assert_eq!(trash.entries, []);
    }
}

fn write_key(dir: &TempDir, letter: char) {
    let key = letter.to_string().repeat(32);
    std::fs::write(dir.path().join(KEY_FILE), key).expect("the key is written");
}

pub(crate) async fn connect(credentials: Credentials) -> Dfs {
    let options = Options::new(credentials.meta_addresses(), credentials);
    Dfs::connect_with(options).await.expect("connected")
}

pub(crate) fn layout() -> Layout {
    "/csi".parse().expect("a valid root")
}

/// Returns the path of `name` in a volume.
pub(crate) fn path(volume: &csi::Volume, name: &str) -> String {
    format!("{}/{name}", volume.volume_context["path"])
}

pub(crate) fn mount_capability(mode: Mode) -> csi::VolumeCapability {
    csi::VolumeCapability {
        access_type: Some(AccessType::Mount(MountVolume::default())),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

pub(crate) fn range(required_bytes: i64, limit_bytes: i64) -> Option<csi::CapacityRange> {
    Some(csi::CapacityRange {
        required_bytes,
        limit_bytes,
    })
}

pub(crate) fn parameters(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs
        .iter()
        .map(|(key, value)| ((*key).into(), (*value).into()))
        .collect()
}

/// Returns the request for an empty volume of 1 MiB.
pub(crate) fn empty_volume(name: &str) -> csi::CreateVolumeRequest {
    csi::CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: range(MIB, 0),
        volume_capabilities: vec![mount_capability(Mode::MultiNodeMultiWriter)],
        ..Default::default()
    }
}

pub(crate) fn from_snapshot(name: &str, snapshot_id: &str) -> csi::CreateVolumeRequest {
    let snapshot_id = snapshot_id.to_owned();
    with_source(
        name,
        volume_content_source::Type::Snapshot(SnapshotSource { snapshot_id }),
    )
}

pub(crate) fn from_volume(name: &str, volume_id: &str) -> csi::CreateVolumeRequest {
    let volume_id = volume_id.to_owned();
    with_source(
        name,
        volume_content_source::Type::Volume(VolumeSource { volume_id }),
    )
}

fn with_source(name: &str, source: volume_content_source::Type) -> csi::CreateVolumeRequest {
    csi::CreateVolumeRequest {
        volume_content_source: Some(csi::VolumeContentSource {
            r#type: Some(source),
        }),
        ..empty_volume(name)
    }
}

#[track_caller]
pub(crate) fn assert_code<T: Debug>(result: Result<T, Status>, expected: Code) {
    let status = result.expect_err("the call fails");
    assert_eq!(status.code(), expected, "{status:?}");
}

/// Repeats a call after the errors that a sidecar treats as transient.
pub(crate) async fn retry<T>(call: impl AsyncFn() -> Result<T, Status>) -> T {
    wait_for("the call succeeds", async || match call().await {
        Ok(value) => Some(value),
        Err(status) if matches!(status.code(), Code::Aborted | Code::Unavailable) => None,
        Err(status) => panic!("{status:?}"),
    })
    .await
}
