//! The process's metrics recorder, which passes each metric to that of the broker or of the gateway.
//!
//! An embedded gateway keeps its own, because each has its default buckets and its rules for ending a series.

use std::sync::OnceLock;

use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, Metadata, NoopRecorder, Recorder, SharedString, Unit,
};

/// Whose metrics a recorder holds.
#[derive(Clone, Copy, Debug)]
pub enum Server {
    /// It also holds those of shared code, so a process with both installs it first.
    Broker,
    /// With the controller.
    Gateway,
}

const GATEWAY_CRATES: [&str; 2] = ["evenkeel_gateway", "evenkeel_controller"];

static RECORDERS: [OnceLock<Box<dyn Recorder + Send + Sync>>; 2] = [OnceLock::new(), OnceLock::new()];

/// Installs a server's recorder. Only tests install a second one for it, and the first stays.
pub fn install(server: Server, recorder: impl Recorder + Send + Sync + 'static) {
    RECORDERS[server as usize].get_or_init(|| Box::new(recorder));
    let _ = metrics::set_global_recorder(ByCrate);
}

fn installed() -> impl DoubleEndedIterator<Item = &'static dyn Recorder> {
    RECORDERS.iter().filter_map(|recorder| Some(&**recorder.get()? as &dyn Recorder))
}

fn recorder_of(metadata: &Metadata<'_>) -> &'static dyn Recorder {
    let is_gateways = GATEWAY_CRATES.iter().any(|name| metadata.target().starts_with(name));
    let found = if is_gateways { installed().next_back() } else { installed().next() };
    found.unwrap_or(&NoopRecorder)
}

struct ByCrate;

impl Recorder for ByCrate {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        installed().for_each(|recorder| recorder.describe_counter(key.clone(), unit, help.clone()));
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        recorder_of(metadata).register_counter(key, metadata)
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        installed().for_each(|recorder| recorder.describe_gauge(key.clone(), unit, help.clone()));
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        recorder_of(metadata).register_gauge(key, metadata)
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        installed().for_each(|recorder| recorder.describe_histogram(key.clone(), unit, help.clone()));
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        recorder_of(metadata).register_histogram(key, metadata)
    }
}
