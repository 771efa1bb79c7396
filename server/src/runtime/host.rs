//! Gives the executors of a server its clock, its scripts, its statistics and its restrictions.

use std::any::Any;
use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_node::GroupId;
use strandline_node::platform::clock::Instant;
use strandline_redis::acl::{Selected, User};
use strandline_redis::commands::Command;
use strandline_redis::error::{CommandError, DISK_FULL, Result};
use strandline_redis::executor::machine::Shared;
use strandline_redis::executor::{Calls, Executed, Host, Sender};
use strandline_redis::memory::RequestMemory;
use strandline_redis::resp::{Args, Reply};
use strandline_replication::cluster::BLOCK_LEN;

use super::full_disk::{FullDisk, Outlook};
use crate::clients::Audience;
use crate::connection::dispatch::describe_commands;
use crate::connection::{Server, admission};
use crate::core::audit;
use crate::core::memory::UNCOUNTED_LEN;
use crate::core::routing::Slots;
use crate::core::trials::Example;
use crate::monitor::info::info_text;

const SHUTTING_DOWN: &str = "TRYAGAIN this node is shutting down; the command was not executed";
const NO_ROOM: &str = "OOM the leader is at its maxmemory-clients, so the command was not executed";

struct ServerHost {
    server: Weak<Server>,
    started: Instant,
    /// The name of the database of the store.
    database: String,
    group: GroupId,
    full_disk: FullDisk,
    memory: Arc<RequestMemory>,
}

/// Makes `server` the host of the executor of a store.
pub(crate) fn attach(server: &Arc<Server>, redis: &Shared, database: &str, group: GroupId) {
    let host = ServerHost {
        server: Arc::downgrade(server),
        started: server.started,
        database: database.to_owned(),
        group,
        full_disk: FullDisk::default(),
        memory: server.request_memory.clone(),
    };
    redis.host.get_or_init(|| Box::new(host));
}

impl Host for ServerHost {
    fn refusal(&self, is_write: bool) -> Option<&'static str> {
        let server = self.server.upgrade();
        server.map_or(Some(SHUTTING_DOWN), |server| {
            admission::refused(is_write, server.admission_flags())
        })
    }

    fn database(&self) -> &str {
        &self.database
    }

    fn users_checksum(&self) -> u32 {
        self.server.upgrade().map_or(0, |server| server.users.checksum())
    }

    fn is_paused(&self) -> bool {
        self.server.upgrade().is_some_and(|server| server.is_paused(true))
    }

    fn disk_full_reply(&self) -> Option<&'static str> {
        let Some(server) = self.server.upgrade() else { return Some(DISK_FULL) };
        let cluster = server.store(self.group).and_then(|store| store.group().status().cluster);
        cluster.map_or(Some(DISK_FULL), |cluster| {
            self.full_disk.reply(
                Outlook::of(&cluster.replica),
                Instant::now(),
                server.write_timeout(),
            )
        })
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn record(&self, executed: &Executed<'_>) {
        let Some(server) = self.server.upgrade() else { return };
        // The connection of a local client has counted the call.
        if matches!(executed.sender, Sender::Peer(..) | Sender::Script) {
            server.stats.count_call(executed.place);
        }
        if matches!(executed.sender, Sender::Peer(..)) {
            server.stats.count_forwarded(executed.place);
        }
        if let Some(weight) = server.record(executed)
            && let Some(store) = server.store(self.group)
        {
            store.count_load(executed, weight, true);
        }
    }

    fn audit(&self, user: Option<&User>, command: &Command, args: Args<'_>) {
        let Some(server) = self.server.upgrade() else { return };
        let user = user.map_or("", User::name);
        let sender = audit::Sender { user, client: &"script", database: &self.database };
        audit::log(&server.stores, &sender, command, args);
    }

    fn still_allows(
        &self,
        user: &User,
        command: &Command,
        args: Args<'_>,
        database: usize,
    ) -> bool {
        let current = self.server.upgrade().and_then(|server| server.users.current(user));
        let selected = Selected::new(&self.database, database);
        current.is_some_and(|user| user.check(command, args, selected).is_ok())
    }

    fn has_user(&self, name: &str, created: u64) -> bool {
        let Some(server) = self.server.upgrade() else { return true };
        server.users.get(name).is_some_and(|user| user.created() == created)
    }

    fn count_error(&self, text: &str) {
        if let Some(server) = self.server.upgrade() {
            server.stats.count_error(text);
        }
    }

    fn note_conflict(&self, block: u16, args: Args<'_>, sender: Sender) {
        let Some(server) = self.server.upgrade() else { return };
        let place = if matches!(sender, Sender::Script) { " (in a script)" } else { "" };
        let example = || Example::of(args) + place;
        server.note_conflict(&self.database, Slots::of(block * BLOCK_LEN), example);
    }

    fn has_script(&self, sha: &[u8]) -> bool {
        self.server.upgrade().is_some_and(|server| server.scripts.contains(sha))
    }

    fn memory(&self) -> Option<&Arc<RequestMemory>> {
        Some(&self.memory)
    }

    fn reserve_for_peer(&self, len: usize) -> Result<Option<Box<dyn Any + Send + Sync>>> {
        let Some(server) = self.server.upgrade().filter(|_| len > UNCOUNTED_LEN) else {
            return Ok(None);
        };
        let reservation = server.client_memory.reserve(len).ok_or(CommandError::other(NO_ROOM))?;
        Ok(Some(Box::new(reservation)))
    }

    fn describe(&self, command: &Command, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        if command.name == "command" {
            return describe_commands(args, reply);
        }

        let server = self.server.upgrade().ok_or(CommandError::other(SHUTTING_DOWN))?;
        reply.verbatim(&info_text(&server.monitor, Audience::plain(&server, &self.database), args));
        Ok(())
    }

    fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        command: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        let server = self.server.upgrade().ok_or(CommandError::other(SHUTTING_DOWN))?;
        server.scripts.eval(calls, command, args, reply)
    }
}
