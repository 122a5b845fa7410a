//! Histograms that store nothing. They replace those in which openraft records its batch sizes.
//!
//! Nobody reads them here, and openraft cannot be built without them. The original crate builds tables for
//! every precision that it supports, 51 MiB per process, and each replica fills 16 histograms, 30 KiB.
//!
//! This crate has only what openraft calls. [`Histogram::percentile_stats`] reports that there were no
//! samples.

use std::fmt;
use std::marker::PhantomData;

/// Accepts values and forgets them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates a histogram. They are all the same.
    #[must_use]
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Does nothing.
    #[inline]
    pub fn record(&mut self, _value: u64) {}

    /// Does nothing.
    #[inline]
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// The statistics of no samples.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The distribution of a histogram's samples: how many there are, and for each percentile the value that this
/// share of them does not exceed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "named for their percentile")]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not kept")
    }
}

/// A chart of histograms, always empty.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// An empty chart.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Returns the chart unchanged.
    #[must_use]
    #[allow(clippy::should_implement_trait, reason = "openraft calls it so")]
    pub fn add<T>(self, _name: &str, _histogram: Histogram<T>) -> Self {
        self
    }
}
