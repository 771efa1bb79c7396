//! Checks that run before a command is executed or proposed.
//!
//! They need no data: authentication, the number and length of arguments, and whether the write
//! fits into a log entry and a write batch. A command refused here was never proposed, so it is
//! safe to retry.

use std::sync::atomic::{AtomicU64, Ordering};

use strandline_node::platform::clock;
use strandline_redis::commands::{Command, Handler, numbered};
use strandline_redis::encoding::head::PAYLOAD_LEN_MAX;
use strandline_redis::error::{CommandError, DISK_FULL};
use strandline_redis::resp::Args;

use crate::clients::ClientState;
use crate::config;
use crate::core::Core;
use crate::core::stores::admission_flags;

/// An upper bound on the overhead of one key in a write batch: two prefixes and two operation
/// headers.
const OPERATION_LEN: usize = 100;

/// The reply to any command other than the handshake before authentication.
pub(super) const NO_AUTH: &str = "NOAUTH Authentication required.";

/// The reply to a client that wants to listen on a node that sends its waiting clients away.
pub(super) const NOT_SERVING: &str =
    "CLUSTERDOWN this node cannot serve at present; connect to another one";

/// Answers `ISNODE cluster node`, by which a peer checks where an announced address leads. It needs
/// no login, because it tells nothing to a client that does not know the cluster's random id.
pub(super) fn is_node(core: &Core, args: Args<'_>) -> bool {
    let is = |at: usize, id: u64| args.get(at) == Some(id.to_string().as_bytes());
    core.node().is_some_and(|node| is(1, node.cluster_id().0) && is(2, node.id().0))
}

/// Checks a request as far as is possible without reading data.
pub(super) fn admit(
    command: &Command,
    args: Args<'_>,
    state: &ClientState,
) -> Result<(), CommandError> {
    if !state.login.is_authenticated() && !command.flags.contains(&"no_auth") {
        return Err(CommandError::other(NO_AUTH));
    }
    if state.is_sentinel && !crate::sentinel::COMMANDS_OF_THE_PORT.contains(&command.name) {
        return Err(CommandError::other("ERR this is the Sentinel port; use the client port"));
    }

    command.check_shape(args)?;
    if !state.is_proxied {
        numbered::check_for_client(command, args)?;
    }
    let Handler::Write { check, .. } = command.handler else { return Ok(()) };

    // A write batch has a size limit. A key may be written twice, once for its expiry.
    let mut len = 0;
    let mut len_max = 0;
    for argument in args.from(1) {
        len += argument.len() + OPERATION_LEN;
        len_max = len_max.max(argument.len());
    }
    len += command.key_positions(args).map(|place| args.at(place).len()).sum::<usize>();
    if len_max > PAYLOAD_LEN_MAX {
        return Err(CommandError::StringTooLong);
    }
    if len > strandline_redis::COMMAND_LEN_MAX {
        return Err(CommandError::CommandTooLarge);
    }

    // In a transaction, invalid arguments are an error of the command and do not abort the others.
    if state.is_in_transaction() { Ok(()) } else { check(args) }
}

/// The reply to a write on a replica.
pub(super) const READ_ONLY: &str = "READONLY You can't write against a read only replica.";

/// Returns the error reply if the server's replication state forbids this command.
pub(crate) fn refused_now(command: &Command, flags: u8) -> Option<&'static str> {
    match command.handler {
        Handler::Server => None,
        Handler::Read(_) | Handler::Write { .. } => refused(command.is_write(), flags),
    }
}

/// Returns the error reply if the node currently accepts no writes, or no reads.
pub(crate) fn refused(is_write: bool, flags: u8) -> Option<&'static str> {
    let stale = "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.";
    if !is_write {
        return (flags & admission_flags::STALE != 0).then_some(stale);
    }

    let reasons = [
        (admission_flags::READ_ONLY, READ_ONLY),
        (admission_flags::NO_TIMELINE, DISK_FULL),
        (admission_flags::NO_REPLICAS, "NOREPLICAS Not enough good replicas to write."),
    ];
    reasons.into_iter().find_map(|(flag, reply)| (flags & flag != 0).then_some(reply))
}

/// Returns whether the request is a line of HTTP. A web page can make a browser send such a request
/// with commands in its body, so the connection is closed without a reply, as in Redis.
pub(super) fn is_http(args: Args<'_>) -> bool {
    /// The minute of the last warning. Anyone can cause one, and must not fill the disk that way.
    static WARNED: AtomicU64 = AtomicU64::new(0);

    let is_http = [&b"post"[..], b"host:"].iter().any(|name| args.at(0).eq_ignore_ascii_case(name));
    let is_first_of = |minute| WARNED.swap(minute, Ordering::Relaxed) != minute;
    if is_http && is_first_of(clock::now_ms() / 60_000) {
        tracing::warn!(
            "closed a connection that sent HTTP: this may be an attack through a browser"
        );
    }
    is_http
}

/// Returns a hint if the unknown command is the name of a setting.
fn setting_hint(name: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(name).ok().filter(|name| config::is_setting(name))?;
    let name = name.to_lowercase();
    Some(format!(
        "ERR unknown command '{name}': it is a setting; to change it type CONFIG SET {name} <value>, to \
         see it CONFIG GET {name}"
    ))
}

/// Formats Redis's error for an unknown command, with its arguments truncated.
pub(super) fn unknown_command(args: Args<'_>) -> String {
    if let Some(hint) = setting_hint(args.at(0)) {
        return hint;
    }

    const LEN_MAX: usize = 128;
    let shown = |bytes: &[u8], len_max: usize| {
        String::from_utf8_lossy(&bytes[..bytes.len().min(len_max)]).into_owned()
    };
    let mut arguments = String::new();
    for argument in args.from(1) {
        if arguments.len() >= LEN_MAX {
            break;
        }
        arguments.push_str(&format!("'{}' ", shown(argument, LEN_MAX - arguments.len())));
    }
    let name = shown(args.at(0), LEN_MAX);
    format!("ERR unknown command '{name}', with args beginning with: {arguments}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_typed_as_a_command_gets_a_hint() {
        assert!(setting_hint(b"maxclients").is_some_and(|hint| hint.contains("CONFIG SET")));
    }
}
