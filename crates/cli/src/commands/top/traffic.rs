//! The busiest keys and callers of the cluster.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytesize::ByteSize;
use evenkeel_admin::output::records::readable;
use evenkeel_admin::output::tables::{right_align, table};
use evenkeel_api::traffic::{CallerTraffic, HotKey, Traffic};

const INCOMPLETE: &str = "some gateway has not reported its requests, so callers and keys may be missing";
const NO_HOT_KEY: &str = "no busy key has a fifth of its partition's requests";

/// Tables of at most `count` rows each; `None` if that is 0.
pub fn to_text(Traffic { complete, callers, keys }: &Traffic, count: usize) -> Option<String> {
    let parts = [
        (!keys.is_empty()).then(|| keys_table(keys, count)),
        (keys.is_empty() && *complete).then(|| NO_HOT_KEY.to_owned()),
        (!callers.is_empty()).then(|| callers_table(callers, count)),
        (!complete).then(|| INCOMPLETE.to_owned()),
    ];
    (count > 0).then(|| parts.into_iter().flatten().collect::<Vec<_>>().join("\n"))
}

fn keys_table(keys: &[HotKey], count: usize) -> String {
    let mut rows = table(["hottest keys", "partition", "share of it", "requests/s"]);
    for hot in keys.iter().take(count) {
        rows.add_row([
            shown_key(hot),
            hot.partition_id.to_string(),
            format!("{:.0} %", 100.0 * hot.share),
            format!("{:.1}", hot.requests_per_second),
        ]);
    }
    right_align(&mut rows, &[1, 2, 3]);
    format!("{rows}{}", left_out(keys.len(), count))
}

fn callers_table(callers: &[CallerTraffic], count: usize) -> String {
    let mut rows = table(["busiest callers", "requests/s", "bytes/s", "refusals/s"]);
    for caller in callers.iter().take(count) {
        rows.add_row([
            readable(caller.name.as_bytes()),
            format!("{:.1}", caller.requests_per_second),
            ByteSize(caller.bytes_per_second as u64).to_string(),
            format!("{:.1}", caller.refusals_per_second),
        ]);
    }
    right_align(&mut rows, &[1, 2, 3]);
    format!("{rows}{}", left_out(callers.len(), count))
}

fn left_out(all: usize, count: usize) -> String {
    if all > count {
        format!("\nand {} more; --partitions {all} shows all", all - count)
    } else {
        String::new()
    }
}

/// As `evenkeel list` shows it.
fn shown_key(hot: &HotKey) -> String {
    let decoded = || STANDARD.decode(hot.key_base64.as_ref()?).ok();
    let key = hot.key.clone().map(String::into_bytes).or_else(decoded).unwrap_or_default();
    readable(&key) + if hot.truncated { "…" } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_names_cannot_control_the_terminal() {
        let text = |key: &str| HotKey { key: Some(key.to_owned()), ..HotKey::default() };
        let keys = vec![
            text("a\u{1b}[2J\nb"),
            HotKey { key_base64: Some("/wA=".to_owned()), ..HotKey::default() },
            HotKey { truncated: true, ..text("long") },
            text("fourth"),
        ];
        let callers = vec![CallerTraffic { name: "c\u{1b}[2J".to_owned(), ..CallerTraffic::default() }];
        let shown = to_text(&Traffic { complete: true, callers, keys }, 3).unwrap();
        for part in [&readable(b"a\x1b[2J\nb"), "0xff00", "long…", "and 1 more; --partitions 4"] {
            assert!(shown.contains(part), "{part} in {shown}");
        }
        assert!(!shown.contains('\u{1b}') && !shown.contains("fourth"), "{shown}");
    }

    #[test]
    fn no_key_is_ruled_out_while_a_gateway_is_missing() {
        let shown = |complete| to_text(&Traffic { complete, ..Traffic::default() }, 5).unwrap();
        assert_eq!([shown(true), shown(false)], [NO_HOT_KEY, INCOMPLETE]);
    }
}
