//! The administrator of a mirror from the workload's directory to another subvolume of the same
//! cluster, and the worker that runs it every second.
//!
//! During the faults, the administrator syncs, gives up transfers, and replaces the settings. That
//! ends the worker's claim while the worker is still sending, so that two senders compete.
//! Afterwards the worker alone must bring the target up to date. The administrator then verifies
//! the mirror, and ends it so that its snapshots can be deleted. The promoted target must either
//! have the source's exemption from expiry, or wait for a confirmation of its own expiry.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use dfs_admin_client::AdminClient;
use dfs_client::{Client, Credentials};
use dfs_disaster_recovery::{SyncMode, mirror};
use dfs_proto::v1::{
    self,
    change_mirror_request::{Change, Empty, SetSource, SetTarget},
};
use dfs_test_model::rng::Rng;
use dfs_types::{InodeId, SubvolumeId};
use dfs_vfs::Error;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::{WorkloadState, make_dir, subvolume_admin::set_to, trace};
use crate::{
    mount::{CALLER, Mount, client_options},
    run::Defect,
};

/// Name of the target, which is in the root directory.
pub(crate) const TARGET_NAME: &str = "mirror";
/// In bytes per second, or 0 for none. With a limit, a transfer lasts long enough to meet a fault.
const RATE_LIMITS: [u64; 3] = [0, 200 << 10, 1 << 20];
/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Interval between the checks for sides of the mirror that remain.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);
/// The expiry of the target, in seconds. It outlasts the run.
const TARGET_EXPIRY_S: u32 = 24 * 3600;

/// Runs the worker's process.
pub(crate) async fn run_worker(credentials: Credentials) {
    let client = Client::connect_lazy(client_options(&credentials, "worker")).await;
    let client = client.expect("the options are valid");
    match dfs_disaster_recovery::run_worker(&client).await {}
}

/// The progress of the administrator, which survives a crash of its process.
enum MirrorProgress {
    Unverified { last_error: String },
    Verified,
    Promoted,
    ExpiryConfirmed,
}

/// The setting for expiry that the source of the mirror gets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceExpiry {
    Unset,
    Off,
}

/// The two subvolumes.
#[derive(Clone, Copy)]
struct MirrorSides {
    source: SubvolumeId,
    target_root: InodeId,
}

/// Sets up, disturbs, verifies and ends the mirror.
pub(crate) struct MirrorAdministrator {
    /// The text of credentials with the role `mirror`.
    sender_credentials: String,
    defect: Option<Defect>,
    shared: Arc<WorkloadState>,
    progress: Mutex<MirrorProgress>,
}

impl MirrorAdministrator {
    pub(crate) fn new(
        sender_credentials: &Credentials,
        defect: Option<Defect>,
        shared: Arc<WorkloadState>,
    ) -> Self {
        Self {
            sender_credentials: sender_credentials.export(),
            defect,
            shared,
            progress: Mutex::new(MirrorProgress::Unverified {
                last_error: String::new(),
            }),
        }
    }

    /// Describes why the mirror is not known to have converged, if it is not.
    pub(crate) fn unfinished_reason(&self) -> Option<String> {
        match &*self.progress.lock() {
            MirrorProgress::Unverified { last_error } => {
                Some(format!("the mirror has not converged: {last_error}"))
            }
            MirrorProgress::Verified => Some("the target is not promoted".to_owned()),
            MirrorProgress::Promoted => {
                Some("the expiry of the target is not confirmed".to_owned())
            }
            MirrorProgress::ExpiryConfirmed => None,
        }
    }

    /// Runs the administrator's process.
    pub(crate) async fn run(self: Arc<Self>, credentials: Credentials, seed: u64) {
        let connect = async || Ok(Mount::connect(&credentials, "mirror administrator").await?);
        let mount = self.repeat(connect).await;
        let admin = AdminClient::new(&mount.client);
        let source_expiry = *Rng::new(seed, 61).pick(&[SourceExpiry::Unset, SourceExpiry::Off]);
        if matches!(*self.progress.lock(), MirrorProgress::Unverified { .. }) {
            let mut rng = Rng::new(seed, 60);
            let sides = self.repeat(async || self.create_sides(&mount).await).await;
            self.repeat(async || self.configure(&admin, sides, &mut rng).await)
                .await;
            while !self.shared.stopped() {
                sleep(Duration::from_millis(rng.range(500, 4000))).await;
                if let Err(error) = self.sync(&mount, sides, &mut rng).await {
                    trace(&format!("the sync of the mirror fails: {error:#}"));
                }
            }
            // Only now, because a restore of the metadata could lose these settings.
            self.repeat(async || self.set_expiry(&mount, sides, source_expiry).await)
                .await;
            let marker = self.repeat(async || self.add_marker(&mount).await).await;
            self.repeat(async || self.check_arrival(&mount, sides, &marker).await)
                .await;
            self.repeat(async || self.verify(&mount).await).await;
            trace("the mirror is verified");
            *self.progress.lock() = MirrorProgress::Verified;
        }
        if matches!(*self.progress.lock(), MirrorProgress::Verified) {
            self.repeat(async || self.promote(&mount, source_expiry).await)
                .await;
            *self.progress.lock() = MirrorProgress::Promoted;
        }
        if matches!(*self.progress.lock(), MirrorProgress::Promoted) {
            self.repeat(async || self.confirm_expiry(&mount).await)
                .await;
            *self.progress.lock() = MirrorProgress::ExpiryConfirmed;
        }
        loop {
            self.repeat(async || end_mirror(&admin).await).await;
            sleep(CLEANUP_INTERVAL).await;
        }
    }

    /// Repeats `step` until it succeeds.
    async fn repeat<T>(&self, mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> T {
        loop {
            match Box::pin(step()).await {
                Ok(value) => return value,
                Err(error) => {
                    if let MirrorProgress::Unverified { last_error } = &mut *self.progress.lock() {
                        *last_error = format!("{error:#}");
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn create_sides(&self, mount: &Mount) -> anyhow::Result<MirrorSides> {
        let admin = AdminClient::new(&mount.client);
        let target_root = match look_up(mount, InodeId::ROOT, TARGET_NAME).await? {
            Some(root) => root,
            None => make_dir(mount, InodeId::ROOT, TARGET_NAME.into()).await?,
        };
        let target = SubvolumeId(admin.create_subvolume(target_root).await?.id);
        let settings = SetTarget {
            keep: 2,
            ..SetTarget::default()
        };
        admin
            .change_mirror(target, "", Change::SetTarget(settings))
            .await?;
        let source = admin.create_subvolume(self.shared.work_dir()).await?;
        Ok(MirrorSides {
            source: SubvolumeId(source.id),
            target_root,
        })
    }

    async fn configure(
        &self,
        admin: &AdminClient,
        sides: MirrorSides,
        rng: &mut Rng,
    ) -> anyhow::Result<()> {
        let rate_limit = *rng.pick(&RATE_LIMITS);
        trace(&format!("a mirror with limit {rate_limit} is requested"));
        let settings = SetSource {
            credentials: Some(v1::MirrorCredentials {
                text: self.sender_credentials.clone(),
            }),
            destination: TARGET_NAME.to_owned(),
            interval_s: 1,
            rate_limit,
            ..SetSource::default()
        };
        admin
            .change_mirror(sides.source, "", Change::SetSource(settings))
            .await?;
        Ok(())
    }

    async fn set_expiry(
        &self,
        mount: &Mount,
        sides: MirrorSides,
        source_expiry: SourceExpiry,
    ) -> anyhow::Result<()> {
        let admin = AdminClient::new(&mount.client);
        let request = |subvolume, after_s: u32| v1::SetPolicyRequest {
            subvolume,
            expire_after_s: Some(set_to(after_s.into())),
            ..v1::SetPolicyRequest::default()
        };
        let target = describe_target(mount).await?;
        admin
            .set_policy(request(target.id, TARGET_EXPIRY_S))
            .await?;
        if source_expiry == SourceExpiry::Off {
            admin.set_policy(request(sides.source.0, 0)).await?;
        }
        Ok(())
    }

    /// Ends the mirror, and fails until the promotion has finished. Then checks that no file can
    /// expire.
    async fn promote(&self, mount: &Mount, source_expiry: SourceExpiry) -> anyhow::Result<()> {
        end_mirror(&AdminClient::new(&mount.client)).await?;
        let info = describe_target(mount).await?;
        if info.mirror.is_some_and(|status| status.target.is_some()) {
            bail!("the promotion has not finished");
        }
        let expiry = info.policy.and_then(|policy| policy.expiry);
        let found = (expiry.map(|expiry| expiry.after_s), info.expiry_suspended);
        let expected = match source_expiry {
            SourceExpiry::Unset => (Some(TARGET_EXPIRY_S), true),
            SourceExpiry::Off => (Some(0), false),
        };
        if found != expected {
            self.shared.record_violation(format!(
                "the promoted target has the expiry and suspension {found:?}, not {expected:?}"
            ));
        }
        Ok(())
    }

    async fn confirm_expiry(&self, mount: &Mount) -> anyhow::Result<()> {
        let request = v1::SetPolicyRequest {
            subvolume: describe_target(mount).await?.id,
            resumes_expiry: true,
            ..v1::SetPolicyRequest::default()
        };
        let admin = AdminClient::new(&mount.client);
        if admin.set_policy(request).await?.expiry_suspended {
            self.shared
                .record_violation("expiry is still suspended after its confirmation".to_owned());
        }
        Ok(())
    }

    /// Adds a new name to the source, and returns it.
    async fn add_marker(&self, mount: &Mount) -> anyhow::Result<String> {
        let name = format!("mirrored-{}", self.shared.next_value());
        make_dir(mount, self.shared.work_dir(), name.clone()).await?;
        Ok(name)
    }

    /// Runs a transfer. If that succeeds, a mount must at once see what the source had before.
    async fn sync(&self, mount: &Mount, sides: MirrorSides, rng: &mut Rng) -> anyhow::Result<()> {
        let admin = AdminClient::new(&mount.client);
        if self.defect == Some(Defect::MirrorBaseMistaken) {
            self.add_marker(mount).await?;
            forge_base(&admin, sides).await?;
        }
        let marker = self.add_marker(mount).await?;
        // The mount caches the absence of the name.
        look_up(mount, sides.target_root, &marker).await?;
        if !rng.once_in(3) {
            self.configure(&admin, sides, rng).await?;
        }
        let mode = *rng.pick(&[SyncMode::Current, SyncMode::Restart]);
        trace(&format!("a sync of the mirror is requested: {mode:?}"));
        let source_root = self.shared.work_dir();
        let sent = run_command(mount, async |client| {
            mirror::sync(client, source_root, mode, |_| {}).await
        });
        let stats = sent.await?.context("the mirror is claimed")?;
        trace(&format!("the sync of the mirror has sent {stats:?}"));
        if look_up(mount, sides.target_root, &marker).await?.is_none() {
            self.shared
                .record_violation(format!("the mirror lacks {marker} after a sync"));
        }
        Ok(())
    }

    /// Fails unless the target has `marker`.
    async fn check_arrival(
        &self,
        mount: &Mount,
        sides: MirrorSides,
        marker: &str,
    ) -> anyhow::Result<()> {
        if look_up(mount, sides.target_root, marker).await?.is_some() {
            return Ok(());
        }
        let admin = AdminClient::new(&mount.client);
        let info = admin.subvolume_of(self.shared.work_dir()).await?;
        let source = info.and_then(|info| info.mirror?.source);
        bail!("the worker has not sent {marker}: {source:?}")
    }

    async fn verify(&self, mount: &Mount) -> anyhow::Result<()> {
        let report = |_: &mirror::VerifyStats, mismatch: Option<mirror::Mismatch>| {
            // A fault can put all replicas of a chunk out of reach.
            if let Some(mirror::Mismatch { path, reason }) = mismatch
                && !reason.ends_with("cannot read it")
            {
                let path = path.escape_ascii();
                self.shared
                    .record_violation(format!("the verification of the mirror: {path}: {reason}"));
            }
        };
        let source_root = self.shared.work_dir();
        let verified = run_command(mount, async |client| {
            mirror::verify(client, source_root, report).await
        });
        verified.await?.context("the mirror is claimed")?;
        Ok(())
    }
}

/// Runs `command` in a session of its own, as `dfsctl` does. A claim that the command has failed to
/// release therefore ends.
async fn run_command<T>(mount: &Mount, command: impl AsyncFnOnce(&Client) -> T) -> T {
    let client = Client::connect_lazy(mount.client.options().clone()).await;
    let client = client.expect("the mount has the same options");
    let result = Box::pin(command(&client)).await;
    client.close().await;
    result
}

async fn look_up(mount: &Mount, dir: InodeId, name: &str) -> Result<Option<InodeId>, Error> {
    match mount.fs.lookup(dir, name.as_bytes(), CALLER).await {
        Ok(found) => Ok(Some(found.attr.ino)),
        Err(error) if error.errno() == libc::ENOENT => Ok(None),
        Err(error) => Err(error),
    }
}

async fn describe_target(mount: &Mount) -> anyhow::Result<v1::SubvolumeInfo> {
    let root = look_up(mount, InodeId::ROOT, TARGET_NAME).await?;
    let root = root.context("the target does not exist")?;
    let info = AdminClient::new(&mount.client).subvolume_of(root).await?;
    info.context("the target is not a subvolume")
}

/// Removes the source, and begins the promotion of the target, which the leader must finish.
async fn end_mirror(admin: &AdminClient) -> anyhow::Result<()> {
    for info in admin.list_mirrors().await? {
        let change = match info.mirror.and_then(|status| status.target) {
            Some(target) if target.is_promoting => continue,
            Some(_) => Change::Promote(Empty {}),
            None => Change::RemoveSource(Empty {}),
        };
        admin
            .change_mirror(SubvolumeId(info.id), "", change)
            .await?;
    }
    Ok(())
}

/// Causes [`Defect::MirrorBaseMistaken`]: gives a new snapshot the token of the mirror's newest
/// one.
async fn forge_base(admin: &AdminClient, sides: MirrorSides) -> anyhow::Result<()> {
    let request = v1::ListSnapshotsRequest {
        subvolume: sides.source.0,
        ..v1::ListSnapshotsRequest::default()
    };
    let newest = admin.list_snapshots(request).await?.pop();
    let newest = newest.context("the source has no snapshot")?;
    let request = v1::CreateSnapshotRequest {
        subvolume: sides.source.0,
        name: format!("forged-{}", newest.id),
        token: newest.token,
    };
    admin.send(request).await?;
    Ok(())
}
