//! `evenkeel get`: reads one record.

use std::ffi::OsString;
use std::io::IsTerminal;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::records::{record_json, revision_text};
use evenkeel_admin::output::{note, print, write_out};
use evenkeel_protocol::v1::Consistency;
use serde_json::Value;

use super::keys::KeyEncodingArgs;

#[derive(Args, Debug)]
pub struct GetArgs {
    /// Key of the record
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    /// Read from any replica, which may lag behind the leader
    #[arg(long)]
    stale: bool,
    /// Output format: table prints only the value, wide also its revision to standard error, the others the
    /// whole record
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: GetArgs, connection: &Connection) -> Result<(), Failure> {
    let consistency = if args.stale { Consistency::Stale } else { Consistency::Linearizable };
    let key = args.keys.decode(&args.key)?;
    let client = connection.client().await?;
    let Some(record) = client.get_with_ttl(key, consistency).await? else {
        let hint = args.keys.hint(&args.key).unwrap_or("; list records with `evenkeel list`");
        return Err(Failure::not_found(format!("there is no record {:?}{hint}", args.key)));
    };
    if !args.output.is_human_readable() {
        return args.output.print(Value::Object(record_json(&record)));
    }
    if args.output == Output::Wide {
        let revision = revision_text(record.revision).unwrap_or_else(|| "none yet".to_owned());
        note(format_args!("version {}, revision {revision}", record.version));
        if record.ttl_ms > 0 {
            note(format_args!(
                "TTL {} ms, of which about {} ms are left",
                record.ttl_ms, record.expires_in_ms
            ));
        }
    }
    write_out(&record.value)?;
    // A pipe or file gets the value and nothing else.
    if std::io::stdout().is_terminal() { print("") } else { Ok(()) }
}
