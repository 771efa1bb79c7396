//! Logs each kind of connection failure once per peer and stripe, until a connection succeeds.
//!
//! A node that is down is dialed twice a second, and anyone can connect at any rate, so logging
//! every failure would flood the log.
//!
//! It also remembers which peers have mismatched settings, such as another secret, and which could
//! not be dialed for lack of a descriptor. A request that finds no leader can then name that cause
//! (`GroupHandle::explain`).

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Mutex;

use rustix::io::Errno;
use strandline_replication::group::NodeId;

use crate::sync::lock;
use crate::transport::Stripe;
use crate::transport::link::Error;

/// The connection to a peer or from one. `From(None)` is from an unknown caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    To(NodeId, Stripe),
    From(Option<NodeId>),
}

/// A difference in settings that makes a peer reject this node.
#[derive(Clone, Debug)]
enum PeerFault {
    WrongSecret,
    /// The message says what differs.
    Mismatch(String),
}

/// The failures that have been logged.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    /// Each list holds a kind at most once, so it is short.
    logged: Mutex<BTreeMap<Subject, Vec<Discriminant<Error>>>>,
    /// The last handshake failure with each peer that has no connection.
    faults: Mutex<BTreeMap<NodeId, PeerFault>>,
    /// The error for each peer whose last dial has found no free descriptor.
    without_descriptor: Mutex<BTreeMap<NodeId, String>>,
}

impl FailureLog {
    /// Records a failure, and returns whether it is the first of its kind since the last success.
    pub(super) fn is_new(&self, subject: Subject, error: &Error) -> bool {
        let kind = discriminant(error);
        let mut logged = lock(&self.logged);
        let kinds = logged.entry(subject).or_default();
        let is_new = !kinds.contains(&kind);
        if is_new {
            kinds.push(kind);
        }
        is_new
    }

    /// Logs a failure, as a warning if it is new.
    pub(super) fn report(&self, subject: Subject, error: &Error) {
        let is_new = self.is_new(subject, error);
        let lacks_descriptor = lacks_descriptor(error);
        if let Subject::To(peer, _) = subject {
            let mut peers = lock(&self.without_descriptor);
            peers.remove(&peer);
            peers.extend(lacks_descriptor.then(|| (peer, error.to_string())));
        }

        if let Subject::To(peer, _) = subject
            && (error.is_unreachable() || lacks_descriptor)
        {
            // The process that had the wrong settings has ended.
            lock(&self.faults).remove(&peer);
        } else if let Subject::To(peer, _) = subject
            && !error.is_ordinary()
        {
            let fault = match error {
                Error::Secret | Error::Protection { .. } => PeerFault::WrongSecret,
                error => PeerFault::Mismatch(error.to_string()),
            };
            lock(&self.faults).insert(peer, fault);
        }

        match subject {
            Subject::To(peer, stripe) if is_new => {
                tracing::warn!(%peer, %stripe, "cannot connect to the node: {error}")
            }
            Subject::To(peer, stripe) => {
                tracing::debug!(%peer, %stripe, "cannot connect to the node: {error}")
            }
            // Ordinary failures are already logged for the outgoing connection.
            Subject::From(Some(peer)) if is_new && !error.is_ordinary() => {
                tracing::warn!(%peer, "rejected a connection from the node: {error}");
            }
            Subject::From(None) if is_new && !error.is_ordinary() => {
                tracing::warn!("rejected a connection from an unknown peer: {error}");
            }
            Subject::From(peer) => tracing::debug!(?peer, "rejected a connection: {error}"),
        }
    }

    /// Records a successful connection, so that the next failure is logged again.
    pub(super) fn clear(&self, subject: Subject) {
        lock(&self.logged).remove(&subject);
        if let Subject::To(peer, _) = subject {
            lock(&self.faults).remove(&peer);
            lock(&self.without_descriptor).remove(&peer);
        }
    }

    pub(super) fn lack_of_descriptors(&self, peer: NodeId) -> Option<String> {
        let error = lock(&self.without_descriptor).get(&peer)?.clone();
        Some(format!("this node has no free file descriptor to reach its peers: {error}"))
    }

    /// Returns what differs, for each peer with which the last handshake has failed.
    pub(super) fn mismatches(&self) -> BTreeMap<NodeId, String> {
        let describe = |fault: &PeerFault| match fault {
            PeerFault::WrongSecret => Error::Secret.to_string(),
            PeerFault::Mismatch(reason) => reason.clone(),
        };
        lock(&self.faults).iter().map(|(peer, fault)| (*peer, describe(fault))).collect()
    }

    pub(super) fn fault(&self, peer: NodeId) -> Option<crate::Error> {
        Some(match lock(&self.faults).get(&peer)?.clone() {
            PeerFault::WrongSecret => crate::Error::WrongSecret { peer },
            PeerFault::Mismatch(reason) => crate::Error::WrongPeer { peer, reason },
        })
    }
}

/// Whether this process, or its whole system, has too many open files.
fn lacks_descriptor(error: &Error) -> bool {
    let (Error::Io { source, .. } | Error::UserKey(source)) = error else { return false };
    match Errno::from_io_error(source) {
        #[cfg(unix)]
        Some(Errno::NFILE) => true,
        errno => errno == Some(Errno::MFILE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lack_of_descriptors_is_this_nodes_fault_until_a_dial_gets_further() {
        let failures = FailureLog::default();
        let peer = NodeId(2);
        let subject = Subject::To(peer, Stripe::new(0, 2).unwrap());
        let lack = || std::io::Error::from(Errno::MFILE);
        let dial = Error::Io { operation: Error::CONNECT, source: lack() };
        for error in [dial, Error::UserKey(lack())] {
            failures.report(subject, &error);
            assert!(failures.lack_of_descriptors(peer).is_some() && failures.fault(peer).is_none());
            failures.report(subject, &Error::Timeout { operation: Error::CONNECT });
            assert_eq!(failures.lack_of_descriptors(peer), None);
        }
    }

    #[test]
    fn each_kind_of_failure_is_logged_once_per_peer_until_it_connects() {
        let failures = FailureLog::default();
        let [two, other] =
            [0, 1].map(|number| Subject::To(NodeId(2), Stripe::new(number, 2).unwrap()));
        let unknown = Subject::From(None);
        assert!(failures.is_new(two, &Error::Secret));
        assert!(!failures.is_new(two, &Error::Secret));
        assert!(failures.is_new(two, &Error::Idle), "another kind");
        assert!(!failures.is_new(two, &Error::Secret), "even after another kind");
        assert!(failures.is_new(unknown, &Error::Secret), "another node");
        assert!(failures.is_new(other, &Error::Secret), "another stripe");
        failures.clear(two);
        assert!(failures.is_new(two, &Error::Secret), "after a successful connection");
        assert!(!failures.is_new(unknown, &Error::Secret));
    }
}
