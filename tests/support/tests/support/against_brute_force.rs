//! Compares the search with trying every order, on thousands of small random histories, both correct and
//! incorrect ones.

use evenkeel_test_support::history::{Condition, History, Operation, Reply, Request, Stored};
use proptest::prelude::*;

#[derive(Debug, Clone, Default, PartialEq)]
struct Record {
    version: u64,
    value: Vec<u8>,
    position: u64,
}

/// What a correct store does, and answers, at this position.
fn perform(record: &mut Record, request: &Request, position: u64) -> Reply {
    let condition = match request {
        Request::Get if record.version == 0 => return Reply::Read(None),
        Request::Get => {
            let Record { version, value, position } = record.clone();
            return Reply::Read(Some(Stored { value, version, position }));
        }
        Request::Put { condition, .. } | Request::Delete { condition } => condition,
    };
    let holds = match condition {
        None => true,
        Some(Condition::MustNotExist) => record.version == 0,
        Some(Condition::VersionEquals(version)) => record.version == *version,
        Some(Condition::PositionEquals(position)) => record.version > 0 && record.position == *position,
    };
    if !holds {
        return Reply::ConditionFailed { current_version: Some(record.version) };
    }
    match request {
        Request::Put { value, .. } => {
            *record = Record { version: record.version + 1, value: value.clone(), position };
            Reply::Put { version: record.version, position }
        }
        _ => {
            let existed = record.version > 0;
            *record = Record { version: 0, value: Vec::new(), position };
            Reply::Deleted { existed, position }
        }
    }
}

/// Whether some order of the answered operations and any of the open ones respects time and explains all
/// responses. The positions of open writes are unknown, so any position between the known ones around them is
/// allowed.
fn explainable(operations: &[Operation], done: &mut Vec<usize>) -> bool {
    if orders_explain(operations, done) {
        return true;
    }
    // Nothing has to wait for an operation that was not carried out.
    let over = |i: usize| match (&operations[i].reply, operations[i].returned_at) {
        (Reply::NotDone, _) | (_, None) => u64::MAX,
        (_, Some(at)) => at,
    };
    for next in 0..operations.len() {
        let allowed = !done.contains(&next)
            && (0..operations.len()).all(|i| done.contains(&i) || over(i) >= operations[next].called_at);
        if allowed {
            done.push(next);
            let explained = explainable(operations, done);
            done.pop();
            if explained {
                return true;
            }
        }
    }
    false
}

fn orders_explain(operations: &[Operation], order: &[usize]) -> bool {
    let needed = |i: usize| !matches!(operations[i].reply, Reply::Unknown | Reply::NotDone);
    if (0..operations.len()).any(|i| needed(i) && !order.contains(&i)) {
        return false;
    }
    if order.iter().any(|&i| operations[i].reply == Reply::NotDone) {
        return false;
    }
    let mut record = Record::default();
    // Known positions are fixed. A write without one is at an unknown position, which a later read may
    // reveal.
    let mut last_known = 0;
    let mut unknown_here = false;
    for &i in order {
        let operation = &operations[i];
        let observed = match &operation.reply {
            Reply::Put { position, .. } | Reply::Deleted { position, .. } => Some(*position),
            _ => None,
        };
        let looks = match (&operation.request, &operation.reply) {
            (Request::Get, _) | (_, Reply::ConditionFailed { .. }) => true,
            _ => observed.is_some_and(|position| position <= last_known),
        };
        if looks && observed.is_some() {
            return false;
        }
        let before = record.clone();
        let mut reply = perform(&mut record, &operation.request, observed.unwrap_or(0));
        if record != before {
            match observed {
                Some(position) => (last_known, unknown_here) = (position, false),
                None => unknown_here = true,
            }
        } else if let Some(position) = observed {
            // Deleting a record that does not exist takes a position, too.
            (last_known, unknown_here) = (position, false);
        }
        if let (Reply::Read(Some(shown)), Reply::Read(Some(stored))) = (&operation.reply, &mut reply)
            && unknown_here
            && shown.position > last_known
        {
            stored.position = shown.position;
            record.position = shown.position;
            (last_known, unknown_here) = (shown.position, false);
        }
        if let (
            Reply::ConditionFailed { current_version: None },
            Reply::ConditionFailed { current_version },
        ) = (&operation.reply, &mut reply)
        {
            *current_version = None;
        }
        if operation.reply != Reply::Unknown && reply != operation.reply {
            return false;
        }
    }
    true
}

fn request() -> impl Strategy<Value = Request> {
    let condition = || {
        prop_oneof![
            3 => Just(None),
            1 => Just(Some(Condition::MustNotExist)),
            1 => (1u64..4).prop_map(|version| Some(Condition::VersionEquals(version))),
        ]
    };
    prop_oneof![
        3 => Just(Request::Get),
        4 => (0u8..4, condition()).prop_map(|(value, condition)| Request::Put { value: vec![value], condition }),
        1 => condition().prop_map(|condition| Request::Delete { condition }),
    ]
}

/// When an operation is called, how long it takes, when within that time it takes effect (in quarters),
/// whether its response is lost, and how to falsify the response.
type Shape = (Request, u64, u64, u64, u8, u8);

fn history(shapes: &[Shape]) -> History {
    let mut order: Vec<(u64, usize)> = Vec::new();
    for (index, (_, called_at, takes, effect, _, _)) in shapes.iter().enumerate() {
        order.push((called_at * 4 + effect.min(&(takes * 4)), index));
    }
    order.sort_unstable();
    let mut record = Record::default();
    let mut replies = vec![Reply::Unknown; shapes.len()];
    for (position, (_, index)) in order.into_iter().enumerate() {
        let (request, .., lost, _) = &shapes[index];
        match lost {
            // Lost before it had an effect, or refused.
            0 => {}
            1 => replies[index] = Reply::NotDone,
            2 => drop(perform(&mut record, request, position as u64 + 1)),
            _ => replies[index] = perform(&mut record, request, position as u64 + 1),
        }
    }
    let mut history = History::new();
    for (index, (request, called_at, takes, _, _, lie)) in shapes.iter().enumerate() {
        let reply = match (replies[index].clone(), lie) {
            (Reply::Read(Some(stored)), 0) => {
                Reply::Read(Some(Stored { version: stored.version + 1, ..stored }))
            }
            (Reply::Read(Some(stored)), 1) => {
                Reply::Read(Some(Stored { position: stored.position + 1, ..stored }))
            }
            (Reply::Read(Some(_)), 2) => Reply::Read(None),
            (Reply::Put { version, position }, 0) => Reply::Put { version: version + 1, position },
            (Reply::Put { version, position }, 1) => Reply::Put { version, position: position + 1 },
            (Reply::ConditionFailed { .. }, 0) => Reply::ConditionFailed { current_version: None },
            (Reply::Deleted { existed, position }, 0) => Reply::Deleted { existed: !existed, position },
            (reply, _) => reply,
        };
        let id = history.call(*called_at, index as u64, "k", request.clone());
        history.reply(called_at + takes, id, reply);
    }
    history
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_checker_agrees_with_brute_force(
        shapes in prop::collection::vec((request(), 0u64..6, 0u64..4, 0u64..12, 0u8..8, 0u8..12), 1..6)
    ) {
        let history = history(&shapes);
        let expected = explainable(history.operations(), &mut Vec::new());
        let found = history.check();
        prop_assert_eq!(found.is_ok(), expected, "{:?}\n{:#?}", found, history.operations());
        if shapes.iter().all(|shape| shape.5 > 2) {
            prop_assert!(expected, "a correct store's history was refused");
        }
    }
}
