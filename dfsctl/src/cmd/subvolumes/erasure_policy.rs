//! The erasure coding policy of the cluster or of a subvolume: its current state, the request that
//! changes it, and the preview of that change. `policy`, `erasure` and `wait` share this module.

use dfs_admin_views::{
    connection::Connection,
    erasure::{ErasureSettings, describe_totals, policy_of},
    error::CliError,
    format::{bytes, escape, pluralize},
    status::ClusterStatus,
};
use dfs_client::ListQuery;
use dfs_proto::v1;
use dfs_types::{
    erasure::{ErasureMode, ErasurePolicy},
    units::HumanDuration,
};
use serde::Serialize;

use crate::{output::Output, table::detail_lines};

/// Number of files per request when a directory is measured.
const LISTING_PAGE: u32 = 1000;

/// Converts the age at which data is encoded, moved or expired to whole seconds, rounding up.
pub(crate) fn seconds(time: HumanDuration) -> Result<u32, CliError> {
    u32::try_from(time.0.as_millis().div_ceil(1000))
        .map_err(|_| CliError::usage(format!("cannot use the age {time}: too long")))
}

/// The settings of the cluster, and the progress of the conversion.
#[derive(Serialize)]
pub(crate) struct ErasureStatus {
    #[serde(skip)]
    pub(crate) settings: ErasureSettings,
    /// The current time on the cluster's clock, in nanoseconds since the Unix epoch.
    #[serde(skip)]
    pub(crate) now_ns: i64,
    erasure: String,
    erasure_after_s: u64,
    /// What remains to be done.
    pub(crate) pending: Option<String>,
    bytes_per_s: u64,
    #[serde(flatten)]
    totals: v1::ErasureTotals,
}

impl ErasureStatus {
    /// Fetches the status. Only chunks that were written before `written_before_ns`, a time on the
    /// cluster's clock, count as pending. 0 stands for the current time.
    pub(crate) async fn fetch(dfs: &Connection, written_before_ns: i64) -> Result<Self, CliError> {
        let request = v1::ErasureStatusRequest { written_before_ns };
        let wire = dfs.admin().send(request).await?;
        let settings = ErasureSettings::from(wire.policy);
        Ok(Self {
            settings,
            now_ns: wire.now_ns,
            erasure: settings.mode.to_string(),
            erasure_after_s: settings.after.as_secs(),
            pending: (!wire.pending.is_empty()).then(|| escape(&wire.pending)),
            bytes_per_s: wire.bytes_per_s as u64,
            totals: wire.totals.unwrap_or_default(),
        })
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let space = describe_totals(self.totals);
        let conversion = match (&self.pending, self.bytes_per_s) {
            (None, _) => "complete".to_owned(),
            (Some(pending), 0) => pending.clone(),
            (Some(pending), rate) => format!("{pending}; {}/s", bytes(rate)),
        };
        detail_lines(&[
            ("default", self.settings.describe()),
            ("space", space.unwrap_or("nothing is encoded".to_owned())),
            ("conversion", conversion),
        ])
    }
}

/// New settings for a subvolume, or for the cluster if `subvolume` is 0.
#[derive(Clone, Copy)]
pub(crate) struct ErasureRequest {
    pub(crate) subvolume: u32,
    pub(crate) policy: ErasurePolicy,
}

impl ErasureRequest {
    /// Returns the request that changes the `given` settings of the cluster, and keeps the other
    /// settings as they are in `current`.
    pub(crate) fn for_cluster(
        current: ErasureSettings,
        given: ErasurePolicy,
    ) -> Result<Self, CliError> {
        let after = current.overridden_by(given);
        let policy = ErasurePolicy {
            mode: Some(after.mode),
            after_s: Some(seconds(HumanDuration(after.after))?),
        };
        Ok(Self {
            subvolume: 0,
            policy,
        })
    }

    /// Like [`Self::preview`], for the cluster, whose replication factor becomes `replicas`. Also
    /// returns the name of the subvolume, or "the cluster", whose data loses the most redundancy.
    pub(crate) async fn preview_cluster(
        self,
        dfs: &Connection,
        before: (ErasureSettings, u32),
        replicas: u32,
    ) -> Result<(ErasurePreview, String), CliError> {
        let after = before.0.overridden_by(self.policy);
        let mut preview = self.preview(dfs, before, (after, replicas)).await?;
        let mut subject = "the cluster".to_owned();
        // A subvolume with its own number of replicas may lose more than the cluster.
        for subvolume in dfs.admin().list_subvolumes().await? {
            let combined = subvolume.combined_policy.unwrap_or_default();
            let own = policy_of(combined.erasure);
            let now = before
                .0
                .overridden_by(own)
                .tolerated_failures(subvolume.effective_replicas);
            let then = after
                .overridden_by(own)
                .tolerated_failures(combined.replicas.unwrap_or(replicas));
            if now.saturating_sub(then) > preview.lost_tolerance() {
                (preview.tolerated_failures, preview.tolerated_failures_after) = (now, then);
                subject = escape(&subvolume.path);
            }
        }
        Ok((preview, subject))
    }

    /// Has the leader check the change. `before` and `after` are the settings and the replication
    /// factor in effect.
    pub(crate) async fn preview(
        self,
        dfs: &Connection,
        before: (ErasureSettings, u32),
        after: (ErasureSettings, u32),
    ) -> Result<ErasurePreview, CliError> {
        let request = v1::SetErasureRequest {
            dry_run: true,
            ..self.to_wire()
        };
        let space = dfs.admin().send(request).await?;
        Ok(ErasurePreview {
            settings: after.0,
            replicas: after.1,
            chunk_bytes_min: space.chunk_bytes_min,
            erasure: after.0.mode.to_string(),
            erasure_after_s: after.0.after.as_secs(),
            tolerated_failures: before.0.tolerated_failures(before.1),
            tolerated_failures_after: after.0.tolerated_failures(after.1),
            data_bytes: 0,
            stored_bytes: 0,
            stored_bytes_after: 0,
        }
        .with_space(space.data_bytes, space.stored_bytes))
    }

    pub(crate) async fn apply(self, dfs: &Connection) -> Result<(), CliError> {
        dfs.admin().send(self.to_wire()).await?;
        Ok(())
    }

    fn to_wire(self) -> v1::SetErasureRequest {
        v1::SetErasureRequest {
            subvolume: self.subvolume,
            policy: Some(self.policy.into()),
            dry_run: false,
        }
    }
}

/// The effect of a change on the chunks that are large enough to be encoded.
#[derive(Serialize)]
pub(crate) struct ErasurePreview {
    #[serde(skip)]
    settings: ErasureSettings,
    #[serde(skip)]
    replicas: u32,
    #[serde(skip)]
    chunk_bytes_min: u32,
    erasure: String,
    erasure_after_s: u64,
    tolerated_failures: u32,
    tolerated_failures_after: u32,
    data_bytes: u64,
    stored_bytes: u64,
    stored_bytes_after: u64,
}

impl ErasurePreview {
    fn with_space(self, data_bytes: u64, stored_bytes: u64) -> Self {
        Self {
            data_bytes,
            stored_bytes,
            stored_bytes_after: stored_size(data_bytes, self.settings.mode, self.replicas),
            ..self
        }
    }

    /// Computes the space figures of the preview from the sizes of the files below `directory`.
    /// This is for a directory that is not a subvolume. `mode` and `replicas` say how its data is
    /// stored now.
    pub(crate) async fn measure(
        self,
        dfs: &Connection,
        directory: &[u8],
        (mode, replicas): (ErasureMode, u32),
    ) -> Result<Self, CliError> {
        let chunk_size = u64::from(ClusterStatus::fetch(dfs).await?.settings.chunk_size);
        let prefix = match directory {
            [] => Vec::new(),
            path => [path, b"/"].concat(),
        };
        let mut data_bytes = 0;
        let mut after = Vec::new();
        loop {
            let page = dfs
                .client()
                .list_files(ListQuery {
                    prefix: &prefix,
                    after: &after,
                    limit: LISTING_PAGE,
                    ..ListQuery::default()
                })
                .await?;
            for file in &page.files {
                let size = file.attr.allocated_bytes;
                let tail = size % chunk_size.max(1);
                let is_tail_small = tail < u64::from(self.chunk_bytes_min);
                data_bytes += if is_tail_small { size - tail } else { size };
            }
            match page.files.into_iter().next_back() {
                Some(last) if !page.end => after = last.path,
                _ => {
                    return Ok(self.with_space(data_bytes, stored_size(data_bytes, mode, replicas)));
                }
            }
        }
    }

    fn lost_tolerance(&self) -> u32 {
        self.tolerated_failures
            .saturating_sub(self.tolerated_failures_after)
    }

    /// Asks for confirmation if the data of `subject` will tolerate fewer failures.
    pub(crate) async fn confirm(&self, out: Output, subject: &str) -> Result<(), CliError> {
        if self.lost_tolerance() == 0 {
            return Ok(());
        }
        let consequence = format!(
            "cold data in {subject} would survive the failure of {} instead of {}",
            pluralize(self.tolerated_failures_after.into(), "storage node"),
            self.tolerated_failures
        );
        out.ask(&format!("{consequence}; continue?"), &consequence)
            .await
    }

    pub(crate) fn note_conversion(&self, out: Output) {
        if self.stored_bytes != self.stored_bytes_after {
            out.note("run `dfsctl wait encoded` to wait for the conversion");
        }
    }

    pub(crate) fn details(&self) -> Vec<(&'static str, String)> {
        let effect = match self.stored_bytes.checked_sub(self.stored_bytes_after) {
            Some(saved) => format!("saves {}", bytes(saved)),
            None => format!(
                "takes {} more",
                bytes(self.stored_bytes_after - self.stored_bytes)
            ),
        };
        let space = format!(
            "{} in large chunks takes {} now and {} afterwards, which {effect}",
            bytes(self.data_bytes),
            bytes(self.stored_bytes),
            bytes(self.stored_bytes_after)
        );
        let tolerance = format!(
            "the failure of {} (now {})",
            pluralize(self.tolerated_failures_after.into(), "storage node"),
            self.tolerated_failures
        );
        vec![
            ("erasure", self.settings.describe()),
            ("space", space),
            ("survives", tolerance),
        ]
    }
}

/// Returns the raw space that `data_bytes` of large chunks take.
pub(crate) fn stored_size(data_bytes: u64, mode: ErasureMode, replicas: u32) -> u64 {
    match mode {
        ErasureMode::Off => data_bytes.saturating_mul(replicas.into()),
        ErasureMode::On(scheme) => scheme.stored_bytes(data_bytes),
    }
}
