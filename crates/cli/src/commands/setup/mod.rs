//! Clusters on machines. The `folder` of `init` describes one, and each machine's `bundle` is derived from it. `install`
//! brings a `machine` up to its bundle, and `deploy` does that for all of them over ssh.

mod bundle;
pub mod certificates;
pub mod deploy;
mod files;
pub mod folder;
pub mod init;
pub mod install;
mod inventory;
mod machine;
mod prometheus;
mod settings_file;
pub mod token_file;
pub mod uninstall;
