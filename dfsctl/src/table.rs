//! Text tables without borders, with two spaces between columns.

use std::fmt::Display;

use comfy_table::{CellAlignment, presets};

/// A table with one row for each item. Each column is defined by its header and by the function
/// that formats its cells. A table whose headers are all empty has no header row.
pub(crate) struct Table<'a, T> {
    items: &'a [T],
    headers: Vec<&'a str>,
    alignments: Vec<CellAlignment>,
    rows: Vec<Vec<String>>,
}

impl<'a, T> Table<'a, T> {
    pub(crate) fn new(items: &'a [T]) -> Self {
        Self {
            items,
            headers: Vec::new(),
            alignments: Vec::new(),
            rows: vec![Vec::new(); items.len()],
        }
    }

    /// Adds a left-aligned column.
    pub(crate) fn left<C: Display>(self, header: &'a str, cell: impl Fn(&'a T) -> C) -> Self {
        self.column(header, CellAlignment::Left, &|item| cell(item).to_string())
    }

    /// Adds a right-aligned column.
    pub(crate) fn right<C: Display>(self, header: &'a str, cell: impl Fn(&'a T) -> C) -> Self {
        self.column(header, CellAlignment::Right, &|item| cell(item).to_string())
    }

    /// Adds a left-aligned column, unless no item has a value for it. A missing value is shown as
    /// `-`.
    pub(crate) fn optional<C: Display>(
        self,
        header: &'a str,
        cell: impl Fn(&'a T) -> Option<C>,
    ) -> Self {
        if self.items.iter().all(|item| cell(item).is_none()) {
            return self;
        }
        self.left(header, |item| {
            cell(item).map_or_else(|| "-".to_owned(), |value| value.to_string())
        })
    }

    fn column(
        mut self,
        header: &'a str,
        alignment: CellAlignment,
        cell: &dyn Fn(&'a T) -> String,
    ) -> Self {
        self.headers.push(header);
        self.alignments.push(alignment);
        for (row, item) in self.rows.iter_mut().zip(self.items) {
            row.push(cell(item));
        }
        self
    }

    /// The aligned lines, without trailing spaces.
    pub(crate) fn lines(self) -> Vec<String> {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING);
        if self.headers.iter().any(|header| !header.is_empty()) {
            table.set_header(self.headers);
        }
        table.add_rows(self.rows);
        for (column, alignment) in table.column_iter_mut().zip(self.alignments) {
            column.set_padding((0, 2)).set_cell_alignment(alignment);
        }
        let lines = table.lines();
        lines.map(|line| line.trim_end().to_owned()).collect()
    }
}

/// Aligns labels and their values.
pub(crate) fn detail_lines(details: &[(&str, String)]) -> Vec<String> {
    Table::new(details)
        .left("", |(label, _)| label)
        .left("", |(_, value)| value)
        .lines()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align() {
        let table = Table::new(&[("storage-1", "1 B")])
            .left("NAME", |(name, _)| name)
            .right("USED", |(_, used)| used);
        assert_eq!(table.lines(), ["NAME       USED", "storage-1   1 B"]);
    }

    #[test]
    fn details_have_no_header() {
        let details = [("a", "1".to_owned()), ("long", "2".to_owned())];
        assert_eq!(detail_lines(&details), ["a     1", "long  2"]);
    }
}
