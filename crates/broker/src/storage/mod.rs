//! A broker's data folder as a whole: [`opening`] it, whose it is ([`layout`]), what a replica may do that is
//! new ([`founding`]) or has forgotten what it promised ([`rebuilding`]), and how the disk is kept from
//! filling up.

pub(crate) mod disk_room;
pub(crate) mod founding;
pub(crate) mod layout;
pub(crate) mod log_trimming;
pub(crate) mod opening;
pub(crate) mod rebuilding;
pub(crate) mod vanished;
