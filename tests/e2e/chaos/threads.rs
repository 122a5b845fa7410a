//! Runs workloads and the operator's actions beside the nemesis, each on a thread that has its name.

use std::thread::JoinHandle;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// More than the waits of a thread that ends, so that those report what they lack.
const END_TIMEOUT: Duration = Duration::from_secs(300);

/// Dropping it cancels the threads.
pub struct Threads {
    running: Vec<JoinHandle<()>>,
    cancelled: watch::Sender<bool>,
}

impl Threads {
    pub fn new() -> Self {
        Self { running: Vec::new(), cancelled: watch::Sender::new(false) }
    }

    pub fn spawn(&mut self, name: &str, work: impl FnOnce() -> LocalBoxFuture<'static, ()> + Send + 'static) {
        let (runtime, mut cancelled) = (Handle::current(), self.cancelled.subscribe());
        let run = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = work() => {}
                    _ = cancelled.changed() => {}
                }
            });
        };
        self.running.push(std::thread::Builder::new().name(name.to_owned()).spawn(run).unwrap());
    }

    /// Fails if a thread has.
    pub fn check(&mut self) {
        for ended in self.running.extract_if(.., |thread| thread.is_finished()) {
            let name = name_of(&ended);
            assert!(ended.join().is_ok(), "{name:?} has failed; its message is above");
        }
    }

    /// Waits until all have ended by themselves.
    pub async fn join(mut self) {
        let deadline = Instant::now() + END_TIMEOUT;
        while let Some(thread) = self.running.first() {
            assert!(Instant::now() < deadline, "{:?} does not end", name_of(thread));
            sleep(Duration::from_millis(20)).await;
            self.check();
        }
    }
}

fn name_of(thread: &JoinHandle<()>) -> String {
    thread.thread().name().unwrap_or_default().to_owned()
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.cancelled.send_replace(true);
        for thread in self.running.drain(..) {
            let _ = thread.join();
        }
    }
}
