//! Keeps a broker that is started in another working directory from taking that for the loss of its disk.
//!
//! A relative `data.directory` that has no data may be a first start, or the wrong place. Resolving it from the settings
//! file would not tell them apart either, because existing data is wherever the broker was first started. So a relative
//! path only opens data, and a broker begins empty only at an absolute one.

use std::path::Path;

use evenkeel_input::shell_word;
use evenkeel_raft_storage::DataDirectory;

use crate::error::BrokerError;

/// Fails if `directory` is relative, and no broker has run there. Creates nothing.
pub fn check(directory: &str) -> Result<(), BrokerError> {
    if Path::new(directory).is_absolute() || DataDirectory::stored_cluster(directory)?.is_some() {
        return Ok(());
    }
    let here = std::path::absolute(directory).unwrap_or_else(|_| directory.into());
    let here = shell_word(here.as_os_str().as_encoded_bytes());
    Err(BrokerError::RelativeDirectory { directory: directory.to_owned(), here })
}
