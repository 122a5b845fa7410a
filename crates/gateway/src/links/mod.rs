//! The connections to the brokers: one [`broker_link`] each, with a stream for all writes and one for all
//! gets.

pub(crate) mod broker_link;
pub(crate) mod broker_links;
mod get_stream;
pub(crate) mod relay;
pub(crate) mod tagged_stream;
pub(crate) mod write_stream;
