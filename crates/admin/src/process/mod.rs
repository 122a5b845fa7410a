//! Operating system facilities for the processes of the `evenkeel` binary.

pub mod file_limit;
pub mod free_ports;
pub mod pid_file;
pub mod signals;
