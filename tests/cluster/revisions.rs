//! Conditions on revisions.
