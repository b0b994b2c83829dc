//! `explain`: tells why a file is slow or unavailable, and what to do about it.
//!
//! JSON: `{path, ino, kind, size, nlink, file_id, verdict, reasons, advice, chunks, holes, writers: [{client, session,
//! opened_ns, publications, chunks}], readers: [{client, session}], earlier: [{file_id, size, reason, at_ns,
//! expires_ns, readers}], nodes: [{node, state, silent_ms, copies, answer_ms, read_ms, verified_ns}], not_asked,
//! findings: [{index, chunk, standing, good, missing, corrupt, not_asked, unrecorded}], layout: [{index, chunk, length,
//! nodes}]}`. `layout` is present only with `--chunks`. For a chunk id, the output is the same object as in
//! `repair queue`.
//!
//! `verdict` is `good`, `slow`, `at-risk`, `unknown`, `unavailable` or `not-a-file`. `verified_ns` is the time since
//! which all copies on the node are known to be intact; it is `null` if the scrub has not reached all of them yet.

use std::{collections::BTreeMap, ffi::OsString, time::Duration};

use clap::Args;
use dfs_client::{
    Dfs,
    fsck::{ChunkHealth, Finding, Fsck as Check, Subject},
};
use dfs_common::{Attr, ChunkId, ChunkRef, FileId, FileKind, Layout, NodeId};
use dfs_proto::v1::{FileReader, FileWriter, TrashEntry};
use serde_json::{Map, Value, json};

use super::{
    fsck::{Total, copies_word, finding_json, finding_words, not_asked_json},
    repair, trash,
};
use crate::{
    context::{Context, On, cluster_path},
    failure::Failure,
    health::{Node, Status, seconds},
    text::{Align, Table, bytes, counted, escape, hex, json_name, utc},
};

/// A node that takes longer to list its copies or to send a block delays readers.
const SLOW_THRESHOLD: Duration = Duration::from_millis(250);
/// Most earlier versions to examine, newest first.
const EARLIER_MAX: usize = 100;
/// Most earlier versions to print as text.
const EARLIER_SHOWN: usize = 10;

/// `dfsctl explain`.
#[derive(Args, Debug)]
#[command(long_about = "\
Explain why a file is slow or unavailable, and what to do

Shows the version, who writes it and who has it open, earlier versions in the trash, and which storage nodes hold each
chunk, with their state and how long they took to answer and to send a block. With --verify the nodes read every byte.
Given a chunk id from a log or an event, it shows the copies of that chunk and a file it belongs to.

Exit codes:
  0  every chunk can be read from all its copies
  5  the file can be read, but copies are missing, bad or on unhealthy nodes
  6  no metadata leader answers
  7  some chunks have no good copy
  8  some chunks have copies only on nodes that could not be asked")]
pub struct Explain {
    /// File, or the id of a chunk
    #[arg(value_name = "PATH")]
    pub path: OsString,
    /// Also list every chunk with its nodes
    #[arg(long)]
    pub chunks: bool,
    /// Make the storage nodes read every byte
    #[arg(long)]
    pub verify: bool,
}

/// Everything known about a file.
struct Picture {
    path: Vec<u8>,
    attr: Attr,
    layout: Option<Layout>,
    writers: Vec<FileWriter>,
    /// Readers of the current and of earlier versions.
    readers: Vec<FileReader>,
    /// Versions of this path and of this file in the trash, newest first.
    earlier: Vec<TrashEntry>,
    nodes: Vec<Holder>,
    total: Total,
    verdict: &'static str,
    reasons: Vec<String>,
    advice: Vec<String>,
}

/// A node that holds copies of the file.
struct Holder {
    node: Node,
    copies: u64,
    answer: Option<Duration>,
    /// Time to send one block.
    read: Option<Duration>,
    /// Since when all copies on this node are known to be intact.
    verified_ns: Option<i64>,
}

impl Holder {
    /// For a slow node: which operation was slow, and the probable cause.
    fn slowness(&self) -> String {
        let name = &self.node.name;
        match (self.answer, self.read) {
            (Some(answer), _) if answer > SLOW_THRESHOLD => {
                format!(
                    "{name} took {} ms to answer: it or its network is busy",
                    answer.as_millis()
                )
            }
            (_, read) => {
                let ms = read.unwrap_or_default().as_millis();
                format!("{name} took {ms} ms to send one block of 64 KiB: its disk is slow or busy")
            }
        }
    }
}

pub(super) fn run(context: &Context, args: &Explain) -> Result<(), Failure> {
    if let Some(chunk) = args
        .path
        .to_str()
        .and_then(|text| text.parse::<ChunkId>().ok())
    {
        return explain_chunk(context, chunk);
    }
    let path = cluster_path(&args.path)?;
    context.with_dfs(async |dfs| {
        let attr = dfs.resolve(&path).await.on("cannot explain", &path)?;
        let check = Check::new(dfs, args.verify).await?;
        let picture = Picture::gather(dfs, path.clone(), attr, &check).await?;
        if context.out.json {
            let mut json = picture.json(&check);
            if args.chunks {
                json["layout"] = picture.layout_json();
            }
            context.out.value(&json)?;
        } else {
            context.out.lines(&picture.lines(&check))?;
            if args.chunks {
                context.out.lines(&picture.chunk_lines())?;
            }
        }
        let not_well = picture
            .reasons
            .first()
            .filter(|_| picture.verdict == "at-risk" || picture.verdict == "slow");
        picture.total.verdict(&check)?;
        match not_well {
            Some(reason) => Err(Failure::unhealthy(reason)),
            None => Ok(()),
        }
    })
}

fn explain_chunk(context: &Context, chunk: ChunkId) -> Result<(), Failure> {
    let (found, names) = context.with_dfs(async |dfs| {
        Ok((
            dfs.find_chunks(&[chunk]).await?,
            repair::Names::ask(dfs).await?,
        ))
    })?;
    let Some(known) = found.chunks.first() else {
        return Err(Failure::not_found(format!("no file has a chunk {chunk}"))
            .hint("it may have been deleted with its file; `dfsctl events` tells what happened to its copies"));
    };
    if context.out.json {
        return context.out.value(&repair::chunk_json(known));
    }
    context
        .out
        .lines(&repair::chunk_lines(&found.chunks, &names))?;
    let path = escape(&known.path);
    if !path.is_empty() {
        context
            .out
            .note(format!("`dfsctl explain {path}` shows more about the file"));
    } else if found.more_paths {
        context.out.note(repair::MORE_PATHS);
    }
    Ok(())
}

impl Picture {
    /// The chunks in order, each with the index of its slot. Holes are skipped.
    fn slots(&self) -> impl Iterator<Item = (usize, &ChunkRef)> {
        let chunks = match &self.layout {
            Some(Layout::Replicated { chunks, .. }) => &chunks[..],
            None => &[],
        };
        chunks
            .iter()
            .enumerate()
            .filter(|(_, chunk)| !chunk.is_hole())
    }

    fn name_of(&self, id: NodeId) -> String {
        let known = self.nodes.iter().find(|holder| holder.node.id == id.0);
        known.map_or_else(
            || id.to_string(),
            |holder| escape(holder.node.name.as_bytes()),
        )
    }

    fn chunk_lines(&self) -> Vec<String> {
        let columns = [
            ("INDEX", Align::Right),
            ("CHUNK", Align::Left),
            ("SIZE", Align::Right),
            ("ON", Align::Left),
        ];
        let mut table = Table::new(&columns);
        for (index, chunk) in self.slots() {
            let nodes: Vec<String> = chunk.replicas.iter().map(|id| self.name_of(*id)).collect();
            table.row(vec![
                index.to_string(),
                chunk.id.to_string(),
                bytes(chunk.length.into()),
                nodes.join(", "),
            ]);
        }
        [vec![String::new()], table.lines()].concat()
    }

    fn layout_json(&self) -> Value {
        let slot = |(index, chunk): (usize, &ChunkRef)| {
            let nodes: Vec<String> = chunk.replicas.iter().map(|id| self.name_of(*id)).collect();
            json!({ "index": index, "chunk": chunk.id.to_string(), "length": chunk.length, "nodes": nodes })
        };
        self.slots().map(slot).collect()
    }

    async fn gather(dfs: &Dfs, path: Vec<u8>, attr: Attr, check: &Check) -> Result<Self, Failure> {
        let status = Status::new(dfs.cluster_status().await?);
        let mut picture = Self {
            path,
            layout: None,
            writers: vec![],
            readers: vec![],
            earlier: vec![],
            nodes: vec![],
            total: Total::default(),
            verdict: "not-a-file",
            reasons: vec![],
            advice: vec![],
            attr,
        };
        if picture.attr.kind != FileKind::File {
            picture.reasons.push("it has no content of its own".into());
            return Ok(picture);
        }
        let whole = [b"/", &picture.path[..]].concat();
        // Only the content of a file with several names may be listed under another path.
        let linked = Some(picture.attr.ino).filter(|_| picture.attr.nlink > 1);
        picture.earlier = trash::earlier(dfs, &whole, linked, EARLIER_MAX).await?;
        let earlier = picture
            .earlier
            .iter()
            .filter_map(|entry| FileId::from_slice(&entry.file_id));
        let versions: Vec<FileId> = picture.attr.file_id.into_iter().chain(earlier).collect();
        let users = dfs.file_users(picture.attr.ino, &versions).await?;
        picture.writers = users.writers;
        picture.readers = users.readers;
        if picture.attr.file_id.is_some() {
            picture.check_chunks(dfs, check, &status).await?;
        }
        picture.verdict = picture.verdict();
        picture.reasons = picture.reasons(check, &status);
        picture.advice = picture.advice(check);
        Ok(picture)
    }

    /// Checks the copies of all chunks and the nodes that hold them.
    async fn check_chunks(
        &mut self,
        dfs: &Dfs,
        check: &Check,
        status: &Status,
    ) -> Result<(), Failure> {
        let (_, layout, _) = dfs
            .layout(self.attr.ino)
            .await
            .on("cannot explain", &self.path)?;
        let mut held: BTreeMap<NodeId, u64> = BTreeMap::new();
        let Layout::Replicated { chunks, .. } = &layout;
        chunks
            .iter()
            .flat_map(|chunk| &chunk.replicas)
            .for_each(|node| *held.entry(*node).or_default() += 1);
        let subject = Subject {
            path: self.path.clone(),
            ino: self.attr.ino,
        };
        let total = &mut self.total;
        let found = check
            .check(&[subject], |looked| total.add_looked(looked))
            .await?;
        found.into_iter().for_each(|file| total.add_findings(file));
        let answers: BTreeMap<NodeId, Duration> = check.answer_times().into_iter().collect();
        let reads: BTreeMap<NodeId, Duration> =
            check.read_times(&layout).await?.into_iter().collect();
        self.layout = Some(layout);
        let verified: BTreeMap<NodeId, i64> = check.verified().into_iter().collect();
        for node in &status.nodes {
            let id = NodeId(node.id);
            if let Some(copies) = held.get(&id) {
                let node = node.clone();
                let answer = answers.get(&id).copied();
                let verified_ns = verified.get(&id).copied().filter(|ns| *ns > 0);
                let read = reads.get(&id).copied();
                self.nodes.push(Holder {
                    node,
                    copies: *copies,
                    answer,
                    read,
                    verified_ns,
                });
            }
        }
        Ok(())
    }

    /// Nodes that do not serve their copies although the file needs them.
    fn unwell(&self) -> impl Iterator<Item = &Holder> {
        let Total {
            lost,
            unknown,
            unsure,
            under_replicated,
            ..
        } = self.total;
        // The copies of a dead node stay recorded in case it returns. Once they have been replaced, the node does not
        // matter.
        let lacks_copies = lost + unknown + unsure + under_replicated > 0;
        self.nodes
            .iter()
            .filter(move |holder| match holder.node.state.as_str() {
                // A node in maintenance may be silent.
                "suspect" => holder.node.maintenance_until_ns == 0,
                "dead" => lacks_copies,
                _ => false,
            })
    }

    fn slow(&self) -> impl Iterator<Item = &Holder> {
        self.nodes.iter().filter(|holder| {
            holder
                .answer
                .max(holder.read)
                .is_some_and(|took| took > SLOW_THRESHOLD)
        })
    }

    fn verdict(&self) -> &'static str {
        let Total {
            lost,
            unknown,
            unsure,
            under_replicated,
            missing_copies,
            corrupt_copies,
            ..
        } = self.total;
        if lost > 0 {
            "unavailable"
        } else if unknown > 0 {
            "unknown"
        } else if under_replicated + missing_copies + corrupt_copies > 0 {
            "at-risk"
        } else if unsure > 0 || self.unwell().next().is_some() || self.slow().next().is_some() {
            "slow"
        } else {
            "good"
        }
    }

    /// The problems of the file or, if there are none, the number of its chunks and copies.
    fn reasons(&self, check: &Check, status: &Status) -> Vec<String> {
        let mut reasons = self.chunk_reasons(check);
        for Holder { node, copies, .. } in self.unwell() {
            let why = node.silence(status.settings.suspect_ms);
            reasons.push(format!(
                "{} with {copies} copies is {}: {why}",
                node.name, node.state
            ));
        }
        reasons.extend(self.slow().map(Holder::slowness));
        if !status.meta.quorum {
            reasons.push("less than a majority of the metadata nodes is reachable".to_owned());
        }
        if self.verdict() == "good" && self.attr.file_id.is_some() {
            reasons.push(match self.total.looked.chunks {
                0 => "it has no chunk".to_owned(),
                n => format!(
                    "{} with {} {} each",
                    counted(n, "chunk"),
                    check.wanted(),
                    copies_word(check)
                ),
            });
        }
        reasons
    }

    /// The problems of the chunks and their copies.
    fn chunk_reasons(&self, check: &Check) -> Vec<String> {
        let Total {
            lost,
            unknown,
            unsure,
            under_replicated,
            missing_copies,
            corrupt_copies,
            ..
        } = self.total;
        let mut reasons = Vec::new();
        if self.attr.file_id.is_none() {
            reasons
                .push("it has no published content yet: its writer has not closed it".to_owned());
        }
        if lost > 0 {
            reasons.push(format!(
                "{} without any good copy: reading there fails with EIO",
                counted(lost, "chunk")
            ));
        }
        if unknown > 0 {
            let unknown = counted(unknown, "chunk");
            reasons.push(match check.not_asked().is_empty() {
                true => format!("{unknown} only in copies that are not recorded"),
                false => format!("{unknown} only on nodes that could not be asked"),
            });
        }
        if unsure > 0 {
            let unsure = counted(unsure, "chunk");
            reasons.push(format!(
                "{unsure} may lack copies: not all of their nodes could be asked"
            ));
        }
        if under_replicated > 0 {
            reasons.push(format!(
                "{} with too few good copies",
                counted(under_replicated, "chunk")
            ));
        }
        if missing_copies + corrupt_copies > 0 {
            reasons
                .push(format!("{missing_copies} copies are missing and {corrupt_copies} are corrupt on their nodes"));
        }
        reasons
    }

    /// What the user can do about it.
    fn advice(&self, check: &Check) -> Vec<String> {
        let Total {
            lost,
            unknown,
            missing_copies,
            corrupt_copies,
            ..
        } = self.total;
        let mut advice: Vec<String> = Vec::new();
        if lost > 0 {
            advice
                .push("bring back the nodes or disks that held the copies, or restore the file from elsewhere".into());
            advice.push(
                "bad copies are kept in the `quarantine` directories of the disks: if they are bad in different \
                 places, a good copy can be pieced together (docs/storage.md)"
                    .into(),
            );
        }
        if unknown > 0 && check.not_asked().is_empty() {
            advice.push("`--verify` tells whether these copies are good".into());
        }
        // Without a good copy there is nothing to replace the others with.
        let has_source = |f: &Finding| {
            f.health != ChunkHealth::Lost && !(f.missing.is_empty() && f.corrupt.is_empty())
        };
        let is_repaired = lost == 0
            || self
                .total
                .findings
                .iter()
                .any(|(_, finding)| has_source(finding));
        if missing_copies + corrupt_copies > 0 && is_repaired {
            let these = if lost > 0 {
                "those of chunks with a good copy"
            } else {
                "these copies"
            };
            advice.push(format!(
                "{these} were reported and are being replaced: `dfsctl status` shows the repair"
            ));
        }
        let or = if lost > 0 {
            ""
        } else {
            ", or let repair replace its copies"
        };
        advice.extend(
            self.unwell()
                .map(|holder| format!("start {} again{or}", holder.node.name)),
        );
        advice
    }

    fn readers_of<'a>(&'a self, version: &'a [u8]) -> impl Iterator<Item = &'a FileReader> {
        self.readers
            .iter()
            .filter(move |reader| reader.file_id == version)
    }

    fn lines(&self, check: &Check) -> Vec<String> {
        let mut lines = vec![format!("/{}: {}", escape(&self.path), self.verdict)];
        lines.extend(
            self.reasons
                .iter()
                .map(|reason| format!("  - {}", escape(reason.as_bytes()))),
        );
        lines.extend(
            self.advice
                .iter()
                .map(|advice| format!("  > {}", escape(advice.as_bytes()))),
        );
        lines.push(String::new());
        let mut facts = Table::bare(&[Align::Left, Align::Left]);
        let mut row = |key: &str, value: String| facts.row(vec![key.into(), value]);
        row(
            "inode",
            format!(
                "{}, {}",
                self.attr.ino,
                counted(u64::from(self.attr.nlink), "name")
            ),
        );
        row(
            "size",
            format!("{} ({})", self.attr.size, bytes(self.attr.size)),
        );
        row("modified", format!("{} UTC", utc(self.attr.mtime_ns)));
        if let (
            Some(id),
            Some(Layout::Replicated {
                chunk_size, chunks, ..
            }),
        ) = (self.attr.file_id, &self.layout)
        {
            row(
                "version",
                format!(
                    "{id}, {} of {}",
                    counted(chunks.len() as u64, "chunk"),
                    bytes(u64::from(*chunk_size))
                ),
            );
        }
        for writer in &self.writers {
            let client = escape(writer.client.as_bytes());
            let since = utc(writer.opened_ns);
            row(
                "writer",
                format!("{client} (session {}) since {since} UTC", writer.session_id),
            );
        }
        for reader in self.readers_of(self.attr.file_id.as_ref().map_or(&[], |id| id.as_bytes())) {
            row(
                "reader",
                format!(
                    "{} (session {})",
                    escape(reader.client.as_bytes()),
                    reader.session_id
                ),
            );
        }
        for entry in self.earlier.iter().take(EARLIER_SHOWN) {
            let size = bytes(entry.size);
            let reason = trash::reason(entry);
            let at = utc(entry.at_ns);
            let open = match self.readers_of(&entry.file_id).count() {
                0 => String::new(),
                n => format!(", open in {}", counted(n as u64, "client")),
            };
            row(
                "earlier",
                format!("{}, {size}, {reason} {at} UTC{open}", hex(&entry.file_id)),
            );
        }
        if let Some(more @ 1..) = self.earlier.len().checked_sub(EARLIER_SHOWN) {
            row(
                "",
                format!(
                    "and {more} more: `dfsctl trash list --prefix /{}`",
                    escape(&self.path)
                ),
            );
        }
        lines.extend(facts.lines());
        if !self.nodes.is_empty() {
            lines.push(String::new());
            lines.extend(self.node_lines());
        }
        let shown = self
            .total
            .findings
            .iter()
            .filter(|(_, f)| f.is_fault() || f.health != ChunkHealth::Full);
        for (_, finding) in shown {
            lines.push(format!(
                "chunk {} ({}): {}",
                finding.index,
                finding.chunk,
                finding_words(check, finding)
            ));
        }
        for (name, state, error) in check.not_asked() {
            lines.push(format!(
                "could not ask {} ({state}): {}",
                escape(name.as_bytes()),
                escape(error.as_bytes())
            ));
        }
        lines
    }

    fn node_lines(&self) -> Vec<String> {
        let columns = [
            ("STORAGE", Align::Left),
            ("STATE", Align::Left),
            ("SILENT", Align::Right),
            ("COPIES", Align::Right),
        ];
        let more = [
            ("ANSWERED IN", Align::Right),
            ("BLOCK READ IN", Align::Right),
            ("LAST VERIFIED (UTC)", Align::Left),
        ];
        let mut table = Table::new(&[&columns[..], &more].concat());
        let time = |took: &Option<Duration>| {
            took.map_or_else(
                || "-".into(),
                |took| format!("{:.1} ms", took.as_secs_f64() * 1000.0),
            )
        };
        for Holder {
            node,
            copies,
            answer,
            read,
            verified_ns,
        } in &self.nodes
        {
            table.row(vec![
                escape(node.name.as_bytes()),
                if node.state == "alive" {
                    node.state.clone()
                } else {
                    node.state.to_uppercase()
                },
                seconds(node.silent_ms),
                copies.to_string(),
                time(answer),
                time(read),
                verified_ns.map_or_else(|| "when written".into(), utc),
            ]);
        }
        table.lines()
    }

    fn json(&self, check: &Check) -> Value {
        let mut object = Map::new();
        json_name(&mut object, "path", &[b"/", self.path.as_slice()].concat());
        let holes = match &self.layout {
            Some(Layout::Replicated { chunks, .. }) => {
                chunks.iter().filter(|chunk| chunk.is_hole()).count()
            }
            None => 0,
        };
        let writer = |writer: &FileWriter| {
            json!({
                "client": writer.client, "session": writer.session_id, "opened_ns": writer.opened_ns,
                "publications": writer.publications, "chunks": writer.chunks,
            })
        };
        let current = self
            .attr
            .file_id
            .map(|id| id.as_bytes().to_vec())
            .unwrap_or_default();
        let reader =
            |reader: &FileReader| json!({ "client": reader.client, "session": reader.session_id });
        let earlier = |entry: &TrashEntry| {
            json!({
                "file_id": hex(&entry.file_id), "size": entry.size, "reason": trash::reason(entry), "at_ns": entry.at_ns,
                "expires_ns": entry.expires_ns, "readers": self.readers_of(&entry.file_id).map(reader).collect::<Vec<_>>(),
            })
        };
        let node = |holder: &Holder| {
            json!({
                "node": holder.node.name, "state": holder.node.state, "silent_ms": holder.node.silent_ms,
                "copies": holder.copies, "answer_ms": holder.answer.map(|took| took.as_secs_f64() * 1000.0),
                "read_ms": holder.read.map(|took| took.as_secs_f64() * 1000.0), "verified_ns": holder.verified_ns,
            })
        };
        let finding = |(_, finding): &(Vec<u8>, dfs_client::fsck::Finding)| {
            let mut object = Map::new();
            finding_json(&mut object, check, finding);
            Value::Object(object)
        };
        let facts = json!({
            "ino": self.attr.ino.0,
            "kind": super::namespace::kind_name(self.attr.kind),
            "size": self.attr.size,
            "nlink": self.attr.nlink,
            "file_id": self.attr.file_id.map(|id| id.to_string()),
            "verdict": self.verdict,
            "reasons": self.reasons,
            "advice": self.advice,
            "chunks": self.total.looked.chunks,
            "holes": holes,
            "writers": self.writers.iter().map(writer).collect::<Vec<_>>(),
            "readers": self.readers_of(&current).map(reader).collect::<Vec<_>>(),
            "earlier": self.earlier.iter().map(earlier).collect::<Vec<_>>(),
            "nodes": self.nodes.iter().map(node).collect::<Vec<_>>(),
            "not_asked": not_asked_json(check),
            "findings": self.total.findings.iter().map(finding).collect::<Vec<_>>(),
        });
        if let Value::Object(facts) = facts {
            object.extend(facts);
        }
        Value::Object(object)
    }
}
