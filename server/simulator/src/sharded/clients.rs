//! Clients that read and write registers, and route by a map that may be old.
//!
//! An even register is a string, and an odd one is a field of a hash that is too large for its
//! head. Two registers share each slot. A compare-and-swap is a transaction that watches its key.

use easy_ext::ext;
use strandline_engine::GroupId;
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::executor::OPCODE_WATCH;
use strandline_replication::cluster::ClusterMap;
use strandline_replication::group::Input;
use strandline_simulation::world::time::MILLISECOND;
use strandline_simulation::world::violation::CheckResult;

use super::replicas::{Origin, REFUSED, ShardReplicas};
use super::{Event, Place, Process, ShardedRun, World, owner_in, slot_in, unreadable};
use crate::redis::bank::BankWorkload;
use crate::redis::commands::Space;
use crate::redis::jobs::JobWorkload;
use crate::redis::news::NewsWorkload;
use crate::redis::receipts::ReceiptWorkload;
use crate::redis::{RedisProposals, RedisReads};
use crate::simulation::workload::history::{CallId, CallKind, CallResult};
use crate::simulation::workload::operation::Action;

pub(super) const REGISTERS: u16 = 6;
/// The large hash, which makes a move take several pieces. It is in the slot of register 0.
pub(super) const BULK_KEY: &str = "{0}bulk";
const BULK_LEN: usize = 600;
/// The client number under which the large hash is written.
const BULK_CLIENT: usize = usize::MAX;
pub(super) const TIMEOUT: u64 = 200 * MILLISECOND;

#[derive(Debug, Default)]
pub(super) struct Client {
    /// The position of the map by which it routes, among all versions.
    map_at: usize,
    /// The call in progress, and its token.
    call: Option<(CallId, u64)>,
    /// The last read that has set a watch, for a compare-and-swap.
    watch: Option<Watch>,
    /// The group of the call in progress.
    group: Option<GroupId>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Watch {
    key: u16,
    value: u64,
    group: GroupId,
    ticket: u64,
}

fn register_name(key: u16) -> String {
    format!("{{{}}}{key}", key / 2)
}

pub(super) fn register_slot(map: &ClusterMap, key: u16) -> u16 {
    slot_in(map, &register_name(key))
}

/// Returns the number that the last line of a reply is or starts with. A null is 0.
fn last_number(reply: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(reply);
    text.lines().last().unwrap_or_default().trim_matches([':', '.']).parse().unwrap_or(0)
}

fn read_line(key: u16) -> String {
    match key % 2 {
        0 => format!("get {}", register_name(key)),
        _ => format!("hget {} value", register_name(key)),
    }
}

#[ext(RegisterReads)]
pub(super) impl Process {
    /// Executes a read command, and returns the number that its reply is or starts with. A null is
    /// 0.
    fn read_number(&self, line: &str) -> Result<u64, Failure> {
        Ok(last_number(&self.read(None, 0, line)?))
    }

    fn read_register(&self, key: u16) -> Result<u64, Failure> {
        self.read_number(&read_line(key))
    }
}

#[ext(ShardClients)]
pub(super) impl World {
    fn pick_register(&mut self) -> u16 {
        u16::try_from(self.random.below(REGISTERS.into())).expect("the number is small")
    }

    fn has_calls(&self) -> bool {
        self.state.clients.iter().any(|client| client.call.is_some())
    }

    /// Writes the large hash in a few runs. It is expensive to move.
    fn write_bulk(&mut self) {
        if !self.random.chance(40) {
            return;
        }
        let fields: Vec<_> = (0..BULK_LEN).map(|number| format!("{number} x")).collect();
        let to = self.route(0, 0);
        let line = format!("hset {BULK_KEY} {}", fields.join(" "));
        let entry = Space::PLAIN.line(0, &line);
        let origin = Origin::Client { client: BULK_CLIENT, token: 0 };
        self.queue.after(0, Event::Proposal { to, entry, origin });
    }

    fn route(&mut self, client: usize, key: u16) -> Place {
        let map = &self.state.maps[self.state.clients[client].map_at];
        self.any_place(owner_in(map, register_slot(map, key)))
    }

    /// Sometimes pushes or takes a job, makes a transfer or publishes news. Each of these workloads
    /// shares the slot of two registers, and only the executor checks that it is open.
    fn run_workloads(&mut self, client: usize) -> CheckResult {
        let [jobs, bank, news] = [0, 2, 4].map(|key| self.route(client, key));
        let mut requests = Vec::new();
        self.add_job(jobs, &mut requests)?;
        self.propose_unwatched(jobs, std::mem::take(&mut requests))?;
        self.add_attempt(jobs)?;

        self.add_transfer(bank, &mut requests)?;
        self.propose_unwatched(bank, requests)?;

        // The messages of spread groups travel in the server's feeds, which do not run here.
        if self.is_spreading() {
            return Ok(());
        }
        self.check_long_list(news)?;
        self.add_news(news)
    }

    /// Begins a client's next call.
    fn act(&mut self, client: usize) -> CheckResult {
        let (token, key) = (self.next_serial(), self.pick_register());
        let watch = self.state.clients[client].watch.take_if(|_| self.random.chance(300));
        let (kind, place) = match watch {
            // Another group does not know the watch, so the transaction goes to the same one.
            Some(Watch { key, value, group, .. }) => {
                let action = Action::CompareAndSwap { key, expected: value, value: token };
                (CallKind::Write(action), self.any_place(group))
            }
            None if self.random.chance(400) => (CallKind::Read { key }, self.route(client, key)),
            None => {
                let value = if self.random.chance(150) { 0 } else { token };
                (CallKind::Write(Action::Put { key, value }), self.route(client, key))
            }
        };
        let call = self.state.history.begin(client as u64, token, kind);
        self.state.clients[client].call = Some((call, token));
        self.state.clients[client].group = Some(place.0);
        self.trace(|| format!("client {client} sends {kind:?} to {place}"));
        let origin = Origin::Client { client, token };
        self.queue.after(TIMEOUT, Event::Reply { origin, reply: None });
        // Like the server, the node turns away a request that its own state rules out.
        let slot = register_slot(&self.state.maps[self.state.clients[client].map_at], kind.key());
        let slots = self.process(place).map(|process| process.program.redis.slots.owned());
        if !slots.is_some_and(|slots| slots.open.contains(slot)) {
            self.end_call(client, token, CallResult::Rejected);
            return Ok(());
        }

        match kind {
            CallKind::Write(action) => {
                let entry = self.write_entry(action, watch);
                self.propose_for(origin, place, vec![entry])
            }
            _ if token.is_multiple_of(2) => {
                let name = register_name(kind.key());
                let watch = Space::PLAIN.request(OPCODE_WATCH, token, &[&[1], name.as_bytes()]);
                let read = Space::PLAIN.line(0, &read_line(kind.key()));
                self.propose_for(origin, place, vec![watch, read])
            }
            _ => {
                self.local(place).expect("the replica runs").reads.insert(token, client);
                self.step(place, Input::Read { token })
            }
        }
    }

    fn write_entry(&mut self, action: Action, watch: Option<Watch>) -> Vec<u8> {
        let (Action::Put { key, value } | Action::CompareAndSwap { key, value, .. }) = action;
        let name = register_name(key);
        let (delete, fill) =
            (format!("del {name}"), || format!("hset {name} value {value:.<1030}"));
        let lines = match (value, key % 2, self.random.below(3)) {
            (0, ..) => vec![delete],
            (_, 0, 0) => vec![format!("set {name} {value} ex 100000")],
            (_, 0, 1) if watch.is_none() && !self.is_spreading() => {
                return self.state.scripts.begin(&name, value);
            }
            (_, 0, _) => vec![format!("set {name} {value}")],
            (_, _, 0) => vec![delete, fill()],
            _ => vec![fill()],
        };
        Space::PLAIN.transaction(watch.map_or(0, |watch| watch.ticket), &lines)
    }

    fn finish_read(&mut self, place: Place, token: u64, is_confirmed: bool) -> CheckResult {
        let Some(client) = self.local(place).and_then(|local| local.reads.remove(&token)) else {
            return Ok(());
        };
        let Some((call, _)) = self.state.clients[client].call.filter(|call| call.1 == token) else {
            return Ok(());
        };
        let key = self.state.history.call(call).kind.key();
        let process = self.process(place).expect("it has just answered");
        let result = match is_confirmed.then(|| process.read_register(key)) {
            Some(Ok(value)) => {
                self.stats.reads += 1;
                CallResult::Found(value)
            }
            None | Some(Err(Failure::Refused(CommandError::Closed(_)))) => CallResult::Rejected,
            Some(Err(error)) => return Err(unreadable(place, error)),
        };
        self.end_call(client, token, result);
        Ok(())
    }

    fn answer_client(&mut self, client: usize, token: u64, reply: Option<&[u8]>) {
        let result = match reply {
            None => CallResult::Unknown,
            Some(REFUSED | b"*-1\r\n") => CallResult::Rejected,
            Some(reply) if reply.starts_with(b"+OK\r\n$") => {
                let Client { call, group, watch, .. } = &mut self.state.clients[client];
                let value = last_number(reply);
                if let Some(((call, _), group)) = call.filter(|call| call.1 == token).zip(*group) {
                    let key = self.state.history.call(call).kind.key();
                    *watch = Some(Watch { key, value, group, ticket: token });
                }
                CallResult::Found(value)
            }
            Some(reply) => {
                assert!(!reply.contains(&b'-'), "a write has failed: {}", reply.escape_ascii());
                CallResult::Done
            }
        };
        match client {
            BULK_CLIENT => self.state.bulk_len = (result == CallResult::Done).then_some(BULK_LEN),
            _ => self.end_call(client, token, result),
        }
    }

    fn end_call(&mut self, client: usize, token: u64, result: CallResult) {
        let Some((call, _)) = self.state.clients[client].call.take_if(|call| call.1 == token)
        else {
            return;
        };
        self.trace(|| format!("client {client} gets {result:?}"));
        self.state.scripts.end(token, result);
        self.stats.acknowledged += u64::from(result == CallResult::Done);
        if result != CallResult::Unknown {
            self.state.history.end(call, result);
        }
        if result == CallResult::Rejected {
            self.state.clients[client].map_at = self.state.maps.len() - 1;
        }
        self.queue.after(self.random.below(30 * MILLISECOND), Event::ClientActs(client));
    }
}
