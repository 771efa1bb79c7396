//! One memory budget for the running requests of a node, whatever its number of groups.
//!
//! A request does not know in advance what it will need, so its [`Meter`] reserves memory as it
//! grows:
//!
//! 1. A small request reserves nothing, and touches no memory that the threads share.
//! 2. A larger one reserves bytes from a shared *pool* of `maxmemory / 8` bytes. It must leave as
//!    many bytes free as it takes.
//! 3. If that fails, it takes the *permit*, which only one request of the node can hold. It
//!    may then grow to the limits of a single request.
//! 4. If another request has the permit, this one is undone and gets a place in the queue for the
//!    permit. Its connection sends it again until it may run.
//!
//! No executor ever waits for memory, so small requests overtake large ones and groups cannot
//! deadlock. The request with the permit does not depend on any other, so a request that succeeds
//! on an idle node also succeeds under load.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::sync::lock;

use crate::error::{CommandError, refuse};

/// The bytes that a request may hold without a reservation, in addition to twice its own size. The
/// limit on writes in flight bounds that size.
const UNCOUNTED_LEN: usize = 1 << 20;
/// Memory is counted in steps of this many bytes, of which the first is free.
const STEP_LEN: usize = 64 << 10;

/// The pool is this share of the limit. Rows are copied several times on their way to the log.
const POOL_DIVISOR: usize = 8;

/// The uncommitted entries and replies of all groups get this share of the limit.
const UNCOMMITTED_DIVISOR: usize = 4;
/// Each group gets at least this many bytes, so that a round can run while another one syncs.
const UNCOMMITTED_LEN_MIN: usize = 2 << 20;

/// A request that has not been sent again for this long may be overtaken. Its client may be gone.
const ABSENCE_MAX: Duration = Duration::from_secs(1);
/// The longest time for which the permit is withheld, so that clients can take their replies. Those
/// that do not read are disconnected by then.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(3);
/// A request is refused after this long in the queue.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The most requests in the queue. Further ones are refused.
const QUEUE_LEN_MAX: usize = 4096;

const NO_PERMIT: &str = "OOM too many large commands are waiting for memory; nothing was changed, \
     so try again later or raise maxmemory";

/// The state of the node that decides when the permit is granted again.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// The time on a clock that is never set.
    pub now: Duration,
    /// Whether the buffers of the clients are over their limit.
    pub are_buffers_full: bool,
}

/// The memory of the running requests of one node.
pub struct RequestMemory {
    limit: AtomicUsize,
    groups: AtomicUsize,
    has_queue: AtomicBool,
    usage: Mutex<Usage>,
    observe: Box<dyn Fn() -> Conditions + Send + Sync>,
}

#[derive(Debug, Default)]
struct Usage {
    pooled_len: usize,
    is_permit_taken: bool,
    /// Until then, the permit is withheld while the buffers of the clients are full.
    drain_until: Duration,
    queue: Vec<Waiting>,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    request: u64,
    /// The bytes that it was refused.
    len: usize,
    first_seen: Duration,
    last_seen: Duration,
}

impl Usage {
    fn may_take_permit(&self, request: u64, conditions: Conditions) -> bool {
        let Conditions { now, are_buffers_full } = conditions;
        let is_draining = are_buffers_full && now < self.drain_until;
        let mut earlier = self.queue.iter().take_while(|other| other.request != request);
        !self.is_permit_taken
            && !is_draining
            && earlier.all(|other| now >= other.last_seen + ABSENCE_MAX)
    }
}

impl RequestMemory {
    /// Creates a budget without a limit. Only large requests call `observe`.
    pub fn new(observe: impl Fn() -> Conditions + Send + Sync + 'static) -> Self {
        Self {
            limit: AtomicUsize::new(usize::MAX),
            groups: AtomicUsize::new(1),
            has_queue: AtomicBool::new(false),
            usage: Mutex::default(),
            observe: Box::new(observe),
        }
    }

    /// Sets `maxmemory`, in bytes.
    pub fn set_limit(&self, len: usize) {
        self.limit.store(len, Relaxed);
    }

    /// Returns the most bytes that a request may create or collect, even with the permit.
    pub fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Sets the number of groups of the node.
    pub fn set_groups(&self, count: usize) {
        self.groups.store(count.max(1), Relaxed);
    }

    /// Returns the most bytes of entries and replies that may wait for their commit in one group.
    pub(crate) fn uncommitted_len_max(&self) -> usize {
        let share = self.limit.load(Relaxed) / UNCOMMITTED_DIVISOR / self.groups.load(Relaxed);
        share.max(UNCOMMITTED_LEN_MIN)
    }

    /// Returns the bytes that a request was refused, if it is in the queue.
    fn find_waiting(&self, request: u64) -> Option<usize> {
        if !self.has_queue.load(Relaxed) {
            return None;
        }

        let now = (self.observe)().now;
        let queue = &mut lock(&self.usage).queue;
        queue.retain(|waiting| now < waiting.last_seen + WAIT_MAX);
        self.has_queue.store(!queue.is_empty(), Relaxed);
        queue.iter().find(|waiting| waiting.request == request).map(|waiting| waiting.len)
    }

    /// Queues a request that was refused `len` bytes, and returns the error that ends its attempt.
    fn enqueue(&self, request: u64, len: usize) -> CommandError {
        let now = (self.observe)().now;
        let queue = &mut lock(&self.usage).queue;
        let has_room = queue.len() < QUEUE_LEN_MAX;
        match queue.iter_mut().find(|waiting| waiting.request == request) {
            Some(waiting) if now < waiting.first_seen + WAIT_MAX => {
                *waiting = Waiting { len, last_seen: now, ..*waiting };
            }
            None if has_room => {
                queue.push(Waiting { request, len, first_seen: now, last_seen: now })
            }
            _ => return CommandError::Aborted(NO_PERMIT.into()),
        }
        self.has_queue.store(true, Relaxed);
        CommandError::MemoryBusy
    }

    fn dequeue(&self, request: u64) {
        let queue = &mut lock(&self.usage).queue;
        queue.retain(|waiting| waiting.request != request);
        self.has_queue.store(!queue.is_empty(), Relaxed);
    }
}

impl std::fmt::Debug for RequestMemory {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("RequestMemory").field("usage", &self.usage).finish_non_exhaustive()
    }
}

/// Bytes of the pool, or the permit. Dropping it gives them back.
#[derive(Debug)]
pub(crate) struct Reservation {
    memory: Arc<RequestMemory>,
    pooled_len: usize,
    has_permit: bool,
}

impl Reservation {
    /// Makes it cover `len` bytes, and returns whether that was possible.
    fn grow(&mut self, request: u64, len: usize) -> bool {
        if self.has_permit || len <= self.pooled_len {
            return true;
        }

        let memory = &*self.memory;
        let mut usage = lock(&memory.usage);
        let others_len = usage.pooled_len - self.pooled_len;
        if others_len + 2 * len <= memory.limit.load(Relaxed) / POOL_DIVISOR {
            self.pooled_len = len;
        } else if usage.may_take_permit(request, (memory.observe)()) {
            usage.is_permit_taken = true;
            self.has_permit = true;
            self.pooled_len = 0;
        } else {
            return false;
        }
        usage.pooled_len = others_len + self.pooled_len;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut usage = lock(&self.memory.usage);
        usage.pooled_len -= self.pooled_len;
        if self.has_permit {
            usage.is_permit_taken = false;
            usage.drain_until = (self.memory.observe)().now + DRAIN_TIME_MAX;
        }
    }
}

/// A kind of memory that a request holds. Each counts with the largest size that it has had.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    /// Its rows, events and messages.
    Rows,
    /// Its reply, or that of a command of its script.
    Reply,
    /// The elements that its current command has collected.
    Collected,
    /// The keys that it will delete or divide when it ends.
    NotedKeys,
    /// The growth of the Lua heap.
    Heap,
    /// The buffers of Lua's libraries, and the arguments of a script's command.
    Buffers,
}

/// Counts the memory of the request that one thread is running.
pub struct Meter {
    memory: Arc<RequestMemory>,
    /// See [`waiting`](Self::waiting).
    pause: Option<Pause>,
    request: AtomicU64,
    uncounted_len: AtomicUsize,
    parts: [AtomicUsize; Part::Buffers as usize + 1],
    /// Whether the request has changed `parts` or any of the following fields.
    is_used: AtomicBool,
    reservation: Mutex<Option<Reservation>>,
    refusal: Mutex<Option<CommandError>>,
}

type Pause = Box<dyn Fn() -> Result<(), CommandError> + Send + Sync>;

impl Meter {
    /// Creates a meter that never waits.
    pub fn new(memory: Arc<RequestMemory>) -> Self {
        Self {
            memory,
            pause: None,
            request: AtomicU64::new(0),
            uncounted_len: AtomicUsize::new(UNCOUNTED_LEN),
            parts: Default::default(),
            is_used: AtomicBool::new(false),
            reservation: Mutex::default(),
            refusal: Mutex::default(),
        }
    }

    /// Creates the meter of one request that has a thread of its own. While there is no memory, it
    /// calls `pause`, until that fails. `request` must differ from the ids of other requests.
    pub fn waiting(
        memory: Arc<RequestMemory>,
        request: u64,
        pause: impl Fn() -> Result<(), CommandError> + Send + Sync + 'static,
    ) -> Self {
        let mut meter = Self::new(memory);
        meter.request.store(request, Relaxed);
        meter.pause = Some(Box::new(pause));
        meter
    }

    /// Starts an attempt at a request of `len` bytes, which has the same id in each attempt. Fails
    /// at once if an earlier attempt was refused and this one would be too.
    pub(crate) fn begin(&self, request: u64, len: usize) -> Result<(), CommandError> {
        self.request.store(request, Relaxed);
        self.uncounted_len.store(UNCOUNTED_LEN + 2 * len, Relaxed);
        let Some(refused_len) = self.memory.find_waiting(request) else { return Ok(()) };

        // With this doubling, all attempts that are undone take about as long as the last of them.
        self.is_used.store(true, Relaxed);
        if self.try_reserve(2 * refused_len) {
            return Ok(());
        }
        refuse(self.memory.enqueue(request, refused_len))
    }

    /// Reserves the memory for a part to have `len` bytes.
    ///
    /// # Errors
    ///
    /// If other requests hold that memory. The request must then be undone.
    #[inline]
    pub fn cover(&self, part: Part, len: usize) -> Result<(), CommandError> {
        if len <= STEP_LEN || len <= self.parts[part as usize].load(Relaxed) {
            return Ok(());
        }
        self.grow(part, len.next_multiple_of(STEP_LEN))
    }

    #[cold]
    fn grow(&self, part: Part, len: usize) -> Result<(), CommandError> {
        self.check()?;
        self.is_used.store(true, Relaxed);
        let part = &self.parts[part as usize];
        let held_len: usize = self.parts.iter().map(|part| part.load(Relaxed)).sum();
        let total = held_len - part.load(Relaxed) + len;
        let wanted = total.saturating_sub(self.uncounted_len.load(Relaxed));

        while wanted > 0 && !self.try_reserve(wanted) {
            let error = self.memory.enqueue(self.request.load(Relaxed), wanted);
            let waited = match (&self.pause, error) {
                (Some(pause), CommandError::MemoryBusy) => pause(),
                (_, error) => Err(error),
            };
            waited.inspect_err(|error| *lock(&self.refusal) = Some(error.clone()))?;
        }
        part.store(len, Relaxed);
        Ok(())
    }

    fn try_reserve(&self, len: usize) -> bool {
        let empty =
            || Reservation { memory: self.memory.clone(), pooled_len: 0, has_permit: false };
        lock(&self.reservation).get_or_insert_with(empty).grow(self.request.load(Relaxed), len)
    }

    /// Repeats the error of [`cover`](Self::cover), which a reply or a script cannot pass on.
    #[inline]
    pub(crate) fn check(&self) -> Result<(), CommandError> {
        if !self.is_used.load(Relaxed) {
            return Ok(());
        }
        lock(&self.refusal).clone().map_or(Ok(()), Err)
    }

    /// Ends the attempt. A request that `runs_again` keeps its place in the queue. Returns the
    /// reservation if the rows or the reply need it.
    pub(crate) fn end(&self, runs_again: bool) -> Option<Reservation> {
        if !self.is_used.load(Relaxed) {
            return None;
        }
        self.is_used.store(false, Relaxed);
        *lock(&self.refusal) = None;
        let parts = self.parts.each_ref().map(|part| part.swap(0, Relaxed));

        let reservation = lock(&self.reservation).take()?;
        if !runs_again {
            self.memory.dequeue(self.request.load(Relaxed));
        }
        let kept_len = parts[Part::Rows as usize] + parts[Part::Reply as usize];
        (kept_len > self.uncounted_len.load(Relaxed)).then_some(reservation)
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.end(false);
    }
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Meter").field("parts", &self.parts).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_permit_goes_to_the_oldest_request_that_is_still_being_sent() {
        let conditions = Arc::<Mutex<Conditions>>::default();
        let observed = conditions.clone();
        let memory = Arc::new(RequestMemory::new(move || *lock(&observed)));
        memory.set_limit(64 << 20);
        let meter = Meter::new(memory.clone());
        let attempt = |request, mebibytes: usize| {
            let result =
                meter.begin(request, 0).and_then(|()| meter.cover(Part::Rows, mebibytes << 20));
            let reservation = meter.end(result == Err(CommandError::MemoryBusy));
            result.map(|()| reservation)
        };
        let must_wait = |request| matches!(attempt(request, 60), Err(CommandError::MemoryBusy));

        let permit = attempt(1, 60).unwrap();
        assert!([2, 3, 4, 5].into_iter().all(must_wait));
        let pooled = attempt(6, 5).unwrap();
        assert!(attempt(7, 5).is_err() && attempt(8, 2).is_ok());

        drop((permit, pooled));
        assert_eq!([3, 2, 4].map(must_wait), [true, false, true]);
        lock(&conditions).now += ABSENCE_MAX;
        assert!(!must_wait(4));

        // Unsent replies delay the permit, but not for ever.
        lock(&conditions).are_buffers_full = true;
        assert!(must_wait(5) && must_wait(3));
        lock(&conditions).now += DRAIN_TIME_MAX;
        let _permit = attempt(5, 60).unwrap();

        lock(&conditions).now = WAIT_MAX;
        assert_eq!(attempt(3, 60).unwrap_err().to_string(), NO_PERMIT);
        assert!(lock(&memory.usage).queue.is_empty());
        assert_eq!(lock(&memory.usage).pooled_len, 0);
    }
}
