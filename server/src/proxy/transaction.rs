//! A transaction that the proxy collects until its `EXEC`.
//!
//! Its data commands go to one group. Server commands such as `CLIENT SETNAME` or `INFO` concern the
//! client's own connection and node, so they run there afterwards.

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{Command, Trait, numbered, numbers};
use strandline_redis::resp::Args;

use super::gather::Gather;
use super::plan::{Plan, Scope};
use super::request::Request;
use super::resp::{encode, encode_error, for_each_request};
use crate::core::CommandId;
use crate::core::routing::Slots;
use crate::core::trials::Example;

const QUEUED: &[u8] = b"+QUEUED\r\n";

/// The memory that a server command takes in addition to its size.
const OWN_OVERHEAD: usize = 96;

/// The server commands of a transaction, each with its position among all commands.
pub type OwnCommands = Vec<(usize, OwnedArgs)>;

#[derive(Debug, Default)]
pub(super) struct Transaction {
    /// The commands for the group, and their number.
    forwarded: Vec<u8>,
    forwarded_count: usize,
    own: OwnCommands,
    own_len: usize,
    count: usize,
    /// The database of the last valid `SELECT`.
    selected: Option<usize>,
    has_writes: bool,
    /// Whether [`may_notify`] holds for one of the commands.
    may_notify: bool,
    /// The same for [`may_publish`].
    may_publish: bool,
    has_failed: bool,
}

impl Transaction {
    /// Returns the bytes of the commands.
    pub(super) fn len(&self) -> usize {
        self.forwarded.len() + self.own_len
    }

    /// Returns the slots of the keys, and whether the commands may be executed separately.
    pub(super) fn slots(&self, scope: Scope<'_>) -> (Slots, bool) {
        slots_of(scope, &self.forwarded)
    }

    /// Returns the commands and their keys, for a finding.
    pub(super) fn describe(&self) -> String {
        let mut example = Example::default();
        for_each_request(&self.forwarded, |args| example.push(args));
        format!("MULTI; {}; EXEC", example.into_text())
    }

    /// Passes on the commands that only the group executes.
    pub(super) fn for_each_forwarded(&self, mut visit: impl FnMut(Args<'_>)) {
        for_each_request(&self.forwarded, |args| {
            if !CommandId::of(args.at(0)).command().has(Trait::Selects) {
                visit(args);
            }
        });
    }

    pub(super) fn selected(&self) -> Option<usize> {
        self.selected
    }

    pub(super) fn has_writes(&self) -> bool {
        self.has_writes
    }

    pub(super) fn may_notify(&self) -> bool {
        self.may_notify
    }

    pub(super) fn may_publish(&self) -> bool {
        self.may_publish
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    pub(super) fn has_own_commands(&self) -> bool {
        !self.own.is_empty()
    }

    /// Returns whether a group has nothing to execute.
    pub(super) fn needs_no_group(&self) -> bool {
        self.forwarded_count == 0
    }

    /// Makes `EXEC` fail, and frees the commands.
    pub(super) fn fail(&mut self) {
        *self = Self { has_failed: true, ..Self::default() };
    }

    /// Adds a command and returns its reply.
    pub(super) fn queue(&mut self, scope: Scope<'_>, command: &Command, args: Args<'_>) -> Vec<u8> {
        let is_sharded = scope.division.is_sharded();
        let needs_all_keys = !matches!(Gather::of(command), None | Some(Gather::Wait));
        let selected = command.has(Trait::Selects).then(|| numbers::database(args.at(1)).ok());
        // The commands after it would run in a database that the group does not have.
        let leaves_group = match selected {
            Some(Some(number)) => number > 0 && is_sharded,
            Some(None) => args.at(1).first().is_some_and(u8::is_ascii_alphabetic),
            None => false,
        };
        let len: usize = args.from(0).map(<[u8]>::len).sum();

        let refusal = match command.name {
            "multi" => return encode_error("ERR MULTI calls can not be nested"),
            "watch" => return encode_error("ERR WATCH inside MULTI is not allowed"),
            _ if leaves_group || !command.fits_transaction(args) => {
                "ERR Command not allowed inside a transaction"
            }
            _ if needs_all_keys && is_sharded => {
                "ERR a transaction runs on one shard, so send this command outside of it"
            }
            _ if self.len() + len > strandline_redis::COMMAND_LEN_MAX => {
                "ERR the transaction is too large"
            }
            _ if self.has_failed => return QUEUED.to_vec(),
            _ => {
                self.selected = selected.flatten().or(self.selected);
                self.push(command, args);
                return QUEUED.to_vec();
            }
        };
        self.fail();
        encode_error(refusal)
    }

    fn push(&mut self, command: &Command, args: Args<'_>) {
        let is_own = !command.has_data()
            && !command.is_scripting()
            && !command.has(Trait::Stateless)
            && command.group != "transactions";
        if is_own {
            let args = OwnedArgs::new(args.from(0));
            self.own_len += args.size() + OWN_OVERHEAD;
            self.own.push((self.count, args));
        }

        // The group must follow `SELECT` too.
        if !is_own || command.has(Trait::Selects) {
            self.forwarded.extend(encode(args.from(0)));
            self.forwarded_count += 1;
        }
        self.count += 1;
        self.has_writes |= command.may_write() || command.changes_functions(args);
        self.may_notify |= may_notify(command, args);
        self.may_publish |= may_publish(command);
    }

    /// Returns the request, which has no slot yet, and the commands that run after it.
    pub(super) fn into_request(self, is_watched: bool) -> (Request, OwnCommands) {
        let bytes = [encode([&b"multi"[..]]), self.forwarded, encode([&b"exec"[..]])].concat();
        let preamble = self.forwarded_count + 1;
        (Request { preamble, is_watched, ..Request::write(0, bytes) }, self.own)
    }
}

/// Plans the request of a transaction, whose client has watched keys in the slots `watched`.
pub(super) fn plan(scope: Scope<'_>, request: Request, watched: Slots) -> Plan {
    let (slots, is_separable) = slots_of(scope, &request.bytes);
    let slots = slots.and(watched);
    if !slots.are_several {
        Plan::Single(Request { slot: slots.first.unwrap_or(0), ..request })
    } else if is_separable && !request.is_watched {
        Plan::separately(scope, &request.bytes)
    } else {
        Plan::Unwatch(encode_error(&scope.division.refusal(slots)))
    }
}

/// Returns the command of a request in a transaction, unless it is the `MULTI` or the `EXEC`.
pub(super) fn inner_command(args: Args<'_>) -> Option<&'static Command> {
    Some(CommandId::of(args.at(0)).command()).filter(|one| !matches!(one.name, "multi" | "exec"))
}

/// Returns the slots of the commands in `bytes`, and whether those may be executed separately.
fn slots_of(mut scope: Scope<'_>, bytes: &[u8]) -> (Slots, bool) {
    let mut slots = Slots::default();
    if !scope.division.is_divided() {
        return (slots, false);
    }

    let mut is_separable = true;
    for_each_request(bytes, |args| {
        let Some(command) = inner_command(args) else { return };
        if command.has(Trait::Selects) {
            scope.number = numbers::database(args.at(1)).unwrap_or(scope.number);
        }

        // Outside a transaction, these commands would block or mean something else.
        let own = scope.slots_of(command, args);
        is_separable &= scope.allows(command, args, own)
            && !(command.is_scripting() || command.has(Trait::Selects))
            && !Plan::runs_alone(command, args);
        slots = slots.and(own);
    });
    (slots, is_separable && scope.division.splits(slots))
}

/// Returns whether a command can hand a job to a waiting client, or a message to a subscriber.
pub(super) fn may_notify(command: &Command, args: Args<'_>) -> bool {
    let command = numbered::inner_command(command, args).map_or(command, |(inner, _)| inner);
    let adds_to_list = matches!(command.name, "lpush" | "rpush" | "lpushx" | "rpushx" | "linsert")
        || matches!(command.name, "lmove" | "blmove" | "rpoplpush" | "brpoplpush");
    let fills_key = matches!(command.name, "rename" | "renamenx" | "copy" | "move" | "sort")
        || command.name.starts_with('z') && command.name.ends_with("store");
    let adds_job = adds_to_list || fills_key || matches!(command.name, "xadd" | "zadd" | "zincrby");
    adds_job || may_publish(command)
}

/// Returns whether a command can publish a message other than a keyspace event.
pub(super) fn may_publish(command: &Command) -> bool {
    command.has(Trait::Publishes) || command.runs_script()
}
