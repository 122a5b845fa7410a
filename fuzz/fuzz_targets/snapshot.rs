//! Decodes the input as a snapshot sent by a peer.
#![no_main]

use libfuzzer_sys::fuzz_target;
use std::sync::LazyLock;

use evenkeel_raft_storage::testing::fuzz;
use evenkeel_raft_storage::{StateStore, StoreOptions};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

static STORE: LazyLock<(TempDir, StateStore, Runtime)> = LazyLock::new(|| {
    let folder = tempfile::tempdir().expect("a folder");
    // Small enough that the changes in a snapshot of format 2 are trimmed while they arrive.
    let options = StoreOptions { changes_retained_max: 2, ..StoreOptions::default() };
    let store = StateStore::open(folder.path(), options).expect("a store");
    (folder, store, Builder::new_current_thread().build().expect("a runtime"))
});

fuzz_target!(|bytes: &[u8]| {
    let (_, store, runtime) = &*STORE;
    let _ = runtime.block_on(fuzz::snapshot(store, 1, bytes));
});
