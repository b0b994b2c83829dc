//! The snapshots of a directory, and the actions that create and restore one.

mod restore_jobs;
mod restore_preview;

use std::sync::Arc;

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_common::{ErrorCode, InodeId, subvolume::SNAPSHOT_DIRECTORY};
use dfs_proto::v1::{ListSnapshotsRequest, SnapshotInfo};

use self::restore_jobs::RestoreJob;
pub(super) use self::restore_jobs::RestoreJobs;
use super::{
    Console,
    action::{ActionOutcome, ActionResult, Preview},
    files::{Breadcrumbs, display_path, file_url, path_parameter, shell_path},
    page::{Page, PageResult},
    pager::Pager,
    subvolumes::SubvolumeSummary,
    url::PageUrl,
    view::{Message, count},
};
use crate::{
    cmd::{
        dev::shell_quote,
        quota::describe_usage,
        snapshot::{RestorePlan, create_snapshot, list_request, parse_name, period_name},
        subvolume,
    },
    connection::Connection,
    error::CliError,
    format::{bytes, escape, format_utc},
    output::Output,
    path::{components, from_root, join_path},
};

/// Snapshots per page.
const PAGE_SNAPSHOTS: usize = 50;

pub(super) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/snapshots", get(list))
        .route("/snapshots/create", get(preview_create).post(create))
        .route("/snapshots/restore", get(preview_restore).post(restore))
        .route("/snapshots/job", get(show_job))
}

/// The page that lists the snapshots of the directory `path`.
pub(super) fn snapshots_url(path: &[u8]) -> PageUrl {
    PageUrl::new("/snapshots").with("path", from_root(path))
}

/// The action that restores `path`, in the live tree, from the snapshot `name`.
pub(super) fn restore_url(path: &[u8], name: &[u8]) -> PageUrl {
    PageUrl::new("/snapshots/restore")
        .with("path", from_root(path))
        .with("name", name)
}

/// The page of the root directory of the snapshot `name` of the subvolume at `root`.
fn browse_url(root: &[u8], name: &[u8]) -> PageUrl {
    let root = components(root).join(&b'/');
    file_url(&join_path(&join_path(&root, SNAPSHOT_DIRECTORY), name))
}

/// The parameter `name`, as the name of a snapshot.
fn name_parameter(url: &PageUrl) -> Result<Option<String>, CliError> {
    let Some(name) = url.bytes("name") else {
        return Ok(None);
    };
    let text = str::from_utf8(name).map_err(|_| "expected UTF-8");
    text.and_then(parse_name).map(Some).map_err(|cause| {
        let name = escape(name);
        CliError::usage(format!("cannot use \"{name}\" as a snapshot name: {cause}"))
    })
}

/// The command line `dfsctl snapshot VERB PATH [NAME]`, if it can be copied from a page.
fn command_line(verb: &str, path: &[u8], name: Option<&str>) -> Option<String> {
    let mut command = format!("dfsctl snapshot {verb} {}", shell_path(path)?);
    if let Some(name) = name {
        if escape(name.as_bytes()) != name || name.starts_with('-') {
            return None;
        }
        command += &format!(" {}", shell_quote(name.as_ref()).display());
    }
    Some(command)
}

#[derive(Template)]
#[template(path = "snapshots.html")]
struct SnapshotsPage {
    breadcrumbs: Breadcrumbs,
    path: String,
    files_url: PageUrl,
    /// `None` for an ordinary directory.
    subvolume: Option<SubvolumeSummary>,
    jobs: Vec<RestoreJob>,
    snapshots: Vec<SnapshotRow>,
    /// The same page with exclusive sizes.
    measure: PageUrl,
    pager: Pager,
}

struct SnapshotRow {
    id: u32,
    name: String,
    period: Option<&'static str>,
    created: String,
    size: String,
    inodes: String,
    exclusive: Option<String>,
    browse: PageUrl,
    restore: PageUrl,
}

impl SnapshotRow {
    fn new(root: &[u8], snapshot: &SnapshotInfo) -> Self {
        let name = snapshot.name.as_bytes();
        let usage = snapshot.usage.unwrap_or_default();
        Self {
            id: snapshot.id,
            name: escape(name),
            period: period_name(snapshot),
            created: format_utc(snapshot.created_ns),
            size: bytes(usage.bytes),
            inodes: count(usage.inodes),
            exclusive: snapshot.exclusive_bytes.map(bytes),
            browse: browse_url(root, name),
            restore: restore_url(root, name),
        }
    }
}

/// Lists the snapshots of a directory, newest first. Exclusive sizes are computed only on request,
/// because the leader must scan all changes between the snapshots.
async fn list(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let dfs = console.connection()?;
    let path = path_parameter(&url)?;
    let is_measuring = url.bytes("measure").is_some();
    let (_, info) = subvolume::look_up(dfs, &path).await?;
    let mut snapshots = Vec::new();
    let mut jobs = Vec::new();
    if let Some(info) = &info {
        let request = ListSnapshotsRequest {
            with_exclusive_bytes: is_measuring,
            ..list_request(info)
        };
        snapshots = dfs.admin().list_snapshots(request).await?;
        snapshots.reverse();
        jobs = console.restores.of_subvolume(info.id);
    }
    let (shown, pager) = Pager::slice(&snapshots, PAGE_SNAPSHOTS, &url)?;
    let content = SnapshotsPage {
        breadcrumbs: Breadcrumbs::new(&path),
        path: display_path(&path),
        files_url: file_url(&path),
        subvolume: info.as_ref().map(SubvolumeSummary::new),
        jobs,
        snapshots: shown
            .iter()
            .map(|row| SnapshotRow::new(&path, row))
            .collect(),
        measure: url.with("measure", "1"),
        pager,
    };
    let page = Page::new(format!("Snapshots of {}", content.path), &content)?;
    Ok(if is_measuring { page } else { page.live() })
}

async fn preview_create(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let dfs = console.connection()?;
    let path = path_parameter(&url)?;
    let name = name_parameter(&url)?;
    let (root, info) = subvolume::look_up(dfs, &path).await?;
    let mut preview = Preview::new(
        "Create a snapshot",
        "The snapshot is a read-only copy of everything that has been committed in the directory. \
         It is taken atomically and copies no data.",
    );
    preview.fact("Directory", display_path(&path));
    match &name {
        Some(name) => preview.fact("Name", escape(name.as_bytes())),
        None => preview.fact("Name", "The time of creation, in UTC"),
    }
    match &info {
        None => preview_conversion(dfs, &path, root, &mut preview).await?,
        Some(info) if info.converting => preview.warning(
            "The directory is still being converted to a subvolume. The snapshot is taken afterwards.",
        ),
        Some(info) => preview.fact("Contents", describe_usage(info.usage.unwrap_or_default())),
    }
    if let (Some(info), Some(name)) = (&info, &name) {
        let request = ListSnapshotsRequest {
            name: name.clone(),
            ..list_request(info)
        };
        if !dfs.admin().list_snapshots(request).await?.is_empty() {
            preview.blocker("A snapshot with this name exists. Choose another name.");
        }
    }
    if let Some(command) = command_line("create", &path, name.as_deref()) {
        preview.command(command);
    }
    preview.page(&console, "Create snapshot", &url, &snapshots_url(&path))
}

/// Adds the consequences of making the ordinary directory `root` at `path` a subvolume.
async fn preview_conversion(
    dfs: &Connection,
    path: &[u8],
    root: InodeId,
    preview: &mut Preview,
) -> Result<(), CliError> {
    let names = components(path);
    let subvolumes = dfs.admin().list_subvolumes().await?;
    let nested = subvolumes
        .iter()
        .find(|info| components(&info.path).starts_with(&names));
    if let Some(nested) = nested {
        preview.fact("Contains the subvolume", escape(&nested.path));
        preview.blocker(
            "Only a subvolume can have snapshots, and subvolumes cannot be nested. Choose a \
             directory that contains no subvolume.",
        );
        return Ok(());
    }
    match dfs.client().lookup(root, SNAPSHOT_DIRECTORY).await {
        Ok(_) => preview.blocker("The directory has an entry named `.snapshot`. Rename it first."),
        Err(error) if error.code() == ErrorCode::NotFound => preview.warning(
            "The directory becomes a subvolume, which takes time proportional to its number of \
             files. Renames and hard links into or out of it then fail with `EXDEV`.",
        ),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

async fn create(State(console): State<Arc<Console>>, url: PageUrl) -> ActionResult {
    let path = path_parameter(&url)?;
    let name = name_parameter(&url)?;
    let silent = Output {
        json: false,
        quiet: true,
    };
    let snapshot = create_snapshot(silent, console.connection()?, &path, name.as_deref()).await?;
    let notice = format!("Created snapshot {}", escape(snapshot.name.as_bytes()));
    Ok(ActionOutcome::new(snapshots_url(&path), notice))
}

/// Validates the restore that `url` describes. Returns the cluster path and the plan.
async fn plan_restore(dfs: &Connection, url: &PageUrl) -> Result<(Vec<u8>, RestorePlan), CliError> {
    let path = path_parameter(url)?;
    let name = name_parameter(url)?
        .ok_or_else(|| CliError::usage("cannot restore: the request names no snapshot"))?;
    let plan = RestorePlan::new(dfs, &path, &name).await?;
    Ok((path, plan))
}

async fn preview_restore(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let dfs = console.connection()?;
    let (path, plan) = plan_restore(dfs, &url).await?;
    let mut preview = restore_preview::preview(dfs, &path, &plan).await?;
    if let Err(error) = console.restores.check_can_start(plan.subvolume().id) {
        preview.blocker(error.message);
    }
    if let Some(command) = command_line("restore", &path, Some(&plan.snapshot().name)) {
        preview.command(command);
    }
    let cancel = snapshots_url(&plan.subvolume().path);
    preview.page(&console, "Restore", &url, &cancel)
}

async fn restore(State(console): State<Arc<Console>>, url: PageUrl) -> ActionResult {
    let (path, plan) = plan_restore(console.connection()?, &url).await?;
    let job = restore_jobs::start(&console, &path, plan)?;
    Ok(ActionOutcome::new(job, "Started the restore"))
}

#[derive(Template)]
#[template(path = "restore_job.html")]
struct RestoreJobPage {
    job: RestoreJob,
    /// The next step after a failure.
    hint: Option<Message>,
}

async fn show_job(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let job = url.parse("id")?.and_then(|id| console.restores.get(id));
    let job = job.ok_or_else(|| {
        CliError::not_found("cannot find this restore: the console keeps only its latest restores")
            .hint("if the console was stopped during the restore, start the restore again")
    })?;
    let hint = job.error().and_then(|error| error.hint.clone());
    let content = RestoreJobPage {
        hint: hint.map(Message::new),
        job,
    };
    Ok(Page::new("Snapshot restore", &content)?.live())
}
