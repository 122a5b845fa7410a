//! Whether another broker's process is known to be gone.
//!
//! A closed connection does not show that, because a proxy or a firewall can reset one. But then a new connection
//! succeeds, or the broker's own connection to this one stays open. So a broker is *gone* only while its port refuses
//! connections and none of its streams is open here. Safety never rests on this.

use tokio::sync::watch;

/// What the connections in both directions show of one broker.
#[derive(Default)]
pub struct Presence(watch::Sender<Evidence>);

#[derive(Default)]
struct Evidence {
    /// The last attempt to connect found the port closed.
    is_port_closed: bool,
    inbound_streams: usize,
}

impl Evidence {
    fn is_gone(&self) -> bool {
        self.is_port_closed && self.inbound_streams == 0
    }
}

/// Counts a stream from the broker as open until it is dropped.
pub struct InboundStream(watch::Sender<Evidence>);

impl Drop for InboundStream {
    fn drop(&mut self) {
        self.0.send_modify(|evidence| evidence.inbound_streams -= 1);
    }
}

impl Presence {
    /// Records the result of an attempt to connect.
    pub(super) fn set_port_closed(&self, is_closed: bool) {
        self.0.send_modify(|evidence| evidence.is_port_closed = is_closed);
    }

    pub fn inbound_stream(&self) -> InboundStream {
        self.0.send_modify(|evidence| evidence.inbound_streams += 1);
        InboundStream(self.0.clone())
    }

    /// Completes once the broker is gone.
    pub async fn gone(&self) {
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().wait_for(Evidence::is_gone).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_broker_is_gone_only_with_a_closed_port_and_no_stream() {
        let presence = Presence::default();
        let is_gone = || presence.gone().now_or_never().is_some();
        assert!(!is_gone(), "its connections were only reset");
        let [first, second] = [(); 2].map(|()| presence.inbound_stream());
        presence.set_port_closed(true);
        drop(first);
        assert!(!is_gone(), "a firewall refuses one direction");
        drop(second);
        assert!(is_gone());
        presence.set_port_closed(false);
        assert!(!is_gone());
    }
}
