//! Runs the Redis machine on the replicas, and carries proposals and their replies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use strandline_engine::GroupId;
use strandline_redis::executor::Stop;
use strandline_redis::executor::expiry::ActiveExpiry;
use strandline_redis::executor::machine::{RedisMachine, Shared};
use strandline_redis::moves::SlotManager;
use strandline_replication::ReplicaId;
use strandline_replication::group::{Completion, Failure, Input, Machine, Tag};

use super::messages::Audience;
use super::{Event, FAULTS, NODES, Sharded, World};
use crate::driver::replicas::{Place, Replica, Replicated, stopped};
use crate::simulation::cluster::executor::ScriptHost;
use crate::world::time::Time;
use crate::world::violation::CheckResult;

/// The reply that stands for a refusal, after which a proposal has certainly had no effect.
pub(super) const REFUSED: &[u8] = b"-REFUSED";

/// The sender of a proposal. A reply is ignored unless the sender still waits under `token`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    Client { client: usize, token: u64 },
    Manager { place: Place, token: u64 },
    Housekeeping,
}

pub(super) type Process = crate::driver::replicas::Process<Program>;

/// The server's state for one replica.
pub(crate) struct Program {
    pub(super) redis: Arc<Shared>,
    /// The slot manager while the replica leads, and the token under which it waits.
    pub(super) manager: Option<(SlotManager, u64)>,
    /// The client of each read that is being confirmed, by token.
    pub(super) reads: BTreeMap<u64, usize>,
    /// The directory's count of moves when the open slots were last checked.
    pub(super) checked_moves: u64,
    pub(super) audience: Audience,
    expiry: ActiveExpiry,
    origins: BTreeMap<u64, Origin>,
    /// The restores of the machine that have been counted.
    restores: u64,
}

impl Replicated for Sharded {
    type Program = Program;

    const NODES: &[ReplicaId] = &NODES;
    const FAULTS_END: Time = FAULTS.1;

    fn replicas(&mut self) -> &mut BTreeMap<Place, Replica<Program>> {
        &mut self.replicas
    }

    fn program(_: &mut World, place: Place) -> (Box<dyn Machine>, Program) {
        // The hashes of the clients have two rows, which are thus deleted as a range.
        let mut redis = Shared::sharded(place.0);
        redis.limits.single_deletions = 1;
        redis.cache.set_len_max(1 << 20);
        redis.host.get_or_init(|| Box::new(ScriptHost::default()));

        let program = Program {
            audience: Audience::new(&redis),
            redis: Arc::new(redis),
            manager: None,
            reads: BTreeMap::new(),
            checked_moves: 0,
            expiry: ActiveExpiry::default(),
            origins: BTreeMap::new(),
            restores: 0,
        };
        (Box::new(RedisMachine::new(program.redis.clone())), program)
    }

    fn tick(world: &mut World, place: Place) -> CheckResult {
        let now_ms = world.now().wall_ms;
        let Process { group, program, .. } = world.process(place).expect("the replica runs");
        let mut requests = Vec::new();
        if group.is_leader() {
            let due = program.expiry.search(group.replica().db(), &program.redis, now_ms, false);
            let due = due.map_err(|error| stopped(place, error))?;
            requests.extend(due.into_iter().filter_map(|due| due.request));
        }

        world.step(place, Input::Tick)?;
        world.follow_leadership(place);
        requests
            .into_iter()
            .try_for_each(|request| world.propose(place, vec![request], Origin::Housekeeping))
    }

    fn stepped(
        world: &mut World,
        place: Place,
        completions: Vec<Completion>,
        reads: Vec<(u64, bool)>,
    ) -> CheckResult {
        let program = &mut world.process(place).expect("the replica runs").program;
        let restores = program.redis.restores.load(Ordering::Relaxed);
        world.stats.snapshots += restores - std::mem::replace(&mut program.restores, restores);

        world.check_open_slots(place)?;
        world.listen(place)?;
        world.deliver_completions(place, completions);
        reads.into_iter().try_for_each(|(token, is_ok)| world.finish_read(place, token, is_ok))
    }
}

impl World {
    /// Returns a random replica of a group.
    pub(super) fn any_place(&mut self, group: GroupId) -> Place {
        let places: Vec<_> =
            self.state.replicas.keys().copied().filter(|it| it.0 == group).collect();
        self.pick(&places)
    }

    pub(super) fn propose(
        &mut self,
        place: Place,
        entries: Vec<Vec<u8>>,
        origin: Origin,
    ) -> CheckResult {
        let tag = Tag { client: self.next_serial(), ..Tag::default() };
        let Some(process) = self.process(place) else {
            self.send_reply(place.1, origin, Some(REFUSED.to_vec()));
            return Ok(());
        };
        process.program.origins.insert(tag.client, origin);
        self.submit(place, tag, entries)
    }

    /// Schedules an event at another node, unless the network loses it.
    pub(super) fn send_event(&mut self, from: ReplicaId, to: ReplicaId, event: Event) {
        if from == to {
            return self.queue.after(50, event);
        }
        self.transmit(from, to, event);
    }

    fn send_reply(&mut self, from: ReplicaId, origin: Origin, reply: Option<Vec<u8>>) {
        match origin {
            Origin::Client { .. } => self.send_event(from, from, Event::Reply { origin, reply }),
            Origin::Manager { place, .. } => {
                self.send_event(from, place.1, Event::Reply { origin, reply });
            }
            Origin::Housekeeping => {}
        }
    }

    fn deliver_completions(&mut self, place: Place, done: Vec<Completion>) {
        let Some(process) = self.process(place) else { return };
        let with_origin =
            |one: Completion| Some((process.program.origins.remove(&one.tag.client)?, one));
        for (origin, mut completion) in done.into_iter().filter_map(with_origin).collect::<Vec<_>>()
        {
            self.hash = self.hash.bytes(&completion.replies);
            let is_client = matches!(origin, Origin::Client { .. });
            let reply = match completion.failure {
                // The only reason to stop these requests is a slot that is not open.
                _ if is_client && Stop::take(&mut completion.replies).is_some() => {
                    Some(REFUSED.to_vec())
                }
                None => Some(completion.replies),
                Some(Failure::Refused(_)) => Some(REFUSED.to_vec()),
                Some(Failure::Unknown) => None,
            };
            self.send_reply(place.1, origin, reply);
        }
    }
}
