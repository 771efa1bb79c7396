//! Paces slot moves and relocations by the free space of the disks that they write to. A
//! *relocation* moves the keys of a prefix to other slots within one group.
//!
//! Both copy a row before they delete the original, and compaction frees its space only later. At
//! full speed they would fill a disk that has little room, and the writes of clients would fail. A
//! leader therefore asks each node of the target group for its [room](Core::room_beyond), and may
//! then write `smallest answer / 4` bytes. It asks again when those are used up, or after 500 ms.

use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_node::{GroupId, NodeId};
use strandline_replication::cluster::ClusterMap;

use crate::core::Core;
use crate::core::routing::peers;

/// Clients write too, so an answer is used for at most this long.
const ANSWER_VALID_FOR: Duration = Duration::from_millis(500);
/// The part of the room that one answer allows. A row goes to the log and to a table, and other
/// groups may have got the same answer.
const ROOM_DIVISOR: u64 = 4;
/// With this much room, it does not matter that the log of the target grows by a few segments.
const AMPLE_ROOM: u64 = 128 << 20;

/// The bytes that one leader may still copy.
#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The target, the bytes, and the time of the answers.
    allowance: Option<(GroupId, u64, Instant)>,
    /// Whether the last answers have all had [`AMPLE_ROOM`].
    has_ample_room: bool,
}

/// Rows that are about to be written.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedWrite {
    /// The group that stores them.
    pub(super) target: GroupId,
    pub(super) len: u64,
    /// The id and the estimated size of their move. A relocation has none.
    pub(super) order: Option<(u64, u64)>,
}

impl Pacer {
    pub(super) fn has_ample_room(&self) -> bool {
        self.has_ample_room
    }

    /// Charges a piece, or returns a node that has no room for it yet.
    pub(super) async fn admit(
        &mut self,
        core: &Core,
        map: &ClusterMap,
        piece: PlannedWrite,
    ) -> Result<(), NodeId> {
        if let Some((target, left, asked)) = &mut self.allowance
            && *target == piece.target
            && *left >= piece.len
            && asked.elapsed() < ANSWER_VALID_FOR
        {
            *left -= piece.len;
            return Ok(());
        }

        let replicas = map.groups.get(&piece.target).into_iter().flat_map(|plan| &plan.replicas);
        let needs = replicas.map(|one| (one.node(), need_on(map, one.node(), piece)));
        let rooms = peers::rooms_beyond(core, needs.collect()).await;

        *self = Pacer::default();
        let mut least = u64::MAX;
        for (node, room) in rooms {
            least = least.min(room.ok_or(node)?);
        }
        self.allowance = Some((piece.target, least / ROOM_DIVISOR, Instant::now()));
        self.has_ample_room = least >= AMPLE_ROOM;
        Ok(())
    }
}

/// Returns the room that a node must have for `piece`.
///
/// A move frees nothing until it ends, so several half-done ones could block each other for ever.
/// Each leaves room for the older moves to that node, which it takes to be as large as itself.
fn need_on(map: &ClusterMap, node: NodeId, piece: PlannedWrite) -> u64 {
    let (id, len) = piece.order.unwrap_or_default();
    let older = map.moves().filter(|order| order.id < id && map.hosts(order.to, node));
    piece.len + older.count() as u64 * len
}
