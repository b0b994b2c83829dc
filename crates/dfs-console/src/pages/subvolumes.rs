//! The list of subvolumes with their quotas, and the summary of one subvolume.

use std::{sync::Arc, time::Duration};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_admin_views::{
    class::describe_policy,
    format::{self, format_seconds, percent, pluralize},
    subvolume::{self, ConversionState, SubvolumeView},
};
use dfs_types::{subvolume::Expiry, units::HumanDuration};

use crate::{
    console::Console,
    html::{
        links,
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::{self, Meter, Tone},
    },
};

/// Subvolumes per page.
const PAGE_SUBVOLUMES: usize = 50;

pub(crate) fn routes() -> Router<Arc<Console>> {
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
pub(crate) struct SubvolumeSummary<'a> {
    info: &'a SubvolumeView,
    space: QuotaUsage,
    inodes: QuotaUsage,
}

impl<'a> SubvolumeSummary<'a> {
    pub(crate) fn new(info: &'a SubvolumeView) -> Self {
        Self {
            info,
            space: QuotaUsage::new(info.usage.bytes, info.quota.bytes, format::bytes),
            inodes: QuotaUsage::new(info.usage.inodes, info.quota.inodes, widgets::count),
        }
    }

    /// `None` if the conversion to a subvolume is complete.
    fn conversion_tone(&self) -> Option<Tone> {
        match self.info.state {
            ConversionState::Ready => None,
            ConversionState::Converting => Some(Tone::Info),
            ConversionState::Blocked => Some(Tone::Err),
        }
    }

    fn replicas(&self) -> String {
        pluralize(self.info.effective_replicas.into(), "replica")
    }

    fn schedule(&self) -> String {
        let schedule = self.info.schedule;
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
    fn policy(&self) -> String {
        let trash = match self.info.effective_trash_retention {
            Duration::ZERO => "no trash".to_owned(),
            retention => format!("trash kept for {}", HumanDuration(retention)),
        };
        let erasure = self.info.effective_erasure;
        let encoded = erasure.mode.scheme().map(|_| erasure.describe());
        let write_once = self
            .info
            .effective_write_once
            .then(|| "write-once".to_owned());
        let classes = describe_policy(self.info.effective_classes);
        let expiry_s = self.info.effective_expiry.and_then(Expiry::after_s);
        let settings: Vec<String> = encoded
            .into_iter()
            .chain(classes.map(|classes| format!("on {classes}")))
            .chain(write_once)
            .chain(expiry_s.map(|age| format!("files expire after {}", format_seconds(age))))
            .chain([trash])
            .collect();
        settings.join(", ")
    }
}

#[derive(Template)]
#[template(path = "subvolumes.html")]
struct SubvolumesPage<'a> {
    filter: String,
    subvolumes: Vec<SubvolumeSummary<'a>>,
    pager: Pager,
}

/// Lists the subvolumes whose path contains the parameter `q`.
async fn list(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let filter = url.text("q");
    let mut subvolumes = subvolume::list(console.connection()?).await?;
    subvolumes.retain(|info| info.path.to_string().contains(&filter));
    let (shown, pager) = Pager::slice(&subvolumes, PAGE_SUBVOLUMES, &url)?;
    let content = SubvolumesPage {
        filter,
        subvolumes: shown.iter().map(SubvolumeSummary::new).collect(),
        pager,
    };
    Ok(Page::new("Subvolumes", &content)?.live())
}
