//! A disk so small that a test can fill it: a tmpfs, which only root can mount.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

const BALLAST_FILE: &str = "ballast-of-another-program";
const BLOCK_BYTES: usize = 64 << 10;

/// Unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk {
    folder: PathBuf,
}

impl SmallDisk {
    pub fn make(folder: PathBuf, bytes: u64) -> Self {
        std::fs::create_dir_all(&folder).unwrap();
        assert!(mount(&folder, bytes), "cannot mount a tmpfs on {}: run this test as root", folder.display());
        Self { folder }
    }

    pub fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.folder).unwrap();
        disk.f_bavail * disk.f_frsize
    }

    /// Fills the disk, as another program might, until only this much is left; with 0, completely.
    pub fn fill(&self, left: u64) {
        let path = self.folder.join(BALLAST_FILE);
        let mut ballast = File::options().create(true).append(true).open(path).unwrap();
        while self.free_bytes() > left {
            let bytes = (self.free_bytes() - left).min(BLOCK_BYTES as u64);
            if ballast.write_all(&vec![0; usize::try_from(bytes).unwrap()]).is_err() {
                return;
            }
        }
    }

    /// Frees all of that again.
    pub fn empty(&self) {
        std::fs::remove_file(self.folder.join(BALLAST_FILE)).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        unmount(&self.folder);
    }
}

fn mount(folder: &Path, bytes: u64) -> bool {
    let mount = Command::new("mount")
        .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
        .arg(folder)
        .output();
    mount.is_ok_and(|output| output.status.success())
}

fn unmount(folder: &Path) {
    let _ = Command::new("umount").arg("-l").arg(folder).output();
}
