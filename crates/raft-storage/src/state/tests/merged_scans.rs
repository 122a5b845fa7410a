//! Pages over several partitions.

use super::*;
use crate::{MergedPage, Scan};

fn keys(page: &MergedPage) -> String {
    page.records.iter().map(|record| text(&record.key)).collect()
}

#[tokio::test]
async fn partitions_merge_under_one_limit() {
    let (_dir, store) = open_store(small());
    let mut partitions = [1, 2, 3].map(|id| Partition::open(&store, id));
    partitions[0].apply(&["put a 1", "put d 1", "put e 1"]).await;
    partitions[1].apply(&["put b 1", "put f 1"]).await;
    partitions[2].apply(&["put c 1"]).await;
    let readers = partitions.each_ref().map(|partition| &partition.reader);
    let view = &mut readers[0].scan_view().unwrap();
    for limit in 1..=6 {
        let page = Scan::default().merged(view, &readers, |_, _| true, limit, usize::MAX).unwrap();
        assert_eq!((keys(&page).as_str(), page.more), (&"abcdef"[..limit], limit < 6));
    }
    let scan = Scan { after_key: b"a", before_key: b"e", ..Scan::default() };
    let page = scan.merged(view, &readers, |at, _| at != 1, 10, usize::MAX).unwrap();
    assert_eq!((keys(&page).as_str(), page.more), ("cd", false));
    let positions: Vec<_> = page.parts.iter().map(|part| Some(part.as_ref()?.position)).collect();
    let applied = |at: usize| Some(*readers[at].applied().borrow());
    assert_eq!(positions, [applied(0), None, applied(2)]);
}

#[tokio::test]
async fn a_row_beyond_the_lookahead_is_read_whole() {
    let (_dir, store) = open_store(small());
    let mut partitions = [1, 2].map(|id| Partition::open(&store, id));
    let large = "x".repeat(3 << 20);
    partitions[0].apply(&[&format!("put b {large}")]).await;
    partitions[1].apply(&["put a 1", "put c 1"]).await;
    let readers = partitions.each_ref().map(|partition| &partition.reader);
    let view = &mut readers[0].scan_view().unwrap();
    let page = Scan::default().merged(view, &readers, |_, _| true, 10, 1 << 20).unwrap();
    assert_eq!((keys(&page).as_str(), page.more), ("ab", true));
    assert!(page.records[1].value == large);
}
