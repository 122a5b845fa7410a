//! Values that do not compress, which would flatter whatever stores or sends them.

use std::sync::LazyLock;

use bytes::Bytes;

/// Larger values are slices of one buffer, so that the loader needs no time or memory for each.
const FRESH_BYTES_MAX: usize = 1024;
const BUFFER_BYTES: usize = 8 << 20;

pub fn random_value(bytes: usize) -> Bytes {
    static BUFFER: LazyLock<Bytes> = LazyLock::new(|| fresh(BUFFER_BYTES));
    if bytes <= FRESH_BYTES_MAX || bytes > BUFFER_BYTES {
        return fresh(bytes);
    }
    let start = rand::random_range(0..=BUFFER_BYTES - bytes);
    BUFFER.slice(start..start + bytes)
}

fn fresh(bytes: usize) -> Bytes {
    let mut value = vec![0u8; bytes];
    rand::fill(&mut value[..]);
    value.into()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn values_have_their_size_and_differ() {
        for bytes in [256, 4096] {
            let values: BTreeSet<_> = (0..9).map(|_| random_value(bytes)).collect();
            assert!(values.len() > 5 && values.iter().all(|value| value.len() == bytes));
        }
    }
}
