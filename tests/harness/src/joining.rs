//! Brokers that join a running cluster.

use evenkeel_api::changes::{Map, MapBrokerState};
use toml::Table;

use crate::changes_api::{ChangesApi, state_of};
use crate::cluster::{Cluster, look, start_process};
use crate::ports::reserve_ports;
use crate::small_disk::SmallDisk;
use crate::waiting::wait_until;

impl Cluster {
    /// The map and its changes, at one gateway. Without TLS only.
    pub fn changes_api(&self, gateway: usize) -> ChangesApi {
        ChangesApi { base: self.rebalance_api(gateway).base }
    }

    /// Waits until there is a map for which this holds, as the first gateway sees it.
    pub async fn wait_for_map(&self, what: &str, holds: impl Fn(&Map) -> bool) -> Map {
        wait_until(what, async || {
            let response = look(&self.spec, self.ports.gateways[0][1], "/cluster/v2/map").await?;
            let map = serde_json::from_slice::<Map>(&response.body).ok();
            map.filter(|map| map.version > 0 && holds(map)).ok_or_else(|| response.text())
        })
        .await
    }

    /// Starts a broker with the next free id, which joins through `contact`, and returns its index at once.
    /// `adjust` may change its configuration first.
    pub fn start_joiner(&mut self, contact: usize, adjust: impl FnOnce(&mut Table)) -> usize {
        let node = self.brokers.len();
        let data = self.data_directory(node);
        self.ports.brokers.push(reserve_ports().into());
        self.disks.extend(self.spec.disk_bytes.map(|bytes| SmallDisk::make(data.clone(), bytes)));
        let mut config = self.spec.joiner_config(node as u64, contact, &self.ports, &data);
        adjust(&mut config);
        let name = format!("broker-{node}");
        self.brokers.push(start_process(&self.spec, self.folder.path(), "broker", name, &config));
        node
    }

    /// Lets so many brokers join through the last active one that runs, and waits until they can be added.
    pub async fn join(&mut self, count: usize) {
        let map = self.wait_for_map("the cluster map", |_| true).await;
        // The map may still show a broker as reachable that the test has stopped.
        let is_active =
            |node: usize| matches!(state_of(&map, node as u64), Some((MapBrokerState::Active, _)));
        let contact =
            (0..self.brokers.len()).rfind(|node| is_active(*node) && self.brokers[*node].is_available());
        let contact = contact.expect("an active broker runs");
        let joiners: Vec<usize> = (0..count).map(|_| self.start_joiner(contact, |_| {})).collect();
        for node in joiners {
            self.wait_for_map(&format!("broker {node} to be listed as waiting"), |map| {
                state_of(map, node as u64) == Some((MapBrokerState::Waiting, true))
            })
            .await;
        }
    }
}
