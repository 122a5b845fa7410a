//! Takes, verifies and restores backups of a running cluster, through its gateways.
//!
//! [`Single`] takes one backup, and [`Follow`] is the continuous backup. `capture` reads a full backup from the cluster,
//! and `save` puts it in its place; a continuous backup adds a `segment` at each cut. [`Restore`] and [`Verify`] get
//! their files from `source`. Both sides share the names in a `directory`, and the [`mod@format`].
//!
//! `salvage` reads the disk of a stopped broker instead.
//!
//! Before a backup or a record is deleted or replaced, `lineage` says how the two states are related.
//! `precedence` uses that to choose the latest of several.

mod abandon;
mod capture;
mod compression;
mod directory;
mod error;
mod feed;
mod follow;
pub mod format;
mod key_set;
pub mod latest;
mod lineage;
mod lock;
mod losses;
mod mark;
mod no_cut;
mod part;
mod partial_file;
mod precedence;
mod preflight;
mod progress;
mod record;
mod repairs;
mod reporter;
mod restore;
mod retention;
mod reverts;
mod salvage;
mod save;
mod segment;
mod selection;
mod single;
mod source;
#[cfg(test)]
mod tests;
mod until;
mod verify;

pub use abandon::abandon as abandon_restore;
pub use compression::Compression;
pub use error::Error;
pub use follow::Follow;
pub use restore::Restore;
pub use single::Single;
pub use source::parse_cluster;
pub use verify::Verify;
