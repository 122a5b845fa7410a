//! Looks after the files of all partitions, whether or not this broker leads them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Exporting;
use crate::disk::free_space::FreeSpace;
use crate::export::file_space::{ExportedFile, held_bytes, on_data_disk, surplus};
use crate::export::json_lines::restrict_existing;
use crate::metric_definitions as metric;

/// Each round lists all files.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

impl Exporting {
    /// Makes the files of earlier runs private. A broker that leads nothing opens none of them.
    pub async fn restrict_files(self) {
        for exporter in self.0.exporters.iter().filter(|exporter| !exporter.directory.is_empty()) {
            let directory = PathBuf::from(&exporter.directory);
            if let Ok(Err(error)) = self.0.offload.run(move || restrict_existing(&directory)).await {
                tracing::warn!(
                    exporter = exporter.name.as_str(),
                    "exported files may not be private: {error}"
                );
            }
        }
    }

    /// Removes the oldest files whenever the data's disk is nearly full, and reports each as a gap.
    pub async fn bound_files(self, free_space: FreeSpace) {
        while self.0.exporters.iter().any(|exporter| !exporter.directory.is_empty()) {
            sleep(ROUND_INTERVAL).await;
            let files = self.files_on_data_disk().await;
            let budget = free_space.backlog_bytes_max(held_bytes(&files)).await;
            for file in surplus(files, budget) {
                self.remove(file).await;
            }
        }
    }

    async fn files_on_data_disk(&self) -> Vec<ExportedFile> {
        let mut files = Vec::new();
        for exporter in self.0.exporters.iter().filter(|exporter| !exporter.directory.is_empty()) {
            let (name, directory) = (exporter.name.clone(), PathBuf::from(&exporter.directory));
            let data = Arc::clone(&self.0.data);
            let list = move || on_data_disk(&name, &directory, data.node_id(), data.path());
            match self.0.offload.run(list).await {
                Ok(Ok(found)) => files.extend(found),
                // The export itself warns of a directory that it cannot use.
                Ok(Err(error)) => {
                    tracing::debug!(exporter = exporter.name.as_str(), %error, "no files are listed")
                }
                Err(_) => {}
            }
        }
        files
    }

    async fn remove(&self, file: ExportedFile) {
        let ExportedFile { exporter, partition, path, positions, .. } = file;
        let shown = path.display().to_string();
        match self.0.offload.run(move || std::fs::remove_file(path)).await {
            Ok(Ok(())) => {
                tracing::error!(
                    %partition, exporter = exporter.as_str(),
                    "the disk is nearly full, so {shown} was removed; unless it had been collected, give the receiver a \
                     new copy of the records. Remove files once they are collected"
                );
                metric::export_lost(partition.0, &exporter, positions.unwrap_or(0));
                self.0.skipped_at.lock().insert((partition, exporter), Instant::now());
            }
            Ok(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!("the disk is nearly full, and {shown} cannot be removed: {error}");
            }
            _ => {}
        }
    }
}
