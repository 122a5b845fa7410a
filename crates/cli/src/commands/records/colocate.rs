//! `evenkeel colocate`: keeps related keys in one partition.

use clap::Subcommand;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::note;
use evenkeel_admin::output::tables::table;
use evenkeel_input::escape;
use serde_json::json;

use super::fence::FenceArgs;
use crate::commands::confirmation;

#[derive(Debug, Subcommand)]
pub enum Part {
    /// Declare a prefix for good; no record may have it yet
    Add {
        /// Such as orders/
        prefix: String,
        /// Keys share a partition if they also agree in this many parts between slashes after the prefix
        #[arg(long, value_name = "N", default_value_t = 1)]
        segments: u32,
        /// Only show which keys would share a partition
        #[arg(long)]
        dry_run: bool,
        /// Do not ask about a prefix that seems to lack its slash
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        shown: PrintArgs,
    },
    /// List the declared prefixes
    List(PrintArgs),
}

pub async fn run(part: Part, connection: &Connection) -> Result<(), Failure> {
    let (rules, shown) = match part {
        Part::Add { prefix, segments, dry_run, yes, shown } => {
            let effect = effect(&prefix, segments);
            let warning = warning(&prefix, segments);
            warning.iter().for_each(|warning| note(format_args!("warning: {}", escape(warning))));
            if dry_run {
                return shown.output.show(
                    || format!("{}\nnothing was declared", escape(&effect)),
                    || json!({"effect": effect, "warning": warning}),
                );
            }
            note(escape(&effect));
            if warning.is_some() && !yes {
                confirmation::ask("declare it for good?", "nothing was declared")?;
            }
            FenceArgs::of_job()?.check(connection).await?;
            (connection.client().await?.colocate(prefix, segments).await?, shown)
        }
        Part::List(shown) => (connection.client().await?.keyspace().await?.colocations, shown),
    };
    let mut rows = table(["prefix", "segments"]);
    for rule in &rules {
        rows.add_row([rule.prefix.clone(), rule.segments.to_string()]);
    }
    shown.output.show(
        || if rules.is_empty() { "no prefix is co-located".to_owned() } else { rows.to_string() },
        || json!({"colocations": rules}),
    )
}

/// Which keys a rule keeps together, by example.
fn effect(prefix: &str, segments: u32) -> String {
    if segments == 0 {
        return format!("all keys that begin with {prefix} share one partition");
    }
    let parents: String = ('A'..='Z').take(segments as usize - 1).map(|part| format!("{part}/")).collect();
    let group = format!("{prefix}{parents}");
    format!("{group}1/x and {group}1/y share a partition; {group}2/x may have another")
}

/// A prefix without its slash is followed by an empty part, which uses up one segment.
fn warning(prefix: &str, segments: u32) -> Option<String> {
    let outcome = match segments {
        _ if !prefix.ends_with(char::is_alphanumeric) => return None,
        0 => format!("the rule also covers keys such as {prefix}2/x"),
        1 => format!("all keys under {prefix}/ share a single partition"),
        _ => format!("keys under {prefix}/ need to agree in only {} of {segments} parts", segments - 1),
    };
    Some(format!("{prefix} does not end with a slash, so {outcome}, for good; you probably mean {prefix}/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_explained_and_a_missing_slash_is_noticed() {
        assert!(
            effect("carts/", 2).starts_with("carts/A/1/x and carts/A/1/y share a partition; carts/A/2/x")
        );
        assert!(warning("carts", 1).unwrap().contains("all keys under carts/ share a single partition"));
        assert_eq!([warning("carts/", 1), warning("cart-", 1)], [None, None]);
    }
}
