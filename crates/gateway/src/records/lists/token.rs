//! Page tokens. Pure.
//!
//! | first byte | what follows | issued |
//! | --- | --- | --- |
//! | 1 | the last key of the previous page | while the cluster has no UUID |
//! | 2 | an encoded [`Format2`] | otherwise |

use bytes::Bytes;
use evenkeel_cluster::map::{ClusterMap, GroupEntry, Refounding};
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_protocol::{ClusterUuid, PartitionId};
use prost::Message;

use super::pace::SentPage;
use crate::refusals::Refusal;

/// `limits.key_bytes_max` is never more.
const KEY_BYTES_MAX: usize = 32 << 10;
/// Holds the positions of 1,024 partitions with 2^35 entries each. In Base64 that still fits into the 8 KiB
/// that proxies allow a URL. Longer positions are left out. Their eras do not count.
const POSITIONS_BYTES_MAX: usize = 5 << 10;
/// Includes the eras, the UUID and the framing.
const TOKEN_BYTES_MAX: usize = KEY_BYTES_MAX + 4 * POSITIONS_BYTES_MAX + 96;

/// Where a list continues.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PageToken {
    /// The last key of the previous page. Empty for the first page.
    pub(crate) after_key: Bytes,
    /// `None` selects format 1, which has no positions either.
    pub(crate) cluster: Option<ClusterUuid>,
    /// Where the first page was read, for consecutive partitions. Empty if unknown.
    pub(crate) positions: Vec<PartitionPosition>,
    /// Of a list of one named partition: its doublings at the first page.
    pub(crate) doublings: u32,
    /// The previous page, if it was paced.
    pub(crate) sent: Option<SentPage>,
}

#[derive(Message)]
struct Format2 {
    #[prost(string, tag = "1")]
    cluster_uuid: String,
    #[prost(bytes = "bytes", tag = "2")]
    after_key: Bytes,
    /// The partition of the first position.
    #[prost(uint32, tag = "3")]
    first_partition: u32,
    #[prost(uint64, repeated, tag = "4")]
    positions: Vec<u64>,
    #[prost(uint32, tag = "5")]
    doublings: u32,
    /// With `offsets`, in place of `positions` if those are too long. A child's would take seven bytes each.
    #[prost(uint64, repeated, tag = "6")]
    eras: Vec<u64>,
    #[prost(uint64, repeated, tag = "7")]
    offsets: Vec<u64>,
    #[prost(message, optional, tag = "8")]
    sent: Option<SentPage>,
}

impl PageToken {
    pub(crate) fn encode(&self) -> Bytes {
        let Some(cluster) = self.cluster else { return [&[1], &self.after_key[..]].concat().into() };
        let mut positions: Vec<u64> = self.positions.iter().map(|at| at.position).collect();
        let fit = |numbers: &[u64]| {
            numbers.iter().copied().map(prost::encoding::encoded_len_varint).sum::<usize>()
                <= POSITIONS_BYTES_MAX
        };
        let too_long = if fit(&positions) { Vec::new() } else { std::mem::take(&mut positions) };
        let (mut eras, mut offsets): (Vec<u64>, Vec<u64>) =
            too_long.into_iter().map(|at| (at / Refounding::INDEX_STEP, at % Refounding::INDEX_STEP)).unzip();
        if !fit(&offsets) {
            eras.clear();
            offsets.clear();
        }
        let token = Format2 {
            cluster_uuid: cluster.0.simple().to_string(),
            after_key: self.after_key.clone(),
            first_partition: self.positions.first().map_or(0, |at| at.partition_id),
            positions,
            doublings: self.doublings,
            eras,
            offsets,
            sent: self.sent,
        };
        [&[2], &token.encode_to_vec()[..]].concat().into()
    }

    /// Reads the token of a list with this prefix. The result shares no memory with the request.
    pub(crate) fn decode(token: &[u8], prefix: &[u8]) -> Result<Self, Refusal> {
        let decoded = match token {
            [] => return Ok(Self::default()),
            _ if token.len() > TOKEN_BYTES_MAX => None,
            [1, key @ ..] => Some(Self { after_key: Bytes::copy_from_slice(key), ..Self::default() }),
            [2, rest @ ..] => Self::decode_format_2(rest),
            _ => None,
        };
        let fits = |key: &[u8]| (1..=KEY_BYTES_MAX).contains(&key.len()) && key.starts_with(prefix);
        decoded.filter(|token| fits(&token.after_key)).ok_or_else(|| {
            let problem =
                "page_token is not the next_page_token of a page with this prefix; begin with an empty one";
            Refusal::invalid("BAD_PAGE_TOKEN", "page_token", problem)
        })
    }

    /// Refuses a list that began before one of its partitions was lost.
    pub(crate) fn check_history(&self, map: &ClusterMap) -> Result<(), Refusal> {
        for at in &self.positions {
            let partition = PartitionId(at.partition_id);
            let first = map.group(partition).map_or(0, GroupEntry::first_index);
            if at.position < first {
                return Err(Refusal::OutOfRange { partition, first_available_position: first + 1 });
            }
        }
        Ok(())
    }

    fn decode_format_2(bytes: &[u8]) -> Option<Self> {
        let Format2 {
            cluster_uuid,
            after_key,
            first_partition,
            mut positions,
            doublings,
            eras,
            offsets,
            sent,
        } = Format2::decode(bytes).ok()?;
        for (era, offset) in eras.into_iter().zip(offsets) {
            positions.push(era.checked_mul(Refounding::INDEX_STEP)?.checked_add(offset)?);
        }
        if positions.len() > POSITIONS_BYTES_MAX {
            return None;
        }
        let positions = (first_partition..=u32::MAX).zip(positions);
        let positions =
            positions.map(|(partition_id, position)| PartitionPosition { partition_id, position });
        Some(Self {
            after_key,
            cluster: Some(cluster_uuid.parse().ok()?),
            positions: positions.collect(),
            doublings,
            sent,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(partitions: u32, position: u64) -> PageToken {
        let positions = (1..=partitions).map(|partition_id| PartitionPosition { partition_id, position });
        PageToken {
            after_key: "xa".into(),
            cluster: Some(ClusterUuid::random()),
            positions: positions.collect(),
            doublings: 0,
            sent: None,
        }
    }

    #[test]
    fn without_a_cluster_the_format_is_that_of_0_1_0() {
        assert_eq!(PageToken { cluster: None, ..token(3, 7) }.encode(), &b"\x01xa"[..]);
        let expected = PageToken { after_key: "xa".into(), ..PageToken::default() };
        assert_eq!(PageToken::decode(b"\x01xa", b"x"), Ok(expected));
    }

    #[test]
    fn positions_of_1024_partitions_fit_and_more_are_left_out() {
        let fitting = token(1_024, (1 << 35) - 1);
        assert!(fitting.encode().len() * 4 / 3 < 7_000);
        assert_eq!(PageToken::decode(&fitting.encode(), b"x"), Ok(fitting));
        let large = token(10_000, 9);
        assert_eq!(
            PageToken::decode(&large.encode(), b"x"),
            Ok(PageToken { positions: Vec::new(), ..large })
        );
    }

    #[test]
    fn positions_of_children_fit_like_others() {
        let children = PageToken { doublings: 3, ..token(1_024, 3 * Refounding::INDEX_STEP + (1 << 35) - 1) };
        assert_eq!(PageToken::decode(&children.encode(), b"x"), Ok(children));
    }

    #[test]
    fn malformed_tokens_and_those_of_other_prefixes_are_refused() {
        assert_eq!(PageToken::decode(b"", b"x"), Ok(PageToken::default()));
        let too_long = [&[1], &[b'x'; KEY_BYTES_MAX + 1][..]].concat();
        let other = PageToken { after_key: "other".into(), ..token(1, 1) }.encode();
        for bad in [&b"\x02xa"[..], b"\x03xa", b"\x01", b"\x02", b"\x01other", &too_long, &other] {
            assert!(PageToken::decode(bad, b"x").is_err(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_token_is_refused_or_keeps_its_prefix(at in 0usize..48, byte: u8) {
            let mut damaged = token(3, 300).encode().to_vec();
            damaged[at] = byte;
            if let Ok(read) = PageToken::decode(&damaged, b"x") {
                prop_assert!(read.after_key.starts_with(b"x"));
            }
        }
    }
}
