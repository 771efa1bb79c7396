//! Delivers published messages that are not logged, in order with those that are.
//!
//! A round that has only published messages gets no log entry. The leader sends it to the replicas
//! as a *broadcast*, which has the format of a [round](crate::state::round) and the number of the
//! preceding one. A replica that has not installed that round yet keeps the broadcast until it has,
//! so a subscriber never hears of a state that its node does not have.

use std::collections::VecDeque;

use strandline_disk::canary;
use strandline_engine::Index;

use crate::clients::Message;
use crate::state::round::{self, Change};

/// A replica that lags by this many bytes of broadcasts misses further ones.
const QUEUE_LEN_MAX: usize = 64 << 20;
/// The memory that a queued broadcast takes in addition to its bytes.
const OVERHEAD: usize = 64;

/// The broadcasts that wait for a round, oldest first.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    /// The last round whose messages were delivered.
    pub(super) delivered: u64,
    /// The last installed round that has messages or a mark.
    pub(super) last_logged: u64,
    queue: VecDeque<(u64, Vec<u8>)>,
    len: usize,
}

impl Broadcasts {
    /// Queues a broadcast, unless it is malformed. Returns false if the queue is full.
    pub(super) fn push(&mut self, bytes: &[u8]) -> bool {
        let has_room = self.len < QUEUE_LEN_MAX;
        if let Ok((after, _)) = round::decode(bytes)
            && has_room
        {
            self.len += bytes.len() + OVERHEAD;
            self.queue.push_back((after, bytes.to_vec()));
        }
        has_room
    }

    /// Returns whether the messages of a later round are ahead of a broadcast.
    pub(super) fn is_overtaken(&self, bytes: &[u8]) -> bool {
        round::decode(bytes).is_ok_and(|(after, _)| after < self.last_logged)
            && !canary!("group/late-broadcast-delivered")
    }

    pub(super) fn clear(&mut self) {
        self.queue.clear();
        self.len = 0;
    }

    /// Moves the messages that follow the rounds up to `last` to `messages`, where they come after
    /// `position` keyspace events.
    pub(super) fn take(&mut self, last: u64, position: usize, messages: &mut Vec<Message>) {
        // The leader also holds a broadcast back, so the canary has to remove both safeguards.
        let last = if canary!("group/broadcast-before-commit") { u64::MAX } else { last };
        while let Some((_, bytes)) = self.queue.pop_front_if(|(after, _)| *after <= last) {
            self.len -= bytes.len() + OVERHEAD;

            let (_, changes) = round::decode(&bytes).expect("it was decoded when it was queued");
            for change in changes {
                if let Ok(Change::Message(topic, channel, payload)) = change {
                    let channel = channel.to_vec();
                    let payload = payload.to_vec();
                    messages.push(Message { index: Index(0), position, topic, channel, payload });
                }
            }
        }
    }
}
