//! The history of programs that write one step after another, to any partition. A state that the cluster had holds
//! the first so many steps of each.

use std::collections::BTreeSet;
use std::time::{SystemTime, UNIX_EPOCH};

pub const PREFIX: &str = "steps/";
pub const PROGRAMS: usize = 3;

/// Puts a new key, or deletes one.
#[derive(Clone, Debug)]
pub struct Step {
    pub key: String,
    pub is_put: bool,
    pub begun_unix_ms: u64,
    pub acknowledged_unix_ms: Option<u64>,
}

pub fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Checks that `keys` are what the program had at a moment between the two times.
pub fn check(
    steps: &[Step],
    keys: &BTreeSet<String>,
    from_unix_ms: u64,
    to_unix_ms: u64,
) -> Result<(), String> {
    let least =
        steps.iter().take_while(|step| step.acknowledged_unix_ms.is_some_and(|at| at < from_unix_ms)).count();
    let most = steps.iter().take_while(|step| step.begun_unix_ms <= to_unix_ms).count();
    let mut state = BTreeSet::new();
    for (done, next) in steps[..most].iter().enumerate() {
        if done >= least && state == *keys {
            return Ok(());
        }
        if next.is_put {
            state.insert(next.key.clone());
        } else {
            state.remove(&next.key);
        }
    }
    if state == *keys {
        return Ok(());
    }
    Err(format!(
        "the first {least} to {most} steps never left these records. Unlike the last of them, they have {:?} and lack {:?}; \
         in doubt were {:?}",
        keys.difference(&state).collect::<Vec<_>>(),
        state.difference(keys).collect::<Vec<_>>(),
        &steps[least.min(most)..most]
    ))
}

#[test]
fn only_a_state_between_the_two_times_passes() {
    let step = |key: &str, is_put, at| Step {
        key: key.into(),
        is_put,
        begun_unix_ms: at,
        acknowledged_unix_ms: Some(at + 5),
    };
    let steps = [step("a", true, 10), step("b", true, 20), step("c", true, 30), step("a", false, 40)];
    for (keys, from, to, passes) in [
        ("a", 21, 31, true),
        ("a b c", 21, 31, true),
        ("b c", 50, 60, true),
        ("", 21, 31, false),
        ("a c", 21, 31, false),
        ("b c", 21, 31, false),
        ("a b c", 50, 60, false),
    ] {
        let set = keys.split_whitespace().map(str::to_owned).collect();
        assert_eq!(check(&steps, &set, from, to).is_ok(), passes, "{keys:?} from {from} to {to}");
    }
}
