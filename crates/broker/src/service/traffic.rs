//! The gRPC service `Traffic`: passes each gateway's report of its callers and keys on to the others.
//!
//! Every gateway follows this broker's status. So the broker also knows which gateways it has no report of.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::traffic_server;
use parking_lot::Mutex;
use tonic::{Request, Response, Status};

use crate::clock;

/// A gateway publishes to some of the brokers every two seconds, or every three if one of them hangs.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// By the gateway's id. Cheap handle.
#[derive(Clone, Default)]
pub struct TrafficReports(Arc<Mutex<BTreeMap<u64, Slot>>>);

#[derive(Default)]
struct Slot {
    /// A gateway may open its next stream of statuses before the broker has noticed the end of the last.
    subscriptions: usize,
    report: Option<(Instant, Bytes)>,
}

/// Keeps a gateway's slot until it is dropped.
pub struct Subscription {
    reports: TrafficReports,
    gateway: u64,
}

impl TrafficReports {
    /// For a gateway that begins to follow this broker's status.
    pub fn subscribe(&self, gateway: u64) -> Subscription {
        self.0.lock().entry(gateway).or_default().subscriptions += 1;
        Subscription { reports: self.clone(), gateway }
    }

    fn store(&self, gateway: u64, report: Bytes, now: Instant) {
        if let Some(slot) = self.0.lock().get_mut(&gateway) {
            slot.report = Some((now, report));
        }
    }

    /// The report of a gateway is empty if there is no recent one.
    fn recent(&self, now: Instant) -> HashMap<u64, Bytes> {
        let recent = |slot: &Slot| match &slot.report {
            Some((at, report)) if now.saturating_duration_since(*at) < REPORT_TTL => report.clone(),
            _ => Bytes::new(),
        };
        self.0.lock().iter().map(|(gateway, slot)| (*gateway, recent(slot))).collect()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.reports.0.lock().retain(|gateway, slot| {
            slot.subscriptions -= usize::from(*gateway == self.gateway);
            slot.subscriptions > 0
        });
    }
}

#[tonic::async_trait]
impl traffic_server::Traffic for TrafficReports {
    async fn publish(
        &self,
        request: Request<pb::PublishTrafficRequest>,
    ) -> Result<Response<pb::PublishTrafficResponse>, Status> {
        let pb::PublishTrafficRequest { gateway, report } = request.into_inner();
        self.store(gateway, report, clock::now());
        Ok(Response::new(pb::PublishTrafficResponse {}))
    }

    async fn collect(
        &self,
        _: Request<pb::CollectTrafficRequest>,
    ) -> Result<Response<pb::CollectTrafficResponse>, Status> {
        Ok(Response::new(pb::CollectTrafficResponse { reports: self.recent(clock::now()) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_listed_while_it_follows_the_status_and_its_report_while_that_is_recent() {
        let (reports, now, report) = (TrafficReports::default(), clock::now(), Bytes::from("report"));
        let [first, second, silent] = [1, 1, 2].map(|gateway| reports.subscribe(gateway));
        for gateway in [1, 3] {
            reports.store(gateway, report.clone(), now);
        }
        assert_eq!(reports.recent(now), [(1, report.clone()), (2, Bytes::new())].into());
        drop((first, silent));
        assert_eq!(reports.recent(now), [(1, report)].into());
        assert_eq!(reports.recent(now + REPORT_TTL), [(1, Bytes::new())].into());
        drop(second);
        assert!(reports.recent(now).is_empty());
    }
}
