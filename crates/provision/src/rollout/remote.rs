//! Runs `install` on a machine through the user's ssh. Secrets travel only on standard input.

use std::process::Stdio;
use std::time::Duration;

use evenkeel_admin::failure::EXIT_USAGE;
use evenkeel_input::shell_command;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader, Lines, Take};
use tokio::process::{Child, ChildStdout, Command};

use super::binaries::{Binaries, Wanted};
use crate::bundle::Bundle;
use crate::error::Error;
use crate::files::TEXT_BYTES_MAX;
use crate::folder::BINARIES;
use crate::machine::report::Report;
use crate::machine::state::BINARY_CACHE;
use crate::machine::systemd::{LOCAL_PROGRAM, PACKAGED_PROGRAM, UNIT};
use crate::probe;

/// The exit code of ssh's own failures.
const EXIT_SSH: i32 = 255;
/// The exit code of [`AS_ROOT`] if sudo refuses. Each implementation and language has other words for that.
const EXIT_SUDO: i32 = 77;
const LOGIN_REFUSALS: [&str; 2] = ["Permission denied (", "Too many authentication failures"];
const OTHER_LOGIN: &str =
    "choose the user and the key in your ssh configuration, or with --ssh 'ssh -l USER -i KEY'";
const AS_ROOT: &str = r#"if [ "$(id -u)" = 0 ]; then exec "$@"; else sudo -n sh -c : < /dev/null || exit 77; exec sudo -n "$@"; fi"#;
const INSPECT: &str = r#"echo "architecture $(uname -m)"; if [ -d /run/systemd/system ]; then echo systemd; fi; ls "$1" 2>/dev/null; true"#;
/// Takes the directory, the digest of standard input, and that of another binary to keep.
const RECEIVE: &str = r#"set -e; umask 022; mkdir -p "$1"; cd "$1"; for old in * .new.*; do case $old in "$2"|"$3") ;; *) rm -f "./$old";; esac; done; new=$(mktemp .new.XXXXXX); cat > "$new"; echo "$2  $new" | sha256sum -c >&2; chmod 755 "$new"; sync "$new"; mv "$new" "$2""#;
/// Takes a unit. A machine that was reinstalled around its data has none.
const STOP: &str = r#"if systemctl cat "$1" > /dev/null 2>&1; then systemctl disable --now "$1"; fi"#;
/// A machine that takes longer to answer at all counts as unreachable.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Beyond a command's own waits: for the connection, and for the broker to stop.
const MARGIN: Duration = Duration::from_secs(180);

#[derive(Clone, Copy)]
pub struct Ssh<'a> {
    /// A shell command that takes a host and a command.
    pub command: &'a str,
    pub host: &'a str,
    /// The name under which ssh knows the host.
    pub destination: &'a str,
    pub timeout: Duration,
}

/// A machine that has the binaries.
pub struct Remote<'a> {
    pub ssh: Ssh<'a>,
    /// Their paths on the machine. Without `broker`, the service keeps the binary that it has.
    installer: String,
    broker: Option<String>,
    /// Whether the broker's binary is neither here nor there. The machine can still be surveyed.
    pub lacks_binary: bool,
}

/// A running trial of the network on one machine; see [`probe`].
pub struct Probe<'a> {
    ssh: Ssh<'a>,
    child: Child,
    lines: Lines<BufReader<Take<ChildStdout>>>,
}

impl Ssh<'_> {
    /// Starts the words as root.
    fn spawn(&self, words: &[&str]) -> Result<Child, Error> {
        let remote = shell_command(["sh", "-c", AS_ROOT, "sh"].iter().chain(words));
        let mut command = Command::new("sh");
        command.args([
            "-c",
            &format!("exec {} \"$@\"", self.command),
            "ssh",
            self.destination.trim_matches(['[', ']']),
            &remote,
        ]);
        Ok(command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?)
    }

    /// Runs the words as root, and returns standard output and standard error.
    async fn run(
        &self,
        words: &[&str],
        mut input: impl AsyncRead + Unpin,
        timeout: Duration,
    ) -> Result<(String, String), Error> {
        let mut child = self.spawn(words)?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let send = async {
            if let Some(mut stdin) = stdin {
                // A command that stops reading says why.
                let _ = tokio::io::copy(&mut input, &mut stdin).await;
            }
        };
        let ended = Box::pin(async { tokio::join!(send, text(stdout), text(stderr), child.wait()) });
        let late =
            |_| Error::Unreachable(format!("no answer within {}", humantime::format_duration(timeout)));
        let ((), stdout, stderr, status) = tokio::time::timeout(timeout, ended).await.map_err(late)?;
        match status?.code() {
            Some(0) => Ok((stdout, stderr)),
            code => Err(failure(code, &stdout, &stderr)),
        }
    }

    /// The path of a binary on the machine, which gets it unless it is cached. `None` if neither side has it. Sending
    /// empties the cache, except for the binary `kept`.
    async fn provide(
        &self,
        wanted: &Wanted,
        is_cached: bool,
        kept: &Wanted,
    ) -> Result<Option<String>, Error> {
        match &wanted.local {
            _ if is_cached => {}
            Some(binary) => {
                let words = ["sh", "-c", RECEIVE, "sh", BINARY_CACHE, &wanted.digest, &kept.digest];
                let file = BufReader::with_capacity(1 << 20, tokio::fs::File::open(&binary.path).await?);
                self.run(&words, file, self.timeout + MARGIN).await?;
            }
            None => {
                let words = ["sh", "-c", r#"sha256sum "$@"; true"#, "sh", LOCAL_PROGRAM, PACKAGED_PROGRAM];
                let (sums, _) = self.run(&words, tokio::io::empty(), INSPECT_TIMEOUT).await?;
                return Ok(sums
                    .lines()
                    .find_map(|line| Some(line.strip_prefix(&wanted.digest)?.trim().to_owned())));
            }
        }
        Ok(Some(format!("{BINARY_CACHE}/{}", wanted.digest)))
    }

    pub fn named(&self, error: Error) -> Error {
        error.context(format!("{}: ", self.host), "")
    }
}

/// Classifies a command that has failed. A server that refuses a login may say why on either output.
fn failure(code: Option<i32>, stdout: &str, stderr: &str) -> Error {
    let said =
        format!("{}\n{}", stdout.trim(), stderr.trim()).trim().replace("error: ", "").replace('\r', "");
    let mentions = |refusals: &[&str]| refusals.iter().any(|refusal| said.contains(refusal));
    match code {
        Some(EXIT_SSH) if mentions(&LOGIN_REFUSALS) => {
            Error::Unreachable(format!("refuses the login: {said}\n  {OTHER_LOGIN}"))
        }
        Some(EXIT_SSH) if mentions(&["Host key verification failed"]) => Error::Unreachable(format!(
            "cannot be reached: {said}\n  log in once with ssh, and check the host's key"
        )),
        Some(EXIT_SSH) | None => Error::Unreachable(format!("cannot be reached: {said}")),
        Some(EXIT_SUDO) => Error::Invalid(format!(
            "{said}; allow sudo without a password, or log in as root with --ssh 'ssh -l root'"
        )),
        Some(code) if said.is_empty() => {
            Error::Program(format!("exited with code {code}, and printed nothing"))
        }
        Some(code) if code == i32::from(EXIT_USAGE) => Error::Invalid(said),
        Some(_) => Error::Program(said),
    }
}

/// The error for a machine that needs a binary which nobody has at hand.
pub fn missing_binary() -> Error {
    Error::Invalid(format!(
        "needs the binary that {BINARIES} names, and this copy of the folder does not have it; give it with --binary FILE"
    ))
}

async fn text(output: Option<impl AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(output) = output {
        // The exit status tells whether all went well.
        let _ = output.take(TEXT_BYTES_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

impl<'a> Remote<'a> {
    /// Checks the machine, and sends it the binaries that it lacks. They only go into a cache.
    pub async fn connect(ssh: Ssh<'a>, binaries: &Binaries) -> Result<Self, Error> {
        let connect = async {
            let inspected = ssh
                .run(&["sh", "-c", INSPECT, "sh", BINARY_CACHE], tokio::io::empty(), INSPECT_TIMEOUT)
                .await;
            // The script cannot fail, so the login has not run it.
            let (found, notes) = inspected.map_err(|error| match error {
                Error::Program(said) => Error::Program(format!("refuses the login: {said}\n  {OTHER_LOGIN}")),
                other => other,
            })?;
            let has = |wanted: &str| found.lines().any(|line| line == wanted);
            let Some(architecture) = found.lines().find_map(|line| line.strip_prefix("architecture ")) else {
                return Err(Error::Invalid(format!(
                    "ran no command, and printed `{}`; {OTHER_LOGIN}. That command must take a host and a command, as ssh does",
                    format!("{found}{notes}").trim()
                )));
            };
            if !has("systemd") {
                return Err(Error::Invalid(
                    "systemd does not run there; install its bundle with `evenkeel install --root /`".into(),
                ));
            }
            let (installer, broker) = binaries.for_machine(architecture)?;
            let provided =
                ssh.provide(&installer, has(&installer.digest), broker.as_ref().unwrap_or(&installer));
            let installer_path = provided.await?.ok_or_else(missing_binary)?;
            let broker_path = match &broker {
                Some(broker) if broker.digest == installer.digest => Some(installer_path.clone()),
                Some(broker) => ssh.provide(broker, has(&broker.digest), &installer).await?,
                None => None,
            };
            let lacks_binary = broker.is_some() && broker_path.is_none();
            Ok(Self { ssh, installer: installer_path, broker: broker_path, lacks_binary })
        };
        connect.await.map_err(|error| ssh.named(error))
    }

    pub fn host(&self) -> &'a str {
        self.ssh.host
    }

    /// Runs `install`. Returns the report, and what `install` has noted.
    pub async fn install(&self, bundle: &Bundle, flags: &[&str]) -> Result<(Report, String), Error> {
        let Self { installer, broker, .. } = self;
        let timeout = format!("{}ms", self.ssh.timeout.as_millis());
        let mut words = vec![installer.as_str(), "install", "-", "--output", "json", "--for", &timeout];
        words.extend(broker.iter().flat_map(|path| ["--binary", path]).chain(flags.iter().copied()));
        let ran = self.ssh.run(&words, &bundle.pack()?[..], self.ssh.timeout * 2 + MARGIN).await;
        let (printed, notes) = ran.map_err(|error| self.ssh.named(error))?;
        // A login script may have printed something first.
        let json = printed.lines().skip_while(|line| !line.starts_with('{')).collect::<String>();
        let report = serde_json::from_str(&json)
            .map_err(|error| self.ssh.named(Error::Program(format!("unexpected answer: {error}"))))?;
        Ok((report, notes))
    }

    pub fn probe(&self) -> Result<Probe<'a>, Error> {
        let mut child = self.ssh.spawn(&[&self.installer, "install", "-", "--try-network"])?;
        let output =
            child.stdout.take().ok_or_else(|| std::io::Error::other("ssh has no standard output"))?;
        Ok(Probe { ssh: self.ssh, child, lines: BufReader::new(output.take(TEXT_BYTES_MAX)).lines() })
    }

    /// Stops the machine's broker, also beyond the next boot. `install` starts and enables it again.
    pub async fn stop(&self) -> Result<(), Error> {
        let words = ["sh", "-c", STOP, "sh", UNIT];
        let stopped = self.ssh.run(&words, tokio::io::empty(), self.ssh.timeout + MARGIN).await;
        stopped.map(drop).map_err(|error| self.ssh.named(error))
    }

    /// Runs `uninstall`, which keeps the data, and refuses if the machine has another broker than this one.
    /// `cas` are the fingerprints of the cluster's CAs. Returns its list of what it has deleted.
    pub async fn uninstall(&self, broker: &str, cas: &[String]) -> Result<String, Error> {
        let words = [self.installer.as_str(), "uninstall", "--only", broker, "--only-ca", &cas.join(",")];
        self.ssh
            .run(&words, tokio::io::empty(), self.ssh.timeout + MARGIN)
            .await
            .map(|(_, notes)| notes)
            .map_err(|error| self.ssh.named(error))
    }
}

impl Probe<'_> {
    /// Sends one request, and reads its response.
    pub async fn ask<T: DeserializeOwned>(&mut self, request: &impl Serialize) -> Result<T, Error> {
        let exchange = async {
            if let Some(input) = &mut self.child.stdin {
                input.write_all((serde_json::to_string(request)? + "\n").as_bytes()).await?;
            }
            while let Some(line) = self.lines.next_line().await? {
                if let Some(json) = line.strip_prefix(probe::RESPONSE_PREFIX) {
                    return Ok(serde_json::from_str(json)?);
                }
            }
            Err(std::io::Error::other(text(self.child.stderr.take()).await))
        };
        let ended =
            tokio::time::timeout(probe::IDLE_TIMEOUT, exchange).await.unwrap_or_else(|late| Err(late.into()));
        ended.map_err(|error| {
            self.ssh.named(Error::Unreachable(format!("did not finish the trial of its ports: {error}")))
        })
    }

    /// Ends the input, and waits until the machine has closed the ports.
    pub async fn close(mut self) {
        // After this time the machine has closed them by itself.
        let _ = tokio::time::timeout(probe::IDLE_TIMEOUT, self.child.wait()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_refusal_of_sudo_is_told_apart_in_any_words() {
        let folder = tempfile::tempdir().unwrap();
        // Stands for ssh. It runs `sh -c SCRIPT sh WORD` with other programs in the script.
        let login = r#"id() { echo 1000; }; sudo() { echo interactive authentication is required >&2; false; }
            eval "set -- $2"; script=$3; shift 4; eval "$script""#;
        std::fs::write(folder.path().join("login"), login).unwrap();
        let command = format!("sh {}/login", folder.path().display());
        let ssh = Ssh { command: &command, host: "a", destination: "a", timeout: INSPECT_TIMEOUT };
        let error = ssh.run(&["true"], tokio::io::empty(), INSPECT_TIMEOUT).await.unwrap_err().to_string();
        assert!(error.starts_with("interactive authentication is required; allow sudo"), "{error}");
    }

    #[test]
    fn a_refusal_has_the_servers_words() {
        for (code, stdout, stderr) in [
            (142, "Please login as the user \"debian\" rather than the user \"root\".", ""),
            (1, "This account is currently not available.", "Warning: Permanently added"),
            (255, "", "admin@a: Permission denied (publickey)."),
        ] {
            let shown = failure(Some(code), stdout, stderr).to_string();
            assert!(shown.contains(stdout) && shown.contains(stderr), "{shown}");
        }
    }
}
