//! Layered configuration for all processes: defaults < TOML file < environment < flags.
//!
//! Keys are not listed in more than one place. Serializing a type's default yields every key and the kind of
//! its value. From these follow the flags (`--cluster-node-id`), the environment variables
//! (`EVENKEEL_CLUSTER_NODE_ID`) and the check for unknown keys. What a value means is up to the type: this
//! crate only guarantees that it has the right kind, and reports where a wrong one came from.
//!
//! Two conventions for names: a field with `bytes` in its name takes units, such as `64MiB`. A field called
//! `directory` or `…_file` is a path, in which `~` is the home directory.
//!
//! Other TOML files that people edit go through [`parse_toml`], and so take the same spellings and give the same errors.

mod error;
mod file;
mod flags;
mod keys;
mod load;
mod paths;
mod render;
mod service_links;
mod suggestions;
pub mod zeebe;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use error::{Origin, SettingsError, Warning};
pub use file::{FILE_BYTES_MAX, parse_toml};
pub use flags::{SettingsArgs, flags};
pub use keys::{DocsError, check_docs, flatten, set, variable_of};
pub use load::{Loaded, environment, load, load_with_warnings};
pub use render::render;

/// Most threads that a process can be configured to use.
pub const THREADS_MAX: usize = 1_024;

/// A type whose fields can be set in a file, by environment variables and by flags.
///
/// Its default must serialize every field: an `Option` that is `None` would have no key.
pub trait Settings: Serialize + DeserializeOwned + Default {
    /// Every key as a dotted path with a one-line explanation, in the order in which to show them.
    const DOCS: &'static [(&'static str, &'static str)];

    /// Keys whose values are lists of tables. In flags and variables these are written as TOML.
    const TABLE_LISTS: &'static [&'static str] = &[];

    /// [`Self::DOCS`], unless the type takes some from other types.
    fn docs() -> &'static [(&'static str, &'static str)] {
        Self::DOCS
    }

    /// Called after loading for each key that a file, variable or flag has set, even if to its default.
    fn note_given(&mut self, _key: &'static str) {}
}
