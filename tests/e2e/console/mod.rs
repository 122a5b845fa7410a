//! The console, used in a real browser on clusters of real processes.
//!
//! The tests need Chromium, so they run only with `--include-ignored`. With `EVENKEEL_SCREENSHOTS=docs/images`
//! they take the documents' screenshots.

mod accessibility;
mod actions;
mod activity;
mod age;
mod authentication;
mod busy;
mod chromium;
mod event_source;
mod membership;
mod pools;
mod rebalancing;
mod records;
mod scale;
mod stalls;
mod traffic;
mod wording;

use chromium::Page;

/// Requests that are repeated if they fail, by the page itself or by its user, as when a plan is out of date.
fn is_retried(url: &str) -> bool {
    let path = url.split('?').next().unwrap_or(url);
    let repeated = ["/cluster/v2/rebalance", "/cluster/v2/changes", "/events"];
    repeated.iter().any(|end| path.ends_with(end))
}

/// Checks that nothing went wrong in the page, and that it asked nobody but its gateway.
fn assert_clean(page: &Page, origin: &str, expected: impl Fn(&str) -> bool) {
    let errors = page.errors(expected);
    assert!(errors.is_empty(), "{errors:#?}");
    let requests = page.requests();
    let elsewhere: Vec<&String> =
        requests.iter().filter(|url| !url.starts_with(origin) && *url != "about:blank").collect();
    assert!(!requests.is_empty() && elsewhere.is_empty(), "{elsewhere:?} of {}", requests.len());
}
