//! `evenkeel token`: adds, lists and revokes the tokens of a folder. For other clusters, it writes a token to a file
//! and prints the line for the servers.

use std::path::{Path, PathBuf};

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use evenkeel_admin::atomic_file::{self, Mode};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::note;
use evenkeel_admin::output::tables::table;
use evenkeel_input::shell_word;
use evenkeel_provision::folder::{self, Folder};
use evenkeel_provision::token_file::{self, Entry, generate};
use evenkeel_transport::{Prefixes, Role, Tokens};
use serde_json::json;

use crate::exit_codes::Exit;
use crate::settings_reader::OwnRelease;

#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true
)]
pub struct TokenArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Name of the holder, as shown in the audit log
    #[arg(required = true)]
    name: Option<String>,
    #[command(flatten)]
    rights: Rights,
    /// File for the token, readable by its owner only; must not exist yet
    #[arg(long, value_name = "FILE", required = true)]
    out: Option<PathBuf>,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Args, Debug)]
struct Rights {
    /// Roles of the holder; write and operate include read, and read includes metrics
    #[arg(long = "role", required = true, value_delimiter = ',', value_enum)]
    roles: Vec<TokenRole>,
    /// Limit the token to keys and pools that begin with this; may be repeated
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// The same for keys that it may only read
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    read_prefix: Vec<String>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Add a token to a directory of `evenkeel init`, as NAME.token
    Add {
        /// Directory of `evenkeel init`
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// Name of the holder, as shown in the audit log
        name: String,
        #[command(flatten)]
        rights: Rights,
        #[command(flatten)]
        shown: PrintArgs,
    },
    /// List the tokens of such a directory
    List {
        /// Directory of `evenkeel init`
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        #[command(flatten)]
        shown: PrintArgs,
    },
    /// Revoke tokens for good; those of operator and backup are replaced
    Revoke {
        /// Directory of `evenkeel init`
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// The token's holder, or its id if the holder has several
        #[arg(value_name = "NAME|ID")]
        which: String,
        #[command(flatten)]
        shown: PrintArgs,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum TokenRole {
    /// Scrape metrics, and nothing else
    Metrics,
    /// Read records, topology, runs and metrics
    Read,
    /// Write records
    Write,
    /// Rebalance, drain, pause, and read the audit log
    Operate,
}

pub fn run(args: &TokenArgs) -> Result<(), Failure> {
    match (&args.action, &args.name, &args.out) {
        (Some(Action::Add { directory, name, rights, shown }), ..) => add(directory, name, rights, *shown),
        (Some(Action::List { directory, shown }), ..) => list(directory, *shown),
        (Some(Action::Revoke { directory, which, shown }), ..) => revoke(directory, which, *shown),
        (None, Some(name), Some(out)) => create(name, &args.rights, out, args.shown),
        (None, ..) => Err(Failure::usage("give a name and --out")),
    }
}

fn create(name: &str, rights: &Rights, out: &Path, shown: PrintArgs) -> Result<(), Failure> {
    let (token, line) = make(name, rights)?;
    let file = shell_word(out.as_os_str().as_encoded_bytes());
    if out.exists() {
        return Err(Failure::usage(format!("--out {file}: already exists; name another file")));
    }
    // Without a newline: the Prometheus Operator uses a Secret's value as it is, and no header may contain
    // one.
    atomic_file::create(out, token.as_bytes(), Mode::PRIVATE)
        .map_err(|error| Failure::usage(format!("--out {file}: {error}; name a file that can be written")))?;
    shown.output.show(
        // The comment remains when the last token is removed: servers reject an empty file.
        || format!("# To revoke {name}, put # before its line.\n{line}"),
        || json!({"name": name, "roles": rights.role_names(), "line": line, "file": out}),
    )?;
    note(format_args!(
        "append this to auth.tokens_file of every gateway and broker; use the token with --token-file {file}"
    ));
    Ok(())
}

fn add(directory: &Path, name: &str, rights: &Rights, shown: PrintArgs) -> Result<(), Failure> {
    let (token, line) = make(name, rights)?;
    if name.contains('/') {
        return Err(Failure::usage(format!(
            "{name:?}: is also the name of the token's file; leave out the /"
        )));
    }
    let mut folder = Folder::open(directory, &OwnRelease).map_err(Exit::into_failure)?;
    let file = folder.token_path(name);
    let word = folder.word();
    if std::fs::read_to_string(&file).is_ok_and(|known| token_file::accepts(&folder.tokens, &known)) {
        return Err(Failure::usage(format!(
            "{}: has a valid token; move that file away to have both for a while, or run `evenkeel token revoke {word} {}`",
            file.display(),
            shell_word(name)
        )));
    }
    // A token without a line is not revoked, and works again when the line returns.
    if std::fs::read_to_string(&file)
        .is_ok_and(|known| !known.trim().is_empty() && token_file::find(&folder.tokens, &known).is_none())
    {
        return Err(Failure::usage(format!(
            "{}: has a token that is not listed, but may still be needed; restore its line in `tokens`, or move that file away",
            file.display()
        )));
    }
    folder.add_token(name, token, &line);
    folder.save().map_err(Exit::into_failure)?;
    shown.output.show(
        || format!("the token is in {}; it works after `evenkeel deploy {word}`", file.display()),
        || json!({"name": name, "roles": rights.role_names(), "line": line, "file": file.to_string_lossy()}),
    )
}

fn list(directory: &Path, shown: PrintArgs) -> Result<(), Failure> {
    let text = folder::read(directory, "tokens").map_err(Exit::into_failure)?;
    let mut rows = table(["name", "id", "roles", "prefixes", "state"]);
    let mut data = Vec::new();
    for entry in token_file::entries(&text) {
        let Entry { name, roles, prefixes, is_revoked, .. } = &entry;
        rows.add_row([
            *name,
            entry.id(),
            *roles,
            &prefixes.join(" "),
            if *is_revoked { "revoked" } else { "valid" },
        ]);
        let roles: Vec<&str> = roles.split(',').collect();
        data.push(json!({"name": name, "id": entry.id(), "roles": roles, "prefixes": prefixes, "revoked": is_revoked}));
    }
    shown.output.show(|| rows, || json!(data))
}

fn revoke(directory: &Path, which: &str, shown: PrintArgs) -> Result<(), Failure> {
    let mut folder = Folder::open(directory, &OwnRelease).map_err(Exit::into_failure)?;
    let word = folder.word();
    let is_chosen = |entry: &Entry<'_>| entry.name == which || entry.id() == which;
    let (revoked, live): (Vec<_>, Vec<_>) =
        token_file::entries(&folder.tokens).filter(is_chosen).partition(|entry| entry.is_revoked);
    if live.len() > 1 {
        return Err(ambiguous(&folder, which, &live));
    }
    let is_repeated = live.is_empty();
    let ids: Vec<String> =
        if is_repeated { revoked } else { live }.iter().map(|entry| entry.id().to_owned()).collect();
    if ids.is_empty() {
        return Err(Failure::not_found(format!(
            "there is no token {which:?}; see `evenkeel token list {word}`"
        )));
    }
    let replaced = folder.revoke_tokens(is_chosen).map_err(Exit::into_failure)?;
    folder.save().map_err(Exit::into_failure)?;
    let scrapes_with = std::fs::read_to_string(folder.token_path("prometheus")).unwrap_or_default();
    if token_file::find(&folder.tokens, &scrapes_with).is_some_and(|entry| is_chosen(&entry)) {
        note(format_args!(
            "note: Prometheus needs a new token; run `evenkeel token add {word} prometheus --role metrics`, and copy its directory again"
        ));
    }
    let news: String = replaced
        .iter()
        .map(|holder| {
            let path = folder.token_path(holder);
            format!("; {} has a new one, so whatever uses that file is refused until then", path.display())
        })
        .collect();
    shown.output.show(
        || {
            let state =
                if is_repeated { "was revoked in the folder already" } else { "is revoked in the folder" };
            format!(
                "the token {} {state}, and ends for good with `evenkeel deploy {word}`{news}",
                ids.join(", ")
            )
        },
        || json!({"revoked": ids, "replaced": replaced}),
    )
}

/// During a rotation, a name has the old token and the new one. A revocation is final, so the operator has to choose.
fn ambiguous(folder: &Folder, name: &str, live: &[Entry<'_>]) -> Failure {
    let file = folder.token_path(name);
    let in_file =
        std::fs::read_to_string(&file).ok().and_then(|token| token_file::find(&folder.tokens, &token));
    let choice = |entry: &Entry<'_>| {
        let remark = if in_file.as_ref() == Some(entry) {
            format!("    # the one in {}", file.display())
        } else {
            String::new()
        };
        format!("\n  evenkeel token revoke {} {}{remark}", folder.word(), entry.id())
    };
    let choices: String = live.iter().map(choice).collect();
    Failure::usage(format!(
        "{name} has {} valid tokens, and none was revoked; choose by id, oldest first:{choices}",
        live.len()
    ))
}

impl Rights {
    fn role_names(&self) -> Vec<&'static str> {
        // Every other role includes `metrics`, and release 0.8.0 cannot read a line that names it.
        let others = self.roles.iter().filter(|role| **role != TokenRole::Metrics);
        let names: Vec<&'static str> = others.map(Into::into).collect();
        if names.is_empty() { vec![token_file::METRICS] } else { names }
    }
}

fn make(name: &str, args: &Rights) -> Result<(String, String), Failure> {
    let (token, line) = generate(name, &args.role_names().join(",")).map_err(Exit::into_failure)?;
    let role = if args.roles.contains(&TokenRole::Write) { Role::Write } else { Role::Read };
    let prefixes = args
        .prefix
        .iter()
        .map(|prefix| (role, prefix))
        .chain(args.read_prefix.iter().map(|prefix| (Role::Read, prefix)));
    let prefixes = Prefixes(prefixes.map(|(role, prefix)| (role, prefix.clone().into())).collect());
    if !prefixes.0.is_empty() && args.role_names() == [token_file::METRICS] {
        return Err(Failure::usage(
            "the role metrics reads no keys; leave out the prefixes, or give the role read",
        ));
    }
    let line = format!("{line} {prefixes}").trim_end().to_owned();
    line.parse::<Tokens>().map_err(|error| Failure::usage(format!("--prefix: {}", error.problem)))?;
    Ok((token, line))
}

#[cfg(test)]
mod tests {
    use evenkeel_provision::token_file::TOKEN_BYTES;

    use super::*;

    fn rights(roles: &[TokenRole]) -> Rights {
        Rights { roles: roles.to_vec(), prefix: Vec::new(), read_prefix: Vec::new() }
    }

    #[test]
    fn file_holds_only_the_token() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("prometheus.token");
        create("prometheus", &rights(&[TokenRole::Metrics]), &out, PrintArgs::default()).unwrap();
        let written = std::fs::read_to_string(out).unwrap();
        assert_eq!(written.len(), 2 * TOKEN_BYTES, "{written:?}");
        assert!(written.bytes().all(|byte| byte.is_ascii_hexdigit()), "{written:?}");
    }

    #[test]
    fn the_role_metrics_is_written_as_release_0_8_0_can_read_it() {
        let (token, line) = make("scraper", &rights(&[TokenRole::Metrics])).unwrap();
        assert!(line.starts_with("scraper read sha256:") && line.ends_with(" #only=metrics"), "{line}");
        let tokens: Tokens = line.parse().unwrap();
        assert_eq!(tokens.find(token.as_bytes()).unwrap().roles.to_string(), "metrics");
        let (_, line) = make("app", &rights(&[TokenRole::Metrics, TokenRole::Write])).unwrap();
        assert!(line.starts_with("app write sha256:") && !line.contains('#'), "{line}");
        let limited = Rights { prefix: vec!["a/".into()], ..rights(&[TokenRole::Metrics]) };
        assert_eq!(make("scraper", &limited).unwrap_err().code, 2);
    }

    #[test]
    fn line_is_readable_by_servers_and_holds_no_token() {
        let rights = rights(&[TokenRole::Write, TokenRole::Operate]);
        let (token, line) = make("ops", &rights).unwrap();
        assert!(line.starts_with("ops write,operate sha256:") && !line.contains(&token));
        let tokens: Tokens = line.parse().unwrap();
        assert_eq!(tokens.find(token.as_bytes()).unwrap().name, "ops");
        assert_ne!(make("ops", &rights).unwrap().0, token);
        for name in ["", "two words", " ops", "#ops", "a\u{1b}[2J", "a\nb", &"x".repeat(65)] {
            assert_eq!(make(name, &rights).unwrap_err().code, 2, "{name:?}");
        }
    }
}
