//! Tables that fit the terminal.

use std::fmt;

use comfy_table::{CellAlignment, ColumnConstraint, Row, presets};
use terminal_size::{Width, terminal_size_of};

/// What each column takes besides its content: a space on both sides, and a line.
const AROUND_CONTENT: usize = 3;

/// A table. On a narrow terminal, long cells wrap. A program that reads a pipe gets one line per row.
pub struct Table(comfy_table::Table);

/// An empty table with this header.
pub fn table<H: Into<String>>(header: impl IntoIterator<Item = H>) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_style(presets::UTF8_FULL_CONDENSED.with_rounded_corners());
    table.set_header(header.into_iter().map(Into::into));
    Table(table)
}

impl Table {
    pub fn add_row(&mut self, row: impl Into<Row>) {
        self.0.add_row(row);
    }

    /// The table with one line per row, whatever the terminal's width.
    pub fn unwrapped(&self) -> String {
        self.0.to_string()
    }

    /// The table, at most this wide if its columns can be.
    fn fitted(&self, columns: usize) -> comfy_table::Table {
        let mut table = self.0.clone();
        let lines: Vec<usize> = table.column_max_content_widths().into_iter().map(usize::from).collect();
        let longest_word = |column| {
            let cells = table.column_cells_with_header_iter(column).flatten().map(|cell| cell.content());
            let words = cells.map(|text| text.split_whitespace().map(|word| word.chars().count()).max());
            words.flatten().max().unwrap_or(0).min(lines[column])
        };
        let words: Vec<usize> = (0..lines.len()).map(longest_word).collect();
        let available = columns.saturating_sub(lines.len() * AROUND_CONTENT + 1);
        // Words are split only as a last resort.
        let words_get = share_width(available, &words);
        let more: Vec<usize> = lines.iter().zip(&words_get).map(|(line, gets)| line - gets).collect();
        let more_get = share_width(available - words_get.iter().sum::<usize>(), &more);
        for (column, width) in words_get.iter().zip(&more_get).map(|(word, more)| word + more).enumerate() {
            if let Some(column) = table.column_mut(column) {
                let width = width.max(1) as u16 + column.padding_width();
                column.set_constraint(ColumnConstraint::Absolute(comfy_table::Width::Fixed(width)));
            }
        }
        table
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match terminal_size_of(std::io::stdout()).filter(|_| !cfg!(test)) {
            Some((Width(columns), _)) => write!(f, "{}", self.fitted(columns.into())),
            None => write!(f, "{}", self.0),
        }
    }
}

/// Right-aligns the numbers in these columns.
pub fn right_align(table: &mut Table, columns: &[usize]) {
    for column in columns {
        if let Some(column) = table.0.column_mut(*column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
}

/// Shares `width` between columns: small demands are met, and large ones get equal shares.
fn share_width(mut available: usize, demands: &[usize]) -> Vec<usize> {
    let mut smallest_first: Vec<usize> = (0..demands.len()).collect();
    smallest_first.sort_by_key(|column| demands[*column]);
    let mut shares = vec![0; demands.len()];
    for (column, left) in smallest_first.into_iter().zip((1..=demands.len()).rev()) {
        shares[column] = demands[column].min(available.div_ceil(left));
        available -= shares[column];
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrow_terminal_wraps_longest_cells() {
        let mut rows = table(["partition", "leader now", "why"]);
        rows.add_row(["2", "0", "broker 1 does not answer; start it"]);
        right_align(&mut rows, &[0]);
        let expected = "\
╭───────────┬────────────┬─────────────╮
│ partition ┆ leader now ┆ why         │
╞═══════════╪════════════╪═════════════╡
│         2 ┆ 0          ┆ broker 1    │
│           ┆            ┆ does not    │
│           ┆            ┆ answer;     │
│           ┆            ┆ start it    │
╰───────────┴────────────┴─────────────╯";
        assert_eq!(rows.fitted(40).to_string(), expected);
        assert_eq!(rows.fitted(200).to_string(), rows.to_string());
        let cut = rows.fitted(24).to_string();
        assert!(cut.lines().all(|line| line.chars().count() == 24), "{cut}");
    }
}
