//! What starts a run, apart from an operator's request: a schedule or an idle cluster ([`automatic`]), a
//! drained broker ([`drain`]), and Cisco ESC's ownership API ([`esc`]). Each has its pure decisions in
//! `decisions.rs`. `healing` starts a change when a broker stays down.

pub mod automatic;
pub mod drain;
pub mod esc;
pub(crate) mod first_layout;
pub(crate) mod healing;
