//! Tests that generate the manual's tables of HTTP routes, error reasons and limits, and fail if a page differs.
//!
//! `UPDATE_GOLDEN=1 cargo test --workspace --lib reference::` rewrites the pages.

mod limits;
mod reasons;
mod routes;

/// The names as code, separated by commas.
fn in_code(names: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}
