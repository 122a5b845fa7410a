//! The broker's clock is tokio's, so that whatever drives the runtime's time drives everything that waits or
//! measures.

use std::time::Instant;

use evenkeel_protocol::internal::v1::ClockReading;

/// Now, for decisions and measurements.
pub fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// This clock as other brokers read it.
#[derive(Clone, Copy)]
pub struct Stopwatch {
    origin: u64,
    began: Instant,
}

impl Stopwatch {
    pub fn start() -> Self {
        Self { origin: rand::random(), began: now() }
    }

    pub fn read(self) -> ClockReading {
        ClockReading { origin: self.origin, elapsed_ms: (now() - self.began).as_millis() as u64 }
    }
}
