//! Copies what a failing disk still gives, as `ddrescue` does. Every file has checksums, so its reader notices the rest.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::io::Errno;

const CHUNK_BYTES: usize = 1 << 20;
/// The page cache reads no less at once.
const PAGE_BYTES: usize = 4096;

/// Errors that say nothing about the data. Another attempt may read it.
const NO_DAMAGE: [Errno; 5] = [Errno::ACCESS, Errno::PERM, Errno::MFILE, Errno::NFILE, Errno::NOMEM];

/// `None` if the thing is missing, or the disk cannot read it.
pub(crate) fn unless_lost<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| NO_DAMAGE.contains(&errno)) => {
            Err(error)
        }
        result => Ok(result.ok()),
    }
}

/// Copies a directory with all below it into the new directory `to`. Unreadable pages become zeros, and files that
/// cannot be opened are left out. The copy is not durable.
pub(crate) fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir(to)?;
    for entry in unless_lost(from.read_dir())?.into_iter().flatten() {
        let Some(entry) = unless_lost(entry)? else { break };
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_directory(&from, &to)?;
        } else if let Some((length, file)) =
            unless_lost(File::open(&from).and_then(|file| Ok((file.metadata()?.len(), file))))?
        {
            copy_bytes(length, |buffer, offset| file.read_exact_at(buffer, offset), File::create(to)?)?;
        }
    }
    Ok(())
}

fn copy_bytes(
    length: u64,
    read_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
    mut to: impl Write,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    for offset in (0..length).step_by(CHUNK_BYTES) {
        let chunk = &mut buffer[..(length - offset).min(CHUNK_BYTES as u64) as usize];
        if unless_lost(read_at(chunk, offset))?.is_none() {
            for (page, offset) in chunk.chunks_mut(PAGE_BYTES).zip((offset..).step_by(PAGE_BYTES)) {
                if unless_lost(read_at(page, offset))?.is_none() {
                    page.fill(0);
                }
            }
        }
        to.write_all(chunk)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_sector_costs_one_page_and_a_denied_read_fails() {
        let (length, bad) = (2 * CHUNK_BYTES + 100, CHUNK_BYTES + PAGE_BYTES);
        let copy = |errno: Errno| {
            let read_at = |buffer: &mut [u8], offset: u64| {
                buffer.fill(7);
                let is_bad = (offset..offset + buffer.len() as u64).contains(&(bad as u64));
                if is_bad { Err(errno.into()) } else { Ok(()) }
            };
            let mut copied = Vec::new();
            copy_bytes(length as u64, read_at, &mut copied).map(|()| copied)
        };
        let mut expected = vec![7; length];
        expected[bad..bad + PAGE_BYTES].fill(0);
        assert!(copy(Errno::IO).unwrap() == expected);
        assert_eq!(copy(Errno::ACCESS).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
    }
}
