//! The file browser: directory listings and the attributes of files. File contents are never
//! served.
//!
//! A page costs one lookup per path component and one request for its entries or extents, whatever
//! the size of the directory or file.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, sync::Arc, time::Duration};

use askama::Template;
use axum::{Router, extract::State, routing::get};
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext as _},
    exit::ExitStatus,
    files::link_target,
    format::{bytes, describe_usage, escape, format_file_time, kind_name, mode_text},
    path::{cluster_path, components, from_root, join_path},
    subvolume::{self, SubvolumeView},
};
use dfs_proto::v1::{FileUsersRequest, Usage};
use dfs_types::{Attr, FileKind, InodeId};
use tokio::time::timeout;

use super::{replica_map::ReplicaMap, subvolumes::SubvolumeSummary};
use crate::{
    console::Console,
    html::{
        links::{
            display_path, file_url, path_parameter, restore_url, snapshots_url, trash_url,
            typed_parameter,
        },
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::count,
    },
};

/// Directory entries per page.
const PAGE_ENTRIES: u32 = 100;
/// How long the leader may traverse a tree to measure its usage. Less than the request timeout.
const MEASURE_TIME_MAX: Duration = Duration::from_secs(7);
/// Maximum number of clients that are listed for an open file.
const OPEN_CLIENTS_SHOWN: usize = 10;

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new().route("/files", get(browse))
}

/// Links to a path and to each of its ancestors.
#[derive(Template)]
#[template(path = "breadcrumbs.html")]
pub(crate) struct Breadcrumbs {
    links: Vec<(String, PageUrl)>,
}

impl Breadcrumbs {
    pub(crate) fn new(path: &[u8]) -> Self {
        let mut links = vec![("Files".to_owned(), file_url(b""))];
        let mut prefix = Vec::new();
        for name in components(path) {
            prefix = join_path(&prefix, name);
            links.push((escape(name), file_url(&prefix)));
        }
        Self { links }
    }

    fn is_root(&self) -> bool {
        self.links.len() == 1
    }
}

/// A path that has been resolved without following symbolic links.
struct ResolvedPath {
    path: Vec<u8>,
    attr: Attr,
    /// The subvolume that contains the path, in its live tree or in a snapshot.
    subvolume: Option<SubvolumeView>,
    /// Set for `.snapshot/NAME` and everything below it.
    snapshot: Option<SnapshotOrigin>,
}

/// The snapshot that contains a path.
struct SnapshotOrigin {
    name: Vec<u8>,
    /// The corresponding cluster path in the live tree.
    live_path: Vec<u8>,
}

impl ResolvedPath {
    async fn new(dfs: &Connection, path: Vec<u8>) -> Result<Self, CliError> {
        let names = components(&path);
        let mut attr = dfs.client().getattr(InodeId::ROOT).await?;
        let mut last_live = InodeId::ROOT;
        let mut live_depth = 0;
        for name in &names {
            let found = dfs.client().lookup(attr.ino, name).await;
            attr = found.context("cannot open", &path)?;
            if !attr.ino.is_snapshot() {
                last_live = attr.ino;
                live_depth += 1;
            }
        }
        let snapshot = match names.split_at(live_depth) {
            (root, [_snapshot_directory, name, below @ ..]) => Some(SnapshotOrigin {
                name: name.to_vec(),
                live_path: [root, below].concat().join(&b'/'),
            }),
            _ => None,
        };
        Ok(Self {
            subvolume: subvolume::containing(dfs, last_live).await?,
            path,
            attr,
            snapshot,
        })
    }

    fn is_subvolume_root(&self) -> bool {
        let root = self.subvolume.as_ref().map(|info| info.root);
        root == Some(self.attr.ino)
    }
}

/// The top of the page of a directory or file.
#[derive(Template)]
#[template(path = "path_header.html")]
struct PathHeader {
    breadcrumbs: Breadcrumbs,
    name: String,
    description: String,
    snapshot: Option<SnapshotNotice>,
    snapshots: Option<PageUrl>,
    trash: Option<PageUrl>,
}

/// Explains that the page shows a snapshot, and offers to restore from it.
struct SnapshotNotice {
    name: String,
    live_path: String,
    restore: PageUrl,
}

impl PathHeader {
    fn new(target: &ResolvedPath) -> Self {
        let is_directory = target.attr.kind == FileKind::Directory;
        let is_live = !target.attr.ino.is_snapshot();
        let mut description = kind_name(target.attr.kind).to_owned();
        description[..1].make_ascii_uppercase();
        match &target.subvolume {
            Some(_) if target.is_subvolume_root() => description = "Subvolume".to_owned(),
            Some(info) => description += &format!(" in the subvolume {}", info.path),
            None if target.path.is_empty() => description = "Root directory".to_owned(),
            None => {}
        }
        let snapshots = match &target.subvolume {
            Some(info) => Some(snapshots_url(info.path.as_bytes())),
            None => is_directory.then(|| snapshots_url(&target.path)),
        };
        let mut trash_prefix = from_root(&target.path);
        if is_directory && !target.path.is_empty() {
            trash_prefix.push(b'/');
        }
        Self {
            breadcrumbs: Breadcrumbs::new(&target.path),
            name: escape(components(&target.path).pop().unwrap_or(b"Files")),
            description,
            snapshot: target.snapshot.as_ref().map(|origin| SnapshotNotice {
                name: escape(&origin.name),
                live_path: display_path(&origin.live_path),
                restore: restore_url(&origin.live_path, &origin.name),
            }),
            snapshots,
            trash: is_live.then(|| trash_url(&trash_prefix)),
        }
    }
}

/// Shows a file or directory.
///
/// The optional parameter `go` is an absolute or relative path to show instead. If it is a single
/// name that does not exist, the listing starts where that name would be.
async fn browse(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let dfs = console.connection()?;
    let path = path_parameter(&url)?;
    let mut after = url.bytes("after").unwrap_or_default().to_vec();
    let target = match typed_parameter(&url, "go") {
        None => ResolvedPath::new(dfs, path).await?,
        Some(typed) => {
            let base: &[u8] = if typed.starts_with(b"/") { b"" } else { &path };
            let destination = cluster_path(OsStr::from_bytes(&join_path(base, &typed)))?;
            match ResolvedPath::new(dfs, destination).await {
                Err(error) if error.exit == ExitStatus::NotFound && !typed.contains(&b'/') => {
                    after = typed;
                    ResolvedPath::new(dfs, path).await?
                }
                resolved => resolved?,
            }
        }
    };
    if target.attr.kind == FileKind::Directory {
        directory_page(dfs, &target, &after, &url).await
    } else {
        file_page(&console, &target, &url).await
    }
}

#[derive(Template)]
#[template(path = "directory.html")]
struct DirectoryPage<'a> {
    header: PathHeader,
    subvolume: Option<SubvolumeSummary<'a>>,
    /// The value of the form's `in` parameter.
    path: String,
    usage: Option<String>,
    measure: PageUrl,
    /// The name after which the listing starts; empty on the first page.
    after: String,
    entries: Vec<EntryRow>,
    pager: Pager,
}

struct EntryRow {
    name: String,
    url: PageUrl,
    icon: &'static str,
    is_subvolume: bool,
    /// Empty for anything but a regular file.
    size: String,
    modified: String,
    mode: String,
    owner: String,
}

impl EntryRow {
    fn new(directory: &ResolvedPath, name: &[u8], attr: &Attr) -> Self {
        Self {
            name: escape(name),
            url: file_url(&join_path(&directory.path, name)),
            icon: match attr.kind {
                FileKind::Directory => "folder",
                FileKind::Symlink => "link",
                _ => "file",
            },
            is_subvolume: attr.kind == FileKind::Directory
                && attr.subvolume != directory.attr.subvolume,
            size: match attr.kind {
                FileKind::File => bytes(attr.size),
                _ => String::new(),
            },
            modified: format_file_time(attr.mtime),
            mode: mode_text(attr),
            owner: format!("{}:{}", attr.uid, attr.gid),
        }
    }
}

async fn directory_page(
    dfs: &Connection,
    directory: &ResolvedPath,
    after: &[u8],
    url: &PageUrl,
) -> PageResult {
    let ino = directory.attr.ino;
    let listing = dfs.client().readdir(ino, after, PAGE_ENTRIES, true).await;
    let listing = listing.context("cannot list", &directory.path)?;
    let mut entries = Vec::new();
    for entry in &listing.entries {
        let missing = dfs_client::Error::MissingField { field: "attr" };
        let attr = entry.attr.as_ref().ok_or(missing)?;
        entries.push(EntryRow::new(directory, &entry.name, attr));
    }
    let first = file_url(&directory.path);
    let last = listing.entries.last().filter(|_| !listing.end);
    let next = last.map(|entry| first.clone().with("after", &entry.name));
    let pager = Pager::cursor(
        format!("{} on this page", count(entries.len() as u64)),
        (!after.is_empty()).then(|| first.clone()),
        next,
    );
    let is_measuring = url.bytes("measure").is_some();
    let usage = if is_measuring {
        Some(measure(dfs, directory).await?)
    } else {
        None
    };
    let subvolume = directory.subvolume.as_ref();
    let content = DirectoryPage {
        header: PathHeader::new(directory),
        subvolume: subvolume
            .filter(|_| directory.is_subvolume_root())
            .map(SubvolumeSummary::new),
        path: display_path(&directory.path),
        usage,
        measure: first.with("measure", "1"),
        after: escape(after),
        entries,
        pager,
    };
    let page = Page::new(display_path(&directory.path), &content)?;
    // A page with a measurement is not live, because each refresh would traverse the tree again.
    Ok(if is_measuring { page } else { page.live() })
}

/// Describes the usage of a tree, or a lower bound if the traversal takes too long.
async fn measure(dfs: &Connection, directory: &ResolvedPath) -> Result<String, CliError> {
    let mut so_far = Usage::default();
    let traversal = dfs
        .admin()
        .disk_usage(directory.attr.ino, |usage| so_far = usage);
    let Ok(response) = timeout(MEASURE_TIME_MAX, traversal).await else {
        return Ok(format!(
            "At least {} (stopped after {} s; dfsctl du has no time limit)",
            describe_usage(so_far),
            MEASURE_TIME_MAX.as_secs()
        ));
    };
    let response = response.context("cannot measure", &directory.path)?;
    let usage = describe_usage(response.usage.unwrap_or_default());
    Ok(if response.approximate {
        format!("At most {usage} (some hard links are counted repeatedly)")
    } else {
        usage
    })
}

#[derive(Template)]
#[template(path = "file.html")]
struct FilePage {
    header: PathHeader,
    attributes: Vec<(&'static str, String)>,
    activity: Vec<(&'static str, String)>,
    /// `None` unless the inode is a regular file.
    replica_map: Option<ReplicaMap>,
}

async fn file_page(console: &Console, file: &ResolvedPath, url: &PageUrl) -> PageResult {
    let dfs = console.connection()?;
    let attr = &file.attr;
    let mut size = bytes(attr.size);
    if attr.size >= 1024 {
        size += &format!(" ({} bytes)", count(attr.size));
    }
    let mut attributes = vec![("Size", size)];
    if let Some(target) = link_target(dfs, &file.path, attr).await? {
        attributes.push(("Target", escape(&target)));
    }
    if attr.kind == FileKind::File {
        attributes.push(("Allocated", bytes(attr.allocated_bytes)));
    }
    attributes.extend([
        ("Mode", format!("{} ({:04o})", mode_text(attr), attr.mode)),
        ("Owner", format!("{}:{}", attr.uid, attr.gid)),
        ("Hard links", attr.nlink.to_string()),
        ("Inode", attr.ino.to_string()),
    ]);
    let times = [
        ("Modified", attr.mtime),
        ("Changed", attr.ctime),
        ("Accessed", attr.atime),
        ("Created", attr.btime),
    ];
    let mut activity = times
        .map(|(label, time)| (label, format!("{} UTC", format_file_time(time))))
        .to_vec();
    let mut replica_map = None;
    if attr.kind == FileKind::File {
        let users = dfs
            .admin()
            .send(FileUsersRequest { ino: attr.ino.0 })
            .await?
            .users;
        for user in users.iter().take(OPEN_CLIENTS_SHOWN) {
            let label = if user.writing { "Writer" } else { "Open in" };
            activity.push((label, escape(&user.client)));
        }
        if let Some(more @ 1..) = users.len().checked_sub(OPEN_CLIENTS_SHOWN) {
            activity.push(("", format!("and {more} more")));
        }
        let status = console.status()?;
        let offset = url.parse("offset")?.unwrap_or(0);
        let replication = match &file.subvolume {
            Some(info) => info.effective_replicas,
            None => status.settings.replication,
        };
        replica_map =
            Some(ReplicaMap::fetch(dfs, &status, &file.path, attr, replication, offset).await?);
    }
    let content = FilePage {
        header: PathHeader::new(file),
        attributes,
        activity,
        replica_map,
    };
    Ok(Page::new(display_path(&file.path), &content)?.live())
}
