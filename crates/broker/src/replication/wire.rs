//! Conversions between openraft's types and the messages between brokers.
//!
//! A command's bytes pass through untouched: what the log holds is what the peer receives.

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_raft_storage::type_config::raft::{LogId, StoredMembership, Vote};
pub use evenkeel_raft_storage::type_config::{
    decode_log_id as log_id_from_wire, encode_log_id as log_id_to_wire,
};
use evenkeel_raft_storage::{Command, TypeConfig};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft::vote::RaftLeaderId;

/// Leaves an index for the entry after the last.
const INDEX_MAX: u64 = u64::MAX - 2;

type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
type Entry = evenkeel_raft_storage::type_config::raft::Entry;

/// A malformed or stale message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct WireError(String);

fn missing(group: u32, field: &str) -> WireError {
    WireError(format!("message of group {group} has no {field}: does the peer run another version?"))
}

fn bad_membership(group: u32, error: &serde_json::Error) -> WireError {
    WireError(format!("membership entry of group {group} does not parse: {error}"))
}

pub fn vote_to_wire(vote: &Vote) -> pb::RaftVote {
    pb::RaftVote { term: vote.leader_id.term, node_id: vote.leader_id.node_id, committed: vote.committed }
}

pub fn vote_from_wire(vote: &pb::RaftVote) -> Vote {
    Vote { leader_id: LeaderId::new(vote.term, vote.node_id), committed: vote.committed }
}

/// A replica's `newest` membership, given the last one that it knows to be `committed`. `None` if its log names
/// nobody.
pub fn members_to_wire(newest: &StoredMembership, committed: &StoredMembership) -> Option<pb::GroupMembers> {
    let id = (*newest.log_id())?;
    let set = |at: usize| newest.get_joint_config().get(at).into_iter().flatten().copied().collect();
    Some(pb::GroupMembers {
        id: Some(pb::MembershipId {
            term: id.leader_id.term,
            node_id: id.leader_id.node_id,
            index: id.index,
        }),
        voters: set(0),
        next_voters: set(1),
        learners: newest.membership().non_write_voter_ids().collect(),
        // Every replica begins with the same first entry, so nothing can replace it.
        committed: id.index == 0 || newest.log_id() == committed.log_id(),
    })
}

pub fn membership_id_from_wire(id: &pb::MembershipId) -> LogId {
    log_id_from_wire(&pb::LogId { term: id.term, node_id: id.node_id, index: id.index })
}

fn entry_to_wire(group: u32, entry: Entry) -> Result<pb::Entry, WireError> {
    let log_id = Some(log_id_to_wire(&entry.log_id));
    let payload = match entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Normal(command) => Some(pb::entry::Payload::Command(command.0)),
        EntryPayload::Membership(membership) => {
            let json = serde_json::to_vec(&membership).map_err(|error| bad_membership(group, &error))?;
            Some(pb::entry::Payload::Membership(json.into()))
        }
    };
    Ok(pb::Entry { log_id, payload })
}

fn entry_from_wire(group: u32, entry: pb::Entry) -> Result<Entry, WireError> {
    let log_id = entry.log_id.as_ref().ok_or_else(|| missing(group, "entry's log id"))?;
    let payload = match entry.payload {
        None => EntryPayload::Blank,
        Some(pb::entry::Payload::Command(bytes)) => EntryPayload::Normal(Command(bytes)),
        Some(pb::entry::Payload::Membership(json)) => EntryPayload::Membership(
            serde_json::from_slice(&json).map_err(|error| bad_membership(group, &error))?,
        ),
    };
    Ok(Entry::new(log_id_from_wire(log_id), payload))
}

/// Payload bytes of the entries in a request: what the data-rate metric counts.
pub fn payload_bytes(entries: &[pb::Entry]) -> u64 {
    entries
        .iter()
        .map(|e| match &e.payload {
            Some(pb::entry::Payload::Command(b) | pb::entry::Payload::Membership(b)) => b.len() as u64,
            None => 0,
        })
        .sum()
}

pub fn append_to_wire(
    group: u32,
    stream: u64,
    heartbeat: bool,
    request: AppendEntriesRequest<TypeConfig>,
) -> Result<pb::AppendRequest, WireError> {
    Ok(pb::AppendRequest {
        group,
        stream,
        heartbeat,
        close: false,
        read_lease_ms: 0,
        confirms_reads: false,
        vote: Some(vote_to_wire(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_wire),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_wire),
        entries: request.entries.into_iter().map(|e| entry_to_wire(group, e)).collect::<Result<_, _>>()?,
    })
}

pub fn append_from_wire(request: pb::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let group = request.group;
    let vote = request.vote.as_ref().ok_or_else(|| missing(group, "vote"))?;
    check_positions(&request)?;
    Ok(AppendEntriesRequest {
        vote: vote_from_wire(vote),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_from_wire),
        leader_commit: request.leader_commit.as_ref().map(log_id_from_wire),
        entries: request.entries.into_iter().map(|e| entry_from_wire(group, e)).collect::<Result<_, _>>()?,
    })
}

/// openraft assumes that entries are contiguous from `prev_log_id` on, and that indexes do not overflow.
fn check_positions(request: &pb::AppendRequest) -> Result<(), WireError> {
    let group = request.group;
    let in_range = |id: &pb::LogId| match id.index {
        index if index > INDEX_MAX => {
            Err(WireError(format!("message of group {group}: log index {index} is out of range")))
        }
        index => Ok(index),
    };
    if let Some(commit) = &request.leader_commit {
        in_range(commit)?;
        // A follower would commit whatever it has at the index of a newer leader's commit.
        if let Some(vote) = &request.vote
            && (commit.term, commit.node_id) > (vote.term, vote.node_id)
        {
            return Err(WireError(format!(
                "message of group {group}: a leader of term {} reports a commit of term {}; its stream is stale",
                vote.term, commit.term
            )));
        }
    }
    let mut expected = request.prev_log_id.as_ref().map(in_range).transpose()?.map_or(0, |prev| prev + 1);
    for id in request.entries.iter().filter_map(|entry| entry.log_id.as_ref()) {
        let found = in_range(id)?;
        if found != expected {
            return Err(WireError(format!(
                "message of group {group}: entry {found} where {expected} must come next"
            )));
        }
        expected = found + 1;
    }
    Ok(())
}

/// A rejection closes its stream.
pub fn append_result_to_wire(
    group: u32,
    stream: u64,
    response: &AppendResult<TypeConfig>,
) -> pb::AppendResult {
    use pb::append_result::Result as R;
    let (result, hint) = match response {
        Ok(matched) => (R::Matched(pb::Matched { log_id: matched.as_ref().map(log_id_to_wire) }), None),
        Err(AppendError::Conflict { log_id, hint }) => (R::Conflict(log_id_to_wire(log_id)), hint.as_ref()),
        Err(AppendError::HigherVote(vote)) => (R::HigherVote(vote_to_wire(vote)), None),
    };
    let hint =
        hint.map(|hint| pb::ConflictHint { log_ids: hint.log_ids.iter().map(log_id_to_wire).collect() });
    pb::AppendResult { group, stream, closed: response.is_err(), result: Some(result), hint }
}

/// `Err` carries the peer's reason for refusing the request.
pub fn append_result_from_wire(response: pb::AppendResult) -> Result<AppendResult<TypeConfig>, String> {
    use pb::append_result::Result as R;
    match response.result {
        Some(R::Matched(m)) => Ok(Ok(m.log_id.as_ref().map(log_id_from_wire))),
        Some(R::Conflict(id)) => {
            let hint = response.hint.filter(|hint| hint.log_ids.iter().all(|id| id.index <= INDEX_MAX));
            let hint =
                hint.map(|hint| ConflictHint::new(hint.log_ids.iter().map(log_id_from_wire).collect()));
            Ok(Err(AppendError::Conflict { log_id: log_id_from_wire(&id), hint }))
        }
        Some(R::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote_from_wire(&vote)))),
        Some(R::Unavailable(reason)) => Err(reason),
        None => Err("the peer closed the stream".to_owned()),
    }
}

pub fn vote_request_to_wire(
    group: u32,
    pre_vote: bool,
    request: &VoteRequest<TypeConfig>,
) -> pb::VoteRequest {
    pb::VoteRequest {
        group,
        pre_vote,
        vote: Some(vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_wire),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        transfer_from: request.leadership_transfer_from.as_ref().map(vote_to_wire),
    }
}

pub fn vote_request_from_wire(request: &pb::VoteRequest) -> Result<VoteRequest<TypeConfig>, WireError> {
    let vote = request.vote.as_ref().ok_or_else(|| missing(request.group, "vote"))?;
    let mut out = VoteRequest::new(vote_from_wire(vote), request.last_log_id.as_ref().map(log_id_from_wire));
    out.leadership_transfer_from = request.transfer_from.as_ref().map(vote_from_wire);
    Ok(out)
}

pub fn vote_response_to_wire(response: &VoteResponse<TypeConfig>) -> pb::VoteResponse {
    pb::VoteResponse {
        vote: Some(vote_to_wire(&response.vote)),
        last_log_id: response.last_log_id.as_ref().map(log_id_to_wire),
        granted: response.vote_granted,
    }
}

pub fn vote_response_from_wire(
    group: u32,
    response: &pb::VoteResponse,
) -> Result<VoteResponse<TypeConfig>, WireError> {
    let vote = response.vote.as_ref().ok_or_else(|| missing(group, "vote"))?;
    let last_log_id = response.last_log_id.as_ref().map(log_id_from_wire);
    Ok(VoteResponse::new(vote_from_wire(vote), last_log_id, response.granted))
}

pub fn transfer_to_wire(
    group: u32,
    request: &TransferLeaderRequest<TypeConfig>,
) -> pb::TransferLeaderRequest {
    pb::TransferLeaderRequest {
        group,
        from_leader: Some(vote_to_wire(request.from_leader())),
        to_node_id: *request.to_node_id(),
        last_log_id: request.last_log_id().map(log_id_to_wire),
        positions: Vec::new(),
    }
}

pub fn transfer_from_wire(
    request: &pb::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<TypeConfig>, WireError> {
    let from = request.from_leader.as_ref().ok_or_else(|| missing(request.group, "leader"))?;
    let last_log_id = request.last_log_id.as_ref().map(log_id_from_wire);
    Ok(TransferLeaderRequest::new(vote_from_wire(from), request.to_node_id, last_log_id))
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::type_config::raft::LogId;

    use super::*;

    fn log_id(term: u64, node: u64, index: u64) -> LogId {
        LogId::new(LeaderId::new(term, node).to_committed(), index)
    }

    #[test]
    fn a_transfer_survives_the_wire() {
        let mut request = VoteRequest::<TypeConfig>::new(Vote::new(7, 2), Some(log_id(6, 1, 40)));
        for leader in [None, Some(Vote::new_committed(6, 1))] {
            request.leadership_transfer_from = leader;
            let received = vote_request_from_wire(&vote_request_to_wire(3, false, &request)).unwrap();
            assert_eq!(received.leadership_transfer_from, leader);
        }
    }

    #[test]
    fn a_conflict_keeps_its_hint() {
        for ids in [None, Some(vec![]), Some(vec![log_id(5, 1, 30), log_id(6, 1, 38)])] {
            let conflict =
                Err(AppendError::Conflict { log_id: log_id(6, 1, 40), hint: ids.map(ConflictHint::new) });
            assert_eq!(append_result_from_wire(append_result_to_wire(1, 1, &conflict)), Ok(conflict));
        }
    }

    #[test]
    fn every_kind_of_entry_survives_the_wire() {
        let membership = openraft::Membership::new_with_defaults(vec![[0u64, 1, 2].into()], []);
        let entries = vec![
            Entry::new(log_id(1, 0, 1), EntryPayload::Membership(membership)),
            Entry::new(log_id(1, 0, 2), EntryPayload::Blank),
            Entry::new(log_id(2, 1, 3), EntryPayload::Normal(Command(bytes::Bytes::from_static(b"abc")))),
        ];
        let request = AppendEntriesRequest::<TypeConfig> {
            vote: Vote::new_committed(2, 1),
            prev_log_id: Some(log_id(1, 0, 0)),
            leader_commit: Some(log_id(1, 0, 2)),
            entries: entries.clone(),
        };
        let wire = append_to_wire(9, 1, false, request).unwrap();
        let back = append_from_wire(wire).unwrap();
        assert_eq!(back.entries, entries);
        assert_eq!(back.leader_commit, Some(log_id(1, 0, 2)));
    }

    #[test]
    fn non_contiguous_entries_are_refused() {
        let entry =
            |index| pb::Entry { log_id: Some(pb::LogId { term: 1, node_id: 0, index }), payload: None };
        let request = |prev: Option<u64>, entries: &[u64]| pb::AppendRequest {
            group: 4,
            vote: Some(pb::RaftVote { term: 1, node_id: 0, committed: true }),
            prev_log_id: prev.map(|index| pb::LogId { term: 1, node_id: 0, index }),
            entries: entries.iter().copied().map(entry).collect(),
            ..Default::default()
        };
        assert!(append_from_wire(request(None, &[0, 1])).is_ok());
        assert!(append_from_wire(request(Some(6), &[7, 8, 9])).is_ok());
        for (prev, entries) in [
            (None, &[1][..]),
            (Some(6), &[6]),
            (Some(6), &[7, 9]),
            (Some(u64::MAX), &[]),
            (Some(u64::MAX - 1), &[u64::MAX]),
        ] {
            assert!(append_from_wire(request(prev, entries)).is_err(), "{prev:?} {entries:?}");
        }
    }

    #[test]
    fn a_commit_of_a_later_leader_is_refused() {
        for (commit, is_accepted) in [((1, 1), true), ((1, 0), true), ((1, 2), false), ((3, 0), false)] {
            let (term, node_id) = commit;
            let request = pb::AppendRequest {
                vote: Some(pb::RaftVote { term: 1, node_id: 1, committed: true }),
                leader_commit: Some(pb::LogId { term, node_id, index: 9 }),
                ..Default::default()
            };
            assert_eq!(append_from_wire(request).is_ok(), is_accepted, "{commit:?}");
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::prelude::ProptestConfig::with_cases(2_000))]

        #[test]
        fn arbitrary_bytes_cause_no_panic(
            bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..400),
        ) {
            crate::fuzz::messages(&bytes);
        }
    }

    #[test]
    fn a_request_without_a_vote_is_an_error_not_a_panic() {
        let error = append_from_wire(pb::AppendRequest { group: 4, ..Default::default() }).unwrap_err();
        assert!(error.to_string().contains("group 4"), "{error}");
    }
}
