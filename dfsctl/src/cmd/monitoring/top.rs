//! `top`: the load of the cluster by client, directory and storage node.
//!
//! `sample` fetches the data, `table` turns it into sorted rows, `state` holds the selection and
//! the history, `render` draws a frame, and `screen` owns the terminal. Requests run concurrently
//! with the input loop, so an unreachable cluster never delays a key.
//!
//! JSON: `{time_ns, health, checks, replicated, client_total, node_total, clients, directories,
//! nodes}`. The totals and each element of the arrays have `operations_per_s`, `read_bytes_per_s`,
//! `written_bytes_per_s`, `errors_per_s`, `mean_latency_us` and `p99_latency_us`. A client also has
//! `session_id` and `description`, a directory `ino` and `path` (`null` if it has none), and a node
//! `id`, `name` and `state`.

mod render;
mod sample;
mod screen;
mod state;
mod table;

use std::{
    env,
    io::{self, IsTerminal as _},
    pin::pin,
    time::Duration,
};

use clap::Args;
use crossterm::event::Event;
use dfs_admin_views::{connection::Connection, error::CliError, exit::ExitStatus};
use dfs_types::units::HumanDuration;
use futures::{StreamExt as _, stream};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{self, MissedTickBehavior},
};

use self::{
    sample::ClusterSample,
    screen::Screen,
    state::{KeyAction, TopState},
    table::{LoadTable, SortColumn, SortOrder, TopTab},
};
use crate::{context::Context, global_args::GlobalArgs, table::Table};

/// Time without a response after which the screen reports the cluster as unreachable. An election
/// takes less than 2 s.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of the requests for a single sample.
const ONCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest refresh interval, which limits the load on the leader.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The longest refresh interval.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// `dfsctl top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// Time between refreshes
    #[arg(long, value_name = "TIME", default_value = "1s")]
    pub interval: HumanDuration,
    /// Print the current load and exit
    #[arg(long)]
    pub once: bool,
}

impl TopArgs {
    /// Whether log lines would be written over the interactive screen.
    pub(crate) fn conflicts_with_logs(&self, global: &GlobalArgs) -> bool {
        self.is_interactive(global) && io::stderr().is_terminal()
    }

    fn is_interactive(&self, global: &GlobalArgs) -> bool {
        !self.once
            && !global.json
            && io::stdin().is_terminal()
            && io::stdout().is_terminal()
            && env::var_os("TERM").is_none_or(|name| name != "dumb")
    }
}

pub(crate) fn run(context: &Context, args: &TopArgs) -> Result<(), CliError> {
    if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&args.interval.0) {
        return Err(CliError::usage(format!(
            "cannot refresh every {}: --interval must be between {} and {}",
            args.interval,
            HumanDuration(INTERVAL_MIN),
            HumanDuration(INTERVAL_MAX)
        )));
    }
    if args.is_interactive(&context.global) {
        return context.with_client(async |dfs| run_interactive(dfs, args).await);
    }
    let sample = context.with_client(async |dfs| ClusterSample::fetch(dfs, ONCE_TIMEOUT).await)?;
    context.out.print(&sample, &text_lines(&sample))
}

/// Runs until the user quits. Dropping the future, as a signal does, restores the terminal.
async fn run_interactive(dfs: &Connection, args: &TopArgs) -> Result<(), CliError> {
    let mut refresh = time::interval(args.interval.0);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut samples = pin!(stream::unfold(refresh, |mut refresh| async move {
        refresh.tick().await;
        Some((ClusterSample::fetch(dfs, REFRESH_TIMEOUT).await, refresh))
    }));
    // Handle SIGQUIT, because its default action would leave the terminal in raw mode.
    let mut quit_signal = signal(SignalKind::quit())
        .map_err(|error| CliError::io("cannot handle SIGQUIT", &error))?;
    // Redraw every second, so that the displayed age of the data advances while the cluster is
    // unreachable.
    let mut redraw = time::interval(Duration::from_secs(1));
    redraw.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut state = TopState::default();
    let mut screen = Screen::enter().map_err(terminal_error)?;
    let mut events = screen::read_events().map_err(terminal_error)?;
    loop {
        screen
            .draw(|frame| render::draw(frame, &state))
            .map_err(terminal_error)?;
        tokio::select! {
            Some(result) = samples.next() => match result {
                Ok(sample) => state.record_sample(sample),
                // Retrying cannot help with rejected credentials.
                Err(error) if error.exit == ExitStatus::Denied => return Err(error),
                Err(error) => state.record_failure(error),
            },
            Some(event) = events.recv() => {
                // Other events, such as a resize, only need the next frame.
                if let Event::Key(key) = event.map_err(terminal_error)? {
                    match state.handle_key(key) {
                        KeyAction::Continue => {}
                        KeyAction::Repaint => screen.repaint().map_err(terminal_error)?,
                        KeyAction::Suspend => screen = screen.suspend().map_err(terminal_error)?,
                        KeyAction::Quit => return Ok(()),
                    }
                }
            }
            _ = redraw.tick() => {}
            _ = quit_signal.recv() => return Err(CliError::local("the command was interrupted")),
        }
    }
}

fn terminal_error(error: io::Error) -> CliError {
    CliError::io("cannot use the terminal", &error).hint("--once prints the load as plain text")
}

fn text_lines(sample: &ClusterSample) -> Vec<String> {
    let mut lines = sample.status.summary();
    let mut tables = vec![LoadTable::totals(sample)];
    tables.extend(TopTab::All.tables(sample, SortOrder::default()));

    // One table, so that the columns of all sections are aligned.
    let mut rows: Vec<([String; 6], &str)> = Vec::new();
    for table in tables {
        rows.push(Default::default());
        let titles = SortColumn::NUMERIC.map(|column| column.title().to_owned());
        rows.push((titles, table.title));
        for row in table.rows {
            rows.push((
                SortColumn::NUMERIC.map(|column| column.format(row)),
                &row.label,
            ));
        }
    }
    let mut text = Table::new(&rows);
    for index in 0..SortColumn::NUMERIC.len() {
        text = text.right("", |(cells, _)| &cells[index]);
    }
    lines.extend(text.left("", |(_, label)| label).lines());
    lines
}
