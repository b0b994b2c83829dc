//! Tables with explicit rows.

use comfy_table::presets;

pub(crate) use comfy_table::CellAlignment as Align;

/// A table without borders, with two spaces between columns.
#[derive(Debug)]
pub(crate) struct Table {
    alignments: Vec<Align>,
    table: comfy_table::Table,
}

impl Table {
    /// A table with a header row.
    #[must_use]
    pub(crate) fn new(columns: &[(&str, Align)]) -> Self {
        let (header, alignments): (Vec<&str>, Vec<Align>) = columns.iter().copied().unzip();
        let mut table = Self::bare(&alignments);
        table.table.set_header(header);
        table
    }

    /// A table without a header row.
    #[must_use]
    pub(crate) fn bare(alignments: &[Align]) -> Self {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        Self {
            alignments: alignments.to_vec(),
            table,
        }
    }

    /// Adds a row. Missing cells at its end are empty.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.table.add_row(cells);
    }

    /// The aligned lines, without trailing spaces.
    #[must_use]
    pub(crate) fn lines(mut self) -> Vec<String> {
        for (column, alignment) in self.table.column_iter_mut().zip(self.alignments) {
            column.set_padding((0, 2)).set_cell_alignment(alignment);
        }
        let lines = self.table.lines();
        lines.map(|line| line.trim_end().to_owned()).collect()
    }
}
