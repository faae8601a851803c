//! Tables and JSON on stdout. Tokens and session ids are strings in JSON: they need 64 bits.

use std::io::{self, ErrorKind, Write as _};

use lockd_client::HeldLock;
use serde_json::{Value, json};

use super::exit::Failure;

/// Prints text to stdout, and tolerates a pipe whose reader has closed it early.
pub(super) fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::other(format!("cannot write to stdout: {error}")))
        }
        _ => Ok(()),
    }
}

pub(super) fn print_json(value: &Value) -> Result<(), Failure> {
    print(&format!("{value:#}\n"))
}

/// Terminal width to which tables are truncated, unless `--wide` is given.
const TERMINAL: usize = 80;

/// The number of spaces between two columns of a table.
const GAP: usize = 2;

/// A table with its columns aligned.
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new<const N: usize>(heads: [&str; N]) -> Table {
        Table {
            rows: vec![heads.map(str::to_owned).to_vec()],
        }
    }

    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.to_vec());
    }

    /// Renders the table, and truncates its lines to the terminal width unless `wide`. Only the
    /// last column is truncated: the others have values that people copy, such as tokens.
    pub(super) fn render_for(&self, wide: bool) -> String {
        let text = self.render();
        if wide {
            return text;
        }
        let last_column: usize = self.widths().iter().rev().skip(1).map(|it| it + GAP).sum();
        let width = TERMINAL.max(last_column + 1);
        let cut = |line: &str| match line.chars().count() > width {
            true => line.chars().take(width - 1).chain(['…', '\n']).collect(),
            false => format!("{line}\n"),
        };
        text.lines().map(cut).collect()
    }

    fn widths(&self) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        (0..columns).map(width).collect()
    }

    pub(super) fn render(&self) -> String {
        let widths = self.widths();
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let padding = width - cell.chars().count() + GAP;
                line.push_str(cell);
                line.extend(std::iter::repeat_n(' ', padding));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Describes a held lock, for `LOCKD_GRANTS` and the agent's answers.
pub(super) fn grant_to_json(lock: &HeldLock, with_ticket: bool) -> Value {
    let ticket = lock.ticket.as_ref().filter(|_| with_ticket);
    json!({
        "lock": lock.name.as_str(),
        "mode": lock.mode.to_string(),
        "token": lock.token.to_string(),
        "slot": lock.slot,
        "ticket": ticket.map(ToString::to_string),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_whatever_the_script() {
        let mut table = Table::new(["LOCK", "TOKEN"]);
        table.row(["orders/été".to_owned(), "7".to_owned()]);
        assert_eq!(table.render(), "LOCK        TOKEN\norders/été  7\n");
    }

    #[test]
    fn lines_are_truncated_unless_wide() {
        let mut table = Table::new(["SESSION", "DESCRIPTION"]);
        table.row(["7".to_owned(), "é".repeat(100)]);
        let narrow = table.render_for(false);
        let widths: Vec<usize> = narrow.lines().map(|line| line.chars().count()).collect();
        assert_eq!(widths, [20, TERMINAL]);
        assert!(narrow.ends_with("é…\n"), "{narrow}");
        assert_eq!(table.render_for(true), table.render());
    }

    #[test]
    fn only_the_last_column_is_truncated() {
        let mut table = Table::new(["IDENTITY", "TOKEN", "DESCRIPTION"]);
        table.row(["a".repeat(70), "4072540860001".to_owned(), "b".repeat(9)]);
        assert!(table.render_for(false).ends_with("a  4072540860001  …\n"));
    }
}
