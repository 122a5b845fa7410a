//! Notices rows that parse, but are probably no record or have been mangled. Pure.

use csv::StringRecord;

use super::rows::NO_QUOTES;
use crate::import::item::Scope;

/// Ends the message about every doubt.
pub const AS_WRITTEN: &str = "if it is right, pass --as-written";
const TOTALS: [&str; 7] = ["total", "totals", "subtotal", "grand total", "sum", "summe", "gesamt"];

/// What the earlier rows of a table were like.
#[derive(Default)]
pub struct Doubts {
    names: Vec<String>,
    key: usize,
    separator: char,
    /// The line after the last row.
    next_line: Option<u64>,
    /// How many cells the first row had beyond the header's.
    surplus: Option<usize>,
    keys_have_spaces: bool,
    sums: Vec<f64>,
}

impl Doubts {
    pub fn new(names: Vec<String>, key: usize, separator: u8) -> Self {
        let sums = vec![0.0; names.len()];
        Self { names, key, separator: separator.into(), sums, ..Self::default() }
    }

    /// What is doubtful about the row that begins in `line`, and how much of the table that affects.
    pub fn check(&mut self, line: u64, cells: &StringRecord) -> Result<(), (Scope, String)> {
        let breaks = cells.as_slice().matches('\n').count() as u64;
        let follows_gap = self.next_line.replace(line + breaks + 1).map(|next| line > next);
        if self.names.len() > 1 {
            self.check_shape(cells, breaks)?;
        }
        let key = cells.get(self.key).unwrap_or_default().trim();
        let problem = if has_exponent(key) {
            "is in scientific notation, so a spreadsheet has rounded it; save that column as text"
        } else if follows_gap.is_some_and(|gap| self.is_total(cells, gap) || self.is_note(cells, key, gap)) {
            "looks like that of a total, a title or a note"
        } else {
            self.keys_have_spaces |= key.contains(' ');
            self.sums.iter_mut().zip(cells).for_each(|(sum, cell)| *sum += number(cell).unwrap_or(0.0));
            return Ok(());
        };
        Err((Scope::Record, format!("its key {problem}")))
    }

    fn check_shape(&mut self, cells: &StringRecord, breaks: u64) -> Result<(), (Scope, String)> {
        let (count, width) = (cells.len(), self.names.len());
        let is_in_row = |name: &&String| {
            !name.is_empty() && cells.iter().any(|cell| cell.trim().eq_ignore_ascii_case(name))
        };
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        if is_in_row(&&self.names[self.key]) && self.names.iter().filter(is_in_row).count() > 1.max(named / 2)
        {
            return Err((
                Scope::Input,
                "it looks like another header, with other columns; import each table by itself".into(),
            ));
        }
        let rejoined = || cells.iter().collect::<Vec<_>>().join(&self.separator.to_string());
        if breaks > 0 && rejoined().lines().all(|line| line.split(self.separator).count() == width) {
            return Err((
                Scope::GoodData,
                format!("a quote joins {} lines that each look like a row; {NO_QUOTES}", breaks + 1),
            ));
        }
        // Some programs end every row with a separator. One row that does has a separator in a cell.
        let surplus = if named < width { 0 } else { count.saturating_sub(width) };
        if count < named || *self.surplus.get_or_insert(surplus) != surplus {
            return Err((
                Scope::Record,
                format!(
                    "it has {count} cells, unlike the rows above: it was cut short, or a cell needs quotes"
                ),
            ));
        }
        Ok(())
    }

    fn is_total(&self, cells: &StringRecord, follows_gap: bool) -> bool {
        let label = filled(cells).next().unwrap_or_default().trim_end_matches(':');
        let is_sum =
            |(cell, sum): (&str, &f64)| number(cell).is_some_and(|number| (number - sum).abs() < 0.005);
        TOTALS.iter().any(|total| label.eq_ignore_ascii_case(total))
            && (follows_gap
                || filled(cells).count() < cells.len()
                || cells.iter().zip(&self.sums).any(is_sum))
    }

    fn is_note(&self, cells: &StringRecord, key: &str, follows_gap: bool) -> bool {
        self.names.len() > 1
            && key.contains(' ')
            && filled(cells).count() == 1
            && (follows_gap || !self.keys_have_spaces)
    }
}

pub fn filled(cells: &StringRecord) -> impl Iterator<Item = &str> {
    cells.iter().map(str::trim).filter(|cell| !cell.is_empty())
}

fn number(cell: &str) -> Option<f64> {
    cell.trim().parse().ok()
}

/// Such as `4.00638E+12`. A code such as `12E4` has no sign.
fn has_exponent(key: &str) -> bool {
    (key.contains("E+") || key.contains("e+")) && number(&key.replace(',', ".")).is_some()
}

/// Whether a JSON number is a whole one that has been through a floating-point type, such as `1001.0`.
pub fn is_float_key(json: &str) -> bool {
    json.ends_with(".0") || has_exponent(json)
}
