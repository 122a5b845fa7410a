//! A cluster knows its own brokers and disks by its UUID.
