//! Runs `install` on a machine through the user's ssh. Secrets travel only on standard input.

use std::process::Stdio;
use std::time::Duration;

use evenkeel_admin::failure::EXIT_USAGE;
use evenkeel_input::shell_command;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;

use super::binaries::{Binaries, Binary};
use crate::bundle::Bundle;
use crate::error::Error;
use crate::files::TEXT_BYTES_MAX;
use crate::machine::state::BINARY_CACHE;
use crate::machine::update::Report;

/// ssh's own failures.
const EXIT_SSH: i32 = 255;
const SUDO_REFUSALS: [&str; 4] = ["password is required", "sudoers", "sudo: not found", "must have a tty"];
const AS_ROOT: &str = r#"if [ "$(id -u)" = 0 ]; then exec "$@"; else exec sudo -n "$@"; fi"#;
const INSPECT: &str = r#"echo "architecture $(uname -m)"; if [ -d /run/systemd/system ]; then echo systemd; fi; ls "$1" 2>/dev/null; true"#;
/// Takes the directory, the digest of standard input, and that of another binary to keep.
const RECEIVE: &str = r#"set -e; mkdir -p "$1"; cd "$1"; for old in * .new.*; do case $old in "$2"|"$3") ;; *) rm -f "./$old";; esac; done; new=$(mktemp .new.XXXXXX); cat > "$new"; echo "$2  $new" | sha256sum -c >&2; chmod 755 "$new"; sync "$new"; mv "$new" "$2""#;
/// A machine that takes longer to answer at all counts as unreachable.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Beyond a command's own waits: for the connection, and for the broker to stop.
const MARGIN: Duration = Duration::from_secs(180);

#[derive(Clone, Copy)]
pub struct Ssh<'a> {
    /// A shell command that takes a host and a command.
    pub command: &'a str,
    pub host: &'a str,
    pub timeout: Duration,
}

/// A machine that has the binaries.
pub struct Remote<'a> {
    ssh: Ssh<'a>,
    installer: Binary,
    broker: Option<Binary>,
}

impl Ssh<'_> {
    /// Runs the words as root, and returns standard output and standard error.
    async fn run(
        &self,
        words: &[&str],
        mut input: impl AsyncRead + Unpin,
        timeout: Duration,
    ) -> Result<(String, String), Error> {
        let remote = shell_command(["sh", "-c", AS_ROOT, "sh"].iter().chain(words));
        let mut command = Command::new("sh");
        command.args([
            "-c",
            &format!("exec {} \"$@\"", self.command),
            "ssh",
            self.host.trim_matches(['[', ']']),
            &remote,
        ]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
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
        let problem = stderr.trim().replace("error: ", "");
        match status?.code() {
            Some(0) => Ok((stdout, stderr)),
            Some(EXIT_SSH) | None => Err(Error::Unreachable(format!("cannot be reached: {problem}"))),
            _ if SUDO_REFUSALS.iter().any(|refusal| problem.contains(refusal)) => {
                Err(Error::Invalid(format!(
                    "{problem}; allow sudo without a password, or log in as root with --ssh 'ssh -l root'"
                )))
            }
            Some(code) if code == i32::from(EXIT_USAGE) => Err(Error::Invalid(problem)),
            Some(_) => Err(Error::Program(problem)),
        }
    }

    fn named(&self, error: Error) -> Error {
        error.context(format!("{}: ", self.host), "")
    }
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
            let (found, _) = ssh
                .run(&["sh", "-c", INSPECT, "sh", BINARY_CACHE], tokio::io::empty(), INSPECT_TIMEOUT)
                .await?;
            let has = |wanted: &str| found.lines().any(|line| line == wanted);
            let Some(architecture) = found.lines().find_map(|line| line.strip_prefix("architecture ")) else {
                return Err(Error::Invalid(
                    "ran no command; --ssh must take a host and a command, as ssh does".into(),
                ));
            };
            if !has("systemd") {
                return Err(Error::Invalid(
                    "systemd does not run there; install its bundle with `evenkeel install --root /`".into(),
                ));
            }
            let (installer, broker) = binaries.for_machine(architecture)?;
            let other = broker.as_ref().unwrap_or(&installer);
            for (binary, kept) in [(&installer, other), (other, &installer)]
                .into_iter()
                .take(1 + usize::from(other.digest != installer.digest))
            {
                if !has(&binary.digest) {
                    let words = ["sh", "-c", RECEIVE, "sh", BINARY_CACHE, &binary.digest, &kept.digest];
                    let file = tokio::io::BufReader::with_capacity(
                        1 << 20,
                        tokio::fs::File::open(&binary.path).await?,
                    );
                    ssh.run(&words, file, ssh.timeout + MARGIN).await?;
                }
            }
            Ok(Self { ssh, installer, broker })
        };
        connect.await.map_err(|error| ssh.named(error))
    }

    pub fn host(&self) -> &'a str {
        self.ssh.host
    }

    /// Returns the report, and what `install` has noted.
    pub async fn install(&self, bundle: &Bundle, flags: &[&str]) -> Result<(Report, String), Error> {
        let (installer, broker) =
            (self.installer.remote_path(), self.broker.as_ref().map(Binary::remote_path));
        let timeout = format!("{}ms", self.ssh.timeout.as_millis());
        let mut words = vec![&*installer, "install", "-", "--output", "json", "--for", &timeout];
        words.extend(broker.iter().flat_map(|path| ["--binary", path]).chain(flags.iter().copied()));
        let ran = self.ssh.run(&words, &bundle.pack()?[..], self.ssh.timeout * 2 + MARGIN).await;
        let (printed, notes) = ran.map_err(|error| self.ssh.named(error))?;
        // A login script may have printed something first.
        let json = printed.lines().skip_while(|line| !line.starts_with('{')).collect::<String>();
        let report = serde_json::from_str(&json)
            .map_err(|error| self.ssh.named(Error::Program(format!("unexpected answer: {error}"))))?;
        Ok((report, notes))
    }

    /// Keeps the data, and refuses any other broker than this one.
    pub async fn uninstall(&self, cluster: &str, node: u64) -> Result<(), Error> {
        let words = [&*self.installer.remote_path(), "uninstall", "--only", &format!("{cluster}/{node}")];
        self.ssh
            .run(&words, tokio::io::empty(), self.ssh.timeout + MARGIN)
            .await
            .map(drop)
            .map_err(|error| self.ssh.named(error))
    }
}
