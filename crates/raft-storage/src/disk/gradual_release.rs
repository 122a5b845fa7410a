//! Frees the space of deleted files a little at a time, on a thread of its own.
//!
//! When the last handle of a deleted file is closed, the file system frees all of it at once, and tells the
//! disk if it is mounted with `discard`. For 64 MiB that held up every sync on the disk for 45 ms, and in
//! steps of 1 MiB for 3 ms. So one more handle is kept here, through which the file is shortened. RocksDB's
//! delete scheduler does the same (`bytes_max_delete_chunk`).
//!
//! This affects only latency: on any error the handle is closed and the file is freed at once.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use rustix::fs::fstatvfs;

use crate::background_priority::lower_this_thread;

const STEP_BYTES: u64 = 1 << 20;
/// With less free space, files are freed at once: a writer may be waiting for it.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// Most files in the queue, and as many beyond it: each takes a file descriptor.
const FILES_MAX: usize = 64;
/// Interval for checking whether a file that was still in use has been deleted…
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// …and for how long that is done.
const UNLINK_TIMEOUT: Duration = Duration::from_secs(10);

/// The queue of the thread, which starts with the first file and serves the whole process.
static QUEUE: LazyLock<SyncSender<Arc<File>>> = LazyLock::new(|| {
    let (queue, files) = sync_channel(FILES_MAX);
    drop(std::thread::Builder::new().name("file-releaser".into()).spawn(move || run(&files)));
    queue
});

/// Takes a writable handle of a file that is deleted, or soon will be. The file is not truncated while it is
/// linked or the handle is shared. A handle that was opened separately sees it shrink.
pub(crate) fn release(file: Arc<File>) {
    if is_worth_truncating(&file).unwrap_or(false) {
        drop(QUEUE.try_send(file));
    }
}

fn is_worth_truncating(file: &File) -> io::Result<bool> {
    let disk = fstatvfs(file)?;
    Ok(file.metadata()?.len() > STEP_BYTES && disk.f_bavail.saturating_mul(disk.f_frsize) >= FREE_BYTES_MIN)
}

fn is_unused(file: &Arc<File>) -> bool {
    Arc::strong_count(file) == 1 && file.metadata().is_ok_and(|file| file.nlink() == 0)
}

fn run(queue: &Receiver<Arc<File>>) {
    lower_this_thread();
    let mut files = Vec::new();
    loop {
        let first = if files.is_empty() { queue.recv().ok() } else { queue.recv_timeout(POLL_INTERVAL).ok() };
        let new = first.into_iter().chain(queue.try_iter().take(FILES_MAX));
        files.extend(new.map(|file| (file, Instant::now())));
        files.truncate(FILES_MAX);
        files.retain(|(file, since)| {
            let is_unused = is_unused(file);
            if is_unused {
                drop(shorten(file));
            }
            !is_unused && since.elapsed() < UNLINK_TIMEOUT
        });
    }
}

/// Leaves the disk to others for half of the time.
fn shorten(file: &File) -> io::Result<()> {
    while is_worth_truncating(file)? {
        let began = Instant::now();
        file.set_len(file.metadata()?.len().saturating_sub(STEP_BYTES))?;
        std::thread::sleep(began.elapsed());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 5 * STEP_BYTES;

    #[test]
    #[ignore = "needs 2 GiB free in the temporary directory"]
    fn only_unlinked_and_unshared_files_shrink() {
        let dir = tempfile::tempdir().unwrap();
        // A handle to release, and one through which to look at the file.
        let create = |name: &str| {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_len(BYTES).unwrap();
            (Arc::new(file), File::open(dir.path().join(name)).unwrap())
        };
        let remove = |name: &str| std::fs::remove_file(dir.path().join(name)).unwrap();
        let length = |file: &File| file.metadata().unwrap().len();
        let [(named, of_named), (shared, of_shared), (unused, of_unused)] =
            ["named", "shared", "unused"].map(create);
        assert!(
            is_worth_truncating(&named).unwrap(),
            "this test needs 2 GiB free: set TMPDIR to a larger disk"
        );
        let shrinks = |file: &File| {
            let began = Instant::now();
            while length(file) > STEP_BYTES {
                assert!(began.elapsed() < 3 * UNLINK_TIMEOUT, "it still has {} bytes", length(file));
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        remove("shared");
        remove("unused");
        // They are looked at in this order.
        for file in [named, Arc::clone(&shared), unused] {
            release(file);
        }
        shrinks(&of_unused);
        assert_eq!([length(&of_named), length(&of_shared)], [BYTES; 2]);
        remove("named");
        drop(shared);
        shrinks(&of_named);
        shrinks(&of_shared);
    }
}
