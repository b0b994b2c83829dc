//! Draws one frame of `top`.
//!
//! The layout is designed for 80 x 24. A smaller terminal loses the charts and then columns. Only
//! the 16 named colors are used, on the default background, so that light and dark themes both
//! work, and no information is conveyed by color alone.

use dfs_admin_views::{
    exit::ExitStatus,
    format::{bytes, escape, format_duration_ms, format_rate, format_utc, pluralize},
    health::HealthLevel,
};
use dfs_proto::v1::NodeState;
use ratatui::{
    Frame,
    layout::{Constraint, Layout, Rect},
    style::{Color, Modifier, Style, Stylize as _},
    text::{Line, Span},
    widgets::{Block, BorderType, Paragraph, RenderDirection, Sparkline, Wrap},
};
use strum::VariantArray as _;

use super::{
    sample::{ClusterSample, LoadRow},
    state::TopState,
    table::{LoadTable, SortColumn, SortOrder, TopTab},
};

/// The smallest usable terminal.
const WIDTH_MIN: u16 = 42;
const HEIGHT_MIN: u16 = 10;
/// The width below which the charts are omitted.
const CHARTS_WIDTH_MIN: u16 = 64;
/// Numeric columns are omitted until the name has this many columns.
const NAME_WIDTH_MIN: usize = 18;

/// The charts of the clients' total load: title, value, unit and color.
const CHARTS: [(&str, SortColumn, &str, Color); 4] = [
    ("Operations", SortColumn::Ops, "/s", Color::Cyan),
    ("Read", SortColumn::Read, "/s", Color::Green),
    ("Write", SortColumn::Write, "/s", Color::Magenta),
    ("Latency p99", SortColumn::P99, "", Color::Yellow),
];

/// The footer's keys, most important first.
const KEYS: [(&str, &str); 6] = [
    ("q", "quit"),
    ("1-4", "view"),
    ("s", "sort"),
    ("r", "reverse"),
    ("p", "pause"),
    ("↑↓", "scroll"),
];

pub(super) fn draw(frame: &mut Frame, state: &TopState) {
    let area = frame.area();
    if area.width < WIDTH_MIN || area.height < HEIGHT_MIN {
        let text = format!("Terminal too small: {WIDTH_MIN}x{HEIGHT_MIN} is needed. q quits.");
        frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), area);
        return;
    }
    let charts_height = match area.height {
        _ if area.width < CHARTS_WIDTH_MIN => 0,
        ..20 => 0,
        20..32 => 5,
        32.. => 8,
    };
    let [summary, message, charts, tabs, body, footer] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Length(charts_height),
        Constraint::Length(1),
        Constraint::Fill(1),
        Constraint::Length(1),
    ])
    .areas(area);

    draw_header(frame, summary, message, state);
    draw_charts(frame, charts, state);
    draw_tabs(frame, tabs, state);
    match &state.tables()[..] {
        [] => {}
        [table] => draw_scrolling_table(frame, body, table, state),
        tables => draw_stacked_tables(frame, body, tables, state.order()),
    }
    draw_footer(frame, footer, state);
    if state.failure().is_some() {
        let stale = charts.union(body);
        frame.buffer_mut().set_style(stale, Modifier::DIM);
    }
}

fn badge(text: &str, color: Color) -> Span<'static> {
    format!(" {text} ").fg(color).reversed().bold()
}

fn draw_header(frame: &mut Frame, summary_area: Rect, message_area: Rect, state: &TopState) {
    let width = usize::from(summary_area.width);
    let mut summary = Line::from("dfs ".bold());
    let message = match (state.failure(), state.sample()) {
        (Some(error), _) => {
            let label = match error.exit {
                ExitStatus::Unreachable => "CLUSTER UNREACHABLE",
                _ => "REFRESH FAILED",
            };
            summary.push_span(badge(label, Color::Red));
            summary.push_span("  retrying");
            if let Some(age) = state.sample_age() {
                let age = format_duration_ms(age.as_millis() as u64);
                summary.push_span(format!("; the data below is {age} old"));
            }
            escape(error.message.as_bytes()).red()
        }
        (None, Some(sample)) => {
            let level = sample.status.health.level;
            summary.push_span(badge(&format!("HEALTH {level}"), health_color(level)));
            for fact in cluster_facts(sample) {
                push_if_fits(&mut summary, [format!("  {fact}").into()], width);
            }
            health_message(sample)
        }
        (None, None) => {
            summary.push_span(badge("CONNECTING", Color::Yellow));
            "waiting for the metadata leader".dim()
        }
    };
    frame.render_widget(summary, summary_area);
    let text = truncate(&message.content, width);
    frame.render_widget(Span::styled(text, message.style), message_area);
}

fn health_color(level: HealthLevel) -> Color {
    match level {
        HealthLevel::Ok => Color::Green,
        HealthLevel::Warn => Color::Yellow,
        HealthLevel::Err => Color::Red,
    }
}

fn cluster_facts(sample: &ClusterSample) -> [String; 4] {
    let status = &sample.status;
    let members = &status.meta.members;
    let reachable = members.iter().filter(|member| member.reachable).count();
    let nodes = || {
        let nodes = status.nodes.iter();
        nodes.filter(|node| node.state != NodeState::Decommissioned)
    };
    let up = nodes()
        .filter(|node| !matches!(node.state, NodeState::Suspect | NodeState::Dead))
        .count();
    let used = nodes().fold(0, |sum: u64, node| sum.saturating_add(node.used_bytes));
    let capacity = nodes().fold(0, |sum: u64, node| sum.saturating_add(node.capacity_bytes));
    [
        format!("metadata {reachable}/{}", members.len()),
        format!("storage {up}/{}", nodes().count()),
        format!("used {} of {}", bytes(used), bytes(capacity)),
        pluralize(status.sessions, "session"),
    ]
}

/// The most severe failed check, or else the totals that no chart shows.
fn health_message(sample: &ClusterSample) -> Span<'static> {
    match &sample.status.health.checks[..] {
        [] => {
            let nodes = sample.node_total.load;
            let text = format!(
                "storage nodes: {} requests/s, read {}/s, write {}/s",
                format_rate(nodes.operations_per_s),
                bytes(nodes.read_bytes_per_s as u64),
                bytes(nodes.written_bytes_per_s as u64)
            );
            text.dim()
        }
        [check] => escape(check.message.as_bytes()).fg(health_color(check.level)),
        checks @ [first, ..] => {
            let message = escape(first.message.as_bytes());
            format!("1 of {} failed checks: {message}", checks.len()).fg(health_color(first.level))
        }
    }
}

fn draw_charts(frame: &mut Frame, area: Rect, state: &TopState) {
    if area.is_empty() {
        return;
    }
    let areas: [Rect; 4] = Layout::horizontal([Constraint::Fill(1); 4]).areas(area);
    for ((title, column, unit, color), area) in CHARTS.into_iter().zip(areas) {
        let visible = state.history().take(usize::from(area.width - 2));
        let values: Vec<Option<f64>> = visible
            .map(|load| load.map(|load| column.value(load)))
            .collect();
        let peak = values.iter().flatten().copied().fold(0.0, f64::max);
        let mut block = Block::bordered()
            .border_type(BorderType::Rounded)
            .border_style(Modifier::DIM)
            .title(format!(" {title} ").not_dim());
        if peak > 0.0 {
            let label = format!(" max {} ", column.format_value(peak));
            block = block.title_bottom(Line::from(label).right_aligned());
        }
        let [value_area, chart_area] =
            Layout::vertical([Constraint::Length(1), Constraint::Fill(1)]).areas(block.inner(area));
        frame.render_widget(block, area);

        let current = match values.first() {
            Some(Some(value)) => format!("{}{unit} ", column.format_value(*value)),
            Some(None) | None => "- ".to_owned(),
        };
        frame.render_widget(Line::from(current.bold()).right_aligned(), value_area);

        // Heights in eighths of a cell, rounded up so that any activity is visible.
        let eighths = u64::from(chart_area.height) * 8;
        let bars = values
            .iter()
            .map(|value| value.map(|value| (value / peak * eighths as f64).ceil() as u64));
        let sparkline = Sparkline::default()
            .data(bars)
            .max(eighths)
            .direction(RenderDirection::RightToLeft)
            .style(color)
            .absent_value_symbol("·");
        frame.render_widget(sparkline, chart_area);
    }
}

fn draw_tabs(frame: &mut Frame, area: Rect, state: &TopState) {
    let mut tabs = Line::default();
    for (index, tab) in TopTab::VARIANTS.iter().enumerate() {
        let label = format!("{} {tab}", index + 1);
        tabs.push_span(if *tab == state.tab() {
            format!("[{label}]").cyan().bold()
        } else {
            format!(" {label} ").into()
        });
    }
    if let Some(sample) = state.sample() {
        let time = format!("{} UTC", format_utc(sample.time_ns));
        if tabs.width() + time.len() < usize::from(area.width) {
            frame.render_widget(Line::from(time.dim()).right_aligned(), area);
        }
    }
    frame.render_widget(tabs, area);
}

fn draw_footer(frame: &mut Frame, area: Rect, state: &TopState) {
    let mut line = Line::default();
    if state.is_paused() {
        line.push_span(badge("PAUSED", Color::Yellow));
    }
    for (key, action) in KEYS {
        let action = match action {
            "pause" if state.is_paused() => "resume",
            "scroll" if state.tab() == TopTab::All => continue,
            action => action,
        };
        let spans = [format!(" {key}").cyan().bold(), format!(" {action} ").dim()];
        push_if_fits(&mut line, spans, usize::from(area.width));
    }
    frame.render_widget(line, area);
}

fn push_if_fits<const N: usize>(line: &mut Line<'static>, spans: [Span<'static>; N], width: usize) {
    if line.width() + spans.iter().map(Span::width).sum::<usize>() <= width {
        line.extend(spans);
    }
}

/// Draws the first rows of each table.
fn draw_stacked_tables(frame: &mut Frame, area: Rect, tables: &[LoadTable], order: SortOrder) {
    let layout = ColumnLayout::new(area.width, order);
    // A table needs one row for its placeholder.
    let needed: Vec<usize> = tables.iter().map(|table| table.rows.len().max(1)).collect();
    let available = usize::from(area.height).saturating_sub(tables.len());
    let heights = share_rows(&needed, available);
    let has_room_for_gaps = heights.iter().sum::<usize>() + tables.len() - 1 <= available;
    let mut lines = Vec::new();
    for (table, height) in tables.iter().zip(heights) {
        let total = table.rows.len();
        let title = if height < total {
            format!("{} ({height} of {total})", table.title)
        } else {
            table.title.to_owned()
        };
        lines.push(layout.heading(&title));
        lines.extend(table.rows.iter().take(height).map(|row| layout.row(row)));
        if total == 0 {
            lines.push(table.placeholder.dim().into());
        }
        if has_room_for_gaps {
            lines.push(Line::default());
        }
    }
    frame.render_widget(Paragraph::new(lines), area);
}

/// Divides `available` rows evenly, giving the rows that one table does not need to the others.
fn share_rows(needed: &[usize], mut available: usize) -> Vec<usize> {
    let mut heights = vec![0; needed.len()];
    while available > 0 && heights != needed {
        for (height, needed) in heights.iter_mut().zip(needed) {
            if available > 0 && *height < *needed {
                *height += 1;
                available -= 1;
            }
        }
    }
    heights
}

/// Draws the page of `table` that contains the selection, and the selected row's full name.
fn draw_scrolling_table(frame: &mut Frame, area: Rect, table: &LoadTable, state: &TopState) {
    let layout = ColumnLayout::new(area.width, state.order());
    let [rows_area, detail_area] =
        Layout::vertical([Constraint::Fill(1), Constraint::Length(1)]).areas(area);
    let page_rows = usize::from(rows_area.height) - 1;
    let selected = state.selected();
    let first = selected / page_rows * page_rows;

    let mut lines = vec![layout.heading(table.title)];
    for (index, row) in table.rows.iter().enumerate().skip(first).take(page_rows) {
        let line = layout.row(row);
        lines.push(if index == selected {
            line.reversed()
        } else {
            line
        });
    }
    match table.rows.get(selected) {
        Some(row) => {
            let position = format!("{}/{} ", selected + 1, table.rows.len());
            let name = elide(&row.label, usize::from(area.width) - position.len());
            frame.render_widget(Line::from(vec![position.dim(), name.into()]), detail_area);
        }
        None => lines.push(table.placeholder.dim().into()),
    }
    frame.render_widget(Paragraph::new(lines), rows_area);
}

/// The columns that fit the terminal: the name on the left and the numbers on the right.
struct ColumnLayout {
    name_width: usize,
    columns: Vec<SortColumn>,
    order: SortOrder,
}

impl ColumnLayout {
    fn new(width: u16, order: SortOrder) -> Self {
        use SortColumn::{Errors, Mean, Ops, P99, Read, Write};
        let mut columns = SortColumn::NUMERIC.to_vec();
        let mut numbers_width: usize = columns.iter().copied().map(column_width).sum();
        for optional in [Mean, Errors, P99, Write, Read, Ops] {
            if numbers_width + NAME_WIDTH_MIN > usize::from(width) && optional != order.column() {
                columns.retain(|column| *column != optional);
                numbers_width -= column_width(optional);
            }
        }
        Self {
            name_width: usize::from(width) - numbers_width,
            columns,
            order,
        }
    }

    fn heading(&self, title: &str) -> Line<'static> {
        let marker = |column| match self.order {
            SortOrder::Ascending(sorted) if sorted == column => "▲",
            SortOrder::Descending(sorted) if sorted == column => "▼",
            _ => "",
        };
        let mut text = self.name_cell(&format!("{title}{}", marker(SortColumn::Name)));
        for &column in &self.columns {
            let title = format!("{}{}", marker(column), column.title());
            text += &format!("{title:>0$}", column_width(column));
        }
        Line::from(text.cyan().reversed())
    }

    fn row(&self, row: &LoadRow) -> Line<'static> {
        let name = Span::from(self.name_cell(&row.label));
        let mut line = Line::from(if row.is_down { name.red().bold() } else { name });
        for &column in &self.columns {
            let style = match column {
                _ if column.value(&row.load) == 0.0 => Style::new().dim(),
                SortColumn::Errors => Style::new().red().bold(),
                _ => Style::new(),
            };
            let text = format!("{:>1$}", column.format(row), column_width(column));
            line.push_span(Span::styled(text, style));
        }
        line
    }

    fn name_cell(&self, name: &str) -> String {
        let name = elide(name, self.name_width);
        let padding = self.name_width.saturating_sub(display_width(&name));
        name + &" ".repeat(padding)
    }
}

/// The width of a numeric column, including one space on its left.
fn column_width(column: SortColumn) -> usize {
    match column {
        SortColumn::Read | SortColumn::Write => 11,
        SortColumn::Mean | SortColumn::P99 => 8,
        SortColumn::Name | SortColumn::Ops | SortColumn::Errors => 7,
    }
}

/// The number of terminal columns that `text` occupies.
fn display_width(text: &str) -> usize {
    Span::raw(text).width()
}

/// The leading characters that fit into `width` columns.
fn take_columns(characters: impl Iterator<Item = char>, width: usize) -> Vec<char> {
    let mut used = 0;
    characters
        .take_while(|character| {
            used += display_width(character.encode_utf8(&mut [0; 4]));
            used <= width
        })
        .collect()
}

/// Shortens `text` to `width` columns by removing its end.
fn truncate(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }
    let head = take_columns(text.chars(), width - 1);
    head.into_iter().chain(['…']).collect()
}

/// Shortens `text` to `width` columns by removing its middle. Most of the end is kept, because it
/// distinguishes paths.
fn elide(text: &str, width: usize) -> String {
    if display_width(text) <= width {
        return text.to_owned();
    }
    let head_width = width / 3;
    let head = take_columns(text.chars(), head_width);
    let tail = take_columns(text.chars().rev(), width - head_width - 1);
    let characters = head.into_iter().chain(['…']).chain(tail.into_iter().rev());
    characters.collect()
}

#[cfg(test)]
mod tests {
    use crossterm::event::KeyCode;
    use dfs_admin_views::{error::CliError, status::ClusterStatus};
    use dfs_proto::v1::{ClusterStatusResponse, DirectoryLoad, GetLoadResponse, Load};
    use ratatui::{Terminal, backend::TestBackend};

    use super::*;

    /// A sample in which directory `/d/N` has N operations per second.
    fn sample(directory_count: u32) -> ClusterSample {
        let directories = (1..=directory_count).map(|number| DirectoryLoad {
            ino: number.into(),
            path: format!("/d/{number}").into(),
            load: Some(Load {
                operations_per_s: number.into(),
                ..Load::default()
            }),
        });
        let load = GetLoadResponse {
            directories: directories.collect(),
            ..GetLoadResponse::default()
        };
        ClusterSample::new(load, ClusterStatus::new(ClusterStatusResponse::default()))
    }

    fn state_after(keys: &str) -> TopState {
        let mut state = TopState::default();
        for key in keys.chars() {
            state.handle_key(KeyCode::Char(key).into());
        }
        state
    }

    fn screen(state: &TopState, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("infallible");
        terminal
            .draw(|frame| draw(frame, state))
            .expect("infallible");
        let rows = terminal
            .backend()
            .buffer()
            .content
            .chunks(width.max(1).into());
        rows.flat_map(|row| row.iter().map(|cell| cell.symbol()).chain(["\n"]))
            .collect()
    }

    #[test]
    fn every_size_renders_extreme_values() {
        for keys in ["1s", "2s", "3s", "4s"] {
            let mut state = state_after(keys);
            let mut sample = sample(30);
            sample.directories[0].label = "/データ".repeat(100);
            sample.client_total.load = Load {
                operations_per_s: f64::NAN,
                read_bytes_per_s: f64::INFINITY,
                written_bytes_per_s: -1.0,
                p99_latency_us: u64::MAX,
                ..Load::default()
            };
            sample.directories[0].load = sample.client_total.load;
            state.record_failure(CliError::unreachable("timed out"));
            state.record_sample(sample);
            for width in [0, 1, 41, 42, 63, 64, 80, 300] {
                for height in [0, 1, 9, 10, 19, 20, 24, 32] {
                    let is_usable = width >= WIDTH_MIN && height >= HEIGHT_MIN;
                    assert_eq!(screen(&state, width, height).contains("HEALTH"), is_usable);
                }
            }
        }
    }

    #[test]
    fn selection_scrolls_and_stays_within_a_shrinking_table() {
        let mut state = state_after("3");
        state.record_sample(sample(100));
        assert!(screen(&state, 80, 24).contains("1/100 /d/100"));
        state.handle_key(KeyCode::End.into());
        state.handle_key(KeyCode::Down.into());
        state.handle_key(KeyCode::Up.into());
        let text = screen(&state, 80, 24);
        assert!(text.contains("99/100 /d/2 "), "{text}");
        assert!(!text.contains("/d/100"), "{text}");
        state.record_sample(sample(3));
        assert!(screen(&state, 80, 24).contains("3/3 /d/1 "));
    }

    #[test]
    fn pause_keeps_the_data_but_reports_an_outage() {
        let mut state = state_after("3");
        state.record_sample(sample(1));
        state.handle_key(KeyCode::Char('p').into());
        state.record_sample(sample(2));
        state.record_failure(CliError::unreachable("timed out"));
        let text = screen(&state, 80, 24);
        assert!(text.contains("1/1 /d/1"), "{text}");
        assert!(text.contains("CLUSTER UNREACHABLE"), "{text}");
    }

    #[test]
    fn elision_counts_terminal_columns() {
        assert_eq!(elide("/short", 10), "/short");
        assert_eq!(elide("/data/train/shard-17", 13), "/dat…shard-17");
        assert_eq!(elide("/データデータデータ", 10), "/デ…データ");
    }

    #[test]
    fn unused_rows_go_to_longer_tables() {
        assert_eq!(share_rows(&[1, 100, 3], 12), [1, 8, 3]);
        assert_eq!(share_rows(&[1, 2, 3], 12), [1, 2, 3]);
        assert_eq!(share_rows(&[9, 9, 9], 4), [2, 1, 1]);
    }
}
