//! What happens to a broker's machine.

use std::io;

use evenkeel_raft_storage::data_dir::{INVENTORY_FILE, LAYOUT_FILE, MAP_FILE};
use evenkeel_raft_storage::testing::faulty_disk::Crash;
use turmoil::Sim;

use crate::checker::Shared;
use crate::disk_image::DiskImage;
use crate::machine::{Machine, name};
use crate::rng::SeededRng;

/// Each begins with a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accident {
    SwitchedOff,
    Restarted,
    /// It starts again on an empty disk.
    Emptied,
    /// It starts again with another digit in one of its files.
    Damaged,
}

pub fn inflict(
    accident: Accident,
    machine: &Machine,
    sim: &mut Sim<'_>,
    shared: &Shared,
    rng: &mut SeededRng,
) -> io::Result<()> {
    let node = machine.node;
    sim.crash(name(node));
    let mut checker = shared.lock();
    checker.broker_reset(node);
    machine.disk.crash(Crash::LosesUnsynced);
    machine.state.lock().crash(0);
    checker.event("crashes", &format!("broker {node}: {accident:?}"));
    match accident {
        Accident::SwitchedOff => return Ok(()),
        Accident::Restarted => {}
        Accident::Emptied => DiskImage::default().install(machine)?,
        Accident::Damaged => checker.event("damaged files", &change_digit(machine, rng)?),
    }
    drop(checker);
    sim.bounce(name(node));
    Ok(())
}

fn change_digit(machine: &Machine, rng: &mut SeededRng) -> io::Result<String> {
    let mut names = vec![MAP_FILE, MAP_FILE, INVENTORY_FILE, LAYOUT_FILE];
    names.retain(|name| machine.folder().join(name).exists());
    let Some(name) = names.get(rng.index(names.len())) else { return Ok("it has no such file".to_owned()) };
    let path = machine.folder().join(name);
    let mut json = std::fs::read(&path)?;
    // Mostly the map versions that placed replicas, since those decide about deletion.
    let before: &[u8] = if *name == MAP_FILE && rng.percent(75) { b"\"since\": " } else { b"" };
    let digits: Vec<usize> =
        (0..json.len()).filter(|at| json[*at].is_ascii_digit() && json[..*at].ends_with(before)).collect();
    let at = digits[rng.index(digits.len())];
    json[at] = b'0' + (json[at] - b'0' + rng.between(1, 10) as u8) % 10;
    std::fs::write(path, json)?;
    Ok(format!("byte {at} of {name} changes"))
}
