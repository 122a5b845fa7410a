//! Finds out whether a file system has a journal.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{major, minor};

/// Whether the path is on ext4 without a journal. False for any other file system, and in doubt.
pub(super) fn is_absent(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| is_absent_on(Path::new("/sys"), found.dev()))
}

fn is_absent_on(sysfs: &Path, device: u64) -> bool {
    let task = || {
        let device = sysfs.join(format!("dev/block/{}:{}", major(device), minor(device))).read_link().ok()?;
        std::fs::read_to_string(sysfs.join("fs/ext4").join(device.file_name()?).join("journal_task")).ok()
    };
    task().is_some_and(|task| task.trim() == "<none>")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ext4_without_a_journal_task_has_no_journal() {
        let sysfs = tempfile::tempdir().unwrap();
        let (devices, ext4) = (sysfs.path().join("dev/block"), sysfs.path().join("fs/ext4/sda1"));
        [&devices, &ext4].into_iter().for_each(|dir| std::fs::create_dir_all(dir).unwrap());
        let is_absent = || is_absent_on(sysfs.path(), rustix::fs::makedev(8, 1));
        assert!(!is_absent(), "no block device");
        std::os::unix::fs::symlink("../../devices/block/sda/sda1", devices.join("8:1")).unwrap();
        assert!(!is_absent(), "another file system");
        for (task, expected) in [("312\n", false), ("<none>\n", true)] {
            std::fs::write(ext4.join("journal_task"), task).unwrap();
            assert_eq!(is_absent(), expected, "{task}");
        }
    }
}
