//! Tracks the replicas of this node and their progress.
//!
//! `WAIT`, `INFO`, `ROLE` and `min-replicas-to-write` use this list. A disconnected replica stays
//! in it for a while, and the log is retained for it during that time.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use strandline_engine::{Engine, Index};
use strandline_node::platform::clock::Instant;

use crate::config::Target;
use crate::sync::lock;

/// The most replicas that are remembered. A new one displaces the one that has been disconnected
/// longest.
pub const REPLICAS_MAX: usize = 64;

/// A replica counts as responsive if it has sent an acknowledgement within this time.
const RESPONSIVE_WITHIN: Duration = Duration::from_secs(5);

/// A replica counts as dead after this much silence, even if its connection is still open.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// The most samples of the log's end. Beyond that, every second one is dropped.
const SAMPLES_MAX: usize = 1024;

/// The end of this node's log at one moment.
#[derive(Clone, Copy, Debug)]
pub struct LogEnd {
    last: Index,
    /// The bytes that have been appended since the log was opened.
    pub(super) bytes: u64,
    pub(super) at: Instant,
}

impl LogEnd {
    /// Returns the present end of the log of `db`.
    pub fn of(db: &Engine) -> Self {
        let last = Index(db.log().last().0);
        Self { last, bytes: db.log().stats().payload_bytes, at: Instant::now() }
    }
}

/// How far a replica is behind this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The entries that this node has and the replica does not have on disk.
    pub entries: u64,
    /// Their approximate size.
    pub bytes: u64,
    /// How long this node has had the oldest of them, to within the interval between samples.
    pub time: Duration,
}

/// The progress of a full sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FullSync {
    /// The size of the checkpoint, and how many bytes of it have been sent.
    pub(super) len: u64,
    pub(super) sent: u64,
    /// This node's durable index when the replica asked for the entries after the checkpoint.
    goal: Index,
}

/// A replica of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// Its node id.
    pub node: u128,
    /// The host that it connected from.
    pub host: String,
    /// Its port for clients.
    pub port: u16,
    /// Its log is durable up to this index.
    pub durable: Index,
    /// When it last sent an acknowledgement.
    pub heard: Instant,
    /// Its full sync, until it has caught up with the writes made meanwhile.
    pub(super) full_sync: Option<FullSync>,
    /// The id of its connection, or `None` while it is disconnected.
    connection: Option<u64>,
    /// Whether it has said that it no longer follows this node.
    pub has_left: bool,
}

impl ReplicaInfo {
    /// Describes a replica that is not connected, and whose address is not known.
    fn new(node: u128, durable: Index, full_sync: Option<FullSync>) -> Self {
        let heard = Instant::now();
        let host = String::new();
        Self { node, host, port: 0, durable, heard, full_sync, connection: None, has_left: false }
    }

    /// Returns the address at which it serves clients.
    pub fn address(&self) -> Target {
        Target { host: self.host.clone(), port: self.port }
    }

    /// Whether it is connected.
    pub fn is_online(&self) -> bool {
        self.connection.is_some()
    }

    /// Whether it is connected and not silent. A connection outlives a power failure for a while.
    pub fn is_alive(&self) -> bool {
        self.is_responsive(Instant::now(), SILENCE_MAX)
    }

    /// Whether it is connected and has acknowledged within `lag_max`. The comparison is in whole
    /// seconds, as in Redis, because an idle replica acknowledges slightly less than once a second.
    fn is_responsive(&self, now: Instant, lag_max: Duration) -> bool {
        let silence = now.saturating_duration_since(self.heard);
        self.is_online() && silence.as_secs() <= lag_max.as_secs()
    }
}

/// The connected and recently disconnected replicas.
#[derive(Debug, Default)]
pub struct Replicas {
    list: Mutex<Vec<ReplicaInfo>>,
    /// Earlier ends of the log, oldest first, from which lag is estimated.
    samples: Mutex<VecDeque<LogEnd>>,
    /// Whether the warning about two replicas with one id has been logged.
    has_warned: AtomicBool,
}

impl Replicas {
    /// Returns all remembered replicas, in the order in which they first connected.
    pub fn all(&self) -> Vec<ReplicaInfo> {
        lock(&self.list).clone()
    }

    /// Returns the connected replicas.
    pub fn online(&self) -> Vec<ReplicaInfo> {
        lock(&self.list).iter().filter(|replica| replica.is_online()).cloned().collect()
    }

    /// Registers a replica that has the log up to `durable`. `last` is this node's durable index.
    /// An older connection of the same node is superseded.
    pub fn begin(
        &self,
        connection: u64,
        node: u128,
        host: String,
        port: u16,
        durable: Index,
        last: Index,
    ) {
        let is_other = |replica: &&ReplicaInfo| {
            let is_elsewhere = (&replica.host, replica.port) != (&host, port);
            replica.node == node
                && is_elsewhere
                && replica.is_responsive(Instant::now(), RESPONSIVE_WITHIN)
        };
        let is_same = |replica: &&ReplicaInfo| replica.node == node;
        let full_sync = lock(&self.list).iter().find(is_same).and_then(|replica| replica.full_sync);
        let full_sync = full_sync.map(|sync| FullSync { goal: sync.goal.min(last), ..sync });

        if let Some(other) = lock(&self.list).iter().find(is_other)
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "the replicas at {}:{} and {host}:{port} have the same node id and displace each other; if one was made from a \
                 copy of the other's directory, start it with an empty one",
                other.host,
                other.port
            );
        }

        let connection = Some(connection);
        self.put(ReplicaInfo {
            host,
            port,
            connection,
            ..ReplicaInfo::new(node, durable, full_sync)
        });
    }

    /// Registers a replica that is receiving a checkpoint of `len` bytes at index `durable`. It
    /// counts as disconnected until it asks for the following entries.
    pub fn expect(&self, node: u128, durable: Index, len: u64) {
        let full_sync = FullSync { len, sent: 0, goal: Index(u64::MAX) };
        self.put(ReplicaInfo::new(node, durable, Some(full_sync)));
    }

    /// Records that `len` more bytes of its checkpoint have been sent to a replica.
    pub fn count_sent(&self, node: u128, len: u64) {
        let mut list = lock(&self.list);
        let replica = list.iter_mut().find(|replica| replica.node == node);
        if let Some(sync) = replica.and_then(|replica| replica.full_sync.as_mut()) {
            sync.sent += len;
        }
    }

    fn put(&self, replica: ReplicaInfo) {
        let mut list = lock(&self.list);
        match list.iter_mut().find(|other| other.node == replica.node) {
            Some(other) => *other = replica,
            None => {
                if list.len() >= REPLICAS_MAX
                    && let Some(oldest) = away_longest(&list)
                {
                    list.remove(oldest);
                }
                list.push(replica);
            }
        }
    }

    /// Records an acknowledgement. Returns false if a newer connection has superseded this one.
    pub fn heard(&self, connection: u64, durable: Index) -> bool {
        let mut list = lock(&self.list);
        let Some(replica) = list.iter_mut().find(|replica| replica.connection == Some(connection))
        else {
            return false;
        };
        replica.durable = replica.durable.max(durable);
        replica.heard = Instant::now();
        true
    }

    /// Marks a replica as disconnected.
    pub fn end(&self, connection: u64) {
        let mut list = lock(&self.list);
        for replica in list.iter_mut().filter(|replica| replica.connection == Some(connection)) {
            replica.connection = None;
        }
    }

    /// Records that a replica no longer follows this node. Its log stays, in case it returns.
    pub fn leave(&self, node: u128) {
        for replica in lock(&self.list).iter_mut().filter(|replica| replica.node == node) {
            replica.has_left = true;
        }
    }

    /// Returns the replicas that are alive or should be. One that came back with an empty disk has
    /// a new id, so only the latest at each address counts.
    pub fn expected(&self) -> Vec<ReplicaInfo> {
        let all = self.all();
        let is_replaced = |old: &ReplicaInfo| {
            all.iter().any(|other| {
                (&other.host, other.port) == (&old.host, old.port) && other.heard > old.heard
            })
        };
        // A replica has no address until its full sync has ended.
        let is_expected = |replica: &&ReplicaInfo| {
            replica.port != 0 && (replica.is_alive() || !replica.has_left && !is_replaced(replica))
        };
        all.iter().filter(is_expected).cloned().collect()
    }

    /// Ends the full syncs of the replicas that have caught up and need no `flushed` entry. Returns
    /// the replica that is furthest behind among those that are still in one.
    pub(super) fn oldest_in_full_sync(&self, flushed: Index) -> Option<ReplicaInfo> {
        let mut list = lock(&self.list);
        for replica in list.iter_mut() {
            replica.full_sync.take_if(|sync| replica.durable >= sync.goal.max(flushed));
        }

        let syncing = list.iter().filter(|replica| replica.full_sync.is_some());
        syncing.min_by_key(|replica| replica.durable).cloned()
    }

    /// Forgets the disconnected replicas.
    pub fn forget_absent(&self) {
        lock(&self.list).retain(ReplicaInfo::is_online);
    }

    /// Counts the connected replicas that have the log on disk up to `index`.
    pub fn having(&self, index: Index) -> usize {
        let list = lock(&self.list);
        list.iter().filter(|replica| replica.is_online() && replica.durable >= index).count()
    }

    /// Counts the connected replicas that have acknowledged within `lag_max`.
    pub fn responsive(&self, lag_max: Duration) -> usize {
        let now = Instant::now();
        lock(&self.list).iter().filter(|replica| replica.is_responsive(now, lag_max)).count()
    }

    /// Returns the responsive replica with the least lag. Being connected is not enough, because a
    /// connection outlives a power failure for a while.
    pub fn nearest(&self) -> Option<ReplicaInfo> {
        let list = lock(&self.list);
        let now = Instant::now();
        let there = list.iter().filter(|replica| replica.is_responsive(now, RESPONSIVE_WITHIN));
        there.max_by_key(|replica| replica.durable).cloned()
    }

    /// Records the end of the log, and forgets the samples that all replicas have passed.
    pub fn sample(&self, end: LogEnd) {
        let needed = self.needed().unwrap_or(Index(u64::MAX));
        let mut samples = lock(&self.samples);
        if samples.back().is_none_or(|newest| newest.last < end.last) {
            samples.push_back(end);
        }
        let passed = samples.partition_point(|sample| sample.last < needed);
        samples.drain(..passed.saturating_sub(1));
        if samples.len() > SAMPLES_MAX {
            // The first two enclose the position of the slowest replica.
            let later = samples.split_off(2);
            samples.extend(later.into_iter().step_by(2));
        }
    }

    /// Estimates the lag of a replica that has the log up to `durable`, given its present `end`.
    pub fn lag(&self, durable: Index, end: LogEnd) -> Lag {
        let entries = end.last.0.saturating_sub(durable.0);
        let samples = lock(&self.samples);
        let lacked = samples.partition_point(|sample| sample.last <= durable);
        let Some(base) = samples.get(lacked.saturating_sub(1)).filter(|_| entries > 0) else {
            return Lag { entries, ..Lag::default() };
        };
        // The entries are assumed to have the mean size of those since the nearest sample.
        let mean =
            end.bytes.saturating_sub(base.bytes) / end.last.0.saturating_sub(base.last.0).max(1);
        let since = samples.get(lacked).map_or(end.at, |sample| sample.at);
        Lag { entries, bytes: entries * mean, time: end.at.saturating_duration_since(since) }
    }

    /// Returns the first entry that some replica lacks, or `None` if there are no replicas.
    pub fn needed(&self) -> Option<Index> {
        lock(&self.list).iter().map(|replica| Index(replica.durable.0 + 1)).min()
    }
}

/// Returns the position of the replica that has been disconnected longest.
fn away_longest(list: &[ReplicaInfo]) -> Option<usize> {
    let away = list.iter().enumerate().filter(|(_, replica)| !replica.is_online());
    away.min_by_key(|(_, replica)| replica.heard).map(|(place, _)| place)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(replicas: &Replicas, connection: u64, node: u128, durable: u64) {
        replicas.begin(connection, node, "h".into(), 1, Index(durable), Index(100));
    }

    #[test]
    fn a_disconnected_replica_does_not_count_but_retains_the_log() {
        let replicas = Replicas::default();
        assert_eq!(replicas.needed(), None);
        begin(&replicas, 1, 100, 5);
        begin(&replicas, 2, 200, 9);
        assert_eq!((replicas.having(Index(5)), replicas.having(Index(6))), (2, 1));
        assert!(replicas.heard(1, Index(7)));
        assert_eq!(replicas.needed(), Some(Index(8)));
        replicas.end(1);
        assert_eq!(replicas.having(Index(1)), 1);
        assert_eq!(replicas.needed(), Some(Index(8)), "its position is remembered");
        // The replica reconnects, and its old connection no longer counts.
        begin(&replicas, 3, 100, 7);
        begin(&replicas, 4, 100, 8);
        assert!(!replicas.heard(3, Index(50)));
        replicas.end(3);
        assert_eq!(replicas.having(Index(8)), 2);
        assert_eq!(replicas.responsive(Duration::from_secs(60)), 2);
        replicas.end(4);
        replicas.forget_absent();
        assert_eq!(replicas.all().len(), 1);
        // A replica in a full sync does not count either, and needs the log after the checkpoint.
        replicas.expect(300, Index(2), 0);
        assert_eq!((replicas.having(Index(1)), replicas.needed()), (1, Some(Index(3))));
        begin(&replicas, 5, 300, 2);
        assert_eq!(replicas.having(Index(1)), 2);
    }

    /// The extra retention used to end as soon as the checkpoint had arrived, so the replica needed
    /// one full sync after another.
    #[test]
    fn a_full_sync_lasts_until_the_replica_has_caught_up() {
        let replicas = Replicas::default();
        let is_syncing = |flushed| replicas.oldest_in_full_sync(Index(flushed)).is_some();
        begin(&replicas, 1, 100, 5);
        assert!(!is_syncing(0), "it lags, but is not in a full sync");
        replicas.expect(100, Index(50), 0);
        assert!(is_syncing(0));
        begin(&replicas, 2, 100, 50);
        assert!(replicas.heard(2, Index(99)) && is_syncing(0));
        // After a reconnection the goal stays the same, although the log has grown.
        replicas.end(2);
        replicas.begin(3, 100, "h".into(), 1, Index(99), Index(200));
        assert!(is_syncing(0));
        assert!(replicas.heard(3, Index(100)) && is_syncing(101) && !is_syncing(100));
        replicas.end(3);
        replicas.begin(4, 100, "h".into(), 1, Index(100), Index(300));
        assert!(!is_syncing(0));
    }

    #[test]
    fn lag_is_estimated_from_samples_of_the_log() {
        let (replicas, start) = (Replicas::default(), Instant::now());
        let end = |last: u64| LogEnd {
            last: Index(last),
            bytes: last * 100,
            at: start + Duration::from_secs(last),
        };
        begin(&replicas, 1, 100, 15);
        for last in [0, 10, 20, 30] {
            replicas.sample(end(last));
        }
        let expected = Lag { entries: 20, bytes: 2000, time: Duration::from_secs(15) };
        assert_eq!(replicas.lag(Index(15), end(35)), expected);
        assert_eq!(replicas.lag(Index(35), end(35)), Lag::default());
    }

    /// With `min-replicas-max-lag 1`, writes used to be refused now and then.
    #[test]
    fn lag_is_counted_in_whole_seconds() {
        let replicas = Replicas::default();
        begin(&replicas, 1, 100, 5);
        let replica = replicas.all().remove(0);
        let lag_max = Duration::from_secs(1);
        assert!(replica.is_responsive(replica.heard + Duration::from_millis(1900), lag_max));
        assert!(!replica.is_responsive(replica.heard + Duration::from_millis(2000), lag_max));
    }

    /// `FAILOVER` used to choose a replica that had lost power.
    #[test]
    fn a_silent_replica_is_not_chosen_for_failover() {
        let replicas = Replicas::default();
        begin(&replicas, 1, 100, 9);
        begin(&replicas, 2, 200, 5);
        let node = |replicas: &Replicas| replicas.nearest().map(|replica| replica.node);
        assert_eq!(node(&replicas), Some(100));
        let long_ago = Instant::now().checked_sub(2 * RESPONSIVE_WITHIN).unwrap();
        lock(&replicas.list)[0].heard = long_ago;
        assert_eq!(node(&replicas), Some(200));
        lock(&replicas.list)[1].heard = long_ago;
        assert_eq!(node(&replicas), None);
    }

    #[test]
    fn the_longest_disconnected_replica_is_forgotten_first() {
        let replicas = Replicas::default();
        for number in 0..REPLICAS_MAX {
            let number = u64::try_from(number).unwrap();
            begin(&replicas, number, u128::from(number) + 1, number);
            replicas.end(number);
        }
        begin(&replicas, 1000, 1000, 0);
        let all = replicas.all();
        assert_eq!(all.len(), REPLICAS_MAX);
        assert!(all.iter().all(|replica| replica.node != 1));
    }

    #[test]
    fn a_dead_replica_is_expected_until_it_has_left_or_was_replaced() {
        let replicas = Replicas::default();
        let expected = || -> Vec<_> {
            replicas.expected().iter().map(|replica| (replica.node, replica.is_alive())).collect()
        };
        begin(&replicas, 1, 100, 5);
        lock(&replicas.list)[0].heard = Instant::now().checked_sub(2 * SILENCE_MAX).unwrap();
        assert_eq!(expected(), [(100, false)]);

        begin(&replicas, 2, 200, 5);
        replicas.end(2);
        assert_eq!(expected(), [(200, false)]);
        replicas.leave(200);
        assert_eq!(expected(), []);
    }
}
