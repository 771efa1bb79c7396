//! The disk space that relocations and slot moves may use on this node.

use std::time::Duration;

use strandline_node::platform::thread;
use strandline_redis::encoding::{DATA, ELEMENTS};

use super::Core;
use crate::sync::lock;

/// The pause after an attempt that has freed nothing. More flushes would only add tiny tables.
const PAUSE: Duration = Duration::from_millis(100);

impl Core {
    /// Returns the bytes that moves may write, or `None` if no limit is known.
    pub(crate) fn room_to_move(&self) -> Option<u64> {
        self.stores().iter().find_map(|store| store.db().reserve())?.room_to_move()
    }

    /// Returns the room that is left beyond `need` bytes. If there is none, it starts to make some.
    /// See `docs/internals/disk-reserve.md`.
    pub(crate) fn room_beyond(&self, need: u64) -> Option<u64> {
        let stores = self.stores();
        let reserve = stores.iter().find_map(|store| store.db().reserve());
        let left = reserve.map_or(Some(u64::MAX), |reserve| reserve.admit_move(need));
        if left.is_none() {
            self.make_room();
        }
        left
    }

    /// Frees space on a thread of its own, unless that is under way or has just been done.
    /// Background compaction would not do: it keeps pace with the log, which is waiting for it.
    fn make_room(&self) {
        let mut last = lock(&self.room_maker);
        if last.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }

        let stores = self.stores();
        let spawned = thread::spawn("make-room", move || {
            let mut has_freed = false;
            for store in stores {
                match store.db().free_garbage(&[DATA, ELEMENTS]) {
                    Ok(is_smaller) => has_freed |= is_smaller,
                    Err(error) => tracing::debug!(%error, group = %store.id(), "cannot make room"),
                }
            }
            if !has_freed {
                thread::sleep(PAUSE);
            }
        });
        *last = spawned.ok();
    }
}
