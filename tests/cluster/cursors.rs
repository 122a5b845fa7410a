//! Watch cursors, page tokens and list positions.
