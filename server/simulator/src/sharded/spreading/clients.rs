//! Renames collections between the prefixes and scans all keys, by the rules of any node's map.
//!
//! A *parcel* is a hash that always has exactly one of its names. The *constant* keys never change,
//! so every scan must return them. There are enough for a relocation to take several slices.

use std::collections::BTreeSet;

use easy_ext::ext;
use strandline_redis::encoding::key::slot_of_cursor;
use strandline_replication::cluster::RuleStage;
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::{CheckResult, ensure};

use super::{Event, HOME, SpreadOperator};
use crate::redis::commands::Space;
use crate::sharded::clients::RegisterReads;
use crate::sharded::replicas::{Origin, REFUSED, ShardReplicas};
use crate::sharded::{self, Place, ShardedRun, World, owner_in, slot_in, unreadable};

/// The length of the value in each parcel. The first is too large for its head.
const PARCEL_LENS: [usize; 2] = [1500, 10];
/// The names of a parcel, in which `#` is its number. The first matches no rule.
const NAMES: [&str; 5] = ["home#", "a:#:x", "a:#:y", "b:#:x", "{#}parcel"];
const CONSTANTS: usize = 180;
/// One in this many constant keys is a large hash.
const LARGE_EVERY: usize = 30;
const TIMEOUT: u64 = 150 * MILLISECOND;

/// The script declares only its source, so it fails if the target turns out to be apart.
const SCRIPT: &[u8] = b"return redis.call('renamenx', KEYS[1], ARGV[1])";

/// A request of these clients. A name is a position in [`NAMES`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call {
    Load,
    Rename { parcel: usize, from: usize, to: usize },
    Scan { token: u64 },
}

#[derive(Debug, Default)]
pub(super) struct Clients {
    is_loaded: bool,
    /// The name that each parcel probably has.
    guesses: [usize; PARCEL_LENS.len()],
    cursor: u64,
    /// The keys that the scan in progress has returned.
    scanned: BTreeSet<String>,
    /// The token of the call of `SCAN` that is in progress.
    awaited: Option<u64>,
}

fn parcel_name(parcel: usize, name: usize) -> String {
    NAMES[name].replace('#', &parcel.to_string())
}

fn constant_name(number: usize) -> String {
    let brace = if number % 7 == 1 { "" } else { "{" };
    format!("{brace}constant{number}")
}

/// Returns the lines of a reply, without the headers of its arrays and strings.
fn lines_of(reply: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(reply);
    text.lines().filter(|line| !line.starts_with(['*', '$'])).map(str::to_owned).collect()
}

#[ext(SpreadClients)]
pub(crate) impl World {
    /// Writes the parcels and the constant keys, before the faults begin.
    fn load(&mut self) -> CheckResult {
        let hash = |name: String, len: usize| format!("hset {name} value {}", "x".repeat(len));
        let constants = (0..CONSTANTS).map(|number| match number % LARGE_EVERY {
            0 => hash(constant_name(number), PARCEL_LENS[0]),
            _ => format!("set {} x", constant_name(number)),
        });
        let parcels = PARCEL_LENS.iter().enumerate();
        let parcels = parcels.map(|(parcel, len)| hash(parcel_name(parcel, parcel + 1), *len));
        let entry = Space::PLAIN.transaction(0, &constants.chain(parcels).collect::<Vec<_>>());

        self.run_while(|world| world.leader_of(HOME).is_none())?;
        let (leader, _) = self.leader_of(HOME).expect("it has been elected");
        self.propose_for(Origin::Spreading(Call::Load), leader, vec![entry])?;
        self.run_while(|world| !world.state.spreading.clients.is_loaded)
    }

    /// Renames a parcel with a command, a transaction or a script.
    fn rename(&mut self) -> CheckResult {
        self.schedule_within(30 * MILLISECOND, Event::Rename);
        let parcel = self.random.index(PARCEL_LENS.len());
        let from = self.state.spreading.clients.guesses[parcel];
        let to = (from + 1 + self.random.index(NAMES.len() - 1)) % NAMES.len();
        let [source, target] = [from, to].map(|name| parcel_name(parcel, name));

        // The rule of a gathered prefix is removed only if its block becomes empty.
        let mut gathered =
            self.rules().list.iter().filter(|rule| rule.stage == RuleStage::Together);
        let is_gathered = gathered.any(|rule| rule.overlaps(target.as_bytes()));
        if is_gathered && self.random.chance(800) {
            return Ok(());
        }

        let line = format!("renamenx {source} {target}");
        let entry = match self.random.below(3) {
            0 => Space::PLAIN.line(0, &line),
            1 => Space::PLAIN.transaction(0, &[line, format!("hstrlen {target} value")]),
            _ => {
                Space::PLAIN.command(&[b"eval", SCRIPT, b"1", source.as_bytes(), target.as_bytes()])
            }
        };
        let map = self.some_map();
        let place = self.any_place(owner_in(&map, slot_in(&map, &source)));
        self.propose_for(Origin::Spreading(Call::Rename { parcel, from, to }), place, vec![entry])
    }

    /// Continues the scan in the group that has the slot of its cursor.
    fn scan(&mut self) -> CheckResult {
        let token = self.next_serial();
        let origin = Origin::Spreading(Call::Scan { token });
        self.state.spreading.clients.awaited = Some(token);
        self.queue.after(TIMEOUT, sharded::Event::Reply { origin, reply: None });

        let cursor = self.state.spreading.clients.cursor;
        let map = self.some_map();
        let place = self.any_place(owner_in(&map, slot_of_cursor(cursor)));
        let entry = Space::PLAIN.line(0, &format!("scan {cursor} count 50"));
        self.propose_for(origin, place, vec![entry])
    }

    /// Takes a reply, or `None` if the outcome of the call is unknown.
    fn answer_call(&mut self, call: Call, reply: Option<&[u8]>) -> CheckResult {
        let clients = &mut self.state.spreading.clients;
        let lines = reply.filter(|reply| *reply != REFUSED).map(lines_of).unwrap_or_default();
        match call {
            Call::Load => {
                assert_eq!(lines.len(), CONSTANTS + PARCEL_LENS.len(), "the load has failed");
                clients.is_loaded = true;
                Ok(())
            }
            Call::Rename { parcel, from, to } => self.renamed(parcel, [from, to], &lines),
            Call::Scan { token } if clients.awaited == Some(token) => self.scanned(lines),
            Call::Scan { .. } => Ok(()),
        }
    }

    fn renamed(&mut self, parcel: usize, [from, to]: [usize; 2], lines: &[String]) -> CheckResult {
        let guess = &mut self.state.spreading.clients.guesses[parcel];
        match lines {
            [] => {}
            [error, ..] if error.contains("CROSSSLOT") => {}
            [error, ..] if error.contains("no such key") => *guess = (from + 1) % NAMES.len(),
            [count, lens @ ..] => {
                let len = format!(":{}", PARCEL_LENS[parcel]);
                let is_right = count == ":1" && lens.iter().all(|found| *found == len);
                ensure!(is_right, Spreading, "renaming parcel {parcel} gives {lines:?}");
                *guess = to;
                self.stats.renames += 1;
            }
        }
        Ok(())
    }

    fn scanned(&mut self, mut lines: Vec<String>) -> CheckResult {
        self.schedule_within(20 * MILLISECOND, Event::Scan);
        let clients = &mut self.state.spreading.clients;
        clients.awaited = None;
        if lines.is_empty() {
            return Ok(());
        }

        let cursor = lines.remove(0);
        clients.cursor = cursor.parse().unwrap_or_else(|_| panic!("a scan has failed: {cursor}"));
        clients.scanned.extend(lines);
        if clients.cursor == 0 {
            let scanned = std::mem::take(&mut clients.scanned);
            let missed = (0..CONSTANTS).map(constant_name).find(|name| !scanned.contains(name));
            ensure!(missed.is_none(), Spreading, "a scan has missed {missed:?}");
            self.stats.scans += 1;
        }
        Ok(())
    }

    /// Checks that a cluster at rest has all constant keys, and each parcel once and whole.
    fn check_final_keys(&self) -> CheckResult {
        for number in 0..CONSTANTS {
            let name = constant_name(number);
            let is_present = match number % LARGE_EVERY {
                0 => self.read_at_rest("hstrlen", &name, " value")? > 0,
                _ => self.read_at_rest("exists", &name, "")? > 0,
            };
            ensure!(is_present, Spreading, "the key {name} is lost");
        }

        for (parcel, len) in PARCEL_LENS.into_iter().enumerate() {
            let read = |name| self.read_at_rest("hstrlen", &parcel_name(parcel, name), " value");
            let mut lens = (0..NAMES.len()).map(read).collect::<CheckResult<Vec<u64>>>()?;
            lens.retain(|len| *len > 0);
            ensure!(lens == [len as u64], Spreading, "parcel {parcel} has the copies {lens:?}");
        }
        Ok(())
    }

    fn read_at_rest(&self, command: &str, key: &str, rest: &str) -> CheckResult<u64> {
        let map = self.newest_map();
        let place = Place(owner_in(map, slot_in(map, key)), self.hosts()[0]);
        let process = self.process(place).expect("all replicas run");
        process
            .read_number(&format!("{command} {key}{rest}"))
            .map_err(|error| unreadable(place, error))
    }
}
