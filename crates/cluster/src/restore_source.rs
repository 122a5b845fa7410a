//! What a cluster remembers of an unfinished restore, so that anybody can continue it.

use evenkeel_input::shell_command;
use serde::{Deserialize, Serialize};

/// The key of the system group that exists while a restore is unfinished.
pub const RESTORE_KEY: &str = "pools/restore";
/// The key of the system group that has, by partition, the id of the last recovery that an operator has dealt with.
pub const RESTORED_KEY: &str = "backup/restored";

/// Stored as JSON in the mark of a restore, so the field names are fixed. Release 0.5.0 wrote only the first three.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct RestoreSource {
    /// The checksum of the last file, which covers all files before it.
    pub checksum: String,
    /// The time that is being restored, in RFC 3339.
    pub at: String,
    /// A hash of `--until` as it was typed, so that "10m ago" means the same when the command is repeated.
    pub until: u64,
    /// The absolute path of the file or directory, or `-` for a pipe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The start of the UUID of the cluster that was backed up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// The absolute path of the first `--survivors`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survivors: Option<String>,
    /// Those of the other `--survivors`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub more_survivors: Vec<String>,
    /// Those of `--prefer`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub prefer: Vec<String>,
    /// True for `--overwrite`, and false for `--keep-existing`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overwrite: Option<bool>,
    /// Whether the cluster knows a later backup, or the files are known to lack writes. Then the end of this restore
    /// settles no loss, unless it names one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_better: bool,
    /// Whether the cluster refuses applications' requests for records meanwhile, because it was empty.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub closes: bool,
    /// Whether the restore has yet to begin, or must go on with other files, in a cluster that takes the place of a lost one.
    /// Nothing else is known then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_awaited: bool,
}

impl RestoreSource {
    /// Other programs may mark a cluster with any text. Nothing is known of their restores.
    pub fn parse(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    /// The command that continues the restore. Whoever may write can store a mark, so no field can become a flag.
    pub fn command(&self) -> String {
        if self.is_awaited {
            return "evenkeel restore BACKUP".to_owned();
        }
        let path = self.path.as_deref().filter(|path| path.starts_with('/') || *path == "-");
        let at = if self.at.is_empty() { "TIME" } else { &self.at };
        let mut words = vec!["evenkeel", "restore", path.unwrap_or("BACKUP"), "--until", at];
        let survivors = self.survivors.iter().chain(&self.more_survivors).map(|path| ("--survivors", path));
        for (flag, path) in survivors.chain(self.prefer.iter().map(|path| ("--prefer", path))) {
            words.extend([flag, if path.starts_with('/') { path } else { "FILE" }]);
        }
        words.extend(
            self.overwrite.map(|overwrite| if overwrite { "--overwrite" } else { "--keep-existing" }),
        );
        shell_command(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_gives_the_command_that_continues_it() {
        for (mark, arguments) in [
            (r#"{"at":"noon","path":"/a b","overwrite":false}"#, "'/a b' --until noon --keep-existing"),
            (r#"{"at":"noon","path":"-","survivors":"/s"}"#, "- --until noon --survivors /s"),
            (
                r#"{"at":"noon","path":"/b","survivors":"/s","more_survivors":["-"],"prefer":["/s"]}"#,
                "/b --until noon --survivors /s --survivors FILE --prefer /s",
            ),
            (r#"{"checksum":"1a","at":"noon","until":7}"#, "BACKUP --until noon"),
            (r#"{"at":"noon","path":"--abandon"}"#, "BACKUP --until noon"),
            ("monday", "BACKUP --until TIME"),
            (r#"{"is_awaited":true}"#, "BACKUP"),
        ] {
            assert_eq!(RestoreSource::parse(mark).command(), format!("evenkeel restore {arguments}"));
        }
    }
}
