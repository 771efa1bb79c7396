//! Checks that no member is fenced by the misdirected calls of an unrelated cluster with the same
//! name and credential.
//!
//! When two rival clusters meet, the members of the smaller or younger one fence themselves. The
//! unrelated cluster is larger and older than any simulated one, and claims a leader, so it would
//! win if it were taken for a rival. It exists only as forged calls and has no writes, so the audit
//! fails if a node fences itself because of it.

use easy_ext::ext;
use strandline_replication::cluster::NodeEntry;
use strandline_replication::cluster::joining::{
    Affiliation, Call, Introduction, Purpose, Standing,
};
use strandline_replication::group::{ClusterId, NodeId};
use strandline_simulation::world::violation::CheckResult;

use super::calls::NodeCalls;
use super::machine::MachineLifecycle;
use super::{HOSTS, Host, World, address};

/// An address that only the unrelated cluster has.
const OUTSIDE: &str = "outside:1";

#[derive(Clone, Copy, Debug)]
pub(super) enum Mistake {
    /// It dials one of its stopped members, and a relay passes the call on.
    Relay,
    /// The same, from another network in which the nodes have the same addresses.
    SameAddresses,
    /// It has a copy of the list, and answers a call.
    CopiedList,
    /// It has not removed a member whose address was reused.
    ReusedAddress,
}

const MISTAKES: [Mistake; 4] =
    [Mistake::Relay, Mistake::SameAddresses, Mistake::CopiedList, Mistake::ReusedAddress];

#[ext(OutsiderCalls)]
pub(super) impl World {
    /// Exposes every running member to each mistake.
    fn meet_outsiders(&mut self) -> CheckResult {
        for host in HOSTS {
            for mistake in MISTAKES {
                self.meet_outsider(host, mistake)?;
            }
        }
        Ok(())
    }

    fn meet_outsider(&mut self, host: Host, mistake: Mistake) -> CheckResult {
        let Some(place) = self.place(host) else { return Ok(()) };
        let join = self.introduce(host).join;

        let (from, dialled) = match mistake {
            Mistake::Relay => (outsider(OUTSIDE, join), "outside:2".to_owned()),
            Mistake::SameAddresses => (outsider(&join[0], join.clone()), address(host)),
            Mistake::CopiedList => return self.yield_to(host, &outsider(OUTSIDE, join), false),
            // A lone node cannot be told from a member that was emptied and got `cluster init`.
            Mistake::ReusedAddress if place.nodes == 1 => return Ok(()),
            Mistake::ReusedAddress => {
                (outsider(OUTSIDE, vec![OUTSIDE.to_owned(), address(host)]), address(host))
            }
        };

        let call = Call { from, purpose: Purpose::Link(NodeId(2)), proof: Vec::new(), dialled };
        self.judge_rival(host, &call).map(drop)
    }
}

fn outsider(peer_address: &str, join: Vec<String>) -> Introduction {
    let place = Affiliation {
        cluster: ClusterId(u64::MAX),
        founded_ms: 0,
        nodes: 100,
        node: NodeId(1),
        map_version: 1,
        history: Default::default(),
        has_leader: true,
    };

    let entry = NodeEntry { peer_address: peer_address.to_owned(), ..NodeEntry::default() };
    Introduction { run_id: u64::MAX, entry, join, standing: Standing::Member(place) }
}
