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
use dfs_admin::{
    connection::Connection,
    error::{CliError, PathContext},
    files::{link_target, stat_path},
    format::{bytes, escape, file_time_ns, format_file_time, kind_name, mode_text, pluralize},
    json::NameField,
    path::{cluster_path, from_root, join_path, to_path},
};
use dfs_common::{Attr, FileKind, Layout, node::NodeState};
use dfs_control::fsck::LayoutPager;
use dfs_proto::convert::NodeAddress;
use futures::TryStreamExt as _;
use serde::Serialize;

use crate::{
    context::Context,
    format::{Align, Table},
    output::{ArrayWriter, Output},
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

pub(super) fn ls(context: &Context, args: &LsArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot list").await?;
        let mut printer = DirPrinter::new(context.out, args);
        if attr.kind == FileKind::Directory {
            let listing = dfs.read_dir(to_path(&path)).await;
            let mut pages = listing.context("cannot list", &path)?.try_chunks(PAGE);
            while let Some(page) = pages
                .try_next()
                .await
                .map_err(|error| error.1)
                .context("cannot list", &path)?
            {
                let entries = page.iter().map(|entry| {
                    let name = entry.file_name().as_bytes();
                    ListedEntry {
                        name: name.to_vec(),
                        path: join_path(&path, name),
                        attr: entry.metadata().attr().clone(),
                    }
                });
                printer.print(dfs, &entries.collect::<Vec<_>>()).await?;
            }
        } else {
            let entry = ListedEntry {
                name: from_root(&path),
                path: path.clone(),
                attr,
            };
            printer.print(dfs, &[entry]).await?;
        }
        printer.finish()
    })
}

/// A line of `ls`.
struct ListedEntry {
    /// The name to print.
    name: Vec<u8>,
    path: Vec<u8>,
    attr: Attr,
}

/// Prints a directory page by page, so that memory use does not depend on its size.
enum DirPrinter {
    Short(Output),
    /// Each page is aligned on its own.
    Long(Output),
    Json(ArrayWriter),
}

impl DirPrinter {
    fn new(out: Output, args: &LsArgs) -> Self {
        if out.json {
            Self::Json(ArrayWriter::new(out))
        } else if args.long {
            Self::Long(out)
        } else {
            Self::Short(out)
        }
    }

    async fn print(&mut self, dfs: &Connection, entries: &[ListedEntry]) -> Result<(), CliError> {
        match self {
            Self::Short(out) => {
                out.lines(&entries.iter().map(format_short_entry).collect::<Vec<_>>())
            }
            Self::Long(out) => out.lines(&long_lines(dfs, entries).await?),
            Self::Json(array) => {
                let mut elements = Vec::with_capacity(entries.len());
                for entry in entries {
                    let target = link_target(dfs, &entry.path, &entry.attr).await?;
                    let attr = AttrJson::new(&entry.attr, target);
                    let name = NameField::new("name", &entry.name);
                    elements.push(EntryJson { name, attr });
                }
                array.extend(elements)
            }
        }
    }

    fn finish(self) -> Result<(), CliError> {
        match self {
            Self::Short(_) | Self::Long(_) => Ok(()),
            Self::Json(array) => array.finish(),
        }
    }
}

/// Formats entries like `ls -l`.
async fn long_lines(dfs: &Connection, entries: &[ListedEntry]) -> Result<Vec<String>, CliError> {
    let mut table = Table::bare(&[
        Align::Left,
        Align::Right,
        Align::Right,
        Align::Right,
        Align::Right,
        Align::Left,
        Align::Left,
    ]);
    for entry in entries {
        let attr = &entry.attr;
        let name = match link_target(dfs, &entry.path, attr).await? {
            Some(target) => format!("{} -> {}", escape(&entry.name), escape(&target)),
            None => escape(&entry.name),
        };
        table.row(vec![
            mode_text(attr),
            attr.nlink.to_string(),
            attr.uid.to_string(),
            attr.gid.to_string(),
            attr.size.to_string(),
            format_file_time(attr.mtime),
            name,
        ]);
    }
    Ok(table.lines())
}

fn format_short_entry(entry: &ListedEntry) -> String {
    let slash = if entry.attr.kind == FileKind::Directory {
        "/"
    } else {
        ""
    };
    format!("{}{slash}", escape(&entry.name))
}

pub(super) fn stat(context: &Context, args: &StatArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot stat").await?;
        let target = link_target(dfs, &path, &attr).await?;
        let layout = match attr.kind {
            FileKind::File => {
                let summary = LayoutSummary::fetch(dfs, &attr).await;
                Some(summary.context("cannot stat", &path)?)
            }
            _ => None,
        };
        if context.out.json {
            return context.out.print_json(&StatJson {
                path: NameField::path(&path),
                attr: AttrJson::new(&attr, target),
                layout,
            });
        }
        context.out.lines(&stat_lines(
            &path,
            &attr,
            target.as_deref(),
            layout.as_ref(),
        ))
    })
}

fn stat_lines(
    path: &[u8],
    attr: &Attr,
    target: Option<&[u8]>,
    layout: Option<&LayoutSummary>,
) -> Vec<String> {
    let mut table = Table::bare(&[Align::Left, Align::Left]);
    let mut row = |key: &str, value: String| table.row(vec![key.into(), value]);
    row("path", format!("/{}", escape(path)));
    row("kind", kind_name(attr.kind).into());
    row("size", format!("{} ({})", attr.size, bytes(attr.size)));
    if attr.kind == FileKind::File {
        let allocated = attr.allocated_bytes;
        row("allocated", format!("{allocated} ({})", bytes(allocated)));
    }
    row("mode", format!("{} ({:04o})", mode_text(attr), attr.mode));
    row("owner", format!("{}:{}", attr.uid, attr.gid));
    row("links", attr.nlink.to_string());
    row("inode", attr.ino.to_string());
    row("modified", format!("{} UTC", format_file_time(attr.mtime)));
    row("changed", format!("{} UTC", format_file_time(attr.ctime)));
    row("accessed", format!("{} UTC", format_file_time(attr.atime)));
    row("born", format!("{} UTC", format_file_time(attr.btime)));
    if let Some(target) = target {
        row("target", escape(target));
    }
    if let Some(layout) = layout {
        row("extents", layout.extents.to_string());
        row("chunks", layout.describe());
    }
    table.lines()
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

pub(super) fn cat(context: &Context, args: &CatArgs) -> Result<(), CliError> {
    let path = cluster_path(&args.path)?;
    context.with_client(async |dfs| {
        let attr = stat_path(dfs, &path, "cannot read").await?;
        if attr.kind != FileKind::File {
            let code = match attr.kind {
                FileKind::Directory => dfs_common::ErrorCode::IsDirectory,
                _ => dfs_common::ErrorCode::InvalidArgument,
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

/// An element of the output of `ls --json`.
#[derive(Serialize)]
struct EntryJson {
    #[serde(flatten)]
    name: NameField,
    #[serde(flatten)]
    attr: AttrJson,
}

/// The output of `stat --json`.
#[derive(Serialize)]
struct StatJson {
    #[serde(flatten)]
    path: NameField,
    #[serde(flatten)]
    attr: AttrJson,
    layout: Option<LayoutSummary>,
}

#[derive(Serialize)]
struct AttrJson {
    ino: u64,
    kind: &'static str,
    mode: u32,
    mode_octal: String,
    uid: u32,
    gid: u32,
    size: u64,
    allocated_bytes: u64,
    nlink: u32,
    atime_ns: i128,
    mtime_ns: i128,
    ctime_ns: i128,
    btime_ns: i128,
    generation: u64,
    #[serde(flatten)]
    target: Option<NameField>,
}

impl AttrJson {
    fn new(attr: &Attr, target: Option<Vec<u8>>) -> Self {
        Self {
            ino: attr.ino.0,
            kind: kind_name(attr.kind),
            mode: attr.mode,
            mode_octal: format!("{:04o}", attr.mode),
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            allocated_bytes: attr.allocated_bytes,
            nlink: attr.nlink,
            atime_ns: file_time_ns(attr.atime),
            mtime_ns: file_time_ns(attr.mtime),
            ctime_ns: file_time_ns(attr.ctime),
            btime_ns: file_time_ns(attr.btime),
            generation: attr.generation,
            target: target.map(|target| NameField::new("target", &target)),
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_common::{
        ChunkId, ChunkRef, ChunkSlice, Extent, InodeId, NodeId, Timestamp, credential::Capability,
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
            xattrs: dfs_common::XattrPresence::default(),
            subvolume: dfs_common::SubvolumeId::NONE,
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
        let object = json!(AttrJson::new(&attr(FileKind::File, 0o644), None));
        assert_eq!(object["kind"], "file");
        assert_eq!(object["mode_octal"], "0644");
        assert_eq!(object["btime_ns"], 9);
        assert_eq!(object["allocated_bytes"], 3);
    }
}
