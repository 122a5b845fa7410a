//! Exporters: a partition's leader pushes its committed changes to files or to an HTTP endpoint.

pub mod exporter;
mod http;
mod json_lines;
mod lines;
mod refusal;
