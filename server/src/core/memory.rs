//! Counts what clients make the server hold against `maxmemory-clients`.
//!
//! There are two kinds of memory. *Kept* memory stays for as long as its client likes: open
//! transactions, watches, subscriptions and blocked commands. It is checked before it is allocated,
//! and the command that does not fit gets [`NO_ROOM`]. *Buffers* hold requests and replies on their
//! way. A request may be larger than the whole budget, so buffers get backpressure instead:
//!
//! | held in all | consequence |
//! |---|---|
//! | half of the budget | Connections free their spare buffers. |
//! | the budget | The largest clients that have stopped reading or sending are disconnected. |
//! | twice the budget | Large requests are received one at a time. So are long replies sent. |
//! | four times the budget, by others | The largest clients are disconnected, even if they read. |
//!
//! A blocked or paused client counts as one that has stopped. The tables of client tracking and the
//! script cache belong to no single client. They drop entries to stay within a half and a quarter
//! of the budget. A leader also counts the watches and the blocked commands of other nodes'
//! clients. A connection that has not logged in is no part of the budget, so it cannot use it up.

use std::cell::Cell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use strandline_node::platform::clock::Instant;
use strandline_redis::memory::{Conditions, RequestMemory};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The reply to a command that would keep more than the budget has room for.
pub const NO_ROOM: &str = "OOM clients hold too much memory, so the command was not executed; send \
     less at once, or raise maxmemory-clients";

/// A client may keep this many bytes, and have as many in buffers, without being counted.
/// `maxclients` bounds their sum.
pub const UNCOUNTED_LEN: usize = 16 << 10;
/// A client that holds at most this many bytes is left alone, unless it has stalled with buffers.
const SPARED_LEN: usize = 64 << 10;
/// A reply of this many bytes may be in memory as a whole, unless large replies must wait.
const SMALL_LEN: usize = 1 << 20;
/// The proxy may gather this many bytes for one client even if the budget is small. The longest
/// reply to a write fits, because refusing that would hide the outcome of the write.
const GATHERED_LEN_MIN: usize = 64 << 20;

/// A client may take only this share of the free memory for a reply, and must leave as much of what
/// it keeps free for smaller clients.
const FAIR_DIVISOR: usize = 8;

/// The connections of one user together must leave this share of what they keep free for others.
const USER_DIVISOR: usize = 16;

/// The most replies that are streamed at once. Each has a thread.
const STREAMS_MAX: usize = 128;
/// The most connections that receive a long request before they have logged in.
const LONG_LOGINS_MAX: usize = 32;

/// The counter for the memory that a user keeps. It is a hash of the name, so that the counters need
/// no upkeep. Two users with the same hash count as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account(u8);

impl Account {
    /// Returns the account of the user with this name.
    pub fn of(name: &str) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::new().hash_one(name).to_le_bytes()[0])
    }
}

/// The memory that all clients hold.
#[derive(Debug)]
pub struct ClientMemory {
    /// `maxmemory-clients`, in bytes, or 0 for no limit.
    budget: AtomicUsize,
    /// The sum of the [shares](MemoryShare), and the number of those that are not empty.
    total: AtomicUsize,
    holders: AtomicUsize,
    /// The part of `total` that is kept.
    kept: AtomicUsize,
    /// The part of `kept` of each [`Account`].
    kept_by_account: [AtomicUsize; 256],
    /// The part of `total` that is in [shares for gathering](Self::share_for_gathering).
    gathered: AtomicUsize,
    /// The bytes in the tables of client tracking and in the script cache. They are not part of
    /// `total`, which decides who is among the largest clients.
    cached: AtomicUsize,
    /// The bytes in [reservations](Self::reserve), which are not part of `total` either.
    reserved: AtomicUsize,
    /// The bytes in [grants](Self::grant).
    granted: AtomicUsize,
    /// The turns of clients and of proxies. A proxy needs the second while it has the first.
    request_turns: [Arc<Semaphore>; 2],
    reply_turn: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    long_logins: Arc<Semaphore>,
}

impl Default for ClientMemory {
    fn default() -> Self {
        let permits = |count| Arc::new(Semaphore::new(count));
        Self {
            budget: AtomicUsize::new(0),
            total: AtomicUsize::new(0),
            holders: AtomicUsize::new(0),
            kept: AtomicUsize::new(0),
            kept_by_account: [const { AtomicUsize::new(0) }; 256],
            gathered: AtomicUsize::new(0),
            cached: AtomicUsize::new(0),
            reserved: AtomicUsize::new(0),
            granted: AtomicUsize::new(0),
            request_turns: [permits(1), permits(1)],
            reply_turn: permits(1),
            streams: permits(STREAMS_MAX),
            long_logins: permits(LONG_LOGINS_MAX),
        }
    }
}

fn load(number: &AtomicUsize) -> usize {
    number.load(Ordering::Relaxed)
}

fn change(sum: &AtomicUsize, before: usize, after: usize) {
    sum.fetch_add(after.wrapping_sub(before), Ordering::Relaxed);
}

async fn acquire(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.clone().acquire_owned().await.expect("the semaphore is never closed")
}

impl ClientMemory {
    /// Sets the budget in bytes. 0 is no limit.
    pub fn set_budget(&self, bytes: usize) {
        self.budget.store(bytes, Ordering::Relaxed);
    }

    /// Returns the budget in bytes, which is `usize::MAX` if there is no limit.
    pub fn budget(&self) -> usize {
        match load(&self.budget) {
            0 => usize::MAX,
            budget => budget,
        }
    }

    /// Creates the budget of running requests, whose replies end up in the buffers counted here.
    pub(super) fn for_requests(self: &Arc<Self>) -> Arc<RequestMemory> {
        let clients = self.clone();
        let started = Instant::now();
        Arc::new(RequestMemory::new(move || Conditions {
            now: started.elapsed(),
            are_buffers_full: clients.exceeds(1, 0),
        }))
    }

    /// Returns the bytes that count against the budget.
    pub fn held_len(&self) -> usize {
        load(&self.total) + load(&self.cached) + load(&self.reserved)
    }

    /// Returns the most bytes that the tables of client tracking may hold together.
    pub fn tracked_len_max(&self) -> usize {
        self.budget() / 2
    }

    /// Returns the most bytes that the script cache may hold.
    pub fn scripts_len_max(&self) -> usize {
        self.budget() / 4
    }

    /// Returns the most bytes of messages that may wait for the subscribers of one database.
    pub fn messages_len_max(&self) -> usize {
        self.times_budget(2)
    }

    /// Sets the bytes that the tables of client tracking and the script cache hold.
    pub fn set_cached(&self, len: usize) {
        self.cached.store(len, Ordering::Relaxed);
    }

    /// Returns whether a client that keeps `own` bytes may keep `len` more. Buffers do not count
    /// here, so that one client's large reply cannot make another's transaction fail.
    pub fn may_keep(&self, own: usize, len: usize) -> bool {
        let kept = load(&self.kept) + load(&self.cached) + load(&self.reserved);
        own + len <= UNCOUNTED_LEN || kept + len + (own + len) / FAIR_DIVISOR <= self.budget()
    }

    /// Returns whether the connections of a user may keep `len` more bytes, and still leave room
    /// for other users.
    pub fn may_user_keep(&self, account: Account, len: usize) -> bool {
        let kept = load(&self.kept) + load(&self.cached) + load(&self.reserved);
        kept + len + (load(self.kept_by(account)) + len) / USER_DIVISOR <= self.budget()
    }

    fn kept_by(&self, account: Account) -> &AtomicUsize {
        &self.kept_by_account[usize::from(account.0)]
    }

    /// Reserves `len` bytes for a client of another node, if it [may keep](Self::may_keep) them.
    pub(crate) fn reserve(self: &Arc<Self>, len: usize) -> Option<Reservation> {
        self.may_keep(0, len).then(|| {
            self.reserved.fetch_add(len, Ordering::Relaxed);
            Reservation { memory: self.clone(), len }
        })
    }

    /// Returns an empty share for one client.
    pub fn share(self: &Arc<Self>) -> MemoryShare {
        let (len, kept, account) = Default::default();
        MemoryShare { memory: self.clone(), len, kept, account, is_gathering: false }
    }

    /// Returns an empty share for the replies that the proxy gathers. They are sent only when the
    /// later reads of their pipeline have run, so no read may wait for them.
    pub fn share_for_gathering(self: &Arc<Self>) -> MemoryShare {
        let mut share = self.share();
        share.is_gathering = true;
        share
    }

    /// Returns whether connections should free their spare buffers.
    pub fn is_tight(&self) -> bool {
        self.held_len() > self.budget() / 2
    }

    /// Returns whether a buffer must wait before it grows by `len` bytes.
    pub fn must_wait(&self, len: usize) -> bool {
        (self.held_len() + len).saturating_sub(load(&self.gathered)) > self.times_budget(2)
    }

    /// Returns whether a reply that cannot be streamed may take `len` bytes.
    pub fn may_buffer(&self, len: usize) -> bool {
        len <= SMALL_LEN || !self.must_wait(len)
    }

    /// Returns the bytes that a reply may have now without being streamed.
    pub fn reply_len_max(&self) -> usize {
        if self.must_wait(0) {
            return SPARED_LEN;
        }
        let free = self.budget().saturating_sub(self.held_len() + load(&self.granted));
        (free / FAIR_DIVISOR).max(SMALL_LEN)
    }

    /// Sets [`reply_len_max`](Self::reply_len_max) bytes aside, but at most `len_max`. Many reads
    /// can wait for the disk at once, and they must not all count on the same free memory.
    pub(crate) fn grant(&self, len_max: usize) -> Grant<'_> {
        let len = self.reply_len_max().min(len_max);
        self.granted.fetch_add(len, Ordering::Relaxed);
        Grant { memory: self, len }
    }

    /// Waits for the right to receive a request although buffers [must wait](Self::must_wait).
    /// Incomplete requests that fill the memory could otherwise wait for each other for ever.
    pub(crate) async fn request_turn(&self, is_proxied: bool) -> OwnedSemaphorePermit {
        acquire(&self.request_turns[usize::from(is_proxied)]).await
    }

    /// Waits for the right to execute a read whose need for memory is large and not yet known.
    pub(crate) async fn reply_turn(&self) -> OwnedSemaphorePermit {
        acquire(&self.reply_turn).await
    }

    /// Returns the right to stream a reply, if there is memory for that or no other stream.
    pub(crate) fn try_stream(&self) -> Option<OwnedSemaphorePermit> {
        let is_first = self.streams.available_permits() == STREAMS_MAX;
        (is_first || !self.must_wait(0)).then(|| self.streams.clone().try_acquire_owned().ok())?
    }

    /// Returns whether streams that have stalled are in the way of new ones.
    pub(crate) fn lacks_streams(&self) -> bool {
        self.streams.available_permits() == 0 || self.must_wait(0)
    }

    /// Returns the right to receive a long request before logging in, unless too many have it.
    pub(crate) fn try_long_login(&self) -> Option<OwnedSemaphorePermit> {
        self.long_logins.clone().try_acquire_owned().ok()
    }

    /// Returns whether more than `times` the budget is held, apart from `own` bytes.
    pub(crate) fn exceeds(&self, times: usize, own: usize) -> bool {
        self.held_len().saturating_sub(own) > self.times_budget(times)
    }

    fn times_budget(&self, times: usize) -> usize {
        self.budget().saturating_mul(times)
    }
}

/// The memory that a client of another node holds here. Dropping it releases the bytes.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: Arc<ClientMemory>,
    len: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.reserved.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// The memory that a running read may use for its reply. Dropping it releases the bytes.
#[derive(Debug)]
pub(crate) struct Grant<'a> {
    memory: &'a ClientMemory,
    pub(crate) len: usize,
}

impl Drop for Grant<'_> {
    fn drop(&mut self) {
        self.memory.granted.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// The memory that one client holds. Dropping it releases the share.
#[derive(Debug)]
pub struct MemoryShare {
    memory: Arc<ClientMemory>,
    len: Cell<usize>,
    /// The part of `len` that is kept.
    kept: Cell<usize>,
    account: Cell<Account>,
    is_gathering: bool,
}

impl MemoryShare {
    /// Counts what the client keeps against `account` from now on.
    pub fn set_account(&self, account: Account) {
        let before = self.account.replace(account);
        if before != account {
            change(self.memory.kept_by(before), self.kept.get(), 0);
            change(self.memory.kept_by(account), 0, self.kept.get());
        }
    }

    /// Sets the bytes that the client has in buffers, and those that it keeps. A client with few
    /// bytes writes to no memory that the threads share.
    pub fn set(&self, buffered: usize, kept: usize) {
        let counted = |len| if len > UNCOUNTED_LEN { len } else { 0 };
        let kept = counted(kept);
        let len = counted(buffered) + kept;
        let len_before = self.len.replace(len);
        let kept_before = self.kept.replace(kept);
        if (len_before, kept_before) == (len, kept) {
            return;
        }

        let memory = &*self.memory;
        change(&memory.total, len_before, len);
        change(&memory.kept, kept_before, kept);
        change(memory.kept_by(self.account.get()), kept_before, kept);
        change(&memory.holders, (len_before > 0).into(), (len > 0).into());
        if self.is_gathering {
            change(&memory.gathered, len_before, len);
        }
    }

    /// Returns whether the client holds too little to be counted.
    pub fn is_empty(&self) -> bool {
        self.len.get() == 0
    }

    /// Returns whether the proxy must not gather more for the client.
    pub fn must_stop_growing(&self) -> bool {
        let len = self.len.get();
        len > self.memory.times_budget(2).max(GATHERED_LEN_MIN)
            || len > SMALL_LEN && self.is_among_largest() && self.memory.exceeds(2, len)
    }

    /// Returns whether the client must be disconnected. `is_active` says that it reads or sends.
    pub fn must_leave(&self, is_active: bool) -> bool {
        let len = self.len.get();
        let is_large = len > SPARED_LEN || !is_active && len > self.kept.get();
        let (times, own) = if is_active { (4, len) } else { (1, 0) };
        is_large && self.is_among_largest() && self.memory.exceeds(times, own)
    }

    fn is_among_largest(&self) -> bool {
        self.len.get().saturating_mul(load(&self.memory.holders)) >= load(&self.memory.total)
    }
}

impl Drop for MemoryShare {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn memory(budget: usize) -> Arc<ClientMemory> {
        let memory = Arc::<ClientMemory>::default();
        memory.set_budget(budget);
        memory
    }

    #[test]
    fn the_largest_keeper_leaves_room_for_others_and_buffers_take_none() {
        let memory = memory(90 * MIB);
        let (keeper, reader) = (memory.share(), memory.share());
        reader.set(500 * MIB, 0);
        assert!(memory.may_keep(0, 80 * MIB));

        keeper.set(0, 80 * MIB);
        assert!(!memory.may_keep(80 * MIB, MIB));
        assert!(memory.may_keep(0, 8 * MIB) && !memory.may_keep(0, 9 * MIB));

        drop((keeper, reader));
        assert_eq!((memory.held_len(), load(&memory.holders), load(&memory.kept)), (0, 0, 0));
    }

    #[test]
    fn reads_that_run_at_once_share_the_free_memory() {
        let memory = memory(256 * MIB);
        let grants: Vec<_> = (0..64).map(|_| memory.grant(usize::MAX)).collect();
        assert!(grants.iter().map(|grant| grant.len).sum::<usize>() <= 256 * MIB + 64 * SMALL_LEN);

        drop(grants);
        assert_eq!(memory.reply_len_max(), 32 * MIB);
    }
}
