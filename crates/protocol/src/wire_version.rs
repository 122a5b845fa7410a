//! The version of the protocol that brokers and gateways use among themselves, and the refusal of peers whose
//! version does not match.
//!
//! Each side names the oldest and the newest version that it understands in its user agent, as in
//! `evenkeel-wire/5-5`. Two sides can talk if their ranges overlap. A change that older programs would
//! misunderstand raises [`NEWEST`]. [`OLDEST`] follows one release later, so that a cluster can be upgraded
//! broker by broker.
//!
//! The user agent also names the broker that the call is meant for, as in `evenkeel-to/1`, because another
//! broker may answer at that address: a single replica would then count as two. And it names the
//! caller's cluster, as in `evenkeel-cluster/UUID`, or its data directory while it has no cluster UUID.

use tonic::{Request, Status};

use crate::NodeId;

/// The oldest version that this program understands.
pub const OLDEST: u32 = 5;
/// The newest version that this program understands.
pub const NEWEST: u32 = 5;

const PRODUCT: &str = "evenkeel-wire/";
/// Precedes the node id of the broker that a call is meant for.
pub const ADDRESSEE: &str = "evenkeel-to/";
/// Precedes the caller's cluster UUID.
pub const CLUSTER: &str = "evenkeel-cluster/";
/// Precedes the UUID of a broker's data directory.
pub const FOLDER: &str = "evenkeel-folder/";
/// Marks a call that the receiver should pass on to its addressee. The relay adds [`RELAYED`].
pub const RELAY: &str = "evenkeel-relay/1";
/// Marks a call that has made its one hop.
pub const RELAYED: &str = "evenkeel-relayed/1";
/// Precedes the checksum of a broker's layout.
pub const LAYOUT: &str = "evenkeel-layout/";

/// The product that names this program's range.
#[must_use]
pub fn own_range() -> String {
    format!("{PRODUCT}{OLDEST}-{NEWEST}")
}

/// What follows `name` in the request's user agent. The first product of that name counts.
#[must_use]
pub fn product<'a, T>(request: &'a Request<T>, name: &str) -> Option<&'a str> {
    let agent = request.metadata().get("user-agent")?.to_str().ok()?;
    agent.split_whitespace().find_map(|product| product.strip_prefix(name))
}

/// The user agent for clients of a broker's internal services.
#[must_use]
pub fn user_agent(to: NodeId) -> String {
    format!("{} {ADDRESSEE}{to}", own_range())
}

/// An interceptor for internal services. It refuses callers that speak no version that this program
/// understands, and callers that mean another broker than `me`. The servers of every release name their range, so a
/// caller without one is a tool such as grpcurl, and passes.
///
/// # Errors
/// `FAILED_PRECONDITION` with both ranges and the remedy. `UNAVAILABLE` if another broker is meant, because
/// that one may be reachable later.
pub fn check(request: Request<()>, me: NodeId) -> Result<Request<()>, Status> {
    let addressee = product(&request, ADDRESSEE);
    if let Some(addressee) = addressee.filter(|addressee| *addressee != me.to_string()) {
        return Err(Status::unavailable(format!(
            "broker {me} answers at the address of broker {addressee}: correct cluster.brokers, DNS or /etc/hosts"
        )));
    }
    let Some(range) = product(&request, PRODUCT) else { return Ok(request) };
    match parse_range(range) {
        Some((oldest, newest)) if oldest <= NEWEST && newest >= OLDEST => Ok(request),
        Some((oldest, newest)) => Err(Status::failed_precondition(format!(
            "the caller speaks wire versions {oldest} to {newest}, this broker {OLDEST} to {NEWEST}: stop the one with the older \
             versions, and start it with the release of the other"
        ))),
        None => Err(Status::invalid_argument(format!(
            "the user agent names the wire versions as {range:?}, not as OLDEST-NEWEST"
        ))),
    }
}

fn parse_range(range: &str) -> Option<(u32, u32)> {
    let (oldest, newest) = range.split_once('-')?;
    let (oldest, newest) = (oldest.parse().ok()?, newest.parse().ok()?);
    (oldest <= newest).then_some((oldest, newest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(agent: &str) -> Result<(), Status> {
        let mut request = Request::new(());
        request.metadata_mut().insert("user-agent", agent.parse().unwrap());
        check(request, NodeId(1)).map(|_| ())
    }

    #[test]
    fn ranges_that_meet_are_accepted_and_others_refused_with_both() {
        let own = user_agent(NodeId(1));
        for accepted in [&*own, "evenkeel-wire/1-7", "tonic/0.14", "evenkeel-wire/1-5 tonic/0.14.9"] {
            assert!(checked(accepted).is_ok(), "{accepted}");
        }
        assert!(check(Request::new(()), NodeId(1)).is_ok());
        for (agent, range) in [("evenkeel-wire/8-9 tonic/0.14.9", "8 to 9"), ("evenkeel-wire/1-4", "1 to 4")]
        {
            let refused = checked(agent).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
            assert!(refused.message().contains(range) && refused.message().contains("5 to 5"), "{refused}");
        }
        for unreadable in
            ["evenkeel-wire/", "evenkeel-wire/2-1", "evenkeel-wire/99999999999-1", "evenkeel-wire/a-b"]
        {
            assert_eq!(checked(unreadable).unwrap_err().code(), tonic::Code::InvalidArgument, "{unreadable}");
        }
    }
    #[test]
    fn a_call_for_another_broker_is_refused_and_may_be_repeated() {
        assert!(checked(&format!("{} tonic/0.14.9", user_agent(NodeId(1)))).is_ok());
        let refused = checked(&format!("{} tonic/0.14.9", user_agent(NodeId(11)))).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable);
        assert!(refused.message().starts_with("broker 1 answers at the address of broker 11"), "{refused}");
    }
}
