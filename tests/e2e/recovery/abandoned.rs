//! A restore writes only for as long as the cluster has its mark.

use std::process::Stdio;

use evenkeel_harness::{Cluster, WAIT_TIMEOUT, relaxed, shell, wait_until};
use evenkeel_protocol::v1::Consistency;

use super::backup_pages::Terminal;
use crate::cluster::backup::records;

/// Imports so many records that a restore with one write in flight is still running when the test has seen its first.
fn import(value: &str) -> String {
    format!(
        r#"seq -f '"k%04g":"{value}"' 0 1999 | paste -sd, | sed 's/.*/{{&}}/' > map.json &&
           evenkeel import map.json --format map --overwrite 2>&1"#
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_restore_writes_nothing_once_its_mark_is_gone_or_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(relaxed(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let (terminal, client) = (Terminal::new(folder.path(), &cluster, ""), cluster.client());
    terminal.succeeds(&format!("{} && evenkeel backup old.zst && {}", import("old"), import("new"))).await;

    for (is_replaced, why) in [(false, "was abandoned"), (true, "another restore has taken the place")] {
        let restore = shell("exec evenkeel restore old.zst --overwrite --in-flight 1")
            .current_dir(folder.path())
            .env("EVENKEEL_GATEWAY", format!("127.0.0.1:{}", cluster.ports.gateways[0][0]))
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        wait_until("the first restored record", async || {
            let first = client.get("k0000", Consistency::Linearizable).await.map_err(|it| it.to_string())?;
            if first.is_some_and(|record| record.value == "old") { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        let process = restore.id().unwrap();
        terminal.succeeds(&format!("kill -STOP {process}")).await;
        if is_replaced {
            client.begin_restore("another").await.unwrap();
        } else {
            terminal.succeeds("evenkeel restore --abandon").await;
        }
        terminal.succeeds(&import("new")).await;
        client.delete("k1999", None).await.unwrap();
        let expected = records(&client).await;

        terminal.succeeds(&format!("kill -CONT {process}")).await;
        let ended = tokio::time::timeout(WAIT_TIMEOUT, restore.wait_with_output()).await.unwrap().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.code() == Some(1) && said.contains(why), "{ended:?}");
        assert_eq!(records(&client).await, expected);
        assert_eq!(client.unfinished_restore().await.unwrap().is_some(), is_replaced);
    }
}
