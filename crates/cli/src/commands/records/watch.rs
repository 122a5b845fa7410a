//! `evenkeel watch`: prints changes as they happen, until interrupted.

use std::ffi::OsString;

use clap::{Args, ValueEnum};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::records::{readable, record_json, shown_value};
use evenkeel_admin::output::suggestions::flag;
use evenkeel_admin::output::{is_read, note, print};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_client::{ChangeCursor, Client, Cursor, WatchQuery};
use evenkeel_input::shell_word;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::{Record, WatchEvent};
use serde_json::{Value, json};

use super::keys::KeyEncodingArgs;

#[derive(Args, Debug)]
pub struct WatchArgs {
    /// Only this key
    #[arg(conflicts_with = "prefix", allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Only keys that begin with this
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<OsString>,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    /// Resume after this cursor, printed by an earlier watch or `evenkeel list --positions`; or after
    /// PARTITION=POSITION, which may be repeated. Other partitions start at their current position, unless they
    /// were split from these
    #[arg(long, value_name = "CURSOR", value_parser = start)]
    from: Vec<ChangeCursor>,
    /// With each change, print the cursor that resumes after it
    #[arg(long)]
    cursors: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn start(text: &str) -> Result<ChangeCursor, String> {
    let cursor = match text.split_once('=') {
        Some((partition, position)) => format!("{}:{}", partition.trim(), position.trim()).parse(),
        None => text.parse(),
    };
    cursor
        .ok()
        .filter(|cursor: &ChangeCursor| cursor.whole.positions.keys().next().is_some_and(|first| *first > 0))
        .ok_or_else(|| {
            "give the cursor that a watch or list printed, or write partition=position, such as 3=1200"
                .to_owned()
        })
}

/// Joins all `--from`. The last position of a partition counts.
fn joined(starts: Vec<ChangeCursor>) -> Result<ChangeCursor, Failure> {
    let mut all = ChangeCursor::default();
    for ChangeCursor { whole: Cursor { cluster, positions }, inside } in starts {
        if all.whole.cluster.zip(cluster).is_some_and(|(one, other)| one != other) {
            return Err(Failure::usage("--from names two clusters; give the cursor of one"));
        }
        all.whole.cluster = all.whole.cluster.or(cluster);
        all.inside.retain(|partition, _| !positions.contains_key(partition));
        all.whole.positions.extend(positions);
        all.inside.extend(inside);
    }
    Ok(all)
}

/// The flags that continue after a cursor. Without a cluster, each names one partition's position.
fn from_flags(cursor: &ChangeCursor) -> String {
    if cursor.whole.cluster.is_some() || !cursor.inside.is_empty() {
        let text = cursor.to_string();
        return if text.contains(['?', '~']) { flag("from", text) } else { format!(" --from {text}") };
    }
    cursor
        .whole
        .positions
        .iter()
        .map(|(partition, position)| format!(" --from {partition}={position}"))
        .collect()
}

/// This command, starting after `cursor`. Connection flags are added when it is printed.
fn resume_command(args: &WatchArgs, cursor: &ChangeCursor) -> String {
    let prefix =
        args.prefix.as_ref().map(|prefix| flag("prefix", prefix.as_encoded_bytes()) + &args.keys.flag());
    let output = args.output.to_possible_value().filter(|_| args.output != Output::default());
    let output = output.map(|output| flag("output", output.get_name()));
    let key = args.key.as_ref().map(|key| {
        let separator = if key.as_encoded_bytes().starts_with(b"-") { " --" } else { "" };
        format!("{}{separator} {}", args.keys.flag(), shell_word(key.as_encoded_bytes()))
    });
    let cursors = args.cursors.then(|| " --cursors".to_owned());
    let parts: String =
        [prefix, output, cursors, Some(from_flags(cursor)), key].into_iter().flatten().collect();
    format!("evenkeel watch{parts}")
}

pub async fn run(args: WatchArgs, connection: &Connection) -> Result<(), Failure> {
    follow(args, &connection.client().await?).await
}

async fn follow(args: WatchArgs, client: &Client) -> Result<(), Failure> {
    let prefix = args.keys.decode(args.prefix.as_deref().unwrap_or_default())?;
    let query = WatchQuery { prefix, ..WatchQuery::default() };
    let from = joined(args.from.clone())?;
    let mut watch = match &args.key {
        Some(key) => client.watch_key(args.keys.decode(key)?, from).await?,
        None => client.resume_watch(from, query).await?,
    };
    let stop = stop_requested()?;
    tokio::pin!(stop);
    note("watching; Ctrl-C ends it");
    let ended = loop {
        let change = tokio::select! {
            change = watch.next_change() => match change {
                Ok(change) => change,
                Err(error) => break Err(error),
            },
            _ = &mut stop => break Ok(()),
        };
        show(args.output, change, args.cursors.then(|| watch.change_cursor()))?;
        if !is_read() {
            return Ok(());
        }
    };
    let remedy = format!("continue with `{}`", resume_command(&args, &watch.change_cursor()));
    let Err(error) = ended else {
        note(remedy);
        return Ok(());
    };
    let is_lost = error.refusal().is_some_and(|refusal| refusal.reason == "POSITION_NOT_AVAILABLE");
    let Failure { code, message } = error.into();
    Err(Failure::new(code, if is_lost { message } else { format!("{message}; {remedy}") }))
}

fn show(output: Output, change: WatchEvent, cursor: Option<ChangeCursor>) -> Result<(), Failure> {
    let WatchEvent { kind, record: Some(record), expired } = change else { return Ok(()) };
    let deleted = kind == i32::from(Kind::Delete);
    if output.is_human_readable() {
        let cursor = cursor.map(|cursor| format!("\ncursor {cursor}")).unwrap_or_default();
        return print(line(deleted, &record, output) + if expired { " (expired)" } else { "" } + &cursor);
    }
    let mut object = record_json(&record);
    object.insert("event".into(), json!(if deleted { "delete" } else { "put" }));
    if deleted {
        object.remove("value");
        object.remove("revision");
    }
    if expired {
        object.insert("expired".into(), json!(true));
    }
    object.extend(cursor.map(|cursor| ("cursor".into(), json!(cursor.to_string()))));
    output.print_one_of_many(Value::Object(object))
}

fn line(deleted: bool, record: &Record, output: Output) -> String {
    let (partition, position, key) = (record.partition_id, record.position, readable(&record.key));
    match deleted {
        true => format!("{partition}={position} delete {key}"),
        false => format!(
            "{partition}={position} put {key} v{} {}",
            record.version,
            shown_value(&record.value, output)
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    #[tokio::test]
    async fn failed_watch_says_how_to_resume() {
        let gateway = FakeGateway::default();
        gateway.change("bob's/1", Some("paid".into()));
        gateway.refused_from.store(1, Relaxed);
        let args = WatchArgs {
            prefix: Some("bob's/".into()),
            keys: KeyEncodingArgs::default(),
            from: Vec::new(),
            key: None,
            cursors: false,
            output: Output::Json,
        };
        let failure = follow(args, &gateway.client().await).await.unwrap_err();
        let cursor = format!("{}@1:1", FakeGateway::UUID);
        let remedy =
            format!(r#"; continue with `evenkeel watch --prefix "bob's/" --output json --from {cursor}`"#);
        assert!(failure.message.ends_with(&remedy), "{failure}");
    }

    #[test]
    fn a_start_position_names_its_partition() {
        assert_eq!(start("3=1200").unwrap().to_string(), "3:1200");
        for bad in ["", "3", "=3", "0=3", "a=1", "1=-1", "x@1:2"] {
            assert!(start(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn starts_are_joined_unless_their_clusters_differ() {
        let [one, other] = [(); 2].map(|()| evenkeel_client::ClusterUuid::random());
        let join =
            |second: &str| joined(vec![start(&format!("{one}@1:5,2:7")).unwrap(), start(second).unwrap()]);
        assert_eq!(from_flags(&join("2=9").unwrap()), format!(" --from {one}@1:5,2:9"));
        assert!(join(&format!("{other}@3:1")).is_err());
    }
}
