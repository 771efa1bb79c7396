//! What has been said in the log about links that fail: once for each node and kind of failure, until
//! there is a link again.
//!
//! A node that is down is called twice a second, and a stranger may call as often as he likes: a log
//! that repeats it hides the rest.

use std::collections::BTreeMap;
use std::mem::{Discriminant, discriminant};
use std::sync::{Mutex, PoisonError};

use strandline_replication::group::NodeId;

use crate::group::lock;
use crate::transport::link::Error;

/// Which connection: the one that we make, or the one that is made to us. None: from a stranger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    To(NodeId),
    From(Option<NodeId>),
}

/// A difference in settings that makes a peer reject this node.
#[derive(Clone, Debug)]
pub(crate) enum PeerFault {
    WrongSecret,
    /// The message says what differs.
    Mismatch(String),
}

/// What has been said.
#[derive(Debug, Default)]
pub(super) struct FailureLog {
    /// Invariant: no kind twice, so each list is as short as there are kinds.
    logged: Mutex<BTreeMap<Subject, Vec<Discriminant<Error>>>>,
    /// The last handshake failure with each peer that has no connection.
    faults: Mutex<BTreeMap<NodeId, PeerFault>>,
}

impl FailureLog {
    /// Whether this is to be said: it has not been since there was a link.
    pub(super) fn is_new(&self, subject: Subject, error: &Error) -> bool {
        let kind = discriminant(error);
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        let kinds = logged.entry(subject).or_default();
        let is_new = !kinds.contains(&kind);
        if is_new {
            kinds.push(kind);
        }
        is_new
    }

    /// Says why there is no link, if it has not been said.
    pub(super) fn report(&self, subject: Subject, error: &Error) {
        let is_new = self.is_new(subject, error);
        if let Subject::To(peer) = subject
            && !error.is_ordinary()
        {
            let fault = match error {
                Error::Secret | Error::Protection { .. } => PeerFault::WrongSecret,
                error => PeerFault::Mismatch(error.to_string()),
            };
            lock(&self.faults).insert(peer, fault);
        }
        match subject {
            Subject::To(peer) if is_new => tracing::warn!(%peer, "no link to the node: {error}"),
            Subject::To(peer) => tracing::debug!(%peer, "no link to the node: {error}"),
            // The other direction says it, in the same words.
            Subject::From(Some(peer)) if is_new && !error.is_ordinary() => {
                tracing::warn!(%peer, "a link from the node was refused: {error}");
            }
            Subject::From(None) if is_new && !error.is_ordinary() => {
                tracing::warn!("a link from a unknown was refused: {error}");
            }
            Subject::From(peer) => tracing::debug!(?peer, "a link was refused: {error}"),
        }
    }

    /// There is a link: what fails next is said again.
    pub(super) fn clear(&self, subject: Subject) {
        self.logged.lock().unwrap_or_else(PoisonError::into_inner).remove(&subject);
        if let Subject::To(peer) = subject {
            lock(&self.faults).remove(&peer);
        }
    }

    pub(super) fn fault(&self, peer: NodeId) -> Option<PeerFault> {
        lock(&self.faults).get(&peer).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_said_once_for_each_node_until_there_is_a_link() {
        let failures = FailureLog::default();
        let (two, unknown) = (Subject::To(NodeId(2)), Subject::From(None));
        assert!(failures.is_new(two, &Error::Secret));
        assert!(!failures.is_new(two, &Error::Secret));
        assert!(failures.is_new(two, &Error::Idle), "another kind");
        assert!(!failures.is_new(two, &Error::Secret), "though another was said since");
        assert!(failures.is_new(unknown, &Error::Secret), "another node");
        failures.clear(two);
        assert!(failures.is_new(two, &Error::Secret), "there was a link");
        assert!(!failures.is_new(unknown, &Error::Secret));
    }
}
