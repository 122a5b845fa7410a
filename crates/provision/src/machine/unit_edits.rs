//! Tells a backup unit as `install` has written it from one that the operator has edited since. Pure.

use crate::files::digest;

const CHECKSUM_PREFIX: &str = "# Checksum, by which `evenkeel install` notices an edit and keeps it: ";

/// The text to write for a unit.
pub fn with_checksum(text: &str) -> String {
    format!("{text}{CHECKSUM_PREFIX}{}\n", digest(text))
}

/// Whether the text of an installed unit was edited. A unit of release 0.5.0 has no checksum. It counts as edited if it
/// keeps more backups than the folder's `keep`, since replacing it would delete them.
pub fn is_edited(text: &str, keep: u32) -> bool {
    match text.split_once(CHECKSUM_PREFIX) {
        Some((before, _)) => with_checksum(before) != text,
        None => kept_by(text).is_none_or(|kept| kept > keep) && text.contains("ExecStart="),
    }
}

fn kept_by(text: &str) -> Option<u32> {
    text.rsplit_once("--keep ")?.1.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_is_told_from_a_change_of_the_folder() {
        let old = "ExecStart=evenkeel backup --keep 9\n";
        let written = with_checksum(old);
        for (text, keep, expected) in [
            (written.as_str(), 7, false),
            (&written.replace("keep 9", "keep 30"), 9, true),
            (&format!("{written}Nice=1\n"), 9, true),
            (old, 9, false),
            (old, 7, true),
            ("ExecStart=evenkeel backup\n", 7, true),
            ("OnCalendar=daily\n", 7, false),
        ] {
            assert_eq!(is_edited(text, keep), expected, "{text} with keep = {keep}");
        }
    }
}
