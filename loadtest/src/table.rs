//! Lays out the tables of all text reports. Each column is as wide as its widest cell.

use std::fmt;

/// The text before each column.
const GAP: &str = "  ";

/// A table with headings, rows and notes. A line break in a heading spreads it over several lines.
///
/// ```text
///            cycles/s
///              median  a grant is in
///   lockd       20000  2 of 3 disks
///   redlock  not measured: no Redis server is installed
/// ```
#[derive(Debug, Default)]
pub(crate) struct Table {
    columns: Vec<Column>,
    lines: Vec<Line>,
}

#[derive(Debug)]
struct Column {
    heading: String,
    align: Align,
}

#[derive(Clone, Copy, Debug)]
enum Align {
    Left,
    Right,
}

#[derive(Debug)]
struct Line {
    cells: Vec<String>,
    /// The text after the last cell, which may extend over the remaining columns.
    note: String,
}

impl Table {
    /// Adds left-aligned columns with these headings.
    pub(crate) fn left(self, headings: &[&str]) -> Table {
        self.with(headings, Align::Left)
    }

    /// Adds right-aligned columns with these headings.
    pub(crate) fn right(self, headings: &[&str]) -> Table {
        self.with(headings, Align::Right)
    }

    /// Adds a row with at most one cell for each column.
    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let (cells, note) = (Vec::from_iter(cells), String::new());
        assert!(cells.len() <= self.columns.len(), "{cells:?} lack columns");
        self.lines.push(Line { cells, note });
    }

    /// Adds a line with `label` in the first column, followed by a text that widens no column.
    pub(crate) fn note(&mut self, label: &str, note: String) {
        let cells = vec![label.to_owned()];
        self.lines.push(Line { cells, note });
    }

    fn with(mut self, headings: &[&str], align: Align) -> Table {
        self.columns.extend(headings.iter().map(|&heading| Column {
            heading: heading.to_owned(),
            align,
        }));
        self
    }

    /// Splits the headings into lines, such that every heading ends on the last one.
    fn heading_lines(&self) -> Vec<Line> {
        let headings = || self.columns.iter().map(|it| it.heading.lines());
        let height = headings().map(Iterator::count).max().unwrap_or(0);
        let line = |from_bottom| {
            let cells = headings().map(|mut lines| lines.nth_back(from_bottom).unwrap_or(""));
            Line {
                cells: cells.map(str::to_owned).collect(),
                note: String::new(),
            }
        };
        (0..height).rev().map(line).collect()
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let headings = self.heading_lines();
        let lines = || headings.iter().chain(&self.lines);
        let width = |column: usize| {
            let cells = lines().filter_map(|line| line.cells.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths = Vec::from_iter((0..self.columns.len()).map(width));
        for Line { cells, note } in lines() {
            let mut text = String::new();
            for ((cell, column), &width) in cells.iter().zip(&self.columns).zip(&widths) {
                text += &match column.align {
                    Align::Left => format!("{GAP}{cell:<width$}"),
                    Align::Right => format!("{GAP}{cell:>width$}"),
                };
            }
            writeln!(f, "{}", format!("{text}{GAP}{note}").trim_end())?;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Reduces the padding in each line to single spaces, for tests of a table's contents.
    pub(crate) fn without_padding(text: &impl fmt::Display) -> String {
        let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ") + "\n";
        text.to_string().lines().map(words).collect()
    }

    #[test]
    fn columns_fit_their_cells_and_headings_but_not_the_notes() {
        let table = Table::default().left(&[""]);
        let mut table = table.right(&["cycles/s\nmedian", "p99"]).left(&["in"]);
        table.row(["lockd", "20000", "12.5 ms", "2 of 3 disks"].map(str::to_owned));
        table.row(["redis", "7"].map(str::to_owned));
        table.note("redlock", "not measured: no Redis server".to_owned());
        let expected = [
            "           cycles/s",
            "             median      p99  in",
            "  lockd       20000  12.5 ms  2 of 3 disks",
            "  redis           7",
            "  redlock  not measured: no Redis server",
        ];
        assert_eq!(table.to_string(), expected.join("\n") + "\n");
    }

    #[test]
    fn table_without_headings_begins_with_its_first_row() {
        let mut table = Table::default().left(&[""]).right(&[""]);
        table.row(["p50", "1"].map(str::to_owned));
        assert_eq!(table.to_string(), "  p50  1\n");
    }
}
