//! Who causes the load, and on which key.

use evenkeel_harness::{Cluster, Spec};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Consistency;

use super::accessibility::assert_accessible;
use super::chromium::Page;
use super::{assert_clean, is_retried};

const KEY: &str = "<img src=x onerror=alert(1)>\u{202e}";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_busiest_caller_and_key_are_named_as_text() {
    let cluster = Cluster::start(Spec::new(1, 2)).await;
    let (client, busy) = (cluster.client(), partition_of(KEY.as_bytes(), 2).0);
    let hammer = async {
        loop {
            let _ = client.get(KEY, Consistency::Linearizable).await;
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    let page = Page::open().await;
    let look = async {
        page.go(&cluster.api("/")).await;
        page.until_contains("#callers tbody", "anonymous").await;
        page.click("#keys tbody a").await;
        page.until_contains("h1", &format!("Partition {busy}")).await;
        let row = page.until_contains("#keys tbody", r"<img src=x onerror=alert(1)>\u{202e}").await;
        assert!(row.contains("100 %"), "{row}");
        assert_eq!(page.value("document.querySelectorAll('main img').length").await, 0);
        assert_accessible(&page, "busy partition").await;
        page.show(&format!("#/partitions/{}", 3 - busy)).await;
        page.until_contains("#keys", "No key has a fifth").await;
    };
    tokio::select! {
        () = look => {}
        () = hammer => {}
    }
    assert_clean(&page, &cluster.api("/"), is_retried);
}
