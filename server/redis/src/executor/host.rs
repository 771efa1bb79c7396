//! The interfaces of the executor to the server and to scripts.

use std::any::Any;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use strandline_engine::Read;
use strandline_replication::group::NodeId;

use super::reply_with_error;
use crate::acl::{Selected, User};
use crate::clients::Tracking;
use crate::commands::{Command, Trait, functions, table};
use crate::error::{CommandError, DISK_FULL, Failure, Result, refuse};
use crate::memory::{Meter, RequestMemory};
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, Effects};
use crate::state::budget::{BYTES_PER_WORK_UNIT, Store};
use crate::state::kill_switch::KillSwitch;
use crate::state::reader::Lookups;
use crate::state::round::Change;

/// The parts of executing a request that need a clock, an interpreter or the server's settings.
///
/// By default a host forbids nothing, counts nothing and runs no scripts.
pub trait Host: Send + Sync {
    /// Returns the error reply if the server forbids writes, or reads, at present.
    fn refusal(&self, _is_write: bool) -> Option<&'static str> {
        None
    }

    /// Returns the name of the database that the executor serves.
    fn database(&self) -> &str {
        Selected::FIRST.name
    }

    /// Returns the checksum of the cluster's users on this node, or 0 if it is standalone.
    fn users_checksum(&self) -> u32 {
        0
    }

    /// Returns whether `CLIENT PAUSE` holds back writes at present.
    fn is_paused(&self) -> bool {
        false
    }

    /// Returns the error reply to a write that a full disk has refused. `None` makes the client
    /// send it again, because a node with space is about to take over.
    fn disk_full_reply(&self) -> Option<&'static str> {
        Some(DISK_FULL)
    }

    /// Returns the time on a clock that is never set.
    fn elapsed(&self) -> Duration {
        Duration::ZERO
    }

    /// Counts a command that was executed, and its error unless a script has sent it.
    fn record(&self, _executed: &Executed<'_>) {}

    /// Logs a command that [replaces databases](Command::replaces_databases), which a script of
    /// `user` is about to run.
    fn audit(&self, _user: Option<&User>, _command: &Command, _args: Args<'_>) {}

    /// Returns whether the present permissions of `user` allow a command that has been blocked.
    /// Only the name and the creation of `user` are meaningful.
    fn still_allows(
        &self,
        _user: &User,
        _command: &Command,
        _args: Args<'_>,
        _database: usize,
    ) -> bool {
        true
    }

    /// Returns whether the user with this name and this creation still exists.
    fn has_user(&self, _name: &str, _created: u64) -> bool {
        true
    }

    /// Counts an error that a script has received or returned.
    fn count_error(&self, _text: &str) {}

    /// Counts a command that would have failed if the rule with this block were apart.
    fn note_conflict(&self, _block: u16, _args: Args<'_>, _sender: Sender) {}

    /// Returns the memory that the executors of the node share, if it has a limit.
    fn memory(&self) -> Option<&Arc<RequestMemory>> {
        None
    }

    /// Returns whether `EVALSHA` would find the script with this digest.
    fn has_script(&self, _sha: &[u8]) -> bool {
        true
    }

    /// Reserves `len` bytes for the blocked command or the watch of another node's client, until
    /// the returned value is dropped.
    ///
    /// # Errors
    ///
    /// If clients hold too much memory already.
    fn reserve_for_peer(&self, _len: usize) -> Result<Option<Box<dyn Any + Send + Sync>>> {
        Ok(None)
    }

    /// Executes `INFO` or `COMMAND` for a script.
    ///
    /// # Errors
    ///
    /// If there is no server to describe.
    fn describe(&self, _command: &Command, _args: Args<'_>, _reply: &mut Reply<'_>) -> Result {
        refuse("TRYAGAIN the server is starting")
    }

    /// Executes `EVAL`, `FCALL`, one of their variants, `FUNCTION` or `SCRIPT LOAD`.
    ///
    /// # Errors
    ///
    /// The error of a script that keeps its writes, or one that
    /// [aborts the request](CommandError::aborts_request).
    fn eval(
        &self,
        _calls: &mut Calls<'_, '_, '_>,
        _command: &Command,
        _args: Args<'_>,
        _reply: &mut Reply<'_>,
    ) -> Result {
        refuse("TRYAGAIN the server is starting; the script did not run")
    }
}

impl std::fmt::Debug for dyn Host {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Host").finish_non_exhaustive()
    }
}

/// The host of an executor that runs outside a server.
pub(super) struct NoHost;

impl Host for NoHost {}

/// Returns whether the user to whom [`Calls::set_user`] has given this id still exists.
pub(super) fn has_user(host: &dyn Host, id: &[u8]) -> bool {
    id.split_first_chunk().is_none_or(|(created, name)| {
        host.has_user(&String::from_utf8_lossy(name), u64::from_le_bytes(*created))
    })
}

/// The sender of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// The client of this node with this id.
    Client(u64),
    /// The client of another node with this id.
    Peer(NodeId, u64),
    /// A script.
    Script,
    /// A blocked client that is served, with its node if that is another one, and its id. Its call
    /// was counted when it blocked.
    Waiter(Option<NodeId>, u64),
}

/// One execution of a command.
#[derive(Debug)]
pub struct Executed<'a> {
    /// The position of the command in the table.
    pub place: usize,
    /// Its name and arguments.
    pub args: Args<'a>,
    /// The number of its database.
    pub database: usize,
    /// Its sender.
    pub sender: Sender,
    /// How long it took, excluding the wait for its commit.
    pub elapsed: Duration,
    /// The keys that it found and missed, if it is a read.
    pub lookups: Lookups,
    /// Its error, if it failed.
    pub error: Option<&'a CommandError>,
}

/// Executes the commands of one request, including those that its scripts call.
pub struct Calls<'r, 'a, 'h> {
    pub(super) apply: &'r mut Apply<'a>,
    pub(super) host: &'h dyn Host,
    /// The user whose permissions apply to scripts. The connection has checked all other commands.
    user: Option<Arc<User>>,
    /// Set if the client has turned tracking on.
    reads: Option<&'r mut UndeclaredReads>,
    /// Whether the running script may only read.
    pub is_read_only: bool,
    /// Whether the client takes a sharded database for one server.
    is_proxied: bool,
    /// The last error of a command of the running script. It is not counted yet, because it must
    /// count only once if the script passes it on.
    uncounted_error: Option<String>,
    /// The positions in the table of the commands that were passed to [`Host::audit`].
    audited: Vec<usize>,
}

impl<'r, 'a, 'h> Calls<'r, 'a, 'h> {
    pub(super) fn new(
        apply: &'r mut Apply<'a>,
        host: &'h dyn Host,
        reads: Option<&'r mut UndeclaredReads>,
        is_proxied: bool,
    ) -> Self {
        Calls {
            apply,
            host,
            user: None,
            reads,
            is_read_only: false,
            is_proxied,
            uncounted_error: None,
            audited: Vec::new(),
        }
    }

    /// Names the user who has sent the request.
    pub(super) fn set_user(&mut self, user: Option<Arc<User>>) {
        let id =
            |user: &Arc<User>| [&user.created().to_le_bytes(), user.name().as_bytes()].concat();
        self.apply.user_id = user.as_ref().map(id).unwrap_or_default();
        self.user = user;
    }

    /// Executes and times a command or script. An error that does not abort the request becomes the
    /// reply.
    pub(super) fn execute(
        &mut self,
        place: usize,
        args: Args<'_>,
        sender: Sender,
        reply: &mut Reply<'_>,
    ) -> Result {
        let command = &table::COMMANDS[place];
        let host = self.host;
        let len: usize = args.from(0).map(|argument| argument.len() + BYTES_PER_WORK_UNIT).sum();
        self.apply.budget().count_row(len)?;
        if let Some(reads) = &mut self.reads {
            let keys = command.key_positions(args).map(|at| args.at(at));
            if command.runs_script() {
                reads.declared = keys.map(<[u8]>::to_vec).collect();
            } else if sender == Sender::Script && !command.is_write() {
                for key in keys {
                    reads.note(key);
                }
            }
        }

        let began = host.elapsed();
        let result = if command.is_scripting() {
            // `SELECT` in a script does not affect its client.
            let database = self.apply.database;
            let result = host.eval(self, command, args, reply);
            self.apply.database = database;
            self.is_read_only = false;
            let result = self.apply.explain(result);
            match result {
                Err(Failure::Store(_)) => result,
                // A library reports a stop as an ordinary error, which would not undo the request.
                _ => self.apply.budget().count_work(0).map_err(Failure::from).and(result),
            }
        } else if command.has(Trait::DescribesServer) {
            host.describe(command, args, reply)
        } else if let Some(text) =
            command.has_data().then(|| host.refusal(command.is_write())).flatten()
        {
            refuse(text)
        } else {
            command.execute(self.apply, args, reply)
        };

        let lookups = self.apply.take_lookups();
        let error = match &result {
            Ok(()) => None,
            // These requests are sent again or answered by the connection.
            Err(failure) if failure.is_retried() => return result,
            Err(Failure::Store(_) | Failure::Refused(CommandError::Closed(_))) => return result,
            Err(Failure::Refused(error)) => Some(error),
        };
        if let Some(block) = self.apply.take_conflict() {
            host.note_conflict(block, args, sender);
        }
        let lookups = if command.is_write() { Lookups::default() } else { lookups };
        let elapsed = host.elapsed().saturating_sub(began);
        let database = self.apply.database;
        host.record(&Executed { place, args, database, sender, elapsed, lookups, error });

        if sender == Sender::Script {
            if let Some(error) = error {
                self.defer_error(error);
            }
        } else if let Some(text) = self.uncounted_error.take()
            && !error.is_some_and(|raised| raised.to_string().starts_with(&text))
        {
            host.count_error(&text);
        }
        reply_with_error(result, reply)
    }

    fn defer_error(&mut self, error: &CommandError) {
        if let Some(earlier) = self.uncounted_error.replace(error.to_string()) {
            self.host.count_error(&earlier);
        }
    }

    /// Counts an error that is the result of the running script, or a part of it.
    pub fn count_returned_error(&mut self, text: &str) {
        self.uncounted_error.take_if(|received| received == text);
        self.host.count_error(text);
    }

    /// Executes a command for a script, and writes exactly one reply.
    ///
    /// # Errors
    ///
    /// If the script must be aborted.
    pub fn call(&mut self, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        match self.check(args) {
            Ok(place) => {
                self.audit(place, args);
                self.execute(place, args, Sender::Script, reply)
            }
            Err(error) => {
                self.defer_error(&error);
                reply_with_error(Err(error.into()), reply)
            }
        }
    }

    /// Reports each destructive command once for a request, so that a loop cannot flood the log.
    fn audit(&mut self, place: usize, args: Args<'_>) {
        let command = &table::COMMANDS[place];
        if command.replaces_databases() && !self.audited.contains(&place) {
            self.audited.push(place);
            self.host.audit(self.user.as_deref(), command, args);
        }
    }

    fn check(&self, args: Args<'_>) -> Result<usize, CommandError> {
        let place = table::index_for_client(args.at(0))
            .ok_or(CommandError::other("ERR Unknown Redis command called from script"))?;
        let command = &table::COMMANDS[place];
        if !command.takes(args.len()) {
            return refuse("ERR Wrong number of args calling Redis command from script");
        }
        let computes_slot = command.name == "cluster" && args.is(1, "keyslot");
        if command.flags.contains(&"noscript") && !computes_slot {
            return refuse("ERR This Redis command is not allowed from script");
        }
        if let Some(user) = &self.user {
            user.check(command, args, self.selected())?;
        }
        if self.is_proxied && command.has(Trait::SpansSlots) {
            return refuse("ERR a script runs on one shard, so send this command outside of it");
        }
        if self.is_read_only && command.is_write() {
            return refuse("ERR Write commands are not allowed from read-only scripts.");
        }
        Ok(place)
    }

    /// Returns whether the user may run a command, or `None` if there is no such command.
    pub fn is_allowed(&self, args: Args<'_>) -> Option<bool> {
        let command = table::find_for_client(args.at(0)).filter(|found| found.takes(args.len()))?;
        let user = self.user.as_ref();
        Some(user.is_none_or(|user| user.check(command, args, self.selected()).is_ok()))
    }

    fn selected(&self) -> Selected<'_> {
        Selected::new(self.host.database(), self.apply.database)
    }

    /// Returns the switch that stops the request, and with it its scripts.
    pub fn kill_switch(&self) -> KillSwitch {
        self.apply.budget().kill_switch().cloned().unwrap_or_default()
    }

    /// Returns the meter that counts the memory of the request, and with it that of its scripts.
    pub fn meter(&self) -> Option<Arc<Meter>> {
        self.apply.budget().meter().cloned()
    }

    /// Returns the rows that the request sees, for [`functions::find`].
    pub fn rows(&self) -> &dyn Read {
        &self.apply.changes
    }

    /// Executes a `FUNCTION` command for which [`functions::needs_executor`] is true.
    ///
    /// # Errors
    ///
    /// The reply for the client. The libraries have not changed then.
    pub fn manage_functions(
        &mut self,
        args: Args<'_>,
        compile: functions::Compile<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        match self.host.refusal(functions::is_change(args)) {
            Some(text) => refuse(text),
            None => functions::execute(self.apply, args, compile, reply),
        }
    }

    /// Returns the error reply if the server forbids writes at present.
    pub fn write_refusal(&self) -> Option<&'static str> {
        self.host.refusal(true)
    }
}

/// The most bytes that the undeclared keys of one request add to an entry.
const KEYS_LEN_MAX: usize = 64 << 10;
/// An upper bound on the bytes that logging a key takes besides the key.
const KEY_OVERHEAD: usize = 16;

/// The keys that the scripts of one request have read without declaring them, if its client has
/// turned tracking on.
///
/// A connection enters the keys that a command names into its node's table by itself. Only the
/// executor knows which other keys a script reads, and which events a request has caused. It logs
/// both, so that the client's node learns them in order with the changes.
#[derive(Debug, Default)]
pub(super) struct UndeclaredReads {
    /// The declared keys of the script that is running.
    declared: BTreeSet<Vec<u8>>,
    keys: BTreeSet<Vec<u8>>,
    len: usize,
}

impl UndeclaredReads {
    fn note(&mut self, key: &[u8]) {
        if self.len <= KEYS_LEN_MAX && !self.declared.contains(key) && self.keys.insert(key.into())
        {
            self.len += key.len() + KEY_OVERHEAD;
        }
    }

    /// Reports a request of the client with `token` that has caused the events from `first` on.
    pub(super) fn log(self, token: u64, first: usize, effects: &mut Effects) {
        let end = effects.events.iter().len();
        if first < end {
            effects.log(Change::Writer(token, first, end));
        }
        if self.len > KEYS_LEN_MAX {
            return effects.log(Change::Read(token, None));
        }
        for key in &self.keys {
            effects.log(Change::Read(token, Some(key)));
        }
    }

    /// Keeps the client from caching the reply, on a replica that cannot log the keys.
    pub(super) fn give_up(self, token: u64, tracking: &Tracking) {
        if !self.keys.is_empty() {
            tracking.note_read(token, None);
        }
    }
}
