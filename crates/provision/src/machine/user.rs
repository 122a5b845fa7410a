//! The user and the group as which the broker and the backups run.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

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

    /// Runs `test` with an option such as `-w` as this user, so that ACLs and network file systems have their say.
    pub fn passes(self, option: &str, path: &Path) -> bool {
        let in_group = |group| {
            let mut test = Command::new("/bin/sh");
            test.args(["-c", r#"test "$@""#, "sh", option])
                .arg(path)
                .current_dir("/")
                .uid(self.id)
                .gid(group);
            test.status().is_ok_and(|status| status.success())
        };
        in_group(self.group)
            || execute("id", &["-G", NAME])
                .is_ok_and(|groups| groups.split_whitespace().flat_map(str::parse).any(in_group))
    }
}
