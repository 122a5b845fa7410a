//! A copy of everything that a broker stores, like a snapshot of its volume.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

use evenkeel_raft_storage::testing::SimulatedState;

use crate::machine::Machine;

/// The default is an empty disk.
#[derive(Default)]
pub struct DiskImage {
    log: Vec<(PathBuf, Vec<u8>)>,
    state: SimulatedState,
    /// The files of the data directory. Its subdirectories are empty, since the WAL and the state are
    /// simulated.
    folder: Vec<(OsString, Vec<u8>)>,
}

impl DiskImage {
    /// Copies the disk at one instant. The broker may be running.
    pub fn of(machine: &Machine) -> io::Result<Self> {
        let with_content = |file: PathBuf| machine.disk.content(&file).map(|content| (file, content));
        let mut folder = Vec::new();
        for entry in std::fs::read_dir(machine.folder())? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                folder.push((entry.file_name(), std::fs::read(entry.path())?));
            }
        }
        let log = machine.disk.files().into_iter().filter_map(with_content).collect();
        Ok(Self { log, state: machine.state.lock().copy(), folder })
    }

    /// Replaces the disk of a broker that is down.
    pub fn install(&self, machine: &Machine) -> io::Result<()> {
        machine.disk.erase();
        for (file, content) in &self.log {
            machine.disk.set_content(file, content.clone());
        }
        *machine.state.lock() = self.state.copy();
        std::fs::remove_dir_all(machine.folder())?;
        std::fs::create_dir(machine.folder())?;
        self.folder
            .iter()
            .try_for_each(|(name, content)| std::fs::write(machine.folder().join(name), content))
    }
}
