//! The completion dispatcher: a task that notifies waiters on behalf of a thread.
//!
//! Waking a task from outside its runtime costs a system call, and a batch has dozens of waiters. So the
//! thread hands them all over at once, to a task that wakes them from within the runtime.

use tokio::runtime::Handle;
use tokio::sync::mpsc;

/// Dispatches completions in order.
pub(crate) struct Dispatcher<T> {
    dispatch: fn(T),
    /// The task's queue. Its items were already bounded before they reached the thread.
    task: Option<mpsc::UnboundedSender<T>>,
}

impl<T: Send + 'static> Dispatcher<T> {
    /// Starts the task on the current runtime. Without one, or once it has ended, the caller notifies by
    /// itself.
    pub(crate) fn new(dispatch: fn(T)) -> Self {
        let task = Handle::try_current().ok().map(|runtime| {
            let (task, mut requests) = mpsc::unbounded_channel();
            runtime.spawn(async move {
                while let Some(item) = requests.recv().await {
                    dispatch(item);
                }
            });
            task
        });
        Self { dispatch, task }
    }

    pub(crate) fn dispatch(&self, item: T) {
        let unsent = match &self.task {
            Some(task) => task.send(item).err().map(|unsent| unsent.0),
            None => Some(item),
        };
        if let Some(item) = unsent {
            (self.dispatch)(item);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use tokio::sync::oneshot;

    use super::*;

    /// Responds with the thread that it runs on.
    fn dispatch(requests: oneshot::Sender<ThreadId>) {
        let _ = requests.send(thread::current().id());
    }

    #[test]
    fn dispatches_on_the_runtime_while_it_lives_and_inline_otherwise() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let alone = Dispatcher::new(dispatch);
        let helped = runtime.block_on(async { Dispatcher::new(dispatch) });
        let here = thread::current().id();
        let told_by = |dispatcher: &Dispatcher<_>| {
            let (ask, told_by) = oneshot::channel();
            dispatcher.dispatch(ask);
            told_by.blocking_recv().unwrap()
        };
        assert_eq!(told_by(&alone), here);
        assert_ne!(told_by(&helped), here);
        drop(runtime);
        assert_eq!(told_by(&helped), here);
    }
}
