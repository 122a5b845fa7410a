//! What `lock` and `pools run` share: how to join, and how to start the command for a grant.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::polling::parse_duration_in;
use evenkeel_client::{FencedClient, JoinOptions};
use evenkeel_input::{parse_duration, shell_word};
use rustix::fs::{Access, access};
use tokio::process::Command;

use crate::commands::pools::job::Job;
use crate::commands::records::fence::{FENCE_VARIABLE, FenceArgs, OUTER_VARIABLE};

pub const TOKEN_VARIABLE: &str = "EVENKEEL_FENCE_TOKEN";
const TIMEOUT_MIN: Duration = Duration::from_secs(2);
const TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// Where a program is looked up if there is no `PATH`.
const PATH_DEFAULT: &str = "/bin:/usr/bin";

#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// Name of this process in `evenkeel pools describe` [default: HOST:PID]
    #[arg(long, value_name = "TEXT")]
    member: Option<String>,
    /// How long after its last heartbeat this process counts as dead, and others take over; 2s to 5m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = timeout)]
    timeout: Duration,
    /// Time between SIGTERM and SIGKILL; at most 40 % of --timeout [default: 20 %]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    grace: Option<Duration>,
    /// Do not fence earlier owners off, which takes a write to every partition; for commands that write no
    /// records
    #[arg(long)]
    no_fence: bool,
    /// Command and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl MemberArgs {
    /// For a command under a key lock, which has no member and no fence.
    pub fn without_pool(timeout: Duration, grace: Option<Duration>, command: Vec<OsString>) -> Self {
        Self { member: None, timeout, grace, no_fence: true, command }
    }
}

pub fn timeout(text: &str) -> Result<Duration, String> {
    parse_duration_in(text, TIMEOUT_MIN..=TIMEOUT_MAX, "2s to 5m")
}

/// Starts the user's command.
pub struct Launcher {
    args: MemberArgs,
    /// Time between SIGTERM and SIGKILL.
    grace: Duration,
    /// The command's own calls of `evenkeel` reach the same cluster through these.
    connection: Vec<(&'static str, Option<OsString>)>,
    /// The locks of the job that this process runs in. They guard the command too.
    inherited: FenceArgs,
}

impl Launcher {
    /// Checks what can be checked before joining, so that a mistake takes no shard from anybody.
    pub fn new(args: MemberArgs, connection: &Connection) -> Result<Self, Failure> {
        let grace = args.grace.unwrap_or(args.timeout / 5);
        let grace_max = args.timeout * 2 / 5;
        if grace > grace_max {
            return Err(Failure::usage(format!(
                "--grace {grace:?} leaves too little of --timeout {:?} for heartbeats; give at most {grace_max:?}, \
                 or raise --timeout",
                args.timeout
            )));
        }
        let program = &args.command[0];
        if !is_runnable(Path::new(program)) {
            let program = shell_word(program.as_encoded_bytes());
            return Err(Failure::usage(format!(
                "{program} is not an executable file, or not in PATH; for a shell's syntax, write -- sh -c '...'"
            )));
        }
        Ok(Self { args, grace, connection: connection.variables(), inherited: FenceArgs::of_job()? })
    }

    /// Options whose lease ends early enough for the command to be stopped before the timeout.
    pub fn join_options(&self, pool: &str, shards: u32) -> JoinOptions {
        let name = self.args.member.clone().unwrap_or_else(|| {
            let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            format!("{}:{}", host.trim(), std::process::id())
        });
        let mut options = JoinOptions::new(pool, shards, name);
        options.fence_earlier_holders = !self.args.no_fence;
        options.timeout = self.args.timeout;
        // The rest is for SIGKILL to take effect.
        options.unload_time = Some(self.grace + self.args.timeout / 20);
        options
    }

    /// Makes the partitions refuse a shard's earlier owners, unless the user has declined that.
    pub async fn fence(&self, grant: &FencedClient) -> Result<(), Failure> {
        if !self.args.no_fence {
            grant.raise(&[]).await?;
        }
        Ok(())
    }

    /// What the command of a grant finds in its environment.
    pub fn variables(&self, grant: &FencedClient, shards: u32) -> Vec<(&'static str, String)> {
        let mut variables = vec![
            ("EVENKEEL_POOL", grant.fence().pool.clone()),
            ("EVENKEEL_SHARDS", shards.to_string()),
            ("EVENKEEL_SHARD", grant.shard().to_string()),
            (TOKEN_VARIABLE, grant.token().to_string()),
        ];
        variables.extend((!self.args.no_fence).then(|| (FENCE_VARIABLE, grant.fence().to_string())));
        variables
    }

    /// Starts the command. Only a single command can share standard input.
    pub fn start(&self, variables: &[(&str, String)], shares_input: bool) -> Result<Job, Failure> {
        let prepare = |command: &mut Command| {
            // Outside the terminal's foreground group, a read would stop the command.
            if !shares_input || std::io::stdin().is_terminal() {
                command.stdin(Stdio::null());
            }
            for (name, value) in &self.connection {
                match value {
                    Some(value) => command.env(name, value),
                    None => command.env_remove(name),
                };
            }
            command.envs(variables.iter().cloned());
            command.envs(self.inherited.outer_for(variables).map(|outer| (OUTER_VARIABLE, outer)));
        };
        Job::start(&self.args.command, self.grace, prepare)
            .map_err(|error| self.not_started(&error.to_string()))
    }

    pub fn not_started(&self, error: &str) -> Failure {
        let program = shell_word(self.args.command[0].as_encoded_bytes());
        Failure::failed(format!("cannot start {program}: {error}"))
    }
}

fn is_runnable(program: &Path) -> bool {
    let is_executable = |path: PathBuf| path.is_file() && access(&path, Access::EXEC_OK).is_ok();
    if program.as_os_str().as_encoded_bytes().contains(&b'/') {
        return is_executable(program.to_owned());
    }
    let directories = std::env::var_os("PATH").unwrap_or_else(|| PATH_DEFAULT.into());
    std::env::split_paths(&directories).map(|directory| directory.join(program)).any(is_executable)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: MemberArgs,
    }

    fn launcher(line: &str) -> Result<Launcher, String> {
        let cli =
            Cli::try_parse_from(["lock"].into_iter().chain(line.split(' '))).map_err(|e| e.to_string())?;
        Launcher::new(cli.args, &Connection::to_api("http://a:1")).map_err(|failure| failure.message)
    }

    #[test]
    fn the_lease_leaves_time_to_stop_the_command() {
        for (line, unload_ms) in [("-- sh", 2_500), ("--timeout 2s --grace 800ms -- /bin/sh", 900)] {
            let options = launcher(line).unwrap().join_options("p", 1);
            assert_eq!(options.unload_time, Some(Duration::from_millis(unload_ms)));
        }
    }

    #[test]
    fn mistakes_are_refused_before_joining() {
        for (line, said) in [
            ("--timeout 1s -- sh", "give 2s to 5m"),
            ("--grace 5s -- sh", "give at most 4s"),
            ("-- no-such-program", "no-such-program is not an executable file"),
            ("-- /etc/passwd", "not an executable file"),
            ("-- /", "not an executable file"),
        ] {
            let message = launcher(line).err().unwrap();
            assert!(message.contains(said), "{line}: {message}");
        }
    }
}
