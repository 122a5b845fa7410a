//! The credentials of the separate gateways that call this broker. Nobody else can compare them with each other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use evenkeel_cluster::health::credentials::differs;
use evenkeel_protocol::internal::v1::CredentialsSummary;
use parking_lot::Mutex;

/// A gateway calls once a second, unless it waits for a broker that hangs.
const REPORT_TTL: Duration = Duration::from_secs(6);
const GATEWAYS_MAX: usize = 1_024;
/// Enough to name in a finding. Every status carries them.
const REPORTED_MAX: usize = 8;

/// By the gateway's address, with the time of the report.
#[derive(Default)]
pub struct Gateways(Mutex<BTreeMap<String, (Instant, CredentialsSummary)>>);

impl Gateways {
    /// An embedded gateway has no address here, because its broker reports for it.
    pub fn record(&self, summary: CredentialsSummary, now: Instant) {
        let mut known = self.0.lock();
        if !summary.gateway.is_empty() && (known.len() < GATEWAYS_MAX || known.contains_key(&summary.gateway))
        {
            known.insert(summary.gateway.clone(), (now, summary));
        }
    }

    pub fn differing_from(&self, own: &CredentialsSummary, now: Instant) -> Vec<CredentialsSummary> {
        let mut known = self.0.lock();
        known.retain(|_, (at, _)| now.saturating_duration_since(*at) < REPORT_TTL);
        let summaries = known.values().map(|(_, summary)| summary);
        summaries.filter(|summary| differs(own, summary)).take(REPORTED_MAX).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_differing_gateway_is_reported_while_it_calls() {
        let (gateways, own, now) = (Gateways::default(), CredentialsSummary::default(), crate::clock::now());
        for (name, tokens_digest) in [("same:1", None), ("other:1", Some(1)), ("", Some(1))] {
            gateways.record(CredentialsSummary { gateway: name.into(), tokens_digest, ..own.clone() }, now);
        }
        let reported = gateways.differing_from(&own, now);
        assert!(matches!(&reported[..], [only] if only.gateway == "other:1"), "{reported:?}");
        assert_eq!(gateways.differing_from(&own, now + REPORT_TTL), []);
    }
}
