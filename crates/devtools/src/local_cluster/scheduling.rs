//! How the processes of a local cluster share the machine's processors.

use std::num::NonZero;
use std::thread::available_parallelism;

use rustix::process::{getpriority_process, setpriority_process};
use thread_priority::{
    NormalThreadSchedulePolicy, ThreadPriority, ThreadSchedulePolicy, set_thread_priority_and_policy,
    thread_native_id,
};

/// Gives this thread, and the threads and processes that it starts, the policy `SCHED_BATCH`: a woken thread
/// does not preempt a running one. A process that is preempted for every frame that arrives elsewhere cannot
/// coalesce its work. On two processors, three brokers and a gateway handle a tenth more writes this way.
pub fn use_batch_scheduling() {
    let batch = ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Batch);
    let nice = getpriority_process(None);
    // Best effort: everything works without it.
    let _ = set_thread_priority_and_policy(thread_native_id(), ThreadPriority::Os(Default::default()), batch);
    // The call above has reset the nice value.
    let _ = nice.and_then(|nice| setpriority_process(None, nice));
}

/// Runtime threads for each of this many busy processes on this machine.
pub fn threads_among(processes: usize) -> usize {
    (available_parallelism().map_or(1, NonZero::get) / processes.max(1)).max(1)
}
