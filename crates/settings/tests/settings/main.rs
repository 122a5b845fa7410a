//! The layers of settings, and the conversion of Zeebe's.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod compose;
mod layers;
mod zeebe;
