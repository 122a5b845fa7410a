//! `evenkeel watch`: prints changes as they happen, until interrupted.

use std::ffi::OsString;

use clap::{Args, ValueEnum};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::records::{readable, record_json, shortened};
use evenkeel_admin::output::suggestions::flag;
use evenkeel_admin::output::{is_read, note, print};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_client::{Client, Cursor, WatchQuery};
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::{Record, WatchEvent};
use serde_json::{Value, json};

use super::keys::KeyEncodingArgs;

#[derive(Args, Debug)]
pub struct WatchArgs {
    /// Only keys that begin with this
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<OsString>,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    /// Resume after this cursor, printed by an earlier watch or `evenkeel list --positions`; or after
    /// PARTITION=POSITION, which may be repeated. Other partitions start at their current position
    #[arg(long, value_name = "CURSOR", value_parser = start)]
    from: Vec<Cursor>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn start(text: &str) -> Result<Cursor, String> {
    let cursor = match text.split_once('=') {
        Some((partition, position)) => format!("{}:{}", partition.trim(), position.trim()).parse(),
        None => text.parse(),
    };
    cursor
        .ok()
        .filter(|cursor: &Cursor| cursor.positions.keys().next().is_some_and(|first| *first > 0))
        .ok_or_else(|| {
            "give the cursor that a watch or list printed, or write partition=position, such as 3=1200"
                .to_owned()
        })
}

/// Joins all `--from`. The last position of a partition counts.
fn joined(starts: Vec<Cursor>) -> Result<Cursor, Failure> {
    let mut all = Cursor::default();
    for Cursor { cluster, positions } in starts {
        if all.cluster.zip(cluster).is_some_and(|(one, other)| one != other) {
            return Err(Failure::usage("--from names two clusters; give the cursor of one"));
        }
        all.cluster = all.cluster.or(cluster);
        all.positions.extend(positions);
    }
    Ok(all)
}

/// The flags that continue after a cursor. Without a cluster they are those that release 0.1.0 reads.
fn from_flags(cursor: &Cursor) -> String {
    if cursor.cluster.is_some() {
        let text = cursor.to_string();
        return if text.contains('?') { flag("from", text) } else { format!(" --from {text}") };
    }
    cursor.positions.iter().map(|(partition, position)| format!(" --from {partition}={position}")).collect()
}

/// This command, starting after `cursor`. Connection flags are added when it is printed.
fn resume_command(args: &WatchArgs, cursor: &Cursor) -> String {
    let prefix =
        args.prefix.as_ref().map(|prefix| flag("prefix", prefix.as_encoded_bytes()) + &args.keys.flag());
    let output = args.output.to_possible_value().filter(|_| args.output != Output::default());
    let output = output.map(|output| flag("output", output.get_name()));
    format!(
        "evenkeel watch{}{}{}",
        prefix.unwrap_or_default(),
        output.unwrap_or_default(),
        from_flags(cursor)
    )
}

pub async fn run(args: WatchArgs, connection: &Connection) -> Result<(), Failure> {
    follow(args, &connection.client().await?).await
}

async fn follow(args: WatchArgs, client: &Client) -> Result<(), Failure> {
    let prefix = args.keys.decode(args.prefix.as_deref().unwrap_or_default())?;
    let query = WatchQuery { prefix, ..WatchQuery::default() };
    let mut watch = client.watch_from(joined(args.from.clone())?, query).await?;
    note("watching; Ctrl-C ends it");
    let stop = stop_requested()?;
    tokio::pin!(stop);
    let ended = loop {
        let changes = tokio::select! {
            changes = watch.next_with_ttls() => match changes {
                Ok(changes) => changes,
                Err(error) => break Err(error),
            },
            _ = &mut stop => break Ok(()),
        };
        for WatchEvent { kind, record, expired } in changes.events {
            let Some(record) = record else { continue };
            let deleted = kind == i32::from(Kind::Delete);
            match args.output {
                Output::Table | Output::Wide => {
                    print(line(deleted, &record) + if expired { " (expired)" } else { "" })?
                }
                data => {
                    let mut object = record_json(&record);
                    object.insert("event".into(), json!(if deleted { "delete" } else { "put" }));
                    if deleted {
                        object.remove("value");
                        object.remove("revision");
                    }
                    if expired {
                        object.insert("expired".into(), json!(true));
                    }
                    data.print_one_of_many(Value::Object(object))?;
                }
            }
            if !is_read() {
                return Ok(());
            }
        }
    };
    let remedy = format!("continue with `{}`", resume_command(&args, &watch.cursor()));
    let Err(error) = ended else {
        note(remedy);
        return Ok(());
    };
    let is_lost = error.refusal().is_some_and(|refusal| refusal.reason == "POSITION_NOT_AVAILABLE");
    let Failure { code, message } = error.into();
    Err(Failure::new(code, if is_lost { message } else { format!("{message}; {remedy}") }))
}

fn line(deleted: bool, record: &Record) -> String {
    let (partition, position, key) = (record.partition_id, record.position, readable(&record.key));
    match deleted {
        true => format!("{partition}={position} delete {key}"),
        false => format!("{partition}={position} put {key} v{} {}", record.version, shortened(&record.value)),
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
            output: Output::Json,
        };
        let failure = follow(args, &gateway.client().await).await.unwrap_err();
        let remedy = r#"; continue with `evenkeel watch --prefix "bob's/" --output json --from 1=1`"#;
        assert!(failure.message.ends_with(remedy), "{failure}");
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
