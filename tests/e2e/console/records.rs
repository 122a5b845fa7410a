//! The record browser.

use evenkeel_harness::{Cluster, Spec};

use super::accessibility::assert_accessible;
use super::assert_clean;
use super::chromium::Page;

const ROWS: &str = "document.querySelectorAll('#records tbody tr').length";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn records_are_listed_by_prefix_and_shown_as_text() {
    let cluster = Cluster::start(Spec::new(1, 3)).await;
    let client = cluster.client();
    let order = |n: u32| {
        let value =
            format!(r#"{{"customer": "c-{}", "items": {}, "state": "paid"}}"#, n * 37 % 1_000, n % 4 + 1);
        client.put(format!("orders/{n}"), value, None)
    };
    futures::future::try_join_all((1_000..1_060).map(order)).await.unwrap();
    let odd: [(&[u8], &[u8]); 4] = [
        (b"a&b +/<b>key</b>", "<img src=x onerror=alert(1)>\u{202e}\0".as_bytes()),
        (b"a&b +/empty", b""),
        (b"a&b +/long", &[b'x'; 70_000]),
        (b"a&b +/\xff", b"\xff\xfe"),
    ];
    for (key, value) in odd {
        client.put(key.to_vec(), value.to_vec(), None).await.unwrap();
    }
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&cluster.api("/#/records?prefix=orders/")).await;
    page.until_contains("#records tbody tr", "orders/1000\t{\"customer\": \"c-0\"").await;
    assert_eq!(page.value(ROWS).await, 50);
    page.picture("console-records").await;
    page.size(360, 400).await;
    page.click("#next").await;
    page.until_contains("#records tbody tr", "orders/1050").await;
    assert_eq!(page.value("scrollY").await, 0);
    assert_eq!(page.value(&format!("[{ROWS}, next.disabled]")).await, serde_json::json!([10, true]));
    page.size(1280, 860).await;
    page.click("#previous").await;
    page.until_contains("#records tbody tr", "orders/1000").await;

    page.show("#/records").await;
    page.click("#prefix").await;
    page.type_text("a&b +/").await;
    page.press("Enter").await;
    page.until_true(&format!("{ROWS} === 4")).await;
    let shown = page.until_contains("#records", "a&b +/<b>key</b>").await;
    for part in [r"<img src=x onerror=alert(1)>\u{202e}\u{0}", "empty\t0 B", "68.4 KiB", "Base64//4=\t2 B"] {
        assert!(shown.contains(part), "{part} is not in {shown}");
    }
    assert_eq!(page.value("document.querySelectorAll('main img, main b').length").await, 0);
    page.click("#records summary").await;
    page.until_contains("#records", "The first 65,536 characters").await;
    assert_accessible(&page, "odd records").await;

    client.put_with_ttl("brief", "", std::time::Duration::from_secs(3_600)).await.unwrap();
    page.show("#/records?prefix=brief").await;
    page.until_contains("#records", "1 h").await;
    page.until_contains("#records thead", "TTL when written").await;

    // Joiners belong to these words, but only hide a difference between Latin letters.
    let joined = "می\u{200c}خواهم 👩\u{200d}👩\u{200d}👧";
    client.put("joined", format!("{joined} a\u{200d}b"), None).await.unwrap();
    page.show("#/records?prefix=joined").await;
    page.until_contains("#records", &format!("{joined} a\\u{{200d}}b")).await;

    page.show("#/records?prefix=nothing").await;
    page.until_contains("#records", "No key starts with this prefix.").await;
    page.show("#/records?partition=9").await;
    page.until_contains("#records [role=alert]", "partition").await;
    assert_clean(&page, &origin, |url| url.contains("partition=9"));
}
