//! Where a watch continues, even between two changes of one batch.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use evenkeel_protocol::{Cursor, NotACursor};

/// Reads and writes the cursors of every client, the CLI and the HTTP API: a [`Cursor`], and `~PARTITION:COUNT,…` if
/// it lies inside a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeCursor {
    /// The positions whose changes are all known.
    pub whole: Cursor,
    /// How many changes of a partition's next position are known too.
    pub inside: BTreeMap<u32, u64>,
}

impl From<Cursor> for ChangeCursor {
    fn from(whole: Cursor) -> Self {
        Self { whole, inside: BTreeMap::new() }
    }
}

impl fmt::Display for ChangeCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.whole)?;
        if self.inside.is_empty() {
            return Ok(());
        }
        write!(f, "~{}", Cursor { cluster: None, positions: self.inside.clone() })
    }
}

impl FromStr for ChangeCursor {
    type Err = NotACursor;

    fn from_str(text: &str) -> Result<Self, NotACursor> {
        let (whole, inside) = text.split_once('~').unwrap_or((text, ""));
        if inside.contains(['@', '?', '~']) {
            return Err(NotACursor);
        }
        let (whole, inside) = (whole.parse::<Cursor>()?, inside.parse::<Cursor>()?.positions);
        let has_positions = inside.keys().all(|partition| whole.positions.contains_key(partition));
        has_positions.then_some(Self { whole, inside }).ok_or(NotACursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips() {
        for text in ["", "1:5,2:7", "67e55044-10b1-426f-9247-bb680e5fe0c8@1:5,2:7~2:1"] {
            assert_eq!(text.parse::<ChangeCursor>().unwrap().to_string(), text);
        }
        for wrong in ["1:5~2:1", "1:5~1:?", "1:5~1:1~1:1", "1:5~x"] {
            assert_eq!(wrong.parse::<ChangeCursor>(), Err(NotACursor), "{wrong}");
        }
    }
}
