//! The connections to the brokers: one [`broker_link`] each, with a stream for all writes, one for all
//! gets, one for lists, and one for most watches.

pub(crate) mod broker_link;
pub(crate) mod broker_links;
pub(crate) mod broker_watch;
mod get_stream;
pub(crate) mod limiter;
mod list_stream;
pub(crate) mod relay;
pub(crate) mod tagged_stream;
mod watch_stream;
pub(crate) mod write_stream;
