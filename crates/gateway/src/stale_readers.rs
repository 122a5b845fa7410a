//! Remembers which connections have been served stale reads lately. An isolated gateway is still of use to them.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use evenkeel_transport::Connection;
use parking_lot::Mutex;
use tokio::time::Instant;

const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// When each connection last read. The key is its address in memory, which the weak reference keeps from being reused.
#[derive(Debug, Default)]
pub(crate) struct StaleReaders(Mutex<HashMap<usize, (Weak<Connection>, Instant)>>);

impl StaleReaders {
    pub(crate) fn note(&self, connection: &Arc<Connection>) {
        let entry = (Arc::downgrade(connection), Instant::now());
        let mut readers = self.0.lock();
        // Closed connections are forgotten before the table would grow.
        if readers.len() == readers.capacity() {
            readers.retain(|_, (connection, _)| connection.strong_count() > 0);
            let open = readers.len();
            readers.reserve(open);
        }
        readers.insert(Arc::as_ptr(connection).addr(), entry);
    }

    pub(crate) fn contains(&self, connection: &Arc<Connection>) -> bool {
        let readers = self.0.lock();
        readers.get(&Arc::as_ptr(connection).addr()).is_some_and(|(_, read)| read.elapsed() < REMEMBERED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_open_connections_take_memory() {
        let connect = || Arc::new(Connection::new(None, None));
        let (readers, open) = (StaleReaders::default(), connect());
        readers.note(&open);
        for _ in 0..1_000 {
            readers.note(&connect());
        }
        assert!(readers.contains(&open) && !readers.contains(&connect()));
        assert!(readers.0.lock().len() < 10);
    }
}
