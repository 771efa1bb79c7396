//! Rejects messages that no correct peer would send, before Raft sees them.
//!
//! raft-rs panics when one of its invariants is broken, and a faulty peer must not be able to cause
//! that. Messages that are merely late or duplicated are valid, and Raft ignores them.

use strandline_engine::{ENTRY_HEADER_LEN, Entry, Index};

use super::Consensus;
use crate::raft::message::{Body, Envelope, READ_CONTEXT_LEN};
use crate::{Error, Result, SnapshotBody, Term};

/// The limit on terms and indexes. It leaves room to increment them without overflow.
const NUMBER_MAX: u64 = 1 << 62;
/// The limit on the context of a heartbeat or a read answer.
const CONTEXT_LEN_MAX: usize = 64;
/// The most ticks for which a heartbeat may ask a follower not to vote, to protect a lease.
const QUIET_TICKS_MAX: u32 = 1 << 20;

fn invalid<T>(reason: String) -> Result<T> {
    Err(Error::invalid_message(reason))
}

/// Checks a message to `recipient`, which belongs to `own_cluster`.
///
/// # Errors
///
/// Returns [`Error::Message`] with the reason if the message is invalid.
pub(crate) fn validate(envelope: &Envelope, recipient: &Consensus, own_cluster: u64) -> Result<()> {
    let Envelope { from, to, cluster, message, .. } = envelope;
    let own = recipient.id;
    if *cluster != own_cluster || to.0 != own {
        return invalid(format!(
            "addressed to replica {to} of cluster {cluster}, but this is replica {own} of cluster \
             {own_cluster}"
        ));
    }
    if from.0 == own || from.0 == 0 {
        return invalid(format!("invalid sender {from}"));
    }

    let term = message.term;
    if term.0 > NUMBER_MAX {
        return invalid(format!("term {term} exceeds the limit"));
    }
    // Term 0 belongs to a replica that has seen no election, which only exchanges the probes by
    // which a recovering replica learns where the logs of its peers end.
    let may_have_none = matches!(message.body, Body::Probe { .. } | Body::ProbeAnswer { .. });
    if term.0 == 0 && !may_have_none {
        return invalid("term 0 is invalid for this kind of message".into());
    }
    if exceeds_number_max(&message.body) {
        return invalid("an index or term exceeds the limit".into());
    }

    let is_current = term == recipient.term();
    let leads_term = is_current && recipient.is_leader();
    let end = Index(recipient.log().last());
    match &message.body {
        Body::Append { previous, previous_term, entries, .. } => {
            check_leader(envelope, recipient)?;
            check_entries(*previous, *previous_term, term, entries)
        }
        Body::Heartbeat { lease_ticks, .. } if *lease_ticks > QUIET_TICKS_MAX => {
            invalid(format!("a lease of {lease_ticks} ticks exceeds the limit"))
        }
        Body::Heartbeat { committed, context, .. } => {
            check_leader(envelope, recipient)?;
            check_context(context)?;
            if *committed <= end || term < recipient.term() {
                return Ok(());
            }
            invalid(format!("replica {from} commits entry {committed}, but this log ends at {end}"))
        }

        Body::Appended { last: index, .. } | Body::AppendRefused { previous: index, .. }
            if leads_term && *index > end =>
        {
            invalid(format!("entry {index} was never sent: the log ends at {end}"))
        }
        Body::TimeoutNow if is_current && recipient.leader() != Some(*from) => {
            invalid(format!("replica {from} transfers leadership but is not the leader"))
        }

        Body::ReadRequest { context } if context.len() > READ_CONTEXT_LEN => {
            invalid(format!("a read context of {} bytes is too long", context.len()))
        }
        Body::ReadAnswer { context, index } if leads_term && *index > end => {
            check_context(context)?;
            invalid("a leader received a read index beyond its log".into())
        }
        Body::ReadAnswer { context, .. } | Body::HeartbeatAnswer { context, .. } => {
            check_context(context)
        }
        _ => Ok(()),
    }
}

/// Whether an index or a term in the message exceeds [`NUMBER_MAX`].
fn exceeds_number_max(body: &Body) -> bool {
    let numbers: &[u64] = match body {
        Body::Append { previous, previous_term, committed, .. } => {
            &[previous.0, previous_term.0, committed.0]
        }
        Body::Appended { last, committed } => &[last.0, committed.0],
        Body::AppendRefused { previous, hint, hint_term, committed } => {
            &[previous.0, hint.0, hint_term.0, committed.0]
        }
        Body::VoteRequest { last, last_term, committed, committed_term, .. } => {
            &[last.0, last_term.0, committed.0, committed_term.0]
        }
        Body::VoteAnswer { committed, committed_term, .. } => &[committed.0, committed_term.0],
        Body::RepairRequest { first, end, before_term, end_term, .. } => {
            &[first.0, end.0, before_term.0, end_term.0]
        }
        Body::Heartbeat { committed: index, .. }
        | Body::HeartbeatAnswer { committed: index, .. }
        | Body::ReadAnswer { index, .. }
        | Body::Probe { last: index, .. }
        | Body::ProbeAnswer { last: index, .. }
        | Body::Repair { first: index, .. }
        | Body::Snapshot(SnapshotBody::Wanted { index }) => &[index.0],
        Body::TimeoutNow | Body::ReadRequest { .. } | Body::DiskFull { .. } | Body::Snapshot(_) => {
            &[]
        }
    };
    numbers.iter().any(|number| *number > NUMBER_MAX)
}

/// Checks that the sender does not claim a term that has another leader.
fn check_leader(Envelope { from, message, .. }: &Envelope, recipient: &Consensus) -> Result<()> {
    let term = recipient.term();
    match recipient.leader() {
        Some(leader) if message.term == term && leader != *from => invalid(format!(
            "replica {from} claims to lead term {term}, whose leader is replica {leader}"
        )),
        _ => Ok(()),
    }
}

fn check_context(context: &[u8]) -> Result<()> {
    match context.len() {
        ..=CONTEXT_LEN_MAX => Ok(()),
        len => invalid(format!("a context of {len} bytes is too long")),
    }
}

/// Checks that the entries have valid headers, and terms that do not decrease from `previous_term`
/// and do not exceed the leader's.
fn check_entries(
    previous: Index,
    previous_term: Term,
    leader_term: Term,
    entries: &[bytes::Bytes],
) -> Result<()> {
    if (previous.0 == 0) != (previous_term.0 == 0) {
        return invalid(format!("entry {previous} cannot have term {previous_term}"));
    }
    let mut term = previous_term.0;
    for (index, payload) in (previous.0 + 1..).zip(entries) {
        let entry = match Entry::decode(Index(index), payload) {
            Ok(entry) => entry,
            Err(error) => return invalid(format!("entry {index}: {error}")),
        };
        debug_assert!(payload.len() >= ENTRY_HEADER_LEN, "it was decoded");
        if entry.header.term < term || entry.header.term > leader_term.0 || entry.header.term == 0 {
            return invalid(format!(
                "entry {index} has term {}, expected {term} to {leader_term}",
                entry.header.term
            ));
        }
        term = entry.header.term;
    }
    Ok(())
}
