//! Background tasks whose panic ends the broker. Without one of them it would only look alive.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::error::BrokerError;
use crate::stop::Stop;

/// Tasks that end together.
pub struct Tasks {
    running: JoinSet<()>,
    pub stop: Stop,
    /// The first error ends the broker.
    pub failed: mpsc::Sender<BrokerError>,
}

impl Tasks {
    pub fn new(stop: Stop, failed: mpsc::Sender<BrokerError>) -> Self {
        Self { running: JoinSet::new(), stop, failed }
    }

    /// Another set, for tasks that end at another time.
    pub fn sibling(&self) -> Self {
        Self::new(self.stop.clone(), self.failed.clone())
    }

    /// Runs a task until the broker stops.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(task.boxed());
    }

    /// Not generic, because tokio's task code is compiled once for each type of future.
    fn spawn_boxed(&mut self, task: BoxFuture<'static, ()>) {
        let mut stop = self.stop.clone();
        self.spawn_to_end(async move {
            tokio::select! {
                biased;
                () = stop.requested() => {}
                () = task => {}
            }
        });
    }

    /// Runs a task that ends by itself when the broker stops.
    pub fn spawn_to_end(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        while self.running.try_join_next().is_some() {}
        let failed = self.failed.clone();
        self.running.spawn(AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if let Err(panic) = ended {
                let message = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or(panic.downcast_ref::<&str>().copied());
                let _ = failed.try_send(BrokerError::Panicked(message.unwrap_or("a panic").to_owned()));
            }
        }));
    }

    /// Aborts the tasks, and waits until they are gone.
    pub async fn shutdown(&mut self) {
        self.running.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_may_end_but_not_panic() {
        let ((_request_stop, stop), (failed, mut failures)) = (Stop::new(), mpsc::channel(1));
        let mut tasks = Tasks::new(stop, failed);
        tasks.spawn(async {});
        tokio::task::yield_now().await;
        assert!(failures.try_recv().is_err());
        tasks.spawn(async { panic!("a bug") });
        assert!(failures.recv().await.unwrap().to_string().contains("a bug;"));
    }
}
