//! Detects two processes with the same node id, for example after a replaced machine comes back. A broker
//! keeps one inbound stream for each peer, and a new one ends the old, so the two disconnect each other
//! endlessly.

use std::net::IpAddr;

/// A few flaps prove nothing: what a process sent before a restart may arrive late.
const FLAPS_BEFORE_WARNING: u32 = 8;
/// A few minutes' worth.
const FLAPS_BETWEEN_WARNINGS: u32 = 1_024;

/// One run of a broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Process {
    /// Random, drawn at startup.
    pub id: u32,
    /// Where it connects from, if known.
    pub address: Option<IpAddr>,
}

/// Tracks the last two processes that connected with one node id.
#[derive(Default)]
pub struct DuplicateDetector {
    current: Process,
    previous: Process,
    /// How often in a row the previous process has reconnected. After a restart it never does.
    flaps: u32,
}

impl DuplicateDetector {
    /// Records a connection. Returns the other process if both are running and a warning is due.
    pub fn on_connection(&mut self, process: Process) -> Option<Process> {
        if process.id == self.current.id {
            return None;
        }
        self.flaps = if process.id == self.previous.id { self.flaps + 1 } else { 0 };
        self.previous = std::mem::replace(&mut self.current, process);
        (self.flaps % FLAPS_BETWEEN_WARNINGS == FLAPS_BEFORE_WARNING).then_some(self.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_is_reported_and_restarts_are_not() {
        let warnings = |ids: &[u32]| {
            let mut detector = DuplicateDetector::default();
            let mut connect = |id| detector.on_connection(Process { id, address: None });
            ids.iter().filter(|id| connect(**id).is_some_and(|other| other.id != **id)).count()
        };
        assert_eq!(warnings(&(1..10_000).collect::<Vec<_>>()), 0, "each start is a new process");
        assert_eq!(warnings(&[1, 1, 2, 1, 2, 2]), 0, "the first process's last connection came late");
        assert_eq!(warnings(&[1, 2].repeat(5)), 1);
        assert_eq!(warnings(&[1, 2].repeat(1_000)), 2);
    }
}
