//! The commands: one table of what there is, one file for each family of handlers.
//!
//! A command is one of three things.
//!
//! - A **read** answers from a view, in the session, at once.
//! - A **write** is checked in the session, as far as that is possible without looking at the data,
//!   so that what cannot succeed is refused before it is logged; then it is logged, and executed and
//!   answered when it is applied. Its check and its execution parse the same arguments with the same
//!   function.
//! - A **session** command is about the connection or the server and touches no data.

mod bits;
mod counter;
mod expire;
mod float;
mod key;
mod lcs;
pub mod numbers;
pub mod object;
pub mod pattern;
mod scan;
mod strandline;
mod string;
mod string_set;
pub mod table;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use pattern::matches as pattern_matches;

use std::fmt;

use crate::encoding::key::USER_KEY_LEN_MAX;
use crate::error::{CommandError, Failure};
use crate::resp::{Args, Reply};
use crate::state::apply::Apply;
use crate::state::reader::Reader;

/// Executes a read command.
pub type ReadHandler =
    fn(&mut Reader<'_>, Args<'_>, &mut Reply<'_>) -> std::result::Result<(), Failure>;
/// Refuses a write command that cannot succeed.
pub type CheckHandler = fn(Args<'_>) -> std::result::Result<(), CommandError>;
/// Executes a write command. A handler that refuses has changed nothing.
pub type ApplyHandler =
    fn(&mut Apply<'_, '_>, Args<'_>, &mut Reply<'_>) -> std::result::Result<(), Failure>;

/// How a command is executed.
#[derive(Clone, Copy)]
pub enum Handler {
    /// From a view.
    Read(ReadHandler),
    /// Through the log.
    Write {
        /// Names the command in log entries; part of the format.
        opcode: u16,
        /// What can be refused before it is logged.
        check: CheckHandler,
        /// What is done when it is applied.
        apply: ApplyHandler,
    },
    /// By the server: a connection or administration command that touches no data. The server looks
    /// up its handler by name.
    Server,
}

impl fmt::Debug for Handler {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Handler::Read(_) => "Read",
            Handler::Write { .. } => "Write",
            Handler::Server => "Server",
        })
    }
}

/// A command of the table.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// In lower case.
    pub name: &'static str,
    /// How many arguments, the name included; at least so many if negative.
    pub arity: i32,
    /// The flags of `COMMAND INFO`.
    pub flags: &'static [&'static str],
    /// The first key, the last one (negative: from the end) and the step between keys; zeros for none.
    pub keys: (i32, i32, i32),
    /// The group of `COMMAND DOCS`.
    pub group: &'static str,
    /// What it does.
    pub handler: Handler,
}

impl Command {
    /// Whether so many arguments, the name included, are right.
    pub fn takes(&self, count: usize) -> bool {
        let wanted = usize::try_from(self.arity.unsigned_abs()).unwrap_or(usize::MAX);
        if self.arity < 0 { count >= wanted } else { count == wanted }
    }

    /// The places of the keys among `count` arguments.
    pub fn key_places(&self, count: usize) -> impl Iterator<Item = usize> + use<> {
        let (first, last, step) = self.keys;
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        let last = if last < 0 { count + i64::from(last) } else { i64::from(last).min(count - 1) };
        let step = usize::try_from(step.max(1)).unwrap_or(1);
        let range = if first == 0 { 1..1 } else { i64::from(first)..last + 1 };
        range.step_by(step).filter_map(|place| usize::try_from(place).ok())
    }

    /// Refuses arguments of a wrong number, and keys that are too long.
    ///
    /// # Errors
    ///
    /// The answer for the client.
    pub fn check_shape(&self, args: Args<'_>) -> std::result::Result<(), CommandError> {
        if !self.takes(args.len()) {
            return Err(CommandError::Arity(self.name.to_owned()));
        }
        for place in self.key_places(args.len()) {
            let len = args.at(place).len();
            if len > USER_KEY_LEN_MAX {
                return Err(CommandError::KeyTooLong { len });
            }
        }
        Ok(())
    }

    /// Whether it is a write whose answer may hold a whole value.
    pub fn answers_value(&self, args: Args<'_>) -> bool {
        match self.name {
            "getset" | "getdel" | "getex" => true,
            "set" => args.from(3).any(|option| option.eq_ignore_ascii_case(b"get")),
            "strandline" => strandline::answers_value(args),
            _ => false,
        }
    }

    /// Whether it goes through the log.
    pub fn is_write(&self) -> bool {
        matches!(self.handler, Handler::Write { .. })
    }
}
