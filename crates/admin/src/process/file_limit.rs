//! Raises the limit on open files.
//!
//! Shells and service managers set a low soft limit for the sake of old programs. A gateway with ten thousand
//! clients needs more.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard one. Returns the new limit; `None` if there is none.
pub fn raise() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return current;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        // The process still works, with fewer files.
        Err(_) => current,
    }
}
