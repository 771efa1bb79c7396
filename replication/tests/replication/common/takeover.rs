//! Leaders whose executors cannot run commands. `group/takeover.rs` and `canaries.rs` run these.
//!
//! A key that starts with `!` is a command. The test executor logs it unchanged, unless its node is
//! impaired. It blocks on a command that contains `slow` until the test resumes it, and takes one that
//! contains `again` for a repetition. One that contains `cold` blocks in a read of the disk. Node 1
//! leads at first, and is the preferred leader.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use strandline_disk::blocking;
use strandline_engine::{Changes, ENTRY_HEADER_LEN, Engine, Entry, Result, View};
use strandline_replication::Body;
use strandline_replication::cluster::{MapChange, Mode};
use strandline_replication::group::{
    AdminCommand, Application, Executor, ExecutorHealth, Failure, Impairment, Input, NodeId, Now,
    PeerMessage, Progress, Refusal, ReplyBuffer, Round, Work,
};

use super::command;
use super::groups::{GROUP, Groups, Keys};

/// The ticks in a second.
const SECOND: usize = 100;

/// The state of one node's program.
#[derive(Default)]
struct Program {
    health: Arc<ExecutorHealth>,
    impairment: Mutex<Option<Impairment>>,
    /// Receives the means to resume a command that has blocked.
    on_block: Mutex<Option<Sender<Sender<()>>>>,
}

struct Machine(Arc<Program>);

impl Application for Machine {
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<()> {
        Keys.apply(entry, changes, reply)
    }

    fn executor(&self) -> Option<Box<dyn Executor>> {
        Some(Box::new(Machine(Arc::clone(&self.0))))
    }
}

impl Executor for Machine {
    fn trigger(&self) -> Option<fn(&[u8]) -> bool> {
        Some(|request| request[ENTRY_HEADER_LEN..].starts_with(b"!"))
    }

    fn health(&self) -> Option<Arc<ExecutorHealth>> {
        Some(Arc::clone(&self.0.health))
    }

    fn restart(&mut self, _: Option<u64>) {}

    fn begin_round(&mut self, db: &Engine, _: u64, _: u64) -> Result<View> {
        Ok(db.view())
    }

    fn execute(&mut self, _: &Arc<View>, work: Work<'_>, _: ReplyBuffer<'_>) -> Result<Progress> {
        let (header, text) = work.requests[0].split_at(ENTRY_HEADER_LEN);
        let mut text = std::str::from_utf8(text).unwrap();
        self.0.health.begin_command(text.contains("again"));

        if let Some(impairment) = *self.0.impairment.lock().unwrap() {
            text =
                if self.0.health.report(impairment, "on purpose") { "postponed" } else { "failed" };
        } else if text.contains("slow") {
            let (resume, is_resumed) = channel();
            self.0.on_block.lock().unwrap().take().unwrap().send(resume).unwrap();
            let _ = is_resumed.recv();
        } else if text.contains("cold") {
            let (resume, is_resumed) = channel();
            blocking::read(|| {
                self.0.on_block.lock().unwrap().take().unwrap().send(resume).unwrap();
                let _ = is_resumed.recv();
            });
        }

        let entries = vec![[header, text.as_bytes()].concat()];
        Ok(Progress { executed: 1, has_written: true, load: None, entries })
    }

    fn is_brief(&self, _: &[u8]) -> bool {
        false
    }
}

/// Groups whose executors run on threads, one round at a time.
struct Cluster {
    groups: Groups,
    programs: BTreeMap<u64, Arc<Program>>,
    blocked: BTreeMap<u64, (Sender<()>, JoinHandle<Option<Round>>)>,
}

impl Cluster {
    fn start(count: u64) -> Self {
        let programs: BTreeMap<_, _> =
            (1..=count).map(|id| (id, Arc::<Program>::default())).collect();
        let shared = programs.clone();
        let machine = move |id| Box::new(Machine(Arc::clone(&shared[&id]))) as Box<dyn Application>;
        let mut groups = Groups::start_machines(count, &[], Mode::default(), |_| {}, machine);

        groups.change(&MapChange::PreferLeader { group: GROUP, node: NodeId(1), instead_of: None });
        groups.until("node 1 leads", |groups| groups.leader() == Some(1));
        groups.rounds(SECOND / 2);
        Self { groups, programs, blocked: BTreeMap::new() }
    }

    fn impair(&self, id: u64, impairment: Impairment) {
        *self.programs[&id].impairment.lock().unwrap() = Some(impairment);
    }

    fn leader(&self) -> u64 {
        self.groups.leader().unwrap()
    }

    fn term(&self) -> u64 {
        self.groups.status(self.leader()).term.0
    }

    /// Starts a round on a node if one is due, and waits until it has ended or blocked.
    fn execute(&mut self, id: u64) {
        let member = &self.groups.running[&id];
        let execution = Arc::clone(member.execution().unwrap());
        if self.blocked.contains_key(&id) || !execution.is_runnable() {
            return;
        }

        let program = Arc::clone(&self.programs[&id]);
        let (on_block, has_blocked) = channel();
        *program.on_block.lock().unwrap() = Some(on_block);

        let db = member.replica().engine().clone();
        let now: Now = self.groups.now();
        let thread = std::thread::spawn(move || {
            let mut emitted = None;
            execution.run(&db, &|| now, false, |round, _| emitted = Some(round));
            program.on_block.lock().unwrap().take();
            emitted
        });
        match has_blocked.recv() {
            Ok(resume) => drop(self.blocked.insert(id, (resume, thread))),
            Err(_) => self.finish(id, thread),
        }
    }

    fn finish(&mut self, id: u64, thread: JoinHandle<Option<Round>>) {
        if let Some(round) = thread.join().unwrap() {
            self.groups.step(id, Input::Round(round));
        }
    }

    fn resume(&mut self, id: u64) {
        let (resume, thread) = self.blocked.remove(&id).expect("a command is blocked");
        drop(resume);
        self.finish(id, thread);
    }

    /// Runs for this many ticks, and returns the outcome of the proposal that has ended meanwhile.
    fn outcome(&mut self, ticks: usize) -> Option<std::result::Result<String, Failure>> {
        for _ in 0..ticks {
            for id in 1..=self.programs.len() as u64 {
                self.execute(id);
            }
            self.groups.rounds(1);
        }
        Some(self.groups.outcome(0)?.map(|reply| String::from_utf8(reply).unwrap()))
    }

    /// Proposes a key on a node, and returns its outcome if that comes at once.
    fn send(&mut self, id: u64, key: &str) -> Option<std::result::Result<String, Failure>> {
        self.groups.propose_entries(id, vec![command(key.as_bytes())]);
        self.outcome(10)
    }

    fn impaired(&self, id: u64) -> Vec<u64> {
        self.programs[&id].health.impaired(NodeId(id)).into_keys().map(|node| node.0).collect()
    }
}

fn done(reply: &str) -> Option<std::result::Result<String, Failure>> {
    Some(Ok(reply.into()))
}

fn refused(refusal: Refusal) -> Option<std::result::Result<String, Failure>> {
    Some(Err(Failure::Refused(refusal)))
}

/// The command is sent by the node `sender`.
pub fn hang_the_preferred_leader(sender: u64) {
    let mut cluster = Cluster::start(3);
    assert_eq!(cluster.send(sender, "!slow"), None);
    assert_eq!(cluster.outcome(4 * SECOND), None);
    assert_eq!(cluster.outcome(2 * SECOND), refused(Refusal::Stalled));

    let term = cluster.term();
    assert_ne!(cluster.leader(), 1);
    assert_eq!(cluster.send(1, "!next"), done("!next"));
    assert!((1..=3).all(|id| cluster.impaired(id) == [1]));

    cluster.outcome(8 * SECOND);
    assert_eq!(cluster.term(), term, "the leadership returns to a hung node");

    cluster.resume(1);
    cluster.outcome(3);
    assert!((1..=3).all(|id| cluster.impaired(id).is_empty() && !cluster.groups.has(id, b"!slow")));
    cluster.groups.until("node 1 leads again", |groups| groups.leader() == Some(1));
}

/// A command waits for 2 s behind one that computes, and then behind one that reads.
pub fn queue_behind_a_command() {
    for (first, hands_over) in [("!slow", false), ("!cold", true)] {
        let mut cluster = Cluster::start(3);
        assert_eq!(cluster.send(2, first), None);
        assert_eq!(cluster.send(2, "!next"), None);
        cluster.groups.rounds(2 * SECOND);
        assert_eq!(cluster.leader() != 1, hands_over, "{first}");
        cluster.resume(1);
    }
}

/// Without a successor, the leader waits for a minute, and then serves all but commands.
pub fn hang_the_only_node() {
    let mut cluster = Cluster::start(1);
    assert_eq!(cluster.send(1, "!slow"), None);
    assert_eq!(cluster.outcome(59 * SECOND), None);
    assert_eq!(cluster.outcome(SECOND), refused(Refusal::Stalled));

    assert_eq!(cluster.send(1, "plain"), done("plain"));
    assert_eq!(cluster.send(1, "!next"), refused(Refusal::ExecutorStalled));

    cluster.resume(1);
    assert_eq!(cluster.outcome(10), None);
    assert!(!cluster.groups.has(1, b"!slow"), "a refused command has taken effect");
    assert_eq!(cluster.send(1, "!next"), done("!next"));
}

/// Each command takes 8 s.
pub fn run_slow_commands() {
    let mut cluster = Cluster::start(3);
    assert_eq!(cluster.send(2, "!slow"), None);
    assert_eq!(cluster.outcome(6 * SECOND), refused(Refusal::Stalled));

    // The preferred leader becomes available while its successor runs the command again.
    let successor = cluster.leader();
    assert_eq!(cluster.send(2, "!slow again"), None);
    assert_eq!(cluster.outcome(2 * SECOND), None);
    cluster.resume(1);
    assert_eq!(cluster.outcome(6 * SECOND), None);
    cluster.resume(successor);
    assert_eq!(cluster.outcome(10), done("!slow again"));

    cluster.groups.until("node 1 leads again", |groups| groups.leader() == Some(1));
    cluster.outcome(SECOND);
    assert_eq!(cluster.send(2, "!slow too"), None);
    assert_eq!(cluster.outcome(8 * SECOND), None);
    cluster.resume(1);
    assert_eq!(cluster.outcome(10), done("!slow too"));
}

/// A command hangs both nodes, and the first is then elected again.
pub fn elect_a_hung_node() {
    let mut cluster = Cluster::start(2);
    assert_eq!(cluster.send(2, "!slow"), None);
    assert_eq!(cluster.outcome(6 * SECOND), refused(Refusal::Stalled));
    assert_eq!(cluster.send(2, "!slow again"), None);
    assert_eq!(cluster.outcome(6 * SECOND), None);

    // The second leader has not reached its limit, but its command counts as stalled. The next
    // command reaches the new leader before its first tick.
    let command = AdminCommand::Transfer(NodeId(1));
    cluster.groups.step(2, Input::Admin { token: 1, command });
    cluster.groups.deliver_all();
    assert_eq!((cluster.leader(), cluster.outcome(0)), (1, refused(Refusal::Stalled)));
    cluster.groups.propose(1, &[b"!next"]);
    assert_eq!(cluster.outcome(0), refused(Refusal::NoLeader));

    cluster.outcome(SECOND);
    assert_eq!(cluster.send(1, "plain"), done("plain"));
}

pub fn loop_for_ever() {
    let mut cluster = Cluster::start(2);
    assert_eq!(cluster.send(2, "!slow"), None);
    for second in 1..=60 {
        cluster.programs[&1].health.progress().fetch_add(1, Ordering::Relaxed);
        let expected = refused(Refusal::Stalled).filter(|_| second == 60);
        assert_eq!(cluster.outcome(SECOND), expected, "after {second} s");
    }
}

/// The leadership ends up at the least impaired node with the newest program, and stays there.
pub fn impair_all_nodes() {
    let mut cluster = Cluster::start(3);
    let term = cluster.term();
    for (id, impairment) in
        [(1, Impairment::NoMachine), (2, Impairment::Outdated), (3, Impairment::Outdated)]
    {
        cluster.impair(id, impairment);
    }
    cluster.programs[&3].health.reset(1);

    let replies: Vec<_> = (0..20).map(|_| cluster.send(2, "!new")).collect();
    assert_eq!((&replies[0], &replies[19]), (&done("postponed"), &done("failed")));
    assert_eq!(cluster.leader(), 3);

    cluster.outcome(8 * SECOND);
    assert!(cluster.term() <= term + 3, "the leadership goes round in circles");
    assert_eq!(cluster.impaired(3), [1, 2, 3]);
}

/// A leader whose transfers fail does not refuse commands for ever.
pub fn lose_the_transfers() {
    let mut cluster = Cluster::start(2);
    cluster.impair(1, Impairment::StorageFault);
    cluster.groups.drops = Box::new(
        |_, _, message| matches!(message, PeerMessage::Raft(sent) if matches!(sent.message.body, Body::TimeoutNow)),
    );
    assert_eq!(cluster.send(1, "!read"), done("postponed"));
    assert_eq!(cluster.send(1, "!read"), refused(Refusal::NoLeader));

    cluster.outcome(2 * SECOND);
    assert_eq!(cluster.send(1, "!read"), done("failed"));

    cluster.groups.drops = Box::new(|_, _, _| false);
    cluster.groups.until("node 2 takes over", |groups| groups.leader() == Some(2));
}
