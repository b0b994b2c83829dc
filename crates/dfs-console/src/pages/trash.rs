//! The contents of the trash, and the action that restores an entry.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, sync::Arc, time::Duration};

use askama::Template;
use axum::{Extension, Router, extract::State, routing::get};
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext as _},
    format::{self, bytes, escape, format_utc, pluralize},
    path::{components, from_root, join_path, parent_and_name},
    subvolume,
    trash::{DirOwnership, TrashEntryView, find_by_id, list_page, restore_one},
};
use dfs_proto::v1::{TrashCursor, TrashFilter, TrashRetentionRequest};
use dfs_types::{ErrorCode, FileKind, InodeId, units::HumanDuration};

use crate::{
    action::{ActionOutcome, ActionResult, Preview},
    console::{Console, login::LoginRole},
    html::{
        links::{display_path, file_url, shell_path, typed_parameter},
        page::{Page, PageResult},
        pager::Pager,
        url::PageUrl,
        widgets::count,
    },
};

/// Entries per page.
const PAGE_ENTRIES: u32 = 50;
/// The values and labels of the age filter.
const AGES: [(&str, &str); 4] = [
    ("", "Any time"),
    ("10m", "Last 10 minutes"),
    ("1h", "Last hour"),
    ("1d", "Last 24 hours"),
];

pub(crate) fn routes() -> Router<Arc<Console>> {
    Router::new()
        .route("/trash", get(list))
        .route("/trash/restore", get(preview_restore).post(restore))
}

#[derive(Template)]
#[template(path = "trash.html")]
struct TrashPage {
    summary: String,
    prefix: String,
    since: String,
    entries: Vec<TrashEntryView>,
    empty_text: &'static str,
    pager: Pager,
}

fn icon(entry: &TrashEntryView) -> &str {
    if entry.tree { "folder" } else { "file" }
}

/// Lists one page of entries, sorted by path and then oldest first.
async fn list(State(console): State<Arc<Console>>, url: PageUrl) -> PageResult {
    let dfs = console.connection()?;
    let prefix = typed_parameter(&url, "prefix").unwrap_or_default();
    let since_ns = match url.parse("since")? {
        Some(HumanDuration(ago)) => dfs.before_now(ago).await?,
        None => 0,
    };
    let filter = TrashFilter {
        path: prefix.clone().into(),
        since_ns,
        ..TrashFilter::default()
    };
    let after = cursor_parameters(&url)?;
    let first = after.is_some().then(|| {
        let url = url.clone();
        url.without("after").without("after_ns").without("after_id")
    });
    let (entries, next) = list_page(dfs, filter, after, PAGE_ENTRIES).await?;
    let next = next.map(|cursor| {
        url.clone()
            .with("after", cursor.path)
            .with("after_ns", cursor.at_ns.to_string())
            .with("after_id", cursor.id.to_string())
    });
    let trash = dfs.admin().send(TrashRetentionRequest::default()).await?;
    let retention = Duration::from_millis(trash.retention_ms);
    let total_text = pluralize(trash.files, "entry");
    let content = TrashPage {
        summary: if retention.is_zero() {
            format!("{total_text}. The trash is disabled, except where a policy enables it.")
        } else {
            let retention = HumanDuration(retention);
            format!("{total_text}. Removed and replaced files are kept for {retention} by default.")
        },
        prefix: escape(&prefix),
        since: url.text("since"),

        empty_text: match (trash.files, &next) {
            (0, _) => "The trash is empty.",
            // The leader examines a bounded number of entries per request.
            (_, Some(_)) => "No entry has matched so far. The next page continues the search.",
            (_, None) => "No entry matches.",
        },
        pager: Pager::cursor(
            format!("{} on this page", count(entries.len() as u64)),
            first,
            next,
        ),
        entries,
    };
    Ok(Page::new("Trash", &content)?.live())
}

fn cursor_parameters(url: &PageUrl) -> Result<Option<TrashCursor>, CliError> {
    let Some(path) = url.bytes("after") else {
        return Ok(None);
    };
    Ok(Some(TrashCursor {
        path: path.to_vec().into(),
        at_ns: url.parse("after_ns")?.unwrap_or(0),
        id: url.parse("after_id")?.unwrap_or(0),
    }))
}

/// The arguments of a restore.
struct TrashRestore {
    entry: TrashEntryView,
    /// Cluster path of the destination.
    destination: Vec<u8>,
}

impl TrashRestore {
    /// Reads the parameters `id` and `to`, which defaults to the original path.
    async fn new(dfs: &Connection, url: &PageUrl) -> Result<Self, CliError> {
        let id = url
            .parse("id")?
            .ok_or_else(|| CliError::usage("cannot restore: the request names no trash entry"))?;
        let entry = find_by_id(dfs, id).await?.ok_or_else(|| {
            CliError::not_found(format!(
                "cannot restore entry {id}: it has expired or has already been restored"
            ))
        })?;
        let to = typed_parameter(url, "to").unwrap_or_else(|| entry.path.as_bytes().to_vec());
        let (parent, name) = parent_and_name(OsStr::from_bytes(&to))?;
        Ok(Self {
            entry,
            destination: join_path(&parent, &name),
        })
    }

    fn ownership(&self) -> DirOwnership {
        DirOwnership::new(std::slice::from_ref(&self.entry))
    }

    /// Adds the directories that would be created, or the reason why the restore would fail.
    async fn check_destination(
        &self,
        dfs: &Connection,
        preview: &mut Preview,
    ) -> Result<(), CliError> {
        let names = components(&self.destination);
        let mut directory = InodeId::ROOT;
        let mut existing_depth = 0;
        for name in &names {
            let attr = match dfs.client().lookup(directory, name).await {
                Err(error) if error.code() == ErrorCode::NotFound => break,
                found => found.context("cannot find", &self.destination)?,
            };
            existing_depth += 1;
            let obstacle = if existing_depth == names.len() {
                "The destination exists, and a restore never overwrites anything."
            } else if attr.kind != FileKind::Directory {
                "A parent of the destination is not a directory."
            } else if attr.ino.is_snapshot() {
                "The destination is in a snapshot, which is read-only."
            } else {
                directory = attr.ino;
                continue;
            };
            preview.blocker(format!("{obstacle} Choose another path below."));
            return Ok(());
        }

        let origin = subvolume::containing(dfs, InodeId(self.entry.id)).await?;
        let target = subvolume::containing(dfs, directory).await?;
        let changes_subvolume =
            origin.as_ref().map(|info| info.id) != target.as_ref().map(|info| info.id);
        if let Some(origin) = &origin
            && !names.starts_with(&components(origin.path.as_bytes()))
        {
            preview.fact("Subvolume", origin.path.to_string());
            preview.blocker("The entry can only be restored inside its subvolume.");
        } else if changes_subvolume && self.entry.tree {
            preview.blocker("A tree cannot be restored into another subvolume.");
        }

        let ownership = self.ownership();
        let missing = (existing_depth + 1..names.len()).map(|depth| {
            let path = names[..depth].join(&b'/');
            let (mode, (uid, gid)) = ownership.mode_and_owner(&path);
            let path = display_path(&path);
            format!("{path}/ (owner {uid}:{gid}, mode {mode:04o})")
        });
        preview.list("Directories that will be created", missing.collect());
        Ok(())
    }
}

#[derive(Template)]
#[template(path = "trash_restore.html")]
struct TrashRestorePage<'a> {
    preview_html: &'a str,
    id: u64,
    destination: String,
}

async fn preview_restore(
    State(console): State<Arc<Console>>,
    Extension(role): Extension<LoginRole>,
    url: PageUrl,
) -> PageResult {
    let dfs = console.connection()?;
    let restore = TrashRestore::new(dfs, &url).await?;
    let entry = &restore.entry;
    let mut preview = Preview::new(
        "Restore from the trash",
        "The entry leaves the trash and appears at the destination, with its content, owner and mode.",
    );
    preview.fact("Original path", entry.path.to_string());
    preview.fact("Destination", display_path(&restore.destination));
    if entry.tree {
        preview.fact("Content", "A directory with everything in it");
    } else {
        preview.fact("Size", bytes(entry.size));
    }
    preview.fact("Owner", format!("{}:{}", entry.uid, entry.gid));
    preview.fact("Mode", format!("{:04o}", entry.mode));
    let added = format_utc(entry.at_ns);
    preview.fact(
        "In the trash since",
        format!("{added} UTC ({})", entry.reason),
    );
    restore.check_destination(dfs, &mut preview).await?;
    if let Some(to) = shell_path(&restore.destination) {
        preview.command(format!(
            "dfsctl trash restore {} --parents --to {to}",
            entry.id
        ));
    }
    let preview = preview.page(&console, role, "Restore", &url, &PageUrl::new("/trash"))?;
    let content = TrashRestorePage {
        preview_html: &preview.html,
        id: entry.id,
        destination: display_path(&restore.destination),
    };
    Page::new(&preview.title, &content)
}

async fn restore(State(console): State<Arc<Console>>, url: PageUrl) -> ActionResult {
    let dfs = console.connection()?;
    let restore = TrashRestore::new(dfs, &url).await?;
    let to = from_root(&restore.destination);
    let ownership = restore.ownership();
    restore_one(
        dfs,
        &restore.entry,
        OsStr::from_bytes(&to),
        Some(&ownership),
    )
    .await?;
    let notice = format!("Restored {}", escape(&to));
    Ok(ActionOutcome::new(file_url(&restore.destination), notice))
}
