//! The tables of `top`, independent of how they are displayed.

use std::{cmp::Ordering, time::Duration};

use dfs_admin_views::format::{bytes, format_latency, format_rate};
use dfs_proto::v1::Load;

use super::sample::{ClusterSample, LoadRow};

/// A selection of tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, strum::Display, strum::VariantArray)]
pub(super) enum TopTab {
    #[default]
    All,
    Clients,
    Directories,
    Nodes,
}

impl TopTab {
    /// The sorted tables of this tab.
    pub(super) fn tables(self, sample: &ClusterSample, order: SortOrder) -> Vec<LoadTable<'_>> {
        let all = [
            (
                Self::Clients,
                "CLIENT",
                "no mount is active",
                &sample.clients,
            ),
            (
                Self::Directories,
                "DIRECTORY",
                "no directory is active",
                &sample.directories,
            ),
            (
                Self::Nodes,
                "STORAGE NODE",
                "no storage node has joined",
                &sample.nodes,
            ),
        ];
        let mut tables = Vec::new();
        for (tab, title, placeholder, rows) in all {
            if self == Self::All || self == tab {
                let mut rows: Vec<_> = rows.iter().collect();
                rows.sort_by(|a, b| order.compare(a, b));
                tables.push(LoadTable {
                    title,
                    placeholder,
                    rows,
                });
            }
        }
        tables
    }
}

/// A column of the tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::VariantArray)]
pub(super) enum SortColumn {
    Name,
    Ops,
    Read,
    Write,
    Mean,
    P99,
    Errors,
}

impl SortColumn {
    /// All columns except the name, in display order.
    pub(super) const NUMERIC: [Self; 6] = [
        Self::Ops,
        Self::Read,
        Self::Write,
        Self::Mean,
        Self::P99,
        Self::Errors,
    ];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Name => "NAME",
            Self::Ops => "OPS/S",
            Self::Read => "READ/S",
            Self::Write => "WRITE/S",
            Self::Mean => "MEAN",
            Self::P99 => "P99",
            Self::Errors => "ERR/S",
        }
    }

    /// The value of this column, per second or in microseconds; 0 for the name.
    pub(super) fn value(self, load: &Load) -> f64 {
        match self {
            Self::Name => 0.0,
            Self::Ops => load.operations_per_s,
            Self::Read => load.read_bytes_per_s,
            Self::Write => load.written_bytes_per_s,
            Self::Mean => load.mean_latency_us as f64,
            Self::P99 => load.p99_latency_us as f64,
            Self::Errors => load.errors_per_s,
        }
    }

    /// Formats a result of [`Self::value`], in at most 10 columns.
    pub(super) fn format_value(self, value: f64) -> String {
        match self {
            Self::Name | Self::Ops | Self::Errors => format_rate(value),
            Self::Read | Self::Write => bytes(value as u64),
            Self::Mean | Self::P99 if value == 0.0 => "-".to_owned(),
            Self::Mean | Self::P99 => format_latency(Duration::from_micros(value as u64)),
        }
    }

    /// The cell of a numeric column.
    pub(super) fn format(self, row: &LoadRow) -> String {
        self.format_value(self.value(&row.load))
    }
}

/// The order of the rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SortOrder {
    Ascending(SortColumn),
    Descending(SortColumn),
}

impl Default for SortOrder {
    fn default() -> Self {
        Self::new(SortColumn::Ops)
    }
}

impl SortOrder {
    /// The natural order of a column: names ascend and numbers descend.
    pub(super) fn new(column: SortColumn) -> Self {
        match column {
            SortColumn::Name => Self::Ascending(column),
            _ => Self::Descending(column),
        }
    }

    pub(super) fn column(self) -> SortColumn {
        let (Self::Ascending(column) | Self::Descending(column)) = self;
        column
    }

    pub(super) fn reversed(self) -> Self {
        match self {
            Self::Ascending(column) => Self::Descending(column),
            Self::Descending(column) => Self::Ascending(column),
        }
    }

    /// Ties are ordered by name, so that idle rows do not move between refreshes.
    fn compare(self, a: &LoadRow, b: &LoadRow) -> Ordering {
        let ascending = match self.column() {
            SortColumn::Name => a.label.cmp(&b.label),
            column => column.value(&a.load).total_cmp(&column.value(&b.load)),
        };
        let ordering = match self {
            Self::Ascending(_) => ascending,
            Self::Descending(_) => ascending.reverse(),
        };
        ordering.then_with(|| a.label.cmp(&b.label))
    }
}

/// The rows of one kind.
pub(super) struct LoadTable<'a> {
    /// Heading of the name column.
    pub(super) title: &'static str,
    /// Shown if there are no rows.
    pub(super) placeholder: &'static str,
    pub(super) rows: Vec<&'a LoadRow>,
}

impl<'a> LoadTable<'a> {
    pub(super) fn totals(sample: &'a ClusterSample) -> Self {
        Self {
            title: "TOTAL",
            placeholder: "",
            rows: vec![&sample.client_total, &sample.node_total],
        }
    }
}
