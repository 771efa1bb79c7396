//! Runs the Redis machine on the replicas, and carries proposals and their replies.

use std::collections::BTreeMap;

use easy_ext::ext;
use strandline_engine::GroupId;
use strandline_redis::executor::Stop;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_redis::moves::SlotManager;
use strandline_replication::ReplicaId;
use strandline_replication::group::{Application, Completion, Failure};
use strandline_simulation::world::swarm::Swarm;
use strandline_simulation::world::violation::CheckResult;

use super::messages::Audience;
use super::spreading::Call;
use super::{Event, GROUPS, Place, Sharded, World};
use crate::profiles;
use crate::redis::{Purpose, RedisProposals, Server, news};

/// The reply that stands for a refusal, after which a proposal has certainly had no effect.
pub(super) const REFUSED: &[u8] = b"-REFUSED";

/// The sender of a proposal. A reply is ignored unless the sender still waits under `token`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Client { client: usize, token: u64 },
    Manager { place: Place, token: u64 },
    Spreading(Call),
    Flush,
}

/// The state of a process beside its Redis server.
pub(crate) struct Local {
    /// The slot manager while the replica leads, and the token under which it waits.
    pub(super) manager: Option<(SlotManager, u64)>,
    /// The client of each read that is being confirmed, by token.
    pub(super) reads: BTreeMap<u64, usize>,
    /// The directory's count of moves when the open slots were last checked.
    pub(super) checked_moves: u64,
    pub(super) audience: Audience,
}

pub(super) fn launch(group: GroupId, swarm: &Swarm) -> (Box<dyn Application>, Server<Sharded>) {
    let mut redis = match swarm.profile {
        profiles::SPREAD if group == GROUPS[0] => Shared::default(),
        profiles::SPREAD => Shared::for_prefixes(group),
        _ => Shared::sharded(group),
    };

    // The first group keeps the server's limits, and the others log large rounds in parts. So does
    // the home in half of the runs, because only it relocates keys.
    if group != GROUPS[0] || swarm.profile == profiles::SPREAD && swarm.seed.is_multiple_of(2) {
        redis.limits = news::LIMITS;
    }
    // The hashes of the clients have two rows, which are thus deleted as a range.
    redis.limits.single_deletions = 1;
    redis.cache.set_len_max(1 << 20);

    let audience = Audience::new(&redis);
    let local = Local { manager: None, reads: BTreeMap::new(), checked_moves: 0, audience };
    let server = Server::new(redis, local);
    (Box::new(RedisMachine::new(server.redis.clone())), server)
}

#[ext(ShardReplicas)]
pub(super) impl World {
    fn local(&mut self, place: Place) -> Option<&mut Local> {
        Some(&mut self.process_mut(place)?.program.local)
    }

    /// Returns a random replica of a group.
    fn any_place(&mut self, group: GroupId) -> Place {
        self.pick(&self.replicas_of(group))
    }

    fn propose_for(&mut self, origin: Origin, to: Place, entries: Vec<Vec<u8>>) -> CheckResult {
        if !self.nodes[&to].is_up() {
            self.send_reply(to.1, origin, Some(REFUSED.to_vec()));
        }
        let token = self.next_serial();
        self.propose(to, token, Purpose::Scenario(origin), entries)
    }

    /// Schedules an event at another node, unless the network loses it.
    fn send_event(&mut self, from: ReplicaId, to: ReplicaId, event: Event) {
        if from == to {
            return self.queue.after(50, event);
        }
        self.transmit(from, to, event);
    }

    fn send_reply(&mut self, from: ReplicaId, origin: Origin, reply: Option<Vec<u8>>) {
        let to = if let Origin::Manager { place, .. } = origin { place.1 } else { from };
        self.send_event(from, to, Event::Reply { origin, reply });
    }

    fn deliver_completion(&mut self, place: Place, origin: Origin, mut done: Completion) {
        let is_client = !matches!(origin, Origin::Manager { .. });
        let reply = match done.failure {
            // The only reason to stop these requests is a slot that is not open.
            _ if is_client && Stop::take(&mut done.replies).is_some() => Some(REFUSED.to_vec()),
            None => Some(done.replies),
            Some(Failure::Refused(_)) => Some(REFUSED.to_vec()),
            Some(Failure::Unknown) => None,
        };
        self.send_reply(place.1, origin, reply);
    }
}
