//! Who follows this node, and how far each of them is.
//!
//! What a feed is told by its backup stands here, for `WAIT`, `INFO`, `ROLE` and `min-replicas-to-write`. A
//! backup that has gone is remembered for a while: as long as its place is, the log is kept for it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use strandline_engine::Index;

/// How many backups are remembered at the most; when one more comes, the one that has been away longest
/// is forgotten.
pub const REPLICAS_MAX: usize = 64;

/// A backup that was heard within this time is there.
const RESPONSIVE_WITHIN: Duration = Duration::from_secs(5);

/// A node that follows this one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaInfo {
    /// Which node.
    pub node: u128,
    /// Where it comes from.
    pub host: String,
    /// Where its clients reach it.
    pub port: u16,
    /// Everything up to here is durable there.
    pub durable: Index,
    /// When it said so.
    pub heard: Instant,
    /// It was sent the state, and has what that was for when it has everything up to here; 0 if it was not.
    goal: Index,
    /// The connection that feeds it; none while it is away.
    connection: Option<u64>,
}

impl ReplicaInfo {
    /// Whether it is connected.
    pub fn is_online(&self) -> bool {
        self.connection.is_some()
    }

    /// Whether it is, and was heard within this time at `now`. In whole seconds, as in Redis: a backup speaks once a second
    /// while there is nothing new, and a little later than that.
    fn is_responsive(&self, now: Instant, lag_max: Duration) -> bool {
        let silence = now.saturating_duration_since(self.heard);
        self.is_online() && silence.as_secs() <= lag_max.as_secs()
    }
}

/// What a backup asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Entries, from one on.
    Entries {
        /// Which node it is.
        node: u128,
        /// Where its clients reach it.
        port: u16,
        /// The first one that it lacks.
        from: Index,
        /// The timeline of the entry before.
        timeline: u128,
    },
    /// A copy of the whole state.
    FullSync {
        /// Which node it is.
        node: u128,
    },
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Replicas {
    list: Mutex<Vec<ReplicaInfo>>,
    /// Whether it was told that two have one identity.
    has_warned: AtomicBool,
}

impl Replicas {
    fn lock(&self) -> MutexGuard<'_, Vec<ReplicaInfo>> {
        // What this lock guards is whole at every step.
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All that are remembered, in the order in which they first came.
    pub fn all(&self) -> Vec<ReplicaInfo> {
        self.lock().clone()
    }

    /// A backup has connected, over the connection of this number, and has everything up to `durable`, of what is
    /// durable here up to `last`. An older connection of the same node is of a process that is gone.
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
        let goal =
            self.lock().iter().find(is_same).map_or(Index(0), |replica| replica.goal.min(last));
        if let Some(other) = self.lock().iter().find(is_other)
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "the replicas at {}:{} and {host}:{port} have one identity, and take each other's place: if one was made from a \
                 copy of the other's directory, start it with an empty one",
                other.host,
                other.port
            );
        }
        let connection = Some(connection);
        self.put(ReplicaInfo {
            node,
            host,
            port,
            durable,
            heard: Instant::now(),
            goal,
            connection,
        });
    }

    /// A node is sent the state as of this entry, and will ask for those behind it: until then it is one that is
    /// away.
    pub fn expect(&self, node: u128, durable: Index) {
        let (host, port, goal) = (String::new(), 0, Index(u64::MAX));
        self.put(ReplicaInfo {
            node,
            host,
            port,
            durable,
            heard: Instant::now(),
            goal,
            connection: None,
        });
    }

    fn put(&self, replica: ReplicaInfo) {
        let mut list = self.lock();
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

    /// What a backup has acknowledged; false if another connection has taken its place.
    pub fn heard(&self, connection: u64, durable: Index) -> bool {
        let mut list = self.lock();
        let Some(replica) = list.iter_mut().find(|replica| replica.connection == Some(connection))
        else {
            return false;
        };
        replica.durable = replica.durable.max(durable);
        replica.heard = Instant::now();
        true
    }

    /// The connection has ended.
    pub fn end(&self, connection: u64) {
        let mut list = self.lock();
        for replica in list.iter_mut().filter(|replica| replica.connection == Some(connection)) {
            replica.connection = None;
        }
    }

    /// Whether somebody is sent the state, or lacks still what was written meanwhile.
    pub fn is_syncing(&self) -> bool {
        self.lock().iter().any(|replica| replica.durable < replica.goal)
    }

    /// Forgets those that are away.
    pub fn forget_absent(&self) {
        self.lock().retain(ReplicaInfo::is_online);
    }

    /// How many have everything up to `index` on their disks.
    pub fn having(&self, index: Index) -> usize {
        self.lock().iter().filter(|replica| replica.is_online() && replica.durable >= index).count()
    }

    /// How many are connected and were heard within `lag_max`.
    pub fn responsive(&self, lag_max: Duration) -> usize {
        let now = Instant::now();
        self.lock().iter().filter(|replica| replica.is_responsive(now, lag_max)).count()
    }

    /// The one that lacks least, of those that are there: a connection stays for a while when its other end has lost power.
    pub fn nearest(&self) -> Option<ReplicaInfo> {
        let (list, now) = (self.lock(), Instant::now());
        let there = list.iter().filter(|replica| replica.is_responsive(now, RESPONSIVE_WITHIN));
        there.max_by_key(|replica| replica.durable).cloned()
    }

    /// The first entry that one of them lacks; none if nobody is remembered.
    pub fn needed(&self) -> Option<Index> {
        self.lock().iter().map(|replica| Index(replica.durable.0 + 1)).min()
    }
}

/// The place of the one that has been away longest; none if all are here.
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
    fn who_is_away_does_not_count_and_is_waited_for() {
        let replicas = Replicas::default();
        assert_eq!(replicas.needed(), None);
        begin(&replicas, 1, 100, 5);
        begin(&replicas, 2, 200, 9);
        assert_eq!((replicas.having(Index(5)), replicas.having(Index(6))), (2, 1));
        assert!(replicas.heard(1, Index(7)));
        assert_eq!(replicas.needed(), Some(Index(8)));
        replicas.end(1);
        assert_eq!(replicas.having(Index(1)), 1);
        assert_eq!(replicas.needed(), Some(Index(8)), "its place is kept");
        // It comes back over another connection; the old one does not speak for it any more.
        begin(&replicas, 3, 100, 7);
        begin(&replicas, 4, 100, 8);
        assert!(!replicas.heard(3, Index(50)));
        replicas.end(3);
        assert_eq!(replicas.having(Index(8)), 2);
        assert_eq!(replicas.responsive(Duration::from_secs(60)), 2);
        replicas.end(4);
        replicas.forget_absent();
        assert_eq!(replicas.all().len(), 1);
        // One that is sent a copy does not count either, and needs what comes behind it.
        replicas.expect(300, Index(2));
        assert_eq!((replicas.having(Index(1)), replicas.needed()), (1, Some(Index(3))));
        begin(&replicas, 5, 300, 2);
        assert_eq!(replicas.having(Index(1)), 2);
    }

    /// The log was cut down to what is kept for others as soon as the backup asked for what follows its copy: another copy
    /// had to come, and another.
    #[test]
    fn a_copy_lasts_until_what_was_written_meanwhile_has_come() {
        let replicas = Replicas::default();
        begin(&replicas, 1, 100, 5);
        assert!(!replicas.is_syncing(), "it lags, but has no copy to lose");
        replicas.expect(100, Index(50));
        assert!(replicas.is_syncing());
        begin(&replicas, 2, 100, 50);
        assert!(replicas.heard(2, Index(99)) && replicas.is_syncing());
        // The link breaks: it is to have what there was at first, not what there is now.
        replicas.end(2);
        replicas.begin(3, 100, "h".into(), 1, Index(99), Index(200));
        assert!(replicas.is_syncing());
        assert!(replicas.heard(3, Index(100)) && !replicas.is_syncing());
        replicas.end(3);
        replicas.begin(4, 100, "h".into(), 1, Index(100), Index(300));
        assert!(!replicas.is_syncing());
    }

    /// With `min-replicas-max-lag 1` writes were refused now and then.
    #[test]
    fn who_speaks_once_a_second_lags_by_one() {
        let replicas = Replicas::default();
        begin(&replicas, 1, 100, 5);
        let replica = replicas.all().remove(0);
        let lag_max = Duration::from_secs(1);
        assert!(replica.is_responsive(replica.heard + Duration::from_millis(1900), lag_max));
        assert!(!replica.is_responsive(replica.heard + Duration::from_millis(2000), lag_max));
    }

    /// `FAILOVER` chose a backup that had lost power, and waited for it in vain.
    #[test]
    fn who_is_silent_is_not_the_nearest() {
        let replicas = Replicas::default();
        begin(&replicas, 1, 100, 9);
        begin(&replicas, 2, 200, 5);
        let node = |replicas: &Replicas| replicas.nearest().map(|replica| replica.node);
        assert_eq!(node(&replicas), Some(100));
        let long_ago = Instant::now().checked_sub(2 * RESPONSIVE_WITHIN).unwrap();
        replicas.lock()[0].heard = long_ago;
        assert_eq!(node(&replicas), Some(200));
        replicas.lock()[1].heard = long_ago;
        assert_eq!(node(&replicas), None);
    }

    #[test]
    fn room_is_made_by_who_has_been_away_longest() {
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
}
