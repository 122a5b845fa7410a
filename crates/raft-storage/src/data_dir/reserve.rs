//! The reserve: a file without data that holds space for when the disk is full.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::disk::files::remove_file;

/// Allocates this many bytes, or removes the file if 0. If they do not fit, what was reserved before remains.
pub(super) fn keep(path: &Path, bytes: u64) -> io::Result<()> {
    if bytes == 0 {
        return remove_file(path);
    }
    let file = crate::disk::private::writing().open(path)?;
    let before = file.metadata()?.len();
    let kept = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes);
    if kept.is_err() {
        file.set_len(before)?;
    }
    Ok(kept?)
}

/// Releases what is beyond this many bytes.
pub(super) fn shrink(path: &Path, bytes: u64) -> io::Result<()> {
    if size(path) <= bytes {
        return Ok(());
    }
    File::options().write(true).open(path)?.set_len(bytes)
}

/// Repeats `write` while the disk is full, each time with half of the reserve released. Another program may take
/// what is released, so it is not given up at once.
pub(super) fn with_space(path: &Path, mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    loop {
        match (write(), size(path)) {
            (Err(error), left @ 1..) if error.kind() == io::ErrorKind::StorageFull => shrink(path, left / 2)?,
            (result, _) => return result,
        }
    }
}

fn size(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_takes_what_it_needs_from_the_reserve() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("reserve");
        let fits_below = |limit| {
            with_space(&path, || {
                if size(&path) < limit { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) }
            })
        };
        keep(&path, 64 << 10).unwrap();
        shrink(&path, 1 << 20).unwrap();
        assert_eq!(size(&path), 64 << 10);
        fits_below(20 << 10).unwrap();
        assert_eq!(size(&path), 16 << 10);
        assert_eq!(fits_below(0).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(size(&path), 0);
    }
}
