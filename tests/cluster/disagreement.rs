//! Brokers whose shared settings differ are named.
