//! Looks ahead in a pipeline when a read misses the cache, so that the blocks of the following
//! reads are fetched from the disk at the same time.
//!
//! The later requests of the pipeline are only parsed here. Each of them is still checked, routed
//! and executed when its turn comes, and then finds its blocks in the cache.

use std::sync::Arc;

use strandline_redis::commands::{Command, Handler, Trait};
use strandline_redis::encoding::key;
use strandline_redis::prefetch::Prefetch;
use strandline_redis::resp::Args;

use crate::clients::ClientState;
use crate::clients::state::transaction::selected_by;
use crate::connection::Connection;
use crate::core::routing::Need;
use crate::core::{CommandId, Core, Store};

/// The most later requests that are examined. Their replies wait until all of them are loaded.
const REQUESTS_MAX: usize = 512;

/// The reads of one connection that are loaded together. They can be in several stores.
pub(super) struct LookAhead {
    prefetch: Prefetch,
    /// In the order of their numbers in `prefetch`.
    stores: Vec<Arc<Store>>,
}

impl LookAhead {
    /// Collects `commands`, each with its database in the current store, and the reads that follow
    /// in the pipeline.
    pub(super) fn new(connection: &mut Connection, commands: &[(usize, Args<'_>)]) -> Self {
        let Connection { server, state, input, .. } = connection;
        let store = state.route.store();
        let mut this = Self { prefetch: Prefetch::default(), stores: vec![store.clone()] };
        let ownership = store.redis().slots.ownership();
        for &(database, args) in commands {
            let command = CommandId::of(args.at(0)).command();
            let database = store.redis().directory.get(database);
            this.prefetch.add(0, (database, ownership.as_ref()), command, args);
        }

        let mut database = state.database;
        let mut requests = 0;
        input.look_ahead(|args| {
            let command = CommandId::for_client(args.at(0)).map(CommandId::command);
            let Some(command) = command.filter(|found| found.takes(args.len())) else {
                return false;
            };
            if command.has(Trait::Selects) {
                let Some(selected) = selected_by(command, args) else { return false };
                database = selected;
            } else if matches!(command.handler, Handler::Read(_)) {
                this.add_later_read(server, state, database, command, args);
            }

            // From the first write onwards, the executor loads what the pipeline needs.
            requests += 1;
            requests <= REQUESTS_MAX && !command.may_write()
        });
        this
    }

    /// Adds a read, unless it is forbidden, belongs on another node or needs only a cached head.
    fn add_later_read(
        &mut self,
        core: &Core,
        state: &ClientState,
        database: usize,
        command: &Command,
        args: Args<'_>,
    ) {
        if state.check(command, args, database).is_err() {
            return;
        }
        let Some(number) = self.store_of(core, state, database, command, args) else { return };
        let redis = self.stores[number].redis();
        let database = redis.directory.get(database);

        let ownership = redis.slots.ownership();
        let slot_of =
            |key| ownership.as_ref().map_or(0, |one| one.locate(database.is_ruled, key).slot);

        let mut keys = command.key_positions(args).map(|at| args.at(at));
        if let (Some(key), None) = (keys.next(), keys.next())
            && redis.cache.has_whole_value(&key::data_key(database.epoch, slot_of(key), key))
        {
            return;
        }
        self.prefetch.add(number, (database, ownership.as_ref()), command, args);
    }

    /// Returns the number of the store that will execute a read, if this node has it.
    fn store_of(
        &mut self,
        core: &Core,
        state: &ClientState,
        database: usize,
        command: &Command,
        args: Args<'_>,
    ) -> Option<usize> {
        let division = state.route.division();
        if !division.is_divided() {
            return Some(0);
        }

        let slots = division.slots_of(database, command, args);
        let slot = slots.first.filter(|_| !slots.are_several)?;
        let has_slot = |store: &Arc<Store>| {
            store.redis().slots.ownership().is_some_and(|slots| slots.check(slot).is_ok())
        };
        if let Some(number) = self.stores.iter().position(has_slot) {
            return Some(number);
        }

        let need = if state.reads_stale { Need::Replica } else { Need::Leader };
        let store = if division.is_sharded() {
            state.route.find(core, slot, need).ok()?
        } else {
            state.route.find_replica(core, slot)?
        };
        self.stores.push(store);
        Some(self.stores.len() - 1)
    }

    /// Loads the blocks, and returns the number of times that it has waited for the disk. A single
    /// lookup is left to its command.
    pub(super) fn load(self) -> u64 {
        if self.prefetch.lookups() <= 1 {
            return 1;
        }
        let views: Vec<_> = self.stores.iter().map(|store| store.view()).collect();
        self.prefetch.load(&views, self.stores[0].now_ms()).max(1)
    }
}
