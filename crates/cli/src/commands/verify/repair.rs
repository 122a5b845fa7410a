//! `evenkeel verify --repair`: moves the misplaced records of a partition, and prints each one that it drops.

use evenkeel_admin::client::verify_api::VerifyApi;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{is_read, print};
use evenkeel_api::misplaced::MovedMisplaced;
use evenkeel_api::records::Record;
use evenkeel_input::escape;
use serde_json::json;

/// Repairs one partition. It may be interrupted and repeated.
pub async fn run(api: &VerifyApi, partition: u32, output: Output) -> Result<(), Failure> {
    let context = format!("partition {partition} is not fully repaired, and it is safe to repeat this");
    steps(api, partition, output).await.map_err(|failure| failure.context(context))
}

async fn steps(api: &VerifyApi, partition: u32, output: Output) -> Result<(), Failure> {
    let mut page_token = None;
    loop {
        let MovedMisplaced { moved, superseded, next_page_token } =
            api.move_misplaced(partition, page_token).await?;
        moved.iter().try_for_each(|record| show_moved(record, output))?;
        superseded.iter().try_for_each(|record| show_dropped(record, output))?;
        if !superseded.is_empty() {
            // The output is about to be the only copy of their values.
            if !is_read() {
                return Err(Failure::failed(
                    "standard output is closed, so nothing is dropped; redirect it to a file",
                ));
            }
            api.drop_misplaced(partition, superseded).await?;
        }
        page_token = next_page_token;
        if page_token.is_none() {
            return Ok(());
        }
    }
}

fn show_moved(record: &Record, output: Output) -> Result<(), Failure> {
    if !output.is_human_readable() {
        return output.print(json!({"event": "moved", "record": record}));
    }
    print(format_args!("partition {}: moved {} to its own partition", record.partition_id, key_of(record)))
}

fn show_dropped(record: &Record, output: Output) -> Result<(), Failure> {
    if !output.is_human_readable() {
        return output.print(json!({"event": "dropped", "record": record}));
    }
    let (partition, key) = (record.partition_id, key_of(record));
    print(format_args!(
        "partition {partition}: dropping this record, because its own partition has another {key}:"
    ))?;
    output.print(json!(record))
}

/// Safe for a terminal.
pub fn key_of(record: &Record) -> String {
    match &record.key {
        Some(text) => format!("\"{}\"", escape(text)),
        None => format!("{} (Base64)", escape(record.key_base64.as_deref().unwrap_or_default())),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::routing::{get, post};
    use axum::{Json, Router};
    use evenkeel_admin::client::cluster_api::ClusterApi;
    use evenkeel_admin::client::http::Http;
    use evenkeel_admin::testing::serve_http;
    use evenkeel_api::partitions::PartitionList;
    use serde_json::Value;

    use super::*;

    async fn gateway(routes: Router) -> VerifyApi {
        let list = || async { Json(PartitionList { partitions: vec![Default::default()] }) };
        let url = serve_http(routes.route("/cluster/v2/partitions", get(list))).await;
        VerifyApi::connect(Http::default(), &ClusterApi::new(Http::default(), vec![url])).await.unwrap()
    }

    #[tokio::test]
    async fn the_superseded_records_of_every_step_are_dropped() {
        let step = |Json(request): Json<Value>| async move {
            let (key, next_page_token) = match request["pageToken"].as_str() {
                None => ("a", Some("next".to_owned())),
                Some(_) => ("b", None),
            };
            let superseded = vec![Record { key: Some(key.into()), version: 7, ..Record::default() }];
            Json(MovedMisplaced { moved: Vec::new(), superseded, next_page_token })
        };
        let dropped = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&dropped);
        let note = move |Json(request): Json<Value>| async move {
            noted.lock().unwrap().push(request["records"].clone());
            Json(json!({"dropped": 1}))
        };
        let routes = Router::new()
            .route("/cluster/v2/partitions/1/misplaced/move", post(step))
            .route("/cluster/v2/partitions/1/misplaced/drop", post(note));
        run(&gateway(routes).await, 1, Output::Table).await.unwrap();
        let expected = ["a", "b"].map(|key| json!([{"key": key, "keyBase64": null, "version": 7}]));
        assert_eq!(*dropped.lock().unwrap(), expected);
    }

    #[tokio::test]
    async fn an_older_gateway_is_named() {
        let failure = run(&gateway(Router::new()).await, 1, Output::Table).await.unwrap_err();
        assert!(failure.message.ends_with("upgrade the servers first"), "{failure}");
    }
}
