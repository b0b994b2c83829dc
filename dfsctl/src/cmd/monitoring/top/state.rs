//! The state of the interactive screen, and the effect of keys on it.

use std::{collections::VecDeque, time::Duration};

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use dfs_admin_views::error::CliError;
use dfs_proto::v1::Load;
use strum::VariantArray;
use tokio::time::Instant;

use super::{
    sample::ClusterSample,
    table::{LoadTable, SortOrder, TopTab},
};

/// Number of refreshes that are kept for the sparklines; enough for a terminal of 1,000 columns.
const HISTORY_MAX: usize = 256;
/// Rows that Page Up and Page Down move the selection by.
const PAGE_ROWS: usize = 10;

/// The effect of a key outside of [`TopState`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyAction {
    Continue,
    /// Clear the terminal and draw every cell again.
    Repaint,
    /// Stop the process, as Ctrl-Z does outside of raw mode.
    Suspend,
    Quit,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum RefreshMode {
    #[default]
    Live,
    /// New samples are discarded.
    Paused,
}

/// The displayed data and the user's choices.
#[derive(Default)]
pub(super) struct TopState {
    tab: TopTab,
    order: SortOrder,
    mode: RefreshMode,
    /// Index of the selected row in a tab with one table. May exceed the current row count.
    selected: usize,
    /// The displayed sample and the time of its arrival.
    sample: Option<(ClusterSample, Instant)>,
    /// The error of the last refresh, if it failed.
    failure: Option<CliError>,
    /// The total load of the clients at each refresh, newest first; `None` for a failed refresh.
    history: VecDeque<Option<Load>>,
}

impl TopState {
    pub(super) fn record_sample(&mut self, sample: ClusterSample) {
        self.failure = None;
        if !self.is_paused() {
            self.push_history(Some(sample.client_total.load));
            self.sample = Some((sample, Instant::now()));
        }
    }

    /// Keeps the last sample, because it may show the cause of the outage.
    pub(super) fn record_failure(&mut self, error: CliError) {
        self.failure = Some(error);
        if !self.is_paused() {
            self.push_history(None);
        }
    }

    fn push_history(&mut self, load: Option<Load>) {
        self.history.push_front(load);
        self.history.truncate(HISTORY_MAX);
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent) -> KeyAction {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => KeyAction::Quit,
                KeyCode::Char('l') => KeyAction::Repaint,
                KeyCode::Char('z') => KeyAction::Suspend,
                _ => KeyAction::Continue,
            };
        }
        let column = self.order.column();
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return KeyAction::Quit,
            KeyCode::Char('1') => self.show(TopTab::All),
            KeyCode::Char('2') => self.show(TopTab::Clients),
            KeyCode::Char('3') => self.show(TopTab::Directories),
            KeyCode::Char('4') => self.show(TopTab::Nodes),
            KeyCode::Tab | KeyCode::Right => self.show(cycle(self.tab, 1)),
            KeyCode::BackTab | KeyCode::Left => self.show(cycle(self.tab, -1)),
            KeyCode::Char('s' | '>') => self.order = SortOrder::new(cycle(column, 1)),
            KeyCode::Char('S' | '<') => self.order = SortOrder::new(cycle(column, -1)),
            KeyCode::Char('r') => self.order = self.order.reversed(),
            KeyCode::Char('p' | ' ') => {
                self.mode = match self.mode {
                    RefreshMode::Live => RefreshMode::Paused,
                    RefreshMode::Paused => RefreshMode::Live,
                };
            }
            KeyCode::Up | KeyCode::Char('k') => self.selected = self.selected().saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => self.selected = self.selected() + 1,
            KeyCode::PageUp => self.selected = self.selected().saturating_sub(PAGE_ROWS),
            KeyCode::PageDown => self.selected = self.selected() + PAGE_ROWS,
            KeyCode::Home | KeyCode::Char('g') => self.selected = 0,
            KeyCode::End | KeyCode::Char('G') => self.selected = usize::MAX,
            _ => {}
        }
        KeyAction::Continue
    }

    fn show(&mut self, tab: TopTab) {
        self.tab = tab;
        self.selected = 0;
    }

    pub(super) fn tab(&self) -> TopTab {
        self.tab
    }

    pub(super) fn order(&self) -> SortOrder {
        self.order
    }

    pub(super) fn is_paused(&self) -> bool {
        self.mode == RefreshMode::Paused
    }

    /// Index of the selected row in the first table; 0 if it is empty.
    pub(super) fn selected(&self) -> usize {
        let row_count = self.tables().first().map_or(0, |table| table.rows.len());
        self.selected.min(row_count.saturating_sub(1))
    }

    /// The tables of the current tab; none before the first sample.
    pub(super) fn tables(&self) -> Vec<LoadTable<'_>> {
        self.sample()
            .map(|sample| self.tab.tables(sample, self.order))
            .unwrap_or_default()
    }

    pub(super) fn sample(&self) -> Option<&ClusterSample> {
        self.sample.as_ref().map(|(sample, _)| sample)
    }

    pub(super) fn sample_age(&self) -> Option<Duration> {
        self.sample.as_ref().map(|(_, arrival)| arrival.elapsed())
    }

    pub(super) fn failure(&self) -> Option<&CliError> {
        self.failure.as_ref()
    }

    /// The total load of the clients at each refresh, newest first; `None` for a failed refresh.
    pub(super) fn history(&self) -> impl Iterator<Item = Option<&Load>> {
        self.history.iter().map(Option::as_ref)
    }
}

/// The variant `step` positions after `current`, wrapping around.
fn cycle<T: VariantArray + Copy + PartialEq>(current: T, step: isize) -> T {
    let count = T::VARIANTS.len();
    let position = T::VARIANTS.iter().position(|variant| *variant == current);
    T::VARIANTS[(position.unwrap_or(0) + count).saturating_add_signed(step) % count]
}
