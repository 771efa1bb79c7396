//! The commands. Each family has its part of the [table](table::COMMANDS) next to its handlers.
//!
//! There are three kinds of command:
//!
//! - A **read** executes at once against a view of the store, or in the [executor](crate::executor)
//!   if it follows a write of the same pipeline.
//! - A **write** is checked as far as that is possible without the data, and then sent to the executor.
//! - A **server** command concerns the connection or the server and touches no data.

#[macro_use]
pub mod table;

pub mod categories;
pub(crate) mod collections;
pub(crate) mod dump;
pub mod functions;
mod geo;
pub(crate) mod keys;
pub mod numbered;
mod prelude;
mod server;
mod session;
mod stream;
mod string;
mod traits;

pub use categories::CATEGORIES;
pub use keys::object;
pub use session::{BlockingRequest, describe_subscribers};
pub use traits::Trait;

use crate::encoding::key::USER_KEY_LEN_MAX;
use crate::error::{CommandError, Result};
pub use crate::parse::pattern::matches as pattern_matches;
pub use crate::parse::{numbers, pattern};
use crate::resp::{Args, Reply, parse_integer};
use crate::state::apply::Apply;
use crate::state::budget::Store;
pub use crate::state::reader::ReadHandler;

/// Rejects a write command whose arguments are invalid.
pub type CheckHandler = fn(Args<'_>) -> Result<(), CommandError>;
/// Executes a write command. If it fails, the caller rolls back its writes and its reply.
pub type ApplyHandler = fn(&mut Apply<'_>, Args<'_>, &mut Reply<'_>) -> Result;

/// The most arguments of a command that the server handles itself, unless it runs a script or
/// lists keys or channels. Their handlers have no budget. `CLUSTER ADDSLOTSRANGE` can need 32,770.
pub const SERVER_ARGS_MAX: usize = 40_000;

/// A write with more arguments, or a transaction with more commands, is never brief.
pub const BRIEF_ARGS_MAX: usize = 256;

/// A longer script is not compiled on a connection's thread, because that can take quadratic time.
const BRIEF_SCRIPT_LEN_MAX: usize = 16 << 10;

/// How a command is executed.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// Against a view.
    Read(ReadHandler),
    /// In the executor.
    Write {
        /// Runs before the command is sent there.
        check: CheckHandler,
        /// Executes it.
        apply: ApplyHandler,
    },
    /// By the server, which looks up its handler by name.
    Server,
}

/// The positions of a command's keys among its arguments.
#[derive(Clone, Copy, Debug)]
pub struct Keys {
    /// The first key, the last key and the step, as in `COMMAND INFO`. A negative last key counts
    /// from the end, and all zeros mean that no key has a fixed position.
    pub fixed: (i32, i32, i32),
    /// Finds the additional keys whose positions depend on the arguments.
    pub movable: Option<fn(Args<'_>) -> Vec<usize>>,
}

impl Keys {
    /// Keys from `first` to `last` in steps of `step`.
    pub const fn range(first: i32, last: i32, step: i32) -> Self {
        Self { fixed: (first, last, step), movable: None }
    }

    /// Adds the keys that `find` returns. It is called with arguments of a valid arity.
    pub const fn and(self, find: fn(Args<'_>) -> Vec<usize>) -> Self {
        Self { movable: Some(find), ..self }
    }
}

/// Returns the positions of the keys that follow a `numkeys` argument at position `AT`.
fn counted_keys<const AT: usize>(args: Args<'_>) -> Vec<usize> {
    let count = args.get(AT).and_then(parse_integer).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count < args.len() - AT).unwrap_or(0);
    (AT + 1..=AT + count).collect()
}

/// One row of the command table.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// The name in lower case.
    pub name: &'static str,
    /// The number of arguments including the name. A negative number is a minimum.
    pub arity: i32,
    /// The flags of `COMMAND INFO`, except for `movablekeys`.
    pub flags: &'static [&'static str],
    /// The positions of the keys.
    pub keys: Keys,
    /// The group of `COMMAND DOCS`.
    pub group: &'static str,
    /// How the command is executed.
    pub handler: Handler,
    /// The special treatments that it needs.
    pub traits: &'static [Trait],
}

impl Command {
    /// Returns whether the command accepts `count` arguments, including the name.
    pub fn takes(&self, count: usize) -> bool {
        let wanted = usize::try_from(self.arity.unsigned_abs()).unwrap_or(usize::MAX);
        if self.arity < 0 { count >= wanted } else { count == wanted }
    }

    /// Returns the positions of the keys. Invalid arguments may yield fewer keys.
    #[inline]
    pub fn key_positions(&self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (first, last, step) = self.keys.fixed;
        let count = i64::try_from(args.len()).unwrap_or(i64::MAX);
        let last = if last < 0 { count + i64::from(last) } else { i64::from(last).min(count - 1) };
        let step = usize::try_from(step.max(1)).unwrap_or(1);
        let mut next = usize::try_from(first).unwrap_or(0);
        let end = if first == 0 { 0 } else { usize::try_from(last + 1).unwrap_or(0) };

        let find = self.keys.movable.filter(|_| self.takes(args.len()));
        let mut movable = find.map(|find| find(args)).unwrap_or_default().into_iter();
        std::iter::from_fn(move || {
            if next >= end {
                return movable.next();
            }
            next += step;
            Some(next - step)
        })
    }

    /// Checks the number of arguments and the lengths of the keys.
    ///
    /// # Errors
    ///
    /// The reply for the client.
    pub fn check_shape(&self, args: Args<'_>) -> Result<(), CommandError> {
        if !self.takes(args.len()) {
            return Err(CommandError::Arity(self.name.to_owned()));
        }
        if args.len() > SERVER_ARGS_MAX && !self.takes_long_lists() {
            return Err(format!("ERR the command has more than {SERVER_ARGS_MAX} arguments").into());
        }
        if args.from(1).all(|argument| argument.len() <= USER_KEY_LEN_MAX) {
            return Ok(());
        }

        let mut lengths = self.key_positions(args).map(|position| args.at(position).len());
        match lengths.find(|len| *len > USER_KEY_LEN_MAX) {
            Some(len) => Err(CommandError::KeyTooLong { len }),
            None => Ok(()),
        }
    }

    /// Returns whether the command is exempt from [`SERVER_ARGS_MAX`].
    pub fn takes_long_lists(&self) -> bool {
        let lists = [Trait::Subscribes, Trait::Unsubscribes, Trait::Watches];
        self.has_data() || lists.into_iter().any(|one| self.has(one))
    }

    /// Executes the command as part of the request of `apply`.
    ///
    /// # Errors
    ///
    /// The error of the command, which has then changed nothing and written no reply. A caller that
    /// executes several commands must pass on `Failure::Store` and the errors that
    /// [abort the request](CommandError::aborts_request).
    pub fn execute(&self, apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
        self.check_shape(args)?;
        if self.may_grow(args) {
            apply.grow()?;
        }

        apply.budget().begin_command(apply.rows_len(), self.collects());
        let result = apply.atomically(reply, |apply, reply| match self.handler {
            Handler::Write { check, apply: handler } => {
                check(args)?;
                handler(apply, args, reply)
            }
            Handler::Read(handler) => apply.read(|reader| handler(reader, args, reply)),
            Handler::Server => session::execute_in_entry(apply, self, args, reply),
        });
        apply.budget().begin_command(apply.rows_len(), false);
        result
    }

    /// Returns whether the command is assumed to hold everything that it reads until it has
    /// replied. That applies to all reads except those that write each element as they read it. A
    /// write counts what it collects by itself.
    pub fn collects(&self) -> bool {
        #[rustfmt::skip]
        const INCREMENTAL: &[&str] = &[
            "get", "mget", "getrange", "substr", "dump", "lrange", "hgetall", "hkeys", "hvals",
            "smembers", "zrange", "zrevrange", "zrangebyscore", "zrevrangebyscore", "zrangebylex",
            "zrevrangebylex",
        ];
        matches!(self.handler, Handler::Read(_)) && !INCREMENTAL.contains(&self.name)
    }

    /// Returns whether the command needs this special treatment.
    pub fn has(&self, wanted: Trait) -> bool {
        self.traits.contains(&wanted)
    }

    /// Returns whether the command may follow `MULTI` with these arguments.
    pub fn fits_transaction(&self, args: Args<'_>) -> bool {
        !self.traits.iter().any(|one| match one {
            Trait::NoMultiFor(subcommands) => subcommands.iter().any(|name| args.is(1, name)),
            one => matches!(one, Trait::NoMulti | Trait::Subscribes | Trait::Unsubscribes),
        })
    }

    /// Returns whether the command need not wait for the earlier writes of its pipeline.
    pub fn is_immediate(&self, args: Args<'_>) -> bool {
        self.traits.iter().any(|one| match one {
            Trait::ImmediateFor(_) if self.loads_long_script(args) => false,
            Trait::ImmediateFor(subcommands) => subcommands.iter().any(|name| args.is(1, name)),
            // Each request carries the number of its database, but a name selects another group.
            Trait::Selects => numbers::database(args.at(1)).is_ok(),
            one => *one == Trait::Immediate,
        })
    }

    /// Returns whether this is `EVAL`, `FCALL` or one of their variants.
    pub fn runs_script(&self) -> bool {
        self.has(Trait::RunsScript)
    }

    /// Returns whether the first argument is the source of a script.
    pub fn carries_script(&self) -> bool {
        self.has(Trait::CarriesScript)
    }

    /// Returns whether this is `SCRIPT LOAD` with a script.
    pub fn loads_script(&self, args: Args<'_>) -> bool {
        self.has(Trait::ManagesScripts) && args.is(1, "load") && args.len() == 3
    }

    /// Returns whether this is `SCRIPT LOAD` with a script that another thread must compile.
    pub fn loads_long_script(&self, args: Args<'_>) -> bool {
        self.loads_script(args) && args.at(2).len() > BRIEF_SCRIPT_LEN_MAX
    }

    /// Returns whether this is a `FUNCTION` command that changes the libraries.
    pub fn changes_functions(&self, args: Args<'_>) -> bool {
        self.has(Trait::ManagesFunctions) && functions::is_change(args)
    }

    /// Returns whether the first argument is the digest of a script.
    pub fn names_script(&self) -> bool {
        self.has(Trait::NamesScript)
    }

    /// Returns whether this is a read, a write or a script, and so needs the data of a group.
    pub fn has_data(&self) -> bool {
        !matches!(self.handler, Handler::Server) || self.runs_script()
    }

    /// Returns whether this is a write, or a script that is not declared to be read-only.
    pub fn may_write(&self) -> bool {
        self.is_write() || self.runs_script() && !self.flags.contains(&"readonly")
    }

    /// Returns whether the command is likely to take so little time that a connection's thread may
    /// try it, with a [brief](crate::state::budget::Budget::brief) budget.
    pub fn is_brief(&self, args: Args<'_>) -> bool {
        match self.name {
            _ if args.len() > BRIEF_ARGS_MAX => false,
            // Redis calls these fast, however many elements they take. Two digits allow for 99.
            "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" => {
                args.get(2).is_none_or(|count| count.len() <= 2)
            }
            "xautoclaim" => false,
            _ => self.flags.contains(&"fast") || self.has(Trait::Brief),
        }
    }

    /// Returns whether this is `SCRIPT`, `FUNCTION` or a command that runs a script.
    pub fn is_scripting(&self) -> bool {
        self.group == "scripting"
    }

    /// Returns whether the command is refused while the disk is full. These are the commands that
    /// Redis refuses when it is out of memory.
    pub fn may_grow(&self, args: Args<'_>) -> bool {
        match self.name {
            "strandline" => numbered::inner_command(self, args)
                .is_some_and(|(command, args)| command.may_grow(args)),
            "xgroup" => args.is(1, "create") || args.is(1, "createconsumer"),
            "getex" => false,
            _ => self.flags.contains(&"denyoom"),
        }
    }

    /// Returns whether the command changes data or publishes.
    pub fn is_write(&self) -> bool {
        matches!(self.handler, Handler::Write { .. })
    }

    /// Returns whether the command empties or swaps whole databases.
    pub fn replaces_databases(&self) -> bool {
        matches!(self.name, "flushall" | "flushdb" | "swapdb")
    }
}
