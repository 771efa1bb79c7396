//! The log entry of a transaction: guards, and the commands that run if all guards hold.
//!
//! The entry has two arguments. Numbers are in LEB128, and a string is preceded by its length.
//!
//! ```text
//! guards: (index, time_ms, database, 0) for a database, or (index, time_ms, database, 1, key)
//! steps:  (0, database, count, name, argument ...) for a command, or (1, time_ms, seed) for a clock
//! ```
//!
//! The reply is a null array if a guard failed, and otherwise an array with the reply of each
//! command. As in Redis, a command that fails does not affect the others. Only an exceeded budget or
//! a wrong slot rolls back the whole entry, and then the reply is that error.

use strandline_engine::{BATCH_LEN_MAX, EntryHeader, Index};
use strandline_wal::canary;

use super::Guard;
use crate::commands::table;
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::number::{push_sized, push_varint, take_sized, take_varint};
use crate::error::{Failure, Result, malformed};
use crate::resp::{Args, Reply, Span};
use crate::state::apply::Apply;
use crate::state::entry;
use crate::state::random::Random;

/// The opcode of a transaction.
pub(crate) const OPCODE: u16 = 1056;

/// The maximum [size](Transaction::size) of a transaction in bytes.
pub const TRANSACTION_LEN_MAX: usize = BATCH_LEN_MAX;

const COMMAND: u64 = 0;
const CLOCK: u64 = 1;

/// Builds the entry of a transaction.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    guards: Vec<u8>,
    steps: Vec<u8>,
}

impl Transaction {
    /// Adds a guard. All guards are checked before the first command, at the time in the header.
    pub fn guard(&mut self, guard: Guard<'_>) {
        let Guard { index, time_ms, database, key } = guard;
        for number in [index.0, time_ms, database as u64, u64::from(key.is_some())] {
            push_varint(&mut self.guards, number);
        }
        if let Some(key) = key {
            push_sized(&mut self.guards, key);
        }
    }

    /// Makes the following commands use this time and seed instead of those in the header, which the
    /// leader may replace. They then repeat what a trial execution with these values did.
    pub fn set_clock(&mut self, time_ms: u64, seed: u64) {
        for number in [CLOCK, time_ms, seed] {
            push_varint(&mut self.steps, number);
        }
    }

    /// Adds a command. Argument 0 must be the name of a command in the table.
    pub fn push(&mut self, database: usize, args: Args<'_>) {
        debug_assert!(table::find(args.at(0)).is_some(), "the command is in the table");
        for number in [COMMAND, database as u64, args.len() as u64] {
            push_varint(&mut self.steps, number);
        }
        args.from(0).for_each(|argument| push_sized(&mut self.steps, argument));
    }

    /// Returns the encoded size in bytes, which the caller must keep within [`TRANSACTION_LEN_MAX`].
    pub fn size(&self) -> usize {
        self.guards.len() + self.steps.len()
    }

    /// Appends the log entry to `into`.
    pub fn encode(&self, into: &mut Vec<u8>, header: &EntryHeader) {
        entry::encode(into, header, OPCODE, self.arguments().into_iter());
    }

    pub(super) fn arguments(&self) -> [&[u8]; 2] {
        [&self.guards, &self.steps]
    }
}

/// One decoded step.
enum Step {
    /// A command for this database. Its arguments are in the spans that the decoder was given.
    Command(usize),
    Clock {
        time_ms: u64,
        seed: u64,
    },
}

fn take_database(bytes: &mut &[u8]) -> Option<usize> {
    usize::try_from(take_varint(bytes)?).ok().filter(|number| *number < DATABASE_COUNT)
}

fn take_guard<'a>(bytes: &mut &'a [u8]) -> Option<Guard<'a>> {
    let (index, time_ms) = (Index(take_varint(bytes)?), take_varint(bytes)?);
    let database = take_database(bytes)?;
    let key = match take_varint(bytes)? {
        0 => None,
        1 => Some(take_sized(bytes)?),
        _ => return None,
    };
    Some(Guard { index, time_ms, database, key })
}

/// Decodes a step from `rest`, which is the end of a buffer of `total` bytes.
fn take_step(rest: &mut &[u8], total: usize, spans: &mut Vec<Span>) -> Option<Step> {
    match take_varint(rest)? {
        COMMAND => {
            let database = take_database(rest)?;
            spans.clear();
            for _ in 0..take_varint(rest).filter(|count| *count > 0)? {
                let len = take_sized(rest)?.len();
                let end = total - rest.len();
                spans.push(Span { start: end - len, end });
            }
            Some(Step::Command(database))
        }
        CLOCK => Some(Step::Clock { time_ms: take_varint(rest)?, seed: take_varint(rest)? }),
        _ => None,
    }
}

/// Returns whether the transaction with these arguments has a command that `matches`.
pub(crate) fn has_command(args: Args<'_>, matches: impl Fn(Args<'_>) -> bool) -> bool {
    let steps = args.get(2).unwrap_or_default();
    let (mut rest, mut spans) = (steps, Vec::new());
    while let Some(step) = take_step(&mut rest, steps.len(), &mut spans) {
        if matches!(step, Step::Command(_)) && matches(Args::new(steps, &spans)) {
            return true;
        }
    }
    false
}

/// Applies a transaction. The caller rolls it back if this fails.
pub(crate) fn apply(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let invalid = || malformed("transaction", "it is invalid, or a newer program wrote it");
    let (Some(mut guards), Some(steps)) = (args.get(1), args.get(2)) else {
        return Err(invalid().into());
    };
    while !guards.is_empty() {
        if !take_guard(&mut guards).ok_or_else(invalid)?.holds(apply)? {
            reply.null_array();
            return Ok(());
        }
    }
    let (mut rest, mut spans, mut count) = (steps, Vec::new(), 0);
    while !rest.is_empty() {
        let step = take_step(&mut rest, steps.len(), &mut spans).ok_or_else(invalid)?;
        count += usize::from(matches!(step, Step::Command(_)));
    }
    reply.array(count);
    apply.start_request();
    rest = steps;
    while let Some(step) = take_step(&mut rest, steps.len(), &mut spans) {
        match step {
            Step::Clock { time_ms, seed } => {
                (apply.time_ms, apply.random) = (time_ms, Random::new(seed));
                // One entry can hold several scripts, and each begins with its clock.
                apply.start_request();
            }
            Step::Command(database) => {
                let args = Args::new(steps, &spans);
                apply.database = database;
                match apply.execute(table::find(args.at(0)).ok_or_else(invalid)?, args, reply) {
                    Err(Failure::Refused(error)) if !error.aborts_request() => {
                        reply.error(&error.to_string());
                        if canary::is_on(canary::TRANSACTION_HALF_APPLIED) {
                            break;
                        }
                    }
                    result => result?,
                }
            }
        }
    }
    Ok(())
}

/// A copy of the arguments of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedArgs {
    /// Copies the arguments, of which the first is the command's name.
    pub fn new<'a>(arguments: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut owned = Self::default();
        for argument in arguments {
            let start = owned.bytes.len();
            owned.bytes.extend_from_slice(argument);
            owned.spans.push(Span { start, end: owned.bytes.len() });
        }
        owned
    }

    /// Returns the arguments.
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }

    /// Returns the approximate memory use in bytes, which exceeds the size in a [`Transaction`].
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.bytes.len() + size_of_val(&self.spans[..])
    }
}
