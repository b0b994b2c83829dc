//! Moves chunks until all storage nodes are about equally full and all copies are spread as far as possible:
//! `rebalance start`, `rebalance stop`, `rebalance status`.
//!
//! All verbs print the same JSON: `{running, started_ns, ended_ns, chunks, bytes, active, bytes_per_s, even, nodes:
//! [{id, name, bytes, capacity_bytes, even}], badly_spread: {chunks, at_ns}}`. Times are in nanoseconds since the Unix
//! epoch, or 0 if unset. `badly_spread` is `null` until the leader has looked at all chunks.

use clap::{Args, Subcommand};
use dfs_proto::v1::{self, RebalanceVerb as Wire};
use serde_json::json;

use crate::{
    context::Context,
    failure::Failure,
    health::BadlySpread,
    text::{Align, Table, bytes, counted, escape, utc},
};

/// `dfsctl rebalance`.
#[derive(Args, Debug)]
#[command(long_about = "\
Move chunks from full storage nodes to empty ones

Copies of a chunk that are in one rack or on one machine are also moved apart, if there is room elsewhere. When this is
done, the rebalance ends as soon as every node in service is within a tenth of the mean fill, or nothing more can move
without putting copies into fewer failure domains. Moves use a quarter of the limits of repair and wait for repairs. The
old copy of a moved chunk is deleted once the other copies are confirmed.")]
pub struct Rebalance {
    /// What to do.
    #[command(subcommand)]
    pub verb: RebalanceVerb,
}

/// What to do about the filling of the storage nodes.
#[derive(Subcommand, Clone, Copy, Debug)]
pub enum RebalanceVerb {
    /// Start moving chunks; ends by itself
    Start,
    /// Start no more moves; finish those already copied
    Stop,
    /// Show how evenly the nodes are filled, how many chunks are badly spread, and the progress
    Status,
}

pub(super) fn run(context: &Context, args: &Rebalance) -> Result<(), Failure> {
    let verb = match args.verb {
        RebalanceVerb::Start => Wire::Start,
        RebalanceVerb::Stop => Wire::Stop,
        RebalanceVerb::Status => Wire::Status,
    };
    let answer = context.with_dfs(async |dfs| Ok(dfs.rebalance(verb).await?))?;
    if !context.out.json {
        return context.out.lines(&lines(&answer));
    }
    let node = |node: &v1::NodeFill| {
        json!({
            "id": node.node_id, "name": node.name, "bytes": node.bytes, "capacity_bytes": node.capacity_bytes, "even": node.even,
        })
    };
    context.out.value(&json!({
        "running": answer.running,
        "started_ns": answer.started_ns,
        "ended_ns": answer.ended_ns,
        "chunks": answer.chunks,
        "bytes": answer.bytes,
        "active": answer.active,
        "bytes_per_s": answer.bytes_per_s,
        "even": answer.nodes.iter().all(|node| node.even),
        "nodes": answer.nodes.iter().map(node).collect::<Vec<_>>(),
        "badly_spread": answer.badly_spread.map(BadlySpread::from),
    }))
}

fn lines(answer: &v1::RebalanceResponse) -> Vec<String> {
    let moved = format!(
        "{} ({}) moved",
        counted(answer.chunks, "chunk"),
        bytes(answer.bytes)
    );
    let mut lines = vec![match (answer.running, answer.started_ns) {
        (true, started) => format!(
            "running since {} UTC: {moved}, {} on the way at {}/s",
            utc(started),
            answer.active,
            // A rate is never negative, and `as` saturates at the largest value.
            bytes(answer.bytes_per_s as u64)
        ),
        (false, 0) => "not running".to_owned(),
        (false, _) => format!(
            "not running; the last one ended at {} UTC: {moved}",
            utc(answer.ended_ns)
        ),
    }];
    if let Some(words) = answer
        .badly_spread
        .map(BadlySpread::from)
        .and_then(BadlySpread::words)
    {
        lines.push(if answer.running {
            words
        } else {
            format!("{words}: `dfsctl rebalance start` spreads them")
        });
    }
    let mut table = Table::new(&[
        ("STORAGE", Align::Left),
        ("CHUNKS' BYTES", Align::Right),
        ("CAPACITY", Align::Right),
        ("FILL", Align::Right),
        ("EVEN", Align::Left),
    ]);
    for node in &answer.nodes {
        table.row(vec![
            escape(node.name.as_bytes()),
            bytes(node.bytes),
            bytes(node.capacity_bytes),
            format!(
                "{:.2} %",
                node.bytes as f64 * 100.0 / node.capacity_bytes.max(1) as f64
            ),
            if node.even { "yes" } else { "NO" }.into(),
        ]);
    }
    lines.extend(table.lines());
    lines
}
