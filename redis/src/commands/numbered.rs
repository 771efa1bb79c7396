//! `STRANDLINE`: what this server has and Redis has not.
//!
//! `STRANDLINE SESSION OPEN` opens a session and answers its number; `STRANDLINE SESSION DO session number
//! command [argument ...]` executes a command that writes, once: whoever sends the same again, because
//! he does not know what became of it, gets the first answer, on any node, whoever led then and leads
//! now. Both are entries of the log like any write, and so is a retry: what was forwarded, or stands in
//! the log of a leader that has died, meets the same table of numbers when it is applied.
//!
//! Which numbers were executed is in a table of [`Sessions`](strandline_replication::Sessions), part of
//! the machine's state; the answers lie in a keyspace of their own and change with what they answer, in
//! one batch. What is not known is not guessed: `EXPIRED`.

use strandline_engine::{BATCH_LEN_MAX, Error};
use strandline_replication::group::RequestState;
use strandline_replication::{Request, SESSION_WINDOW};

use super::{Command, Handler, Keys, table};
use crate::commands::numbers::integer;
use crate::error::{CommandError, Failure, Result};
use crate::resp::{Args, Protocol, Reply};
use crate::state::apply::Apply;

/// What an argument costs in a batch beyond its bytes, at most; see `session/admission.rs`.
const ARGUMENT_LEN: usize = 100;
/// What keeping an answer adds to a batch, at most: the answer, and deleting a whole window of others.
const ANSWERS_LEN: usize = 64 << 10;
/// Where the command begins.
const COMMAND_AT: usize = 5;

pub(super) const COMMANDS: &[Command] = commands! {
    "strandline" -3 WRITE NUMBERED_KEYS "generic" checked(56, check, apply);
};

/// Returns the command that a valid `STRANDLINE SESSION DO` encloses, with its arguments.
pub(crate) fn inner_command<'a>(
    outer: &Command,
    args: Args<'a>,
) -> Option<(&'static Command, Args<'a>)> {
    match (outer.name == "strandline").then(|| parse(args)) {
        Some(Ok(Subcommand::Do { command, args, .. })) => Some((command, args)),
        _ => None,
    }
}

/// The keys of the enclosed command.
const NUMBERED_KEYS: Keys = Keys::range(0, 0, 0).and(|args| match parse(args) {
    Ok(Subcommand::Do { command, args, .. }) => {
        command.key_positions(args).map(|position| position + COMMAND_AT).collect()
    }
    _ => Vec::new(),
});

/// A parsed `STRANDLINE SESSION` command.
enum Subcommand<'a> {
    Open,
    Do { request: Request, command: &'static Command, args: Args<'a> },
}

fn parse(args: Args<'_>) -> Result<Subcommand<'_>, CommandError> {
    let is_open = args.is(2, "open") && args.len() == 3;
    let is_do = args.is(2, "do") && args.len() > COMMAND_AT;
    if !args.is(1, "session") || !(is_open || is_do) {
        let text = "ERR unknown subcommand, or wrong number of arguments. Try STRANDLINE SESSION OPEN, or \
                    STRANDLINE SESSION DO session number command [argument ...].";
        return Err(CommandError::other(text));
    }
    if is_open {
        return Ok(Subcommand::Open);
    }
    let number = |at: usize| {
        let number = integer(args.at(at))?;
        u64::try_from(number)
            .ok()
            .filter(|number| *number > 0)
            .ok_or(CommandError::other("ERR session and number are whole numbers from 1 on"))
    };
    let request = Request { session: number(3)?, number: number(4)? };
    let inner = args.rest(COMMAND_AT);
    let command = table::find(inner.at(0)).filter(|command| command.name != "strandline");
    match command {
        Some(command) if command.is_write() => {
            command.check_shape(inner)?;
            Ok(Subcommand::Do { request, command, args: inner })
        }
        _ => Err(CommandError::other(
            "ERR only a command that writes is numbered: send others as they are",
        )),
    }
}

/// Refuses what cannot be numbered, and what the command itself refuses.
pub(super) fn check(args: Args<'_>) -> Result<(), CommandError> {
    let Subcommand::Do { command, args, .. } = parse(args)? else { return Ok(()) };
    let len: usize = args.from(1).map(|one| one.len() + ARGUMENT_LEN).sum();
    let keys: usize = command.key_positions(args).map(|at| args.at(at).len()).sum();
    if len + keys + ANSWERS_LEN > BATCH_LEN_MAX {
        return Err(CommandError::CommandTooLarge);
    }
    match command.handler {
        Handler::Write { check, .. } => check(args),
        Handler::Read(_) | Handler::Server => unreachable!("parse takes writes only"),
    }
}

/// Whether the command that is numbered may answer a whole value.
pub(super) fn returns_value(args: Args<'_>) -> bool {
    let inner = args.rest(COMMAND_AT);
    let command = inner.get(0).and_then(table::find);
    command.is_some_and(|command| command.returns_value(inner))
}

/// Opens a session, or executes the command of a request that was not executed yet.
pub(super) fn apply(apply: &mut Apply<'_, '_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    // It was checked before it was logged: only a newer program can have logged what is refused here.
    let subcommand = parse(args).map_err(|refusal| Error::Malformed {
        what: "numbered command",
        offset: 0,
        reason: format!("{refusal}: a newer program wrote it"),
    })?;
    let (request, command, args) = match subcommand {
        Subcommand::Open => {
            apply.state.replies.open_session(apply.index, apply.changes)?;
            reply.integer(i64::try_from(apply.index.0).unwrap_or(i64::MAX));
            return Ok(());
        }
        Subcommand::Do { request, command, args } => (request, command, args),
    };
    let Request { session, number } = request;
    let digest = digest(args);
    match apply.state.replies.begin(apply.index, request, digest, apply.changes)? {
        RequestState::New => {
            let answer = execute(apply, command, args)?;
            apply.state.replies.record(request, digest, &answer, apply.changes)?;
            reply.replay(&answer);
        }
        RequestState::Cached(answer) => reply.replay(&answer),
        RequestState::TooLong { len } => reply.error(&format!(
            "REPEATED request {number} of session {session} was executed before; its answer of {len} bytes \
             was too long to be kept"
        )),
        RequestState::Missing => reply.error(&format!(
            "REPEATED request {number} of session {session} was executed before, and its answer is not here"
        )),
        RequestState::Mismatch => reply.error(&format!(
            "ERR request {number} of session {session} was another command: this one was not executed; give \
             it a number of its own"
        )),
        RequestState::Expired { is_open } => reply.error(&expired(request, is_open)),
    }
    Ok(())
}

/// A checksum of the lower-case command name and the arguments.
fn digest(args: Args<'_>) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&args.at(0).to_ascii_lowercase());
    for argument in args.from(1) {
        let len = u64::try_from(argument.len()).unwrap_or(u64::MAX);
        crc.update(&len.to_le_bytes());
        crc.update(argument);
    }
    crc.finalize()
}

/// Executes the command; returns its answer in RESP2, which is the same on every replica.
fn execute(
    apply: &mut Apply<'_, '_>,
    command: &Command,
    args: Args<'_>,
) -> Result<Vec<u8>, strandline_engine::Error> {
    let mut answer = Vec::new();
    let mut reply = Reply::new(&mut answer, Protocol::Resp2);
    match apply.execute(command, args, &mut reply) {
        Ok(()) => {}
        Err(Failure::Refused(error)) => reply.error(&error.to_string()),
        Err(Failure::Store(error)) => return Err(error),
    }
    Ok(answer)
}

fn expired(request: Request, is_open: bool) -> String {
    let Request { session, number } = request;
    if is_open {
        return format!(
            "EXPIRED request {number} of session {session} is not among its last {SESSION_WINDOW}: not \
             executed now; whether it was before is not known"
        );
    }
    format!(
        "EXPIRED session {session} is not open (any more): request {number} was not executed now; whether it \
         was before is not known; open another one for what comes"
    )
}

#[cfg(test)]
mod tests {
    use strandline_replication::SESSIONS_MAX;
    use strandline_replication::group::{CACHED_REPLY_LEN_MAX, Machine as _};

    use crate::encoding::REPLIES;
    use crate::tests::fixture::Fixture;

    fn open(fixture: &mut Fixture) -> String {
        let reply = fixture.run("strandline session open");
        reply.trim_end().trim_start_matches(':').to_owned()
    }

    #[test]
    fn a_retry_gets_the_first_answer_and_is_not_executed() {
        let mut fixture = Fixture::new();
        let session = open(&mut fixture);
        let mut ask = |number: u64, line: &str| {
            fixture.run(&format!("strandline session do {session} {number} {line}"))
        };
        assert_eq!(ask(1, "incr n"), ":1\r\n");
        assert_eq!(ask(1, "INCR n"), ":1\r\n");
        assert_eq!(ask(3, "incrby n 10"), ":11\r\n");
        assert_eq!(ask(2, "getset n 5"), "$2\r\n11\r\n");
        assert_eq!(ask(2, "getset n 5"), "$2\r\n11\r\n");
        // A refusal of the command is an answer, too.
        assert_eq!(ask(4, "set s x"), "+OK\r\n");
        assert!(ask(5, "incr s").starts_with("-ERR value is not an integer"));
        assert_eq!(ask(6, "set s 1"), "+OK\r\n");
        assert!(ask(5, "incr s").starts_with("-ERR value is not an integer"));
        assert!(ask(1, "incr m").starts_with("-ERR request 1 of session"));
        assert_eq!(fixture.run("get n"), "$1\r\n5\r\n");
        assert_eq!(fixture.run("get m"), "$-1\r\n");
    }

    #[test]
    fn what_cannot_be_numbered_is_refused() {
        let mut fixture = Fixture::new();
        for line in [
            "strandline session",
            "strandline sessions open",
            "strandline session open now",
            "strandline session do 1 1",
            "strandline session do 0 1 incr n",
            "strandline session do 1 x incr n",
            "strandline session do 1 1 get n",
            "strandline session do 1 1 incr",
            "strandline session do 1 1 incrby n x",
            "strandline session do 1 1 strandline session open",
        ] {
            assert!(fixture.run(line).starts_with("-ERR"), "{line}");
        }
        assert!(fixture.run("strandline session do 9 1 incr n").starts_with("-EXPIRED session 9"));
        assert_eq!(fixture.run("get n"), "$-1\r\n");
    }

    #[test]
    fn a_session_keeps_a_window_of_answers_that_are_not_too_long() {
        let mut fixture = Fixture::new();
        let session = open(&mut fixture);
        let mut ask = |number: u64, line: &str| {
            fixture.run(&format!("strandline session do {session} {number} {line}"))
        };
        for number in 1..=200 {
            assert_eq!(ask(number, "incr n"), format!(":{number}\r\n"));
        }
        assert!(ask(72, "incr n").starts_with("-EXPIRED request 72"));
        assert_eq!(ask(73, "incr n"), ":73\r\n");
        assert_eq!(ask(1000, "incr n"), ":201\r\n");
        assert!(ask(200, "incr n").starts_with("-EXPIRED request 200"));
        let long = "x".repeat(CACHED_REPLY_LEN_MAX);
        ask(1001, &format!("set s {long}"));
        assert!(ask(1002, "getdel s").ends_with("x\r\n"));
        assert!(ask(1002, "getdel s").starts_with("-REPEATED request 1002"));
        assert_eq!(fixture.rows(REPLIES), 3, "the others were dropped");
    }

    #[test]
    fn the_least_recently_used_session_expires_with_its_answers() {
        let mut fixture = Fixture::new();
        let session = open(&mut fixture);
        fixture.run(&format!("strandline session do {session} 1 incr n"));
        for _ in 0..SESSIONS_MAX {
            open(&mut fixture);
        }
        let late = fixture.run(&format!("strandline session do {session} 1 incr n"));
        assert!(late.starts_with(&format!("-EXPIRED session {session}")), "{late}");
        assert_eq!(fixture.rows(REPLIES), 0);
        assert_eq!(fixture.run("get n"), "$1\r\n1\r\n");
    }

    #[test]
    fn sessions_travel_with_the_state() {
        let mut fixture = Fixture::new();
        let session = open(&mut fixture);
        let line = format!("strandline session do {session} 1 incr n");
        assert_eq!(fixture.run(&line), ":1\r\n");
        let state = fixture.machine.state();
        fixture.machine.restore(&state).unwrap();
        assert_eq!(fixture.run(&line), ":1\r\n");
        assert!(fixture.machine.restore(&state[..state.len() - 1]).is_err());
    }
}
