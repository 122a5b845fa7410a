//! The user and the group as which the broker and the backups run.

use std::io;
use std::path::Path;

use rustix::fs::{Access, Gid, Uid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::systemd::execute;
use crate::error::Error;

const NAME: &str = "evenkeel";
/// The id of `nobody`. It owns no files, like a user or a group that has yet to be created.
const NOBODY: u32 = 65_534;

#[derive(Clone, Copy, Debug)]
pub struct User {
    pub id: u32,
    pub group: u32,
}

fn id_in(database: &str) -> Option<u32> {
    execute("getent", &[database, NAME]).ok()?.split(':').nth(2)?.parse().ok()
}

impl User {
    /// The user, or a stand-in with the same rights if it does not exist yet.
    pub fn for_checks() -> Self {
        Self { id: id_in("passwd").unwrap_or(NOBODY), group: id_in("group").unwrap_or(NOBODY) }
    }

    /// Creates the group and the user, each unless it exists.
    pub fn create() -> Result<Self, Error> {
        if id_in("group").is_none() {
            execute("groupadd", &["--system", NAME])?;
        }
        if id_in("passwd").is_none() {
            execute(
                "useradd",
                &["--system", "--gid", NAME, "--no-create-home", "--shell", "/usr/sbin/nologin", NAME],
            )?;
        }
        let ids = id_in("passwd").zip(id_in("group"));
        ids.map(|(id, group)| Self { id, group }).ok_or_else(|| {
            Error::Program(format!("getent does not find the user and the group {NAME}; create them"))
        })
    }

    /// Does the work as this user with all its groups, so that ACLs and network file systems have their say. On NFS with
    /// `root_squash`, root has fewer rights than the user. Linux sets the user for each thread.
    pub fn run<T: Send>(self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let groups = execute("id", &["-G", NAME]).unwrap_or_default();
        let groups: Vec<Gid> = groups.split_whitespace().flat_map(str::parse).map(Gid::from_raw).collect();
        let as_user = || {
            set_thread_groups(&groups)?;
            set_thread_gid(Gid::from_raw(self.group))?;
            set_thread_uid(Uid::from_raw(self.id))?;
            work()
        };
        std::thread::scope(|scope| scope.spawn(as_user).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Whether the user has this access to a directory.
    pub fn may(self, access: Access, directory: &Path) -> bool {
        self.run(|| Ok(rustix::fs::access(directory.join("."), access)?)).is_ok()
    }
}
