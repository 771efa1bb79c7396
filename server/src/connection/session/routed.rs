//! Sends a connection's commands to the right store, and executes those that span several.

use std::sync::Arc;
use std::time::Duration;

use strandline_client::split_array;
use strandline_redis::commands::{Command, Handler, Trait, functions, numbered, table};
use strandline_redis::encoding::key;
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::CommandError;
use strandline_redis::executor::OPCODE_COMMAND;
use strandline_redis::resp::{Args, Reply, parse_unsigned};
use strandline_redis::session::OwnedArgs;
use strandline_redis::slots::{Closed, Ownership};
use strandline_redis::state::budget::READ_REPLY_LEN_MAX;
use strandline_replication::cluster::{DEFAULT_DATABASE, SlotSet};

use super::error_text;
use crate::cluster::relay;
use crate::commands::admin::Next;
use crate::commands::admin::replication::parse_wait;
use crate::commands::session::pubsub::NO_MESSAGES;
use crate::commands::{self, Context};
use crate::connection::admission::READ_ONLY;
use crate::connection::parts::LastWrites;
use crate::connection::waiting::ONLY_ONE_SHARD;
use crate::connection::{Connection, Step};
use crate::state::routing::{Miss, NO_REPLICA, Need, slot_of_command};
use crate::state::{Store, audit};

/// The interval at which a waiting command looks for its slot again.
const WAIT_SLICE: Duration = Duration::from_millis(2);

/// The store that a request needs.
enum Target {
    /// It touches no data.
    Current,
    /// The store of this slot.
    Slot(u16, Need),
    /// It names no key, and so concerns the shard that clients see on this node. The current store
    /// will not do, because an earlier read may have chosen a replica of another node's shard.
    Own(Need),
}

/// Returns whether a command concerns all keys of the node in a sharded database.
fn spans_slots(command: &Command) -> bool {
    command.has(Trait::SpansSlots)
}

/// Returns whether a command counts copies, which `INSLOT` does for one group.
fn is_wait(command: &Command) -> bool {
    matches!(command.name, "wait" | "waitaof")
}

/// Returns the slots of a store, if they include `slot` and none is being handed over.
fn settled_slots(store: &Store, slot: u16) -> Option<Arc<Ownership>> {
    store.redis().slots.ownership().filter(|it| it.sealed.is_empty() && it.open.contains(slot))
}

fn moving_text(slot: u16) -> String {
    Closed { slot, is_sealed: true }.to_string()
}

/// Returns the contents of a bulk string.
fn contents(bulk: &[u8]) -> &[u8] {
    let start = bulk.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    bulk.get(start..bulk.len().saturating_sub(2)).unwrap_or_default()
}

impl Connection {
    /// Selects the store for the current request. Returns a step if it cannot be executed there
    /// now.
    pub(in crate::connection) fn route_request(&mut self, place: usize) -> Option<Step> {
        let command = &table::COMMANDS[place];
        let args = self.input.args();
        let is_collecting = self.is_collecting();
        let (route, in_transaction) = (&self.state.route, self.state.session.in_transaction());
        // A proxy wraps these commands in `INSLOT`, unless it took the database for unsharded.
        let needs_all_groups = || spans_slots(command) || command.changes_functions(args);
        if self.state.is_proxied && route.is_sharded() && needs_all_groups() {
            return Some(self.refuse(ONLY_ONE_SHARD));
        }

        let is_broadcast = command.has(Trait::Publishes) && !command.has(Trait::ShardChannels);
        let is_wide = route.is_sharded() && (spans_slots(command) || is_broadcast);
        let complete = match is_wide && spans_slots(command) {
            true => route.check_all(&self.server, command.is_write()),
            false => Ok(()),
        };
        if is_wide && !in_transaction && complete.is_ok() {
            let everywhere = Next::Everywhere(OwnedArgs::new(args.from(0)));
            return Some(match () {
                () if is_collecting => Step::CommitFirst,
                () if self.server.is_paused(command.is_write()) => Step::Paused,
                () => self.defer(place, everywhere),
            });
        }
        let found = complete.and_then(|()| self.target(command, args)).and_then(|target| {
            Ok(match target {
                Target::Current => None,
                Target::Slot(slot, need) if route.covers(slot, need) => None,
                Target::Slot(slot, need) => {
                    Some((route.find(&self.server, slot, need)?, Some(need)))
                }
                Target::Own(need) => Some((route.find_own(&self.server, need)?, None)),
            })
        });
        match found {
            Ok(None) => None,
            Ok(Some((store, _))) if is_collecting && !route.is_at(&store) => {
                Some(Step::CommitFirst)
            }
            Ok(Some((store, need))) => {
                self.enter(store, need);
                self.state.route.stop_waiting();
                None
            }
            Err(_) if is_collecting => Some(Step::CommitFirst),
            Err(miss) if miss.is_transient && self.state.route.may_wait(&self.server) => {
                Some(Step::Wait)
            }
            Err(miss) if miss.text.starts_with("MOVED") && self.prefers_to_reconnect() => {
                Some(Step::Leave)
            }
            Err(Miss { text, .. }) => {
                // A redirected `EXEC` ends its transaction, and the client needs the plain error.
                if command.has(Trait::Commits) {
                    self.state.session.discard(&self.client);
                }
                // The proxy leaves only subscriptions to its node, and its clients cannot follow.
                let is_stranded = self.state.proxy.is_some() && text.starts_with("MOVED");
                Some(self.refuse(if is_stranded { NO_MESSAGES } else { &text }))
            }
        }
    }

    /// Returns whether this node's replica of an unsharded database has left since the client
    /// connected. Such a client may not follow redirections, but it does reconnect.
    fn prefers_to_reconnect(&self) -> bool {
        self.state.route.was_direct() && self.state.proxy.is_none()
    }

    fn target(&self, command: &Command, args: Args<'_>) -> Result<Target, Miss> {
        let (route, session) = (&self.state.route, &self.state.session);
        let is_data = command.has_data();
        if !route.is_sharded() {
            let needs_store =
                is_data || command.has(Trait::Subscribes) || command.has(Trait::Unsubscribes);
            let slot = slot_of_command(command, args).ok().flatten().unwrap_or(0);
            return Ok(match needs_store || command.has(Trait::Watches) {
                true => Target::Slot(slot, Need::Replica),
                false => Target::Current,
            });
        }
        if command.has(Trait::UnshardedOnly) {
            let name = command.name.to_uppercase();
            return Err(Miss::permanent(format!("ERR {name} is not allowed in cluster mode")));
        }
        if numbered::inner_command(command, args).is_some_and(|(inner, _)| spans_slots(inner)) {
            return Err(Miss::permanent(
                "ERR a numbered request cannot span the slots of a sharded database",
            ));
        }
        let is_wide =
            spans_slots(command) || session.queues(command) && command.changes_functions(args);
        if is_wide && self.server.serving(route.database()).len() > 1 {
            return Err(Miss::permanent(
                "ERR this node leads several groups, which one transaction cannot span",
            ));
        }
        let (slot, writes) = if command.has(Trait::Commits) {
            (session.slot()?, session.commits_writes(command))
        } else {
            (slot_of_command(command, args)?, command.may_write())
        };
        let need = match () {
            () if writes => Need::Write,
            () if self.state.reads_stale || command.has(Trait::Subscribes) => Need::Replica,
            () => Need::Leader,
        };
        let has_data = || writes || !self.server.serving(route.database()).is_empty();
        Ok(match slot {
            Some(slot) => Target::Slot(slot, need),
            None if is_data || command.has(Trait::Commits) && has_data() => Target::Own(need),
            None => Target::Current,
        })
    }

    /// Counts the current request, and leaves its execution to `next`.
    fn defer(&mut self, place: usize, next: Next) -> Step {
        self.count_call(place);
        self.show_to_monitors(self.input.args());
        Step::Next { next, is_muted: self.state.take_muting() }
    }

    /// Makes `store` the current store. The write batch must be empty if that is a change.
    pub(in crate::connection) fn enter(&mut self, store: Arc<Store>, need: Option<Need>) {
        let is_change = !self.state.route.is_at(&store);
        self.state.route.enter(store, need);
        if is_change {
            self.forget_state();
        }
    }

    /// Pauses a request that waits for its slot, and then looks at the cluster afresh.
    pub(in crate::connection) async fn wait_for_route(&mut self) {
        self.send_what_fits();
        self.reads.release_view();
        tokio::time::sleep(WAIT_SLICE).await;
        self.state.route.begin(&self.server);
        self.forget_state();
    }

    /// Waits until the current store serves `slot` again, for a command that cannot change its
    /// store.
    ///
    /// # Errors
    ///
    /// The redirection or the error for the client.
    pub(in crate::connection) async fn wait_for_slot(&mut self, slot: u16) -> Result<(), String> {
        loop {
            if !self.state.route.may_wait(&self.server) {
                return Err(moving_text(slot));
            }
            tokio::time::sleep(WAIT_SLICE).await;
            let route = &self.state.route;
            match route.find(&self.server, slot, Need::Leader) {
                Ok(store) if route.is_at(&store) => return Ok(()),
                Ok(_) => return Err(route.moved_here(&self.server, slot)),
                Err(miss) if miss.is_transient => {}
                Err(miss) => return Err(miss.text),
            }
        }
    }

    /// Changes the replicated users with a request of `ACL`, and appends the reply.
    pub(in crate::connection) async fn change_users(&mut self, opcode: u16, arguments: &[String]) {
        if self.server.is_sharded(DEFAULT_DATABASE) {
            let args = OwnedArgs::new(
                [""].into_iter().chain(arguments.iter().map(|it| &it[..])).map(str::as_bytes),
            );
            return match commands::cluster::change_users(&self.server, opcode, args.args()).await {
                Ok(reply) => {
                    if !reply.starts_with(b"-") {
                        self.state.login.mark_verified();
                    }
                    self.output.extend_from_slice(&reply);
                }
                Err(failure) => self.answer_error(&error_text(&self.server, failure)),
            };
        }
        let Some(store) = self.server.main_store() else { return self.answer_error(NO_REPLICA) };
        self.enter(store, None);
        let arguments: Vec<_> = arguments.iter().map(String::as_bytes).collect();
        let reply = self.execute_built(opcode, &arguments).await;
        self.output.extend_from_slice(&reply);
        // The leader can reply before this node has applied the change. Wait for that, so a revoked
        // permission is already gone here. A failure does not undo the change.
        if self.confirm_read().await.is_ok() && !reply.starts_with(b"-") {
            self.state.login.mark_verified();
        }
        self.state.route.begin(&self.server);
    }

    /// Executes `CLUSTER` or `DATABASE`.
    pub(in crate::connection) async fn manage_cluster(&mut self, args: Args<'_>) {
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, self.state.protocol);
        let server = &self.server;
        let mut context = Context { server, client: &self.client, state: &mut self.state };
        match commands::cluster::execute(server, &mut context, args, &mut reply).await {
            Ok(()) => self.output.extend_from_slice(&bytes),
            Err(failure) => self.answer_error(&error_text(&self.server, failure)),
        }
        self.state.route.begin(&self.server);
    }

    /// Executes `FUNCTION`, or in a sharded database `PUBLISH` or a command on all keys that this node
    /// serves.
    pub(in crate::connection) async fn execute_everywhere(&mut self, args: Args<'_>) {
        let command = table::find(args.at(0)).expect("the command was found before");
        let database = self.state.route.database();
        let stores = self.server.serving(database);
        let result = match (command.name, command.handler) {
            ("publish", _) => {
                let count = relay::publish(&self.server, database, args.at(1), args.at(2));
                Ok(self.encode_reply(|reply| reply.count(count + self.remote_receivers(args))))
            }
            (_, Handler::Write { .. }) => self.flush_stores(stores, args).await,
            ("function", _) => Ok(self.manage_functions(stores, args).await),
            ("inslot", _) => self.execute_in_slot(args).await,
            ("scan", _) => self.scan_stores(stores, args).await,
            (name, _) => self.read_stores(stores, name, args).await,
        };
        let (Ok(reply) | Err(reply)) = result;
        self.output.extend_from_slice(&reply);
    }

    /// `INSLOT slot command [argument ...]`: executes a command without keys in the group that owns
    /// `slot`. The reply has the ranges of slots that the command covered, and then its own reply.
    async fn execute_in_slot(&mut self, args: Args<'_>) -> Result<Vec<u8>, Vec<u8>> {
        let (command, slot, store) = self
            .check_in_slot(args)
            .map_err(|text| self.encode_reply(|reply| reply.error(&text)))?;
        if is_wait(command) {
            let counted = self.wait_in_slot(slot, store, args.rest(2)).await;
            return counted.map_err(|text| self.encode_reply(|reply| reply.error(&text)));
        }

        let moving = self.encode_reply(|reply| reply.error(&moving_text(slot)));
        let Some(before) = settled_slots(&store, slot) else { return Err(moving) };

        // Anyone can send `INSLOT`, so its command is logged only after it has passed the checks.
        let sender = Some((&*self.client, self.state.route.database()));
        audit::log(&self.server.stores, sender, command, args.rest(2));
        let result = match command.handler {
            Handler::Server => match self.execute_unsealed(store.clone(), args.rest(2)).await {
                // The proxy must also visit the other groups after an error of the command itself.
                reply if reply.starts_with(b"-") && !reply.starts_with(b"-ERR") => {
                    return Err(reply);
                }
                reply => reply,
            },
            Handler::Write { .. } => self.flush_stores(vec![store.clone()], args.rest(2)).await?,
            _ => self.read_store(store.clone(), args.rest(2)).await?,
        };
        if !store.redis().slots.ownership().is_some_and(|after| Arc::ptr_eq(&before, &after)) {
            return Err(moving);
        }
        Ok(self.with_slots(&before.open, &result))
    }

    /// Counts the copies of all writes that were acknowledged for the slots of one group.
    async fn wait_in_slot(
        &mut self,
        slot: u16,
        store: Arc<Store>,
        args: Args<'_>,
    ) -> Result<Vec<u8>, String> {
        let wait = parse_wait(&self.server, args).map_err(|error| error.to_string())?;

        // After the confirmation, this replica has applied every earlier write to the slots that it
        // owns, whichever leader or group took it. Later moves therefore do not matter.
        self.enter(store.clone(), None);
        self.confirm_read().await?;
        let covered = settled_slots(&store, slot).ok_or_else(|| moving_text(slot))?;

        let counted = self.count_copies(wait, &LastWrites::default()).await?;
        Ok(self.with_slots(&covered.open, &counted))
    }

    /// Encodes the reply of `INSLOT`.
    fn with_slots(&self, slots: &SlotSet, result: &[u8]) -> Vec<u8> {
        self.encode_reply(|reply| {
            reply.array(2);
            reply.array(2 * slots.ranges().count());
            let bounds = slots.ranges().flat_map(|range| [*range.start(), *range.end()]);
            bounds.for_each(|slot| reply.integer(slot.into()));
            reply.raw(result);
        })
    }

    /// Every user may send `INSLOT`, so the permissions of its inner command are checked here.
    fn check_in_slot(&self, args: Args<'_>) -> Result<(&'static Command, u16, Arc<Store>), String> {
        let (route, inner) = (&self.state.route, args.rest(2));
        let is_function =
            table::own_name(inner.at(0)) == "function" && functions::needs_executor(inner);
        let command = table::find_for_client(inner.at(0));
        let is_wide = |command: &&Command| spans_slots(command) || is_wait(command) || is_function;
        let command = command.filter(is_wide).filter(|_| route.is_sharded());
        let slot = parse_unsigned(args.at(1)).and_then(|slot| u16::try_from(slot).ok());
        let (command, slot) = command.zip(slot).ok_or(
            "ERR INSLOT needs a sharded database, a slot, and a command such as SCAN that has no keys",
        )?;
        crate::connection::admission::admit(command, inner, &self.state)
            .map_err(|it| it.to_string())?;
        self.state
            .login
            .check(command, inner, self.state.database)
            .map_err(|it| CommandError::from(it).to_string())?;
        let writes = command.is_write() || command.changes_functions(inner);
        let need = if writes { Need::Write } else { Need::Leader };
        Ok((command, slot, route.find(&self.server, slot, need).map_err(|miss| miss.text)?))
    }

    /// Executes a read in one store. An error is returned as its encoded reply.
    async fn read_store(&mut self, store: Arc<Store>, args: Args<'_>) -> Result<Vec<u8>, Vec<u8>> {
        self.enter(store, None);
        if !self.is_readable() {
            let confirmed = self.confirm_read().await;
            confirmed.map_err(|text| self.encode_reply(|reply| reply.error(&text)))?;
        }
        let reads = self.read_together(&[(0, args)], false).await;
        let mut reply = reads.replies;
        if reads.needs_upkeep && self.may_do_upkeep() {
            let arguments: Vec<_> = [&b""[..]].into_iter().chain(args.from(0)).collect();
            let executed = self.execute_built(OPCODE_COMMAND, &arguments).await;
            // A group that cannot write still serves reads.
            if !executed.starts_with(b"-") {
                reply = executed;
            }
        }
        if reply.starts_with(b"-") { Err(reply) } else { Ok(reply) }
    }

    /// `DBSIZE`, `KEYS` and `RANDOMKEY`
    async fn read_stores(
        &mut self,
        mut stores: Vec<Arc<Store>>,
        name: &str,
        args: Args<'_>,
    ) -> Result<Vec<u8>, Vec<u8>> {
        let first = self.randomness.draw().checked_rem(stores.len() as u64).unwrap_or(0);
        stores.rotate_left(usize::try_from(first).expect("it is below the length"));
        let (mut count, mut keys) = (0, Vec::new());
        for store in stores {
            let reply = self.read_store(store, args).await?;
            let header_len = reply.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            let number = parse_unsigned(reply[1..header_len].trim_ascii_end());
            if name == "randomkey" && number.is_some() {
                return Ok(reply);
            }
            count += usize::try_from(number.unwrap_or(0)).unwrap_or(0);
            keys.extend_from_slice(&reply[header_len..]);
            if keys.len() > READ_REPLY_LEN_MAX {
                return Err(b"-ERR too many keys for one reply; use SCAN\r\n".to_vec());
            }
        }
        Ok(self.encode_reply(|reply| match name {
            "dbsize" => reply.count(count),
            "randomkey" => reply.null(),
            _ => {
                reply.array(count);
                reply.raw(&keys);
            }
        }))
    }

    /// `SCAN`. A cursor starts with a slot, so it means the same in every store. One call reads the
    /// store with the next slot, and stops at the first slot of another store.
    async fn scan_stores(
        &mut self,
        stores: Vec<Arc<Store>>,
        args: Args<'_>,
    ) -> Result<Vec<u8>, Vec<u8>> {
        let cursor = parse_unsigned(args.at(1)).filter(|cursor| *cursor <= key::CURSOR_MAX);
        let from = key::slot_of_cursor(cursor.ok_or(&b"-ERR invalid cursor\r\n"[..])?);
        let next_slot = |store: Arc<Store>| {
            let held = store.redis().slots.ownership()?.held();
            let range = held.ranges().find(|range| *range.end() >= from)?;
            Some((from.max(*range.start()), store))
        };
        let mut ahead: Vec<_> = stores.into_iter().filter_map(next_slot).collect();
        ahead.sort_by_key(|(slot, _)| *slot);
        let Some((first, store)) = ahead.first().cloned() else {
            return Ok(b"*2\r\n$1\r\n0\r\n*0\r\n".to_vec());
        };
        let page = self.read_store(store, args).await?;
        let Some(end) = ahead.iter().map(|(slot, _)| *slot).find(|slot| *slot > first) else {
            return Ok(page);
        };
        let parts = split_array(&page).expect("the reply of SCAN is an array");
        let (next, limit) = (parse_unsigned(contents(parts[0])), key::cursor_of_slot(end));
        let next = next.filter(|next| (1..limit).contains(next)).unwrap_or(limit);
        let mut keys = split_array(parts[1]).expect("the keys are an array");
        keys.retain(|key| slot_of(contents(key)) < end);
        Ok(self.encode_reply(|reply| {
            reply.array(2);
            reply.bulk(next.to_string().as_bytes());
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.raw(key));
        }))
    }

    /// `FLUSHDB` and `FLUSHALL`, in one store after another.
    async fn flush_stores(
        &mut self,
        stores: Vec<Arc<Store>>,
        args: Args<'_>,
    ) -> Result<Vec<u8>, Vec<u8>> {
        if stores.iter().any(|store| !store.is_leader()) {
            return Err(self.encode_reply(|reply| reply.error(READ_ONLY)));
        }
        for store in stores {
            let reply = self.execute_unsealed(store, args).await;
            if reply.starts_with(b"-") {
                return Err(reply);
            }
        }
        Ok(self.encode_reply(|reply| reply.ok()))
    }

    /// Executes a command that concerns a whole group, which refuses it while it hands over a slot.
    pub(super) async fn execute_unsealed(&mut self, store: Arc<Store>, args: Args<'_>) -> Vec<u8> {
        let arguments: Vec<_> = [&b""[..]].into_iter().chain(args.from(0)).collect();
        self.enter(store, None);
        loop {
            let reply = self.execute_built(OPCODE_COMMAND, &arguments).await;
            if Closed::parse(&reply).is_none() || !self.state.route.may_wait(&self.server) {
                return reply;
            }
            tokio::time::sleep(WAIT_SLICE).await;
        }
    }
}
