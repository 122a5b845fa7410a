//! An operator who recovers with the commands that the manual shows, and the records that must be there afterwards.

use std::collections::BTreeMap;

use bytes::Bytes;
use evenkeel_client::{Client, ListQuery};
use evenkeel_harness::{Process, page_text, parts, wait_until};
use evenkeel_protocol::v1::Consistency;
use futures::future::join_all;
use serde_json::Value;

use super::caller::key_in;
use super::remedies::command_in;
use super::site::Site;

pub const PAGE: &str = "docs/operations/disaster-recovery.md";
pub const SPECIAL_PAGE: &str = "docs/operations/special-recoveries.md";
const RUNBOOK: &str = "docs/runbooks/EvenkeelRestoreUnfinished.md";
/// One schedule keeps its backups here, and another replaces this file.
const DIRECTORY: &str = "last/backup";
pub const FILE: &str = "last/records.jsonl.zst";

/// The commands in a section's `sh` blocks that begin with these words, without the program's name.
pub fn commands(page: &str, heading: &str, words: &str) -> Vec<String> {
    let text = page_text(page).replace(r#"sudo "$(command -v evenkeel)""#, "evenkeel");
    let section = text.split_once(&format!("\n## {heading}\n")).unwrap().1.split("\n## ").next().unwrap();
    let lines = parts(section).filter(|(is_code, _)| *is_code).flat_map(|(_, block)| block.lines());
    let commands =
        lines.filter_map(|line| line.trim().strip_prefix("evenkeel ")).filter(|line| line.starts_with(words));
    let ours = |word| match word {
        "/backup" | "/var/backups/evenkeel" => DIRECTORY,
        "survivors.jsonl.zst" => "last/survivors.jsonl.zst",
        other => other,
    };
    commands.map(|line| line.split(' ').map(ours).collect::<Vec<_>>().join(" ")).collect()
}

/// Puts the operator's own value in place of an example's, if the command has this flag.
pub fn with_value(command: &str, flag: &str, value: &str) -> String {
    let mut words: Vec<&str> = command.split(' ').collect();
    if let Some(at) = words.iter().position(|word| *word == flag) {
        words[at + 1] = value;
    }
    words.join(" ")
}

pub struct Recovery {
    site: Site,
    /// The result of every acknowledged write that a disk or a backup still holds, except those with a TTL.
    expected: BTreeMap<Bytes, Bytes>,
    /// How often [`Self::write`] was called.
    generation: u32,
    /// The time of the last backup before the loss, as it was printed.
    pub backed_up_at: String,
}

impl Recovery {
    /// Takes the records as they are, and a backup.
    pub async fn begin(site: &Site) -> Self {
        std::fs::create_dir_all(site.folder.join(DIRECTORY)).unwrap();
        let expected = wait_until("the records", async || permanent_records(site).await).await;
        let mut recovery = Self { site: site.clone(), expected, generation: 0, backed_up_at: String::new() };
        recovery.write_everywhere().await;
        recovery.back_up().await;
        recovery
    }

    pub async fn write_everywhere(&mut self) {
        self.write(1..=self.site.shape.last_partitions()).await;
    }

    /// Updates one record in each of these partitions, creates one, and deletes the one that was created before.
    pub async fn write(&mut self, partitions: impl IntoIterator<Item = u32>) {
        self.generation += 1;
        let (client, value) = (self.site.client(), self.generation.to_string());
        for partition in partitions {
            let created = |generation| key_in(partition, &format!("last/created-{generation}"));
            for key in [key_in(partition, "last/updated"), created(self.generation)] {
                put(&client, &key, &value).await;
                self.expected.insert(key.into(), value.clone().into());
            }
            delete(&client, &created(self.generation - 1)).await;
            self.expected.remove(created(self.generation - 1).as_bytes());
        }
    }

    /// Both schedules succeed.
    pub async fn back_up(&mut self) {
        self.run(&format!("backup {FILE}")).await;
        let summary: Value =
            self.run(&format!("backup --directory {DIRECTORY} --output json")).await.parse().unwrap();
        self.backed_up_at = summary["at"].as_str().unwrap().to_owned();
    }

    /// Both schedules fire at a bad moment. They may be refused.
    pub async fn fire_schedules(&self, keep: u32) {
        for line in [format!("backup {FILE}"), format!("backup --directory {DIRECTORY} --keep {keep}")] {
            let _ = self.site.cli(&line).await.output();
        }
    }

    /// Repeats a command that a recovering cluster refuses, or that the operator has interrupted.
    pub async fn run(&self, line: &str) -> String {
        wait_until(line, async || {
            let mut exit = self.site.cli(line).await;
            // The round's continuous backup has ended before the disaster, so the operator takes it for lost.
            if let Some((_, way_on)) = exit.to_string().split_once("If it is lost, run ") {
                exit = self.site.cli(command_in(way_on).unwrap()).await;
            }
            if let Some((_, way_on)) = exit.to_string().split_once("as they are with ")
                && (line == "restore --abandon" || exit.to_string().contains("stays closed"))
            {
                exit = self.site.cli(command_in(way_on).unwrap()).await;
            }
            assert!(matches!(exit.code, Some(0 | 3 | 5)), "{exit}");
            exit.output()
        })
        .await
    }

    /// Runs the restores of a special recovery, for any of the partitions.
    pub async fn restore_as_in(&self, heading: &str) {
        let all = format!("1-{}", self.site.shape.last_partitions());
        for command in commands(SPECIAL_PAGE, heading, "restore ") {
            let command =
                with_value(&with_value(&command, "--partition", &all), "--until", &self.backed_up_at);
            println!("          {command}: {}", self.run(&command).await.trim());
        }
        // The cluster may know of the round's continuous backup, and wait for that.
        self.run("restore --abandon").await;
    }

    /// Kills a restore into an empty cluster once it has written a record.
    pub async fn interrupt(&self, restore: &str) {
        let folder = &self.site.folder;
        let words = restore.split(' ').chain(["--in-flight=1"]);
        let words = words.map(|word| if word.starts_with("last/") { folder.join(word) } else { word.into() });
        let mut process = Process::new("restore", words, &folder.join("restore.log"));
        process.environment.push(("XDG_CONFIG_HOME".into(), folder.clone().into()));
        process.restart();
        let client = self.site.client();
        client.identify_as_restore();
        wait_until("the first restored record", async || {
            let page = client.list(ListQuery { page_size: 1, ..ListQuery::default() }).await;
            page.is_ok_and(|page| !page.records.is_empty()).then_some(()).ok_or_else(|| process.log_tail())
        })
        .await;
        process.kill();
    }

    /// Does what the alert's runbook says, knowing nothing of the command that was interrupted.
    pub async fn continue_restore(&self) {
        let fix = wait_until("health to report the restore", async || {
            let problems = self.site.health(0).await?.problems;
            let found = problems.iter().find(|problem| problem.fix.contains("`evenkeel restore"));
            found.map(|problem| problem.fix.clone()).ok_or(format!("{problems:?}"))
        })
        .await;
        let example = commands(RUNBOOK, "Mitigation", "restore ").remove(0);
        let is_printed = page_text(RUNBOOK).contains("run the command that `evenkeel health` prints");
        let command = if is_printed { command_in(&fix).unwrap() } else { &example };
        println!("          {command}: {}", self.run(command).await.trim());
    }

    pub async fn check(self) {
        let Self { site, expected, .. } = self;
        let found = wait_until("the records", async || permanent_records(&site).await).await;
        let wrong = expected.keys().chain(found.keys()).map(|key| (key, (expected.get(key), found.get(key))));
        let wrong: BTreeMap<_, _> = wrong.filter(|(_, (held, is))| held != is).collect();
        assert!(
            wrong.is_empty(),
            "{} records are not what a disk or a backup held; (key, (held, is)): {:?}",
            wrong.len(),
            wrong.first_key_value()
        );
        std::fs::remove_dir_all(site.folder.join("last")).unwrap();
    }
}

/// The value of each listed record without a TTL. A get must find it too.
async fn permanent_records(site: &Site) -> Result<BTreeMap<Bytes, Bytes>, String> {
    let (client, mut records) = (site.client(), BTreeMap::new());
    let listed = site.list_all(ListQuery::default()).await?;
    let gets = listed.iter().map(|record| client.get_with_ttl(record.key.clone(), Consistency::Linearizable));
    for (listed, got) in listed.iter().zip(join_all(gets).await) {
        // One that has expired since the list is missing.
        if let Some(got) = got.map_err(|error| error.to_string())?.filter(|got| got.ttl_ms == 0) {
            assert_eq!(got.value, listed.value, "{:?}", listed.key);
            records.insert(got.key, got.value);
        }
    }
    Ok(records)
}

/// Returns the write's position.
pub async fn put(client: &Client, key: &str, value: &str) -> u64 {
    let put =
        async || client.put(key.to_owned(), value.to_owned(), None).await.map_err(|error| error.to_string());
    wait_until(key, put).await.position
}

pub async fn delete(client: &Client, key: &str) {
    wait_until(key, async || client.delete(key.to_owned(), None).await.map_err(|error| error.to_string()))
        .await;
}
