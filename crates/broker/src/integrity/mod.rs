//! Finds replicas whose history or records differ from the others', and takes them out of service.
//!
//! Raft assumes that a disk never goes back in time. One that does, such as a restored VM snapshot, can let
//! two histories commit different entries at one index, even under the same log id. So replicas compare
//! running checksums of what they applied: `checksums` reads them, `compare` judges, and `checker` runs the
//! rounds. `hashing` serves `evenkeel verify`, which compares the stored records themselves.

pub mod checker;
pub mod checksums;
mod compare;
pub mod hashing;
pub mod quarantine;
