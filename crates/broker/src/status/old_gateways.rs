//! Gateways of a release before 0.5.0. They route by a fixed count, and drop the growth from a map that they write.
//! So they hold a doubling off while they are connected, and are refused after one.

use std::sync::{Arc, Weak};

use evenkeel_protocol::ClusterVersion;
use evenkeel_protocol::wire_version::{self, ADDRESSEE, LAYOUT, RELAYED};
use evenkeel_transport::Connection;
use parking_lot::Mutex;
use tonic::{Request, Status};

/// Enough to name in a refusal. Every status carries them.
const REPORTED_MAX: usize = 8;

/// The addresses of the old gateways that have a status stream open.
#[derive(Default)]
pub struct OldGateways(Mutex<Vec<Weak<str>>>);

impl OldGateways {
    /// Whether an old gateway sent this request. Brokers and gateways both name an addressee, but only brokers name
    /// a layout.
    pub fn is_caller<T>(request: &Request<T>) -> bool {
        wire_version::check_release(request, ClusterVersion::V0_5).is_err()
            && wire_version::product(request, ADDRESSEE).is_some()
            && wire_version::product(request, LAYOUT).is_none()
    }

    /// The error that an old gateway gets once the partitions have been doubled.
    pub fn refusal() -> Status {
        Status::failed_precondition(
            "the partitions were doubled, and this gateway runs a release before 0.5.0; run 0.5.0 or later there",
        )
    }

    /// If the caller is an old gateway, lists its address until the result is dropped.
    pub fn register<T>(&self, request: &Request<T>) -> Option<Arc<str>> {
        if !Self::is_caller(request) {
            return None;
        }
        let source = request.extensions().get::<Arc<Connection>>().and_then(|connection| connection.source);
        let source = source.filter(|_| wire_version::product(request, RELAYED).is_none());
        let address: Arc<str> =
            source.map_or_else(|| "an unknown address".to_owned(), |source| source.ip().to_string()).into();
        self.0.lock().push(Arc::downgrade(&address));
        Some(address)
    }

    pub(super) fn addresses(&self) -> Vec<String> {
        let mut known = self.0.lock();
        known.retain(|address| address.strong_count() > 0);
        known.iter().filter_map(Weak::upgrade).take(REPORTED_MAX).map(|address| address.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::NodeId;

    use super::*;

    #[test]
    fn only_an_old_gateway_is_listed_and_only_while_it_is_connected() {
        let (gateways, current) = (OldGateways::default(), wire_version::user_agent(NodeId(0)));
        for (agent, listed) in [
            ("evenkeel-wire/1-4 evenkeel-to/0", 1),
            ("evenkeel-wire/1-4 evenkeel-to/0 evenkeel-layout/3-12-3-0", 0),
            (current.as_str(), 0),
        ] {
            let mut request = Request::new(());
            request.metadata_mut().insert("user-agent", agent.parse().unwrap());
            let stream = gateways.register(&request);
            assert_eq!(gateways.addresses().len(), listed, "{agent}");
            drop(stream);
            assert!(gateways.addresses().is_empty(), "{agent}");
        }
    }
}
