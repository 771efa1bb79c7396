//! Tests a process with many writes in flight, from the queue of async writes down to the log.

use std::time::Instant;

use strandline_engine::KeyspaceId;
use strandline_node::{Completion, LogId};

use super::*;
use crate::Options;
use crate::commit::history::WriteSet;
use crate::commit::key_locks::Claim;
use crate::roles::replica::ReplicatedLog;
use crate::roles::replica::format::Reply;
use crate::roles::replica::sessions::client::BACKLOG_LEN_MAX;
use crate::roles::replica::window::{WINDOW_SIZE_MAX, cost};
use crate::writer::Writer;
use crate::writer::queue::{Queue, Submitted};

fn put(key: usize) -> Arc<Write> {
    let mut batch = engine::Batch::new();
    batch.put(KeyspaceId::DEFAULT, &key.to_le_bytes(), &[0; 256]).unwrap();
    Arc::new(Write::durable(Action::Batch(batch)))
}

fn wait_until(is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() {
        assert!(began.elapsed() < Duration::from_secs(120), "the condition never holds");
        std::thread::sleep(Duration::from_millis(1));
    }
}

impl Group {
    fn hold(&self) {
        *lock(&self.held) = Some(Vec::new());
    }

    fn held_len(&self) -> usize {
        lock(&self.held).iter().flatten().map(|proposal| proposal.entries.len()).sum()
    }

    fn take_held(&self) -> Vec<Proposal> {
        lock(&self.held).take().unwrap()
    }

    fn log_proposals(self: &Arc<Self>, proposals: Vec<Proposal>) {
        for Proposal { entries, waiter } in proposals {
            Node(NodeId(1), Arc::clone(self)).submit(0, entries, waiter);
        }
    }

    fn has(&self, key: usize) -> bool {
        self.log.db.get(KeyspaceId::DEFAULT, &key.to_le_bytes()).unwrap().is_some()
    }
}

/// Returns the queue of async writes of a process whose session is open.
fn open_queue(group: &Group, process: &Process) -> Arc<Queue> {
    // A short timeout can pass on a busy machine.
    while process.submit(b"first").1.wait().is_err() {}

    let log = ReplicatedLog::new(Arc::clone(&process.0), Arc::clone(&group.log.handler));
    let writer = Writer::new(group.log.db.clone(), Arc::new(log), &Options::default());
    Arc::new(Queue::new(Arc::new(writer)))
}

#[test]
fn async_writes_fill_the_window_without_a_reply_and_further_ones_wait() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    let queue = open_queue(&group, &process);
    let window_len = WINDOW_SIZE_MAX / cost(&put(0));
    assert!(window_len >= 8192);

    // A lone write behind many others is proposed too, without any reply to those.
    group.hold();
    let mut writes = Vec::new();
    for end in [1, 1000, 1001, window_len, window_len + 100] {
        writes.extend((writes.len()..end).map(|key| queue.submit(put(key)).unwrap()));
        wait_until(|| group.held_len() == end.min(window_len));
    }

    // A write that waits for room is withdrawn with its future. One in flight is not.
    drop((writes.pop(), writes.remove(0)));
    group.log_proposals(group.take_held());
    let positions: Vec<_> = writes.into_iter().map(|write| write.wait().unwrap()).collect();
    assert!(positions.is_sorted_by(|earlier, later| earlier < later));
    assert!(group.has(0) && group.has(window_len + 98) && !group.has(window_len + 99));

    // Not even the reply to the first command is left.
    assert_eq!(group.replies(), (0, 0));
}

#[test]
fn a_process_keeps_fewer_writes_in_flight_while_its_replica_has_a_backlog() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    process.execute(b"first");
    *lock(&group.backlog) = 20_000;

    group.hold();
    let writes: Vec<_> = (0..60_000).map(|key| process.0.push(put(key), |_| ()).unwrap()).collect();
    process.0.settle_in_background(60_001);

    // Each step answers the oldest proposal, and waits until the process has noticed.
    let mut answered = 1;
    while answered < 45_000 {
        wait_until(|| group.held_len() > 0);
        let Proposal { entries, waiter } = lock(&group.held).as_mut().unwrap().remove(0);
        group.log.propose(&entries.iter().map(Vec::as_slice).collect::<Vec<_>>(), waiter);
        answered += entries.len() as u64;
        wait_until(|| process.0.settled() == answered);
    }
    assert!(group.held_len() <= BACKLOG_LEN_MAX);
    drop(writes);
}

#[test]
fn writes_that_wait_for_room_time_out_with_those_in_flight() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_with_timeout(1, Duration::from_millis(500));
    let queue = open_queue(&group, &process);

    // These are ten windows, each of which would otherwise be proposed, and time out by itself.
    group.hold();
    let mut batch = engine::Batch::new();
    batch.put(KeyspaceId::DEFAULT, b"", &vec![0; WINDOW_SIZE_MAX / 10]).unwrap();
    let large = Arc::new(Write::durable(Action::Batch(batch)));
    let writes: Vec<_> = (0..100).map(|_| queue.submit(Arc::clone(&large)).unwrap()).collect();

    let errors: Vec<_> = writes.into_iter().map(Submitted::wait).map(Result::unwrap_err).collect();
    assert!(matches!(errors.last(), Some(Error::Unavailable(_))), "{errors:?}");
    assert!(group.held_len() < 90);
}

#[test]
pub(super) fn many_commands_are_not_repeated_one_at_a_time_after_a_lost_leader() {
    for count in [1000, 100, 20] {
        let group = Group::open(&SimulatedDisk::new(1));
        let process = group.start_process(1);
        process.execute(b"first");

        group.hold();
        let commands: Vec<_> = (0..count).map(|_| process.submit(b"innocent")).collect();
        process.0.send();
        wait_until(|| group.held_len() == commands.len());
        for proposal in group.take_held() {
            proposal.waiter.fail(Failure::Refused(Refusal::LeaderLost));
        }

        for (command, ticket) in commands {
            ticket.wait().unwrap();
            command.reply().unwrap();
        }
        assert!(group.proposals.load(Ordering::Relaxed) < 10 + count / 25, "{count}");
    }
}

#[test]
fn a_full_disk_refuses_a_window_of_puts_at_once_and_takes_the_deletion_behind_them() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    process.0.push(put(0), |_| ()).unwrap().wait().unwrap();

    group.hold();
    let puts: Vec<_> = (1..1000).map(|key| process.0.push(put(key), |_| ()).unwrap()).collect();
    let mut batch = engine::Batch::new();
    batch.delete(KeyspaceId::DEFAULT, &0_usize.to_le_bytes()).unwrap();
    let deletion = process.0.push(Arc::new(Write::durable(Action::Batch(batch))), |_| ()).unwrap();
    process.0.send();

    // The puts are refused together, and then the first of them alone.
    for len in [1000, 1] {
        wait_until(|| group.held_len() == len);
        let held = lock(&group.held).replace(Vec::new());
        for proposal in held.unwrap() {
            proposal.waiter.fail(Failure::Refused(Refusal::DiskFull));
        }
    }
    wait_until(|| group.held_len() == 1);
    group.log_proposals(group.take_held());

    wait_until(|| !group.has(0));
    deletion.wait().unwrap();
    assert!(puts.into_iter().all(|put| matches!(put.wait(), Err(Error::DiskFull(_)))));
}

#[test]
fn a_committed_write_is_resolved_while_a_later_one_waits_for_a_key_lock() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    let queue = open_queue(&group, &process);
    group.hold();
    let first = queue.submit(put(1)).unwrap();
    wait_until(|| group.held_len() == 1);

    let key_locks = &group.log.handler.key_locks;
    let id = key_locks.new_id();
    let reads = WriteSet::of(&put(2)).to_set();
    key_locks.acquire(id, &Claim { reads, ..Claim::default() }, Duration::from_secs(3600));
    let blocked = queue.submit(put(2)).unwrap();

    group.log_proposals(group.take_held());
    first.wait().unwrap();
    assert!(!group.has(2));
    key_locks.release(id);
    blocked.wait().unwrap();
}

#[test]
pub(super) fn a_fatal_command_among_many_is_abandoned_alone() {
    // A group of five must keep its majority.
    for (count, spare_voters, deaths_max) in [(600, 1, 3), (40, 1, 3), (40, 2, 2), (128, 2, 2)] {
        let group = Group::open(&SimulatedDisk::new(1));
        *lock(&group.spare_voters) = spare_voters;
        let process = group.start_process(1);
        process.execute(b"first");

        let text = |position| if position == count / 2 { &b"fatal"[..] } else { b"innocent" };
        let commands: Vec<_> = (0..count).map(|position| process.submit(text(position))).collect();
        for (position, (command, ticket)) in commands.into_iter().enumerate() {
            ticket.wait().unwrap();
            assert_eq!(command.reply().is_err(), position == count / 2);
        }
        assert!(group.deaths.load(Ordering::Relaxed) <= deaths_max);
    }
}

#[test]
pub(super) fn a_write_that_was_given_up_cannot_follow_one_of_the_next_session() {
    let group = Group::open(&SimulatedDisk::new(1));
    let process = group.start_process(1);
    process.execute(b"first");

    // The outcome of the write is unknown, and its retry is refused for good.
    group.hold();
    let ticket = process.0.push(put(1), |_| ()).unwrap();
    process.0.send();
    let mut late = Vec::new();
    for failure in [Failure::Unknown, Failure::Refused(Refusal::DiskFull)] {
        wait_until(|| group.held_len() == 1);
        let proposal = lock(&group.held).as_mut().unwrap().remove(0);
        proposal.waiter.fail(failure);
        late = proposal.entries;
    }
    assert!(matches!(ticket.wait(), Err(Error::Unknown)));

    // The next write is told that its session is gone, although the replicas still have it.
    let ticket = process.0.push(put(2), |_| ()).unwrap();
    process.0.send();
    wait_until(|| group.held_len() == 1);
    let Waiter { tag, sink, .. } = group.take_held().remove(0).waiter;
    let replies = Reply::plain(Outcome::Expired, Index(1)).encode();
    sink.push(Completion { tag, replies, executed: 1, last: LogId::default(), failure: None });
    sink.wake();
    ticket.wait().unwrap();

    group.log.append(&[&late[0]]);
    assert!(group.has(2) && !group.has(1));
}
