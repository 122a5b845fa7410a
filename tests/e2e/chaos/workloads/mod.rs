//! The table of workloads. Each has keys of its own, or records its calls in the shared history.

mod counters;
mod elections;
mod expiry;
mod holders;
pub mod ledger;
mod locks;
mod mirrors;
mod one_address;
mod pools;
pub mod registers;
mod rights;
mod sessions;
mod steps;
mod verdicts;
mod watchers;

use futures::future::LocalBoxFuture;

use super::caller::Caller;
use super::selection;

pub struct Workload {
    pub name: &'static str,
    /// Runs until the caller is stopped, which happens in a healthy cluster. Panics if a guarantee is broken.
    pub run: fn(Caller) -> LocalBoxFuture<'static, ()>,
}

pub fn selected() -> impl Iterator<Item = &'static Workload> {
    WORKLOADS.iter().filter(|workload| selection::includes(workload.name))
}

static WORKLOADS: &[Workload] = &[
    Workload { name: "registers over gRPC", run: |caller| Box::pin(registers::over_grpc(caller)) },
    Workload { name: "registers over HTTP", run: |caller| Box::pin(registers::over_http(caller)) },
    Workload { name: "probes", run: |caller| Box::pin(registers::probes(caller)) },
    Workload { name: "watchers", run: |caller| Box::pin(watchers::run(caller)) },
    Workload { name: "mirrors", run: |caller| Box::pin(mirrors::run(caller)) },
    Workload { name: "counter over gRPC", run: |caller| Box::pin(counters::over_grpc(caller)) },
    Workload { name: "counter over HTTP", run: |caller| Box::pin(counters::over_http(caller)) },
    Workload { name: "one address", run: |caller| Box::pin(one_address::run(caller)) },
    Workload { name: "co-located ledger", run: |caller| Box::pin(ledger::run(caller)) },
    Workload { name: "steps", run: |caller| Box::pin(steps::run(caller)) },
    Workload { name: "expiry", run: |caller| Box::pin(expiry::run(caller)) },
    Workload { name: "sessions", run: |caller| Box::pin(sessions::run(caller)) },
    Workload { name: "key lock", run: |caller| Box::pin(locks::key_lock(caller)) },
    Workload { name: "election", run: |caller| Box::pin(elections::run(caller)) },
    Workload { name: "pool lock", run: |caller| Box::pin(locks::pool_lock(caller)) },
    Workload { name: "pool", run: |caller| Box::pin(pools::run(caller)) },
    Workload { name: "token with prefixes", run: |caller| Box::pin(rights::run(caller)) },
    Workload { name: "verdicts", run: |caller| Box::pin(verdicts::run(caller)) },
];
