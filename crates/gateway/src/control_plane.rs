//! The control plane's runtime: the controller, the API port, monitoring and background tasks.
//!
//! A response about a thousand partitions takes milliseconds to build, and so does a plan. On the threads
//! that serve records, writes would have to wait for that.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime that shuts down when dropped.
pub(crate) struct ControlPlane(Option<Runtime>);

impl ControlPlane {
    /// Starts as many threads as there are to serve records.
    ///
    /// # Errors
    /// If the system gives no more threads.
    pub(crate) fn start() -> io::Result<Self> {
        let threads = Handle::current().metrics().num_workers();
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(threads).thread_name("control-plane").enable_all().build()?;
        Ok(Self(Some(runtime)))
    }

    /// Where its tasks are spawned.
    pub(crate) fn handle(&self) -> Handle {
        // There always is a runtime until this is dropped.
        self.0.as_ref().map_or_else(Handle::current, |runtime| runtime.handle().clone())
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        // Waiting for what is left is not allowed inside another runtime.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
