//! Tests of the rules for founding a cluster, admitting a node and fencing one.

use std::collections::BTreeSet;

use super::*;
use crate::cluster::{DirectoryId, Formats, MapChange};
use crate::golden;

/// A node without a cluster at the address `host:1`. Each letter of `join` is a host in its list,
/// so "ab" lists `a:1` and `b:1`.
fn waiting(host: &str, join: &str) -> Introduction {
    let run_id = u64::from(host.as_bytes()[0]);
    let entry = NodeEntry {
        peer_address: format!("{host}:1"),
        directory: Some(DirectoryId(run_id)),
        ..NodeEntry::default()
    };
    let join = join.chars().map(|host| format!("{host}:1")).collect();
    Introduction { run_id, entry, join, standing: Standing::Waiting(Applicant::default()) }
}

fn with(mut node: Introduction, change: impl FnOnce(&mut Applicant)) -> Introduction {
    if let Standing::Waiting(applicant) = &mut node.standing {
        change(applicant);
    }
    node
}

/// Like `waiting`, for node 1 of a cluster of two nodes. The cluster's id is also its founding
/// time, so cluster 7 is older than cluster 8.
fn member(host: &str, join: &str, cluster: u64, has_leader: bool) -> Introduction {
    let place = Affiliation {
        cluster: ClusterId(cluster),
        founded_ms: cluster,
        nodes: 2,
        node: NodeId(1),
        map_version: 1,
        history: Default::default(),
        has_leader,
    };
    Introduction { standing: Standing::Member(place), ..waiting(host, join) }
}

fn three_nodes() -> ClusterMap {
    let founders = ["a", "b", "c"].map(|host| waiting(host, "abc").entry);
    first_map(ClusterId(7), 1, &founders, &ClusterSettings::default()).unwrap()
}

fn assert_decision(decision: Decision, expected: &str) {
    let found = match decision {
        Decision::Found(founders) => format!("found {}", founders.len()),
        Decision::Join(members) => format!("join {}", members.join(",")),
        Decision::Wait(reason) => reason,
    };
    assert!(found.contains(expected), "expected {expected}, found {found}");
}

#[test]
fn a_waiting_node_founds_joins_or_says_why_it_waits() {
    use Trigger::{Init, Periodic};
    let empty = |host| waiting(host, "abc");
    let full = |host| with(empty(host), |node| node.has_data = true);
    let sharded = with(empty("c"), |node| node.settings.is_sharded = true);
    let newer = with(empty("c"), |node| node.supported = ClusterVersion(2));
    let former = with(empty("c"), |node| node.replaces = Some((ClusterId(7), NodeId(3))));
    let of_cluster = |host, cluster, has_leader| member(host, "abc", cluster, has_leader);

    for (own, others, trigger, expected) in [
        (empty("a"), vec![empty("b"), empty("c")], Periodic, "found 3"),
        (empty("b"), vec![empty("a"), empty("c")], Periodic, "a:1 is about to found"),
        (full("b"), vec![empty("a"), empty("c")], Periodic, "found 3"),
        (full("a"), vec![empty("b"), full("c")], Periodic, "both a:1 and c:1 have data"),
        (empty("a"), vec![empty("b")], Periodic, "no answer from c:1"),
        (waiting("a", "a"), vec![], Periodic, "join lists no other node"),
        (
            waiting("d", "ab"),
            vec![waiting("a", "ab"), waiting("b", "ab")],
            Periodic,
            "is not listed",
        ),
        (empty("a"), vec![empty("b"), waiting("c", "ac")], Periodic, "c:1 has another list"),
        (empty("a"), vec![empty("b"), sharded], Periodic, "c:1 has cluster-enabled yes"),
        (empty("a"), vec![empty("b"), newer], Periodic, "c:1 supports cluster version 2"),
        (empty("a"), vec![empty("b"), former.clone()], Periodic, "c:1 is node 3 of cluster 7"),
        (empty("a"), vec![of_cluster("c", 7, false)], Periodic, "join c:1"),
        (full("a"), vec![of_cluster("c", 7, true)], Periodic, "would discard this node's data"),
        (
            empty("a"),
            vec![of_cluster("b", 7, false), of_cluster("c", 8, true)],
            Periodic,
            "join c:1",
        ),
        (
            empty("a"),
            vec![of_cluster("b", 7, true), of_cluster("c", 8, true)],
            Periodic,
            "different",
        ),
        (empty("a"), vec![empty("b")], Init, "found 1"),
        (empty("a"), vec![full("b")], Init, "b:1 has data"),
        (empty("a"), vec![former], Init, "c:1 is node 3 of cluster 7"),
        (empty("a"), vec![of_cluster("b", 7, false)], Init, "join b:1"),
    ] {
        let replies = others.into_iter().map(|node| (node.entry.peer_address.clone(), Ok(node)));
        assert_decision(decide(&own, &replies.collect(), trigger), expected);
    }
}

#[test]
fn an_old_program_cannot_join_unnoticed_while_the_version_is_raised() {
    let new = ClusterVersion(2);
    let before = three_nodes();
    let raise = MapChange::RequireVersion(before.nodes.keys().map(|id| (*id, new)).collect());
    let ask = |map: &ClusterMap, host, supported| {
        let applicant = Applicant { supported, ..Applicant::default() };
        admit(map, &waiting(host, "abc").entry, &applicant, &Purpose::Join, &BTreeSet::new())
    };

    let Ok(Admission::Add(add)) = ask(&before, "d", ClusterVersion::FIRST) else { panic!() };
    let overtaken = before.apply(&add).unwrap().unwrap().apply(&raise);
    assert!(overtaken.unwrap_err().to_string().contains("node 4 does not answer"));

    // Node c would replace a member, and d would be a new one.
    let after = before.apply(&raise).unwrap().unwrap();
    assert_eq!(after.formats, Formats { required: new, active: ClusterVersion::FIRST });
    for host in ["c", "d"] {
        let error = ask(&after, host, ClusterVersion::FIRST).unwrap_err();
        assert!(error.to_string().contains("needs cluster version 2"), "{error}");
        ask(&after, host, new).unwrap();
    }
}

#[test]
fn a_called_node_follows_the_caller_unless_its_list_is_meant_for_another_cluster() {
    const LONG_US: u64 = 60_000_000;
    const DISPUTED: &str = "cluster 7 expects its node 3";
    let called = |host, join| {
        with(waiting(host, join), |node| node.replaces = Some((ClusterId(7), NodeId(3))))
    };

    // A member of cluster 7 at a:1, with the list "abc", has called the node at c:1.
    for (join, has_leader, other, waited_us, expected) in [
        ("abc", true, None, 0, "join a:1"),
        ("a", true, None, 0, "join a:1"),
        ("c", true, None, 0, "join a:1"),
        ("", true, None, 0, "join a:1"),
        ("abc", false, Some(member("b", "bd", 8, true)), 0, "join a:1"),
        ("abc", true, Some(member("b", "abc", 8, true)), 0, "join a:1"),
        ("abc", false, Some(member("b", "abc", 8, true)), 0, "join b:1"),
        ("cd", false, Some(member("d", "cd", 8, false)), 0, "join d:1"),
        ("cd", true, Some(member("d", "cd", 8, false)), LONG_US, DISPUTED),
        ("cd", true, Some(waiting("d", "cd")), LONG_US, DISPUTED),
        ("cd", true, None, 0, DISPUTED),
        ("cd", true, None, LONG_US, "join a:1"),
        ("cd", true, Some(called("d", "cd")), LONG_US, "join a:1"),
    ] {
        let others = other.into_iter().chain([member("a", "abc", 7, has_leader)]);
        let replies = others.map(|node| (node.entry.peer_address.clone(), Ok(node))).collect();
        let decision =
            decide_when_called(&called("c", join), &replies, Trigger::Periodic, waited_us);
        assert_decision(decision, expected);
    }
}

#[test]
fn an_empty_node_replaces_the_member_at_its_address_or_gets_the_next_id() {
    let map = three_nodes();
    let admit = |map: &ClusterMap, node: &Introduction| {
        admit(map, &node.entry, node.applicant().unwrap(), &Purpose::Join, &BTreeSet::new())
    };
    assert_eq!(admit(&map, &waiting("b", "abc")), Ok(Admission::Replace(NodeId(2))));

    let fourth = waiting("d", "abc");
    let Ok(Admission::Add(change)) = admit(&map, &fourth) else { panic!("d is new") };
    let grown = map.apply(&change).unwrap().unwrap();
    assert_eq!(admit(&grown, &fourth), Ok(Admission::Replace(NodeId(4))));

    // A node that was admitted at the same time must not take that id away.
    let Ok(Admission::Add(rival)) = admit(&map, &waiting("e", "abc")) else { panic!("e is new") };
    assert!(grown.apply(&rival).is_err());

    let sharded = with(fourth, |node| node.settings.is_sharded = true);
    assert!(admit(&map, &sharded).unwrap_err().to_string().contains("cluster-enabled no"));
}

#[test]
fn a_founder_of_another_cluster_is_not_admitted_through_a_relay() {
    let own = member("a", "abc", 7, true);
    for (join, dialled, is_refused) in
        [("xy", "y:1", true), ("y", "y:1", false), ("ax", "a:1", false)]
    {
        let from = waiting("x", join);
        let call =
            Call { from, purpose: Purpose::Join, proof: Vec::new(), dialled: dialled.into() };
        assert_eq!(check_destination(&own, &call).is_some(), is_refused, "{join}");
    }
}

#[test]
fn only_the_younger_of_two_clusters_that_were_meant_as_one_yields() {
    let own = member("a", "ab", 8, true);

    // `is_listed` is whether the other cluster's map has a member at the address of `own`, and
    // `expected` whether `own` must stop serving.
    for (other, is_listed, expected) in [
        (member("b", "ab", 7, true), false, true),
        (member("b", "bc", 7, true), true, true),
        (member("c", "a", 7, true), true, true),
        (member("c", "ac", 7, true), true, false),
        (member("c", "ab", 7, true), false, false),
        (member("b", "abc", 7, true), false, true),
        (member("b", "bc", 7, true), false, false),
        (member("c", "ac", 7, true), false, false),
        (member("b", "ab", 7, false), true, false),
        (member("b", "ab", 9, true), true, false),
        (member("b", "ab", 8, true), true, false),
    ] {
        assert_eq!(must_yield(&own, &other, is_listed), expected, "{other:?}");
    }
}

#[test]
fn a_lone_node_yields_to_any_cluster_that_has_a_member_at_its_address() {
    let mut own = member("a", "ab", 8, true);
    own.standing = Standing::Member(Affiliation { nodes: 1, ..*own.affiliation().unwrap() });

    assert!(must_yield(&own, &member("c", "c", 7, true), true));
}

#[test]
fn a_call_shows_a_rival_only_to_the_node_that_was_dialled() {
    let [older, younger] = [member("a", "ab", 7, true), member("b", "ab", 8, true)];
    let link = || Purpose::Link(NodeId(2));

    for (from, purpose, dialled, callee, expected) in [
        (&older, link(), "b:1", &younger, Some(Rivalry::CalleeYields)),
        (&older, link(), "relay:1", &younger, None),
        (&older, Purpose::Look, "b:1", &younger, None),
        (&younger, Purpose::Look, "a:1", &older, Some(Rivalry::CallerYields)),
        (&younger, link(), "a:1", &older, Some(Rivalry::CallerYields)),
        (&younger, link(), "relay:1", &older, None),
    ] {
        let call = Call { from: from.clone(), purpose, proof: Vec::new(), dialled: dialled.into() };
        assert_eq!(find_rivalry(callee, &call), expected, "{call:?}");
    }
}

#[test]
fn a_member_is_dialled_at_its_announced_or_its_recorded_address() {
    // The map has node 1 at `a:1`, but it now announces `d:1`.
    let moved = member("d", "abc", 7, true);
    for (dialled, expected) in [("d:1", true), ("a:1", true), ("b:1", false)] {
        let (from, purpose) = (member("c", "abc", 7, true), Purpose::Link(NodeId(1)));
        let call = Call { from, purpose, proof: Vec::new(), dialled: dialled.into() };
        assert_eq!(call.has_dialled_member(&moved, &three_nodes()), expected, "{dialled}");
    }
}

#[test]
fn an_old_cluster_of_one_node_yields_to_a_younger_one_of_several() {
    let young = member("a", "ab", 8, true);
    let mut old = member("b", "ab", 7, true);
    old.standing = Standing::Member(Affiliation { nodes: 1, ..*old.affiliation().unwrap() });

    assert!(must_yield(&old, &young, true));
    assert!(!must_yield(&young, &old, true));
}

#[test]
fn of_two_separate_recoveries_exactly_one_is_superseded() {
    let recovered = |times: &[u64]| ClusterMap { recoveries_ms: times.to_vec(), ..three_nodes() };
    let caller = member("a", "abc", 7, true);
    let objects = |callee: &[u64], other: &[u64]| {
        let history = recovered(other).history();
        let place = Affiliation { history, ..*caller.affiliation().unwrap() };
        check_link(&recovered(callee), &caller, &place) == Some(Verdict::Superseded)
    };

    let pairs: [(&[u64], &[u64], bool); 6] = [
        (&[5], &[], false),
        (&[5], &[5], false),
        (&[5, 6], &[5], false),
        (&[6], &[5], true),
        (&[5, 7], &[5, 6], true),
        (&[4, 6], &[5], true),
    ];
    for (greater, lesser, have_diverged) in pairs {
        assert_eq!(objects(greater, lesser), have_diverged, "{greater:?} {lesser:?}");
        assert!(!objects(lesser, greater));
    }
}

#[test]
fn a_newer_map_objects_to_removed_and_replaced_directories() {
    let directory = DirectoryId(1);
    let change = MapChange::RegisterDirectory { node: NodeId(1), directory };
    let map = three_nodes().apply(&change).unwrap().unwrap();
    let check = |node: &Introduction, id| {
        check_link(&map, node, &Affiliation { node: NodeId(id), ..*node.affiliation().unwrap() })
    };

    assert_eq!(check(&member("a", "", 7, true), 1), None);
    assert_eq!(check(&member("z", "", 7, true), 1), Some(Verdict::Replaced));
    assert!(matches!(check(&member("z", "", 7, true), 4), Some(Verdict::Removed(_))));
}

#[test]
fn a_second_process_is_accepted_only_once_the_first_is_gone() {
    let node = NodeId(2);
    let mut processes = Processes::default();
    assert!(processes.accept(node, 1, 0));

    processes.hear(node, 500_000);
    assert!(!processes.accept(node, 2, 1_000_000));
    assert!(processes.accept(node, 2, 1_100_000), "the first is silent");

    processes.disconnect(node);
    assert!(processes.accept(node, 3, 1_100_000), "the second has ended");
}

#[test]
fn a_process_at_another_address_waits_longer_for_a_silent_one() {
    let node = NodeId(2);
    let mut processes = Processes::default();

    // The arguments are the node, the id of its process, whether it has moved, and the time.
    assert_eq!(processes.check_link(node, 1, false, 0), None);

    assert_eq!(processes.check_link(node, 2, true, 100_000), Some(Verdict::Duplicate));
    assert!(matches!(processes.check_link(node, 2, true, 5_000_000), Some(Verdict::Busy(_))));
    assert_eq!(processes.clone().check_link(node, 2, false, 5_000_000), None);
    assert_eq!(processes.check_link(node, 2, true, 6_000_000), None);
}

#[test]
fn a_peer_is_dialled_where_it_was_seen_only_until_that_is_disproved() {
    let map = three_nodes();
    let id = NodeId(2);
    let at = |address: &str| {
        NodeEntry { peer_address: address.into(), ..map.nodes[&id].clone() }.info(id)
    };
    let absent = |address: &str| Some(Sighting::Absent(id, address.into()));
    let mut locations = Locations::default();

    // The columns are a sighting, whether the peer is suspected, and the address to dial.
    for (sighting, is_suspected, expected) in [
        (Some(Sighting::Linked(at("moved:1"))), false, Some("moved:1")),
        (Some(Sighting::Answered(at("clone:1"))), true, Some("clone:1")),
        (None, false, Some("moved:1")),
        (absent("clone:1"), false, Some("moved:1")),
        (absent("moved:1"), true, None),
        (Some(Sighting::Linked(map.nodes[&id].info(id))), false, None),
    ] {
        if let Some(sighting) = sighting.clone() {
            locations.record(sighting);
        }
        locations.review(&map, &is_suspected.then_some(id).into_iter().collect());
        assert_eq!(locations.get(id), expected.map(at).as_ref(), "{sighting:?}");
    }
}

#[test]
fn only_an_unbroken_series_of_refusals_shows_a_clone() {
    let peer = NodeId(2);
    let mut duplicates = Duplicates::default();

    // Each answer takes 0.1 s. The second series thus starts at 3.1 s, and must last for 2 s.
    for (verdict, asked_us, is_clone) in [
        (Verdict::Duplicate, 0, false),
        (Verdict::Noted, 1_000_000, false),
        (Verdict::Duplicate, 3_000_000, false),
        (Verdict::Duplicate, 5_000_000, false),
        (Verdict::Duplicate, 5_100_000, true),
    ] {
        assert_eq!(duplicates.record(peer, &verdict, asked_us, asked_us + 100_000), is_clone);
        assert_eq!(duplicates.is_empty(), verdict != Verdict::Duplicate);
    }
}

#[test]
fn only_an_earlier_run_of_the_same_directory_shows_a_rollback() {
    let node = NodeId(2);
    let at = |directory, index| Position { group: 1, directory: DirectoryId(directory), index };
    let mut known = PeerPositions::default();
    known.record(node, 1, &[at(5, 100)]);
    let known = PeerPositions::decode(&known.encode()).unwrap();

    for (run_id, found, expected) in
        [(2, at(5, 99), true), (2, at(5, 100), false), (2, at(6, 0), false), (1, at(5, 0), false)]
    {
        let mut starts = Starts::default();
        starts.begin(run_id, found);
        assert_eq!(starts.find_rollback(&known.before_run(node, run_id)).is_some(), expected);
    }
}

#[test]
fn a_rollback_is_still_found_after_the_node_has_caught_up_and_restarted() {
    let at = |index| Position { group: 1, directory: DirectoryId(5), index };
    let mut starts = Starts::default();
    for (run_id, index) in [(1, 0), (3, 50), (4, 200)] {
        starts.begin(run_id, at(index));
    }
    let starts = Starts::decode(&starts.encode()).unwrap();

    // The directory was rolled back to a copy from run 1, so it has no record of run 2. Each row is
    // an index that a peer has seen in some run, and whether that proves the rollback.
    for (run_id, index, expected) in
        [(1, 50, false), (1, 100, true), (2, 100, true), (3, 200, false)]
    {
        assert_eq!(
            starts.find_rollback(&[(run_id, at(index))]).is_some(),
            expected,
            "run {run_id}"
        );
    }
}

#[test]
fn a_run_that_has_been_forgotten_shows_no_rollback() {
    let at = |index| Position { group: 1, directory: DirectoryId(5), index };
    let mut starts = Starts::default();
    for run_id in 0..2 * Starts::LEN_MAX as u64 {
        starts.begin(run_id, at(run_id));
    }

    assert_eq!(starts.find_rollback(&[(7, at(8))]), None);
}

#[test]
fn calls_have_a_fixed_encoding() {
    let position = Position { group: 1, directory: DirectoryId(5), index: 100 };
    let from = waiting("a", "ab");
    let call = Call { from, purpose: Purpose::Join, proof: Vec::new(), dialled: "b:1".into() };
    let answer =
        Answer { from: member("b", "ab", 7, true), verdict: Verdict::Linked(vec![(1, position)]) };
    let mut positions = PeerPositions::default();
    positions.record(NodeId(2), 1, &[position]);

    let mut starts = Starts::default();
    starts.begin(1, position);

    let samples = [call.encode(), answer.encode(), positions.encode(), starts.encode()];
    golden::assert_matches(codec::FORMAT, "calls.txt", &samples[..2]);
    golden::assert_matches(codec::FORMAT, "positions.txt", &samples[2..]);
    assert_eq!(Call::decode(&samples[0]).unwrap(), call);
    assert_eq!(Answer::decode(&samples[1]).unwrap(), answer);
    assert!(Call::decode(&samples[1]).is_err());
}
