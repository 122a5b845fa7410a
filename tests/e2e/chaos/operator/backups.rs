//! Backups and restores in a cluster that serves.

use evenkeel_protocol::v1::Consistency;
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;

use super::Outcome;
use crate::chaos::site::Site;

const ARCHIVE: &str = "archive.jsonl";
const ARCHIVED_RECORDS: u32 = 50;

fn archived(number: u32) -> String {
    format!("archive/{number}")
}

/// Makes a backup that has no record of any workload, so that restoring it changes none of their histories.
pub async fn make_archive(site: &Site) {
    let client = site.client();
    let puts = (0..ARCHIVED_RECORDS).map(|number| client.put(archived(number), archived(number), None));
    for put in join_all(puts).await {
        put.unwrap();
    }
    site.cli(&format!("backup {ARCHIVE}")).await.output().unwrap();
}

pub async fn back_up(site: &Site) -> Outcome {
    std::fs::create_dir_all(site.folder.join("backups")).unwrap();
    site.cli("backup --directory backups --keep 2").await.output()?;
    site.cli("backup verify backups").await.output().unwrap();
    Ok(())
}

pub async fn restore(site: &Site, random: &mut StdRng) -> Outcome {
    let key = archived(random.random_range(0..ARCHIVED_RECORDS));
    site.cli(&format!("delete {key}")).await.output()?;
    site.cli(&format!("restore {ARCHIVE} --prefix archive/ --keep-existing")).await.output()?;
    let record = site.client().get(key.clone(), Consistency::Linearizable).await;
    let record = record.map_err(|error| error.to_string())?;
    assert_eq!(record.map(|record| record.value), Some(key.into()), "after a restore");
    Ok(())
}
