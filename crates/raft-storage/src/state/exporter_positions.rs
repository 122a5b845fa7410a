//! The exporters' positions in a partition. They are part of its state, so they survive leader changes and
//! are included in snapshots.
//!
//! Exporters are never deregistered. When the table is full, the one that has not reported for longest is
//! evicted. If it still exists, its leader reports again.

use evenkeel_protocol::internal::v1::ExportedPosition;

/// Number of exporters that a partition remembers.
pub const EXPORTERS_MAX: usize = 16;
/// Longest name of an exporter.
pub const EXPORTER_NAME_BYTES_MAX: usize = 64;

/// Applies the positions that a command reports. Positions never go back: a late report from an old leader
/// changes nothing. Deterministic, errors included.
pub(crate) fn advance(
    known: &mut Vec<ExportedPosition>,
    reported: Vec<ExportedPosition>,
) -> Result<(), &'static str> {
    if reported
        .iter()
        .any(|reported| reported.exporter.is_empty() || reported.exporter.len() > EXPORTER_NAME_BYTES_MAX)
    {
        return Err("an exporter's name is empty or too long");
    }
    for reported in reported {
        let before =
            known.iter().position(|known| known.exporter == reported.exporter).map(|at| known.remove(at));
        if known.len() >= EXPORTERS_MAX {
            known.remove(0);
        }
        // Ordered by when they last reported.
        let before = before.unwrap_or_default();
        let position = before.position.max(reported.position);
        let parent_done = before.parent_done || reported.parent_done;
        known.push(ExportedPosition { position, parent_done, ..reported });
    }
    Ok(())
}

/// The position up to which all of these exporters have exported. One that has not reported yet needs everything.
pub(crate) fn exported_by_all(known: &[ExportedPosition], exporters: &[String]) -> u64 {
    let position =
        |name: &String| known.iter().find(|known| known.exporter == *name).map_or(0, |known| known.position);
    exporters.iter().map(position).min().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(exporter: &str, position: u64) -> ExportedPosition {
        ExportedPosition { exporter: exporter.to_owned(), position, parent_done: false }
    }

    #[test]
    fn reports_of_parent_and_child_merge() {
        let done = |position| ExportedPosition { parent_done: true, ..reported("a", position) };
        for reports in [[done(0), reported("a", 5)], [reported("a", 5), done(0)]] {
            let mut known = Vec::new();
            advance(&mut known, reports.into()).unwrap();
            assert_eq!(known, [done(5)]);
        }
    }

    #[test]
    fn positions_only_grow_and_the_stalest_exporter_is_evicted() {
        let mut known = Vec::new();
        for (position, expected) in [(5, 5), (9, 9), (7, 9)] {
            advance(&mut known, vec![reported("a", position)]).unwrap();
            assert_eq!(known, [reported("a", expected)]);
        }
        for name in ["", &"n".repeat(EXPORTER_NAME_BYTES_MAX + 1)] {
            assert!(advance(&mut known, vec![reported(name, 1)]).is_err());
        }
        for i in 1..EXPORTERS_MAX {
            advance(&mut known, vec![reported(&i.to_string(), 1)]).unwrap();
        }
        advance(&mut known, vec![reported("a", 8)]).unwrap();
        advance(&mut known, vec![reported("one more", 1)]).unwrap();
        assert_eq!(known.len(), EXPORTERS_MAX);
        assert!(known.contains(&reported("a", 9)) && known.contains(&reported("one more", 1)), "{known:?}");
        assert!(!known.contains(&reported("1", 1)), "{known:?}");
    }
}
