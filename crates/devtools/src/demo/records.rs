//! Reads back what the demo wrote.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_admin::failure::Failure;
use evenkeel_client::{Client, ListQuery};

use crate::load::KeyLedger;

const PAGE_RECORDS: u32 = 1000;

/// Each acknowledged write raised the version by one; one of unknown outcome may have.
pub fn version_fits(known: KeyLedger, version: u64) -> bool {
    (known.acknowledged..=known.acknowledged + known.unknown).contains(&version)
}

/// Value and version of every record, by key.
pub async fn all_records(client: &Client) -> Result<BTreeMap<Bytes, (Bytes, u64)>, Failure> {
    let mut records = BTreeMap::new();
    let mut query = ListQuery { page_size: PAGE_RECORDS, ..ListQuery::default() };
    loop {
        let page = client.list(query.clone()).await?;
        records.extend(page.records.into_iter().map(|record| (record.key, (record.value, record.version))));
        if page.next_page_token.is_empty() {
            return Ok(records);
        }
        query.page_token = page.next_page_token;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_reveals_lost_and_repeated_writes() {
        let known = |acknowledged, unknown| KeyLedger { acknowledged, unknown };
        assert!(version_fits(known(3, 0), 3));
        assert!(!version_fits(known(3, 0), 2), "lost");
        assert!(!version_fits(known(3, 0), 4), "applied twice");
        assert!(version_fits(known(3, 1), 3) && version_fits(known(3, 1), 4));
        assert!(version_fits(known(0, 1), 0));
    }
}
