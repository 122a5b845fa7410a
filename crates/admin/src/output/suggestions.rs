//! Points suggested commands at the cluster that this one was aimed at.
//!
//! Messages name commands without connection flags. Pasted like that, they would reach another cluster, so
//! the flags of this command line are appended when a message is printed.

use std::sync::OnceLock;

use evenkeel_input::shell_word;

/// Commands that do not connect to a cluster, by their first words.
const LOCAL_COMMANDS: [&str; 20] = [
    "init",
    "deploy",
    "install",
    "uninstall",
    "dev",
    "demo",
    "broker",
    "gateway",
    "config",
    "context",
    "dashboards",
    "alerts",
    "systemd",
    "completion",
    "man",
    "token",
    "version",
    "tls init",
    "tls issue",
    "tls renew",
];
const PROGRAM: &str = "evenkeel ";

/// The connection flags of this command line, each with a leading space.
static FLAGS: OnceLock<String> = OnceLock::new();

/// Whether the command that begins with these words connects to a cluster.
pub fn uses_a_cluster(words: &str) -> bool {
    let begins_with = |local: &&str| {
        words.strip_prefix(*local).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    !LOCAL_COMMANDS.iter().any(begins_with)
}

/// Sets the flags that suggestions repeat, each made by [`flag`]. Only the first call counts.
pub fn repeat_flags(flags: String) {
    let _ = FLAGS.set(flags);
}

/// A space, and `--name value` quoted for a shell.
pub fn flag(name: &str, value: impl AsRef<[u8]>) -> String {
    let separator = if value.as_ref().starts_with(b"-") { '=' } else { ' ' };
    format!(" --{name}{separator}{}", shell_word(value))
}

/// A command such as `evenkeel status`, with the connection flags. Other text stays as it is.
pub fn command(command: &str) -> String {
    with_flags(command, flags())
}

/// The text, with the connection flags in each command between backticks.
pub fn in_text(text: &str) -> String {
    in_text_with(text, flags())
}

fn flags() -> &'static str {
    FLAGS.get().map_or("", String::as_str)
}

fn with_flags(command: &str, flags: &str) -> String {
    let needs_them = command.strip_prefix(PROGRAM).is_some_and(uses_a_cluster) && !command.contains(flags);
    if !needs_them {
        return command.to_owned();
    }
    match command.split_once(" -- ") {
        Some((options, operands)) if !options.contains(['\'', '"']) => {
            format!("{options}{flags} -- {operands}")
        }
        _ => format!("{command}{flags}"),
    }
}

fn in_text_with(text: &str, flags: &str) -> String {
    // Backticks are not paired up: users' text may hold a single one.
    let mut parts: Vec<String> = text.split('`').map(str::to_owned).collect();
    let last = parts.len() - 1;
    for part in parts.iter_mut().take(last).skip(1) {
        *part = with_flags(part, flags);
    }
    parts.join("`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_for_a_cluster_get_the_flags() {
        let flags = flag("context", "my prod");
        for (text, expected) in [
            (
                "a`b; `evenkeel resume` or `evenkeel brokers`",
                "a`b; `evenkeel resume --context 'my prod'` or `evenkeel brokers --context 'my prod'`",
            ),
            ("`evenkeel get -- -k`", "`evenkeel get --context 'my prod' -- -k`"),
            ("`evenkeel watch --prefix 'a -- b'`", "`evenkeel watch --prefix 'a -- b' --context 'my prod'`"),
        ] {
            assert_eq!(in_text_with(text, &flags), expected);
            assert_eq!(in_text_with(expected, &flags), expected);
            assert_eq!(in_text_with(text, ""), text);
        }
        for text in
            ["", "evenkeel status", "`evenkeel broker rebuild`, `evenkeel dev`, `evenkeel tls issue`, `ls`"]
        {
            assert_eq!(in_text_with(text, &flags), text);
        }
    }

    #[test]
    fn a_value_with_a_leading_dash_is_attached() {
        assert_eq!(flag("prefix", "-a b"), " --prefix='-a b'");
    }
}
