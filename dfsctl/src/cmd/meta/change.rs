//! Changes of the membership and of the leader.

use std::{cell::RefCell, time::Duration};

use dfs_proto::v1::MetaChange;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;

use crate::{context::Context, failure::Failure};

pub(super) fn add(
    context: &Context,
    name: &str,
    address: &str,
    replaces: Option<&String>,
) -> Result<(), Failure> {
    let out = context.out;
    let bar = bar(context);
    let last = RefCell::new(String::new());
    let step = |change: &MetaChange| {
        bar.set_message(change.step.clone());
        bar.set_length(change.want_index.max(1));
        bar.set_position(change.have_index);
        if last.replace(change.step.clone()) == change.step {
            return;
        }
        if out.json {
            let line = json!({ "step": change.step, "have_index": change.have_index, "want_index": change.want_index });
            // Only the result matters; it is no error if the steps cannot be printed.
            drop(out.value(&line));
        } else if !out.shows_progress() {
            out.note(&change.step);
        }
    };
    let replaced = replaces.map(String::as_str);
    let done =
        context.with_dfs(async |dfs| Ok(dfs.add_meta_node(name, address, replaced, step).await?));
    bar.finish_and_clear();
    done.map_err(|failure| match failure.hint {
        Some(_) => {
            failure.hint("`dfsctl meta status` shows how far it is; run the same command again to continue from there")
        }
        None => failure,
    })?;
    if out.json {
        return out.value(&json!({ "added": name, "address": address, "replaced": replaced }));
    }
    match replaced {
        Some(old) => out.line(format!(
            "{name} at {address} is now a metadata node; {old} no longer is one"
        ))?,
        None => out.line(format!("{name} at {address} is now a metadata node"))?,
    }
    out.note(
        "running clients and storage nodes learn of it within 20 seconds; also add it to the addresses in fstab, \
         storage.toml and the meta.toml of the others, from which they start",
    );
    out.note(
        "a metadata node that formed the cluster alone needs `join` instead of `peers` in its meta.toml from now on",
    );
    Ok(())
}

pub(super) fn remove(context: &Context, name: &str) -> Result<(), Failure> {
    let voters = context.with_dfs(async |dfs| Ok(dfs.remove_meta_node(name).await?))?;
    if context.out.json {
        return context
            .out
            .value(&json!({ "removed": name, "voters": voters }));
    }
    context.out.line(format!(
        "{name} is no longer a metadata node; the remaining ones are {}",
        voters.join(", ")
    ))?;
    if voters.len().is_multiple_of(2) {
        context.out.warn(format!(
            "{} metadata nodes survive no more failures than {}",
            voters.len(),
            voters.len() - 1
        ));
    }
    Ok(())
}

pub(super) fn transfer_leader(context: &Context, to: Option<&str>) -> Result<(), Failure> {
    let (leader, pause) = context.with_dfs(async |dfs| Ok(dfs.transfer_leader(to).await?))?;
    if context.out.json {
        let pause_us = u64::try_from(pause.as_micros()).unwrap_or(u64::MAX);
        return context
            .out
            .value(&json!({ "leader": leader, "pause_us": pause_us }));
    }
    context.out.line(format!(
        "{leader} is now the leader, after a pause of {:.1} ms",
        pause.as_secs_f64() * 1000.0
    ))
}

fn bar(context: &Context) -> ProgressBar {
    if !context.out.shows_progress() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} {eta}")
        .expect("the template is right");
    let bar =
        ProgressBar::with_draw_target(Some(1), ProgressDrawTarget::stderr()).with_style(style);
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
