//! Converts between the messages of openraft and the protobuf messages in `proto/mesarch/raft.proto`.
//!
//! Protobuf has no required fields, so the conversions from protobuf return an error if a field is missing.

use std::collections::BTreeMap;
use std::time::Duration;

use mesarch_consensus_core::digest_comparison::{CHECKPOINTS_KEPT, Checkpoint};
use mesarch_consensus_core::election::{Annotations, Claim, Heartbeat};
use mesarch_consensus_core::handover::{AgentContacts, Trouble, Vitals};
use mesarch_consensus_core::reachability::Blockage;
use mesarch_proto::raft as pb;
use mesarch_storage::DiskId;
use mesarch_storage::codec::{CodecError, EntryKind, entry_of, payload_parts};
use mesarch_storage::types::{Entry, LogId, Types, Vote, log_id, vote};
use mesarch_types::NodeId;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, VoteRequest, VoteResponse,
};

/// Error for a message that a master of this version never sends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MessageError {
    #[error("the field {0} is missing or has no known value")]
    Missing(&'static str),
    #[error(transparent)]
    Payload(#[from] CodecError),
}

pub(crate) fn to_log_id(id: &LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, index: id.index }
}

pub(super) fn log_id_of(id: pb::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn to_vote(vote: &Vote) -> pb::BallotVote {
    pb::BallotVote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

pub(crate) fn vote_of(message: Option<pb::BallotVote>) -> Result<Vote, MessageError> {
    let message = message.ok_or(MessageError::Missing("vote"))?;
    Ok(vote(message.term, message.node, message.committed))
}

fn to_entry(entry: &Entry) -> pb::Entry {
    let (kind, data) = payload_parts(&entry.payload);
    let kind = match kind {
        EntryKind::Blank => pb::EntryKind::Blank,
        EntryKind::Commands => pb::EntryKind::Commands,
        EntryKind::Membership => pb::EntryKind::Membership,
    };
    pb::Entry { id: Some(to_log_id(&entry.log_id)), kind: kind.into(), data }
}

fn entry_from(message: pb::Entry) -> Result<Entry, MessageError> {
    let kind = match message.kind() {
        pb::EntryKind::Blank => EntryKind::Blank,
        pb::EntryKind::Commands => EntryKind::Commands,
        pb::EntryKind::Membership => EntryKind::Membership,
        pb::EntryKind::Unspecified => return Err(MessageError::Missing("kind")),
    };
    let id = message.id.ok_or(MessageError::Missing("id"))?;
    Ok(entry_of(log_id_of(id), kind, message.data)?)
}

pub(crate) fn to_append(request: &AppendEntriesRequest<Types>) -> pb::AppendRequest {
    pb::AppendRequest {
        vote: Some(to_vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(to_log_id),
        entries: request.entries.iter().map(to_entry).collect(),
        leader_commit: request.leader_commit.as_ref().map(to_log_id),
    }
}

pub(crate) fn append_of(message: pb::AppendRequest) -> Result<AppendEntriesRequest<Types>, MessageError> {
    Ok(AppendEntriesRequest {
        vote: vote_of(message.vote)?,
        prev_log_id: message.previous.map(log_id_of),
        entries: message.entries.into_iter().map(entry_from).collect::<Result<_, _>>()?,
        leader_commit: message.leader_commit.map(log_id_of),
    })
}

pub(crate) fn to_append_reply(result: &AppendResult<Types>, behind: Duration) -> pb::AppendReply {
    let mut reply = pb::AppendReply { behind_ms: to_ms(behind), ..Default::default() };
    match result {
        Ok(last) => {
            reply.set_status(pb::AppendStatus::Stored);
            reply.last = last.as_ref().map(to_log_id);
        }
        Err(AppendError::Conflict { log_id, hint }) => {
            reply.set_status(pb::AppendStatus::Conflict);
            reply.last = Some(to_log_id(log_id));
            reply.hint = hint.as_ref().map(to_hint);
        }
        Err(AppendError::HigherVote(vote)) => {
            reply.set_status(pb::AppendStatus::HigherVote);
            reply.vote = Some(to_vote(vote));
        }
    }
    reply
}

fn to_hint(hint: &ConflictHint<Types>) -> pb::ConflictHint {
    pb::ConflictHint { entries: hint.log_ids.iter().map(to_log_id).collect() }
}

fn hint_of(message: pb::ConflictHint) -> ConflictHint<Types> {
    ConflictHint::new(message.entries.into_iter().map(log_id_of).collect())
}

pub(crate) fn append_reply_of(reply: pb::AppendReply) -> Result<AppendResult<Types>, MessageError> {
    match reply.status() {
        pb::AppendStatus::Stored => Ok(Ok(reply.last.map(log_id_of))),
        pb::AppendStatus::Conflict => {
            let last = reply.last.ok_or(MessageError::Missing("last"))?;
            Ok(Err(AppendError::Conflict { log_id: log_id_of(last), hint: reply.hint.map(hint_of) }))
        }
        pb::AppendStatus::HigherVote => Ok(Err(AppendError::HigherVote(vote_of(reply.vote)?))),
        pb::AppendStatus::Unspecified => Err(MessageError::Missing("status")),
    }
}

pub(crate) fn to_vote_request(request: &VoteRequest<Types>) -> pb::VoteRequest {
    let vote = Some(to_vote(&request.vote));
    let last = request.last_log_id.as_ref().map(to_log_id);
    pb::VoteRequest { vote, last, process: Default::default() }
}

pub(crate) fn vote_request_of(message: pb::VoteRequest) -> Result<VoteRequest<Types>, MessageError> {
    Ok(VoteRequest::new(vote_of(message.vote)?, message.last.map(log_id_of)))
}

pub(crate) fn to_vote_reply(response: &VoteResponse<Types>) -> pb::VoteReply {
    pb::VoteReply {
        vote: Some(to_vote(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(to_log_id),
    }
}

pub(crate) fn vote_reply_of(reply: pb::VoteReply) -> Result<VoteResponse<Types>, MessageError> {
    Ok(VoteResponse::new(vote_of(reply.vote)?, reply.last.map(log_id_of), reply.granted))
}

fn to_ms(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

pub(crate) fn ms_of(ms: u32) -> Duration {
    Duration::from_millis(ms.into())
}

pub(crate) fn to_heartbeat(
    Heartbeat { term, claim, vitals, unreached, trouble, annotations, leaderless }: Heartbeat,
) -> pb::Heartbeat {
    let nodes_with = |wanted: Blockage| -> Vec<u64> {
        unreached.iter().filter(|(_, blockage)| **blockage == wanted).map(|(node, _)| node.0).collect()
    };
    let claim = match claim {
        Claim::None => None,
        Claim::Leads => Some(pb::heartbeat::Claim::Leads(true)),
        Claim::Resigns(successor) => Some(pb::heartbeat::Claim::Successor(successor)),
    };

    pb::Heartbeat {
        term,
        claim,
        delay_ms: to_ms(vitals.delay),
        quorum_delay_ms: to_ms(vitals.quorum_delay),
        stall_ms: to_ms(vitals.stall),
        lacks_resources: vitals.lacks_resources,
        recent_agents: vitals.agents.recent,
        steady_agents: vitals.agents.steady,
        is_on_probation: vitals.is_on_probation,
        is_misplaced: vitals.is_misplaced,
        unreached: nodes_with(Blockage::All),
        unreached_by_large_packets: nodes_with(Blockage::LargePackets),
        trouble: trouble.map(Trouble::label).unwrap_or_default().to_owned(),
        leaderless_ms: leaderless.map(|time| time.as_nanos().div_ceil(1_000_000) as u64),
        hostname: annotations.hostname.as_deref().map(str::to_owned),
        domain: annotations.domain.as_deref().map(str::to_owned),
        violated_invariant: annotations.violated_invariant.as_deref().map(str::to_owned),
        kept_history: annotations.kept_history,
    }
}

pub(crate) fn heartbeat_of(message: pb::Heartbeat) -> Heartbeat {
    let claim = match message.claim {
        None | Some(pb::heartbeat::Claim::Leads(false)) => Claim::None,
        Some(pb::heartbeat::Claim::Leads(true)) => Claim::Leads,
        Some(pb::heartbeat::Claim::Successor(successor)) => Claim::Resigns(successor),
    };

    let reaches_quorum = message.quorum_delay_ms != u32::MAX;
    let vitals = Vitals {
        delay: ms_of(message.delay_ms),
        quorum_delay: if reaches_quorum { ms_of(message.quorum_delay_ms) } else { Duration::MAX },
        stall: ms_of(message.stall_ms),
        lacks_resources: message.lacks_resources,
        agents: AgentContacts { recent: message.recent_agents, steady: message.steady_agents, registered: 0 },
        is_on_probation: message.is_on_probation,
        is_misplaced: message.is_misplaced,
    };

    let by_all = message.unreached.iter().map(|node| (NodeId(*node), Blockage::All));
    let by_large =
        message.unreached_by_large_packets.iter().map(|node| (NodeId(*node), Blockage::LargePackets));
    let unreached = by_all.chain(by_large).collect();

    let trouble = Trouble::from_label(&message.trouble);
    let annotations = Annotations {
        hostname: message.hostname.map(Into::into),
        domain: message.domain.map(Into::into),
        violated_invariant: message.violated_invariant.map(Into::into),
        kept_history: message.kept_history,
    };
    let leaderless = message.leaderless_ms.map(Duration::from_millis);
    Heartbeat { term: message.term, claim, vitals, unreached, trouble, annotations, leaderless }
}

pub(crate) fn to_digests(checkpoints: &[Checkpoint]) -> pb::Digests {
    let digests = checkpoints.iter().map(|checkpoint| pb::StateDigest {
        index: checkpoint.index,
        digest: checkpoint.digest.to_le_bytes().to_vec().into(),
        term: None,
    });
    pb::Digests { digests: digests.collect() }
}

/// Converts state digests. Only the newest [`CHECKPOINTS_KEPT`] are used.
pub(crate) fn digests_of(message: pb::Digests) -> Result<Vec<Checkpoint>, MessageError> {
    let skip = message.digests.len().saturating_sub(CHECKPOINTS_KEPT);
    let newest = message.digests.into_iter().skip(skip).map(|item| {
        let bytes = <[u8; 16]>::try_from(&item.digest[..]).map_err(|_| MessageError::Missing("digest"))?;
        Ok(Checkpoint { index: item.index, digest: u128::from_le_bytes(bytes) })
    });
    newest.collect()
}

/// Returns the feature level. Levels start at 1, so 0 means that the field is missing.
pub(crate) fn level_of(message: pb::KnownLevelReply) -> Result<u32, MessageError> {
    if message.level == 0 { Err(MessageError::Missing("level")) } else { Ok(message.level) }
}

pub(crate) fn to_disks(known: &BTreeMap<u64, DiskId>) -> pb::NodeDisks {
    let disks = known.iter().map(|(node, disk)| pb::NodeDisk { node: *node, disk: disk.0.to_vec().into() });
    pb::NodeDisks { disks: disks.collect() }
}

pub(crate) fn disks_of(message: pb::NodeDisks) -> Result<BTreeMap<u64, DiskId>, MessageError> {
    let disks = message.disks.into_iter().map(|item| {
        let bytes = <[u8; 16]>::try_from(&item.disk[..]).map_err(|_| MessageError::Missing("disk"))?;
        Ok((item.node, DiskId(bytes)))
    });
    disks.collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use mesarch_storage::types::Membership;
    use mesarch_storage::{NodeInfo, Payload};
    use openraft::EntryPayload;

    use super::*;

    #[test]
    fn appends_with_all_kinds_of_entries_survive_encoding() {
        let members =
            Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, NodeInfo::default())])).unwrap();
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(Payload(Bytes::from_static(b"x"))),
            EntryPayload::Membership(members),
        ];
        let entry = |(index, payload)| Entry { log_id: log_id(3, index), payload };
        let request = AppendEntriesRequest::<Types> {
            vote: vote(3, 1, true),
            prev_log_id: Some(log_id(2, 4)),
            entries: (5..).zip(payloads).map(entry).collect(),
            leader_commit: None,
        };
        let back = append_of(to_append(&request)).unwrap();
        assert_eq!((back.vote, back.prev_log_id), (request.vote, request.prev_log_id));
        assert_eq!((back.entries, back.leader_commit), (request.entries, None));
    }

    #[test]
    fn append_answers_survive_encoding() {
        let higher = vote(9, 2, false);
        for result in [
            Ok(None),
            Ok(Some(log_id(1, 2))),
            Err(AppendError::Conflict { log_id: log_id(1, 2), hint: None }),
            Err(AppendError::Conflict { log_id: log_id(1, 2), hint: Some(ConflictHint::new(vec![])) }),
            Err(AppendError::Conflict {
                log_id: log_id(2, 9),
                hint: Some(ConflictHint::new(vec![log_id(1, 4)])),
            }),
            Err(AppendError::HigherVote(higher)),
        ] {
            assert_eq!(append_reply_of(to_append_reply(&result, Duration::MAX)).unwrap(), result);
        }
    }

    #[test]
    fn heartbeats_survive_encoding() {
        let agents = AgentContacts { recent: 4, steady: 3, registered: 0 };
        let vitals = Vitals {
            delay: ms_of(1),
            quorum_delay: ms_of(5),
            stall: ms_of(2),
            lacks_resources: true,
            agents,
            is_on_probation: false,
            is_misplaced: true,
        };
        for claim in [Claim::None, Claim::Leads, Claim::Resigns(2)] {
            let unreached = [(NodeId(2), Blockage::All), (NodeId(3), Blockage::LargePackets)].into();
            let annotations = Annotations {
                hostname: Some("m1".into()),
                domain: Some("eu/a".into()),
                violated_invariant: Some("rule".into()),
                kept_history: Some(30),
            };
            let heartbeat = Heartbeat {
                term: 7,
                claim,
                vitals,
                unreached,
                trouble: Some(Trouble::Stalled),
                annotations,
                leaderless: Some(ms_of(9)),
            };
            assert_eq!(heartbeat_of(to_heartbeat(heartbeat.clone())), heartbeat);
        }
    }

    #[test]
    fn the_loss_of_the_quorum_survives_encoding() {
        let vitals = Vitals { quorum_delay: Duration::MAX, ..Vitals::default() };
        assert_eq!(heartbeat_of(to_heartbeat(Heartbeat { vitals, ..Heartbeat::default() })).vitals, vitals);
    }

    #[test]
    fn votes_survive_encoding() {
        let request = VoteRequest::<Types>::new(vote(3, 1, false), Some(log_id(2, 2)));
        assert_eq!(vote_request_of(to_vote_request(&request)).unwrap(), request);
        let response = VoteResponse::<Types>::new(vote(3, 1, false), None, true);
        assert_eq!(vote_reply_of(to_vote_reply(&response)).unwrap(), response);
    }

    #[test]
    fn only_the_newest_digests_are_encoded() {
        let many: Vec<_> =
            (0..100).map(|index| Checkpoint { index, digest: u128::MAX - u128::from(index) }).collect();
        assert_eq!(digests_of(to_digests(&many)).unwrap(), many[100 - CHECKPOINTS_KEPT..]);
        assert_eq!(digests_of(to_digests(&many[..2])).unwrap(), many[..2]);
    }

    #[test]
    fn disk_ids_survive_encoding() {
        let known = BTreeMap::from([(1, DiskId([1; 16])), (7, DiskId([7; 16]))]);
        assert_eq!(disks_of(to_disks(&known)).unwrap(), known);
    }

    #[test]
    fn messages_with_missing_fields_are_rejected() {
        assert!(append_of(pb::AppendRequest::default()).is_err());
        let entry = pb::Entry { id: None, kind: pb::EntryKind::Blank.into(), data: Bytes::new() };
        let append = pb::AppendRequest { vote: Some(to_vote(&vote(1, 1, true))), ..Default::default() };
        assert!(append_of(pb::AppendRequest { entries: vec![entry], ..append.clone() }).is_err());
        assert!(append_of(append).is_ok());
        assert!(vote_request_of(pb::VoteRequest::default()).is_err());
        assert!(vote_reply_of(pb::VoteReply::default()).is_err());
        assert!(append_reply_of(pb::AppendReply::default()).is_err());
        assert!(digests_of(pb::Digests { digests: vec![pb::StateDigest::default()] }).is_err());
        assert!(level_of(pb::KnownLevelReply::default()).is_err());
        assert!(disks_of(pb::NodeDisks { disks: vec![pb::NodeDisk::default()] }).is_err());
    }
}
