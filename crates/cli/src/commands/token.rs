//! `evenkeel token`: writes a bearer token to a file, and prints the line with its hash for the servers.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::note;
use evenkeel_input::{needs_escape, shell_word};
use evenkeel_transport::{Prefixes, Role, Tokens, hashed};
use ring::rand::{SecureRandom, SystemRandom};
use serde_json::json;

use crate::commands::ca::write_new;

const TOKEN_BYTES: usize = 32;

#[derive(Args, Debug)]
pub struct TokenArgs {
    /// Name of the holder, as shown in the audit log
    name: String,
    /// Roles of the holder; write and operate include read
    #[arg(long = "role", required = true, value_delimiter = ',', value_enum)]
    roles: Vec<TokenRole>,
    /// Limit the token to keys and pools that begin with this; may be repeated
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// The same for keys that it may only read
    #[arg(long, value_name = "PREFIX", value_parser = NonEmptyStringValueParser::new())]
    read_prefix: Vec<String>,
    /// File for the token, readable by its owner only; must not exist yet
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum TokenRole {
    /// Read records, topology, runs and metrics
    Read,
    /// Write records
    Write,
    /// Rebalance, drain, pause, and read the audit log
    Operate,
}

pub fn run(args: &TokenArgs) -> Result<(), Failure> {
    let (token, line) = make(args)?;
    let file = shell_word(args.out.as_os_str().as_encoded_bytes());
    if args.out.exists() {
        return Err(Failure::usage(format!("--out {file}: already exists; name another file")));
    }
    // Without a newline: the Prometheus Operator uses a Secret's value as it is, and no header may contain
    // one.
    write_new(&args.out, &token, 0o600)
        .map_err(|error| Failure::usage(format!("--out {file}: {error}; name a file that can be written")))?;
    let roles: Vec<&str> = args.roles.iter().map(Into::into).collect();
    args.shown.output.show(
        // The comment remains when the last token is removed: servers reject an empty file.
        || format!("# To revoke {}, put # before its line.\n{line}", args.name),
        || json!({"name": args.name, "roles": roles, "line": line, "file": args.out}),
    )?;
    note(format_args!(
        "append this to auth.tokens_file of every gateway and broker; use the token with --token-file {file}"
    ));
    Ok(())
}

fn make(args: &TokenArgs) -> Result<(String, String), Failure> {
    let (token, line) =
        generate(&args.name, &args.roles.iter().map(Into::into).collect::<Vec<&str>>().join(","))?;
    let role = if args.roles.contains(&TokenRole::Write) { Role::Write } else { Role::Read };
    let prefixes = args
        .prefix
        .iter()
        .map(|prefix| (role, prefix))
        .chain(args.read_prefix.iter().map(|prefix| (Role::Read, prefix)));
    let prefixes = Prefixes(prefixes.map(|(role, prefix)| (role, prefix.clone().into())).collect());
    let line = format!("{line} {prefixes}").trim_end().to_owned();
    line.parse::<Tokens>().map_err(|error| Failure::usage(format!("--prefix: {}", error.problem)))?;
    Ok((token, line))
}

/// A new token, and its line for the servers. `roles` are comma-separated.
pub fn generate(name: &str, roles: &str) -> Result<(String, String), Failure> {
    let mut bytes = [0; TOKEN_BYTES];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Failure::new(1, "the system's random number generator failed"))?;
    let token: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let line = format!("{name} {roles} {}", hashed(&token));
    // A line that servers accept may still be a comment, or give the token another name.
    let is_named = |tokens: Tokens| tokens.find(token.as_bytes()).is_some_and(|caller| caller.name == name);
    if name.contains(needs_escape) || !line.parse().is_ok_and(is_named) {
        return Err(Failure::usage(format!(
            "{name:?}: not a name for a token; use one printable word of at most 64 bytes that does not begin with #"
        )));
    }
    Ok((token, line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_holds_only_the_token() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("prometheus.token");
        let roles = vec![TokenRole::Read];
        let shown = PrintArgs::default();
        run(&TokenArgs {
            name: "prometheus".into(),
            roles,
            out: out.clone(),
            shown,
            prefix: Vec::new(),
            read_prefix: Vec::new(),
        })
        .unwrap();
        let written = std::fs::read_to_string(out).unwrap();
        assert_eq!(written.len(), 2 * TOKEN_BYTES, "{written:?}");
        assert!(written.bytes().all(|byte| byte.is_ascii_hexdigit()), "{written:?}");
    }

    #[test]
    fn line_is_readable_by_servers_and_holds_no_token() {
        let args = |name: &str| TokenArgs {
            prefix: Vec::new(),
            read_prefix: Vec::new(),
            name: name.to_owned(),
            roles: vec![TokenRole::Write, TokenRole::Operate],
            out: "x".into(),
            shown: PrintArgs::default(),
        };
        let (token, line) = make(&args("ops")).unwrap();
        assert!(line.starts_with("ops write,operate sha256:") && !line.contains(&token));
        let tokens: Tokens = line.parse().unwrap();
        assert_eq!(tokens.find(token.as_bytes()).unwrap().name, "ops");
        assert_ne!(make(&args("ops")).unwrap().0, token);
        for name in ["", "two words", " ops", "#ops", "a\u{1b}[2J", "a\nb", &"x".repeat(65)] {
            assert_eq!(make(&args(name)).unwrap_err().code, 2, "{name:?}");
        }
    }
}
