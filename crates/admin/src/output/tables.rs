//! Tables that fit the terminal. Their cells may hold any text: control characters are escaped.

use std::fmt;

use comfy_table::{CellAlignment, ColumnConstraint, presets};
use evenkeel_input::escape;
use terminal_size::{Width, terminal_size_of};

/// What each column takes besides its content: a space on both sides, and a line.
const AROUND_CONTENT: usize = 3;
/// What each line of a row begins with.
pub(super) const ROW_START: char = '│';
/// What the line below the header begins with.
const HEADER_END: char = '╞';
/// One huge cell in a [`LongTable`] widens only its own part.
const KEPT_WIDTH_MAX: usize = 200;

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
    /// Adds a row with one line in each cell.
    pub fn add_row<C: AsRef<str>>(&mut self, row: impl IntoIterator<Item = C>) {
        self.0.add_row(row.into_iter().map(|cell| escape(cell.as_ref()).into_owned()));
    }

    /// Adds a row whose cells keep their line breaks.
    pub fn add_multiline_row<C: AsRef<str>>(&mut self, row: impl IntoIterator<Item = C>) {
        self.0.add_row(
            row.into_iter().map(|cell| cell.as_ref().split('\n').map(escape).collect::<Vec<_>>().join("\n")),
        );
    }

    /// The columns that the table takes if no cell wraps.
    pub fn width(&self) -> usize {
        self.0
            .column_max_content_widths()
            .into_iter()
            .map(|width| usize::from(width) + AROUND_CONTENT)
            .sum::<usize>()
            + 1
    }

    /// The table, wrapped to this many columns even in a pipe, or to a narrower terminal.
    pub fn within(&self, columns: usize) -> String {
        self.fitted(terminal_width().map_or(columns, |terminal| terminal.min(columns))).to_string()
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
        match terminal_width() {
            Some(columns) => write!(f, "{}", self.fitted(columns)),
            None => write!(f, "{}", self.0),
        }
    }
}

fn terminal_width() -> Option<usize> {
    terminal_size_of(std::io::stdout()).filter(|_| !cfg!(test)).map(|(Width(columns), _)| columns.into())
}

/// A table of any length, rendered in parts so that no row is kept. A column widens when a later part needs it.
pub struct LongTable<const COLUMNS: usize> {
    header: [&'static str; COLUMNS],
    right_aligned: &'static [usize],
    /// The widths of the columns so far.
    widths: [usize; COLUMNS],
    /// The bottom border, once there is a part.
    end: Option<String>,
}

impl<const COLUMNS: usize> LongTable<COLUMNS> {
    /// An empty table with this header, and numbers in the columns `right_aligned`.
    pub fn new(header: [&'static str; COLUMNS], right_aligned: &'static [usize]) -> Self {
        Self { header, right_aligned, widths: [0; COLUMNS], end: None }
    }

    /// The lines of these rows, after the header if they are the first. There must be at least one.
    pub fn part(&mut self, rows: impl IntoIterator<Item = [String; COLUMNS]>) -> String {
        let mut part =
            table(self.header.iter().zip(self.widths).map(|(name, width)| format!("{name:width$}")));
        rows.into_iter().for_each(|row| part.add_row(row));
        right_align(&mut part, self.right_aligned);
        for (kept, width) in self.widths.iter_mut().zip(part.0.column_max_content_widths()) {
            *kept = usize::from(width).min(KEPT_WIDTH_MAX);
        }
        let text = part.to_string();
        let mut lines: Vec<&str> = text.lines().collect();
        let is_first = self.end.is_none();
        self.end = lines.pop().map(str::to_owned);
        let header = lines.iter().position(|line| line.starts_with(HEADER_END)).filter(|_| !is_first);
        lines[header.map_or(0, |last| last + 1)..].join("\n")
    }

    /// The bottom border; `None` if there were no rows.
    pub fn end(self) -> Option<String> {
        self.end
    }
}

/// The cell for a value that may be absent.
pub fn or_dash(value: Option<impl fmt::Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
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
    fn cells_are_escaped() {
        let mut rows = table(["a"]);
        rows.add_row(["\u{1b}[31mx\ny"]);
        rows.add_multiline_row(["\u{1b}\nz"]);
        let text = rows.to_string();
        let cells: Vec<&str> =
            text.lines().skip(3).take(3).map(|line| line.trim_matches(['│', ' '])).collect();
        assert_eq!(cells, [r"\u{1b}[31mx\ny", r"\u{1b}", "z"]);
        assert_eq!(rows.width(), text.lines().next().unwrap().chars().count());
    }

    #[test]
    fn parts_of_a_long_table_join_up() {
        let rows = [["a long key", "1"], ["b", "2"], ["c", "3"]].map(|row| row.map(str::to_owned));
        let mut long = LongTable::new(["key", "version"], &[1]);
        let mut parts: Vec<String> = rows.iter().map(|row| long.part([row.clone()])).collect();
        parts.extend(long.end());
        let mut whole = table(["key", "version"]);
        rows.iter().for_each(|row| whole.add_row(row));
        right_align(&mut whole, &[1]);
        assert_eq!(parts.join("\n"), whole.to_string());
    }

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
