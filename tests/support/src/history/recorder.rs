//! Records operations and checks those of each key.

use std::collections::BTreeMap;

use crate::history::linearizability::{self, Violation};
use crate::history::operation::{Operation, Reply, Request};

/// Identifies an operation of a [`History`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OperationId(usize);

impl OperationId {
    /// Its index in [`History::operations`].
    pub fn index(self) -> usize {
        self.0
    }
}

/// What clients requested, and the responses that they got.
///
/// Times are readings of a single clock that never goes back, in any unit: nanoseconds since the test began,
/// or a counter. To record from several threads, hold a lock while reading the clock, or use one clock that
/// is consistent across all of them. A response and a call with the same time count as overlapping.
#[derive(Debug, Clone, Default)]
pub struct History {
    operations: Vec<Operation>,
}

impl History {
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a call before it is sent. It stays open unless [`History::reply`] follows.
    pub fn call(&mut self, at: u64, client: u64, key: impl Into<Vec<u8>>, request: Request) -> OperationId {
        self.operations.push(Operation {
            client,
            key: key.into(),
            request,
            called_at: at,
            reply: Reply::Unknown,
            returned_at: None,
        });
        OperationId(self.operations.len() - 1)
    }

    /// Records a response after it has arrived. [`Reply::Unknown`] leaves the operation open.
    pub fn reply(&mut self, at: u64, id: OperationId, reply: Reply) {
        let operation = &mut self.operations[id.0];
        operation.returned_at = (reply != Reply::Unknown).then_some(at);
        operation.reply = reply;
    }

    /// All operations, in the order of their calls to [`History::call`].
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// Checks whether each key's operations could all have been carried out by a single store that was empty
    /// at first.
    ///
    /// # Errors
    /// The first key, in byte order, for which no order of its operations explains the responses, or for
    /// which the search could not decide within `configurations_max` states.
    pub fn check_within(&self, configurations_max: usize) -> Result<(), Violation> {
        let mut by_key: BTreeMap<&[u8], Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            by_key.entry(&operation.key).or_default().push(operation);
        }
        for operations in by_key.values() {
            linearizability::check(operations, configurations_max)?;
        }
        Ok(())
    }

    /// Like [`History::check_within`] with a million states per key, which takes about a second and 100 MB at
    /// worst.
    ///
    /// # Errors
    /// The same.
    pub fn check(&self) -> Result<(), Violation> {
        const CONFIGURATIONS_MAX: usize = 1_000_000;
        self.check_within(CONFIGURATIONS_MAX)
    }
}
