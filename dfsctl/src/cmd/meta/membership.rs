//! Membership changes and leader transfer.

use std::{cell::RefCell, time::Duration};

use dfs_admin_views::error::CliError;
use dfs_proto::v1::{
    MembershipProgress, RemoveMetaNodeRequest, TransferLeaderRequest, TransferLeaderResponse,
};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::json;

use crate::context::Context;

pub(super) fn add(
    context: &Context,
    name: &str,
    address: &str,
    replaces: Option<&String>,
) -> Result<(), CliError> {
    let out = context.out;
    let bar = bar(context);
    let last_step = RefCell::new(String::new());
    let step = |change: &MembershipProgress| {
        bar.set_message(change.step.clone());
        bar.set_length(change.target_index.max(1));
        bar.set_position(change.matched_index);
        if last_step.replace(change.step.clone()) == change.step {
            return;
        }
        if out.json {
            // A failure to print progress must not abort the change.
            drop(out.print_json(change));
        } else if !out.shows_progress() {
            out.note(&change.step);
        }
    };
    let replaced = replaces.map(String::as_str);
    let result = context.with_client(async |dfs| {
        Ok(dfs
            .admin()
            .add_meta_node(name, address, replaced, step)
            .await?)
    });
    bar.finish_and_clear();
    result.map_err(|error| match error.hint {
        Some(_) => error
            .hint("`dfsctl meta status` shows the progress; run the same command again to resume"),
        None => error,
    })?;
    let mut text = format!("{name} at {address} is now a metadata node");
    if let Some(old) = replaced {
        text += &format!(" and has replaced {old}");
    }
    let view = json!({ "added": name, "address": address, "replaced": replaced });
    out.print(&view, &[text])?;
    out.note(
        "running clients and storage nodes discover it within 20 seconds; also add its \
         address to fstab, storage.toml and the meta.toml of the other nodes",
    );
    out.note(
        "if one metadata node formed the cluster alone, set `join` instead of `peers` in its \
         meta.toml",
    );
    Ok(())
}

pub(super) fn remove(context: &Context, name: &str) -> Result<(), CliError> {
    let request = RemoveMetaNodeRequest {
        name: name.to_owned(),
    };
    let voters = context.send(request)?.voters;
    let text = format!(
        "{name} is no longer a metadata node; remaining: {}",
        voters.join(", ")
    );
    context
        .out
        .print(&json!({ "removed": name, "voters": voters }), &[text])?;
    if voters.len().is_multiple_of(2) {
        context.out.warn(format!(
            "{} metadata nodes tolerate no more failures than {}",
            voters.len(),
            voters.len() - 1
        ));
    }
    Ok(())
}

pub(super) fn transfer_leader(context: &Context, to: Option<&str>) -> Result<(), CliError> {
    let to = to.unwrap_or_default().to_owned();
    let TransferLeaderResponse { leader, pause_us } = context.send(TransferLeaderRequest { to })?;
    let pause_ms = pause_us as f64 / 1000.0;
    let text = format!("{leader} is now the leader, after a pause of {pause_ms:.1} ms");
    context
        .out
        .print(&json!({ "leader": leader, "pause_us": pause_us }), &[text])
}

fn bar(context: &Context) -> ProgressBar {
    if !context.out.shows_progress() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} {eta}")
        .expect("the template is valid");
    let bar =
        ProgressBar::with_draw_target(Some(1), ProgressDrawTarget::stderr()).with_style(style);
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
