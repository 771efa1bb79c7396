//! The errors of commands.
//!
//! A [`CommandError`] is an ordinary reply, and the command has changed nothing. A
//! [`Failure::Store`] is a fault of the node.

use std::borrow::Cow;

use crate::encoding::key::USER_KEY_LEN_MAX;
pub use crate::encoding::malformed;

/// The reply to a write when too many writes are in flight. The client may retry after a pause.
pub const THROTTLED: &str =
    "THROTTLED retry_in_ms=50 reason=too many writes are in flight; the command was not executed";

/// The reply to a write that a hung disk has kept from starting.
pub const DISK_HUNG: &str = "THROTTLED retry_in_ms=1000 reason=the disk does not complete writes; \
                             the command was not executed; check the disk that STATUS names";

/// The reply to a write when the disk is full.
pub const DISK_FULL: &str = "MISCONF the disk is full; nothing was written; delete keys or free \
                             space, and writes resume; if the disk shows free space, see STATUS";

/// The unit of the limit on the size of a reply.
pub(crate) const REPLY_UNIT: &str = "bytes in one reply";

/// The result of a command handler.
pub type Result<T = (), E = Failure> = std::result::Result<T, E>;

/// The reason why a command was not executed. It is displayed exactly as the client receives it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandError {
    /// An option is unknown or conflicts with another.
    #[error("ERR syntax error")]
    Syntax,
    /// The key holds a different data type than the command works on.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// A value is not a 64-bit integer.
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// A value is not a floating-point number.
    #[error("ERR value is not a valid float")]
    NotFloat,
    /// The result does not fit in 64 bits.
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    /// The result is not finite.
    #[error("ERR increment would produce NaN or Infinity")]
    NanOrInfinity,
    /// A required key does not exist.
    #[error("ERR no such key")]
    NoSuchKey,
    /// The named command has too few or too many arguments.
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(String),
    /// The expiry time given to the named command is out of range.
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpire(&'static str),
    /// No database has this number.
    #[error("ERR DB index is out of range")]
    DatabaseOutOfRange,
    /// A string would exceed the size limit.
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    StringTooLong,
    /// A key exceeds the size limit.
    #[error("ERR a key of {len} bytes is over the limit of {USER_KEY_LEN_MAX} bytes")]
    KeyTooLong {
        /// The length of the key in bytes.
        len: usize,
    },
    /// The arguments are too large for one log entry.
    #[error("ERR the command is over the limit of {} bytes", crate::COMMAND_LEN_MAX)]
    CommandTooLarge,
    /// The command needs more than its [budget](crate::state::budget). This error rolls back the
    /// whole request, including the earlier commands of a transaction.
    #[error(
        "ERR the command is over the limit of {limit} {unit}; nothing was changed, so split it \
         into smaller commands"
    )]
    OverBudget {
        /// The limit that was exceeded.
        limit: usize,
        /// The unit of the limit, such as "bytes read".
        unit: &'static str,
    },
    /// The request needs more work units than a connection's thread may take. This error rolls back
    /// the whole request, which is usually executed again on another thread.
    #[error("ERR the command needs too much work; split it into smaller commands")]
    NotBrief,
    /// Too many earlier messages are still on their way to other nodes. This error rolls back the
    /// whole request, which its connection sends again later.
    #[error("TRYAGAIN too many messages are waiting for other nodes")]
    Congested,
    /// Other requests hold the [memory](crate::memory) that this one needs. This error rolls
    /// back the whole request, which its connection sends again later.
    #[error("TRYAGAIN other commands hold the memory that this one needs")]
    MemoryBusy,
    /// The slot of a key is not open in this group. This error rolls back the whole request.
    #[error(transparent)]
    Closed(#[from] Closed),
    /// A request to a sharded database uses keys of two slots. This error rolls back the whole
    /// request.
    #[error("CROSSSLOT Keys in request don't hash to the same slot")]
    CrossSlot,
    /// A request was stopped or a command panicked. This error rolls back the whole request. The
    /// text starts with the error code.
    #[error("{0}")]
    Aborted(String),
    /// Any other error. The text starts with the error code.
    #[error("{0}")]
    Other(Cow<'static, str>),
}

impl CommandError {
    /// Creates an error that has no variant of its own. The text starts with the error code.
    pub const fn other(text: &'static str) -> Self {
        CommandError::Other(Cow::Borrowed(text))
    }

    /// Whether the error ends a transaction or script, and not just one of its commands.
    pub fn aborts_request(&self) -> bool {
        matches!(
            self,
            Self::OverBudget { .. }
                | Self::NotBrief
                | Self::Congested
                | Self::MemoryBusy
                | Self::Closed(_)
                | Self::CrossSlot
                | Self::Aborted(_)
        )
    }
}

impl Failure {
    /// Whether the request is undone without a reply, to run again in the same group.
    pub(crate) fn is_retried(&self) -> bool {
        use CommandError::{Congested, MemoryBusy, NotBrief};
        matches!(self, Self::Store(_) | Self::Refused(NotBrief | Congested | MemoryBusy))
    }
}

impl From<&'static str> for CommandError {
    fn from(text: &'static str) -> Self {
        CommandError::other(text)
    }
}

impl From<String> for CommandError {
    fn from(text: String) -> Self {
        CommandError::Other(text.into())
    }
}

/// Returns an error reply, given as a [`CommandError`] or as a text that starts with its code.
pub fn refuse<T, E: From<CommandError>>(error: impl Into<CommandError>) -> Result<T, E> {
    Err(error.into().into())
}

/// Like [`refuse`], if `condition` holds.
#[inline]
pub fn refuse_if(condition: bool, error: impl Into<CommandError>) -> Result<(), CommandError> {
    if condition { refuse(error) } else { Ok(()) }
}

/// Fails with [`CommandError::OverBudget`] if `size` exceeds `limit`.
#[inline]
pub(crate) fn check_size(
    size: usize,
    limit: usize,
    unit: &'static str,
) -> Result<(), CommandError> {
    refuse_if(size > limit, CommandError::OverBudget { limit, unit })
}

/// The reason why a handler returned early.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The command was rejected, and the client gets an error reply.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// The storage engine failed or returned malformed data.
    #[error(transparent)]
    Store(#[from] strandline_engine::Error),
}

/// The error for a request whose slot is not open in this group. The request was not executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} slot {slot} {}; the command was not executed",
    if self.is_sealed { "TRYAGAIN" } else { "NOTOWNED" },
    if self.is_sealed { "is being moved" } else { "does not belong to this group" }
)]
pub struct Closed {
    /// The slot of the request.
    pub slot: u16,
    /// Whether the slot is being handed over, so that the request should be repeated shortly.
    /// Otherwise it belongs to another group or to none.
    pub is_sealed: bool,
}
