//! Handles and their futures can move between threads. The compiler checks that, so nothing here runs.

use evenkeel_client::{Client, PoolWatch, TopologyWatch};

fn is_send(_: impl Send) {}

fn is_shareable(_: &(impl Send + Sync + std::fmt::Debug)) {}

#[expect(dead_code, reason = "it only has to compile")]
fn handles_and_futures_are_send(client: &Client, mut pool: PoolWatch, mut topology: TopologyWatch) {
    is_shareable(&pool);
    is_shareable(&topology);
    is_send(pool.next());
    is_send(topology.next());
    is_send(Client::connect([String::new()]));
    is_send(client.watch_pool(String::new()));
    is_send(client.watch_topology());
    is_send(client.begin_restore(String::new()));
    is_send(client.end_restore(1));
    is_send(client.unfinished_restore());
    is_send(client.partition_owners());
    is_send(client.history(Default::default()));
    is_send(client.report_follower(Default::default()));
}
