//! Checks that each deliberate replication bug (canary) is caught within its budget of seeds.
//!
//! Canaries are not compiled into release builds, so this test is empty there.
//!
//! The test enables one canary at a time, and runs its scenario with successive seeds until one
//! panics. Most scenarios have no assertion of their own. `Cluster` panics if a term has two
//! leaders, replicas apply different entries, a read is stale or an acknowledged entry is missing.
//!
//! A *round* ticks every node once and advances the network and the disks. In `crash` and `reopen`,
//! `true` cuts the power and `false` kills only the process. `chance(n)` means `n` in 1,000.
#![cfg(any(feature = "canary", debug_assertions))]
#![allow(clippy::unwrap_used)]

#[path = "replication/common/mod.rs"]
mod common;

use std::collections::BTreeSet;
use std::panic::catch_unwind;

use common::groups::Groups;
use common::script::replicas::Replicas;
use common::script::run_one;
use common::{
    Cluster, corrupt_log, full_disks, joining, member_rules, options, reads, resuming, set,
    slow_disks, takeover, upgrades, workload,
};
use strandline_disk::canary;
use strandline_disk::simulated::Survival;
use strandline_replication::{
    Body, Envelope, Event, MemberRole, MembershipChange, ReplicaId, Role, VoteKind,
};

type Checker = fn(u64);

/// Three replicas that have elected a leader and are idle. Also returns the leader.
fn idle_cluster(seed: u64) -> (Cluster, u64) {
    let mut cluster = Cluster::new(3, seed);
    let leader = cluster.elect();
    cluster.rounds(20);
    (cluster, leader)
}

fn lost_logs(title: &str, seed: u64) {
    run_one::<Replicas>("lost_logs", title, seed);
}

fn cluster_map(title: &str) {
    run_one::<Groups>("cluster_map", title, 0);
}

fn random(seed: u64) {
    workload::run(seed);
}

fn outdated_log(seed: u64) {
    common::outdated_files::put_back_a_log_behind_the_tables(
        seed,
        common::outdated_files::OldLog::Shorter,
    );
}

/// The leader has space, but both followers run out of it.
fn full_followers(seed: u64) {
    full_disks::fill_and_empty(&[2, 3], seed);
}

/// Leaders are repeatedly partitioned with entries that no other replica has.
fn divergence(seed: u64) {
    let (mut cluster, _) = idle_cluster(seed);
    for _ in 0..8 {
        let leader = cluster.await_any_leader();
        let others = cluster.others(leader);
        // One follower may stay connected.
        let unreachable = others[cluster.random.index(2)];
        match cluster.random.chance(500) {
            true => cluster.isolate(leader),
            false => cluster.cut.extend([(leader, unreachable), (unreachable, leader)]),
        }
        for _ in 0..cluster.random.below(4) {
            let value = cluster.token.to_le_bytes();
            cluster.propose(leader, &[&value]);
        }
        for _ in 0..cluster.random.below(40) {
            cluster.round();
        }
        if cluster.random.chance(300) {
            let power_cut = cluster.random.chance(500);
            cluster.reopen(leader, power_cut);
        }
        for id in others {
            for _ in 0..cluster.random.below(4) {
                let value = cluster.token.to_le_bytes();
                cluster.propose(id, &[&value]);
            }
        }
        let rounds = cluster.random.index(4);
        cluster.rounds(rounds);
        cluster.heal();
        let rounds = cluster.random.index(20);
        cluster.rounds(rounds);
    }
    cluster.settle();
}

/// Figure 8 of the Raft paper. A leader replicates an entry of an older term to a majority, and
/// fails before an entry of its own term follows. The next leader has neither. Each message carries
/// one entry, and messages are delivered one at a time.
fn figure_8(seed: u64) {
    let mut cluster = Cluster::of(&[1, 2, 3], seed, |options| options.message_len_max = 1);
    cluster.elect();
    cluster.rounds(20);
    for _ in 0..12 {
        let first = cluster.await_any_leader();
        let others = cluster.others(first);
        cluster.isolate(first);
        let value = cluster.token.to_le_bytes();
        cluster.propose(first, &[&value]);
        cluster.turn_disks();
        // A second leader appends its first entry and is partitioned before replicating it.
        let mut second = None;
        for _ in 0..400 {
            let leads = |id: &u64| cluster.status(*id).role == Role::Leader;
            second = others.iter().copied().find(leads);
            if second.is_some() {
                break;
            }
            let id = others[cluster.random.index(2)];
            cluster.step(id, Event::Tick);
            for _ in 0..4 {
                cluster.deliver_one();
                cluster.turn_disks();
            }
        }
        let Some(second) = second else { continue };
        let third = *others.iter().find(|id| **id != second).unwrap();
        cluster.isolate(second);
        cluster.turn_disks();
        cluster.queue.clear();
        // The first leader returns and is elected by the third replica.
        for pair in [(first, third), (third, first)] {
            cluster.cut.remove(&pair);
        }
        let steps = cluster.random.below(300);
        for _ in 0..steps {
            let id = if cluster.random.chance(800) { first } else { third };
            cluster.step(id, Event::Tick);
            for _ in 0..2 {
                cluster.deliver_one();
                cluster.turn_disks();
            }
        }
        cluster.heal();
        // The first leader is cut off at a random point. If it has counted its old entry as
        // committed too early, the second leader can now overwrite a committed entry.
        cluster.isolate(first);
        cluster.queue.clear();
        cluster.rounds(60);
        cluster.heal();
        cluster.rounds(40);
    }
    cluster.settle();
}

/// Two candidates that cannot reach each other campaign in the same term. The third replica loses
/// power after each vote that it grants.
fn double_vote(seed: u64) {
    let (mut cluster, _) = idle_cluster(seed);
    for _ in 0..6 {
        for id in 1..=3 {
            cluster.reopen(id, true);
            // A replica must apply its committed membership entries before it can campaign.
            cluster.step(id, Event::LogMoved);
        }
        let voter = 1 + cluster.random.below(3);
        let others = cluster.others(voter);
        cluster.cut.extend([(others[0], others[1]), (others[1], others[0])]);
        for id in &others {
            cluster.step(*id, Event::Campaign);
        }
        let mut given = BTreeSet::new();
        for _ in 0..40 {
            cluster.deliver_oldest();
            let mut is_new = false;
            for Envelope { from, to, message, .. } in &cluster.queue {
                let is_vote = matches!(
                    message.body,
                    Body::VoteAnswer { kind: VoteKind::Real, granted: true, .. }
                );
                is_new |= is_vote && from.0 == voter && given.insert((*to, message.term));
            }
            if is_new {
                cluster.reopen(voter, true);
            }
        }
        cluster.heal();
        cluster.rounds(40);
    }
    cluster.settle();
}

/// The leader fails before its followers learn the commit index, and its successor is asked to read
/// at once.
fn early_reader(seed: u64) {
    let (mut cluster, leader) = idle_cluster(seed);
    let token = cluster.propose(leader, &[b"acknowledged"]);
    while !cluster.acknowledged.contains(&token) {
        cluster.deliver_one();
        cluster.turn_disks();
    }
    cluster.queue.clear();
    cluster.isolate(leader);
    for _ in 0..60 {
        for id in (1..=3).filter(|id| *id != leader) {
            cluster.step(id, Event::Tick);
        }
        for _ in 0..4 {
            cluster.deliver_one();
            for id in (1..=3).filter(|id| *id != leader) {
                cluster.read(id);
            }
        }
        cluster.turn_disks();
    }
    cluster.heal();
    cluster.settle();
}

/// The leader's disk is slow, so only one follower has synced its entry when it loses power.
fn unsynced_leader(seed: u64) {
    unsynced(seed, true);
}

/// The only connected follower has a slow disk and then loses power.
fn unsynced_follower(seed: u64) {
    unsynced(seed, false);
}

/// Only the leader and one follower are connected. One of them has a slow disk and loses power, and
/// must then form a quorum with the third replica.
fn unsynced(seed: u64, stalls_leader: bool) {
    let (mut cluster, leader) = idle_cluster(seed);
    let others = cluster.others(leader);
    let (stalled, healthy) = match stalls_leader {
        true => (leader, others[0]),
        false => (others[0], leader),
    };
    cluster.isolate(others[1]);
    let disk = cluster.disk(stalled).clone();
    disk.set_survival(Survival::NOTHING);
    cluster.slow = stalled;
    cluster.propose(leader, &[b"precious"]);
    let patience = 1 + cluster.random.below(6);
    for _ in 0..patience {
        cluster.step(leader, Event::Tick);
        cluster.exchange();
    }
    cluster.reopen(stalled, true);
    cluster.slow = 0;
    cluster.heal();
    // Cut off the only replica that is sure to have the entry. If it was acknowledged without a
    // second durable copy, the other two now overwrite it.
    cluster.isolate(healthy);
    cluster.rounds(60);
    for id in 1..=3 {
        cluster.propose(id, &[b"other"]);
    }
    cluster.rounds(20);
    cluster.heal();
    cluster.settle();
}

/// A partitioned leader whose clock has stopped receives reads after it has been deposed.
fn deposed_reader(seed: u64) {
    let (mut cluster, leader) = idle_cluster(seed);
    cluster.isolate(leader);
    let others = cluster.others(leader);

    // The two others split their votes in one election of ten, and each split doubles the timeout.
    for _ in 0..200 {
        for id in others.iter().copied() {
            cluster.step(id, Event::Tick);
        }
        cluster.exchange();
        for id in others.iter().copied() {
            cluster.propose(id, &[b"newer"]);
        }
        cluster.read(leader);
    }
    assert!(!cluster.acknowledged.is_empty());
    cluster.heal();
    cluster.settle();
}

/// Two of three voters are replaced in one change, while the old and new voters are partitioned.
fn joint(seed: u64) {
    let (mut cluster, leader) = idle_cluster(seed);
    cluster.add(options(4, &[], seed));
    cluster.add(options(5, &[], seed));
    let gone = cluster.others(leader);
    for id in [4, 5] {
        cluster.change(vec![set(id, MemberRole::Learner)]);
        cluster.rounds(30);
    }
    let mut changes = vec![set(4, MemberRole::Voter), set(5, MemberRole::Voter)];
    changes.extend(gone.iter().map(|id| MembershipChange::Remove(ReplicaId(*id))));
    cluster.change(changes);
    for _ in 0..cluster.random.below(8) {
        cluster.exchange();
    }
    for from in gone.iter().copied() {
        for to in [leader, 4, 5] {
            cluster.cut.extend([(from, to), (to, from)]);
        }
    }
    for at in 0..100_u32 {
        for id in 1..=5 {
            cluster.propose(id, &[&at.to_le_bytes(), &id.to_le_bytes()]);
        }
        cluster.round();
    }
    cluster.heal();
    cluster.rounds(50);
    for id in 1..=5 {
        cluster.note(id);
    }
    cluster.check_acknowledged();
}

/// A follower loses power during or after a snapshot transfer.
fn snapshot(seed: u64) {
    let mut cluster =
        Cluster::of(&[1, 2, 3], seed, |options| options.retention_bytes_max = 128 << 10);
    let (leader, away) = cluster.elect_with_follower();
    cluster.isolate(away);
    cluster.write_rounds(leader, 150, &[&[5; 1000]]);
    cluster.heal();
    cluster.disk(away).set_survival(Survival::NOTHING);
    let rounds = cluster.random.index(60);
    cluster.rounds(rounds);
    cluster.reopen(away, true);
    cluster.settle();
}

/// A follower needs a snapshot while writes go on, so the leader has applied more than it has flushed.
fn snapshot_during_writes(seed: u64) {
    let mut cluster =
        Cluster::of(&[1, 2, 3], seed, |options| options.retention_bytes_max = 128 << 10);
    let (leader, away) = cluster.elect_with_follower();
    cluster.isolate(away);
    cluster.write_rounds(leader, 150, &[&[5; 1000]]);
    cluster.heal();
    cluster.write_rounds(leader, 30, &[b"later"]);
    cluster.settle();
}

/// A partitioned leader loses power as it starts its second segment, and the end of its first is
/// corrupt. Neither the corrupt entries nor those just before them were committed.
fn corrupt_uncommitted_entries(seed: u64) {
    let (mut cluster, first) = idle_cluster(seed);
    for _ in 0..cluster.random.below(4) {
        cluster.propose(first, &[b"before"]);
        cluster.round();
    }
    cluster.isolate(first);
    for _ in 0..8 + cluster.random.below(10) {
        cluster.propose(first, &[&[7; 1000]]);
        cluster.turn_disks();
        cluster.replica(first).engine().work().unwrap();
    }
    cluster.propose(first, &[&[8; 1000]]);
    for _ in 0..cluster.random.below(4) {
        cluster.disk(first).complete_one();
        cluster.step(first, Event::LogMoved);
    }
    cluster.crash(first, true);
    let start = 4096 * (4 + cluster.random.below(10));
    corrupt_log::blocks(&cluster, first, 1, start..60 << 10);
    cluster.heal();
    cluster.queue.clear();
    cluster.await_any_leader();
    for _ in 0..20 {
        let leader = cluster.leader().unwrap();
        cluster.propose(leader, &[b"committed"]);
        cluster.rounds(2);
    }
    // A new leader knows nothing about the first leader's log.
    let leader = cluster.leader().unwrap();
    let other = (1..=3).find(|id| ![first, leader].contains(id)).unwrap();
    cluster.transfer(leader, other);
    cluster.open(first).unwrap();
    cluster.await_valid_log(first);
    cluster.settle();
}

/// Each canary's name, its budget of seeds, and the scenario that must catch it.
const CANARIES: &[(&str, u64, Checker)] = &[
    ("raft/leader-counts-unsynced", 1_000, unsynced_leader),
    ("raft/follower-acknowledges-unsynced", 500, unsynced_follower),
    ("raft/vote-not-persisted", 2_000, double_vote),
    ("raft/vote-answered-before-sync", 1, slow_disks::vote_slowly),
    ("raft/term-not-persisted", 100, random),
    ("raft/conflict-not-truncated", 10_000, divergence),
    ("raft/previous-term-not-checked", 50, divergence),
    ("raft/old-term-committed-by-counting", 2_000, figure_8),
    ("raft/applied-before-committed", 50, random),
    ("engine/snapshot-not-synced", 500, snapshot),
    ("engine/snapshot-newer-than-data", 20, snapshot_during_writes),
    ("raft/log-trimmed-too-far", 500, random),
    ("raft/stale-read-on-deposed-leader", 50, deposed_reader),
    ("raft/read-before-first-commit", 50, early_reader),
    ("raft/read-before-apply", 2_000, random),
    ("raft/read-answered-by-minority", 1, reads::read_in_a_minority),
    ("raft/read-answered-for-learner", 1, reads::read_on_a_learner),
    ("raft/read-answered-by-half-of-joint", 1, reads::read_in_half_of_a_joint_membership),
    ("raft/read-answered-before-first-commit", 1, reads::read_before_the_first_commit),
    ("raft/read-answered-outside-term", 1, reads::ask_outside_the_term),
    ("raft/read-confirmed-by-earlier-answer", 1, reads::delay_an_answer),
    ("raft/read-id-reused", 1, reads::delay_an_answer_past_a_restart),
    ("raft/read-request-confirms-other-reads", 1, reads::delay_a_request),
    ("raft/joint-quorum-as-one-majority", 1_000, joint),
    ("cluster/empty-disk-votes", 1, |_| cluster_map("An empty disk does not vote")),
    ("raft/election-by-half", 50, random),
    ("raft/repaired-behind-another-term", 100, corrupt_uncommitted_entries),
    ("raft/members-forgotten", 10, |seed| lost_logs("A replica that lost a membership", seed)),
    ("raft/conditional-vote-counted", 50, |seed| lost_logs("The followers elect nobody", seed)),
    ("raft/hard-state-written-once", 10, |seed| {
        run_one::<Replicas>("corruption", "A corrupt slot", seed)
    }),
    ("raft/removed-candidate-gets-vote", 10, |seed| lost_logs("A removed node", seed)),
    ("raft/uninformed-candidate-gets-vote", 10, |seed| lost_logs("A node that still", seed)),
    ("group/old-member-not-fenced", 1, |_| cluster_map("Old members are fenced")),
    ("group/newer-survivor-keeps-data", 1, |_| cluster_map("A survivor that is ahead")),
    ("group/refused-forward-executed", 1, |_| member_rules::overtake_a_forward()),
    ("group/admitted-forward-refused", 1, |_| member_rules::query_a_slow_write()),
    ("group/broadcast-gap-ignored", 1, |_| member_rules::lose_broadcasts()),
    ("group/broadcast-recipient-ignored", 1, |_| member_rules::broadcast_to_a_successor()),
    ("group/closed-with-forwards", 1, |_| member_rules::stop_a_follower()),
    ("group/closed-as-leader", 1, |_| member_rules::stop_a_leader()),
    ("group/leaving-node-forwards", 1, |_| member_rules::write_on_a_leaving_node()),
    ("group/notice-held-from-client", 1, |_| member_rules::hold_notices()),
    ("group/impaired-node-preferred", 1, |_| takeover::hang_the_preferred_leader(2)),
    ("group/impaired-node-takes-over", 1, |_| takeover::impair_all_nodes()),
    ("group/abandoned-round-appended", 1, |_| takeover::hang_the_only_node()),
    ("group/repeated-command-hurried", 1, |_| takeover::run_slow_commands()),
    ("group/slow-commands-not-learned", 1, |_| takeover::run_slow_commands()),
    ("group/slow-command-interrupted", 1, |_| takeover::run_slow_commands()),
    ("group/hung-executor-triggered", 1, |_| takeover::elect_a_hung_node()),
    ("raft/full-followers-ignored", 1, full_followers),
    ("raft/full-follower-takes-all", 1, full_disks::outrun_the_report_of_a_follower),
    ("raft/writers-outrun-snapshot", 1, common::transfers::outrun_a_transfer),
    ("raft/failed-snapshot-retried-at-once", 1, common::transfers::fail_to_stage_snapshots),
    ("group/slow-voters-ignored", 1, |_| common::throttling::follow_a_slow_voter()),
    ("group/limping-voter-sets-pace", 1, |_| common::throttling::outrun_a_limping_voter()),
    ("raft/limping-peer-holds-writers", 1, common::transfers::outrun_a_limping_peer),
    ("raft/forgotten-vote-unnoticed", 1, common::outdated_files::forget_a_vote),
    ("raft/forgotten-term-repeated", 1, common::outdated_files::forget_a_term),
    ("raft/outdated-log-discarded", 1, outdated_log),
    ("raft/leads-in-unsaved-term", 1, slow_disks::elect_a_sole_voter),
    ("raft/pre-vote-counted-as-vote", 1, slow_disks::mix_a_late_vote_with_a_pre_vote),
    ("raft/stalled-leader-silent", 1, slow_disks::stall_the_leader),
    ("raft/hung-leader-stays", 1, slow_disks::stall_the_leader),
    ("group/equally-slow-node-takes-over", 1, |_| slow_disks::slow_down_all_disks()),
    ("group/hung-disk-not-announced", 1, |_| slow_disks::hang_the_disks_of_the_followers()),
    ("group/slow-command-counts-as-read", 1, |_| takeover::queue_behind_a_command()),
    ("group/slow-store-keeps-leading", 1, |_| takeover::queue_behind_a_command()),
    ("group/slow-stores-take-turns", 1, |_| {
        assert_eq!(slow_disks::write_without_flushes(&[1, 2, 3]), []);
    }),
    ("group/large-write-excuses-hung-disk", 1, |_| slow_disks::hang_the_leader_in_a_large_write()),
    ("group/slow-disk-blames-majority", 1, |_| slow_disks::blame_a_slow_disk()),
    ("raft/never-resumes", 1, |_| resuming::fail_the_disk_of_the_leader()),
    ("raft/stopped-leader-leads", 1, |_| resuming::fail_the_disk_of_the_leader()),
    ("raft/resumed-without-hard-state", 1, resuming::lead_after_failing_to_save_a_vote),
    ("group/stopping-nodes-take-turns", 1, |_| member_rules::resign_together()),
    ("group/held-write-unknown", 1, |_| slow_disks::hold_a_write_on_hung_disks()),
    ("group/slow-disk-not-announced", 1, |_| slow_disks::wait_for_the_vote_of_a_slow_node()),
    ("raft/stalled-entries-kept", 1, full_disks::a_stalled_follower_learns_of_a_new_leader),
    ("raft/stalled-follower-silent", 1, full_disks::a_stalled_follower_keeps_its_leader_in_office),
    (
        "raft/stalled-follower-ignores-snapshot",
        1,
        full_disks::a_stalled_follower_fetches_a_snapshot,
    ),
    ("cluster/version-raised-without-all-nodes", 1, upgrades::raise_beside_an_old_or_silent_node),
    ("cluster/version-activated-early", 100, upgrades::raise_under_faults),
    ("cluster/old-program-takes-part", 1, upgrades::raise_under_faults),
    ("cluster/founded-with-two-stores", 1, joining::two_nodes_with_data_found_no_cluster),
    ("cluster/init-ignores-data", 1, joining::init_spares_a_node_with_data),
    ("cluster/failed-call-ignored", 1, joining::init_waits_for_a_node_whose_handshake_fails),
    ("cluster/dead-cluster-captures-node", 1, joining::a_called_node_prefers_the_living_cluster),
    ("cluster/stranger-captures-node", 1, joining::a_called_node_does_not_follow_a_stranger),
    ("cluster/stalled-process-displaced", 1, joining::a_clone_waits_for_a_stalled_process),
];

#[test]
#[ignore = "slow"]
fn every_canary_is_caught_within_its_budget() {
    // A canary is caught by a panic, whose message is printed below.
    std::panic::set_hook(Box::new(|_| {}));
    let only = std::env::var("STRANDLINE_CANARY").ok();
    let mut missed = Vec::new();
    for &(name, budget, checker) in CANARIES {
        if only.as_ref().is_some_and(|only| only != name) {
            continue;
        }
        canary::switch_on(name);
        let found = (1..=budget).find_map(|seed| {
            let panic = catch_unwind(|| checker(seed)).err()?;
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
            Some((seed, text.unwrap_or_default()))
        });
        canary::switch_off();
        match found {
            Some((seed, reason)) => {
                let reason: String = reason.chars().take(160).collect();
                println!("canary {name}: caught at seed {seed}: {}", reason.replace('\n', " "));
            }
            None => missed.push((name, budget)),
        }
    }

    let _ = std::panic::take_hook();

    // Without a canary all of them pass. The other test program shows that for the scripts.
    let checkers: [Checker; 23] = [
        random,
        joint,
        snapshot,
        snapshot_during_writes,
        divergence,
        figure_8,
        double_vote,
        early_reader,
        unsynced_leader,
        unsynced_follower,
        deposed_reader,
        corrupt_uncommitted_entries,
        common::transfers::outrun_a_transfer,
        common::transfers::outrun_a_limping_peer,
        common::outdated_files::forget_a_vote,
        common::outdated_files::forget_a_term,
        outdated_log,
        joining::two_nodes_with_data_found_no_cluster,
        joining::init_spares_a_node_with_data,
        joining::init_waits_for_a_node_whose_handshake_fails,
        joining::a_called_node_prefers_the_living_cluster,
        joining::a_called_node_does_not_follow_a_stranger,
        joining::a_clone_waits_for_a_stalled_process,
    ];
    for checker in checkers {
        for seed in 1..=5 {
            checker(seed);
        }
    }
    assert!(missed.is_empty(), "missed, with their budgets: {missed:?}");
}
