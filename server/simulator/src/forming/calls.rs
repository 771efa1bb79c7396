//! Simulates *calls*, the requests with which nodes find each other before they have a link.
//!
//! A waiting node calls the addresses in its list in rounds, and then founds a cluster, asks a
//! member for admission, or keeps waiting. A member calls each peer to ask for a link. This module
//! only carries the calls and acts on the answers. Every decision is made by the real rules in
//! `cluster::joining`.

use std::collections::BTreeSet;

use easy_ext::ext;
use strandline_replication::cluster::joining::{
    Admission, Affiliation, Answer, Call, ClusterSettings, Decision, FOUNDING_DELAY_US,
    Introduction, NoReply, Purpose, Rivalry, Sighting, Standing, Trigger, Verdict, admit,
    check_destination, check_link, decide_when_called, find_rivalry, first_map, must_yield,
};
use strandline_replication::cluster::{ClusterMap, ControlInput, NodeEntry};
use strandline_replication::group::ClusterId;
use strandline_simulation::world::time::{MILLISECOND, SECOND, Time};
use strandline_simulation::world::violation::CheckResult;

use super::audit::{Cause, FormingChecks, check_choice};
use super::links::NodeLinks;
use super::machine::{MachineLifecycle, Stage, Waiting};
use super::{Event, FormingRun, HOSTS, Host, LISTED, ProcessEvent, World, address, host_at};

/// A call that is on its way.
#[derive(Clone, Debug)]
pub(crate) struct Sent {
    host: Host,
    run_id: u64,
    time: Time,
    purpose: Purpose,
}

#[ext(NodeCalls)]
pub(super) impl World {
    fn round(&mut self, host: Host) -> CheckResult {
        let pause = 100 * MILLISECOND + self.random.below(300 * MILLISECOND);
        self.schedule(host, pause, ProcessEvent::Round);

        match self.process_on(host).stage {
            Stage::Waiting(_) => self.wait(host),
            Stage::Member(_) => {
                self.dial(host);
                self.keep_up(host)
            }
            Stage::Fenced => Ok(()),
        }
    }

    fn waiting(&mut self, host: Host) -> Option<&mut Waiting> {
        match &mut self.machine(host).process.as_mut()?.stage {
            Stage::Waiting(waiting) => Some(waiting),
            _ => None,
        }
    }

    /// Acts on the replies of the last round, and begins the next.
    fn wait(&mut self, host: Host) -> CheckResult {
        let now = self.queue.now();
        let own = self.introduce(host);
        let started = self.process_on(host).started;
        let waiting = self.waiting(host).expect("the node waits");
        let began = std::mem::replace(&mut waiting.round, now);
        let mut replies = std::mem::take(&mut waiting.replies);
        let contact = waiting.contact(now).map(|(contact, _)| contact);
        if contact.is_none() {
            replies.retain(|address, _| own.join.contains(address));
        }

        let may_found = began >= started.after(FOUNDING_DELAY_US);
        let is_init = may_found && std::mem::take(&mut waiting.must_init);
        if is_init {
            waiting.has_wrong_credential = false;
        }

        let trigger = if is_init { Trigger::Init } else { Trigger::Periodic };
        match decide_when_called(&own, &replies, trigger, now.since(started)) {
            Decision::Found(founders) if may_found => {
                self.check_founding(host, trigger, began, &replies)?;
                return self.found(host, &founders);
            }
            Decision::Join(members) => {
                check_choice(&own, now.since(started), &members, &replies)?;
                let member = host_at(&members[self.random.index(members.len())]);
                self.call(host, member, Purpose::Join);
            }
            _ => {}
        }

        for other in BTreeSet::from_iter(LISTED.into_iter().chain(contact)) {
            self.call(host, other, Purpose::Look);
        }
        Ok(())
    }

    fn found(&mut self, host: Host, founders: &[NodeEntry]) -> CheckResult {
        let cluster = ClusterId(self.next_serial());
        let founded_ms = self.queue.now().0 / MILLISECOND;
        let map = first_map(cluster, founded_ms, founders, &ClusterSettings::default());
        let map = map.expect("the founders have different addresses");

        let own = map.nodes.iter().find(|(_, entry)| entry.peer_address == address(host));
        let own = *own.expect("the node is a founder").0;
        self.stats.clusters_founded += 1;
        self.save_map(host, own, map)
    }

    /// Asks each peer for a link unless there is one, and looks at the other listed addresses.
    fn dial(&mut self, host: Host) {
        let member = self.state.machines[&host].member().expect("the node is a member");
        let peers = member.controller.map().nodes.iter().map(|(id, entry)| {
            let seen = member.locations.get(*id).map(|peer| &peer.peer_address);
            (host_at(seen.unwrap_or(&entry.peer_address)), *id)
        });
        let peers: Vec<_> = peers.filter(|(_, id)| *id != member.controller.own()).collect();

        for (other, id) in &peers {
            if self.state.links.get(&(host, *other)).is_none_or(|link| link.to != *id) {
                self.call(host, *other, Purpose::Link(*id));
            }
        }
        for other in HOSTS {
            if LISTED.contains(&other) && peers.iter().all(|(peer, _)| *peer != other) {
                self.call(host, other, Purpose::Look);
            }
        }
    }

    fn call(&mut self, host: Host, to: Host, purpose: Purpose) {
        if to == host {
            return;
        }

        let from = self.introduce(host);
        let call =
            Sent { host, run_id: from.run_id, time: self.queue.now(), purpose: purpose.clone() };
        let bytes = Call { from, purpose, proof: Vec::new(), dialled: address(to) }.encode();
        self.transmit(host, to, Event::Call { call, to, bytes });
    }

    fn on_call(&mut self, call: Sent, host: Host, bytes: &[u8]) -> CheckResult {
        // A call is a connection, so it needs both directions.
        if self.state.machines[&host].process.is_none() || self.network.is_cut(host, call.host) {
            return Ok(());
        }
        if self.waiting(host).is_some_and(|waiting| waiting.has_wrong_credential) {
            return Ok(());
        }

        let request = Call::decode(bytes).expect("the call is intact");
        let verdict = match self.judge_rival(host, &request)? {
            Some(verdict) => verdict,
            None => self.judge(host, &request)?,
        };
        self.trace(|| {
            let purpose = &request.purpose;
            format!("{} calls {host} for {purpose:?}: {:.60}", call.host, format!("{verdict:?}"))
        });

        let bytes = Answer { from: self.introduce(host), verdict }.encode();
        let Sent { host: caller, run_id, .. } = call;
        let event = ProcessEvent::Answer { call, from: host, bytes };
        self.transmit(host, caller, Event::Process { host: caller, run_id, event });
        Ok(())
    }

    /// Returns the verdict about a call from a rival cluster, or `None` for any other call.
    fn judge_rival(&mut self, host: Host, call: &Call) -> CheckResult<Option<Verdict>> {
        let Some(rivalry) = find_rivalry(&self.introduce(host), call) else { return Ok(None) };
        if !self.call_back(host, call).is_some_and(|answered| call.is_confirmed_by(&answered)) {
            return Ok(Some(Verdict::Noted));
        }

        match rivalry {
            Rivalry::CalleeYields => {
                self.yield_to(host, &call.from, true).map(|()| Some(Verdict::Noted))
            }
            Rivalry::CallerYields => Ok(Some(Verdict::Outranked)),
        }
    }

    /// Returns the node that answers at a caller's announced address. This takes no time.
    fn call_back(&self, host: Host, call: &Call) -> Option<Introduction> {
        let announced = &call.from.entry.peer_address;
        let Some(other) = HOSTS.into_iter().find(|other| address(*other) == *announced) else {
            // An outsider with an address of its own can always be reached there.
            return Some(call.from.clone());
        };

        let is_cut = self.network.is_cut(host, other) || self.network.is_cut(other, host);
        (!is_cut && self.state.machines[&other].process.is_some()).then(|| self.introduce(other))
    }

    fn judge(&mut self, host: Host, call: &Call) -> CheckResult<Verdict> {
        let Call { from, purpose, .. } = call;
        let now = self.queue.now();
        let callee = self.introduce(host);
        let caller = host_at(&from.entry.peer_address);
        let Some(member) = self.member(host) else {
            if let (Some(waiting), Some(place), Purpose::Link(id)) =
                (self.waiting(host), from.affiliation(), purpose)
                && call.has_dialled(&callee.entry)
            {
                waiting.contact = Some((caller, (place.cluster, *id), now));
            }
            return Ok(Verdict::Noted);
        };

        if let Some(refusal) = check_destination(&callee, call) {
            return Ok(refusal);
        }

        let map = member.controller.map().clone();
        match (&from.standing, purpose) {
            (Standing::Member(place), Purpose::Link(_))
                if place.cluster == map.cluster && call.has_dialled_member(&callee, &map) =>
            {
                check_link(&map, from, place).map_or_else(|| self.judge_link(host, from, place), Ok)
            }
            (Standing::Waiting(applicant), Purpose::Join) => {
                let own = member.controller.own();
                match admit(&map, &from.entry, applicant, purpose, &BTreeSet::new()) {
                    Ok(Admission::Replace(node))
                        if node != own && !member.processes.has_other(node, from.run_id, now.0) =>
                    {
                        Ok(Verdict::Admitted { node, map: Box::new(ClusterMap::clone(&map)) })
                    }
                    // The node asks again, and then finds itself in the map.
                    Ok(Admission::Add(change)) => {
                        self.control(host, ControlInput::Suggest(change)).map(|()| Verdict::Noted)
                    }
                    _ => Ok(Verdict::Noted),
                }
            }
            _ => Ok(Verdict::Noted),
        }
    }

    fn judge_link(
        &mut self,
        host: Host,
        from: &Introduction,
        place: &Affiliation,
    ) -> CheckResult<Verdict> {
        let now = self.queue.now();
        let caller = host_at(&from.entry.peer_address);
        let member = self.member(host).expect("the node is a member");
        if place.node == member.controller.own() {
            return Ok(Verdict::Noted);
        }

        let known = member.controller.map().nodes.get(&place.node);
        let has_moved = known.is_some_and(|known| known.peer_address != from.entry.peer_address);
        let objection = member.processes.check_link(place.node, from.run_id, has_moved, now.0);
        if let Some(objection) = objection {
            return Ok(objection);
        }
        member.locations.record(Sighting::Linked(from.entry.info(place.node)));
        member.review_locations();

        self.displace_twin(caller, place.node, host, has_moved)?;
        Ok(Verdict::Linked(
            self.state.machines[&host].directory.positions.before_run(place.node, from.run_id),
        ))
    }

    fn on_answer(&mut self, call: Sent, peer: Host, bytes: &[u8]) -> CheckResult {
        let host = call.host;
        let Answer { from, verdict } = Answer::decode(bytes).expect("the answer is intact");
        let Some(waiting) = self.waiting(host) else {
            if verdict == Verdict::Outranked {
                self.yield_to(host, &from, false)?;
            }
            return self.heed(&call, peer, &from, verdict);
        };

        match verdict {
            _ if call.time != waiting.round => Ok(()),
            _ if waiting.has_wrong_credential => {
                let reason = "the handshake fails".to_owned();
                waiting
                    .replies
                    .insert(address(peer), Err(NoReply { reason, is_unreachable: false }));
                Ok(())
            }
            Verdict::Admitted { node, map } => {
                self.check_admission(host)?;
                self.save_map(host, node, *map)
            }
            _ => {
                waiting.replies.insert(address(peer), Ok(from));
                Ok(())
            }
        }
    }

    /// Acts on the answer to a member's call.
    fn heed(
        &mut self,
        call: &Sent,
        peer: Host,
        from: &Introduction,
        verdict: Verdict,
    ) -> CheckResult {
        let now = self.queue.now();
        let starts = self.state.machines[&call.host].directory.starts.clone();
        let Some(member) = self.member(call.host) else { return Ok(()) };
        let (cluster, _) = member.identity();
        let place = from.affiliation().filter(|place| place.cluster == cluster);
        if let Purpose::Link(id) = call.purpose
            && place.is_none_or(|place| place.node != id)
        {
            member.locations.record(Sighting::Absent(id, address(peer)));
        }

        let Some(place) = place else { return Ok(()) };
        member.locations.record(Sighting::Answered(from.entry.info(place.node)));
        member.review_locations();
        let Purpose::Link(id) = call.purpose else { return Ok(()) };

        // A lost call has no event here, so a second without an answer stands for its timeout.
        for (other, answered) in &member.answered {
            if now.since(*answered) >= SECOND {
                member.duplicates.forget(*other);
            }
        }
        member.answered.insert(id, now);

        let is_clone = member.duplicates.record(id, &verdict, call.time.0, now.0);
        match verdict {
            Verdict::Linked(_) if !member.duplicates.is_empty() => Ok(()),
            Verdict::Linked(seen) if starts.find_rollback(&seen).is_some() => {
                self.fence(call.host, Cause::Rollback)
            }
            Verdict::Linked(_) if place.node == id => self.open_link(call.host, peer, from.run_id),
            Verdict::Duplicate if is_clone => self.fence(call.host, Cause::Clone),
            Verdict::Replaced => self.fence(call.host, Cause::Replaced),
            _ => Ok(()),
        }
    }

    fn yield_to(&mut self, host: Host, other: &Introduction, is_listed: bool) -> CheckResult {
        match other.affiliation() {
            Some(rival) if must_yield(&self.introduce(host), other, is_listed) => {
                self.fence(host, Cause::SecondCluster(*rival))
            }
            _ => Ok(()),
        }
    }

    fn fence(&mut self, host: Host, cause: Cause) -> CheckResult {
        self.trace(|| format!("{host} is fenced: {cause:?}"));
        self.check_fencing(host, cause)?;
        self.stats.fenced += 1;

        self.close_links(host)?;
        self.machine(host).directory.is_fenced = true;
        self.process_on(host).stage = Stage::Fenced;
        Ok(())
    }
}
