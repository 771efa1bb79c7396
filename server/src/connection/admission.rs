//! What is refused before it is executed or logged.
//!
//! Everything that can be said without looking at the data: who asks, how many arguments there are,
//! how long they are, whether what the command would write fits into an entry and a batch. A command
//! that is refused here has not been proposed, and trying it again is safe.

use std::sync::atomic::Ordering;

use strandline_engine::BATCH_LEN_MAX;

use super::{Connection, State};
use crate::config;
use crate::replicaof::state::admission_flags;
use strandline_redis::commands::{Command, Handler};
use strandline_redis::encoding::head::PAYLOAD_LEN_MAX;
use strandline_redis::error::{CommandError, DISK_FULL};
use strandline_redis::resp::Args;

/// What one operation of a batch costs beyond its keys and values, at most: two prefixes and two
/// headers of operations, rounded up.
const OPERATION_LEN: usize = 100;

/// The answer to everything but the handshake before the password was given.
pub(super) const NO_AUTH: &str = "NOAUTH Authentication required.";

/// Whether a request may be executed, as far as that can be said without looking at the data.
pub(super) fn admit(command: &Command, args: Args<'_>, state: &State) -> Result<(), CommandError> {
    if !state.is_authenticated && !command.flags.contains(&"no_auth") {
        return Err(CommandError::other(NO_AUTH));
    }
    command.check_shape(args)?;
    let Handler::Write { check, .. } = command.handler else { return Ok(()) };
    // What a command writes is a batch, which is bounded: keys may be written twice, once for
    // their expiry.
    let (mut len, mut len_max) = (0, 0);
    for argument in args.from(1) {
        len += argument.len() + OPERATION_LEN;
        len_max = len_max.max(argument.len());
    }
    len += command.key_positions(args).map(|place| args.at(place).len()).sum::<usize>();
    if len_max > PAYLOAD_LEN_MAX {
        return Err(CommandError::StringTooLong);
    }
    if len > BATCH_LEN_MAX {
        return Err(CommandError::CommandTooLarge);
    }
    check(args)
}

impl Connection {
    /// Who was asked for a password goes on when nobody needs one any more.
    pub(super) fn let_in(&mut self) {
        if !self.state.is_authenticated && !self.server.needs_password() {
            self.state.is_authenticated = true;
            self.client.is_known.store(true, Ordering::Relaxed);
        }
    }
}

/// The answer to a write on a backup.
pub(super) const READ_ONLY: &str = "READONLY You can't write against a read only replica.";

/// Why this command is refused now, if it is: nothing has been done.
pub(super) fn refused_now(command: &Command, admission_flags: u8) -> Option<&'static str> {
    match command.handler {
        Handler::Write { .. } if admission_flags & admission_flags::READ_ONLY != 0 => {
            Some(READ_ONLY)
        }
        Handler::Write { .. } if admission_flags & admission_flags::NO_TIMELINE != 0 => {
            Some(DISK_FULL)
        }
        Handler::Write { .. } if admission_flags & admission_flags::NO_REPLICAS != 0 => {
            Some("NOREPLICAS Not enough good replicas to write.")
        }
        Handler::Read(_) if admission_flags & admission_flags::STALE != 0 => {
            Some("MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.")
        }
        _ => None,
    }
}

/// Whether this is a line of an HTTP request: a web page has its reader's browser send it, and what follows would be executed. The
/// connection is closed without an answer, as Redis does.
pub(super) fn is_http(args: Args<'_>) -> bool {
    let is_http = [&b"post"[..], b"host:"].iter().any(|name| args.at(0).eq_ignore_ascii_case(name));
    if is_http {
        tracing::warn!(
            "a connection that speaks HTTP was closed: somebody may try to use a browser for an attack"
        );
    }
    is_http
}

/// The answer to `CLUSTER ...`, which there is not: nodes that keep the same log need no slots.
const CLUSTER_OFF: &str = "ERR This instance has cluster support disabled: there are no slots here; who leads and who \
                           follows is in INFO replication and in `strandline cluster status`";

/// The name of a setting is typed where a command belongs.
fn setting_hint(name: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(name).ok().filter(|name| config::is_setting(name))?;
    let name = name.to_lowercase();
    if name == "cluster" {
        // Redis' words where clusters are off: clients know them.
        return Some(CLUSTER_OFF.into());
    }
    Some(format!(
        "ERR unknown command '{name}': it is a setting; to change it type CONFIG SET {name} <value>, to \
         see it CONFIG GET {name}"
    ))
}

/// Redis' words for a command that does not exist: the beginning of each argument, up to a length.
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
    fn cluster_is_answered_as_where_clusters_are_off() {
        let hint = setting_hint(b"CLUSTER").expect("it is a setting, too");
        assert!(hint.starts_with("ERR This instance has cluster support disabled"), "{hint}");
        assert!(setting_hint(b"maxclients").is_some_and(|hint| hint.contains("CONFIG SET")));
    }
}
