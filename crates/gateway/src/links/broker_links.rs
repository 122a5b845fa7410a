//! The links to all brokers. They open and close as the cluster map changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_cluster::Quorum;
use evenkeel_cluster::map::MemberState;
use evenkeel_cluster::topology::{Contact, Event, Listed};
use evenkeel_protocol::{AgentPrefix, Dialer, NodeId};
use parking_lot::RwLock;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::broker_link::{BrokerLink, SILENCE_MAX};
use crate::options::OptionsError;

/// Cheap to clone. Dropping the last clone closes everything.
#[derive(Clone)]
pub(crate) struct BrokerLinks {
    by_node: Arc<RwLock<BTreeMap<NodeId, Open>>>,
    /// Set it to make all calls name the cluster that they are meant for.
    pub(crate) prefix: AgentPrefix,
    /// The id by which brokers know this gateway while it runs. Never 0.
    pub(crate) gateway: u64,
    dialer: Dialer,
    events: mpsc::Sender<Event>,
}

/// A link, with the tasks that keep it open.
struct Open {
    link: Arc<BrokerLink>,
    contact: Contact,
    _status: JoinSet<()>,
    /// The streams for writes, gets and lists. Only a member has them.
    streams: Option<JoinSet<()>>,
}

impl Open {
    fn set_state(&mut self, state: MemberState) {
        self.link.set_standby(!state.is_member());
        if !state.is_member() {
            self.streams = None;
        } else if self.streams.is_none() {
            let streams = self.streams.insert(JoinSet::new());
            streams.spawn(Arc::clone(&self.link).keep_writing());
            streams.spawn(Arc::clone(&self.link).keep_getting());
            streams.spawn(Arc::clone(&self.link).keep_listing());
        }
    }
}

impl BrokerLinks {
    /// Starts connecting to every contact point. Statuses are sent to `events`.
    pub(crate) fn start(
        contacts: &[Contact],
        dialer: &Dialer,
        events: &mpsc::Sender<Event>,
    ) -> Result<Self, OptionsError> {
        let links = Self {
            by_node: Arc::default(),
            prefix: AgentPrefix::default(),
            gateway: rand::random_range(1..=u64::MAX),
            dialer: dialer.clone(),
            events: events.clone(),
        };
        for contact in contacts {
            let mut open = links.open(contact)?;
            open.set_state(MemberState::Active);
            links.by_node.write().insert(contact.node, open);
        }
        Ok(links)
    }

    /// Keeps links to exactly these brokers. One that is waiting or has left only reports its status, so that it
    /// can be added.
    pub(crate) fn set(&self, brokers: &[Listed]) {
        let mut by_node = self.by_node.write();
        let mut before = std::mem::take(&mut *by_node);
        for Listed { contact, state } in brokers {
            let kept = before.remove(&contact.node).filter(|open| open.contact == *contact);
            match kept.map_or_else(|| self.open(contact), Ok) {
                Ok(mut open) => {
                    open.set_state(*state);
                    by_node.insert(contact.node, open);
                }
                Err(error) => tracing::error!(
                    broker = %contact.node,
                    "the address {} in the cluster map cannot be used: {}; give this broker's in cluster.brokers",
                    error.value,
                    error.problem
                ),
            }
        }
    }

    fn open(&self, contact: &Contact) -> Result<Open, OptionsError> {
        let link = Arc::new(BrokerLink::new(contact, &self.prefix, &self.dialer)?);
        let mut status = JoinSet::new();
        status.spawn(Arc::clone(&link).keep_subscribed(self.gateway, self.events.clone()));
        Ok(Open { link, contact: contact.clone(), _status: status, streams: None })
    }

    pub(crate) fn get(&self, node: NodeId) -> Option<Arc<BrokerLink>> {
        self.by_node.read().get(&node).map(|open| Arc::clone(&open.link))
    }

    /// Whether so many members have missed a report that the rest are no majority.
    pub(crate) fn lacks_majority(&self) -> bool {
        let members = self.members();
        let heard = members.iter().filter(|link| link.silent_for() <= SILENCE_MAX).count();
        heard < Quorum::majority_of(members.len()).min(members.len())
    }

    /// The links to the brokers that are active or leaving.
    pub(crate) fn members(&self) -> Vec<Arc<BrokerLink>> {
        let by_node = self.by_node.read();
        by_node.values().filter(|open| open.streams.is_some()).map(|open| Arc::clone(&open.link)).collect()
    }
}
