//! Matches applied entries to the proposals that wait for them.
//!
//! A proposal is a batch of consecutive entries, such as the writes of one client pipeline. The
//! proposing thread records it in the `Registry`, and the applying thread's `Matcher` takes it from
//! there. The state machine appends each reply to the proposal's buffer. When the last entry is
//! visible to readers, the proposer receives one [`Completion`].
//!
//! An entry belongs to a proposal if both its index and its term match. Terms never decrease along
//! the log, so once an entry of a later term is applied, the rest of an earlier proposal has been
//! overwritten and will never be executed.
//!
//! A follower does not know at which index the leader appends a forwarded proposal. It can still
//! learn the outcome from its own log, even if the leader dies without answering:
//!
//! 1. The follower puts a random id into the seed field of the first entry's header, and names the
//!    term in which it sends the proposal.
//! 2. The leader appends the proposal only in that term.
//! 3. If the follower applies an entry of that term with that id, the proposal is committed. If the
//!    leader has an executor, the id is instead listed in the entry of the *round*, the batch in
//!    which the executor ran the proposal, together with the replies.
//! 4. If the follower applies an entry of a later term without having seen the id, the proposal was
//!    lost, and is safe to repeat.
//!
//! A proposal must be registered before its entries can be applied.

pub(super) mod forwarding;
pub(super) mod fragments;
pub(super) mod reply_cache;
pub(super) mod sessions;

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use strandline_disk::canary;
pub(super) use strandline_disk::sync::lock;
use strandline_engine::{EntryHeader, Index};

use super::{Failure, LogId, NodeId, Refusal};

/// Entries to be appended consecutively, and the proposer that waits for their replies.
#[derive(Debug)]
pub struct Proposal {
    /// Encoded entries, each a header followed by a command. There must be at least one.
    pub entries: Vec<Vec<u8>>,
    /// Receives the outcome.
    pub waiter: Waiter,
}

/// The proposer's own description of a proposal. The group returns it unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tag {
    /// The client that waits.
    pub client: u64,
    /// Distinguishes the proposals of one client.
    pub sequence: u64,
    /// The share of the proposer's in-flight budget that the proposal holds.
    pub cost: u32,
}

/// Describes where and how to report the outcome of a proposal.
pub struct Waiter {
    /// Returned in the [`Completion`].
    pub tag: Tag,
    /// Passed to the state machine as [`ReplyBuffer::format`].
    pub format: u8,
    /// An empty buffer for the replies. A proposer can reuse the one from its last completion.
    pub replies: Vec<u8>,
    /// Receives the completion.
    pub sink: Arc<dyn CompletionSink>,
}

impl Waiter {
    /// Completes a proposal of which no entry is known to have been executed.
    pub fn fail(self, failure: Failure) {
        self.complete(0, LogId::default(), Some(failure));
    }

    /// Returns another way to complete the same proposal. Only one of the two may be used.
    pub(super) fn duplicate(&self) -> Waiter {
        Waiter { replies: Vec::new(), sink: Arc::clone(&self.sink), ..*self }
    }

    pub(super) fn complete(self, executed: u64, last: LogId, failure: Option<Failure>) {
        let Waiter { tag, replies, sink, .. } = self;
        if sink.push(Completion { tag, replies, executed, last, failure }) {
            sink.wake();
        }
    }
}

impl fmt::Debug for Waiter {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Waiter").field("tag", &self.tag).finish_non_exhaustive()
    }
}

/// The destination of a command's reply.
#[derive(Debug)]
pub struct ReplyBuffer<'a> {
    /// The machine appends the reply here. The buffer may already hold earlier replies.
    pub bytes: &'a mut Vec<u8>,
    /// The encoding that the proposer asked for, such as a protocol version. It is not in the log
    /// and is 0 on replicas where nobody waits, so it must not influence what the command writes.
    pub format: u8,
}

/// The outcome of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Completion {
    /// From the [`Waiter`].
    pub tag: Tag,
    /// The replies of the executed entries, concatenated in order.
    pub replies: Vec<u8>,
    /// How many entries, counted from the first, were committed and executed.
    pub executed: u64,
    /// The last executed entry, or the default if there is none.
    pub last: LogId,
    /// The reason why the remaining entries have no reply, or `None` if all have one.
    pub failure: Option<Failure>,
}

/// Receives completions. Its methods are called on the group's threads and must not block.
pub trait CompletionSink: Send + Sync {
    /// Stores a completion and returns whether [`wake`](Self::wake) must be called. The group
    /// pushes all completions that are ready before it wakes anyone.
    fn push(&self, completion: Completion) -> bool;

    /// Wakes the thread that takes the completions.
    fn wake(&self) {}
}

/// A sink that is polled.
impl CompletionSink for Mutex<Vec<Completion>> {
    fn push(&self, completion: Completion) -> bool {
        lock(self).push(completion);
        false
    }
}

/// A proposal whose position in the log is known.
#[derive(Debug)]
struct Pending {
    first: LogId,
    count: u64,
    executed: u64,
    waiter: Waiter,
}

/// A proposal that was sent to the leader.
#[derive(Debug)]
pub(super) struct Forwarded {
    pub(super) waiter: Waiter,
    /// The number of entries in the proposal.
    pub(super) count: u64,
    pub(super) leader: NodeId,
    /// The only term in which the leader may accept it.
    pub(super) term: u64,
    /// Its position among the proposals that this process has forwarded.
    pub(super) sequence: u64,
    /// When it was sent or its connection was last down, on the steady clock.
    pub(super) waiting_since_us: u64,
    /// The proposal is queried next at `waiting_since_us + query_age_us`.
    pub(super) query_age_us: u64,
    /// The time by which a large proposal should have reached the leader, or 0 for a small one.
    pub(super) arrival_us: u64,
    /// When the outcome is reported as unknown, on the steady clock.
    pub(super) deadline_us: u64,
    /// Whether this replica can learn the outcome from its own log. It cannot if it is a witness,
    /// which applies no commands, if a snapshot may have skipped the entries, or if it has seen
    /// them and only the leader may answer.
    pub(super) is_traceable: bool,
    /// A copy of the entries for the canary `group/forward-resent`.
    pub(super) canary_entries: Option<Vec<Vec<u8>>>,
}

/// The outcome of a forwarded proposal that has written in the round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ForwardedReply<'a> {
    /// The id that the follower chose for the proposal.
    pub(super) id: u64,
    /// The number of its requests that were executed.
    pub(super) executed: u64,
    /// `None` if they were omitted.
    pub(super) replies: Option<&'a [u8]>,
}

/// The proposals that the proposing thread passes to the applying thread.
#[derive(Debug, Default)]
pub(super) struct Registry {
    /// In the order in which they were appended.
    appended: Mutex<Vec<Pending>>,
    forwarded: Mutex<BTreeMap<u64, Forwarded>>,
    /// The size of `forwarded`, which saves a lock per entry when it is empty.
    forwarded_len: AtomicUsize,
    /// Appended proposals that have not been completed.
    unfinished: AtomicUsize,
    /// Whether fewer replicas are in sync than `min-in-sync` demands. Writes that were accepted
    /// earlier are still committed, but on too few replicas to be acknowledged.
    has_too_few_in_sync: AtomicBool,
    /// Whether a forwarded proposal must wait for the leader's reply, even after this node has
    /// applied it. Only the leader can tell whether the entry is on `min-in-sync` replicas, because
    /// this node may apply it before it learns that the in-sync set has shrunk.
    needs_leaders_reply: AtomicBool,
}

impl Registry {
    pub(super) fn register(&self, first: LogId, count: u64, waiter: Waiter) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        lock(&self.appended).push(Pending { first, count, executed: 0, waiter });
    }

    pub(super) fn set_too_few_in_sync(&self, is_too_few: bool) {
        self.has_too_few_in_sync.store(is_too_few, Ordering::Release);
    }

    pub(super) fn set_needs_leaders_reply(&self, is_needed: bool) {
        self.needs_leaders_reply.store(is_needed, Ordering::Release);
    }

    pub(super) fn has_unfinished(&self) -> bool {
        self.unfinished.load(Ordering::Relaxed) > 0
    }

    /// Gives access to the forwarded proposals, by id. The thread that removes one completes it.
    pub(super) fn with_forwarded<T>(
        &self,
        change: impl FnOnce(&mut BTreeMap<u64, Forwarded>) -> T,
    ) -> T {
        let mut forwarded = lock(&self.forwarded);
        let result = change(&mut forwarded);
        self.forwarded_len.store(forwarded.len(), Ordering::Release);
        result
    }

    /// Removes and returns the forwarded proposals that satisfy `is_taken`.
    pub(super) fn take_forwarded(&self, is_taken: impl Fn(&Forwarded) -> bool) -> Vec<Forwarded> {
        self.with_forwarded(|all| {
            all.extract_if(.., |_, one| is_taken(one)).map(|(_, one)| one).collect()
        })
    }
}

/// The applying thread's side: collects replies and completes proposals.
#[derive(Debug, Default)]
pub(super) struct Matcher {
    registry: Arc<Registry>,
    /// In the order in which they were appended.
    pending: VecDeque<Pending>,
    /// Completed once the applied entries are visible.
    finished: Vec<(Pending, Option<Failure>)>,
    /// The forwarded proposals that were lost, or that the entry of a round has answered. Each has
    /// its waiter, the number of executed requests, the last entry and the failure. They too are
    /// completed once the applied entries are visible.
    decided: Vec<(Waiter, u64, LogId, Option<Failure>)>,
    /// The term of the previous entry.
    term: u64,
    /// Whether the current entry belongs to the first pending proposal.
    is_matched: bool,
    /// Receives the replies that nobody waits for.
    discarded: Vec<u8>,
}

impl Matcher {
    pub(super) fn new(registry: Arc<Registry>) -> Self {
        Self { registry, ..Self::default() }
    }

    /// Starts an entry of any kind: finds its proposal, and fails the proposals that it overwrote.
    pub(super) fn begin(&mut self, index: Index, header: &EntryHeader) {
        let term = header.term;
        loop {
            if self.pending.front().is_none_or(|front| front.first.index > index) {
                self.take_registered();
            }
            // Either the log has moved on to a later term, or another term's entry has taken the
            // proposal's place.
            let is_overwritten = |Pending { first, .. }: &Pending| {
                first.term < term || first.index <= index && first.term != term
            };
            if !self.pending.front().is_some_and(is_overwritten)
                || canary!("group/reply-matched-by-index")
            {
                break;
            }
            let lost = self.pending.pop_front().expect("the front was just examined");
            self.finished.push((lost, Some(Failure::Refused(Refusal::Overwritten))));
        }

        let is_new_term = std::mem::replace(&mut self.term, term) != term;
        if self.registry.forwarded_len.load(Ordering::Acquire) > 0 {
            self.match_forwarded(LogId { index, term }, header.seed, is_new_term);
        }
        self.is_matched = self.pending.front().is_some_and(|front| front.first.index <= index);
        if let Some(front) = self.pending.front()
            && self.is_matched
        {
            debug_assert_eq!(front.first.index.0 + front.executed, index.0, "no entry is skipped");
        }
    }

    /// Fails the forwarded proposals of earlier terms. If `entry` is the first entry of a forwarded
    /// proposal, makes that the first pending one.
    fn match_forwarded(&mut self, entry: LogId, seed: u64, is_new_term: bool) {
        if is_new_term {
            let is_lost = |sent: &Forwarded| sent.is_traceable && sent.term < entry.term;
            for lost in self.registry.take_forwarded(is_lost) {
                let failure = Some(Failure::Refused(Refusal::LeaderLost));
                self.decided.push((lost.waiter, 0, LogId::default(), failure));
            }
        }
        let found = self.registry.with_forwarded(|all| {
            let sent =
                all.get_mut(&seed).filter(|sent| sent.is_traceable && sent.term == entry.term)?;
            if self.registry.needs_leaders_reply.load(Ordering::Acquire) {
                // The proposal is committed, so a later term must not report it as lost.
                sent.is_traceable = false;
                return None;
            }
            all.remove(&seed)
        });
        if let Some(Forwarded { waiter, count, .. }) = found {
            self.registry.unfinished.fetch_add(1, Ordering::Relaxed);
            self.pending.push_front(Pending { first: entry, count, executed: 0, waiter });
        }
    }

    /// Takes the outcomes of this node's forwarded proposals from the entry of a round.
    pub(super) fn answer_forwarded(&mut self, entry: LogId, forwarded: &[ForwardedReply<'_>]) {
        if forwarded.is_empty() || self.registry.forwarded_len.load(Ordering::Acquire) == 0 {
            return;
        }
        let may_answer = !self.registry.needs_leaders_reply.load(Ordering::Acquire);
        self.registry.with_forwarded(|all| {
            for ForwardedReply { id, executed, replies } in forwarded {
                let Some(sent) = all.get_mut(id).filter(|sent| sent.term == entry.term) else {
                    continue;
                };
                let Some(replies) = replies.filter(|_| may_answer) else {
                    // The proposal was executed, so a later term must not report it as lost. But
                    // only the leader can answer it.
                    sent.is_traceable = false;
                    continue;
                };
                let Forwarded { mut waiter, count, .. } =
                    all.remove(id).expect("it was just found");
                waiter.replies.extend_from_slice(replies);
                let rest = (*executed < count).then_some(Failure::Refused(Refusal::Deferred));
                self.decided.push((waiter, *executed, entry, rest));
            }
        });
    }

    /// The term of the previous entry.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    fn take_registered(&mut self) {
        self.pending.extend(lock(&self.registry.appended).drain(..));
    }

    /// The buffer for the current entry's reply.
    pub(super) fn reply(&mut self) -> ReplyBuffer<'_> {
        match self.pending.front_mut().filter(|_| self.is_matched) {
            Some(Pending { waiter, .. }) => {
                ReplyBuffer { bytes: &mut waiter.replies, format: waiter.format }
            }
            None => {
                self.discarded.clear();
                ReplyBuffer { bytes: &mut self.discarded, format: 0 }
            }
        }
    }

    /// Records that the current entry has been executed.
    pub(super) fn executed(&mut self) {
        if !std::mem::take(&mut self.is_matched) {
            return;
        }
        let front = self.pending.front_mut().expect("a matched entry has a proposal");
        front.executed += 1;
        if front.executed == front.count {
            self.finished.extend(self.pending.pop_front().map(|done| (done, None)));
        }
    }

    /// Completes the finished proposals. Their entries must be visible to readers.
    pub(super) fn deliver(&mut self) {
        self.registry.unfinished.fetch_sub(self.finished.len(), Ordering::Relaxed);
        let mut sleeping = Vec::new();
        let is_too_few = self.registry.has_too_few_in_sync.load(Ordering::Acquire);
        let finished = self.finished.drain(..).map(|(pending, failure)| {
            let Pending { first, executed, waiter, .. } = pending;
            let last = match executed {
                0 => LogId::default(),
                _ => LogId { index: Index(first.index.0 + executed - 1), term: first.term },
            };
            (waiter, executed, last, failure)
        });

        for (mut waiter, mut executed, mut last, mut failure) in
            finished.chain(self.decided.drain(..))
        {
            // The entries are committed, so they cannot be refused. But they may be on fewer
            // replicas than `min-in-sync` demands, so they are not acknowledged either.
            if is_too_few && executed > 0 {
                executed = 0;
                last = LogId::default();
                failure = Some(Failure::Unknown);
                waiter.replies.clear();
            }
            let Waiter { tag, replies, sink, .. } = waiter;
            if sink.push(Completion { tag, replies, executed, last, failure }) {
                sleeping.push(sink);
            }
        }
        for sink in &sleeping {
            sink.wake();
        }
    }

    /// Reports every outstanding entry as unknown, because it will not be applied here: the engine
    /// has stopped, or a snapshot has replaced the state. Forwarded proposals keep waiting, because
    /// the leader can still answer them.
    pub(super) fn abandon(&mut self) {
        // A snapshot may contain their entries, so it proves nothing that they were not seen here.
        self.registry.with_forwarded(|all| {
            for sent in all.values_mut() {
                sent.is_traceable = false;
            }
        });
        self.take_registered();
        self.is_matched = false;
        self.finished.extend(self.pending.drain(..).map(|lost| (lost, Some(Failure::Unknown))));
        self.deliver();
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::EntryKind;

    use super::*;

    const LOST: Option<Failure> = Some(Failure::Refused(Refusal::Overwritten));

    #[derive(Default)]
    struct Fixture {
        matcher: Matcher,
        sink: Arc<Mutex<Vec<Completion>>>,
    }

    impl Fixture {
        fn waiter(&self, client: u64) -> Waiter {
            let tag = Tag { client, ..Tag::default() };
            Waiter { tag, format: 0, replies: Vec::new(), sink: self.sink.clone() }
        }

        /// The client of the proposal is its first index.
        fn propose(&self, term: u64, first: u64, count: u64) {
            let id = LogId { index: Index(first), term };
            self.matcher.registry.register(id, count, self.waiter(first));
        }

        fn forward(&self, id: u64, term: u64, count: u64) {
            let (waiter, leader) = (self.waiter(id), NodeId(2));
            let sent = Forwarded {
                waiter,
                count,
                leader,
                term,
                sequence: id,
                waiting_since_us: 0,
                query_age_us: 0,
                arrival_us: 0,
                deadline_us: 0,
                is_traceable: true,
                canary_entries: None,
            };
            self.matcher.registry.with_forwarded(|all| all.insert(id, sent));
        }

        /// Applies an entry that replies with its index.
        fn apply(&mut self, term: u64, index: u64, seed: u64) {
            let header = EntryHeader { term, seed, ..EntryHeader::of_kind(EntryKind::COMMAND) };
            self.matcher.begin(Index(index), &header);
            self.matcher.reply().bytes.push(u8::try_from(index).unwrap());
            self.matcher.executed();
        }

        /// Returns the client, the replies and the failure of each newly completed proposal.
        fn completed(&mut self) -> Vec<(u64, Vec<u8>, Option<Failure>)> {
            self.matcher.deliver();
            let all = std::mem::take(&mut *lock(&self.sink));
            all.into_iter().map(|one| (one.tag.client, one.replies, one.failure)).collect()
        }
    }

    #[test]
    fn replies_reach_their_proposal_only_when_visible() {
        let mut fixture = Fixture::default();
        fixture.propose(0, 5, 2);
        fixture.propose(0, 8, 1);
        for index in 4..=8 {
            fixture.apply(0, index, 0);
        }
        assert!(lock(&fixture.sink).is_empty() && fixture.matcher.registry.has_unfinished());
        assert_eq!(fixture.completed(), [(5, vec![5, 6], None), (8, vec![8], None)]);
        assert!(!fixture.matcher.registry.has_unfinished());
    }

    #[test]
    fn overwritten_proposals_are_refused() {
        let mut fixture = Fixture::default();
        for (term, first, count) in [(2, 5, 2), (2, 7, 1), (4, 7, 1)] {
            fixture.propose(term, first, count);
        }
        for (term, index) in [(3, 5), (3, 6), (4, 7)] {
            fixture.apply(term, index, 0);
        }
        assert_eq!(fixture.completed(), [(5, vec![], LOST), (7, vec![], LOST), (7, vec![7], None)]);
        // The log was truncated, and is shorter when this node leads again.
        fixture.propose(4, 20, 1);
        fixture.apply(4, 8, 0);
        fixture.propose(6, 9, 1);
        fixture.apply(6, 9, 0);
        assert_eq!(fixture.completed(), [(20, vec![], LOST), (9, vec![9], None)]);
    }

    #[test]
    fn proposals_behind_an_overwritten_one_get_their_own_replies() {
        let mut fixture = Fixture::default();
        fixture.propose(2, 10, 1);
        fixture.propose(2, 11, 1);
        fixture.apply(2, 10, 0);
        fixture.propose(4, 13, 2);
        fixture.apply(4, 13, 0);
        fixture.apply(4, 14, 0);
        let expected = [(10, vec![10], None), (11, vec![], LOST), (13, vec![13, 14], None)];
        assert_eq!(fixture.completed(), expected);
    }

    #[test]
    fn the_surviving_prefix_of_a_proposal_is_reported_as_executed() {
        let mut fixture = Fixture::default();
        fixture.propose(2, 11, 4);
        fixture.propose(4, 14, 1);
        for (term, index) in [(2, 11), (2, 12), (4, 14)] {
            fixture.apply(term, index, 0);
        }
        fixture.matcher.deliver();
        let kept = lock(&fixture.sink)[0].clone();
        assert_eq!((kept.executed, kept.last), (2, LogId { index: Index(12), term: 2 }));
        assert_eq!(fixture.completed(), [(11, vec![11, 12], LOST), (14, vec![14], None)]);
    }

    #[test]
    fn abandoning_reports_the_remaining_entries_as_unknown() {
        let mut fixture = Fixture::default();
        fixture.propose(0, 1, 3);
        fixture.apply(0, 1, 0);
        fixture.propose(0, 4, 1);
        fixture.matcher.abandon();
        let unknown = Some(Failure::Unknown);
        assert_eq!(fixture.completed(), [(1, vec![1], unknown.clone()), (4, vec![], unknown)]);
    }

    #[test]
    fn a_follower_decides_forwarded_proposals_from_its_own_log() {
        let mut fixture = Fixture::default();
        fixture.forward(77, 2, 2);
        fixture.forward(78, 2, 1);
        for (index, seed) in [(1, 5), (2, 77), (3, 6)] {
            fixture.apply(2, index, seed);
        }
        assert_eq!(fixture.completed(), [(77, vec![2, 3], None)]);
        fixture.apply(3, 4, 0);
        let lost = Some(Failure::Refused(Refusal::LeaderLost));
        assert_eq!(fixture.completed(), [(78, vec![], lost)]);
    }

    #[test]
    fn a_forwarded_proposal_that_a_snapshot_may_contain_is_not_refused() {
        let mut fixture = Fixture::default();
        fixture.forward(77, 2, 1);
        fixture.matcher.abandon();
        fixture.apply(3, 9, 0);
        assert_eq!(fixture.completed(), []);
    }

    /// The client would otherwise repeat a script that has run.
    #[test]
    fn a_forwarded_proposal_that_only_the_leader_can_answer_is_not_refused() {
        for (replies, needs_leaders_reply) in [(None, false), (Some(&b"ok"[..]), true)] {
            let mut fixture = Fixture::default();
            fixture.matcher.registry.set_needs_leaders_reply(needs_leaders_reply);
            fixture.forward(77, 2, 1);
            fixture.apply(2, 1, 0);
            let reply = ForwardedReply { id: 77, executed: 1, replies };
            fixture.matcher.answer_forwarded(LogId { index: Index(1), term: 2 }, &[reply]);
            fixture.apply(3, 2, 0);
            assert_eq!(fixture.completed(), []);
        }
    }
}
