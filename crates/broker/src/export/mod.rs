//! Exporters: a partition's leader pushes its committed changes to files or to an HTTP endpoint.

pub mod exporter;
mod file_space;
mod http;
mod json_lines;
mod lines;
mod refusal;
