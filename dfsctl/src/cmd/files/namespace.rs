//! Commands that read the namespace: `ls`, `stat` and `cat`.
//!
//! JSON: `ls` prints an array with one entry per line: `{name, ino, kind, mode, mode_octal, uid,
//! gid, size, allocated_bytes, nlink, atime_ns, mtime_ns, ctime_ns, btime_ns, generation, target}`.
//! `stat` prints `path` instead of `name` and for files adds `layout: {extents, chunks, replicas:
//! {"3": 17}, nodes: [..]}`. Times after the year 2262 do not fit into a signed 64-bit integer.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io::{self, Write},
    os::unix::ffi::OsStrExt as _,
};

use clap::Args;
use dfs_admin_client::fsck::LayoutPager;
use dfs_admin_views::{
    connection::Connection,
    error::{CliError, PathContext},
    files::{link_target, stat_path},
    format::{bytes, escape, format_file_time, kind_name, mode_text, pluralize},
    json::{NameField, serialize_file_time, serialize_kind},
    path::{cluster_path, from_root, join_path, to_path},
};
use dfs_proto::convert::NodeAddress;
use dfs_types::{Attr, FileKind, Layout, Timestamp, node::NodeState};
use futures::TryStreamExt as _;
use serde::Serialize;

use crate::{
    context::Context,
    output::ArrayWriter,
    table::{Table, detail_lines},
};

/// Entries that are printed together.
const PAGE: usize = 4096;
/// Bytes per read of `cat`.
const READ_BYTES: usize = 1 << 20;

/// `dfsctl ls`.
#[derive(Args, Debug)]
pub struct LsArgs {
    /// Show kind, permissions, owner, size and time
    #[arg(short)]
    pub long: bool,
    /// Directory or file; outside a dfs mount, `.` is the root of the cluster
    #[arg(value_name = "PATH", default_value = ".")]
    pub path: OsString,
}

/// `dfsctl stat`.
#[derive(Args, Debug)]
pub struct StatArgs {
    /// File or directory
    #[arg(value_name = "PATH")]
    pub path: OsString,
}

/// `dfsctl cat`.
#[derive(Args, Debug)]
pub struct CatArgs {
    /// File
    #[arg(value_name = "PATH")]
    pub path: OsString,
}

pub(crate) fn ls(context: &Context, args: &LsArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    let out = context.out;
    let mut array = out.json.then(|| ArrayWriter::new(out));
    // Page by page, so that memory use does not depend on the size of the directory.
    let mut print = |page: &[InodeView]| match &mut array {
        Some(array) => array.extend(page),
        None if args.long => out.lines(&long_lines(page)),
        None => out.lines(&page.iter().map(InodeView::short_line).collect::<Vec<_>>()),
    };
    context.with_client(async |dfs| {
        let view = async |name: &[u8], path: &[u8], attr: &Attr| {
            let mut view = InodeView::new(NameField::new("name", name), attr);
            if args.long || out.json {
                view.read_target(dfs, path, attr).await?;
            }
            Ok::<_, CliError>(view)
        };
        let attr = stat_path(dfs, &path, "cannot list").await?;
        if attr.kind != FileKind::Directory {
            return print(&[view(&from_root(&path), &path, &attr).await?]);
        }
        let listing = dfs.read_dir(to_path(&path)).await;
        let mut pages = listing.context("cannot list", &path)?.try_chunks(PAGE);
        while let Some(page) = pages
            .try_next()
            .await
            .map_err(|error| error.1)
            .context("cannot list", &path)?
        {
            let mut views = Vec::with_capacity(page.len());
            for entry in &page {
                let name = entry.file_name().as_bytes();
                views.push(view(name, &join_path(&path, name), entry.metadata().attr()).await?);
            }
            print(&views)?;
        }
        Ok(())
    })?;
    array.map_or(Ok(()), ArrayWriter::finish)
}

/// An inode under its name or path.
#[derive(Serialize)]
struct InodeView {
    #[serde(flatten)]
    name: NameField,
    ino: u64,
    #[serde(serialize_with = "serialize_kind")]
    kind: FileKind,
    mode: u32,
    mode_octal: String,
    #[serde(skip)]
    mode_text: String,
    uid: u32,
    gid: u32,
    size: u64,
    allocated_bytes: u64,
    nlink: u32,
    #[serde(rename = "atime_ns", serialize_with = "serialize_file_time")]
    atime: Timestamp,
    #[serde(rename = "mtime_ns", serialize_with = "serialize_file_time")]
    mtime: Timestamp,
    #[serde(rename = "ctime_ns", serialize_with = "serialize_file_time")]
    ctime: Timestamp,
    #[serde(rename = "btime_ns", serialize_with = "serialize_file_time")]
    btime: Timestamp,
    generation: u64,
    #[serde(flatten)]
    target: Option<NameField>,
}

impl InodeView {
    fn new(name: NameField, attr: &Attr) -> Self {
        Self {
            name,
            ino: attr.ino.0,
            kind: attr.kind,
            mode: attr.mode,
            mode_octal: format!("{:04o}", attr.mode),
            mode_text: mode_text(attr),
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            allocated_bytes: attr.allocated_bytes,
            nlink: attr.nlink,
            atime: attr.atime,
            mtime: attr.mtime,
            ctime: attr.ctime,
            btime: attr.btime,
            generation: attr.generation,
            target: None,
        }
    }

    /// Adds the target if the inode at `path` is a symbolic link.
    async fn read_target(
        &mut self,
        dfs: &Connection,
        path: &[u8],
        attr: &Attr,
    ) -> Result<(), CliError> {
        let target = link_target(dfs, path, attr).await?;
        self.target = target.map(|target| NameField::new("target", &target));
        Ok(())
    }

    fn short_line(&self) -> String {
        let is_directory = self.kind == FileKind::Directory;
        format!("{}{}", self.name, if is_directory { "/" } else { "" })
    }
}

/// Formats entries like `ls -l`. Each page is aligned on its own.
fn long_lines(page: &[InodeView]) -> Vec<String> {
    Table::new(page)
        .left("", |inode| &inode.mode_text)
        .right("", |inode| inode.nlink)
        .right("", |inode| inode.uid)
        .right("", |inode| inode.gid)
        .right("", |inode| inode.size)
        .left("", |inode| format_file_time(inode.mtime))
        .left("", |inode| match &inode.target {
            Some(target) => format!("{} -> {target}", inode.name),
            None => inode.name.to_string(),
        })
        .lines()
}

pub(crate) fn stat(context: &Context, args: &StatArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot stat").await?;
        let mut inode = InodeView::new(NameField::path(&path), &attr);
        inode.read_target(dfs, &path, &attr).await?;
        let layout = match attr.kind {
            FileKind::File => {
                let summary = LayoutSummary::fetch(dfs, &attr).await;
                Some(summary.context("cannot stat", &path)?)
            }
            _ => None,
        };
        let details = InodeDetails { inode, layout };
        context.out.print(&details, &details.lines())
    })
}

/// The output of `stat`.
#[derive(Serialize)]
struct InodeDetails {
    #[serde(flatten)]
    inode: InodeView,
    /// Present for a regular file.
    layout: Option<LayoutSummary>,
}

impl InodeDetails {
    fn lines(&self) -> Vec<String> {
        let inode = &self.inode;
        let mut details = Vec::new();
        let mut row = |label, value| details.push((label, value));
        row("path", inode.name.to_string());
        row("kind", kind_name(inode.kind).to_owned());
        row("size", format!("{} ({})", inode.size, bytes(inode.size)));
        if self.layout.is_some() {
            let allocated = inode.allocated_bytes;
            row("allocated", format!("{allocated} ({})", bytes(allocated)));
        }
        row(
            "mode",
            format!("{} ({})", inode.mode_text, inode.mode_octal),
        );
        row("owner", format!("{}:{}", inode.uid, inode.gid));
        row("links", inode.nlink.to_string());
        row("inode", inode.ino.to_string());
        row("modified", format!("{} UTC", format_file_time(inode.mtime)));
        row("changed", format!("{} UTC", format_file_time(inode.ctime)));
        row("accessed", format!("{} UTC", format_file_time(inode.atime)));
        row("born", format!("{} UTC", format_file_time(inode.btime)));
        if let Some(target) = &inode.target {
            row("target", target.to_string());
        }
        if let Some(layout) = &self.layout {
            row("extents", layout.extents.to_string());
            row("chunks", layout.describe());
        }
        detail_lines(&details)
    }
}

/// How the chunks of a file are distributed.
#[derive(Default, Serialize)]
struct LayoutSummary {
    extents: u64,
    chunks: u64,
    /// Number of chunks by their number of live replicas.
    replicas: BTreeMap<usize, u64>,
    nodes: BTreeSet<String>,
}

impl LayoutSummary {
    async fn fetch(dfs: &Connection, attr: &Attr) -> Result<Self, dfs_client::Error> {
        let mut summary = Self::default();
        let mut pager = LayoutPager::new(dfs.client(), attr.ino);
        while let Some(page) = pager.next().await? {
            summary.add(&page.layout, &page.nodes);
        }
        Ok(summary)
    }

    fn add(&mut self, layout: &Layout, nodes: &[NodeAddress]) {
        // The replicas of a dead node stay recorded in case it returns, but are not live.
        let live_nodes: Vec<&NodeAddress> = nodes
            .iter()
            .filter(|node| node.state != NodeState::Dead)
            .collect();
        self.nodes
            .extend(live_nodes.iter().map(|node| node.name.clone()));
        self.extents += layout.extents.len() as u64;
        self.chunks += layout.chunks.len() as u64;
        for chunk in &layout.chunks {
            let replicas = chunk
                .replicas
                .iter()
                .filter(|id| live_nodes.iter().any(|node| node.id == **id))
                .count();
            *self.replicas.entry(replicas).or_default() += 1;
        }
    }

    fn describe(&self) -> String {
        let mut text = self.chunks.to_string();
        let replicas: Vec<String> = self
            .replicas
            .iter()
            .map(|(n, count)| format!("{count} with {}", pluralize(*n as u64, "replica")))
            .collect();
        if !replicas.is_empty() {
            text += &format!(": {}", replicas.join(", "));
        }
        let nodes: Vec<&str> = self.nodes.iter().map(String::as_str).collect();
        if !nodes.is_empty() {
            text += &format!("; on {}", nodes.join(", "));
        }
        text
    }
}

pub(crate) fn cat(context: &Context, args: &CatArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot read").await?;
        if attr.kind != FileKind::File {
            let code = match attr.kind {
                FileKind::Directory => dfs_types::ErrorCode::IsDirectory,
                _ => dfs_types::ErrorCode::InvalidArgument,
            };
            return Err(CliError::from_code(
                code,
                format!(
                    "cannot read /{}: it is a {}",
                    escape(&path),
                    kind_name(attr.kind)
                ),
            ));
        }
        let file = dfs
            .open(to_path(&path))
            .await
            .context("cannot read", &path)?;
        let size = file.metadata().await?.len();
        let mut buffer = vec![0; READ_BYTES];
        let mut offset = 0;
        while offset < size {
            let length = file
                .read_at(&mut buffer, offset)
                .await
                .context("cannot read", &path)?;
            if length == 0 {
                break;
            }
            offset += length as u64;
            // Blocks this thread, which is fine: this process has nothing else to do while the
            // reader of its output is slow.
            io::stdout()
                .lock()
                .write_all(&buffer[..length])
                .map_err(|error| CliError::stdout(&error))?;
        }
        io::stdout()
            .lock()
            .flush()
            .map_err(|error| CliError::stdout(&error))
    })
}

#[cfg(test)]
mod tests {
    use dfs_types::{
        ChunkId, ChunkRef, ChunkSlice, Extent, InodeId, NodeId, credential::Capability,
    };
    use serde_json::json;

    use super::*;

    fn attr(kind: FileKind, mode: u32) -> Attr {
        Attr {
            ino: InodeId(7),
            kind,
            mode,
            uid: 1,
            gid: 2,
            size: 5,
            nlink: 1,
            atime: Timestamp::default(),
            mtime: Timestamp::default(),
            ctime: Timestamp::default(),
            rdev: 0,
            generation: 1,
            btime: Timestamp::from_ns(9),
            data_version: 1,
            allocated_bytes: 3,
            allocated_blocks: 1,
            xattrs: dfs_types::XattrPresence::default(),
            subvolume: dfs_types::SubvolumeId::NONE,
            write_once: false,
        }
    }

    #[test]
    fn mode_text_matches_ls_format() {
        for (kind, mode, text) in [
            (FileKind::File, 0o644, "-rw-r--r--"),
            (FileKind::Directory, 0o1777, "drwxrwxrwt"),
            (FileKind::File, 0o4755, "-rwsr-xr-x"),
            (FileKind::File, 0o6600, "-rwS--S---"),
            (FileKind::Symlink, 0o777, "lrwxrwxrwx"),
        ] {
            assert_eq!(mode_text(&attr(kind, mode)), text);
        }
    }

    #[test]
    fn layout_summary_counts_live_replicas() {
        let chunk = |replicas: &[u32]| ChunkRef {
            id: ChunkId([1; ChunkId::LEN]),
            length: 1,
            sha256: [0; 32],
            replicas: replicas.iter().copied().map(NodeId).collect(),
            capability: Capability::NONE,
        };
        let extent = |chunk: u32| Extent {
            offset: u64::from(chunk) * 2,
            data: ChunkSlice {
                chunk,
                offset: 0,
                length: 1,
            },
        };
        let layout = Layout {
            start: 0,
            end: u64::MAX,
            extents: (0..3).map(extent).collect(),
            chunks: vec![chunk(&[1, 2, 3]), chunk(&[1, 2, 4]), chunk(&[1, 2, 3, 4])],
        };
        let node = |id, state| NodeAddress {
            id: NodeId(id),
            address: String::new(),
            name: format!("n{id}"),
            state,
            is_hdd: false,
        };
        let nodes = [
            node(1, NodeState::Alive),
            node(2, NodeState::Suspect),
            node(3, NodeState::Draining),
            node(4, NodeState::Dead),
        ];
        let mut summary = LayoutSummary::default();
        summary.add(&layout, &nodes);
        assert_eq!(
            summary.describe(),
            "3: 1 with 2 replicas, 2 with 3 replicas; on n1, n2, n3"
        );
        assert_eq!(json!(summary)["replicas"]["3"], 2);
    }

    #[test]
    fn entry_json_has_documented_fields() {
        let object = json!(InodeView::new(
            NameField::path(b"f"),
            &attr(FileKind::File, 0o644)
        ));
        assert_eq!(object["kind"], "file");
        assert_eq!(object["mode_octal"], "0644");
        assert_eq!(object["btime_ns"], 9);
        assert_eq!(object["allocated_bytes"], 3);
    }
}
