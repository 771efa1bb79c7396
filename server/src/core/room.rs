//! Limits background work on this node: how many bytes slot moves may write to the disk, and how
//! many slices of background work share one commit.

use std::time::Duration;

use strandline_node::GroupId;
use strandline_node::platform::thread;
use strandline_redis::encoding::{DATA, ELEMENTS};

use super::Core;
use crate::sync::lock;

/// The pause after an attempt that has freed nothing. More flushes would only add tiny tables.
const PAUSE: Duration = Duration::from_millis(100);

/// A commit carries one slice of background work for this much of the round trip. A slice takes
/// about a millisecond, so clients wait for them much less than for the network.
const ROUND_TRIP_PER_SLICE: Duration = Duration::from_millis(2);
const SLICES_MAX: u16 = 16;

impl Core {
    /// Returns how many slices of background work should share one commit of a group.
    pub(crate) fn slices_per_commit(&self, group: GroupId) -> u16 {
        let routing = self.routing();
        let plan = routing.map().and_then(|map| map.groups.get(&group));
        let (Some(node), Some(plan)) = (self.node(), plan) else { return 1 };
        if self.store(group).is_some_and(|store| store.engine().write_rate().is_some()) {
            return 1;
        }

        let measured = node.round_trips();
        let nodes = plan.replicas.iter().map(|one| one.node());
        let time_to =
            |id| measured.get(&id).copied().or((id == node.id()).then_some(Duration::ZERO));
        let mut times: Vec<_> = nodes.filter_map(time_to).collect();
        times.sort_unstable();

        let to_majority = times.get(plan.replicas.len() / 2).copied().unwrap_or_default();
        let slices = to_majority.as_micros() / ROUND_TRIP_PER_SLICE.as_micros();
        u16::try_from(slices).unwrap_or(u16::MAX).clamp(1, SLICES_MAX)
    }

    /// Returns the bytes that moves may write, or `None` if no limit is known.
    pub(crate) fn room_to_move(&self) -> Option<u64> {
        self.stores().iter().find_map(|store| store.engine().reserve())?.room_to_move()
    }

    /// Returns the room that is left beyond `need` bytes. If there is none, it starts to make some.
    pub(crate) fn room_beyond(&self, need: u64) -> Option<u64> {
        let stores = self.stores();
        let reserve = stores.iter().find_map(|store| store.engine().reserve());
        let left = reserve.map_or(Some(u64::MAX), |reserve| {
            // This thread also answers the peers, and must not wait for the ballast.
            let _keeps_time = strandline_disk::blocking::forbid();
            reserve.admit_move(need)
        });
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
                match store.engine().free_garbage(&[DATA, ELEMENTS]) {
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
