//! Time series charts of the load history, as inline SVG.
//!
//! Axes and labels are positioned in percent, and the lines are in a nested SVG that is stretched.
//! A chart therefore fits any width without scaling its text.

use std::{fmt::Write as _, time::Duration};

use askama::Template;
use dfs_admin_views::format::{format_latency, format_rate, format_utc};
use dfs_proto::v1;

use super::widgets::byte_rate;

/// Width and height of the coordinate system of the lines, as in `chart.html`.
const EXTENT: f64 = 1000.0;
/// Number of intervals on the value axis.
const VALUE_INTERVALS: u32 = 4;
/// Number of columns that have a tooltip.
const TOOLTIP_COLUMNS: usize = 60;
pub(crate) const MINUTE_NS: i64 = 60_000_000_000;

/// The unit of the values in a chart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ChartUnit {
    BytesPerSecond,
    PerSecond,
    Microseconds,
}

impl ChartUnit {
    fn format(self, value: f64) -> String {
        match self {
            Self::BytesPerSecond => byte_rate(value),
            Self::PerSecond => format!("{}/s", format_rate(value)),
            // There were no operations.
            Self::Microseconds if value == 0.0 => "–".to_owned(),
            Self::Microseconds => format_latency(Duration::from_micros(value as u64)),
        }
    }

    fn format_tick(self, value: f64) -> String {
        if value == 0.0 {
            return "0".to_owned();
        }
        let text = self.format(value);
        let text = text.trim_end_matches("/s");
        let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        let mut number = &text[..text.len() - unit.len()];
        if number.contains('.') {
            number = number.trim_end_matches('0').trim_end_matches('.');
        }
        format!("{number}{unit}")
    }

    /// The smallest round distance between ticks with which the axis reaches `max`.
    fn tick_step(self, max: f64) -> f64 {
        let needed = max / f64::from(VALUE_INTERVALS);
        let (mut magnitude, base) = match self {
            Self::BytesPerSecond => (1024.0, 1024.0),
            Self::PerSecond | Self::Microseconds => (1.0, 1000.0),
        };
        loop {
            let step = [1, 2, 3, 5, 10, 15, 20, 30, 50, 100, 150, 200, 250, 500]
                .into_iter()
                .map(|factor| f64::from(factor) * magnitude)
                .find(|step| *step >= needed);
            match step {
                Some(step) => return step,
                None => magnitude *= base,
            }
        }
    }
}

/// One line of a chart.
pub(crate) struct SeriesDefinition {
    pub(crate) name: &'static str,
    /// CSS class that selects the color.
    pub(crate) color: &'static str,
    pub(crate) value: fn(&v1::Load) -> f64,
}

impl SeriesDefinition {
    /// Returns the value of this series in `load`, clamped to a range that can be drawn. The load
    /// is reported by clients, so it can be any number.
    fn value_of(&self, load: &v1::Load) -> f64 {
        let value = (self.value)(load);
        if value.is_nan() {
            0.0
        } else {
            value.clamp(0.0, 1e18)
        }
    }
}

/// The samples that the charts of a page show.
pub(crate) struct ChartWindow {
    /// Cluster time at the end of each sample, and its load; oldest first.
    pub(crate) samples: Vec<(i64, v1::Load)>,
    pub(crate) current: v1::Load,
    pub(crate) now_ns: i64,
    pub(crate) minutes: i64,
}

impl ChartWindow {
    /// The horizontal position of a time, from 0 to 1.
    fn position(&self, time_ns: i64) -> f64 {
        let age_ns = self.now_ns.saturating_sub(time_ns);
        (1.0 - age_ns as f64 / (self.minutes * MINUTE_NS) as f64).clamp(0.0, 1.0)
    }

    /// Splits the samples where some are missing, so that an outage is drawn as a gap.
    fn runs(&self) -> impl Iterator<Item = &[(i64, v1::Load)]> {
        let mut distances: Vec<i64> = self
            .samples
            .windows(2)
            .map(|pair| pair[1].0.saturating_sub(pair[0].0))
            .collect();
        distances.sort_unstable();
        let median = distances.get(distances.len() / 2).copied().unwrap_or(0);
        self.samples
            .chunk_by(move |a, b| b.0.saturating_sub(a.0) <= median.saturating_mul(5) / 2)
    }
}

/// A line chart with axes, a legend with the current values, and tooltips.
#[derive(Debug, Template)]
#[template(path = "chart.html")]
pub(crate) struct LoadChart {
    title: &'static str,
    series: Vec<SeriesPaths>,
    /// Percent from the top, and label.
    value_ticks: Vec<(u32, String)>,
    /// Percent from the left, and label.
    time_ticks: Vec<(i64, String)>,
    /// Left edge in the coordinates of the lines, and text.
    tooltips: Vec<(String, String)>,
    tooltip_width: String,
}

#[derive(Debug)]
struct SeriesPaths {
    name: &'static str,
    color: &'static str,
    current: String,
    line: String,
    area: String,
}

impl LoadChart {
    pub(crate) fn new(
        title: &'static str,
        unit: ChartUnit,
        definitions: &[SeriesDefinition],
        window: &ChartWindow,
    ) -> Self {
        let max = window
            .samples
            .iter()
            .map(|(_, load)| highest_value(definitions, load))
            .fold(0.0, f64::max);
        let step = unit.tick_step(max);
        let top = step * f64::from(VALUE_INTERVALS);
        let time_intervals = if window.minutes == 5 { 5 } else { 3 };
        Self {
            title,
            series: definitions
                .iter()
                .map(|definition| series_paths(definition, unit, window, top))
                .collect(),
            value_ticks: (0..=VALUE_INTERVALS)
                .map(|tick| {
                    let label = unit.format_tick(step * f64::from(tick));
                    (100 - 100 * tick / VALUE_INTERVALS, label)
                })
                .collect(),
            time_ticks: (0..=time_intervals)
                .map(|tick| {
                    let label = match window.minutes - window.minutes * tick / time_intervals {
                        0 => "now".to_owned(),
                        minutes => format!("−{minutes}m"),
                    };
                    (100 * tick / time_intervals, label)
                })
                .collect(),
            tooltips: tooltips(definitions, unit, window),
            tooltip_width: format!("{:.1}", EXTENT / TOOLTIP_COLUMNS as f64),
        }
    }
}

fn highest_value(definitions: &[SeriesDefinition], load: &v1::Load) -> f64 {
    definitions
        .iter()
        .map(|definition| definition.value_of(load))
        .fold(0.0, f64::max)
}

fn series_paths(
    definition: &SeriesDefinition,
    unit: ChartUnit,
    window: &ChartWindow,
    top: f64,
) -> SeriesPaths {
    let mut line = String::new();
    let mut area = String::new();
    for run in window.runs() {
        let points: Vec<String> = run
            .iter()
            .map(|(end_ns, load)| {
                let x = window.position(*end_ns) * EXTENT;
                let y = (1.0 - definition.value_of(load) / top) * EXTENT;
                format!("{x:.1},{y:.0}")
            })
            .collect();
        let points = points.join(" ");
        let left = window.position(run[0].0) * EXTENT;
        // `h0` makes a single sample visible as a dot. Writing to a string cannot fail.
        let _ = write!(line, "M{points}h0");
        let _ = write!(area, "M{left:.1},{EXTENT} {points}V{EXTENT}Z");
    }
    SeriesPaths {
        name: definition.name,
        color: definition.color,
        current: unit.format(definition.value_of(&window.current)),
        line,
        area,
    }
}

/// Describes the highest sample of each column.
fn tooltips(
    definitions: &[SeriesDefinition],
    unit: ChartUnit,
    window: &ChartWindow,
) -> Vec<(String, String)> {
    let mut peaks: [Option<&(i64, v1::Load)>; TOOLTIP_COLUMNS] = [None; TOOLTIP_COLUMNS];
    for sample in &window.samples {
        let column = (window.position(sample.0) * TOOLTIP_COLUMNS as f64) as usize;
        let peak = &mut peaks[column.min(TOOLTIP_COLUMNS - 1)];
        let value = highest_value(definitions, &sample.1);
        if peak.is_none_or(|(_, load)| highest_value(definitions, load) < value) {
            *peak = Some(sample);
        }
    }
    let mut tooltips = Vec::new();
    for (column, peak) in peaks.into_iter().enumerate() {
        let Some((end_ns, load)) = peak else { continue };
        let mut text = format!("{} UTC", format_utc(*end_ns));
        for definition in definitions {
            let value = unit.format(definition.value_of(load));
            text += &format!("\n{}: {value}", definition.name);
        }
        let left = column as f64 * EXTENT / TOOLTIP_COLUMNS as f64;
        tooltips.push((format!("{left:.1}"), text));
    }
    tooltips
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(samples: &[(i64, f64)]) -> LoadChart {
        let samples = samples.iter().map(|&(second, read_bytes_per_s)| {
            let load = v1::Load {
                read_bytes_per_s,
                ..Default::default()
            };
            (second * 1_000_000_000, load)
        });
        let window = ChartWindow {
            samples: samples.collect(),
            current: v1::Load::default(),
            now_ns: 5 * MINUTE_NS,
            minutes: 5,
        };
        let read = SeriesDefinition {
            name: "Read",
            color: "blue",
            value: |load| load.read_bytes_per_s,
        };
        LoadChart::new("Throughput", ChartUnit::BytesPerSecond, &[read], &window)
    }

    #[test]
    fn axis_is_round_and_missing_samples_leave_a_gap() {
        let mib = f64::from(1 << 20);
        let chart = chart(&[(0, 0.0), (30, 10.0 * mib), (60, 0.0), (300, 19.0 * mib)]);
        let labels: Vec<&str> = chart.value_ticks.iter().map(|tick| &*tick.1).collect();
        assert_eq!(labels, ["0", "5 MiB", "10 MiB", "15 MiB", "20 MiB"]);
        assert_eq!(
            chart.series[0].line,
            "M0.0,1000 100.0,500 200.0,1000h0M1000.0,50h0"
        );
    }

    #[test]
    fn values_that_are_not_finite_can_be_drawn() {
        let html = chart(&[(0, f64::NAN), (10, f64::INFINITY), (20, -1.0)]).to_string();
        assert!(!html.contains("NaN") && !html.contains("inf"), "{html}");
    }
}
