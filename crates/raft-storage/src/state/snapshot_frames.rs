//! The versions and frames of a snapshot. [`super::snapshot`] describes the format.

use std::io;

use evenkeel_protocol::internal::v1 as internal;

/// Versions of the stream's format.
pub(crate) const FORMAT_WITHOUT_CHANGES: u32 = 1;
pub(crate) const FORMAT_WITH_CHANGES: u32 = 2;
pub(crate) const FORMAT_WITH_FENCES: u32 = 3;
pub(crate) const FORMAT_WITH_CLOCK: u32 = 4;
pub(crate) const FORMAT_WITH_SPLIT: u32 = 5;
pub(crate) const FRAME_HEADER: u8 = 1;
pub(crate) const FRAME_RECORD: u8 = 2;
pub(crate) const FRAME_REQUEST: u8 = 3;
pub(crate) const FRAME_END: u8 = 4;
pub(crate) const FRAME_CHANGES: u8 = 5;
pub(crate) const FRAME_CHANGES_LOST: u8 = 6;
pub(crate) const FRAME_FENCE: u8 = 7;
pub(crate) const FRAME_ROUTING: u8 = 8;
/// Kind and length.
pub(crate) const FRAME_HEAD_BYTES: usize = 5;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotHeader {
    #[prost(uint32, tag = "1")]
    pub format: u32,
    #[prost(uint32, tag = "2")]
    pub partition: u32,
    #[prost(message, optional, tag = "3")]
    pub applied: Option<internal::LogId>,
    #[prost(message, repeated, tag = "4")]
    pub exported: Vec<internal::ExportedPosition>,
    /// As in `PartitionRow`.
    #[prost(uint64, optional, tag = "5")]
    pub changes_last: Option<u64>,
    /// With `checksum`, as in `PartitionRow`. Release 0.1.0 neither sends nor reads them.
    #[prost(uint64, tag = "6")]
    pub checksum_since: u64,
    #[prost(fixed64, optional, tag = "7")]
    pub checksum: Option<u64>,
    /// Format 2: the snapshot has all changes from this position on.
    #[prost(uint64, tag = "8")]
    pub changes_first: u64,
    /// Format 4: with `last_token`, as in `PartitionRow`.
    #[prost(uint64, tag = "9")]
    pub clock_ms: u64,
    #[prost(uint64, tag = "10")]
    pub last_token: u64,
    /// Format 5: as in `PartitionRow`.
    #[prost(message, optional, tag = "11")]
    pub split: Option<internal::SplitState>,
    /// As in `PartitionRow`. Releases before 0.5.0 neither send nor read it.
    #[prost(message, optional, tag = "12")]
    pub torn_batch: Option<internal::TornBatch>,
    /// As in `PartitionRow`. Releases before 0.6.0 neither send nor read it.
    #[prost(message, repeated, tag = "16")]
    pub recoveries: Vec<internal::Recovery>,
    /// Likewise.
    #[prost(uint64, tag = "17")]
    pub last_write_unix_ms: u64,
    /// As in `PartitionRow`. Releases before 0.7.0 neither send nor read it.
    #[prost(fixed32, repeated, tag = "18")]
    pub timelines: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotEnd {
    #[prost(uint64, tag = "1")]
    pub records_count: u64,
    #[prost(uint64, tag = "2")]
    pub requests_count: u64,
    #[prost(fixed32, tag = "3")]
    pub crc32c: u32,
}

/// The error for bytes that are not a valid snapshot.
pub(super) fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("received snapshot: {}", what.into()))
}
