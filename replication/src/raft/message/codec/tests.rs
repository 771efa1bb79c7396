//! Round trips of every kind of message, and the rejection of corrupt ones.

use bytes::Bytes;

use super::*;
use crate::{Index, Member, MemberRole, Term};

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

fn encoded(envelope: &Envelope) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(envelope, &mut bytes);
    bytes
}

#[test]
fn every_message_round_trips() {
    for body in bodies() {
        let envelope = envelope(body);

        // `encode` appends to its buffer, so start with one that is not empty.
        let mut bytes = vec![0xaa];
        encode(&envelope, &mut bytes);
        assert_eq!(decode(&bytes[1..]).unwrap(), envelope);
    }
}

#[test]
fn messages_match_the_golden_file() {
    let samples: Vec<_> = bodies().into_iter().map(|body| encoded(&envelope(body))).collect();
    crate::golden::assert_matches(VERSION, "messages.txt", &samples);
}

#[test]
fn every_truncation_and_every_flipped_bit_is_rejected() {
    for body in bodies() {
        let mut bytes = encoded(&envelope(body.clone()));
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "{body:?} cut at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes).is_err(), "{body:?} with bit {bit} flipped");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
        bytes.push(0);
        assert!(decode(&bytes).is_err(), "{body:?} with a byte too many");
    }
}

/// Each byte of the body is overwritten and the checksum is corrected, which produces false
/// lengths.
#[test]
fn declared_lengths_are_checked() {
    for body in bodies() {
        let bytes = encoded(&envelope(body.clone()));
        for at in ENVELOPE_HEADER_LEN..bytes.len() {
            let mut lying = bytes.clone();
            lying[at] = 0xff;
            let sum = checksum(&lying);
            lying[CHECKSUM].copy_from_slice(&sum.to_le_bytes());
            // Decoding must not panic, and a message that decodes must encode to the same bytes.
            if let Ok(decoded) = decode(&lying) {
                assert_eq!(encoded(&decoded), lying, "{body:?} with byte {at}");
            }
        }
    }
}
