//! Executes a write of a session (`STRANDLINE SESSION DO`) whose keys can be in another group than
//! the session.
//!
//! 1. The session's group stores a [`Placeholder`] in place of the reply, unless it has a reply or
//!    a placeholder already. The placeholder names the group that may execute the write, and a
//!    receipt.
//! 2. That group executes the write under that receipt. Every attempt finds the same placeholder,
//!    whichever node makes it, so the group executes at most one of them.
//! 3. The session's group replaces the placeholder by the reply, because a receipt lasts only a
//!    minute.
//!
//! A group that refuses the write in step 2, for example because the slot has left, records the
//! refusal under the receipt. No attempt with that placeholder can take effect afterwards, and only
//! then is it replaced by a new one.

use strandline_disk::canary;
use strandline_node::GroupId;
use strandline_node::platform::clock::Randomness;
use strandline_redis::commands::numbered::{self, NOT_HERE};
use strandline_redis::resp::{Args, Reply};

use super::forward::{Cluster, Forwarder};
use super::lane::Stamp;
use super::order::refusal_after;
use super::request::{Outcome, REROUTED, Request};
use super::resp::{bulk, encode, encode_error};
use crate::core::CommandId;
use crate::peers::Retry;

const PLACEHOLDER_START: &str = "-EXPIRED this request was not executed now, but may have been \
                                 executed before; its group and receipt were ";

/// The right of one group to execute a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Placeholder {
    pub(super) group: GroupId,
    pub(super) stamp: Stamp,
}

impl Placeholder {
    /// Every attempt counts as a repetition, because another node may have made one first.
    fn new(group: GroupId, id: u64, sent_ms: u64) -> Self {
        Self { group, stamp: Stamp { id, sent_ms, is_repeated: true, is_watched: false } }
    }

    /// Encodes it as the error that a retry gets if the group can no longer tell the outcome.
    fn encode(self) -> Vec<u8> {
        let Stamp { id, sent_ms, .. } = self.stamp;
        format!("{PLACEHOLDER_START}{} {id} {sent_ms}\r\n", self.group.0).into_bytes()
    }

    fn decode(reply: &[u8]) -> Option<Self> {
        let text = str::from_utf8(reply.strip_prefix(PLACEHOLDER_START.as_bytes())?).ok()?;
        let mut numbers = text.split_whitespace().map(|word| word.parse().ok());
        Some(Self::new(GroupId(numbers.next()??), numbers.next()??, numbers.next()??))
    }
}

/// One attempt of a client at a numbered write.
pub(super) struct NumberedWrite<'a> {
    pub(super) forwarder: &'a mut Forwarder,
    pub(super) cluster: &'a Cluster,
    /// A valid `STRANDLINE SESSION DO`.
    pub(super) args: Args<'a>,
}

impl NumberedWrite<'_> {
    /// Returns the reply for the client.
    pub(super) async fn run(mut self) -> Vec<u8> {
        let retry = Retry::within(self.cluster.core.job_timeout());
        let mut spent: Option<Placeholder> = None;

        loop {
            let (slot, wanted) =
                match self.new_placeholder(spent.map(|placeholder| placeholder.group)) {
                    Ok(found) => found,
                    Err(refusal) => return refusal,
                };
            let stored = self.replace(spent, &wanted.encode()).await;
            let Some(placeholder) =
                Placeholder::decode(&stored).filter(|placeholder| self.may_ask(placeholder.group))
            else {
                return stored;
            };

            let placeholder =
                if canary!("server/placeholder-ignored") { wanted } else { placeholder };
            let request = Request::write(slot, encode(numbered::run_request(self.args)));
            let request = Request { placeholder: Some(placeholder), ..request };
            let reply = self.forwarder.execute_one(self.cluster, None, request).await;
            if self.forwarder.last_outcome() != Outcome::Answered {
                return reply;
            }

            if let Some(result) = bulk(&reply) {
                return self.finish(placeholder, result).await;
            }
            // The group has forgotten the receipt.
            if reply.starts_with(b"-UNKNOWN") {
                return stored;
            }
            if refusal_after(&reply).is_none() {
                return reply;
            }

            // The receipt would give the same refusal to the client's next attempt.
            let has_moved = reply == encode_error(NOT_HERE);
            if !has_moved || retry.is_over() {
                if let Ok((_, next)) = self.new_placeholder(None) {
                    self.replace(Some(placeholder), &next.encode()).await;
                }
                return if has_moved { encode_error(REROUTED) } else { reply };
            }

            if spent.replace(placeholder).is_some() {
                retry.pause().await;
            }
        }
    }

    /// Returns the slot of the keys by the present map, and a placeholder for its group. `left` is
    /// a group that has said that it does not have the slot. An error is returned as its encoded
    /// reply.
    fn new_placeholder(&self, left: Option<GroupId>) -> Result<(u16, Placeholder), Vec<u8>> {
        let Cluster { core, caller, .. } = self.cluster;
        let routing = core.routing();
        let division = routing.division(&caller.database);
        let command = CommandId::of(self.args.at(0)).command();
        let slots = division.slots_of(caller.number, command, self.args);
        if slots.are_several {
            return Err(encode_error(&division.refusal(slots)));
        }

        let slot = slots.first.unwrap_or(0);
        let group = self.cluster.group_of(&routing, slot, left);
        let group = group.ok_or_else(|| encode_error(&self.cluster.miss(&routing).text))?;
        Ok((slot, Placeholder::new(group, Randomness::new().draw().max(1), core.now_ms())))
    }

    /// Returns false for a group that has been deleted, together with its receipts.
    fn may_ask(&self, group: GroupId) -> bool {
        self.cluster.core.routing().map().is_none_or(|map| match map.groups.get(&group) {
            Some(plan) => plan.database == self.cluster.caller.database,
            None => group.0 > map.last_group,
        })
    }

    /// Has the session store `new` if it has nothing for this number, or has `old`. Returns what a
    /// retry gets afterwards, or the error of this request.
    async fn replace(&mut self, old: Option<Placeholder>, new: &[u8]) -> Vec<u8> {
        let routing = self.cluster.core.routing();
        let sharded = routing.database(&self.cluster.caller.database).filter(|one| one.is_sharded);
        let slots = sharded.map(|one| one.slots.slots_of(numbered::group_of_session(self.args)));
        let slot = slots.and_then(|slots| slots.iter().next()).unwrap_or(0);

        let old = old.map(Placeholder::encode).unwrap_or_default();
        let request = Request::write(slot, encode(numbered::store_request(self.args, &old, new)));
        self.forwarder.execute_one(self.cluster, None, request).await
    }

    /// Stores the `result` of the write, which is in RESP2, and returns the reply for the client.
    async fn finish(&mut self, placeholder: Placeholder, result: &[u8]) -> Vec<u8> {
        // If this fails, the write has still been executed, and the placeholder protects it.
        self.replace(Some(placeholder), result).await;

        let mut reply = Vec::new();
        Reply::new(&mut reply, self.cluster.caller.protocol).replay(result);
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sessions store these bytes.
    #[test]
    fn a_placeholder_has_the_documented_text() {
        let placeholder = Placeholder::new(GroupId(5), 6, 7);
        let text = "-EXPIRED this request was not executed now, but may have been executed before; \
                    its group and receipt were 5 6 7\r\n";
        assert_eq!(placeholder.encode(), text.as_bytes());
        assert_eq!(Placeholder::decode(text.as_bytes()), Some(placeholder));
        assert_eq!(Placeholder::decode(b"-EXPIRED session 5 is not open\r\n"), None);
    }
}
