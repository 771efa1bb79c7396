//! Checks that logged commands keep writing the same rows, and that divergence is detected.

use std::fmt::Write;

use strandline_replication::group::Machine;

use super::fixture::Fixture;
use crate::commands::table::COMMANDS;
use crate::encoding::databases::STATE_LEN;
use crate::state::behaviour::Behaviour;
use crate::state::consistency::CheckSchedule;
use crate::state::expiry::OPCODE_SWEEP;
use crate::state::machine::Shared;

const GOLDEN_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/behaviour-1.log");

/// Runs one line of the golden log, whose header explains the syntax.
fn run(fixture: &mut Fixture, line: &str) {
    fixture.now_ms += 100;
    if line == "cleanup" {
        fixture.propose(OPCODE_SWEEP, [&[][..]].into_iter());
        while fixture.reclaim() {}
        return;
    }
    let (start, repeated) = line.split_once(" ... ").unwrap_or((line, ""));
    let rest: Vec<_> = (0..500).map(|number| repeated.replace('#', &number.to_string())).collect();
    let reply = fixture.run(format!("{start} {}", rest.join(" ")).trim_end());
    assert!(!reply.starts_with('-'), "{line}: {reply}");
}

#[test]
fn the_golden_log_writes_the_same_rows() {
    let (mut fixture, mut updated) = (Fixture::new(), String::new());
    let golden = std::fs::read_to_string(GOLDEN_PATH).unwrap();
    for line in golden.lines() {
        if line.is_empty() || line.starts_with('#') {
            writeln!(updated, "{line}").unwrap();
            continue;
        }
        let (command, expected) = line.split_once(" => ").unwrap_or((line, ""));
        run(&mut fixture, command);
        let state = crc32fast::hash(&fixture.machine.state()[..STATE_LEN]);
        let found = format!("{:016x} {state:08x}", fixture.shared.consistency.checksums().running);
        assert!(expected.is_empty() || found == expected, "`{command}` writes different rows");
        writeln!(updated, "{command} => {found}").unwrap();
    }
    if updated != golden {
        assert!(std::env::var_os("UPDATE_GOLDEN").is_some(), "new lines need UPDATE_GOLDEN=1");
        std::fs::write(GOLDEN_PATH, updated).unwrap();
    }
}

#[test]
fn the_golden_log_covers_every_data_command() {
    let golden = std::fs::read_to_string(GOLDEN_PATH).unwrap();
    let groups = ["string", "bitmap", "generic", "hash", "list", "set", "sorted-set"];
    let groups = [&groups[..], &["stream", "hyperloglog", "geo"]].concat();
    let missing: Vec<_> = (COMMANDS.iter())
        .filter(|command| command.is_write() && !command.flags.contains(&"blocking"))
        .filter(|command| groups.contains(&command.group))
        .filter(|command| !golden.contains(&format!("\n{} ", command.name)))
        .map(|command| command.name)
        .collect();
    assert!(missing.is_empty(), "append {missing:?} to {GOLDEN_PATH}");
}

#[test]
fn a_replica_that_wrote_different_rows_stops_at_the_second_check() {
    let [mut leader, mut replica, mut faulty] = std::array::from_fn(|_| Fixture::new());
    let mut schedule = CheckSchedule::default();
    assert!(schedule.next(&leader.shared.consistency, 0).is_none());
    for round in 1..=2 {
        leader.run("rpush list a");
        replica.run("rpush list a");
        faulty.run(if round == 1 { "rpush list b" } else { "rpush list a" });
        let state = replica.machine.state();
        replica.machine.restore(&state).unwrap();
        let check = schedule.next(&leader.shared.consistency, round * 60_000).unwrap();
        leader.apply(&check).unwrap();
        replica.apply(&check).unwrap();
        assert_eq!(faulty.apply(&check).is_ok(), round == 1);
        assert_eq!(faulty.shared.consistency.check_readable().is_ok(), round == 1);
    }
    assert!(schedule.next(&leader.shared.consistency, 600_000).is_none(), "the leader is idle");
    faulty.machine.restore(&leader.machine.state()).unwrap();
    assert!(faulty.shared.consistency.check_readable().is_ok());
}

#[test]
fn a_state_with_a_newer_behaviour_version_is_refused() {
    let mut fixture = Fixture::new();
    let mut state = fixture.machine.state();
    state[STATE_LEN] += 1;
    let error = fixture.machine.restore(&state).unwrap_err();
    assert!(error.to_string().contains("behaviour version 2"), "{error}");
}

#[test]
fn the_version_is_raised_only_when_every_member_implements_it() {
    let release =
        |newest| Fixture::with(Shared { behaviour: Behaviour::up_to(newest), ..Shared::default() });
    let [mut leader, mut upgraded, mut downgraded] = [3, 2, 1].map(release);
    let behaviour = &leader.shared.behaviour;
    assert!(behaviour.can_upgrade() && !downgraded.shared.behaviour.can_upgrade());
    assert_eq!(behaviour.upgrade_entry([Some(2), Some(1)]), None);
    assert_eq!(behaviour.upgrade_entry([Some(2), None]), None);
    let upgrade = behaviour.upgrade_entry([Some(2), Some(3)]).unwrap();
    downgraded.machine.restore(&leader.machine.state()).unwrap();

    leader.apply(&upgrade).unwrap();
    assert_eq!(leader.shared.behaviour.upgrade_entry([Some(2), Some(3)]), None);
    upgraded.machine.restore(&leader.machine.state()).unwrap();
    assert_eq!([&leader, &upgraded].map(|node| node.shared.behaviour.current()), [2, 2]);
    let error = downgraded.apply(&upgrade).unwrap_err();
    assert!(error.to_string().contains("behaviour version 2"), "{error}");
}
