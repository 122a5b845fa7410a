//! The steps that a run carries out.

pub(crate) mod transfer_leader;
