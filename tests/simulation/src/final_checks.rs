//! What must hold once all faults have ended.

use evenkeel_broker::Observed;
use evenkeel_protocol::v2::Record;

use crate::checker::Checker;
use crate::foreign_disk::{is_foreign, records};
use crate::memberships::{Members, Nodes};

/// Whether every unharmed group has a leader.
pub fn is_led(checker: &Checker) -> bool {
    let has_leader = |id| checker.replicas().any(|(_, seen)| seen.partition.0 == id && seen.leads.is_some());
    (0..).zip(&checker.groups).all(|(id, group)| group.is_harmed || has_leader(id))
}

/// Says what the cluster has yet to do before the run can end.
pub fn check_settled(checker: &Checker) -> Result<(), String> {
    if !checker.all_run() {
        return Err("a broker does not run".into());
    }
    let layout = checker.final_layout.as_ref().map_err(String::clone)?;
    (0..).zip(layout).try_for_each(|(id, placed)| {
        let settled = check_placed(checker, id, placed).and_then(|()| check_group_settled(checker, id));
        settled.map_err(|what| format!("partition {id}: {what}"))
    })
}

/// The map, the group's log and the brokers' disks must agree on who holds a replica.
fn check_placed(checker: &Checker, id: u32, placed: &Nodes) -> Result<(), String> {
    let group = &checker.groups[id as usize];
    let memberships = &group.safety.memberships;
    if memberships.is_moving() || memberships.committed.voters() != *placed {
        return Err(format!("the map places it on {placed:?}, and its log has {}", memberships.committed));
    }
    let replicas = checker.replicas_of(id);
    let running: Nodes = replicas.iter().map(|(node, _)| *node).collect();
    if running != *placed {
        return Err(format!("the map places it on {placed:?}, and its replicas run on {running:?}"));
    }
    if let Some((node, _)) = replicas.iter().find(|(_, seen)| seen.recovering && !group.is_harmed) {
        return Err(format!("its replica on broker {node} does not vote"));
    }
    let stray = (0..checker.brokers()).find(|node| !placed.contains(node) && checker.stores(*node, id));
    stray.map_or(Ok(()), |node| Err(format!("broker {node} still stores a replica that has moved away")))
}

fn check_group_settled(checker: &Checker, id: u32) -> Result<(), String> {
    let group = &checker.groups[id as usize];
    let replicas = in_service(checker, id);
    if group.is_harmed && is_disputed(&replicas) {
        return Ok(());
    }
    if group.ledger.unread > 0 {
        return Err(format!("{} keys were not written and read back", group.ledger.unread));
    }
    if !group.is_harmed && !group.ledger.is_watch_up_to_date() {
        return Err("its watch has not delivered all acknowledged changes".into());
    }
    let (_, leader) = replicas.iter().find(|(_, seen)| seen.leads.is_some()).ok_or("it has no leader")?;
    if replicas.iter().any(|(_, seen)| (seen.applied, seen.appended) != (leader.appended, leader.appended)) {
        return Err("its replicas have not all applied the leader's whole log".into());
    }
    // It takes a few seconds until a difference is reported.
    if group.is_harmed { common_records(&replicas).map(drop) } else { group.exported.check_settled() }
}

/// Checks the records of a settled cluster, and everything that its clients saw.
pub fn check_records(checker: &mut Checker) {
    for id in 0..checker.groups.len() as u32 {
        if let Err(what) = check_group_records(checker, id) {
            checker.fail(format!("partition {id}: {what}"));
        }
    }
}

fn check_group_records(checker: &mut Checker, id: u32) -> Result<(), String> {
    let replicas = in_service(checker, id);
    if is_disputed(&replicas) {
        checker.count("partitions disputed");
        return Ok(());
    }
    let records = common_records(&replicas)?;
    if let Some(record) = records.iter().find(|record| checker.has_foreign_disks && is_foreign(record)) {
        return Err(format!("it holds a record of another cluster: {record:?}"));
    }
    let lost = checker.ledger(id).lost(&records);
    if checker.is_harmed(id) {
        if let Some(key) = lost {
            checker.event("partitions that lost writes", &format!("partition {id} has lost {key}"));
        }
        return Ok(());
    }
    checker.ledger(id).check()?;
    lost.map_or(Ok(()), |key| Err(format!("{key} was acknowledged, and is lost")))
}

/// One line for each replica, for the report of a failure.
pub fn describe(checker: &Checker) -> String {
    let line = |(node, seen): (usize, Observed)| {
        let Observed { partition, term, leads, applied, appended, quarantined, disputed, recovering, .. } =
            seen;
        let members = Members::of(&seen.members).unwrap_or_default();
        format!(
            "broker {node} partition {partition}: term {term}, leads {leads:?}, applied {applied}, appended \
             {appended}, quarantined {quarantined}, disputed {disputed}, recovering {recovering}, {members}"
        )
    };
    checker.replicas().map(line).collect::<Vec<_>>().join("\n")
}

fn in_service(checker: &Checker, group: u32) -> Vec<(usize, Observed)> {
    checker.replicas_of(group).into_iter().filter(|(_, seen)| !seen.quarantined).collect()
}

fn is_disputed(replicas: &[(usize, Observed)]) -> bool {
    replicas.iter().any(|(_, seen)| seen.disputed)
}

/// The records of the replicas, which must all hold the same.
fn common_records(replicas: &[(usize, Observed)]) -> Result<Vec<Record>, String> {
    let ((first, seen), others) = replicas.split_first().ok_or("no replica is in service")?;
    let expected = records(seen)?;
    for (node, seen) in others {
        let held = records(seen)?;
        if held != expected {
            let differs = expected.iter().zip(&held).find(|(a, b)| a != b);
            return Err(format!(
                "brokers {first} and {node} hold different records ({} and {}): {differs:?}",
                expected.len(),
                held.len()
            ));
        }
    }
    Ok(expected)
}
