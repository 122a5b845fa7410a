//! Programs that put and delete one record after another, for the check of backups.

use std::collections::VecDeque;

use futures::future::join_all;

use crate::chaos::caller::Caller;
use crate::chaos::steps::{PREFIX, PROGRAMS, Step, now_unix_ms};

const PAUSE_MS: u64 = 15;
/// A program deletes its oldest record while it has more.
const RECORDS_MAX: usize = 20;

pub async fn run(caller: Caller) {
    join_all((0..PROGRAMS).map(|program| follow_program(caller.another(), program))).await;
}

async fn follow_program(caller: Caller, program: usize) {
    let mut deletable = VecDeque::new();
    while caller.goes_on_after(PAUSE_MS).await {
        let oldest = if deletable.len() > RECORDS_MAX { deletable.pop_front() } else { None };
        let is_put = oldest.is_none();
        let key = oldest.unwrap_or_else(|| format!("{PREFIX}{program}/{}", caller.unique()));
        let step =
            Step { key: key.clone(), is_put, begun_unix_ms: now_unix_ms(), acknowledged_unix_ms: None };
        caller.recorded().steps[program].push(step);
        let attempt = async || match is_put {
            true => caller.answer(caller.client.put(key.clone(), "", None).await).is_some(),
            false => caller.answer(caller.client.delete(key.clone(), None).await).is_some(),
        };
        // A put without a response may apply at any later time, and would undo a delete.
        let mut is_deletable = is_put;
        while !attempt().await {
            is_deletable = false;
            if !caller.goes_on_after(PAUSE_MS).await {
                return;
            }
        }
        caller.recorded().steps[program].last_mut().unwrap().acknowledged_unix_ms = Some(now_unix_ms());
        deletable.extend(is_deletable.then_some(key));
        caller.progressed();
    }
}
