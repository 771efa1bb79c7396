//! `STRANDLINE SESSION`: numbered writes that execute at most once.
//!
//! `STRANDLINE SESSION OPEN` returns a session id. `STRANDLINE SESSION DO session number command
//! [argument ...]` executes a write. A client that does not know the outcome sends the same request
//! again, to any node, and gets the cached reply. The executor looks up every request, so
//! it detects duplicates even after a change of leader.
//!
//! The [`ReplyCache`](strandline_replication::group::ReplyCache) in the machine state records which
//! numbers were executed. It writes each reply in the same round as the command's changes. If it no
//! longer knows about a request, the client gets `EXPIRED`.
//!
//! A session belongs to the user and the numbered database that have opened it. For any other user
//! it does not exist, so they can neither read its replies nor use up its numbers. Nor can they
//! evict it by opening sessions: a full table takes a session from the user who has the most.
//!
//! A session is stored in one group: the home, or in a sharded database the group whose id is part
//! of the session's. Any other group answers `DO` with `EXPIRED`. For a key of another group, the
//! server's proxy uses two subcommands that clients cannot send:
//!
//! - `STORE session number old new command [argument ...]` is `DO` without the execution. It caches
//!   `new` as the reply if the number is new or its cached reply is `old`, and returns the cached
//!   reply.
//! - `RUN command [argument ...]` is `DO` without the session. It returns the reply as a string.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sha2::{Digest, Sha256};
use strandline_engine::{GroupId, Read};
use strandline_replication::group::RequestState;
use strandline_replication::{Request, SESSION_WINDOW, SESSIONS_MAX};

use super::{Handler, Trait, table};
use crate::commands::numbers::integer;
use crate::commands::prelude::*;
use crate::encoding::REPLIES;
use crate::error::{Failure, malformed};
use crate::resp::Protocol;
use crate::state::round::Change;

/// An upper bound on the bytes that one argument adds to a batch besides its own.
const ARGUMENT_LEN: usize = 100;
/// An upper bound on the bytes that caching a reply adds to a batch, including the deletion of a
/// whole window of older replies.
const REPLY_CACHE_LEN: usize = 64 << 10;
/// The position of the enclosed command among the arguments of `DO`, `STORE` and `RUN`.
const COMMAND_AT: usize = 5;
const STORED_COMMAND_AT: usize = 7;
const RUN_COMMAND_AT: usize = 3;
/// The number of bits of a session id below the id of its group.
const SESSION_INDEX_BITS: u32 = 44;

/// The reply to `RUN` in a group that does not serve its slot.
pub const NOT_HERE: &str = "TRYAGAIN this group does not serve the slot";

const USAGE: &str = "ERR unknown subcommand, or wrong number of arguments. Try STRANDLINE SESSION \
                     OPEN, or STRANDLINE SESSION DO session number command [argument ...].";

/// The table of sessions cannot be rolled back, so a numbered request cannot be part of a
/// transaction or script.
const FLAGS: &[&str] = &["write", "denyoom", "noscript"];

pub(super) const COMMANDS: &[Command] = commands! {
    "strandline" -3 FLAGS NUMBERED_KEYS "generic" checked(check, apply), Numbered, NoMulti;
};

/// Returns the command that a valid `STRANDLINE SESSION` encloses, with its arguments.
pub fn inner_command<'a>(outer: &Command, args: Args<'a>) -> Option<(&'static Command, Args<'a>)> {
    match outer.has(Trait::Numbered).then(|| parse(args)) {
        Some(Ok(Subcommand::Write { command, args, .. })) => Some((command, args)),
        _ => None,
    }
}

/// Refuses the subcommands that only a proxy may send. They could make a session reply with any
/// bytes.
///
/// # Errors
///
/// The reply to the client.
pub fn check_for_client(command: &Command, args: Args<'_>) -> Result<(), CommandError> {
    refuse_if(command.has(Trait::Numbered) && (is_run(args) || args.is(2, "store")), USAGE)
}

/// Returns whether a `STRANDLINE` command is `RUN`.
pub(crate) fn is_run(args: Args<'_>) -> bool {
    args.is(2, "run")
}

/// Returns whether a command continues a write that an earlier `STORE` has begun.
pub fn is_continuation(command: &Command, args: Args<'_>) -> bool {
    command.has(Trait::Numbered)
        && match parse(args) {
            Ok(Subcommand::Write { step: Step::Store { old, .. }, .. }) => !old.is_empty(),
            Ok(Subcommand::Write { step: Step::Run, .. }) => true,
            _ => false,
        }
}

/// Returns the `RUN` for a valid `DO`.
pub fn run_request(args: Args<'_>) -> Vec<&[u8]> {
    [args.at(0), args.at(1), b"run"].into_iter().chain(args.from(COMMAND_AT)).collect()
}

/// Returns a `STORE` for a valid `DO`.
pub fn store_request<'a>(args: Args<'a>, old: &'a [u8], new: &'a [u8]) -> Vec<&'a [u8]> {
    let start = [args.at(0), args.at(1), b"store", args.at(3), args.at(4), old, new];
    start.into_iter().chain(args.from(COMMAND_AT)).collect()
}

/// Returns the group of a sharded database that has the session of a valid `DO`.
pub fn group_of_session(args: Args<'_>) -> GroupId {
    GroupId(integer(args.at(3)).map_or(0, i64::unsigned_abs) >> SESSION_INDEX_BITS)
}

/// The keys of the enclosed command, if that is executed.
const NUMBERED_KEYS: Keys = Keys::range(0, 0, 0).and(|outer| match parse(outer) {
    Ok(Subcommand::Write { step: Step::Do(_) | Step::Run, command, args }) => {
        command.key_positions(args).map(|position| position + outer.len() - args.len()).collect()
    }
    _ => Vec::new(),
});

/// A parsed `STRANDLINE SESSION` command.
enum Subcommand<'a> {
    Open,
    Write { step: Step<'a>, command: &'static Command, args: Args<'a> },
}

/// The way in which a subcommand handles the write that it encloses.
#[derive(Clone, Copy)]
enum Step<'a> {
    Do(Request),
    Store { request: Request, old: &'a [u8], new: &'a [u8] },
    Run,
}

/// The row that says to whom a session belongs.
struct Owner {
    database: u8,
    /// Makes the digests of the session's commands unpredictable.
    salt: [u8; 8],
    /// The creation and the name of the user. A later user with the same name is another one.
    user: Vec<u8>,
}

impl Owner {
    /// Returns the owner of a session that the current request would open.
    fn of_request(apply: &mut Apply<'_>) -> Self {
        Self {
            database: u8::try_from(apply.database).expect("there are 16 databases"),
            salt: apply.random.next_u64().to_le_bytes(),
            user: apply.user_id.clone(),
        }
    }

    /// The row takes the place of the reply to a request number that no client can send. The cache
    /// therefore deletes it with the session, and not before.
    #[expect(clippy::big_endian_bytes, reason = "it sorts with the replies of the session")]
    fn key(session: u64) -> Vec<u8> {
        [session.to_be_bytes(), u64::MAX.to_be_bytes()].concat()
    }

    fn encode(&self) -> Vec<u8> {
        [&[self.database][..], &self.salt, &self.user].concat()
    }

    /// Returns the owner of a session, or `None` if that is not open.
    fn load(apply: &Apply<'_>, session: u64) -> Result<Option<Self>> {
        let Some(row) = apply.changes.get(REPLIES, &Self::key(session))? else { return Ok(None) };
        let Some((&[database, salt @ ..], user)) = row.split_first_chunk::<9>() else {
            return Err(malformed("owner of a session", "it is truncated").into());
        };
        Ok(Some(Self { database, salt, user: user.to_vec() }))
    }
}

fn parse(args: Args<'_>) -> Result<Subcommand<'_>, CommandError> {
    refuse_if(!args.is(1, "session"), USAGE)?;
    if args.is(2, "open") && args.len() == 3 {
        return Ok(Subcommand::Open);
    }

    let number = |at: usize| {
        let number = integer(args.at(at))?;
        u64::try_from(number).ok().filter(|number| *number > 0).ok_or(CommandError::other(
            "ERR the session and the request number must be positive integers",
        ))
    };
    let request = || Ok::<_, CommandError>(Request { session: number(3)?, number: number(4)? });
    let is = |name, command_at| args.is(2, name) && args.len() > command_at;
    let (step, command_at) = if is("do", COMMAND_AT) {
        (Step::Do(request()?), COMMAND_AT)
    } else if is("store", STORED_COMMAND_AT) {
        (Step::Store { request: request()?, old: args.at(5), new: args.at(6) }, STORED_COMMAND_AT)
    } else if is("run", RUN_COMMAND_AT) {
        (Step::Run, RUN_COMMAND_AT)
    } else {
        return refuse(USAGE);
    };

    let inner = args.rest(command_at);
    let command =
        table::find_for_client(inner.at(0)).filter(|command| !command.has(Trait::Numbered));
    match command {
        // The reply of `PUBLISH` differs between replicas, so it cannot be stored.
        Some(command) if command.is_write() && !command.has(Trait::Publishes) => {
            command.check_shape(inner)?;
            Ok(Subcommand::Write { step, command, args: inner })
        }
        _ => refuse("ERR only write commands can be numbered; send other commands directly"),
    }
}

/// Checks the subcommand, and then the enclosed command.
pub(super) fn check(args: Args<'_>) -> Result<(), CommandError> {
    let Subcommand::Write { command, args, .. } = parse(args)? else { return Ok(()) };
    let len: usize = args.from(1).map(|one| one.len() + ARGUMENT_LEN).sum();
    let keys: usize = command.key_positions(args).map(|at| args.at(at).len()).sum();
    if len + keys + REPLY_CACHE_LEN > crate::COMMAND_LEN_MAX {
        return Err(CommandError::CommandTooLarge);
    }
    match command.handler {
        Handler::Write { check, .. } => check(args),
        Handler::Read(_) | Handler::Server => unreachable!("parse accepts only writes"),
    }
}

/// Opens a session, or executes a request unless it was executed before.
pub(super) fn apply(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let subcommand = parse(args)?;
    let sharded = apply.ownership().filter(|ownership| ownership.is_sharded());
    let prefix = sharded.map_or(0, |ownership| ownership.group.0 << SESSION_INDEX_BITS);
    let (step, command, args) = match subcommand {
        Subcommand::Open => {
            make_room(apply)?;
            let owner = Owner::of_request(apply).encode();
            let revision = apply.log_session_use(None);
            apply.with_sessions(|sessions, rows| {
                sessions.open_session(revision, rows)?;
                rows.put(REPLIES, &Owner::key(revision.0), &owner)
            })?;
            reply.integer(i64::try_from(prefix ^ revision.0).unwrap_or(i64::MAX));
            return Ok(());
        }
        Subcommand::Write { step, command, args } => (step, command, args),
    };

    // This precedes `begin`, which uses up the number even if the request is rolled back.
    if !matches!(step, Step::Store { .. }) {
        for at in command.key_positions(args) {
            apply.admit(apply.database, args.at(at))?;
        }
    }

    let (Step::Do(named) | Step::Store { request: named, .. }) = step else {
        reply.bulk(&execute(apply, command, args)?);
        return Ok(());
    };
    answer_once(apply, (named, prefix), step, (command, args), reply)
}

/// Executes `DO` or `STORE` for the request that a client has `named`. `prefix` is the group's part
/// of the ids of its sessions.
fn answer_once(
    apply: &mut Apply<'_>,
    (named, prefix): (Request, u64),
    step: Step<'_>,
    (command, args): (&Command, Args<'_>),
    reply: &mut Reply<'_>,
) -> Result {
    let Request { session, number } = named;
    let request = Request { session: prefix ^ session, number };

    let sender = Owner::of_request(apply);
    let owner = Owner::load(apply, request.session)?.filter(|owner| owner.user == sender.user);
    let Some(Owner { database, salt, .. }) = owner else {
        reply.error(&expired(named, false));
        return Ok(());
    };
    if database != sender.database {
        return refuse(format!(
            "ERR session {session} belongs to database {database}; request {number} was not \
             executed now"
        ));
    }

    // A command that must wait for memory is sent again, so it must not use up its number.
    let new_reply = |apply: &mut Apply<'_>| match step {
        Step::Store { new, .. } => Ok(new.to_vec()),
        Step::Do(_) | Step::Run => execute(apply, command, args),
    };
    let is_new = apply.state.replies.is_new(request);
    let executed = is_new.then(|| new_reply(apply)).transpose()?;

    let digest = digest(salt, args);
    let revision = apply.log_session_use(Some(request));
    let state =
        apply.with_sessions(|sessions, rows| sessions.begin(revision, request, digest, rows))?;
    let is_replaced = matches!(
        (step, &state),
        (Step::Store { old, .. }, RequestState::Cached(bytes)) if bytes == old
    );

    match if is_replaced { RequestState::New } else { state } {
        RequestState::New => {
            let bytes = executed.map_or_else(|| new_reply(apply), Ok)?;
            apply.with_sessions(|sessions, rows| sessions.record(request, digest, &bytes, rows))?;
            reply.replay(&bytes);
        }
        RequestState::Cached(bytes) => reply.replay(&bytes),
        RequestState::TooLong { len } => reply.error(&format!(
            "REPEATED request {number} of session {session} was executed before; its reply of \
             {len} bytes was too long to be cached"
        )),
        RequestState::Missing => reply.error(&format!(
            "REPEATED request {number} of session {session} was executed before, but its reply is \
             not cached"
        )),
        RequestState::Mismatch => reply.error(&format!(
            "ERR request {number} of session {session} was a different command; this one was not \
             executed, so give it a new number"
        )),
        RequestState::Expired { is_open } => reply.error(&expired(named, is_open)),
    }
    Ok(())
}

/// Evicts a session if the table is full.
///
/// It is the least recently used one of a deleted user, or else of the user who would have the most
/// sessions. In a tie, the user who is opening one loses.
fn make_room(apply: &mut Apply<'_>) -> Result {
    if apply.state.replies.sessions().len() < SESSIONS_MAX {
        return Ok(());
    }

    let sessions: Vec<u64> = apply.state.replies.sessions().collect();
    for session in &sessions {
        if !apply.state.session_users.contains_key(session) {
            let user = Owner::load(apply, *session)?.map(|owner| owner.user);
            apply.state.session_users.insert(*session, user.unwrap_or_default());
        }
    }

    // Each user's number of sessions, and the position of the least recently used one.
    let mut users = BTreeMap::new();
    for (position, session) in sessions.iter().enumerate() {
        users.entry(&apply.state.session_users[session]).or_insert((0, position)).0 += 1;
    }
    let loser = users.into_iter().max_by_key(|&(user, (count, position))| {
        let is_opening = *user == apply.user_id;
        (!(apply.has_user)(user), count + usize::from(is_opening), is_opening, Reverse(position))
    });
    let (_, (_, position)) = loser.expect("the table is full");
    let evicted = sessions[position];

    apply.state.session_users.remove(&evicted);
    apply.effects.log(Change::SessionClosed(evicted));
    apply.with_sessions(|sessions, rows| sessions.close_session(evicted, rows))
}

/// Returns a digest of the lower-case command name and the arguments.
///
/// A user who has lost the permission for a command must not be able to find an allowed one with
/// the same digest, and so get the cached reply. That is easy with a CRC or without a secret salt.
fn digest(salt: [u8; 8], args: Args<'_>) -> u32 {
    let mut hash = Sha256::new();
    hash.update(salt);
    hash.update(args.at(0).to_ascii_lowercase());
    for argument in args.from(1) {
        let len = u64::try_from(argument.len()).unwrap_or(u64::MAX);
        hash.update(len.to_le_bytes());
        hash.update(argument);
    }
    u32::from_le_bytes(*hash.finalize().first_chunk().expect("the hash has 32 bytes"))
}

/// Executes the command and returns its reply. The reply is stored, so it is always in RESP2 and
/// does not depend on the client's protocol.
fn execute(apply: &mut Apply<'_>, command: &Command, args: Args<'_>) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
    match command.execute(apply, args, &mut reply) {
        Ok(()) => {}
        // Only a flush gets here. A stored `TRYAGAIN` would be repeated for ever.
        Err(Failure::Refused(CommandError::Closed(_))) => {
            reply.error("ERR slots are being moved; repeat the command with a new number");
        }
        Err(Failure::Refused(error)) => reply.error(&error.to_string()),
        Err(failure) => return Err(failure),
    }
    apply.budget().check_memory()?;
    Ok(bytes)
}

fn expired(request: Request, is_open: bool) -> String {
    let Request { session, number } = request;
    if is_open {
        return format!(
            "EXPIRED request {number} of session {session} is older than the last \
             {SESSION_WINDOW}; it was not executed now, but may have been executed before"
        );
    }
    format!(
        "EXPIRED session {session} is not open; request {number} was not executed now, but may \
         have been executed before; open a new session for further requests"
    )
}
