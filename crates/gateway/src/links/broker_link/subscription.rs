//! Follows a broker's status, and reports it and the route to that broker to the gateway's topology.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evenkeel_cluster::topology::{Event, ReportedStatus, Route, STATUS_TIMEOUT};
use evenkeel_protocol::internal::v1::WatchStatusRequest;
use evenkeel_protocol::{AgentPrefix, is_refusal, unclaimed};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{BrokerLink, OPEN_TIMEOUT, broker_client, pause};
use crate::links::limiter::BrokerProfile;

impl BrokerLink {
    pub(in crate::links) async fn keep_subscribed(
        self: Arc<Self>,
        gateway: u64,
        events: mpsc::Sender<Event>,
    ) {
        let (mut failures, mut reported, mut relay) = (0, String::new(), self.relay.subscribe());
        let mut route = Route::default();
        loop {
            let opened = Instant::now();
            relay.mark_unchanged();
            let ended = tokio::select! {
                ended = self.follow_status(gateway, &events, &mut reported, &mut route) => ended,
                _ = relay.changed() => continue,
            };
            let problem = ended.message().to_owned();
            if self.via().is_some() {
                self.set_relay(None);
            } else {
                route.error = described(&ended);
            }
            let _ = events.send(Event::Route(self.node, Route { via: None, ..route.clone() })).await;
            let event = if unclaimed::is_overdue(&ended) {
                Event::Unclaimed(self.node, problem.clone())
            } else {
                Event::Lost(self.node)
            };
            if events.send(event).await.is_err() {
                return;
            }
            // Log once per kind of problem, not once per attempt.
            if problem != reported && !self.is_standby.load(Ordering::Relaxed) {
                tracing::warn!(broker = %self.node, "broker unreachable: {}; trying again", described(&ended));
                reported = problem;
            }
            let _ = timeout(pause(&mut failures, opened.elapsed()), relay.changed()).await;
        }
    }

    /// Forwards statuses until the stream ends, and returns why it did.
    async fn follow_status(
        &self,
        gateway: u64,
        events: &mpsc::Sender<Event>,
        reported: &mut String,
        route: &mut Route,
    ) -> Status {
        let request = WatchStatusRequest { partial: true, gateway, ..Default::default() };
        // It names no cluster: the topology needs every status to decide which cluster is the right one.
        let mut client = broker_client(self.channel.read().clone(), &AgentPrefix::default());
        let subscribed = timeout(OPEN_TIMEOUT, client.watch_status(request)).await;
        let mut statuses = match subscribed {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => {
                if is_refusal(&status) {
                    self.reconnect();
                }
                return status;
            }
            Err(_) => {
                return Status::unavailable(format!(
                    "no response in {}",
                    humantime::format_duration(OPEN_TIMEOUT)
                ));
            }
        };
        route.via = self.via();
        match route.via {
            None => route.error.clear(),
            Some(_) if route.error.is_empty() => route.error = "no response".to_owned(),
            Some(_) => {}
        }
        let _ = events.send(Event::Route(self.node, route.clone())).await;
        let mut status_so_far = ReportedStatus::default();
        loop {
            match timeout(STATUS_TIMEOUT, statuses.message()).await {
                Ok(Ok(Some(status))) => {
                    *self.last_status_at.lock() = Instant::now();
                    if !reported.is_empty() {
                        tracing::info!(broker = %self.node, "broker reachable again");
                        reported.clear();
                    }
                    status_so_far.update(status);
                    let profile = profile_of(&status_so_far);
                    self.writes.read().iter().for_each(|stream| stream.set_profile(profile));
                    self.gets.read().iter().for_each(|stream| stream.set_profile(profile));
                    if events.send(Event::Status(Box::new(status_so_far.clone()))).await.is_err() {
                        return Status::unavailable("the gateway stops");
                    }
                }
                Ok(Ok(None)) => return Status::unavailable("it ended its status stream"),
                Ok(Err(status)) => return status,
                Err(_) => {
                    return Status::unavailable(format!(
                        "silent for {}",
                        humantime::format_duration(STATUS_TIMEOUT)
                    ));
                }
            }
        }
    }
}

fn profile_of(status: &ReportedStatus) -> BrokerProfile {
    let (round_trip_ms, sync_ms) = status.head.vitals.as_ref().map_or((0, 0), |vitals| {
        let round_trip_ms = vitals.peers.iter().map(|peer| peer.round_trip_ms).max().unwrap_or(0);
        (round_trip_ms, vitals.longest_sync_ms.max(vitals.slow_sync_ms))
    });
    BrokerProfile {
        sync: Duration::from_millis(sync_ms.into()),
        round_trip: Duration::from_millis(round_trip_ms.into()),
        replicas: status.replicas.len(),
    }
}

/// A failure with its root cause, which the message alone often lacks.
fn described(status: &Status) -> String {
    let root = std::iter::successors(std::error::Error::source(status), |error| error.source()).last();
    match root.map(ToString::to_string) {
        Some(root) if !status.message().contains(&root) => format!("{}: {root}", status.message()),
        _ => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use evenkeel_cluster::topology::Contact;
    use evenkeel_protocol::{Dialer, NodeId};
    use tokio::net::TcpListener;
    use tokio_stream::wrappers::TcpListenerStream;

    use super::*;

    #[tokio::test]
    async fn the_address_of_a_broker_that_refuses_is_looked_up_again() {
        let connections = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&connections);
        let dialer = Dialer::new(move |endpoint| {
            counted.fetch_add(1, Ordering::Relaxed);
            endpoint.connect_lazy()
        });
        // Something else has the broker's address by now.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let other = tonic::transport::Server::builder().add_routes(tonic::service::Routes::default());
        let serving = tokio::spawn(other.serve_with_incoming(TcpListenerStream::new(listener)));
        let contact = Contact { node: NodeId(0), host: "127.0.0.1".into(), port };
        let link = BrokerLink::new(&contact, &AgentPrefix::default(), &dialer).unwrap();
        let (events, _received) = mpsc::channel(1);
        link.follow_status(1, &events, &mut String::new(), &mut Default::default()).await;
        assert_eq!(connections.load(Ordering::Relaxed), 2);
        // A broker that is down is retried on the same channel.
        serving.abort();
        let _ = serving.await;
        link.follow_status(1, &events, &mut String::new(), &mut Default::default()).await;
        assert_eq!(connections.load(Ordering::Relaxed), 2);
    }
}
