//! Keys that expire, and the active expiry that the leader runs periodically as the server does.
//!
//! These keys have no reference model, so the checkers only require that all replicas give the same
//! replies and reach the same state.

use easy_ext::ext;
use strandline_disk::simulated::Random;
use strandline_replication::ReplicaId;
use strandline_simulation::world::swarm::FaultClass;
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::CheckResult;

use crate::redis::RedisProposals;
use crate::redis::commands::Space;
use crate::simulation::Simulation;
use crate::simulation::faults::nemesis::Nemesis;

/// The time between two searches for expired keys.
const INTERVAL: u64 = 100 * MILLISECOND;

/// The probability, per thousand, that a search starts from the beginning.
const REWIND_CHANCE: u32 = 100;

/// The keys that expire. There are few, so that commands often meet an expired one.
const EXPIRING_KEYS: [&str; 11] = [
    "value/1", "value/2", "value/3", "hash", "list", "set", "zset", "bitmap", "counter", "geo",
    "events",
];

#[ext(ExpiryWorkload)]
pub(crate) impl Simulation {
    /// Extends some proposals to a pipeline that also writes keys that expire.
    fn add_expiring_writes(&mut self, entries: &mut Vec<Vec<u8>>) {
        let chance = self.swarm.chance(FaultClass::Expiry, 300);
        let Some(random) = self.streams.get_mut(&FaultClass::Expiry) else { return };
        if self.has_faults && random.chance(chance) {
            entries.extend((0..=random.below(3)).map(|_| expiring_entry(random)));
        }
    }

    /// Lets a leader propose the deletion of expired and flushed keys, if a search is due.
    fn run_active_expiry(&mut self, id: ReplicaId) -> CheckResult {
        let is_leader = self.process(id).is_some_and(|process| process.leader == Some(id));
        let due = self.state.expiry_due.entry(id).or_default();
        if !is_leader || *due > self.queue.now() || !self.swarm.has(FaultClass::Expiry) {
            return Ok(());
        }

        *due = self.queue.now().after(INTERVAL);
        if self.random.chance(REWIND_CHANCE) {
            self.process_mut(id).expect("the leader runs").program.expiry.rewind();
        }
        self.reclaim(id)
    }

    /// Returns true if the leader stores keys that active expiry has yet to delete.
    fn has_expired_keys(&self) -> bool {
        self.leader().is_some_and(|id| self.has_rows_to_reclaim(id))
    }
}

/// Returns a random write to the keys that expire. Most of the replies depend on whether the key
/// had expired at the entry's time.
fn expiring_entry(random: &mut Random) -> Vec<u8> {
    let key = EXPIRING_KEYS[random.index(EXPIRING_KEYS.len())].as_bytes();
    let milliseconds = (1 + random.below(500)).to_string();
    let milliseconds = milliseconds.as_bytes();
    // Long elements move a collection out of its head and into rows that must be reclaimed.
    let element = vec![b'a' + random.below(8).to_le_bytes()[0]; [1, 600][random.index(2)]];
    let command: &[&[u8]] = match (random.below(100), key[0]) {
        (0, _) => &[b"flushdb"],
        (1..5, _) => &[b"del", key],
        (5..10, _) => &[b"persist", key],
        (10..35, _) => &[b"pexpire", key, milliseconds],
        (35..50, b'l') => &[b"lpop", key],
        (35..50, b's') => &[b"spop", key],
        (35..50, b'z') => &[b"zpopmin", key],
        (35..40, b'e') => &[b"xgroup", b"create", key, b"group", b"0", b"mkstream"],
        (40..55, b'e') => &[b"xreadgroup", b"group", b"group", b"one", b"streams", key, b">"],
        (55..60, b'e') => &[b"xautoclaim", key, b"group", b"two", milliseconds, b"0"],
        (_, b'e') => &[b"xadd", key, b"maxlen", b"5", b"*", b"field", &element],
        (_, b'b') => &[b"bitfield", key, b"incrby", b"u5", milliseconds, b"7"],
        (_, b'c') => &[b"pfadd", key, milliseconds],
        (_, b'g') => &[b"geoadd", key, &milliseconds[..1], &milliseconds[..1], &element],
        (35..65, b'h') => &[b"hpexpire", key, milliseconds, b"fields", b"1", &element],
        (_, b'h') => &[b"hincrby", key, &element, b"1"],
        (_, b'l') => &[b"rpush", key, &element],
        (_, b's') => &[b"sadd", key, &element],
        (_, b'z') => &[b"zincrby", key, milliseconds, &element],
        (35..50, _) => &[b"incr", key],
        (50..60, _) => &[b"append", key, b"0"],
        _ => &[b"set", key, b"1", b"px", milliseconds, b"get"],
    };
    Space::database(1).command(command)
}
