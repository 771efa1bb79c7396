//! Passes what a group reports to its [`Tracking`] table on to the tables of other nodes.
//!
//! A proxy has tracking clients for groups that have no replica on its node. It opens a [`Relay`] on
//! a node that has one, and applies each batch of notices to its own table. A notice is a tag
//! (1 byte) and its fields. A client is a varint, and a key follows its length as a varint.

use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use super::tracking::{KeyChange, QUEUE_LEN_MAX};
use super::{Tracking, lock, wake};
use crate::encoding::number::{push_sized, push_varint, take_sized, take_varint};

// The tags of notices.
const EVERYTHING: u8 = 0;
const CHANGED: u8 = 1;
const READ_KEY: u8 = 2;
const READ_MANY: u8 = 3;

#[derive(Debug)]
struct Batch {
    bytes: Vec<u8>,
    waker: Option<Waker>,
}

/// The notices that wait for one node. The first batch invalidates everything.
#[derive(Debug)]
pub struct Relay(Mutex<Batch>);

impl Relay {
    fn push(&self, notices: &[u8]) {
        let Batch { bytes, waker } = &mut *lock(&self.0);
        // Emptying the caches covers all that happens until the batch is taken.
        if notices == [EVERYTHING] || bytes.len() + notices.len() > QUEUE_LEN_MAX {
            *bytes = vec![EVERYTHING];
        } else if *bytes != [EVERYTHING] {
            bytes.extend_from_slice(notices);
        }
        wake(waker);
    }

    /// Is ready when there is a notice.
    pub fn poll_ready(&self, context: &Context<'_>) -> Poll<()> {
        let mut batch = lock(&self.0);
        if !batch.bytes.is_empty() {
            return Poll::Ready(());
        }
        batch.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Removes the notices, and returns them in the form that [`apply`](Self::apply) takes.
    pub fn take(&self) -> Vec<u8> {
        std::mem::take(&mut lock(&self.0).bytes)
    }

    /// Applies a batch from another node to a table. A malformed one invalidates everything.
    pub fn apply(mut batch: &[u8], tracking: &Tracking) {
        let mut changes = Vec::new();
        while !batch.is_empty() {
            if apply_notice(&mut batch, tracking, &mut changes).is_none() {
                return tracking.flush();
            }
        }
        // The changes come last, so none is missed by a read of the same batch.
        tracking.report(&changes);
    }
}

/// Applies the next notice, or adds it to `changes`. Returns `None` if any key may have changed.
fn apply_notice<'a>(
    batch: &mut &'a [u8],
    tracking: &Tracking,
    changes: &mut Vec<KeyChange<'a>>,
) -> Option<()> {
    let tag = *batch.split_off_first()?;
    let token = take_varint(batch)?;
    match tag {
        CHANGED => changes.push((take_sized(batch)?, Some(token).filter(|token| *token != 0))),
        READ_KEY => tracking.note_read(token, Some(take_sized(batch)?)),
        READ_MANY => tracking.note_read(token, None),
        _ => return None,
    }
    Some(())
}

fn push_notice(out: &mut Vec<u8>, tag: u8, token: u64, key: Option<&[u8]>) {
    out.push(tag);
    push_varint(out, token);
    if let Some(key) = key {
        push_sized(out, key);
    }
}

/// The relays of one replica.
#[derive(Debug, Default)]
pub struct Relays(Mutex<Vec<Weak<Relay>>>);

impl Relays {
    /// Adds a relay, which gets notices until it is dropped.
    pub fn open(&self) -> Arc<Relay> {
        let relay = Arc::new(Relay(Mutex::new(Batch { bytes: vec![EVERYTHING], waker: None })));
        lock(&self.0).push(Arc::downgrade(&relay));
        relay
    }

    /// Returns whether no relay is open.
    pub fn is_empty(&self) -> bool {
        let mut relays = lock(&self.0);
        relays.retain(|relay| relay.strong_count() > 0);
        relays.is_empty()
    }

    /// Passes on [`Tracking::flush`].
    pub(crate) fn flush(&self) {
        self.push(&[EVERYTHING]);
    }

    /// Passes on [`Tracking::note_read`].
    pub(crate) fn note_read(&self, token: u64, key: Option<&[u8]>) {
        let mut notice = Vec::new();
        push_notice(&mut notice, if key.is_some() { READ_KEY } else { READ_MANY }, token, key);
        self.push(&notice);
    }

    /// Passes on [`Tracking::report`].
    pub(crate) fn report(&self, changes: &[KeyChange<'_>]) {
        if changes.is_empty() || self.is_empty() {
            return;
        }
        let mut notices = Vec::new();
        for (key, writer) in changes {
            push_notice(&mut notices, CHANGED, writer.unwrap_or(0), Some(key));
        }
        self.push(&notices);
    }

    fn push(&self, notices: &[u8]) {
        for relay in lock(&self.0).iter().filter_map(Weak::upgrade) {
            relay.push(notices);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Inbox, Invalidation};
    use super::*;

    #[test]
    fn a_batch_has_the_documented_layout_and_reaches_the_table() {
        let (relays, tracking) = (Relays::default(), Tracking::default());
        let (relay, inbox) = (relays.open(), Arc::new(Inbox::default()));
        tracking.join(5, &inbox, true, &[]);
        relays.report(&[(b"early", None)]);
        assert_eq!(relay.take(), [0]);

        relays.note_read(5, Some(b"a"));
        relays.note_read(5, Some(b"b"));
        relays.note_read(6, None);
        relays.report(&[(b"a", Some(5)), (b"b", None)]);
        let batch = relay.take();
        assert_eq!(batch, b"\x02\x05\x01a\x02\x05\x01b\x03\x06\x01\x05\x01a\x01\0\x01b");
        Relay::apply(&batch, &tracking);
        assert_eq!(inbox.take_own(), [Invalidation::Keys(vec![b"b"[..].into()])]);

        for batch in [&batch[..3], &[EVERYTHING]] {
            Relay::apply(batch, &tracking);
            assert_eq!(inbox.take_own(), [Invalidation::All]);
        }
    }
}
