//! The gRPC services for records, by package. They convert messages, and call [`super::service`].

pub(crate) mod superseded;
mod v1;
pub(crate) mod v2;
mod v3;
