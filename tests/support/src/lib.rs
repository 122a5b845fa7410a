//! Code that several test suites share. Nothing here is linked into the product.

#[cfg(feature = "collector")]
pub mod collector;
pub mod generated;
pub mod golden;
pub mod history;
