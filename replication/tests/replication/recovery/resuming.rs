//! A replica that a disk error has stopped continues by itself, without being reopened.

use crate::common::resuming::*;

#[test]
fn a_leader_whose_disk_fails_stops_leading_and_resumes() {
    fail_the_disk_of_the_leader();
}

#[test]
fn a_resumed_replica_has_saved_its_vote() {
    fail_to_save_a_vote(1);
    lead_after_failing_to_save_a_vote(1);
}

#[test]
fn replicas_resume_after_errors_at_any_time() {
    let seeds = std::env::var("STRANDLINE_SEEDS").map_or(6, |seeds| seeds.parse().unwrap());
    let run = |seed| {
        println!("seed {seed}");
        fail_disks_at_random(seed)
    };
    assert!((1..=seeds).map(run).sum::<usize>() > 0, "no replica has stopped");
}

#[test]
#[ignore = "slow"]
fn a_follower_resumes_after_an_error_in_any_step_of_a_snapshot() {
    let mut stops = 0;
    for offset in (0..).step_by(crate::common::stride()) {
        let mut cluster = cluster(&[1, 2, 3], 1);
        let (leader, follower) = cluster.elect_with_follower();
        cluster.isolate(follower);
        cluster.write_rounds(leader, 100, &[&[1; 2000]]);
        cluster.heal();

        let disk = cluster.disk(follower).clone();
        disk.fail_writes_from(disk.operations() + offset, u64::MAX);
        cluster.rounds(60);
        if disk.counters().faults == 0 {
            break;
        }
        stops += usize::from(cluster.replica(follower).has_stopped());
        recover(&mut cluster);
        cluster.reopen(follower, true);
        cluster.settle();
    }
    assert!(stops > 0);
}
