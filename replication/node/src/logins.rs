//! Slows down, counts and logs failed logins. All ports of a node share one [`Logins`].
//!
//! Each client address has a *debt*, which works like a leaky bucket. A failure adds 100 ms to it,
//! and it shrinks in real time. It delays the answers on all connections from that address:
//!
//! ```text
//! delay = min(max(debt - 500 ms, 0), 5 s)
//! ```
//!
//! After 20 failures at once, the debt is 2 s and the next wrong attempt waits for 1.5 s. A user
//! name is *guessed at* if it has failed from that address since the debt was last zero.
//!
//! | attempt | answer |
//! |---|---|
//! | wrong password | after the delay, which is at most [`DELAY_MAX`] |
//! | right password, for a name that is not guessed at | at once |
//! | right password, for a name that is guessed at | after the delay, but at most 250 ms |
//! | any password, for such a name, while the delay is 5 s | refused, even if it is right |
//!
//! A right password must wait too. Otherwise an attacker could treat any answer that is not
//! immediate as a refusal, and skip the delay. The last row limits an attacker with many
//! connections. It would also lock out a real user behind the same gateway, so it does not apply to
//! loopback, or to names that have logged in from the address before. No failure affects another
//! address.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;
use std::time::Duration;

use crate::platform::clock::steady_us;
use crate::sync::lock;

/// The longest wait for an answer.
pub const DELAY_MAX: Duration = Duration::from_micros(DELAY_MAX_US);
const DELAY_MAX_US: u64 = 5_000_000;
/// The longest wait for the answer to a right password. It is well below the timeouts of clients.
const ACCEPTED_DELAY_MAX: Duration = Duration::from_millis(250);
/// The debt for one failure. An address therefore gets ten answers per second.
const PENALTY_US: u64 = 100_000;
/// The debt that delays nothing, so that a few typing mistakes go unpunished.
const FREE_DEBT_US: u64 = 5 * PENALTY_US;
/// The most addresses with a debt, and the most successful logins, that are remembered.
const ENTRIES_MAX: usize = 4096;

/// The period to which the next two limits apply.
const WINDOW_US: u64 = 60_000_000;
/// The most lines in the log.
const LINES_MAX: usize = 10;
/// The number of failures that raises the alarm.
const ALARM_FAILURES: u64 = 10;
/// How long the alarm lasts after that. Two windows keep a steady attack from raising it again.
const ALARM_US: u64 = 2 * WINDOW_US;

/// An attempt to log in.
#[derive(Clone, Copy, Debug)]
pub struct Attempt<'a> {
    /// The kind of port, for the log.
    pub port: &'static str,
    /// The address of the client.
    pub address: IpAddr,
    /// The name of the user. It is empty if the credential has none.
    pub name: &'a [u8],
    /// Whether there is such a user. Other names stay out of the log, because they can be
    /// passwords that were typed in the wrong place.
    pub is_user: bool,
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The credential is right.
    Accepted,
    /// It is wrong.
    Wrong,
    /// It was not checked, because the address has failed too often.
    Refused,
}

/// The recent logins of a node.
#[derive(Debug, Default)]
pub struct Logins(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    debts: HashMap<IpAddr, Debt>,
    /// The time of the last successful login, by client network and hash of the user name.
    familiar: HashMap<(IpAddr, u64), u64>,
    failures: u64,
    window: Window,
    /// The end of the alarm, and the address of the last failure that has prolonged it.
    alarm: Option<(u64, IpAddr)>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Debt {
    /// The time at which the debt reaches zero. The current debt is `paid_at_us - now`.
    paid_at_us: u64,
    /// A Bloom filter of the user names that have failed. Each name sets the bit `hash % 64`.
    names: u64,
}

/// The failures in the current period of `WINDOW_US`.
#[derive(Debug, Default)]
struct Window {
    end_us: u64,
    failures: u64,
    /// The port, network and user of each line that has been logged.
    logged: Vec<(&'static str, IpAddr, String)>,
}

impl Logins {
    /// Decides an attempt whose credential is right or not. The caller must reveal nothing of the
    /// verdict, and must not take another attempt from the connection, before the returned delay.
    pub fn judge(&self, attempt: Attempt<'_>, is_right: bool) -> (Verdict, Duration) {
        self.judge_at(attempt, is_right, steady_us())
    }

    /// Records a wrong or missing secret or certificate, and returns the delay for its answer.
    /// Valid ones need not be reported or delayed, because they are too long to be guessed.
    pub fn fail(&self, port: &'static str, address: IpAddr) -> Duration {
        self.judge(Attempt { port, address, name: b"", is_user: false }, false).1
    }

    /// Returns the number of failures since the start.
    pub fn failures(&self) -> u64 {
        lock(&self.0).failures
    }

    /// If logins have recently failed at a rate that needs attention, returns the last source.
    pub fn alarm(&self) -> Option<IpAddr> {
        lock(&self.0).alarm_at(steady_us())
    }

    fn judge_at(&self, attempt: Attempt<'_>, is_right: bool, now_us: u64) -> (Verdict, Duration) {
        let mut state = lock(&self.0);
        let (verdict, delay) = state.decide(attempt, is_right, now_us);
        if verdict == Verdict::Accepted {
            return (verdict, delay);
        }

        let line = state.count_failure(attempt, now_us);
        let total = state.failures;
        // A slow log must not hold up other logins.
        drop(state);
        if let Some(user) = line {
            let port = attempt.port;
            let client = attempt.address.to_canonical();
            tracing::warn!(port, %client, user, total, "failed login: authentication was refused");
        }
        (verdict, delay)
    }
}

impl State {
    fn decide(&mut self, attempt: Attempt<'_>, is_right: bool, now_us: u64) -> (Verdict, Duration) {
        let network = network_of(attempt.address);
        let mut hasher = DefaultHasher::new();
        attempt.name.hash(&mut hasher);
        let name = hasher.finish();
        let bit = 1 << (name % u64::from(u64::BITS));

        let debt = self.debts.get(&network).filter(|debt| debt.paid_at_us > now_us);
        let debt = debt.copied().unwrap_or(Debt { paid_at_us: now_us, names: 0 });
        let delay_us = (debt.paid_at_us - now_us).saturating_sub(FREE_DEBT_US);
        let delay = Duration::from_micros(delay_us).min(DELAY_MAX);

        let is_guessed_at = debt.names & bit != 0;
        let is_at_limit = delay_us >= DELAY_MAX_US;
        let is_familiar = attempt.address.to_canonical().is_loopback()
            || self.familiar.contains_key(&(network, name));
        if is_at_limit && is_guessed_at && !is_familiar {
            return (Verdict::Refused, delay);
        }

        if is_right {
            insert_bounded(&mut self.familiar, (network, name), now_us, |time_us| *time_us);
            let delay_max = if is_guessed_at { ACCEPTED_DELAY_MAX } else { Duration::ZERO };
            return (Verdict::Accepted, delay.min(delay_max));
        }

        // The debt stops growing at the longest delay, so it ends within seconds of the attack.
        let paid_at_us = debt.paid_at_us + if is_at_limit { 0 } else { PENALTY_US };
        let debt = Debt { paid_at_us, names: debt.names | bit };
        insert_bounded(&mut self.debts, network, debt, |debt| debt.paid_at_us);
        (Verdict::Wrong, delay)
    }

    /// Returns the user as the log shows it, if the failure is to be logged.
    fn count_failure(&mut self, attempt: Attempt<'_>, now_us: u64) -> Option<String> {
        if now_us >= self.window.end_us {
            self.window = Window { end_us: now_us + WINDOW_US, ..Window::default() };
        }
        self.failures += 1;
        self.window.failures += 1;
        if self.window.failures >= ALARM_FAILURES {
            self.alarm = Some((now_us + ALARM_US, attempt.address.to_canonical()));
        }

        let name = if attempt.is_user { attempt.name } else { b"(none)" };
        let user = String::from_utf8_lossy(name).into_owned();
        let line = (attempt.port, network_of(attempt.address), user.clone());
        let logged = &mut self.window.logged;
        if logged.len() >= LINES_MAX || logged.contains(&line) {
            return None;
        }
        logged.push(line);
        Some(user)
    }

    fn alarm_at(&self, now_us: u64) -> Option<IpAddr> {
        self.alarm.filter(|(end_us, _)| now_us < *end_us).map(|(_, address)| address)
    }
}

/// Returns the key under which an address is tracked: an IPv4 address itself, or the /64 network of
/// an IPv6 address, because one machine usually has all of that network.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Inserts an entry. A full table first drops the half of its entries with the earliest `time`.
/// Evicting one entry at a time would scan the table for each key in a flood of new ones.
fn insert_bounded<K: Eq + Hash, V>(
    table: &mut HashMap<K, V>,
    key: K,
    value: V,
    time: impl Fn(&V) -> u64,
) {
    if table.len() >= ENTRIES_MAX && !table.contains_key(&key) {
        let mut times: Vec<u64> = table.values().map(&time).collect();
        let median = *times.select_nth_unstable(ENTRIES_MAX / 2).1;
        table.retain(|_, value| time(value) > median);
    }
    table.insert(key, value);
    assert!(table.len() <= ENTRIES_MAX, "a full table has been halved");
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Accepted, Refused, Wrong};
    use super::*;

    const AT_ONCE: Duration = Duration::ZERO;

    fn attempt(address: &str, name: &'static str) -> Attempt<'static> {
        let address = address.parse().unwrap();
        Attempt { port: "client", address, name: name.as_bytes(), is_user: true }
    }

    /// Guesses in parallel, and returns the number of guesses that were checked.
    fn flood(logins: &Logins, attempt: Attempt<'_>, now_us: u64) -> usize {
        (0..1000).filter(|_| logins.judge_at(attempt, false, now_us).0 == Wrong).count()
    }

    #[test]
    fn one_connection_gets_ten_answers_per_second_after_the_first_few() {
        let logins = Logins::default();
        let mut now = Duration::ZERO;
        // The first six attempts are answered at once, and each of the other 100 after 100 ms.
        for _ in 0..106 {
            let now_us = now.as_micros().try_into().unwrap();
            now += logins.judge_at(attempt("127.0.0.1", "ann"), false, now_us).1;
        }
        assert_eq!((now, logins.failures()), (Duration::from_secs(10), 106));
    }

    #[test]
    fn many_connections_from_one_network_get_ten_checks_per_second() {
        let logins = Logins::default();
        // 55 failures make a debt of 5.5 s, at which the delay reaches 5 s and checking stops.
        assert_eq!(flood(&logins, attempt("2001:db8::1", "ann"), 0), 55);

        let neighbour = attempt("2001:db8::2", "ann");
        assert_eq!(flood(&logins, neighbour, 1_000_000), 10);
        assert_eq!(logins.judge_at(neighbour, true, 1_000_000), (Refused, DELAY_MAX));
        assert_eq!(logins.judge_at(neighbour, true, 6_000_000), (Accepted, AT_ONCE));
    }

    #[test]
    fn an_attack_does_not_lock_out_real_users() {
        let logins = Logins::default();
        logins.judge_at(attempt("10.0.0.1", "ann"), true, 0);
        for address in ["10.0.0.1", "10.0.0.2", "::ffff:127.0.0.1", "::1"] {
            flood(&logins, attempt(address, "ann"), 0);
        }

        for (address, name, delay) in [
            ("10.0.0.3", "ann", AT_ONCE),
            ("10.0.0.2", "bob", AT_ONCE),
            ("10.0.0.1", "ann", ACCEPTED_DELAY_MAX),
            ("127.0.0.1", "ann", ACCEPTED_DELAY_MAX),
            ("::1", "ann", ACCEPTED_DELAY_MAX),
        ] {
            let judged = logins.judge_at(attempt(address, name), true, 0);
            assert_eq!(judged, (Accepted, delay), "{name} at {address}");
        }
    }

    #[test]
    fn a_login_of_its_own_does_not_help_an_attacker() {
        let logins = Logins::default();
        flood(&logins, attempt("10.0.0.1", "ann"), 0);
        assert_eq!(logins.judge_at(attempt("10.0.0.1", "bob"), true, 0).0, Accepted);
        assert_eq!(flood(&logins, attempt("10.0.0.1", "ann"), 0), 0);
    }

    #[test]
    fn many_addresses_fill_neither_the_memory_nor_the_log_and_erase_no_large_debt() {
        let logins = Logins::default();
        let attacker = attempt("10.0.0.1", "ann");
        flood(&logins, attacker, 0);
        for number in 0..10_000_u32 {
            let other = Attempt { address: IpAddr::V4(number.into()), ..attacker };
            logins.judge_at(other, true, number.into());
            logins.judge_at(other, false, number.into());
        }

        assert_eq!(logins.judge_at(attacker, false, 10_000).1.as_secs(), 4);
        let state = lock(&logins.0);
        assert!(state.debts.len().max(state.familiar.len()) <= ENTRIES_MAX);
        assert_eq!(state.window.logged.len(), LINES_MAX);
    }

    #[test]
    fn the_alarm_lasts_as_long_as_a_steady_attack() {
        let logins = Logins::default();
        let attacker = attempt("10.0.0.1", "ann");
        let mut now_us = 0;
        for count in 1..100 {
            now_us += 5_000_000;
            logins.judge_at(attacker, false, now_us);
            assert_eq!(lock(&logins.0).alarm_at(now_us).is_some(), count >= ALARM_FAILURES);
        }
        assert_eq!(lock(&logins.0).alarm_at(now_us + ALARM_US), None);
    }
}
