//! Connects the Redis state machine to the connections that wait for its replies.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use strandline_engine::{Changes, Entry, EntryKind, Error, Index, Result, StateMachine};
use strandline_redis::state::machine::{self, RedisMachine};
use strandline_replication::group::{Machine as _, PeerAddresses, ReplyBuffer, nodes};

use crate::replicaof::replicas::Replicas;
use crate::runtime::submission::Answers;

/// The kind of the entries that change the list of nodes.
pub const ADDRESSES: EntryKind = EntryKind(17);

/// The reply to a write whose outcome is unknown. Clients do not retry on this error code.
pub const UNKNOWN_REPLY: &[u8] =
    b"-UNKNOWN the outcome of this write is not known: read before writing again\r\n";

/// The state that the machine shares with the connections.
#[derive(Debug, Default)]
pub struct Shared {
    /// The databases and the value cache.
    pub redis: Arc<machine::Shared>,
    /// The replicas that follow this node.
    pub feeds: Replicas,
    /// Why the store has stopped, if it has.
    pub stopped: OnceLock<String>,
    book: Mutex<Option<PeerAddresses>>,
}

impl Shared {
    /// Takes the list of nodes that was applied last.
    pub fn take_book(&self) -> Option<PeerAddresses> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    fn put_book(&self, book: &PeerAddresses) {
        *self.book.lock().unwrap_or_else(PoisonError::into_inner) = Some(book.clone());
    }
}

/// Applies entries and delivers their replies.
#[derive(Debug)]
pub struct Machine {
    inner: RedisMachine,
    book: PeerAddresses,
    answers: Answers,
    shared: Arc<Shared>,
}

impl Machine {
    /// Creates a machine with all databases empty.
    pub fn new(answers: Answers, shared: Arc<Shared>) -> Self {
        Self {
            inner: RedisMachine::new(shared.redis.clone()),
            book: PeerAddresses::default(),
            answers,
            shared,
        }
    }
}

fn malformed() -> Error {
    Error::Malformed { what: "list of nodes", offset: 0, reason: "it cannot be decoded".into() }
}

impl StateMachine for Machine {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        if entry.header.kind == ADDRESSES {
            let (id_last, list) = entry.command.split_first_chunk().ok_or_else(malformed)?;
            let list = String::from_utf8(list.to_vec()).map_err(|_| malformed())?;
            nodes::check_list(&list).map_err(|_| malformed())?;
            self.book =
                PeerAddresses { index: entry.index.0, id_last: u64::from_le_bytes(*id_last), list };
            self.shared.put_book(&self.book);
            return Ok(());
        }
        let (bytes, protocol) = self.answers.begin(entry.index, entry.header.term);
        self.inner.apply(entry, changes, ReplyBuffer { bytes, format: protocol.format() })?;
        self.answers.answered(entry.index);
        Ok(())
    }

    fn observe(&mut self, entry: &Entry<'_>) {
        if entry.header.kind != EntryKind::COMMAND {
            self.answers.settle(entry.index, entry.header.term);
        }
    }

    fn published(&mut self, index: Index) {
        self.inner.published(index);
        self.answers.deliver();
        self.shared.feeds.moved();
    }

    fn failed(&mut self, error: &Error) {
        if self.shared.stopped.set(error.to_string()).is_ok() {
            tracing::error!(%error, "the log has stopped; writes are refused, reads go on");
        }
        self.answers.give_up(UNKNOWN_REPLY);
    }

    fn state(&self) -> Vec<u8> {
        let book = self.book.encode();
        let len = u32::try_from(book.len()).expect("the list of nodes is bounded");
        [&len.to_le_bytes()[..], &book, &self.inner.state()].concat()
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let (len, rest) = state.split_first_chunk().ok_or_else(malformed)?;
        let len = usize::try_from(u32::from_le_bytes(*len)).map_err(|_| malformed())?;
        let (book, rest) = rest.split_at_checked(len).ok_or_else(malformed)?;
        self.book = PeerAddresses::decode(book).ok_or_else(malformed)?;
        self.shared.put_book(&self.book);
        self.inner.restore(rest)?;
        self.answers.give_up(UNKNOWN_REPLY);
        Ok(())
    }
}
