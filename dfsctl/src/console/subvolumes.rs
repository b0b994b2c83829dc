//! The list of subvolumes with their quotas, and the summary of one subvolume.

use std::{sync::Arc, time::Duration};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_common::units::HumanDuration;
use dfs_proto::v1::SubvolumeInfo;

use super::{
    Console,
    files::file_url,
    page::{Page, PageResult},
    pager::Pager,
    snapshots::snapshots_url,
    url::PageUrl,
    view::{Meter, Tone, count},
};
use crate::{
    cmd::subvolume::state_name,
    format::{bytes, escape, percent, pluralize},
};

/// Subvolumes per page.
const PAGE_SUBVOLUMES: usize = 50;

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/subvolumes", get(list))
}

/// The usage of bytes or inodes, compared with its limit.
struct QuotaUsage {
    used: String,
    limit: String,
    /// `None` without a limit.
    meter: Option<Meter>,
}

impl QuotaUsage {
    fn new(used: u64, limit: Option<u64>, format: fn(u64) -> String) -> Self {
        let (limit, meter) = match limit {
            None => ("no quota".to_owned(), None),
            Some(0) => (
                format!("the quota is {}", format(0)),
                Some(Meter::usage(1, 1)),
            ),
            Some(limit) => (
                format!("{} % of {}", percent(used, limit), format(limit)),
                Some(Meter::usage(used, limit)),
            ),
        };
        Self {
            used: format(used),
            limit,
            meter,
        }
    }
}

/// The usage, quota, snapshots and policy of a subvolume. Renders as a row of tiles.
#[derive(Template)]
#[template(path = "subvolume_summary.html")]
pub(super) struct SubvolumeSummary {
    path: String,
    files_url: PageUrl,
    snapshots_url: PageUrl,
    /// The state, unless the conversion to a subvolume is complete.
    conversion: Option<(Tone, &'static str)>,
    /// Why the conversion is blocked; otherwise empty.
    blocked: String,
    space: QuotaUsage,
    inodes: QuotaUsage,
    snapshots: String,
    schedule: String,
    replicas: String,
    policy: String,
}

impl SubvolumeSummary {
    pub(super) fn new(info: &SubvolumeInfo) -> Self {
        let usage = info.usage.unwrap_or_default();
        let quota = info.quota.unwrap_or_default();
        let tone = if info.conversion_blocked.is_empty() {
            Tone::Info
        } else {
            Tone::Err
        };
        Self {
            path: escape(&info.path),
            files_url: file_url(&info.path),
            snapshots_url: snapshots_url(&info.path),
            conversion: info.converting.then(|| (tone, state_name(info))),
            blocked: escape(info.conversion_blocked.as_bytes()),
            space: QuotaUsage::new(usage.bytes, quota.bytes, bytes),
            inodes: QuotaUsage::new(usage.inodes, quota.inodes, count),
            snapshots: count(info.snapshots),
            schedule: describe_schedule(info),
            replicas: pluralize(info.effective_replicas.into(), "replica"),
            policy: describe_policy(info),
        }
    }
}

fn describe_schedule(info: &SubvolumeInfo) -> String {
    let schedule = info.schedule.unwrap_or_default();
    let periods = [
        (schedule.hourly, "hourly"),
        (schedule.daily, "daily"),
        (schedule.weekly, "weekly"),
    ];
    let kept: Vec<_> = periods
        .iter()
        .filter(|(kept, _)| *kept > 0)
        .map(|(kept, period)| format!("{kept} {period}"))
        .collect();
    if kept.is_empty() {
        "no schedule".to_owned()
    } else {
        format!("keeps {}", kept.join(", "))
    }
}

/// Describes the settings in effect, except for the replication factor.
fn describe_policy(info: &SubvolumeInfo) -> String {
    let trash = match info.effective_trash_retention_ns.unsigned_abs() {
        0 => "no trash".to_owned(),
        ns => format!("trash kept for {}", HumanDuration(Duration::from_nanos(ns))),
    };
    if info.policy.unwrap_or_default().write_once {
        format!("write-once, {trash}")
    } else {
        trash
    }
}

#[derive(Template)]
#[template(path = "subvolumes.html")]
struct SubvolumesPage {
    filter: String,
    subvolumes: Vec<SubvolumeSummary>,
    pager: Pager,
}

/// Lists the subvolumes whose path contains the parameter `q`.
async fn list(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let filter = url.text("q");
    let mut subvolumes = console.connection()?.admin().list_subvolumes().await?;
    subvolumes.retain(|info| escape(&info.path).contains(&filter));
    subvolumes.sort_by(|a, b| a.path.cmp(&b.path));
    let (shown, pager) = Pager::slice(&subvolumes, PAGE_SUBVOLUMES, &url)?;
    let content = SubvolumesPage {
        filter,
        subvolumes: shown.iter().map(SubvolumeSummary::new).collect(),
        pager,
    };
    Ok(Page::new("Subvolumes", &content)?.live())
}
