//! The state database: an ordered map of bytes ([`state_database`]) on a tree of tables (lsm-tree).
//!
//! There is no journal. What is in `memtables` and not yet in tables is replayed from the log. `table_writer`
//! turns full memtables into tables, `compactor` merges them; [`store_failure`] says what ends the database.

mod background_check;
pub(crate) mod background_priority;
mod compaction_pace;
mod compactor;
mod early_sync;
mod kept_room;
mod late_release;
mod memtables;
pub(crate) mod simulated_state;
pub(crate) mod state_check;
pub(crate) mod state_database;
pub(crate) mod state_tree;
pub(crate) mod store_failure;
#[cfg(test)]
mod sync_tests;
pub(crate) mod table_list;
mod table_writer;
mod unfinished_files;

pub use simulated_state::SimulatedState;
pub use store_failure::Damage;
