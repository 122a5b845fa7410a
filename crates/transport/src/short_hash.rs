//! Short digests, by which processes compare their tokens and CAs.

use ring::digest::{Context, SHA256};

/// The first 64 bits of the SHA-256 of all parts. They tell accidental differences, and authenticate nothing.
pub(crate) fn short_hash<T: AsRef<[u8]>>(parts: impl IntoIterator<Item = T>) -> u64 {
    let mut context = Context::new(&SHA256);
    parts.into_iter().for_each(|part| context.update(part.as_ref()));
    context.finish().as_ref()[..8].iter().fold(0, |short, byte| short << 8 | u64::from(*byte))
}
