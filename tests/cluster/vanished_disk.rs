//! A data folder that disappears counts as a failed disk.
