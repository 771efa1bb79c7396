//! Puts an element back that a blocking command has popped for a client that is no longer there.
//!
//! A node that is cut off from the leader cannot withdraw the commands of its blocked clients, and
//! lets those clients go. The leader may serve such a command before it notices. The node learns of
//! that when its replica catches up. If it has no replica, it asks the group for the reply that is
//! kept under the command's receipt. It then undoes the pop with the inverse command.
//!
//! `BLMOVE` and `XREADGROUP` need no such help, because the element stays in the database.

use std::sync::Arc;
use std::time::Duration;

use strandline_client::split_array;
use strandline_engine::{EntryHeader, EntryKind};
use strandline_node::platform::clock::Randomness;
use strandline_node::{Failure, GroupId};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, table};
use strandline_redis::executor::{OPCODE_COMMAND, Stop};
use strandline_redis::request::{self, Envelope, Receipt};
use strandline_redis::resp::Args;

use crate::core::Core;
use crate::peers::Retry;

/// How long a request is repeated while it has no outcome.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// A blocking command whose client has left without learning its outcome.
pub(super) struct Abandoned {
    pub(super) core: Arc<Core>,
    /// The name of the client's database, and the number of its logical one.
    pub(super) database: String,
    pub(super) number: u16,
    pub(super) command: OwnedArgs,
}

impl Abandoned {
    /// Undoes the command if the receipt with which it was sent to `group` shows a pop.
    pub(super) async fn settle(self, group: GroupId, receipt: Receipt) {
        let args = self.command.args();
        let blocking = table::find(args.at(0)).and_then(|one| BlockingRequest::parse(one, args));
        let Some(key) = blocking.map(|request| args.at(request.keys.start)) else { return };

        // This gets the reply of the command, or else takes its place in the executor.
        match self.execute(Some(group), &[b"exists", key], receipt).await {
            Some(reply) if !reply.starts_with(b"-") => self.put_back(&reply).await,
            _ => warn(),
        }
    }

    /// Undoes the command, whose `reply` no client has received.
    pub(super) async fn put_back(&self, reply: &[u8]) {
        let Some(words) = inverse(self.command.args(), reply) else { return };
        let receipt = Receipt { id: Randomness::new().draw().max(1), sent_ms: self.core.now_ms() };

        let count = self.execute(None, &words, receipt).await;
        if !count.is_some_and(|count| count.starts_with(b":")) {
            warn();
        }
    }

    /// Executes a command for the key `words[1]` at most once. `sent_to` is the group that has had an
    /// earlier attempt; the reply is empty if the key has left that group without one.
    async fn execute(
        &self,
        mut sent_to: Option<GroupId>,
        words: &[&[u8]],
        receipt: Receipt,
    ) -> Option<Vec<u8>> {
        let is_lookup = sent_to.is_some();
        let header =
            EntryHeader { database: self.number, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let no_user: &[u8] = &[];

        let retry = Retry::within(RETRY_MAX);
        while !retry.is_over() {
            let slot = self.core.division(&self.database).slot_of(self.number.into(), words[1]);
            let header = EntryHeader { slot, ..header };
            let owner = || self.core.routing().database(&self.database)?.slots.owner(slot);
            let group = sent_to.or_else(owner)?;
            let envelope = Envelope {
                receipt: Some(receipt),
                is_repeated: sent_to.is_some(),
                ..Envelope::internal(OPCODE_COMMAND)
            };
            let mut bytes = Vec::new();
            let arguments = [no_user].into_iter().chain(words.iter().copied());
            request::encode(&mut bytes, &header, envelope, arguments);

            match self.core.node()?.propose_to(group, &bytes, false).await {
                Ok(mut reply) => match Stop::take(&mut reply) {
                    None => return Some(reply),
                    Some(Stop::Closed(_)) if is_lookup => return Some(Vec::new()),
                    Some(Stop::Closed(closed)) if !closed.is_sealed => sent_to = None,
                    Some(_) => {}
                },
                Err(Failure::Unknown) => sent_to = Some(group),
                Err(Failure::Refused(_)) => {}
            }
            if self.core.shutdown.is_asked() {
                break;
            }
            retry.pause().await;
        }
        None
    }
}

/// The key is left out, because no log line quotes data.
fn warn() {
    tracing::warn!("an element that was popped for a disconnected client may be lost");
}

/// Returns the command that restores what `command` has removed, if it has.
fn inverse<'a>(command: Args<'_>, reply: &'a [u8]) -> Option<Vec<&'a [u8]>> {
    let found = table::find(command.at(0))?;
    let end_at = BlockingRequest::parse(found, command)?.keys.end;
    let mut strings = Vec::new();
    flatten(reply, &mut strings)?;
    let (key, rest) = strings.split_first()?;

    let name: &[u8] = match found.name {
        "blpop" => b"lpush",
        "blmpop" if command.is(end_at, "left") => b"lpush",
        "brpop" | "blmpop" => b"rpush",
        "bzpopmin" | "bzpopmax" | "bzmpop" => b"zadd",
        _ => return None,
    };

    // A member that has been added again keeps its newer score.
    let option = (name == b"zadd").then_some(&b"nx"[..]);
    // Reversing restores the order of a list, and puts each score before its member.
    Some([name, key].into_iter().chain(option).chain(rest.iter().rev().copied()).collect())
}

/// Collects the strings and the numbers of a reply. Returns `None` if it has anything else.
fn flatten<'a>(reply: &'a [u8], strings: &mut Vec<&'a [u8]>) -> Option<()> {
    let start = match reply.first()? {
        b'*' => {
            for element in split_array(reply)? {
                flatten(element, strings)?;
            }
            return Some(());
        }
        b'$' => reply.iter().position(|byte| *byte == b'\n')? + 1,
        b',' => 1,
        _ => return None,
    };
    strings.push(reply[start..].strip_suffix(b"\r\n")?);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_blocking_pop_has_its_inverse() {
        for (command, reply, expected) in [
            ("blpop j k 0", "*2 $1 k $1 a", "lpush k a"),
            ("BRPOP k 0", "*2 $1 k $1 a", "rpush k a"),
            ("blmpop 0 1 k LEFT count 2", "*2 $1 k *2 $1 a $1 b", "lpush k b a"),
            ("blmpop 0 1 left right", "*2 $4 left *1 $1 a", "rpush left a"),
            ("bzpopmin k 0", "*3 $1 k $1 a ,1.5", "zadd k nx 1.5 a"),
            ("bzmpop 0 1 k max", "*2 $1 k *2 *2 $1 a $1 2 *2 $1 b $1 1", "zadd k nx 1 b 2 a"),
            ("blmove k j left left 0", "$1 a", ""),
            ("blpop k 0", "-WRONGTYPE", ""),
        ] {
            let words = OwnedArgs::new(command.split(' ').map(str::as_bytes));
            let reply = reply.replace(' ', "\r\n") + "\r\n";

            let found = inverse(words.args(), reply.as_bytes()).unwrap_or_default().join(&b' ');
            assert_eq!(String::from_utf8(found).unwrap(), expected, "{command}");
        }
    }
}
