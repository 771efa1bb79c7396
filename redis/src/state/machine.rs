//! The state machine of the server, which executes logged commands and writes their replies.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use strandline_engine::{Changes, Entry, EntryKind, Error, GroupId, Index, KeyspaceId, Result};
use strandline_replication::group::{Machine, ReplyBuffer};

use super::apply::{Apply, Effects, KEYSPACES, State};
use super::behaviour::{Behaviour, OPCODE_UPGRADE};
use super::cache::Cache;
use super::consistency::{Checksums, Consistency, OPCODE_CHECK};
use super::{entry, expiry};
use crate::acl::{self, SharedUsers, UserTable};
use crate::commands::{Handler, table};
use crate::encoding::databases::{self, DATABASE_COUNT, Databases, Directory};
use crate::error::{Failure, malformed};
use crate::resp::{Args, Protocol, Reply, Span};
use crate::session::{Broker, ChangeHistory, Outlet, PublishedState, Waiters, transaction};
use crate::slots::{self, Shard, SharedSlots};

/// The state that the machine shares with readers.
#[derive(Debug)]
pub struct Shared {
    /// The epoch and key counts of each database.
    pub directory: Directory,
    /// Recently read and written heads.
    pub cache: Cache,
    /// The checksums that detect divergence between replicas.
    pub consistency: Consistency,
    /// The version of the commands' behaviour.
    pub behaviour: Behaviour,
    /// The number of keys that active expiry has deleted since the restart.
    pub swept: AtomicU64,
    /// The users created with `ACL SETUSER`.
    pub users: SharedUsers,
    /// The subscribers on this node.
    pub broker: Arc<Broker>,
    /// Set by the server if the database is sharded.
    pub outlet: OnceLock<Outlet>,
    /// The blocked clients on this node.
    pub waiters: Arc<Waiters>,
    /// The number of times that the state was replaced. A full resynchronization can install another
    /// history, in which the indexes of the old one mean nothing.
    pub restores: AtomicU64,
    /// The state from which trial executions start.
    pub published: PublishedState,
    /// The slots of the group, if the database is sharded.
    pub slots: SharedSlots,
}

impl Shared {
    /// Creates the state of a group of a sharded database. It has no slots until its log
    /// [grants](slots::Step::Grant) some or a move brings them.
    pub fn sharded(group: GroupId) -> Self {
        Self { slots: SharedSlots::sharded(group), ..Self::default() }
    }
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            directory: Directory::new(&Databases::default()),
            cache: Cache::new(),
            consistency: Consistency::default(),
            behaviour: Behaviour::default(),
            swept: AtomicU64::new(0),
            users: SharedUsers::default(),
            broker: Arc::default(),
            outlet: OnceLock::new(),
            waiters: Arc::default(),
            restores: AtomicU64::new(0),
            published: PublishedState::default(),
            slots: SharedSlots::default(),
        }
    }
}

/// Executes logged Redis commands and writes their replies in RESP.
#[derive(Debug)]
pub struct RedisMachine {
    /// The state as of the last applied entry.
    state: State,
    checksums: Checksums,
    /// Updated whenever applied entries become visible.
    shared: Arc<Shared>,
    /// The effects of the entries that are applied but not visible yet.
    effects: Effects,
    /// A reusable buffer for the positions of a command's arguments.
    spans: Vec<Span>,
    /// The numbers of database moves and of restores when waiters were last woken.
    replacements: (u64, u64),
}

impl RedisMachine {
    /// Creates a machine with all databases empty.
    pub fn new(shared: Arc<Shared>) -> Self {
        let state = State { shard: Shard::new(&shared), ..State::default() };
        shared.published.publish(&state);
        Self {
            state,
            checksums: Checksums::default(),
            replacements: (shared.directory.moves(), 0),
            shared,
            effects: Effects::default(),
            spans: Vec::new(),
        }
    }

    fn finish_cache_writes(&mut self) {
        for write in self.effects.cache_writes.drain(..) {
            self.shared.cache.finish_write(write);
        }
    }
}

/// Returns the error for an entry that this machine cannot execute.
fn unsupported(entry: &Entry<'_>, opcode: u16) -> Error {
    let (index, database) = (entry.index, entry.header.database);
    match entry.header.kind {
        EntryKind::MEMBERSHIP => malformed(
            "entry of a standalone store",
            format!(
                "the entry at index {index} belongs to a cluster node, whose directory must be \
                 opened as a cluster node with its hard-state file"
            ),
        ),
        _ => malformed(
            "command",
            format!(
                "opcode {opcode} in database {database} at index {index} is not supported; a newer \
                 program wrote it"
            ),
        ),
    }
}

impl Machine for RedisMachine {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        &KEYSPACES
    }

    fn growth_check(&self) -> strandline_engine::GrowthCheck {
        Box::new(super::growth::may_grow)
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<()> {
        let Entry { index, header, .. } = entry;
        if header.kind != EntryKind::COMMAND || usize::from(header.database) >= DATABASE_COUNT {
            return Err(unsupported(entry, 0));
        }
        self.shared.published.begin(*index);
        let opcode = entry::decode(entry.command, &mut self.spans)?;
        let args = Args::new(entry.command, &self.spans);
        let mut reply = Reply::new(reply.bytes, Protocol::from_format(reply.format));
        let Shared { cache, consistency, swept, directory, users, broker, .. } = &*self.shared;
        let epoch = self.state.databases.get(0).epoch;
        let mut apply =
            Apply::new(changes, &mut self.state, &mut self.effects, Some(cache), *index, header);
        apply.broker = Some(broker);
        let result = apply.atomically(&mut reply, |apply, reply| match opcode {
            transaction::OPCODE => transaction::apply(apply, args, reply),
            slots::step::OPCODE => slots::apply::step(apply, args, &self.shared, reply),
            expiry::OPCODE_SWEEP => {
                swept.fetch_add(expiry::sweep(apply, args)?, Ordering::Relaxed);
                Ok(())
            }
            OPCODE_CHECK => Ok(self.checksums.check(*index, args, consistency)?),
            OPCODE_UPGRADE => Ok(self.shared.behaviour.apply(apply, args)?),
            expiry::OPCODE_RECLAIM_KEYS => expiry::reclaim_keys(apply, args),
            expiry::OPCODE_RECLAIM_ELEMENTS => expiry::reclaim_elements(apply),
            acl::OPCODE_SET_USER => Ok(users.change(|table| table.set_user(index.0, args, reply))?),
            acl::OPCODE_DELETE_USERS => {
                users.change(|table| table.delete_users(args, reply));
                Ok(())
            }
            _ => {
                let command = table::with_opcode(opcode).filter(|found| found.takes(args.len()));
                match command.map(|command| command.handler) {
                    Some(Handler::Write { apply: handler, .. }) => handler(apply, args, reply),
                    _ => Err(unsupported(entry, opcode).into()),
                }
            }
        });
        match result {
            Ok(()) => {}
            Err(Failure::Refused(error)) => reply.error(&error.to_string()),
            Err(Failure::Store(error)) => return Err(error),
        }
        if let Some(checksum) = apply.checksum() {
            self.checksums.add(checksum);
        }
        if let Some(shard) = &mut self.state.shard {
            let flushed = Some(epoch).filter(|epoch| *epoch != self.state.databases.get(0).epoch);
            shard.finish_entry(&mut self.effects, flushed, &self.shared);
        }
        directory.publish_moves(&self.state.databases);
        Ok(())
    }

    fn published(&mut self, _: Index) {
        self.shared.behaviour.publish(self.state.behaviour);
        // A mover that sees its slots sealed must already have the last changed rows.
        self.shared.slots.publish_changed(&mut self.effects.changed_rows);
        self.shared.published.publish(&self.state);
        self.shared.consistency.publish(self.checksums);
        self.shared.directory.publish(&self.state.databases);
        self.finish_cache_writes();
        let Shared { broker, waiters, directory, restores, .. } = &*self.shared;
        match self.shared.outlet.get() {
            Some(outlet) => outlet.deliver(broker, &self.effects.events, &self.effects.messages),
            None => broker.deliver(&self.effects.events, &self.effects.messages),
        }
        if !self.effects.left_slots.is_empty() {
            broker.evict_slots(&std::mem::take(&mut self.effects.left_slots));
        }
        waiters.wake(&self.effects.events);
        // A snapshot, a slot move, `SWAPDB` and `FLUSHDB` change keys without reporting events.
        let replacements = (directory.moves(), restores.load(Ordering::Acquire));
        if std::mem::replace(&mut self.replacements, replacements) != replacements {
            waiters.wake_all();
        }
        self.effects.events.truncate(0);
        self.effects.messages.clear();
    }

    fn state(&self) -> Vec<u8> {
        let mut bytes = self.state.databases.encode();
        bytes.extend_from_slice(&self.state.behaviour.to_le_bytes());
        self.checksums.encode(&mut bytes);
        self.state.replies.encode(&mut bytes);
        self.state.history.encode(&mut bytes);
        Shard::encode(self.state.shard.as_ref(), &self.shared, &mut bytes);
        self.shared.users.table().encode(&mut bytes);
        bytes
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        let (databases, rest) = state.split_at(state.len().min(databases::STATE_LEN));
        self.state.databases = Databases::decode(databases)?;
        let (behaviour, rest) = self.shared.behaviour.decode(rest)?;
        self.state.behaviour = behaviour;
        self.shared.behaviour.publish(behaviour);
        let (checksums, rest) = Checksums::decode(rest)?;
        self.checksums = checksums;
        self.shared.consistency.reset(checksums);
        let (history, rest) = ChangeHistory::decode(self.state.replies.restore(rest)?)?;
        self.state.history = history;
        let (shard, rest) = Shard::restore(rest, &self.shared)?;
        if let Some((before, after)) = self.state.shard.as_ref().zip(shard.as_ref()) {
            self.effects.left_slots = before.ownership.held().difference(&after.ownership.held());
        }
        self.state.shard = shard;
        // The log may have nothing more to apply, so readers need the databases now.
        self.shared.directory.publish(&self.state.databases);
        self.shared.published.publish(&self.state);
        let (users, rest) = UserTable::decode(rest)?;
        if !rest.is_empty() {
            return Err(malformed("machine state", "unexpected bytes after the user table"));
        }
        self.shared.users.change(|table| *table = users);
        // Cached heads and pending events belong to the state that was replaced.
        self.finish_cache_writes();
        self.shared.cache.clear();
        self.effects.events.truncate(0);
        self.effects.messages.clear();
        self.shared.restores.fetch_add(1, Ordering::AcqRel);
        Ok(())
    }
}

#[cfg(test)]
impl RedisMachine {
    /// Returns the events of the entries that are not visible yet.
    pub(crate) fn pending_events(&self) -> &super::events::Events {
        &self.effects.events
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::key;
    use crate::state::cache;

    #[test]
    fn installing_a_snapshot_empties_the_cache() {
        let shared = Arc::new(Shared::default());
        shared.cache.set_len_max(1 << 20);
        let mut machine = RedisMachine::new(shared.clone());
        let data_key = key::data_key(0, b"k");
        shared.cache.finish_write(shared.cache.begin_write(&data_key, None, false));
        assert!(matches!(shared.cache.find(&data_key), cache::Found::Hit(None)));
        let state = machine.state();
        machine.restore(&state).unwrap();
        assert!(matches!(shared.cache.find(&data_key), cache::Found::Miss(_)));
    }
}
