//! The destination of an exporter's batches: files or an HTTP endpoint.

use std::io;
use std::sync::Arc;

use evenkeel_protocol::PartitionId;
use evenkeel_raft_storage::Offload;
use evenkeel_transport::ClientTlsError;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::Inner;
use crate::config::exporter_headers::HeadersError;
use crate::config::exporters::{ExporterKind, ExporterOptions};
use crate::export::http::{HttpExport, PostError};
use crate::export::json_lines::JsonLines;
use crate::export::lines::Batch;
use crate::export::refusal::Refusal;

/// Why an export failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportError {
    #[error("files: {0}")]
    Files(io::Error),
    #[error(transparent)]
    Post(#[from] PostError),
    #[error(transparent)]
    Trust(#[from] ClientTlsError),
    #[error(transparent)]
    Headers(#[from] HeadersError),
    #[error("reading changes: {0}")]
    Changes(io::Error),
    #[error("no majority confirms that this broker still leads")]
    Unconfirmed,
    #[error("the broker is stopping")]
    Stopping,
}

impl ExportError {
    /// Equal for errors with the same cause. A receiver's text may differ in every response.
    pub(super) fn kind(&self) -> String {
        match self {
            Self::Post(PostError::Refused { refusal, .. }) => refusal.status.to_string(),
            other => other.to_string(),
        }
    }
}

impl Inner {
    /// The time before which the exporter's receiver wants no requests, if it is still to come.
    pub(super) fn retry_at(&self, exporter: &ExporterOptions) -> Option<Instant> {
        self.retry_at.lock().get(&exporter.name).copied().filter(|at| *at > Instant::now())
    }

    pub(super) async fn permit(
        &self,
        exporter: &ExporterOptions,
    ) -> Result<OwnedSemaphorePermit, ExportError> {
        let permits = self.permits.get(&exporter.name).ok_or(ExportError::Stopping)?;
        Arc::clone(permits).acquire_owned().await.map_err(|_| ExportError::Stopping)
    }

    async fn post(&self, exporter: &ExporterOptions, batch: &Batch) -> Result<(), ExportError> {
        let known = self.endpoints.lock().get(&exporter.name).cloned();
        let endpoint = match known {
            Some(endpoint) => endpoint,
            None => {
                let endpoint = HttpExport::new(exporter, exporter.dialer()?, exporter.headers()?);
                self.endpoints.lock().insert(exporter.name.clone(), endpoint.clone());
                endpoint
            }
        };
        let posted = endpoint.post(batch).await;
        let Err(error) = posted else { return Ok(()) };
        let refusal = if let PostError::Refused { refusal, .. } = &error { Some(refusal) } else { None };
        if let Some(wait) = refusal.and_then(|refusal| refusal.retry_after) {
            let asked = Instant::now() + wait;
            let mut retry_at = self.retry_at.lock();
            retry_at.entry(exporter.name.clone()).and_modify(|at| *at = asked.max(*at)).or_insert(asked);
        }
        if refusal.is_none_or(Refusal::may_be_about_headers) {
            // The next batch rereads `ca_file`, `token_file` and `headers_file`.
            self.endpoints.lock().remove(&exporter.name);
        }
        Err(error.into())
    }
}

/// The files of one partition and exporter, shared by all its leader scopes. A write of the previous scope
/// may still hang when the next one opens, which must then wait for it.
#[derive(Default)]
pub struct Files {
    /// How often they have been opened.
    opened: u64,
    current: Option<JsonLines>,
}

pub type SharedFiles = Arc<Mutex<Files>>;

/// Access to the files for one leadership.
pub(super) struct OpenFiles {
    files: SharedFiles,
    opened: u64,
}

impl Drop for OpenFiles {
    fn drop(&mut self) {
        // If they are locked, the next open closes them.
        if let Some(mut files) = self.files.try_lock().filter(|files| files.opened == self.opened) {
            files.current = None;
        }
    }
}

/// Runs file I/O on a thread that may block for ever. The permit is held as long as the thread is, even if the
/// leadership ends first: blocking threads are limited, and reads need them too.
async fn on_files<T: Send + 'static>(
    offload: Offload,
    permit: OwnedSemaphorePermit,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, ExportError> {
    let work = move || {
        let done = work();
        drop(permit);
        done
    };
    offload.run(work).await.map_err(|_| ExportError::Stopping)?.map_err(ExportError::Files)
}

pub(super) enum Sink {
    Files(OpenFiles),
    Http,
}

impl Sink {
    pub(super) async fn open(
        all: &Inner,
        exporter: &ExporterOptions,
        partition: PartitionId,
    ) -> Result<Self, ExportError> {
        match exporter.kind {
            ExporterKind::Http => Ok(Self::Http),
            ExporterKind::JsonLines => {
                let (options, node) = (exporter.clone(), all.node);
                let permit = all.permit(exporter).await?;
                let key = (partition, options.name.clone());
                let files = Arc::clone(all.files.lock().entry(key).or_default());
                let open = move || {
                    let mut shared = files.lock();
                    shared.opened += 1;
                    let opened = shared.opened;
                    shared.current = Some(JsonLines::open(&options, node, partition)?);
                    drop(shared);
                    Ok(OpenFiles { files, opened })
                };
                Ok(Self::Files(on_files(all.offload, permit, open).await?))
            }
        }
    }

    pub(super) async fn deliver(
        &self,
        all: &Inner,
        exporter: &ExporterOptions,
        batch: &Batch,
        permit: OwnedSemaphorePermit,
    ) -> Result<(), ExportError> {
        match self {
            Self::Http => {
                let _permit = permit;
                all.post(exporter, batch).await
            }
            Self::Files(OpenFiles { files, opened }) => {
                let (files, opened, batch) = (Arc::clone(files), *opened, batch.clone());
                let add = move || {
                    let mut files = files.lock();
                    let is_mine = files.opened == opened;
                    match files.current.as_mut().filter(|_| is_mine) {
                        Some(current) => current.add(&batch),
                        None => Err(io::Error::other("a later leadership writes them")),
                    }
                };
                on_files(all.offload, permit, add).await
            }
        }
    }

    /// A sink whose every delivery fails.
    #[cfg(test)]
    pub(super) fn closed() -> Self {
        Self::Files(OpenFiles { files: SharedFiles::default(), opened: 1 })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn a_blocked_thread_keeps_its_permit_after_cancellation() {
        let permits = Arc::new(Semaphore::new(1));
        let (unblock, disk) = std::sync::mpsc::channel::<()>();
        let taken = Arc::clone(&permits).try_acquire_owned().unwrap();
        let export = on_files(Offload::Threads, taken, move || Ok(disk.recv().is_ok()));
        assert!(export.now_or_never().is_none());
        assert_eq!(permits.available_permits(), 0);
        drop(unblock);
        drop(permits.acquire().await.unwrap());
    }
}
