//! The overload control of one connection.
//!
//! A connection works in *cycles*: it reads what has arrived, executes it and replies. After a long
//! or large cycle it asks the kernel how many more bytes have arrived. At the pace of that cycle,
//! they give the predicted queueing time of the client's newest request.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Overload;
use super::rate_limit::Limit;
use super::shedder::{BACKLOGGED_MIN, Cycle, OVERLOAD_FACTOR, STANDING_US};
use crate::sync::lock;

/// The longest that a rate limit delays a command. Beyond that, the command is rejected.
const DELAY_MAX_US: u64 = 50_000;
/// A rejected connection is not read for this long, which keeps rejection cheap.
const REJECTED_PAUSE: Duration = Duration::from_millis(50);
/// Fewer unread bytes are not a backlog, however slow the disk is.
const BACKLOG_LEN_MIN: u64 = 4 << 10;
/// With this many unread bytes, the socket buffer may be full and hide more requests in the client.
const BACKLOG_LEN_DEEP: u64 = 48 << 10;
/// The size of the reads of a connection that is behind.
const LARGE_READ_LEN: usize = 64 << 10;
/// The connections with long pipelines share this many bytes of input. Among enough of them to
/// overload a node, each gets at most [`LARGE_READ_LEN`], so their backlogs stay visible.
const READ_AHEAD_LEN: usize = BACKLOGGED_MIN * LARGE_READ_LEN;
/// A cycle this long is taken for a stall, such as an election or one slow sync.
const STALL_US: u64 = 500_000;
/// The backlog after a stall gets this many times the stall's length to drain. That is enough for a
/// node at 80 % of its capacity.
const STALL_GRACE_FACTOR: u64 = 4;

const OVERLOADED: &str = "THROTTLED retry_in_ms=50 reason=overload; the command was not executed";

/// The decision about one data command.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Execute it.
    Admit,
    /// Wait for this long, then execute it.
    Delay(Duration),
    /// Answer with this error.
    Reject(std::borrow::Cow<'static, str>),
}

/// The user and the database of a command, which select its rate limits.
#[derive(Clone, Copy, Debug)]
pub struct Account<'a> {
    /// The name of the ACL user.
    pub user: &'a str,
    /// The name of the database, unless it is the default one.
    pub named_database: Option<&'a str>,
    /// The number chosen with `SELECT`.
    pub database: usize,
}

/// The rate limits that were last looked up, and the key of that lookup.
#[derive(Debug, Default)]
struct CachedLimits {
    version: u64,
    user: String,
    named_database: Option<String>,
    database: usize,
    limits: Vec<Arc<Limit>>,
}

/// The state of the current cycle.
#[derive(Debug, Default)]
struct Current {
    began_us: u64,
    /// The number of admitted data commands, and the bytes of all requests.
    commands: u64,
    len: u64,
    /// Whether the read may have left older requests in the socket.
    is_full: bool,
    is_shed: bool,
    /// Whether the cycle waited for something other than this node's capacity.
    is_untimed: bool,
    has_rejected: bool,
}

/// Tells a standing backlog from one that a stall has left behind.
#[derive(Debug, Default)]
struct Backlog {
    /// The time for which it has not emptied.
    age_us: u64,
    /// The time that is left for catching up after a stall.
    grace_us: u64,
    last_cycle_us: u64,
}

impl Backlog {
    /// Adds a cycle, after which the backlog is long or not.
    fn add_cycle(&mut self, duration_us: u64, is_long: bool) {
        // Under overload, cycles grow gradually.
        let is_stall = duration_us >= STALL_US.max(4 * self.last_cycle_us);
        self.last_cycle_us = duration_us;
        self.grace_us = if is_stall {
            self.grace_us.max(STALL_GRACE_FACTOR * duration_us)
        } else {
            self.grace_us.saturating_sub(duration_us)
        };
        self.age_us = if is_long && self.grace_us == 0 { self.age_us + duration_us } else { 0 };
    }

    fn is_standing(&self) -> bool {
        self.age_us >= STANDING_US
    }
}

/// Decides which of a connection's data commands are executed. Times are microseconds of a
/// monotonic clock.
#[derive(Debug)]
pub struct Gate {
    overload: Arc<Overload>,
    /// The connection is shed while this is at least `shed_from`. The rank never changes, so the
    /// same connections are shed and the others can finish work that takes several commands.
    rank: u32,
    cycle: Current,
    backlog: Backlog,
    /// Whether the backlog is being rejected because it would be answered too late.
    is_discarding: bool,
    /// Whether the connection has had a deep backlog.
    reads_more: bool,
    /// Whether it has a share of [`READ_AHEAD_LEN`].
    is_reading_ahead: bool,
    /// Whether the current request has been admitted. A request is checked again after each wait.
    is_admitted: bool,
    cached: CachedLimits,
    /// The unsent bytes of replies for which a connection of the proxy has been charged.
    prepaid: Cell<usize>,
}

impl Gate {
    /// Creates the gate of the client with this id.
    pub fn new(overload: Arc<Overload>, client: u64) -> Self {
        // Fibonacci hashing spreads consecutive ids evenly.
        let hash = client.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
        Self {
            overload,
            rank: u32::try_from(hash).expect("16 bits are left"),
            cycle: Current::default(),
            backlog: Backlog::default(),
            is_discarding: false,
            reads_more: false,
            is_reading_ahead: false,
            is_admitted: false,
            cached: CachedLimits::default(),
            prepaid: Cell::new(0),
        }
    }

    /// Returns the bytes of input that the next cycle may take, after a read has filled the buffer.
    pub fn begin_read_ahead(&mut self) -> usize {
        if self.overload.is_shedding() {
            return 0;
        }

        assert!(!self.is_reading_ahead, "a share ends with its cycle");
        self.is_reading_ahead = true;
        READ_AHEAD_LEN / (self.overload.reading_ahead.fetch_add(1, Relaxed) + 1)
    }

    fn end_read_ahead(&mut self) {
        if std::mem::take(&mut self.is_reading_ahead) {
            self.overload.reading_ahead.fetch_sub(1, Relaxed);
        }
    }

    /// Starts a cycle. `is_full` says whether its read has filled the input buffer.
    pub fn begin_cycle(&mut self, now_us: u64, is_full: bool) {
        let shed_from = self.overload.shed_from.load(Relaxed);
        self.is_discarding &= shed_from < super::RANKS;
        let is_shed = self.rank >= shed_from || self.is_discarding;
        self.cycle = Current { began_us: now_us, is_full, is_shed, ..Current::default() };
    }

    /// Admits the current data command if no rate limit or overload could prevent that. Otherwise
    /// the caller must [`check`](Self::check) it.
    #[inline]
    pub fn admit_quickly(&mut self) -> bool {
        if !self.cycle.is_shed && self.overload.limits_version.load(Relaxed) == 0 {
            self.admit();
        }
        self.is_admitted
    }

    /// Decides about the current data command, whose arguments have `len` bytes. A rejection
    /// changes nothing until the caller [confirms](Self::count_rejection) it.
    pub fn check(&mut self, account: Account<'_>, len: usize, now_us: u64) -> Verdict {
        if self.cycle.is_shed {
            return Verdict::Reject(OVERLOADED.into());
        }
        self.look_up_limits(account);
        let limits = &self.cached.limits;
        let wait_us = limits.iter().map(|limit| limit.wait_us(now_us)).max().unwrap_or(0);
        if wait_us > DELAY_MAX_US {
            let ms = wait_us.div_ceil(1000);
            let text =
                format!("THROTTLED retry_in_ms={ms} reason=limit; the command was not executed");
            return Verdict::Reject(text.into());
        }
        for limit in limits {
            limit.spend(1, len, now_us);
        }
        self.admit();
        if wait_us == 0 {
            return Verdict::Admit;
        }
        self.skip_timing();
        self.overload.counters.delayed.fetch_add(1, Relaxed);
        Verdict::Delay(Duration::from_micros(wait_us))
    }

    /// Like [`check`](Self::check), for a later step of a command that the rate limits have already
    /// admitted. Only its reply is charged.
    pub fn check_continuation(&mut self, account: Account<'_>) -> Verdict {
        if self.cycle.is_shed {
            return Verdict::Reject(OVERLOADED.into());
        }

        self.look_up_limits(account);
        self.admit();
        Verdict::Admit
    }

    fn admit(&mut self) {
        self.cycle.commands += u64::from(!self.is_admitted);
        self.is_admitted = true;
    }

    fn look_up_limits(&mut self, account: Account<'_>) {
        let Account { user, named_database, database } = account;
        let version = self.overload.limits_version.load(Relaxed);
        let known = &self.cached;
        if (known.version, &*known.user, known.named_database.as_deref(), known.database)
            != (version, user, named_database, database)
        {
            let name = named_database.map_or_else(|| database.to_string(), str::to_owned);
            let limits = lock(&self.overload.limits).limits.find(user, &name);
            let user = user.to_owned();
            let named_database = named_database.map(str::to_owned);
            self.cached = CachedLimits { version, user, named_database, database, limits };
        }
    }

    /// Records that the current command was rejected.
    pub fn count_rejection(&mut self) {
        let counters = &self.overload.counters;
        let counter = if self.cycle.is_shed { &counters.shed } else { &counters.limited };
        counter.fetch_add(1, Relaxed);
        self.cycle.has_rejected = true;
        self.skip_timing();
    }

    /// Moves on from a request of `len` bytes, of any kind.
    #[inline]
    pub fn finish_request(&mut self, len: usize) {
        self.is_admitted = false;
        self.cycle.len += u64::try_from(len).unwrap_or(u64::MAX);
    }

    /// Exempts `len` bytes of replies that the proxy has received on another connection.
    pub fn note_prepaid(&self, len: usize) {
        self.prepaid.set(self.prepaid.get() + len);
    }

    /// Charges sent replies to the byte limits of the last data command, unless they are all
    /// rejections.
    pub fn charge_replies(&self, len: usize) {
        let prepaid = self.prepaid.get().min(len);
        self.prepaid.set(self.prepaid.get() - prepaid);

        let len = len - prepaid;
        if self.cycle.commands > 0 || !self.cycle.has_rejected {
            for limit in &self.cached.limits {
                limit.spend(0, len, self.cycle.began_us);
            }
        }
    }

    /// Returns the size to which a full input buffer should grow. While the node sheds load, fewer
    /// connections are served, so each must be able to carry more.
    pub fn read_len(&self) -> usize {
        if self.reads_more || self.overload.is_shedding() { LARGE_READ_LEN } else { 0 }
    }

    /// Excludes this cycle from the measurements, because it waits at the client's request.
    pub fn skip_timing(&mut self) {
        self.cycle.is_untimed = true;
        self.end_read_ahead();
        self.change_backlog(|backlog| backlog.age_us = 0);
    }

    /// Ends a cycle before its last replies are sent. `unread` returns the number of bytes that
    /// have arrived since. Returns how long to wait before the next read.
    pub fn end_cycle(&mut self, now_us: u64, unread: impl FnOnce() -> u64) -> Option<Duration> {
        self.end_read_ahead();

        let Current { began_us, commands, is_untimed, has_rejected, .. } = self.cycle;
        if has_rejected {
            self.is_discarding = self.cycle.is_shed && self.cycle.is_full;
            let is_next_admitted =
                self.cycle.is_shed && self.rank < self.overload.shed_from.load(Relaxed);
            return (!self.is_discarding && !is_next_admitted).then_some(REJECTED_PAUSE);
        }
        if commands == 0 || is_untimed {
            return None;
        }
        let duration_us = now_us.saturating_sub(began_us);
        self.overload.latency.record(duration_us, commands);
        let target_us = self.overload.cycle_target_us();
        if target_us > 0 {
            let may_have_backlog = self.cycle.is_full || duration_us > target_us;
            let unread = if may_have_backlog { unread() } else { 0 };
            self.measure_queue(duration_us, unread, target_us, now_us);
        }
        None
    }

    fn measure_queue(&mut self, duration_us: u64, unread: u64, target_us: u64, now_us: u64) {
        let Current { commands, len, is_full, .. } = self.cycle;
        let backlog_us = match unread {
            ..BACKLOG_LEN_MIN => 0,
            // The next read may take everything, so this cycle's pace would overstate the wait.
            _ if !is_full => duration_us,
            _ => duration_us.saturating_mul(unread) / len.max(1),
        };
        let overloaded_us = OVERLOAD_FACTOR * target_us;
        // The socket buffer caps the prediction. Larger reads absorb a client that keeps a bounded
        // number of requests in flight, so a backlog that stays deep even then is taken as
        // unbounded.
        let is_deep = is_full && unread >= BACKLOG_LEN_DEEP;
        let is_long = is_full && backlog_us > overloaded_us || is_deep && len >= BACKLOG_LEN_DEEP;
        self.reads_more |= is_deep && !is_long;
        self.change_backlog(|backlog| backlog.add_cycle(duration_us, is_long));
        let is_shedding = self.overload.is_shedding();
        self.is_discarding = is_shedding && (is_deep || is_full && backlog_us > 2 * target_us);
        if is_shedding || duration_us > overloaded_us || self.backlog.is_standing() {
            self.overload.advance(now_us, Some(Cycle { commands, duration_us, backlog_us }));
        }
    }

    /// Keeps the count of the connections with a standing backlog up to date.
    fn change_backlog(&mut self, change: impl FnOnce(&mut Backlog)) {
        let was_standing = self.backlog.is_standing();
        change(&mut self.backlog);
        match (was_standing, self.backlog.is_standing()) {
            (false, true) => self.overload.backlogged.fetch_add(1, Relaxed),
            (true, false) => self.overload.backlogged.fetch_sub(1, Relaxed),
            _ => return,
        };
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.end_read_ahead();
        self.change_backlog(|backlog| backlog.age_us = 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::config;

    const APP: Account<'_> = Account { user: "app", named_database: None, database: 0 };

    fn gates(count: u64, user_limits: &str) -> Vec<Gate> {
        let overload = Arc::new(Overload::default());
        overload.configure(&config(&format!("user-rate-limits={user_limits}")));
        (0..count).map(|client| Gate::new(overload.clone(), client)).collect()
    }

    /// Runs cycles of 16 KiB on all connections. Each entry of `script` is a number of cycles,
    /// their length in milliseconds and the unread bytes after each. Returns the number of
    /// rejections.
    fn rejections(connections: u64, script: &[(u32, u64, u64)]) -> u64 {
        let (mut gates, mut now_us) = (gates(connections, ""), 0);
        for (cycles, ms, unread) in script {
            for _ in 0..*cycles {
                for gate in &mut gates {
                    gate.begin_cycle(now_us, *unread > 0);
                    if !gate.admit_quickly() {
                        gate.count_rejection();
                    }
                    gate.finish_request(16 << 10);
                    gate.end_cycle(now_us + ms * 1000, || *unread);
                }
                now_us += ms * 1000;
            }
        }
        gates[0].overload.counters.shed.load(Relaxed)
    }

    #[test]
    fn replies_are_charged_after_an_earlier_rejection_in_the_cycle() {
        let mut gate = gates(1, "app=0/1000").remove(0);
        gate.begin_cycle(0, false);
        gate.count_rejection();
        assert!(matches!(gate.check(APP, 1, 0), Verdict::Admit));
        gate.charge_replies(1 << 20);
        assert!(matches!(gate.check(APP, 1, 0), Verdict::Reject(_)));
    }

    #[test]
    fn only_a_standing_queue_on_many_connections_is_overload() {
        const DEEP: u64 = 1 << 20;
        assert!(rejections(64, &[(101, 20, DEEP)]) > 0);
        let long_pipelines = [(90, 20, DEEP), (1, 20, 0)].repeat(10);
        for (name, connections, script) in [
            ("bulk loaders", 8, &[(1000, 20, DEEP)][..]),
            ("long pipelines", 64, &long_pipelines),
            ("a slow machine", 64, &[(100, 400, 0)]),
            ("a steady stream near the limit", 64, &[(1000, 40, 16 << 10)]),
            ("catching up after a stall", 64, &[(1, 2000, 0), (400, 20, DEEP), (9, 20, 0)]),
        ] {
            assert_eq!(rejections(connections, script), 0, "{name}");
        }
    }

    #[test]
    fn a_rate_limit_delays_first_and_then_rejects_only_its_user() {
        let mut gate = gates(1, "app=25").remove(0);
        let mut verdict = |account| {
            gate.finish_request(10);
            gate.check(account, 10, 1_000_000)
        };
        for _ in 0..3 {
            assert_eq!(verdict(APP), Verdict::Admit);
        }
        assert_eq!(verdict(APP), Verdict::Delay(Duration::from_millis(20)));
        let text = "THROTTLED retry_in_ms=60 reason=limit; the command was not executed";
        assert_eq!(verdict(APP), Verdict::Reject(text.into()));
        assert_eq!(verdict(Account { user: "other", ..APP }), Verdict::Admit);
    }
}
