//! Runs a proposer against a real request handler, to test abandoned commands, stored replies and
//! the time of commands. Each rule has a canary, which is a deliberate bug that its test must
//! notice.

mod in_flight;
mod ordered_sessions;
mod stale_handles;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_disk::SimulatedDisk;
use strandline_disk::runtime::Wait;
use strandline_engine as engine;
use strandline_engine::{Entry, EntryHeader, Index, Read};
use strandline_node::{Failure, NodeId, Refusal, Waiter};
use strandline_replication::group::{Application, DelayReport, Proposal, TimeUncertainty};

use super::format::{Body, INTERNAL, Outcome, body_of, decode_request};
use super::handler::tests::Log;
use super::handler::{HandlerState, RequestHandler};
use super::host::{Host, RealHost};
use super::proposer::{Proposer, Ticket};
use crate::commit::command;
use crate::commit::command::Command;
use crate::commit::{Action, Write, lock};
use crate::{CommandError, Error, Leadership, Result};

const HOUR_MS: u64 = 3_600_000;

/// A group whose leader answers each command with the command itself, or dies if that is `fatal`.
struct Group {
    log: Log,
    now_ms: Mutex<u64>,
    uncertainty: Mutex<TimeUncertainty>,
    deaths: AtomicU32,
    spare_voters: Mutex<usize>,
    /// While this is `Some`, it takes all proposals, which thus get no reply.
    held: Mutex<Option<Vec<Proposal>>>,
    backlog: Mutex<u64>,
    /// The number of proposals that have reached the log.
    proposals: AtomicU32,
}

struct Node(NodeId, Arc<Group>);

impl Host for Node {
    fn archiver(
        self: Arc<Self>,
        _: &strandline_backup::Target,
        _: super::host::ReadEpochs,
    ) -> strandline_backup::Result<strandline_backup::Archiver> {
        unreachable!("these tests take no backups")
    }

    fn backup_candidates(&self) -> Vec<NodeId> {
        Vec::new()
    }

    fn publish_backups(&self, _: &str, _: &strandline_backup::schedule::Status) {}

    fn real(&self) -> Option<&RealHost> {
        None
    }

    fn id(&self) -> NodeId {
        self.0
    }

    fn engine(&self) -> &engine::Engine {
        &self.1.log.db
    }

    fn now_ms(&self) -> u64 {
        *lock(&self.1.now_ms)
    }

    fn time_uncertainty(&self) -> TimeUncertainty {
        *lock(&self.1.uncertainty)
    }

    fn submit(&self, _: u64, mut entries: Vec<Vec<u8>>, waiter: Waiter) {
        let mut held = lock(&self.1.held);
        if let Some(held) = &mut *held {
            return held.push(Proposal { entries, waiter });
        }

        for bytes in &mut entries {
            let entry = Entry::decode(Index(0), bytes).unwrap();
            if let Some(Body::Command { bytes: command, .. }) = body_of(&entry) {
                // The limit ends the test if the command is never abandoned.
                if command == b"fatal" && self.1.deaths.fetch_add(1, Ordering::Relaxed) < 9 {
                    return waiter.fail(Failure::Refused(Refusal::LeaderLost));
                }

                let mut result = decode_request(&entry).unwrap().0.prefix(entry.header, 0);
                Body::Result { outcome: Outcome::Done, detail: command, batch: &[] }
                    .encode_into(&mut result);
                *bytes = result;
            }
            EntryHeader::stamp_time(bytes, self.now_ms()).unwrap();
        }
        self.1.proposals.fetch_add(1, Ordering::Relaxed);
        self.1.log.propose(&entries.iter().map(Vec::as_slice).collect::<Vec<_>>(), waiter);
    }

    fn flush(&self) {}

    fn catch_up(&self, _: Duration) -> Wait<'_, Result<()>> {
        unreachable!("the proposer does not read")
    }

    fn progress(&self) -> Wait<'_> {
        Box::pin(std::future::ready(()))
    }

    fn role_change(&self) -> Wait<'_> {
        unreachable!("the proposer does not follow elections")
    }

    fn committed(&self) -> Result<Index> {
        Ok(self.engine().applied())
    }

    fn apply_backlog(&self) -> u64 {
        *lock(&self.1.backlog)
    }

    fn spare_voters(&self) -> usize {
        *lock(&self.1.spare_voters)
    }

    fn leadership(&self) -> Result<Leadership> {
        Ok(Leadership { is_leader: false, leader: None, term: 0 })
    }

    fn delays(&self) -> DelayReport {
        DelayReport::default()
    }

    fn has_stopped(&self) -> bool {
        false
    }

    fn is_removed(&self) -> bool {
        false
    }

    fn failure(&self) -> Option<Error> {
        None
    }

    fn explain(&self, refusal: Refusal) -> Error {
        strandline_node::Error::from(refusal).into()
    }
}

impl Group {
    fn open(disk: &Arc<SimulatedDisk>) -> Arc<Self> {
        Arc::new(Self {
            log: Log::open(disk),
            now_ms: HOUR_MS.into(),
            uncertainty: Mutex::default(),
            deaths: 0.into(),
            spare_voters: 1.into(),
            held: Mutex::default(),
            backlog: Mutex::default(),
            proposals: 0.into(),
        })
    }

    fn start_process(self: &Arc<Self>, node: u64) -> Process {
        self.start_with_timeout(node, Duration::from_secs(60))
    }

    fn start_with_timeout(self: &Arc<Self>, node: u64, timeout: Duration) -> Process {
        let host = Arc::new(Node(NodeId(node), Arc::clone(self)));
        let proposer = Proposer::new(host, timeout);
        let running = Arc::clone(&proposer);
        std::thread::spawn(move || running.run());
        Process(proposer)
    }

    /// Returns the number of stored replies, and their bytes.
    fn replies(&self) -> (usize, usize) {
        let view = self.log.db.view();
        let rows = Read::range(&view, INTERNAL, engine::Range::all()).map(Result::unwrap);
        let replies = rows.filter(|(key, _)| key.len() == 16);
        replies.fold((0, 0), |(count, len), (_, reply)| (count + 1, len + reply.len()))
    }
}

/// A process of a node. Dropping it is like a crash, which leaves its session open.
struct Process(Arc<Proposer>);

impl Process {
    fn submit(&self, command: &[u8]) -> (Arc<Command>, Ticket) {
        let command = Arc::new(Command::new(command.into(), 0));
        let write = Arc::new(Write::durable(Action::Command(Arc::clone(&command))));
        (command, self.0.push(write, |_| ()).unwrap())
    }

    fn execute(&self, bytes: &[u8]) {
        let (command, ticket) = self.submit(bytes);
        ticket.wait().unwrap();
        assert!(command.reply().unwrap() == bytes);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.0.stop();
    }
}

#[test]
fn a_command_that_kills_two_leaders_is_abandoned_and_its_neighbours_are_not() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    let commands = [&b"before"[..], b"fatal", b"after"].map(|command| process.submit(command));

    let replies = commands.map(|(command, ticket)| {
        ticket.wait().unwrap();
        command.reply().map(<[u8]>::to_vec).map_err(Clone::clone)
    });
    let [Ok(before), Err(command::Failure::OfStore(error)), Ok(after)] = &replies else {
        panic!("{replies:?}")
    };
    assert_eq!([&before[..], after], [&b"before"[..], b"after"]);
    assert!(matches!(error, Error::Command(CommandError::Abandoned)), "{error:?}");
    assert_eq!(group.deaths.load(Ordering::Relaxed), 2);
}

#[test]
fn long_replies_are_released_and_closing_removes_the_rest() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    for _ in 0..12 {
        process.execute(&[7; 200_000]);
        assert!(group.replies().1 < 1_500_000);
    }

    process.execute(b"last");
    process.0.stop();
    process.0.close_session();
    assert_eq!(group.replies(), (0, 0));
}

#[test]
fn a_new_process_removes_the_replies_to_the_last_one_of_its_node() {
    let group = Group::open(&SimulatedDisk::new(1));
    for node in [1, 2, 1, 1, 2] {
        group.start_process(node).execute(b"only");
    }
    assert_eq!(group.replies().0, 2);
}

#[test]
fn an_erasure_deletes_the_replies_to_idle_and_dead_processes() {
    let group = Group::open(&SimulatedDisk::new(1));
    group.start_process(1).execute(b"to a dead process");
    let idle = group.start_process(2);
    idle.execute(b"first");
    idle.execute(b"second");

    let erasing = group.start_process(3);
    let last = erasing.0.stored_replies().unwrap();
    idle.execute(b"after the call");
    assert!(erasing.0.release_replies(&last).unwrap());
    assert_eq!(group.replies().0, 1);
    idle.execute(b"in the same session");
}

#[test]
fn the_session_of_a_process_that_has_long_been_idle_is_closed() {
    let group = Group::open(&SimulatedDisk::new(1));
    let idle = group.start_process(1);
    idle.execute(b"first");

    // Each opening sweeps. The first of these only finds that the session has been used.
    for expected in [2, 1] {
        *lock(&group.now_ms) += HOUR_MS;
        group.start_process(2).execute(b"other");
        assert_eq!(group.replies().0, expected);
    }
    idle.execute(b"in a new session");
}

#[test]
fn the_time_of_a_command_outlives_its_leader_and_a_restart() {
    for is_flushed in [false, true] {
        let disk = SimulatedDisk::new(1);
        let group = Group::open(&disk);
        group.start_process(1).execute(b"at one o'clock");
        if is_flushed {
            group.log.db.flush().unwrap();
        }
        disk.power_cut();

        let floor = |log: &Log| log.handler.machine.time_floor().lift(0);
        assert!(floor(&group.log) >= HOUR_MS && floor(&Log::open(&disk)) >= HOUR_MS);
    }
}

#[test]
fn a_reset_of_the_time_outlives_a_restart_and_reaches_a_replica_through_a_snapshot() {
    let floor = |handler: &HandlerState| handler.machine.time_floor().lift(0);
    for is_flushed in [false, true] {
        let disk = SimulatedDisk::new(1);
        let group = Group::open(&disk);
        let process = group.start_process(1);
        *lock(&group.now_ms) = 1000 * HOUR_MS;
        process.execute(b"too late");

        *lock(&group.now_ms) = HOUR_MS;
        let reset = Write::durable(Action::Request(Body::ResetTime.encode()));
        process.0.push(Arc::new(reset), |_| ()).unwrap().wait().unwrap();
        process.execute(b"at one o'clock");
        if is_flushed {
            group.log.db.flush().unwrap();
        }
        disk.power_cut();
        for handler in [&group.log.handler, &Log::open(&disk).handler] {
            assert!((HOUR_MS..2 * HOUR_MS).contains(&floor(handler)));
        }
    }

    let mut lagging = RequestHandler::new();
    lagging.shared().machine.time_floor().raise(1000 * HOUR_MS);
    lagging.restore(&RequestHandler::new().state()).unwrap();
    assert!(floor(&lagging.shared()) < HOUR_MS);
}

/// A canary is on for a whole process, so this runs the tests in another one.
#[test]
#[cfg(debug_assertions)]
fn the_canaries_of_commands_are_caught() {
    const IS_CHILD: &str = "STRANDLINE_TEST_COMMAND_CANARIES";
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.arg("the_canaries_of_commands").env(IS_CHILD, "1").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }

    let canaries: [(&str, fn()); 11] = [
        (
            "library/fatal-command-costs-majority",
            in_flight::a_fatal_command_among_many_is_abandoned_alone,
        ),
        (
            "library/lost-commands-repeated-singly",
            in_flight::many_commands_are_not_repeated_one_at_a_time_after_a_lost_leader,
        ),
        (
            "library/erasure-keeps-replies",
            an_erasure_deletes_the_replies_to_idle_and_dead_processes,
        ),
        (
            "library/replaced-session-kept",
            in_flight::a_write_that_was_given_up_cannot_follow_one_of_the_next_session,
        ),
        (
            "library/fatal-command-repeated",
            a_command_that_kills_two_leaders_is_abandoned_and_its_neighbours_are_not,
        ),
        ("library/replies-never-released", long_replies_are_released_and_closing_removes_the_rest),
        (
            "library/dead-session-kept",
            a_new_process_removes_the_replies_to_the_last_one_of_its_node,
        ),
        ("library/idle-session-kept", the_session_of_a_process_that_has_long_been_idle_is_closed),
        (
            "library/time-outlives-reset",
            a_reset_of_the_time_outlives_a_restart_and_reaches_a_replica_through_a_snapshot,
        ),
        (
            "library/clock-follows-new-leader",
            the_time_of_a_command_outlives_its_leader_and_a_restart,
        ),
        (
            "library/node-fault-becomes-result",
            crate::api::machine::tests::a_failed_read_is_not_the_result_of_a_command,
        ),
    ];
    for (canary, test) in canaries {
        strandline_disk::canary::switch_on(canary);
        assert!(std::panic::catch_unwind(test).is_err(), "{canary} is not caught");
    }
}

#[test]
fn a_guessed_time_neither_deletes_a_key_early_nor_shortens_its_life() {
    use crate::writer::Writer;
    use crate::writer::role::Role;

    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    let log = super::ReplicatedLog::new(Arc::clone(&process.0), Arc::clone(&group.log.handler));
    let replicated = Arc::new(log);
    let writer = Writer::new(group.log.db.clone(), replicated, &Default::default());
    let log = writer.role().replica().unwrap();
    let extend = |seconds| log.time_to_live(Duration::from_secs(seconds)).map(|ttl| ttl.as_secs());
    assert_eq!((writer.clock().confirmed_ms(), extend(5).unwrap()), (HOUR_MS, 5));

    *lock(&group.uncertainty) = TimeUncertainty { ahead_ms: 7000, behind_ms: 30_000 };
    assert_eq!(writer.clock().confirmed_ms(), HOUR_MS - 7000);
    assert_eq!([0, 60].map(|seconds| extend(seconds).unwrap()), [0, 90]);
    assert!(matches!(extend(5), Err(Error::Unavailable(_))));
}
