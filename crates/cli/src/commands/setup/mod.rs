//! From nothing to a secured cluster: `init` writes a `bundle` for each machine, and `install` starts it there.

mod bundle;
pub mod init;
pub mod install;
