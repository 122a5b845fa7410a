//! Compares the stored records of a partition's replicas on demand: [`hashing`] has each replica hash them
//! at one log position, and [`verdict`] decides who agrees.

pub(crate) mod hashing;
pub(crate) mod verdict;
