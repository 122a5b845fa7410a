//! Machines with systemd and sshd, and an operator's shell that reaches them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use evenkeel_harness::{WAIT_TIMEOUT, require, reserve_ports, shell, wait_until};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::packaging::bridge::Bridge;
use crate::packaging::tools::{at_root, command, run};

/// A deployment has several waits.
const COMMAND_TIMEOUT: Duration = WAIT_TIMEOUT.saturating_mul(3);
/// How long a step may run before it is interrupted.
const INTERRUPT_AFTER_MS_MAX: u64 = 1_200;

/// The machines are `a.example.net` to `e.example.net`. On a network of their own, ssh also knows the second as `db1`.
pub struct Site {
    folder: TempDir,
    network: [u8; 2],
    port: u16,
    running: BTreeMap<char, Child>,
    /// Without it, the machines are on loopback addresses of this one, where the test itself reaches them.
    bridge: Option<Bridge>,
}

impl Site {
    pub fn new() -> Self {
        require("systemctl", "systemd");
        require("sudo", "sudo");
        assert!(
            Path::new("/usr/sbin/sshd").exists(),
            "this test needs sshd: install Debian's package `openssh-server`"
        );
        let ([port], network) = (reserve_ports(), [rand::random_range(1..255), rand::random()]);
        let site = Self {
            folder: tempfile::tempdir().unwrap(),
            network,
            port,
            running: BTreeMap::new(),
            bridge: None,
        };
        run(command("ssh-keygen", ["-q", "-t", "ed25519", "-N", "", "-f"])
            .arg(site.folder.path().join("key")));
        std::fs::create_dir(site.path("")).unwrap();
        // ssh finds its configuration by the user's entry in /etc/passwd, so only a wrapper can give it another.
        let (wrapper, config) = (site.folder.path().join("ssh"), site.folder.path().join("ssh_config"));
        std::fs::write(&config, "Host db1\nHostName b.test\n").unwrap();
        std::fs::write(&wrapper, format!("#!/bin/sh\nexec /usr/bin/ssh -F {} \"$@\"\n", config.display()))
            .unwrap();
        run(command("chmod", ["+x"]).arg(wrapper));
        site
    }

    /// Machines `a` to `c` and the operator, each with a network interface of its own. The machines have names.
    pub fn with_own_network() -> Self {
        let (mut site, bridge) = (Self::new(), Bridge::new(&["a.test", "b.test", "c.test", "operator"]));
        std::fs::write(site.path("hosts"), format!("127.0.0.1 localhost\n{}", bridge.hosts_file())).unwrap();
        site.bridge = Some(bridge);
        site
    }

    pub fn host(&self, machine: char) -> String {
        if self.bridge.is_some() {
            return format!("{machine}.test");
        }
        format!("127.{}.{}.{}", self.network[0], self.network[1], machine as u8 - b'a' + 1)
    }

    /// In the operator's directory, whose name no shell would take as it is.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("it's $(mine)").join(name)
    }

    pub fn disk(&self, machine: char) -> PathBuf {
        self.folder.path().join(machine.to_string())
    }

    pub async fn boot(&mut self, machines: &str) {
        for machine in machines.chars() {
            let (script, host) = (at_root("tests/e2e/machines/machine.sh"), self.host(machine));
            let mut boot = command("env", [""; 0]);
            if let Some(bridge) = &self.bridge {
                // As on Debian, a machine's own name leads to a loopback address.
                let others: String =
                    bridge.hosts_file().split_inclusive('\n').filter(|line| !line.contains(&host)).collect();
                std::fs::create_dir_all(self.disk(machine).join("etc")).unwrap();
                std::fs::write(
                    self.disk(machine).join("etc/hosts"),
                    format!("127.0.0.1 localhost\n127.0.1.1 {host}\n{others}"),
                )
                .unwrap();
                boot.args(["nsenter", &format!("--net={}", bridge.namespace_path(&host).display())]);
            }
            boot.arg(script).arg(self.disk(machine)).arg(if self.bridge.is_some() {
                "0.0.0.0"
            } else {
                &host
            });
            boot.arg(self.port.to_string()).arg(self.folder.path().join("key.pub"));
            self.running.insert(machine, boot.stdin(Stdio::piped()).spawn().unwrap());
        }
        for machine in machines.chars() {
            wait_until("a machine to boot", async || self.on(machine, "true").await).await;
        }
    }

    pub fn power_off(&mut self, machine: char) {
        if let Some(mut child) = self.running.remove(&machine) {
            // This closes its standard input.
            child.wait().unwrap();
        }
    }

    pub fn ssh(&self, user: &str) -> String {
        let options = "-o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error \
                       -o KexAlgorithms=curve25519-sha256";
        format!("ssh {options} -i {} -p {} -l {user}", self.folder.path().join("key").display(), self.port)
    }

    pub fn shell(&self, line: &str) -> tokio::process::Command {
        let line = ('a'..='e').fold(line.to_owned(), |line, name| {
            line.replace(&format!("{name}.example.net"), &self.host(name))
        });
        let mut line = format!("PATH={}:$PATH; {line}", self.folder.path().display());
        if let Some(bridge) = &self.bridge {
            let inner = format!("mount --bind hosts /etc/hosts || exit; {line}");
            line = format!(
                "exec nsenter --net={} unshare --mount sh -c {}",
                bridge.namespace_path("operator").display(),
                shlex::try_quote(&inner).unwrap()
            );
        }
        let mut command = shell(&line);
        command
            .current_dir(self.path(""))
            .env("XDG_CONFIG_HOME", self.path(""))
            .env("EVENKEEL_CLI_DEPLOY_SSH", self.ssh("admin"));
        command
    }

    /// Returns all that the line has printed.
    pub async fn run(&self, line: &str) -> Result<String, String> {
        let output = tokio::time::timeout(COMMAND_TIMEOUT, self.shell(line).output()).await.unwrap().unwrap();
        let printed = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        if output.status.success() {
            Ok(printed)
        } else {
            Err(format!("{line}: {}\n{printed}", output.status))
        }
    }

    pub async fn must(&self, line: &str) -> String {
        let printed = self.run(line).await.unwrap_or_else(|failure| panic!("{failure}"));
        println!("$ {line}\n{printed}");
        printed
    }

    pub async fn refuses(&self, line: &str, expected: &str) {
        let printed = self.run(line).await.unwrap_err();
        println!("{printed}");
        assert!(printed.contains(expected), "{printed}");
    }

    pub async fn on(&self, machine: char, line: &str) -> Result<String, String> {
        self.run(&format!("{} {} {}", self.ssh("admin"), self.host(machine), shlex::try_quote(line).unwrap()))
            .await
    }

    /// Kills the deployment and its ssh in each of its steps, and runs it again until it succeeds. Returns the steps.
    pub async fn interrupt_each_step(&self, line: &str) -> BTreeSet<String> {
        let mut seen = BTreeSet::new();
        loop {
            let mut child = self.shell(line).process_group(0).stderr(Stdio::piped()).spawn().unwrap();
            let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
            while let Some(printed) =
                tokio::time::timeout(COMMAND_TIMEOUT, lines.next_line()).await.unwrap().unwrap()
            {
                println!("{printed}");
                let step = printed.strip_prefix('[').and_then(|rest| rest.split_once("] "));
                if step.is_some_and(|(_, step)| seen.insert(step.to_owned())) {
                    let delay = Duration::from_millis(rand::random_range(0..INTERRUPT_AFTER_MS_MAX));
                    println!("interrupting after {delay:?}");
                    tokio::time::sleep(delay).await;
                    // It may have ended by now.
                    let _ =
                        kill_process_group(Pid::from_raw(child.id().unwrap() as i32).unwrap(), Signal::KILL);
                    break;
                }
            }
            if let Some(code) = child.wait().await.unwrap().code() {
                assert_eq!(code, 0, "{line}");
                return seen;
            }
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        ('a'..='e').for_each(|machine| self.power_off(machine));
    }
}
