//! The snapshots of a directory, and the actions that create and restore one.

use std::sync::Arc;

use askama::Template;
use axum::{Extension, Router, extract::State, routing::get};
use dfs_admin_views::{
    connection::Connection,
    error::CliError,
    exit::ExitStatus,
    format::{self, describe_usage, escape, shell_quote},
    path::join_path,
    snapshot::{self, SnapshotSizes, SnapshotView, parse_name},
    snapshot_restore::RestorePlan,
    subvolume::{self, ConversionState},
};
use dfs_types::{ErrorCode, InodeId, subvolume::SNAPSHOT_DIRECTORY};

use super::{files::Breadcrumbs, restore_preview, subvolumes::SubvolumeSummary};
use crate::{
    action::{ActionOutcome, ActionResult, Preview},
    console::{Console, login::LoginRole, restore_jobs::RestoreJob},
    html::{
        links::{self, display_path, path_parameter, shell_path, snapshots_url},
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::{self, Message},
    },
};

/// Snapshots per page.
const PAGE_SNAPSHOTS: usize = 50;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/snapshots", get(list))
        .route("/snapshots/create", get(preview_create).post(create))
        .route("/snapshots/restore", get(preview_restore).post(restore))
        .route("/snapshots/job", get(show_job))
}

/// The page of the root directory of the snapshot `name` of the subvolume at `root`.
fn browse_url(root: &[u8], name: &[u8]) -> PageUrl {
    links::file_url(&join_path(&join_path(root, SNAPSHOT_DIRECTORY), name))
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
struct SnapshotsPage<'a> {
    breadcrumbs: Breadcrumbs,
    path: &'a [u8],
    /// `None` for an ordinary directory.
    subvolume: Option<SubvolumeSummary<'a>>,
    jobs: Vec<RestoreJob>,
    snapshots: &'a [SnapshotView],
    /// The same page with exclusive sizes.
    measure: PageUrl,
    pager: Pager,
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
        let sizes = if is_measuring {
            SnapshotSizes::Exclusive
        } else {
            SnapshotSizes::Total
        };
        snapshots = snapshot::list(dfs, info, sizes).await?;
        snapshots.reverse();
        jobs = console.restores().of_subvolume(info.id);
    }
    let (shown, pager) = Pager::slice(&snapshots, PAGE_SNAPSHOTS, &url)?;
    let content = SnapshotsPage {
        breadcrumbs: Breadcrumbs::new(&path),
        path: &path,
        subvolume: info.as_ref().map(SubvolumeSummary::new),
        jobs,
        snapshots: shown,
        measure: url.with("measure", "1"),
        pager,
    };
    let page = Page::new(format!("Snapshots of {}", display_path(&path)), &content)?;
    Ok(if is_measuring { page } else { page.live() })
}

async fn preview_create(
    State(console): State<Arc<Console>>,
    Extension(role): Extension<LoginRole>,
    url: PageUrl,
) -> PageResult {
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
        None => preview_conversion(dfs, root, &mut preview).await?,
        Some(info) if info.state != ConversionState::Ready => preview.warning(
            "The directory is still being converted to a subvolume. The snapshot is taken afterwards.",
        ),
        Some(info) => preview.fact("Contents", describe_usage(info.usage)),
    }
    if let (Some(info), Some(name)) = (&info, &name) {
        match snapshot::find(dfs, info, name, SnapshotSizes::Total).await {
            Ok(_) => preview.blocker("A snapshot with this name exists. Choose another name."),
            Err(error) if error.exit == ExitStatus::NotFound => {}
            Err(error) => return Err(error.into()),
        }
    }
    if let Some(command) = command_line("create", &path, name.as_deref()) {
        preview.command(command);
    }
    preview.page(
        &console,
        role,
        "Create snapshot",
        &url,
        &snapshots_url(&path),
    )
}

/// Adds the consequences of making the ordinary directory `root` a subvolume.
async fn preview_conversion(
    dfs: &Connection,
    root: InodeId,
    preview: &mut Preview,
) -> Result<(), CliError> {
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
    let dfs = console.connection()?;
    let subvolume = subvolume::find_or_create(dfs, &path, |_| {}).await?;
    let snapshot = snapshot::create(dfs, &subvolume, name.as_deref()).await?;
    let notice = format!("Created snapshot {}", escape(&snapshot.name));
    Ok(ActionOutcome::new(snapshots_url(&path), notice))
}

/// Validates the restore that `url` describes.
async fn plan_restore(dfs: &Connection, url: &PageUrl) -> Result<RestorePlan, CliError> {
    let path = path_parameter(url)?;
    let name = name_parameter(url)?
        .ok_or_else(|| CliError::usage("cannot restore: the request names no snapshot"))?;
    RestorePlan::new(dfs, &path, &name).await
}

async fn preview_restore(
    State(console): State<Arc<Console>>,
    Extension(role): Extension<LoginRole>,
    url: PageUrl,
) -> PageResult {
    let dfs = console.connection()?;
    let plan = plan_restore(dfs, &url).await?;
    let mut preview = restore_preview::preview(dfs, &plan).await?;
    if let Err(error) = console.restores().check_can_start(plan.subvolume().id) {
        preview.blocker(error.message);
    }
    if let Some(command) = command_line("restore", plan.path(), Some(&plan.snapshot().name)) {
        preview.command(command);
    }
    let cancel = snapshots_url(plan.subvolume().path.as_bytes());
    preview.page(&console, role, "Restore", &url, &cancel)
}

async fn restore(State(console): State<Arc<Console>>, url: PageUrl) -> ActionResult {
    let dfs = console.connection()?;
    let plan = plan_restore(dfs, &url).await?;
    let job = console.restores().start(dfs.clone(), plan)?;
    Ok(ActionOutcome::new(job, "Started the restore"))
}

#[derive(Template)]
#[template(path = "restore_job.html")]
struct RestoreJobPage {
    job: RestoreJob,
}

async fn show_job(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let job = url.parse("id")?.and_then(|id| console.restores().get(id));
    let job = job.ok_or_else(|| {
        CliError::not_found("cannot find this restore: the console keeps only its latest restores")
            .hint("if the console was stopped during the restore, start the restore again")
    })?;
    Ok(Page::new("Snapshot restore", &RestoreJobPage { job })?.live())
}
