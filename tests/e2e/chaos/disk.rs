//! A broker's own disk, which can be filled and can lose power.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use evenkeel_harness::Process;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::process::Signal;

use super::network::run;

/// Twice the default of `data.free_bytes_min`.
const SIZE: &str = "1g";
/// The file that fills a disk, so that nothing is left free.
const BALLAST: &str = "ballast";
/// As little as possible reaches the disk without a sync: the system takes its time, and a file's name may be
/// there before its content.
const EXT4_OPTIONS: &str = "loop,noatime,commit=300,noauto_da_alloc";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// In memory.
    Tmpfs,
    /// In an image file; for [`Disk::lose_power`].
    Ext4,
}

/// A file system of fixed size; removed when dropped.
pub struct Disk {
    path: PathBuf,
    kind: &'static str,
    options: String,
    device: String,
}

impl Disk {
    pub fn make(path: PathBuf, file_system: FileSystem) -> Result<Self, String> {
        std::fs::create_dir_all(&path).map_err(|error| error.to_string())?;
        let (kind, options, device) = match file_system {
            FileSystem::Tmpfs => ("tmpfs", format!("size={SIZE}"), "evenkeel-chaos".to_owned()),
            FileSystem::Ext4 => {
                let image = path.with_extension("ext4").display().to_string();
                run(&["xfs_io", "-V"])?;
                run(&["mkfs.ext4", "-q", &image, SIZE])?;
                ("ext4", EXT4_OPTIONS.to_owned(), image)
            }
        };
        let disk = Self { path, kind, options, device };
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<(), String> {
        run(&["mount", "-t", self.kind, "-o", &self.options, &self.device, &self.path.display().to_string()])
    }

    /// Where `evenkeel install` has the broker keep its data.
    pub fn data_directory(&self) -> PathBuf {
        self.path.join("broker")
    }

    /// Deletes the data of a broker that does not run.
    pub fn empty(&self) {
        std::fs::remove_dir_all(self.data_directory()).unwrap();
    }

    pub fn fill(&self) {
        let ballast = File::create(self.path.join(BALLAST)).unwrap();
        let (mut filled, mut chunk) = (0, 16 << 20);
        while chunk > 0 {
            match fallocate(&ballast, FallocateFlags::empty(), filled, chunk) {
                Ok(()) => filled += chunk,
                Err(_) => chunk /= 2,
            }
        }
        assert!(filled > 0, "cannot fill {}", self.path.display());
    }

    /// Undoes [`Self::fill`].
    pub fn free(&self) {
        let _ = std::fs::remove_file(self.path.join(BALLAST));
    }

    /// Kills the broker, and a moment later stops all writes to its disk.
    ///
    /// The broker must die first: a sync that overlaps ext4's shutdown may report success for data that is
    /// lost, and the broker would acknowledge it. xfs_io is started beforehand, so that the shutdown follows
    /// quickly enough to interrupt syncs in flight.
    pub fn lose_power(&self, broker: &mut Process) {
        let mut command = Command::new("stdbuf");
        command.args(["-oL", "xfs_io", "-x"]).arg(&self.path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut xfs_io = command.spawn().unwrap();
        let mut input = xfs_io.stdin.take().unwrap();
        // The response shows that it is ready.
        input.write_all(b"print\n").unwrap();
        BufReader::new(xfs_io.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        broker.signal(Signal::KILL);
        input.write_all(b"shutdown\n").unwrap();
        drop(input);
        assert!(xfs_io.wait().unwrap().success(), "cannot shut {} down", self.path.display());
        broker.kill();
    }

    /// Drops everything that had not been written.
    pub fn mount_again(&self) {
        run(&["umount", &self.path.display().to_string()]).unwrap();
        self.mount().unwrap();
    }

    /// Removes the disk at this path, if there is one.
    pub fn remove(path: &Path) {
        let _ = run(&["umount", "--lazy", &path.display().to_string()]);
        let _ = std::fs::remove_file(path.with_extension("ext4"));
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        Self::remove(&self.path);
    }
}
