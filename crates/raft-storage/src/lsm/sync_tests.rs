//! Checks that names of files are on disk before the state database relies on them: most file systems write
//! names along with the files, but none has to. A library that is loaded before all others reports what is
//! synced.

use std::path::Path;
use std::process::Command;

use lsm_tree::AbstractTree;
use lsm_tree::file::{BLOBS_FOLDER, TABLES_FOLDER};

use crate::StoreOptions;
use crate::lsm::database::{Rows, StateDatabase};
use crate::lsm::failure::tests::with_table;
use crate::lsm::tree::BLOB_BYTES_MIN;
use crate::lsm::tree_database::TreeDatabase;

const SHIM: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <unistd.h>

static void report(const char *call, const char *path) {
    char thread[16] = "";
    int calls = open(getenv("CALLS"), O_WRONLY | O_APPEND | O_CREAT, 0600);
    prctl(PR_GET_NAME, thread);
    dprintf(calls, "%s %s %s\n", thread, call, path);
    close(calls);
}

int fsync(int fd) {
    int (*real)(int) = dlsym(RTLD_NEXT, "fsync");
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0) report("fsync", path);
    return real(fd);
}

int unlink(const char *path) {
    int (*real)(const char *) = dlsym(RTLD_NEXT, "unlink");
    report("unlink", path);
    return real(path);
}
"#;

const CHILD_FOLDER: &str = "EVENKEEL_TEST_SYNCS_FOLDER";

/// Runs only as the process that is observed: writes a table without blobs, and others until they are
/// compacted.
fn child(dir: &Path) {
    let database = TreeDatabase::open(dir, &StoreOptions::default()).unwrap();
    let tree = database.tree();
    let write_table = |value_bytes: u32| {
        let mut rows = Rows::default();
        rows.insert([1], vec![0; value_bytes as usize]);
        database.commit(rows, false).unwrap();
        database.persist().unwrap();
    };
    write_table(1);
    while tree.current_version().l0().table_count() == tree.table_count() {
        write_table(2 * BLOB_BYTES_MIN);
    }
}

#[test]
fn directories_are_synced_before_they_are_relied_on() {
    if let Some(dir) = std::env::var_os(CHILD_FOLDER) {
        return child(Path::new(&dir));
    }
    let dir = tempfile::tempdir().unwrap();
    // The path as the system reports it.
    let path = dir.path().canonicalize().unwrap();
    let [source, library, calls, state] = ["shim.c", "shim.so", "calls", "state"].map(|name| path.join(name));
    std::fs::write(&source, SHIM).unwrap();
    let mut compiler = Command::new("cc");
    run(compiler.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).arg("-ldl"));

    with_table(&state, &[0]);
    let tree = state.join("tree");
    let [tables, values] = [TABLES_FOLDER, BLOBS_FOLDER].map(|name| tree.join(name));
    let left_over = tables.join("1000");
    std::fs::write(&left_over, "begun").unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child
        .args(["lsm::sync_tests::directories_are_synced_before_they_are_relied_on", "--exact"])
        .env(CHILD_FOLDER, &state);
    run(child.env("LD_PRELOAD", &library).env("CALLS", &calls));

    let reported = std::fs::read_to_string(&calls).unwrap();
    let calls: Vec<_> = reported.split_inclusive('\n').filter_map(|line| line.split_once(' ')).collect();
    let of_thread = |name: &str| -> Vec<&str> {
        calls.iter().filter(|(thread, _)| *thread == name).map(|(_, call)| *call).collect()
    };
    let synced = |path: &Path| format!("fsync {}\n", path.display());

    // What an earlier process wrote is synced before anything that it replaced is deleted.
    let all: Vec<_> = calls.iter().map(|(_, call)| *call).collect();
    let deleted = place(&all, &format!("unlink {}\n", left_over.display()));
    for dir in [&state, &tree] {
        assert!(place(&all, &synced(dir)) < deleted, "{reported}");
    }
    // Blobs are synced before a manifest needs them, and only if there are any. Compactions use the same writer.
    let writer = of_thread("state-tables");
    let (without, of_first) = writer.split_at(place(&writer, &format!("fsync {}/", values.display())));
    let manifest = place(of_first, &format!("fsync {}/v", tree.display()));
    assert!(place(of_first, &synced(&values)) < manifest, "{reported}");
    assert!(!without.is_empty() && !without.contains(&&*synced(&values)), "{reported}");
}

fn run(command: &mut Command) {
    let ran = command.output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
}

/// Position of the first call that begins like this.
fn place(calls: &[&str], begins: &str) -> usize {
    calls.iter().position(|call| call.starts_with(begins)).unwrap_or_else(|| panic!("no {begins}"))
}
