//! Completes `--help`: the common commands first, all commands grouped by task, and examples for each.

use clap::Command;

/// What a newcomer needs. The help begins with these, and the short help describes no others.
const COMMON: [&str; 10] =
    ["dev", "put", "get", "list", "watch", "status", "health", "rebalance", "init", "deploy"];
/// The commands for each task, in the order of the help.
const GROUPS: [(&str, &[&str]); 11] = [
    ("Try it", &["dev", "demo", "bench"]),
    (
        "Read and write records",
        &["put", "get", "delete", "list", "watch", "touch", "increment", "batch", "colocate"],
    ),
    ("Share out work", &["lock", "elect", "pools"]),
    ("Load and save records", &["import", "backup", "restore"]),
    (
        "Inspect a cluster",
        &["status", "brokers", "partitions", "health", "top", "check", "doctor", "verify", "audit"],
    ),
    ("Move leaders", &["rebalance", "drain", "undrain", "pause", "resume"]),
    ("Grow and shrink", &["cluster"]),
    ("Run and restart servers", &["broker", "gateway", "config", "probe", "pre-stop"]),
    ("Connect and secure", &["context", "tls", "token"]),
    ("Install", &["init", "deploy", "install", "uninstall", "kubernetes"]),
    ("Print what this release ships", &["dashboards", "alerts", "systemd", "completion", "man", "version"]),
];
/// Pairs of lines: a comment and a command. A command's help shows those that run it.
const EXAMPLES: &str = include_str!("examples.txt");
/// The examples of the main help.
const FIRST_STEPS: [&str; 3] = ["evenkeel dev", "evenkeel put order-1 paid", "evenkeel status"];

/// The command line with its commands grouped and with examples. `ending` follows those of the long main help.
pub fn with_help(mut root: Command, ending: &str) -> Command {
    let first_steps = examples(&root, |line| FIRST_STEPS.contains(&line));
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}\n{}\n\n{{before-help}}{}\n{{options}}{{after-help}}",
        heading(&root, "Start here"),
        described(&root, &COMMON),
        heading(&root, "Options"),
    );
    let short = grouped(&root, |task, names| format!("  {task}: {}", names.join(", ")));
    let long =
        grouped(&root, |task, names| format!(" {}\n{}", heading(&root, task), described(&root, names)));
    let more = "`evenkeel COMMAND --help` shows a command's flags and examples.";
    root = root
        .help_template(template).before_help(short).before_long_help(long)
        .after_help(format!("{first_steps}\n\n{more}\n`evenkeel --help` describes all commands, the exit codes and the variables."))
        .after_long_help(format!("{first_steps}\n\n{more}\n\n{ending}"));
    with_examples_below(root, "evenkeel")
}

fn heading(command: &Command, text: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{text}:{style:#}")
}

/// The section with all commands. `show` renders one task with its commands.
fn grouped(root: &Command, show: impl Fn(&str, &[&str]) -> String) -> String {
    format!("{}\n{}", heading(root, "Commands"), GROUPS.map(|(task, names)| show(task, names)).join("\n"))
}

/// One line for each of these commands.
fn described(root: &Command, names: &[&str]) -> String {
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let line = |command: &Command| {
        // What follows a semicolon is for the command's own help.
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let summary = about.split(';').next().unwrap_or_default();
        let aliases = command.get_visible_aliases().collect::<Vec<_>>().join(", ");
        let aliases = if aliases.is_empty() { aliases } else { format!(" (also {aliases})") };
        format!("  {literal}{:width$}{literal:#}  {summary}{aliases}", command.get_name())
    };
    names.iter().filter_map(|name| root.find_subcommand(name)).map(line).collect::<Vec<_>>().join("\n")
}

fn with_examples_below(command: Command, path: &str) -> Command {
    command.mut_subcommands(|part| {
        let path = format!("{path} {}", part.get_name());
        let text = examples(&part, |line| is_example_of(&path, line));
        with_examples_below(part.after_help(text), &path)
    })
}

fn is_example_of(path: &str, line: &str) -> bool {
    own_command(line).strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// This program's part of a pipeline.
fn own_command(line: &str) -> &str {
    line.split(" | ").find(|part| part.starts_with("evenkeel ")).unwrap_or_default()
}

/// Each example's comment and command.
fn all_examples() -> impl Iterator<Item = (&'static str, &'static str)> {
    let comments = EXAMPLES.lines().filter(|line| line.starts_with('#'));
    comments.zip(EXAMPLES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')))
}

fn examples(command: &Command, is_wanted: impl Fn(&str) -> bool) -> String {
    let wanted = all_examples().filter(|(_, line)| is_wanted(line));
    let lines: String = wanted.map(|(comment, line)| format!("\n  {comment}\n  {line}")).collect();
    heading(command, "Examples") + &lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::commands;

    #[test]
    fn every_command_is_in_one_group() {
        let root = crate::command_line();
        let mut names: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut in_groups: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        names.sort_unstable();
        in_groups.sort_unstable();
        assert_eq!(in_groups, names);
    }

    #[test]
    fn the_main_help_fits_and_shows_groups() {
        let help = crate::command_line().term_width(100).render_long_help().to_string();
        assert!(help.contains("\n Read and write records:\n  put  "), "{help}");
        assert!(help.contains("(also del, rm)") && help.contains("--gateway"), "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 100), "{help}");
    }

    #[test]
    fn the_common_commands_come_first() {
        let mut root = crate::command_line().term_width(100);
        let short = root.render_help().to_string();
        for help in [&short, &root.render_long_help().to_string()] {
            let first = help.split_once("\n\nCommands:\n").unwrap().0.split_once("Start here:\n").unwrap().1;
            assert!(first.lines().filter_map(|line| line.split_whitespace().next()).eq(COMMON), "{help}");
        }
        assert!(short.contains("\n  Share out work: lock, elect, pools\n"), "{short}");
    }

    #[test]
    fn every_command_has_examples() {
        for (path, command) in commands(&crate::command_line(), "evenkeel") {
            let shown = command.get_after_help().unwrap().to_string();
            let has_one = shown.lines().any(|line| is_example_of(&path, line.trim_start()));
            assert!(has_one, "add an example of `{path}` to examples.txt");
        }
    }

    #[test]
    fn every_example_parses() {
        let lines: Vec<&str> = EXAMPLES.lines().filter(|line| !line.is_empty()).collect();
        assert_eq!(all_examples().flat_map(<[&str; 2]>::from).collect::<Vec<_>>(), lines);
        for (_, line) in all_examples() {
            let words = shlex::split(own_command(line)).unwrap();
            let own = words.iter().take_while(|word| !["<", ">", ">>"].contains(&word.as_str()));
            if let Err(error) = crate::command_line().try_get_matches_from(own) {
                panic!("{line}: {error}");
            }
        }
    }
}
