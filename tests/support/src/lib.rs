//! Code that several test suites share. Nothing here is linked into the product.

// Only its feature is needed, which builds trace export into the binary under test.
#[cfg(feature = "collector")]
use evenkeel_server as _;

#[cfg(feature = "collector")]
pub mod collector;
pub mod generated;
pub mod golden;
pub mod history;
