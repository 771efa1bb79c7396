//! The requests that connections send to the executor, and the ways in which it stops a proposal.
//!
//! | opcode | arguments | ticket |
//! |---|---|---|
//! | [`OPCODE_COMMAND`] | user, name, argument ... | the wait, if the command may block |
//! | [`OPCODE_TRANSACTION`] | user, then for each command its length and its words | the watch |
//! | [`OPCODE_WATCH`] | whether the watch is new (1 byte), key ... | the watch |
//! | [`OPCODE_RELEASE`] | | the wait or the watch |
//! | [`OPCODE_MARK`] | | the token of a feed |
//!
//! The *ticket* is a random ID in the request's header, which names a blocked command's wait or a
//! `WATCH`. The argument `user` depends on the request:
//!
//! - If the request has a script, it is the ACL user with its rules.
//! - If the command is numbered (`STRANDLINE SESSION`) or may block, it is the user without rules.
//! - Otherwise it is empty.
//!
//! In a transaction, a length is 4 bytes. A length of 0 is followed by a finished reply, for a
//! command that the connection has answered itself.

use crate::resp::Args;
use crate::slots::Closed;

/// Executes a command or a script.
pub const OPCODE_COMMAND: u16 = 1;
/// Executes commands atomically, unless a watched key has changed.
pub const OPCODE_TRANSACTION: u16 = 2;
/// Watches keys.
pub const OPCODE_WATCH: u16 = 3;
/// Ends a wait or a watch. The reply is 1 if a client was still waiting, and 0 otherwise.
pub const OPCODE_RELEASE: u16 = 4;
/// Puts a [mark](crate::clients::Notice::Mark) into the feeds of all replicas.
pub const OPCODE_MARK: u16 = 5;

/// The commands of a transaction, as the arguments of its request.
#[derive(Debug, Default)]
pub struct Transaction<'a> {
    steps: Vec<([u8; 4], Vec<&'a [u8]>)>,
}

impl<'a> Transaction<'a> {
    /// Adds a command.
    pub fn push(&mut self, words: impl Iterator<Item = &'a [u8]>) {
        let words: Vec<_> = words.collect();
        let len = u32::try_from(words.len()).expect("the protocol bounds the count");
        self.steps.push((len.to_le_bytes(), words));
    }

    /// Adds a reply that takes the place of a command.
    pub fn push_reply(&mut self, reply: &'a [u8]) {
        self.steps.push(([0; 4], vec![reply]));
    }

    /// Returns the arguments that follow the user.
    pub fn arguments(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.steps
            .iter()
            .flat_map(|(len, words)| [&len[..]].into_iter().chain(words.iter().copied()))
    }
}

/// One element of a transaction.
#[derive(Debug)]
pub enum Step<'a> {
    /// A command to execute.
    Command(Args<'a>),
    /// A reply that takes the place of a command.
    Reply(&'a [u8]),
}

/// Decodes the result of [`Transaction::arguments`]. Returns `None` if it is malformed.
pub fn steps(mut args: Args<'_>) -> Option<Vec<Step<'_>>> {
    let mut steps = Vec::new();
    while let Some(len) = args.get(0) {
        let len = u32::from_le_bytes(len.try_into().ok()?) as usize;
        args = args.rest(1);
        steps.push(match len {
            0 => Step::Reply(args.get(0)?),
            _ => Step::Command(args.first(len)?),
        });
        args = args.rest(len.max(1));
    }
    Some(steps)
}

/// Returns the commands in a request, whose `args` start with an empty name. A malformed request
/// has none.
pub fn commands(opcode: u16, args: Args<'_>) -> impl Iterator<Item = Args<'_>> {
    let steps = match opcode {
        OPCODE_COMMAND => vec![Step::Command(args.rest(2))],
        OPCODE_TRANSACTION => steps(args.rest(2)).unwrap_or_default(),
        _ => Vec::new(),
    };
    steps
        .into_iter()
        .filter_map(|step| if let Step::Command(args) = step { Some(args) } else { None })
}

/// The reason why the last executed request of a proposal has no reply yet.
///
/// It takes the place of that reply. Every reply ends with a line feed and a stop never does, so no
/// value or script can imitate one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The command waits under its ticket.
    Blocked,
    /// Nothing was executed, because the slot is not open.
    Closed(Closed),
    /// The leader does not have the script. Send its source.
    NoScript,
    /// The read is too large for the executor. Execute it on the committed state.
    LargeRead,
    /// Nothing was executed, because `CLIENT PAUSE` holds back writes, or a leader with a full disk
    /// is about to step aside. Send it again later.
    Paused,
    /// Nothing was executed, because the request publishes and the leader's
    /// [window](crate::clients::Window) is full. Send it again when that has room.
    Congested,
    /// Nothing was executed, because other requests hold the leader's [memory](crate::memory). Send
    /// it again soon, or it is overtaken.
    MemoryBusy,
    /// Nothing was executed, because the sender has checked the permissions against other users than
    /// the leader has. Check them again when both have the same.
    OtherUsers,
}

impl Stop {
    pub(super) fn push(self, replies: &mut Vec<u8>) {
        match self {
            Self::Blocked => replies.push(b'B'),
            Self::Closed(Closed { slot, is_sealed }) => {
                replies.extend_from_slice(&slot.to_le_bytes());
                replies.extend_from_slice(&[is_sealed.into(), b'C']);
            }
            Self::NoScript => replies.push(b'S'),
            Self::LargeRead => replies.push(b'R'),
            Self::Paused => replies.push(b'P'),
            Self::Congested => replies.push(b'W'),
            Self::MemoryBusy => replies.push(b'M'),
            Self::OtherUsers => replies.push(b'U'),
        }
    }

    /// Removes the stop from the end of the replies to a client's requests, if there is one.
    pub fn take(replies: &mut Vec<u8>) -> Option<Self> {
        let (stop, len) = match replies[..] {
            [.., b'B'] => (Self::Blocked, 1),
            [.., low, high, is_sealed, b'C'] => {
                let slot = u16::from_le_bytes([low, high]);
                (Self::Closed(Closed { slot, is_sealed: is_sealed == 1 }), 4)
            }
            [.., b'S'] => (Self::NoScript, 1),
            [.., b'R'] => (Self::LargeRead, 1),
            [.., b'P'] => (Self::Paused, 1),
            [.., b'W'] => (Self::Congested, 1),
            [.., b'M'] => (Self::MemoryBusy, 1),
            [.., b'U'] => (Self::OtherUsers, 1),
            _ => return None,
        };
        replies.truncate(replies.len() - len);
        Some(stop)
    }
}

/// A bit of a proposal's reply format. It makes the executor end the replies with the bytes that
/// the requests have written, which can be far more than their own size, and with whether they
/// have published a message.
pub const REPORTS_WRITTEN: u8 = 1 << 7;

/// The bit of that number which tells of messages.
const HAS_PUBLISHED: u32 = 1 << 31;

pub(super) fn push_written(replies: &mut Vec<u8>, len: usize, has_published: bool) {
    let len = u32::try_from(len).unwrap_or(u32::MAX).min(HAS_PUBLISHED - 1);
    let flag = if has_published { HAS_PUBLISHED } else { 0 };
    replies.extend_from_slice(&(len | flag).to_le_bytes());
}

/// Removes what [`REPORTS_WRITTEN`] has asked for. It follows any [`Stop`]. Returns 0 and false if
/// no request was executed.
pub fn take_written(replies: &mut Vec<u8>) -> (usize, bool) {
    let Some((rest, len)) = replies.split_last_chunk() else { return (0, false) };
    let len = u32::from_le_bytes(*len);
    replies.truncate(rest.len());
    ((len & !HAS_PUBLISHED) as usize, len & HAS_PUBLISHED != 0)
}
