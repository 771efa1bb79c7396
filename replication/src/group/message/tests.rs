//! Round trips of every kind of message, and the rejection of corrupt ones.

use super::*;
use crate::group::NodeId;
use crate::{
    FileOffer, History, Index, Member, MemberRole, Membership, Message, ReplicaId, SnapshotBody,
    Term, TermStart, VoteKind, golden,
};

const GROUP: GroupId = GroupId(5);
const HOP: Hop = Hop { from: NodeId(1), to: NodeId(2), lag_entries: 3, lag_bytes: 4, lag_ms: 5 };

fn bodies() -> Vec<Body> {
    let context = Bytes::from_static(b"12345678");
    let committed = Index(5);
    let committed_term = Term(2);
    let members = [1, 2, 3].map(|id| Member { id: ReplicaId(id), role: MemberRole::Voter });
    vec![
        Body::Append {
            previous: Index(7),
            previous_term: Term(3),
            committed,
            entries: vec![Bytes::from_static(&[1; 32]), Bytes::new(), Bytes::from_static(b"ab")],
        },
        Body::Appended { last: Index(u64::MAX), committed },
        Body::AppendRefused { previous: Index(9), hint: Index(4), hint_term: Term(1), committed },
        Body::Heartbeat { committed, context: context.clone(), lease_ticks: 15 },
        Body::HeartbeatAnswer { committed, context: Bytes::new() },
        Body::VoteRequest {
            kind: VoteKind::Pre,
            last: Index(3),
            last_term: Term(9),
            committed,
            committed_term,
            is_transfer: true,
            incarnation: 7,
        },
        Body::VoteAnswer {
            kind: VoteKind::Real,
            granted: true,
            committed,
            committed_term,
            lost_in: Term(8),
            incarnation: 8,
        },
        Body::DiskFull { room: 1 << 20, spare: 1 << 33 },
        Body::Probe { nonce: u64::MAX, last: Index(3) },
        Body::ProbeAnswer { nonce: 5, last: Index(3), has_led: true },
        Body::RepairRequest {
            first: Index(4),
            end: Index(9),
            before_term: Term(1),
            end_term: Term(2),
            is_tail: true,
        },
        Body::Repair {
            end_term: Term(2),
            first: Index(4),
            entries: vec![Bytes::from_static(b"an entry")],
            is_leader: true,
            is_trimmed: false,
            is_tail: true,
        },
        Body::TimeoutNow,
        Body::ReadRequest { context: context.clone() },
        Body::ReadAnswer { index: Index(8), context },
        Body::Snapshot(SnapshotBody::Offer {
            id: 77,
            index: Index(100),
            term: Term(4),
            membership: Membership::new(&members),
            files: vec![FileOffer { name: "1.table".into(), len: 1 << 33, checksum: 0xdead_beef }],
        }),
        Body::Snapshot(SnapshotBody::Fetch { id: 77, file: 1, offset: 4096, len: 65536 }),
        Body::Snapshot(SnapshotBody::Chunk {
            id: 77,
            file: 1,
            offset: 4096,
            bytes: Bytes::from_static(b"a part of a table"),
        }),
        Body::Snapshot(SnapshotBody::Done { id: 77, installed: true }),
        Body::Snapshot(SnapshotBody::Gone { id: 77 }),
        Body::Snapshot(SnapshotBody::Wanted { index: Index(900) }),
    ]
}

fn envelope(body: Body) -> Envelope {
    let start = |first, term| TermStart { first: Index(first), term: Term(term), mark: 70 + term };
    let history = match body {
        Body::Append { .. } => History { is_leader: true, terms: vec![start(1, 3), start(8, 6)] },
        Body::Repair { .. } => History { is_leader: false, terms: vec![start(1, 2)] },
        _ => History::default(),
    };
    let message = Message { term: Term(6), body };
    Envelope { from: ReplicaId(1), to: ReplicaId(2), cluster: 1, message, history }
}

fn raft_messages() -> Vec<PeerMessage> {
    bodies().into_iter().map(envelope).map(PeerMessage::Raft).collect()
}

fn append_and_ack() -> [Envelope; 2] {
    [0, 1].map(|at| envelope(bodies().remove(at)))
}

fn mode_messages() -> Vec<PeerMessage> {
    let [append, ack] = append_and_ack();
    let messages = [
        ModeMessage::Relay { append, rest: vec![ReplicaId(7 << 32 | 3)] },
        ModeMessage::Acks(vec![RelayedAck { envelope: ack, hops: 2 }; 2]),
        ModeMessage::Layout { term: Term(3), hops: vec![HOP] },
        ModeMessage::Report { term: Term(3), map_version: 9, suspected: vec![NodeId(4)] },
    ];
    messages.map(PeerMessage::Mode).into()
}

fn group_messages() -> Vec<PeerMessage> {
    let last = LogId { index: Index(9), term: 1 << 33 };
    let entries = vec![b"one".to_vec(), Vec::new(), b"three".to_vec()];
    let number = ForwardNumber { incarnation: 1 << 48, sequence: 2 };
    let mut messages = vec![
        PeerMessage::Forward { id: 1 << 40, number, term: 3, format: 1, entries },
        PeerMessage::Time(ClockReport { wants_answer: true, ..ClockReport::default() }),
        PeerMessage::Time(ClockReport {
            sent_us: 1,
            echo_us: Some(2),
            wall_ms: 1 << 41,
            group_ms: Some(1 << 40),
            is_agreed: true,
            wants_answer: false,
            wrong_clocks: vec![WrongClock { node: NodeId(3), ahead_ms: -2000 }],
        }),
        PeerMessage::Busy,
        PeerMessage::Congested,
        PeerMessage::SlowDisk(1 << 20),
        PeerMessage::SlowStore(1 << 20),
        PeerMessage::HungDisk,
        PeerMessage::Recovered,
        PeerMessage::Impaired {
            impairment: Impairment::NoMachine,
            version: 6,
            reason: "none".into(),
        },
        PeerMessage::Backlog(Backlog { rate: Some(1 << 24), has_waiting_writers: false }),
        PeerMessage::Backlog(Backlog { rate: None, has_waiting_writers: true }),
        PeerMessage::WriteRate(1 << 23),
        PeerMessage::Broadcast { term: 3, serial: 7, bytes: b"news".to_vec() },
        PeerMessage::BroadcastCount { term: 3, count: 7 },
        PeerMessage::ForwardQuery { term: 3, incarnation: 1 << 48, forwards: vec![(5, 1), (6, 2)] },
        PeerMessage::WaitRequest { id: 9, entry: last },
    ];
    for copies in [None, Some(Copies::default()), Some(Copies { on_leader: true, replicas: 2 })] {
        messages.push(PeerMessage::WaitReply { id: 9, copies });
    }
    let refusals = [
        Refusal::Overwritten,
        Refusal::Overloaded,
        Refusal::Deferred,
        Refusal::Busy,
        Refusal::Stalled,
        Refusal::ExecutorStalled,
        Refusal::DiskFull,
        Refusal::NoLeader,
        Refusal::LeaderUnreachable(NodeId(4)),
        Refusal::Invalid("no".into()),
        Refusal::TooFewInSync { in_sync: 1, min: 2 },
    ];
    let failures = refusals.into_iter().map(Failure::Refused).chain([Failure::Unknown]);
    for failure in failures.map(Some).chain([None]) {
        let replies = b"+OK\r\n".to_vec();
        messages.push(PeerMessage::ForwardReply { id: 7, executed: 1, last, failure, replies });
    }
    messages
}

fn samples() -> Vec<PeerMessage> {
    [raft_messages(), mode_messages(), group_messages()].concat()
}

#[test]
fn messages_match_the_golden_files() {
    for (name, messages) in [
        ("raft-messages.txt", raft_messages()),
        ("mode-messages.txt", mode_messages()),
        ("group-messages.txt", group_messages()),
    ] {
        let encoded: Vec<_> = messages.iter().map(|message| message.encode(GROUP)).collect();
        golden::assert_matches(golden::PEER_PROTOCOL, name, &encoded);
    }
}

#[test]
fn every_message_round_trips() {
    for message in samples() {
        let bytes = message.encode(GROUP);
        assert_eq!(PeerMessage::group(&bytes), Some(GROUP));
        assert_eq!(PeerMessage::decode(bytes).unwrap(), (GROUP, message));
    }
}

#[test]
fn every_truncation_and_every_flipped_bit_is_rejected() {
    for message in samples() {
        let bytes = message.encode(GROUP);
        for len in 0..bytes.len() {
            assert!(PeerMessage::decode(bytes[..len].into()).is_err(), "{message:?} cut at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(PeerMessage::decode(flipped).is_err(), "{message:?} with bit {bit} flipped");
        }
        assert!(PeerMessage::decode([&bytes[..], b"x"].concat()).is_err(), "{message:?}");
    }
}

/// Each byte is replaced by a huge number and the checksum is corrected, which produces false
/// lengths. Decoding must neither panic nor allocate that much.
#[test]
fn declared_lengths_are_checked() {
    let huge = postcard::to_vec(&(u64::MAX >> 1)).unwrap();
    for message in samples() {
        let bytes = message.encode_without_checksum(GROUP);
        for at in 0..bytes.len() {
            let mut lying = [&bytes[..at], &huge, &bytes[at + 1..]].concat();
            lying.extend(crc32fast::hash(&lying).to_le_bytes());
            if let Ok(decoded) = PeerMessage::decode(lying) {
                assert_ne!(decoded, (GROUP, message.clone()), "byte {at}");
            }
        }
    }
}

#[test]
fn a_message_that_breaks_a_rule_of_the_protocol_is_rejected() {
    let [append, ack] = append_and_ack();
    let number = ForwardNumber { incarnation: 1, sequence: 1 };
    let forward = |entries| PeerMessage::Forward { id: 1, number, term: 1, format: 0, entries };
    let wrong_clocks = vec![WrongClock { node: NodeId(1), ahead_ms: 1 }; WRONG_CLOCKS_MAX + 1];
    let reason = "x".repeat(REASON_LEN_MAX + 1);

    for message in [
        PeerMessage::Raft(Envelope { from: ReplicaId(0), ..ack.clone() }),
        PeerMessage::Mode(ModeMessage::Relay { append: ack, rest: Vec::new() }),
        PeerMessage::Mode(ModeMessage::Acks(vec![RelayedAck { envelope: append, hops: 0 }])),
        PeerMessage::Mode(ModeMessage::Layout { term: Term(3), hops: vec![HOP; LIST_LEN_MAX + 1] }),
        forward(Vec::new()),
        forward(vec![Vec::new(); FORWARD_ENTRIES_MAX + 1]),
        PeerMessage::ForwardQuery {
            term: 1,
            incarnation: 1,
            forwards: vec![(1, 1); QUERY_LEN_MAX + 1],
        },
        PeerMessage::Time(ClockReport { wrong_clocks, ..ClockReport::default() }),
        PeerMessage::Impaired { impairment: Impairment::Stalled, version: 1, reason },
    ] {
        assert!(PeerMessage::decode(message.encode(GROUP)).is_err());
    }
}

#[test]
fn a_leader_that_closes_reports_that_there_is_none() {
    let reply = |refusal| PeerMessage::ForwardReply {
        id: 7,
        executed: 0,
        last: LogId::default(),
        failure: Some(Failure::Refused(refusal)),
        replies: Vec::new(),
    };
    let (_, decoded) = PeerMessage::decode(reply(Refusal::Closed).encode(GROUP)).unwrap();
    assert_eq!(decoded, reply(Refusal::NoLeader));
}

#[test]
fn the_entries_of_an_append_are_decoded_without_a_copy() {
    let bytes = raft_messages()[0].encode(GROUP);
    let memory = bytes.as_ptr_range();

    let (_, PeerMessage::Raft(envelope)) = PeerMessage::decode(bytes).unwrap() else { panic!() };
    let Body::Append { entries, .. } = envelope.message.body else { panic!() };
    assert!(memory.contains(&entries[0].as_ptr()));
}

#[test]
fn long_requests_and_replies_are_encoded_without_a_copy() {
    let long = vec![7; COPIED_LEN_MAX + 1];
    for mut message in group_messages() {
        match &mut message {
            PeerMessage::Forward { entries, .. } => entries.insert(1, long.clone()),
            PeerMessage::ForwardReply { replies, .. } => replies.clone_from(&long),
            _ => continue,
        }

        let expected = message.encode(GROUP);
        assert!(PeerMessage::decode(expected.clone()).unwrap().1 == message);
        assert!(PeerMessage::decode([&expected[..], b"x"].concat()).is_err());

        let (leading, end) = message.encode_without_copying(GROUP);
        assert!(leading[1] == long && [leading.concat(), end].concat() == expected);
    }
}
