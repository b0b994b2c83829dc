//! The tables of `top`, independent of how they are displayed. All names are escaped here.

use std::{cmp::Ordering, time::Duration};

use clap::ValueEnum;
use dfs_admin::format::{bytes, escape, format_latency, format_rate};
use dfs_proto::v1::{Load, NodeState};

use super::sample::ClusterSample;

/// The tables that `dfsctl top` shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, strum::Display, strum::VariantArray)]
#[expect(missing_docs, reason = "clap would print one line of help per value")]
pub enum View {
    All,
    Clients,
    Directories,
    Nodes,
}

impl View {
    /// The sorted tables of this view.
    pub(super) fn tables(self, sample: &ClusterSample, order: SortOrder) -> Vec<LoadTable> {
        let mut tables = match self {
            Self::All => vec![
                LoadTable::clients(sample),
                LoadTable::directories(sample),
                LoadTable::nodes(sample),
            ],
            Self::Clients => vec![LoadTable::clients(sample)],
            Self::Directories => vec![LoadTable::directories(sample)],
            Self::Nodes => vec![LoadTable::nodes(sample)],
        };
        for table in &mut tables {
            table.rows.sort_by(|a, b| order.compare(a, b));
        }
        tables
    }
}

/// A column of the tables of `dfsctl top`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, strum::VariantArray)]
#[expect(missing_docs, reason = "clap would print one line of help per value")]
pub enum SortColumn {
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
            SortColumn::Name => a.name.cmp(&b.name),
            column => column.value(&a.load).total_cmp(&column.value(&b.load)),
        };
        let ordering = match self {
            Self::Ascending(_) => ascending,
            Self::Descending(_) => ascending.reverse(),
        };
        ordering.then_with(|| a.name.cmp(&b.name))
    }
}

/// A client, a directory or a storage node.
pub(super) struct LoadRow {
    /// Free of control characters.
    pub(super) name: String,
    pub(super) load: Load,
    /// Whether the row is a storage node that is suspect or dead.
    pub(super) is_down: bool,
}

impl LoadRow {
    fn new(name: String, load: Option<Load>) -> Self {
        Self {
            name,
            load: load.unwrap_or_default(),
            is_down: false,
        }
    }
}

/// The rows of one kind.
pub(super) struct LoadTable {
    /// Heading of the name column.
    pub(super) title: &'static str,
    /// Shown if there are no rows.
    pub(super) placeholder: &'static str,
    pub(super) rows: Vec<LoadRow>,
}

impl LoadTable {
    pub(super) fn totals(sample: &ClusterSample) -> Self {
        Self {
            title: "TOTAL",
            placeholder: "",
            rows: vec![
                LoadRow::new("all clients".to_owned(), sample.load.client_total),
                LoadRow::new("all storage nodes".to_owned(), sample.load.node_total),
            ],
        }
    }

    fn clients(sample: &ClusterSample) -> Self {
        let rows = sample.load.clients.iter().map(|client| {
            let description = escape(client.description.as_bytes());
            LoadRow::new(format!("{} {description}", client.session_id), client.load)
        });
        Self {
            title: "CLIENT",
            placeholder: "no mount is active",
            rows: rows.collect(),
        }
    }

    fn directories(sample: &ClusterSample) -> Self {
        let rows = sample.load.directories.iter().map(|directory| {
            let name = if directory.path.is_empty() {
                format!("(inode {})", directory.ino)
            } else {
                escape(&directory.path)
            };
            LoadRow::new(name, directory.load)
        });
        Self {
            title: "DIRECTORY",
            placeholder: "no directory is active",
            rows: rows.collect(),
        }
    }

    fn nodes(sample: &ClusterSample) -> Self {
        let statuses = sample.nodes_by_id();
        let rows = sample.load.nodes.iter().map(|node| {
            let mut row = LoadRow::new(escape(node.name.as_bytes()), node.load);
            if let Some(status) = statuses.get(&node.node_id)
                && status.state != NodeState::Alive
            {
                row.name += &format!(" {}", status.state_label());
                row.is_down = matches!(status.state, NodeState::Suspect | NodeState::Dead);
            }
            row
        });
        Self {
            title: "STORAGE NODE",
            placeholder: "no storage node has joined",
            rows: rows.collect(),
        }
    }
}
