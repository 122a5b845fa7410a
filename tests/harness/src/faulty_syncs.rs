//! A preloaded library that makes fsync and fdatasync fail, hang or take long while a certain file exists.

use std::path::{Path, PathBuf};

use crate::process::{Process, preloaded};

const SHIM: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>

static int is_there(const char *variable) {
    const char *flag = getenv(variable);
    return flag && access(flag, F_OK) == 0;
}

static int fails(void) {
    while (is_there("SYNC_HANGS_WHILE_THERE_IS")) usleep(10000);
    if (is_there("SYNC_IS_SLOW_WHILE_THERE_IS")) usleep(150000);
    return is_there("SYNC_FAILS_WHEN_THERE_IS");
}

int fsync(int fd) {
    int (*real)(int) = dlsym(RTLD_NEXT, "fsync");
    if (fails()) { errno = EIO; return -1; }
    return real(fd);
}

int fdatasync(int fd) {
    int (*real)(int) = dlsym(RTLD_NEXT, "fdatasync");
    if (fails()) { errno = EIO; return -1; }
    return real(fd);
}
"#;

#[derive(Clone, Copy, Debug)]
pub enum Syncs {
    Fail,
    Hang,
    AreSlow,
}

impl Syncs {
    /// The file that switches the fault on.
    pub fn flag(self, folder: &Path, node: usize) -> PathBuf {
        folder.join(format!("syncs-{self:?}-{node}"))
    }

    /// From the process's next start on, it has the fault while `flag` exists.
    pub fn arm(self, process: &mut Process, flag: &Path) {
        let variable = match self {
            Self::Fail => "SYNC_FAILS_WHEN_THERE_IS",
            Self::Hang => "SYNC_HANGS_WHILE_THERE_IS",
            Self::AreSlow => "SYNC_IS_SLOW_WHILE_THERE_IS",
        };
        // A library of its own, because one that is loaded must not be overwritten.
        let library = preloaded(flag.parent().unwrap(), &format!("syncs_{}", process.name), SHIM);
        process.environment.extend([("LD_PRELOAD".into(), library.into()), (variable.into(), flag.into())]);
    }
}
