//! Follows the pages on backups and on disaster recovery, with the commands that they show.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Output;

use evenkeel_client::{Client, JoinOptions};
use evenkeel_harness::{
    ADMIN, Cluster, READER, RELAXED_LEASE, RELAXED_PARK_TIMEOUT, Secured, Spec, WAIT_TIMEOUT, WRITER,
    page_text, parts, shell, wait_until,
};

use super::shapes::{Shape, Shaped};
use crate::cluster::backup::{fill, records};

const LAST_SUCCESS: &str = "evenkeel_backup_last_success_timestamp_seconds";
const LAST_RECORDS: &str = "evenkeel_backup_last_success_records";

/// Stand-ins for the other programs in the pipelines. The bucket is the current directory.
const STAND_INS: &str = r#"
date() { echo 20270105T020000Z; }
aws() {
    from=${3#s3://backups/} to=${4#s3://backups/}
    if [ "$2" = mv ]; then mv "$from" "$to"; elif [ "$from" = - ]; then carry > "$to"; else carry < "$from"; fi
}
kubectl() {
    while [ "$1" != /evenkeel ]; do shift; done
    shift
    if [ "$2" = verify ]; then evenkeel "$@"; elif [ "$1" = backup ]; then evenkeel "$@" | carry; else carry | evenkeel "$@"; fi
}
"#;
const WHOLE: &str = "carry() { cat; }";
/// The stream ends early, and the program that carries it reports success.
const TRUNCATED: &str = "carry() { head -c -20; }";

/// The code blocks in this language under a page's heading.
pub fn blocks(page: &str, heading: &str, language: &str) -> Vec<String> {
    let text = page_text(format!("docs/operations/{page}"));
    let section = text.split_once(&format!("\n## {heading}\n")).unwrap().1.split("\n## ").next().unwrap();
    let code = parts(section).filter_map(|(is_code, part)| part.strip_prefix(language).filter(|_| is_code));
    code.map(|block| block.trim().to_owned()).collect()
}

/// The steps that start over by hand, with a backup and no disk, and a wait for gateways that await no restore.
pub fn recovery_steps() -> [String; 5] {
    let steps = blocks("disaster-recovery.md", "Start over", "sh");
    let [_save, _deploy, _with_disk, finish, _returned] = steps.try_into().expect("other steps");
    let (compare, back_up) = finish.split_once('\n').unwrap();
    let [check, restore] = ["evenkeel backup verify /backup", "evenkeel restore /backup"];
    let page = page_text("docs/operations/disaster-recovery.md");
    assert!([check, restore].iter().all(|command| page.contains(&format!("`{command}`"))), "other commands");
    [check, "evenkeel health --wait-healthy", restore, compare, back_up].map(|step| step.trim().to_owned())
}

/// A shell in a directory, which stands for `/` in `/backup`.
pub struct Terminal<'a> {
    directory: &'a Path,
    variables: Vec<(&'static str, String)>,
}

impl<'a> Terminal<'a> {
    pub fn new(directory: &'a Path, cluster: &Cluster, token: &str) -> Self {
        let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
        let mut variables = vec![("EVENKEEL_GATEWAY", gateway), ("EVENKEEL_API", cluster.api(""))];
        if let Some(secured) = &cluster.spec.secured {
            variables.push(("EVENKEEL_CA", secured.path("ca.crt")));
            variables.push(("EVENKEEL_TOKEN_FILE", secured.path(&format!("{token}.token"))));
        }
        Self { directory, variables }
    }

    async fn run(&self, script: &str) -> Output {
        let mut shell = shell(&script.replace(" /backup", " backup"));
        shell.current_dir(self.directory).envs(self.variables.clone());
        tokio::time::timeout(WAIT_TIMEOUT, shell.output()).await.unwrap().unwrap()
    }

    /// Runs a script once. It must succeed without a warning. Returns its standard output.
    pub async fn succeeds(&self, script: &str) -> String {
        let output = self.run(script).await;
        let has_warned = String::from_utf8_lossy(&output.stderr).contains("warning");
        assert!(output.status.success() && !has_warned, "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Polls a script that changes nothing while the cluster is not ready for it.
    pub async fn until_succeeds(&self, script: &str) {
        wait_until(script, async || {
            let output = self.run(script).await;
            if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }

    /// Returns what the script wrote to standard error.
    pub async fn fails(&self, script: &str) -> String {
        let output = self.run(script).await;
        assert!(!output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

async fn wait_for_metric(cluster: &Cluster, gateway: usize, name: &str, holds: impl Fn(f64) -> bool) {
    wait_until(name, async || {
        let value = cluster.scrape_gateway(gateway).await?.value(name, &[]);
        if value.is_some_and(&holds) { Ok(()) } else { Err(format!("{value:?}")) }
    })
    .await;
}

/// Writes under a lock, and returns the lock's token.
async fn write_fenced(client: &Client) -> u64 {
    let mut options = JoinOptions::new("nightly", 1, "test");
    // A busy machine must not end the lease.
    options.timeout = WAIT_TIMEOUT;
    let lock = client.lock_with(options).await.unwrap();
    lock.put("nightly/result", "done", None).await.unwrap();
    let token = lock.token();
    lock.release().await.unwrap();
    token
}

fn files(directory: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = directory.read_dir().unwrap().map(Result::unwrap);
    entries
        .map(|file| (file.file_name().into_string().unwrap(), std::fs::read(file.path()).unwrap()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_cluster_is_recovered_into_one_of_another_size() {
    let folder = tempfile::tempdir().unwrap();
    let (home, backups) = (folder.path(), folder.path().join("backup"));
    std::fs::create_dir(&backups).unwrap();
    let secured = Secured::new().await;
    let spec = |brokers, partitions| {
        let spec = Spec::new(brokers, partitions).secured(&secured);
        spec.broker("raft.lease", RELAXED_LEASE).gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)
    };
    let mut old = Cluster::start(spec(3, 3)).await;
    let uuid = old.wait_for_version("0.5").await;
    fill(&old.client(), 300).await;
    write_fenced(&old.client()).await;
    let old_token = write_fenced(&old.client()).await;
    let expected = records(&old.client()).await;
    assert_eq!(expected.len(), 301);

    // The nightly backup finds those of a week, and a file that is none of its own.
    let of_day = |day: u32| format!("evenkeel-202001{day:02}T020000Z-{}.jsonl.zst", &uuid[..8]);
    let terminal = Terminal::new(home, &old, READER);
    terminal.succeeds("evenkeel backup /backup/before-upgrade.jsonl.zst").await;
    for name in (1..=7).map(of_day) {
        std::fs::copy(backups.join("before-upgrade.jsonl.zst"), backups.join(name)).unwrap();
    }
    let crontab = &blocks("backup.md", "Scheduled backups", "text")[0];
    let nightly = crontab.split_once("*  ").unwrap().1.split_once(" --gateway").unwrap().0;
    terminal.succeeds(nightly).await;
    let saved = files(&backups);
    assert!(saved.len() == 8 && !saved.contains_key(&of_day(1)), "{:?}", saved.keys());
    assert!(saved.contains_key("before-upgrade.jsonl.zst"));
    // The record is the cluster's, not the gateway's.
    old.gateways[0].kill();
    old.gateways[0].restart();
    wait_for_metric(&old, 0, LAST_RECORDS, |records| records == 301.0).await;
    wait_for_metric(&old, 0, LAST_SUCCESS, |at| at > 0.0).await;

    let [check, wait, restore, compare, back_up] = &recovery_steps();
    // Kills every process, and deletes every disk.
    drop(old);
    let checked = terminal.succeeds(check).await;
    assert!(checked.contains("is intact: 301 records") && checked.contains(&uuid), "{checked}");
    let truncate = format!("cp -r /backup copy && truncate -s 99 copy/{}", of_day(2));
    let damaged = terminal.fails(&format!("{truncate} && evenkeel backup verify copy")).await;
    assert!(damaged.contains(&of_day(2)), "{damaged}");
    let new = Cluster::start(spec(4, 5)).await;
    let [reader, writer, operator] = [READER, WRITER, ADMIN].map(|token| Terminal::new(home, &new, token));
    reader.until_succeeds(wait).await;
    new.wait_for_version("0.5").await;
    writer.succeeds(restore).await;
    operator.until_succeeds(compare).await;
    assert!(records(&new.client()).await == expected, "the restored records are others");

    wait_for_metric(&new, 0, LAST_SUCCESS, |at| at == 0.0).await;
    let refused = reader.fails(&format!("{check} --record")).await;
    assert!(refused.contains("not of this cluster"), "{refused}");
    reader.succeeds(back_up).await;
    wait_for_metric(&new, 0, LAST_RECORDS, |records| records == 301.0).await;
    let now = files(&backups);
    assert!(saved.iter().all(|(name, bytes)| now.get(name) == Some(bytes)), "{:?}", now.keys());
    let refused = writer.fails(restore).await;
    assert!(refused.contains("backups of 2 clusters"), "{refused}");
    assert!(write_fenced(&new.client()).await > old_token, "tokens rise across a restore");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_checks_all_its_rights_first() {
    let (folder, secured) = (tempfile::tempdir().unwrap(), Secured::new().await);
    for (name, roles) in [
        ("operator", "operate"),
        ("shop", "write --prefix orders/"),
        ("half", "write --prefix a --prefix z"),
        ("all", "write --prefix a --prefix m --prefix z"),
    ] {
        secured.add_token(name, roles).await;
    }
    let spec = || Spec::new(1, 2).secured(&secured);
    let (old, new) = tokio::join!(Cluster::start(spec()), Cluster::start(spec()));
    tokio::join!(old.wait_for_version("0.5"), new.wait_for_version("0.5"));
    let on_old = |token| Terminal::new(folder.path(), &old, token);
    let on_new = |token| Terminal::new(folder.path(), &new, token);
    on_old(ADMIN).succeeds("for key in a m z; do evenkeel put $key 1; done; evenkeel backup plain").await;
    on_old(ADMIN)
        .succeeds("evenkeel colocate add orders/ && evenkeel put orders/1/total 4 && evenkeel backup rules")
        .await;

    let needs_both = "needs the roles write and operate";
    for (token, file, expected) in [
        (WRITER, "rules", needs_both),
        ("operator", "rules", "needs the role write"),
        (READER, "plain", "needs the role write"),
        ("half", "plain", "needs the role write for every key"),
    ] {
        for flags in ["--overwrite", "--overwrite --dry-run"] {
            let refused = on_new(token).fails(&format!("evenkeel restore {file} {flags}")).await;
            assert!(refused.contains(expected), "{token}, {file} {flags}: {refused}");
        }
    }
    // The old cluster has the rule, which its successor will lack.
    on_old(WRITER).succeeds("evenkeel restore rules --dry-run --overwrite").await;
    let ahead = "evenkeel restore rules --dry-run --as-if-empty";
    assert!(on_old(WRITER).fails(ahead).await.contains(needs_both));
    on_old(ADMIN).succeeds(ahead).await;
    on_new("all").succeeds("evenkeel restore plain --dry-run --overwrite").await;
    let planned = on_new(ADMIN).succeeds("evenkeel restore rules --dry-run").await;
    assert!(planned.contains("would restore 4 records and declare 1 "), "{planned}");
    let client = new.client();
    assert!(records(&client).await.is_empty() && client.keyspace().await.unwrap().colocations.is_empty());

    client.put("orders/2", "", None).await.unwrap();
    let refused = on_new(ADMIN).fails("evenkeel restore rules --dry-run --overwrite").await;
    assert!(refused.contains(r#"has the record "orders/2" without that rule"#), "{refused}");
    client.delete("orders/2", None).await.unwrap();
    let said = on_new("all").succeeds("evenkeel restore plain --overwrite 2>&1").await;
    assert!(said.contains("warning: the cluster goes on granting shards and locks"), "{said}");
    on_new(ADMIN).succeeds("evenkeel restore rules --overwrite").await;
    assert!(records(&client).await == records(&old.client()).await);

    // Neither a TTL nor a rule keeps a prefix's token from undoing its delete.
    on_old(ADMIN).succeeds("evenkeel put cart 1 --ttl 1h && evenkeel backup ttls").await;
    let undo = |key: &str| {
        format!(
            "evenkeel delete {key} && evenkeel restore ttls --prefix {key} --keep-existing && evenkeel get {key}"
        )
    };
    on_old("shop").succeeds(&undo("orders/1/total")).await;
    on_new("half").succeeds(&undo("a")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelines_fail_with_their_backup_and_keep_the_previous_one() {
    let Shaped { mut cluster, .. } = Shaped::start(Shape::AsFounded).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("records-20270105T020000Z.jsonl.zst");
    let (client, terminal) = (cluster.client(), Terminal::new(folder.path(), &cluster, READER));
    let script = |carry: &str, block: &str| {
        // This cluster has no tokens.
        let block = block.replace("--token-file /etc/evenkeel/security/restore_job.token", "");
        format!("{STAND_INS}\n{carry}\n{block}")
    };
    let pipelines = blocks("backup.md", "Pipes", "sh");
    assert_eq!(pipelines.len(), 4, "{pipelines:?}");
    for (round, pair) in pipelines.chunks(2).enumerate() {
        let (back_up, restore) = (&pair[0], &pair[1]);
        client.put(format!("round-{round}"), "", None).await.unwrap();
        let expected = records(&client).await;
        terminal.succeeds(&script(WHOLE, back_up)).await;
        let previous = std::fs::read(&file).unwrap();
        for key in expected.keys() {
            client.delete(key.clone(), None).await.unwrap();
        }

        let reported = terminal.fails(&script(TRUNCATED, back_up)).await;
        assert!(reported.contains("incomplete"), "{reported}");
        assert!(std::fs::read(&file).unwrap() == previous, "{back_up}");
        // The failed backup was of no records, and is not recorded.
        wait_for_metric(&cluster, 0, LAST_RECORDS, |records| records == expected.len() as f64).await;

        terminal.fails(&script(TRUNCATED, restore)).await;
        assert!(records(&client).await.is_empty(), "{restore}");
        terminal.succeeds(&script(WHOLE, restore)).await;
        assert!(records(&client).await == expected, "{restore}");
    }
    let previous = std::fs::read(&file).unwrap();
    cluster.gateways[0].kill();
    for back_up in pipelines.iter().step_by(2) {
        let reported = terminal.fails(&script(WHOLE, back_up)).await;
        assert!(reported.contains("no gateway answers"), "{reported}");
        assert!(std::fs::read(&file).unwrap() == previous, "{back_up}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_dated_in_the_future_is_not_taken_for_the_newest() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let uuid = cluster.wait_for_version("0.5").await;
    let terminal = Terminal::new(folder.path(), &cluster, READER);
    let misdated = format!("evenkeel-29990101T020000Z-{}.jsonl.zst", &uuid[..8]);
    terminal.succeeds(&format!("evenkeel backup {misdated} && evenkeel backup --directory .")).await;
    for command in ["evenkeel restore .", "evenkeel backup verify ."] {
        let refused = terminal.fails(command).await;
        assert!(refused.contains(&format!("{misdated} is dated in the future")), "{refused}");
    }
    terminal.succeeds("evenkeel backup --directory . --keep 2 && evenkeel backup verify .").await;
    assert!(!folder.path().join(misdated).exists());
}
