//! Fuzz entry points, for property tests and the targets in `fuzz/`.

use evenkeel_controller::runs::{RebalanceRequest, RunSettings};

use crate::admission::budget::Budget;
use crate::admission::gzip::Decompressor;
use crate::limit::REQUEST_BYTES;

/// Parses the bytes as the body of a rebalance request, and returns whether that worked.
#[must_use]
pub fn rebalance_body(bytes: &[u8]) -> bool {
    RebalanceRequest::parse(bytes, RunSettings::default()).is_ok()
}

/// Decompresses the bytes as the body of a gRPC request with gzip.
pub fn gzip_request(bytes: &[u8]) {
    let mut decompressor = Decompressor::new(&Budget::new(REQUEST_BYTES, 1 << 20), 64 << 10);
    if decompressor.push(bytes).is_ok() {
        while let Ok(Some(_)) = decompressor.pull() {}
    }
}

/// Parses the bytes as the body of a batch, and as a tokens file.
pub fn batch_and_tokens(bytes: &[u8]) {
    let _ = crate::batch_json::parse(bytes);
    let _ = String::from_utf8_lossy(bytes).parse::<evenkeel_transport::Tokens>();
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn arbitrary_bodies_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _ = super::rebalance_body(&bytes);
            super::gzip_request(&[&[1, 0, 0, 0, bytes.len() as u8][..], &bytes].concat());
        }

        #[test]
        fn nearly_valid_bodies_never_panic(
            key in "(partitions|policy|maxMoves|budget|replicationLagThreshold|replicationTimeout|leaderWaitTimeout|[a-z]{1,8})",
            value in r#"(null|true|-?[0-9]{1,25}(\.[0-9]{1,9})?(e[0-9]{1,4})?|"P?T?[0-9]{0,25}[A-Za-z]{0,3}"|\[[0-9,]{0,12}\]|\[{1,200}|\{\})"#,
        ) {
            let _ = super::rebalance_body(format!("{{\"{key}\": {value}}}").as_bytes());
        }
    }
}
