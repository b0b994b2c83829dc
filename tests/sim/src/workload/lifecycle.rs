//! The administrator of the data lifecycle. During the faults, it changes the storage classes of
//! the cluster and of random subvolumes. Its mount also writes files in a subvolume with an expiry
//! policy: it leaves most of them, rewrites some, and keeps some open. Beside that, it runs the
//! [`CloneWriter`].

use std::{sync::Arc, time::Duration};

use dfs_client::{Credentials, snapshot_stream};
use dfs_proto::v1;
use dfs_rpc::leader::LeaderClient;
use dfs_test_model::rng::Rng;
use dfs_types::{
    InodeId,
    class::{ClassPolicy, StorageClass},
};
use dfs_vfs::Error;
use tokio::time::sleep;

use super::{
    WorkloadState,
    clones::{self, CloneWriter},
    make_dir,
    subvolume_admin::{call, create_subvolume, set_to},
    trace,
};
use crate::{
    admin::{leader_client, stay_fresh},
    mount::{CALLER, Mount},
    oracle::{lifecycle::EXPIRY_AGE_S, pattern},
};

/// The policy of the cluster when the faults begin.
const TIERED: ClassPolicy = ClassPolicy {
    class: Some(StorageClass::SSD),
    cold_class: Some(StorageClass::HDD),
    cold_after_s: Some(3),
};
/// The first policy of one of the subvolumes with clones. The other one inherits [`TIERED`].
const ARCHIVED: ClassPolicy = ClassPolicy {
    class: Some(StorageClass::HDD),
    ..TIERED
};
/// Name of the subvolume whose files expire.
const SCRATCH_DIR_NAME: &str = "scratch";
/// Trash retention in that subvolume. It outlasts the run.
const RETENTION_NS: u64 = 24 * 3600 * 1_000_000_000;
/// Maximum number of files that are open at a time.
const OPEN_FILES_MAX: usize = 3;
/// Time for which files stay open after the faults, which may have kept every pass of expiry from
/// running.
const FINAL_OPEN_TIME: Duration = Duration::from_secs(3 * EXPIRY_AGE_S);
/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Sets the first policies. No faults occur yet.
pub(crate) async fn prepare(
    credentials: &Credentials,
    shared: &WorkloadState,
) -> anyhow::Result<()> {
    let mount = Mount::connect(credentials, "lifecycle").await?;
    let dir = make_dir(&mount, InodeId::ROOT, SCRATCH_DIR_NAME.into()).await?;
    shared.lock().top_dirs.insert(SCRATCH_DIR_NAME, dir);
    for name in clones::DIR_NAMES {
        let ino = make_dir(&mount, InodeId::ROOT, name.into()).await?;
        shared.lock().top_dirs.insert(name, ino);
    }
    mount.unmount().await?;
    let leader = leader_client(&credentials.meta_addresses(), credentials);
    // A new cluster records the classes of its nodes only after it has raised its feature version.
    while let Err(error) = set_classes(&leader, 0, TIERED).await {
        trace(&format!("the storage classes are refused: {error}"));
        sleep(RETRY_DELAY).await;
    }
    let [tiered, archive] = clones::DIR_NAMES.map(|name| shared.lock().top_dirs[name]);
    create_subvolume(&leader, tiered).await?;
    let archive = create_subvolume(&leader, archive).await?;
    set_classes(&leader, archive, ARCHIVED).await?;
    create_with_expiry(&leader, dir).await
}

/// Makes `root` a subvolume whose files expire, and then stay in the trash.
pub(super) async fn create_with_expiry(leader: &LeaderClient, root: InodeId) -> anyhow::Result<()> {
    let request = v1::SetPolicyRequest {
        subvolume: create_subvolume(leader, root).await?,
        trash_retention_ns: Some(set_to(RETENTION_NS)),
        expire_after_s: Some(set_to(EXPIRY_AGE_S)),
        ..Default::default()
    };
    set_policy(leader, request).await
}

/// Runs the administrator's process.
pub(crate) async fn run(credentials: Credentials, seed: u64, shared: Arc<WorkloadState>) {
    let metas = credentials.meta_addresses();
    let leader = leader_client(&metas, &credentials);
    let mount = loop {
        match Mount::connect(&credentials, "lifecycle administrator").await {
            Ok(mount) => break mount,
            Err(_) => sleep(RETRY_DELAY).await,
        }
    };
    let writer = ScratchWriter {
        mount: &mount,
        shared: &shared,
        rng: Rng::new(seed, 71),
        latest_closed: None,
        open_files: Vec::new(),
    };
    tokio::join!(
        change_classes(&leader, &shared, Rng::new(seed, 70)),
        writer.work(),
        CloneWriter::new(&mount, &leader, &shared, Rng::new(seed, 72)).work()
    );
    if let Err(error) = mount.unmount().await {
        shared.record_failure("unmount scratch", &error);
    }
    stay_fresh(metas, credentials).await;
}

async fn change_classes(leader: &LeaderClient, shared: &WorkloadState, mut rng: Rng) {
    loop {
        sleep(Duration::from_millis(rng.range(2000, 7000))).await;
        if shared.stopped() {
            return;
        }
        // The leader refuses a policy while its class has too few nodes in service.
        if let Err(error) = change_classes_once(leader, &mut rng).await {
            trace(&format!("the storage classes are refused: {error}"));
        }
    }
}

async fn change_classes_once(leader: &LeaderClient, rng: &mut Rng) -> anyhow::Result<()> {
    let request = v1::ListSubvolumesRequest::default();
    let listed = call(leader, request, |mut service, request| async move {
        service.list_subvolumes(request).await
    })
    .await?;
    let mut subvolumes = vec![0];
    subvolumes.extend(listed.subvolumes.iter().map(|subvolume| subvolume.id));
    let choices = [None, Some(StorageClass::SSD), Some(StorageClass::HDD)];
    let classes = ClassPolicy {
        class: *rng.pick(&choices),
        cold_class: *rng.pick(&choices),
        // The default is longer than a run.
        cold_after_s: Some(rng.below(8) as u32),
    };
    set_classes(leader, *rng.pick(&subvolumes), classes).await
}

/// Sets the storage classes of a subvolume, or of the cluster for 0.
async fn set_classes(
    leader: &LeaderClient,
    subvolume: u32,
    classes: ClassPolicy,
) -> anyhow::Result<()> {
    trace(&format!("{classes:?} is requested for {subvolume}"));
    let request = v1::SetPolicyRequest {
        subvolume,
        classes: Some(classes.into()),
        ..Default::default()
    };
    set_policy(leader, request).await
}

async fn set_policy(leader: &LeaderClient, request: v1::SetPolicyRequest) -> anyhow::Result<()> {
    call(leader, request, |mut service, request| async move {
        service.set_policy(request).await
    })
    .await?;
    Ok(())
}

/// Writes the files that expire. Any of its calls may fail, because a file or directory has just
/// expired.
struct ScratchWriter<'a> {
    mount: &'a Mount,
    shared: &'a WorkloadState,
    rng: Rng,
    latest_closed: Option<InodeId>,
    /// The files that have been open since their creation, with their handles.
    open_files: Vec<(InodeId, u64)>,
}

impl ScratchWriter<'_> {
    async fn work(mut self) {
        while !self.shared.stopped() {
            sleep(Duration::from_millis(self.rng.range(200, 1500))).await;
            let outcome = match self.latest_closed {
                Some(ino) if self.rng.once_in(2) => self.rewrite(ino).await,
                Some(_) | None => self.create().await,
            };
            self.record(outcome);
        }
        sleep(FINAL_OPEN_TIME).await;
        while let Some((ino, handle)) = self.open_files.pop() {
            let outcome = self.close(ino, handle).await;
            self.record(outcome);
        }
    }

    fn record(&self, outcome: Result<(), Error>) {
        if let Err(error) = outcome {
            self.shared.record_failure("write scratch", &error);
        }
    }

    /// Creates a file, and may leave it open.
    async fn create(&mut self) -> Result<(), Error> {
        let dir = self.choose_directory().await?;
        let session = snapshot_stream::session_id(&self.mount.client).await?;
        let id = self.shared.next_value();
        let (ino, handle) = self.mount.create(dir, id.to_string().as_bytes()).await?;
        trace(&format!("scratch file {ino} is created"));
        self.shared.lock().expiry.record_creation(ino, session);
        let written = self.write(handle).await;
        if written.is_ok() && self.open_files.len() < OPEN_FILES_MAX && self.rng.once_in(3) {
            self.open_files.push((ino, handle));
            return Ok(());
        }
        self.latest_closed = Some(ino);
        written.and(self.close(ino, handle).await)
    }

    /// Returns the root of the subvolume, or one of a few directories that expiry keeps removing.
    /// These are on the second level, because expiry keeps the directories directly below the root.
    async fn choose_directory(&mut self) -> Result<InodeId, Error> {
        let root = self.shared.lock().top_dirs[SCRATCH_DIR_NAME];
        if self.rng.once_in(2) {
            return Ok(root);
        }
        // The first level below the policy never expires.
        let mut dir = root;
        for name in ["user".to_owned(), format!("dir{}", self.rng.below(3))] {
            dir = match self.mount.fs.lookup(dir, name.as_bytes(), CALLER).await {
                Ok(found) => found.attr.ino,
                Err(_) => make_dir(self.mount, dir, name).await?,
            };
        }
        Ok(dir)
    }

    /// The leader may not learn in time that the file is open again, so only the change protects
    /// it.
    async fn rewrite(&mut self, ino: InodeId) -> Result<(), Error> {
        self.latest_closed = None;
        let handle = self.mount.open(ino, libc::O_WRONLY).await?;
        let written = self.write(handle).await;
        written.and(self.mount.close(handle).await)?;
        self.latest_closed = Some(ino);
        Ok(())
    }

    async fn write(&mut self, handle: u64) -> Result<(), Error> {
        // The last length makes a chunk that is large enough for the cold class.
        let length = *self.rng.pick(&[1000, 1000, 270_000]);
        let bytes = pattern(self.shared.next_value(), length);
        self.mount.write_at(handle, 0, &bytes).await?;
        self.mount.fs.fsync(handle).await
    }

    async fn close(&self, ino: InodeId, handle: u64) -> Result<(), Error> {
        self.shared.lock().expiry.record_close(ino);
        self.mount.close(handle).await
    }
}
