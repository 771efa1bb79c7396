//! Faults to which an unsharded cluster must react in a particular way, such as by replacing its
//! leader. They run only if they are named, because they need settings, programs or much time.

use std::time::Duration;

use strandline_cli_common::error::Error;
use strandline_client::{Connection, Reply};
use strandline_disk::simulated::Random;

use super::failures::both_ways;
use super::{Fault, Nemesis, Step, Stop};
use crate::check::Anomaly;
use crate::check::serving::Impact;
use crate::name;
use crate::nodes::Nodes;

/// The duration of a fault that does not end with the cluster's reaction.
const DURATION: Duration = Duration::from_secs(2);
/// How long a node needs to notice a dead peer, and strace needs to attach.
const MOMENT: Duration = Duration::from_millis(500);

impl Nemesis<'_> {
    pub(super) fn run_scenario(&mut self, fault: Fault) -> Step {
        let leader = self.await_leader(None)?;
        let follower = self.nodes.data_ids().into_iter().find(|id| *id != leader);
        let follower = follower.expect("a cluster has two data nodes");
        let all = self.nodes.ids();

        let description = format!("{} under leader {leader}", name(&fault));
        self.record(fault, description, Impact::Several, |this| {
            let network = this.nodes.network().clone();
            match fault {
                Fault::Slow => {
                    network.slow(&all, Duration::from_millis(50), 5 << 20);
                    this.sleep(DURATION)?;
                }
                Fault::Lag => {
                    network.slow(&[follower], Duration::ZERO, 16 << 10);
                    // This is more than the sockets can hold, and deliver after the kill.
                    this.write_values(leader, 16, 1 << 20)?;
                    this.nodes.kill(leader)?;
                    network.heal(true);
                    this.replace_leader(leader)?;
                }
                Fault::Distant => {
                    network.slow(&all, Duration::from_millis(100), u32::MAX);
                    this.sleep(DURATION)?;
                    this.nodes.kill(leader)?;
                    this.replace_leader(leader)?;
                    this.wait(Anomaly::NotHandled, |nodes| nodes.check_health())?;
                }
                Fault::LargeValues => {
                    network.slow(&all, Duration::ZERO, 10 << 20);
                    this.sleep(MOMENT)?;
                    this.write_without_election(leader)?;
                }
                Fault::Minority => this.leave_alone(leader, follower)?,
                Fault::FollowerAway => this.miss_follower(leader, follower)?,
                Fault::Unlink => {
                    this.nodes.unlink(leader)?;
                    // The WAL checks its path every 100 ms, and a handover can be faster than that.
                    this.sleep(MOMENT)?;
                    this.await_leader(Some(leader))?;
                    this.expect_refusals(leader)?;
                    this.replace_leader(leader)?;
                }
                Fault::Corrupt => this.corrupt_table(leader, follower)?,
                Fault::DiskStall => this.disturb_syncs(leader, "delay_enter=3000000")?,
                Fault::DiskError => {
                    this.disturb_syncs(leader, "error=EIO")?;
                    this.replace_leader(leader)?;
                }
                Fault::LowMemory => this.await_log("low on memory")?,
                _ => unreachable!("{fault:?} is not a scenario"),
            }

            network.heal(true);
            Ok(())
        })
    }

    /// Waits until a node logs one more line with these words.
    fn await_log(&mut self, words: &str) -> Step {
        let before = self.nodes.logged(words).count();
        self.wait(Anomaly::NotHandled, |nodes| {
            nodes.logged(words).nth(before).map(drop).ok_or(format!("no node logs `{words}`"))
        })
    }

    /// Waits until a node other than `except` leads and commits, and returns it.
    pub(super) fn await_leader(&mut self, except: Option<u64>) -> Step<u64> {
        let mut candidates = self.nodes.data_ids();
        candidates.retain(|id| Some(*id) != except);
        self.wait(Anomaly::NotHandled, |nodes| {
            let leads = |id: &u64| nodes.leads(*id);
            let commits = |id: &u64| nodes.ask(*id, "SET leads 1").is_ok_and(|reply| reply.is_ok());
            let leader = candidates.iter().copied().filter(leads).find(commits);
            leader.ok_or_else(|| format!("none of the nodes {candidates:?} leads"))
        })
    }

    /// Waits for the successor of a leader that has failed, and then restarts that leader.
    fn replace_leader(&mut self, leader: u64) -> Step {
        self.await_leader(Some(leader))?;
        self.nodes.kill(leader)?;
        Ok(self.nodes.start(leader)?)
    }

    /// Writes values that each occupy a link for much longer than the election timeout.
    fn write_without_election(&mut self, leader: u64) -> Step {
        let terms = self.nodes.leaders();
        require(!terms.is_empty(), "the logs show no election")?;
        self.write_values(leader, 6, 15 << 20)?;
        require(self.nodes.leaders() == terms, "large values have caused an election")
    }

    /// Cuts the leader off, and then kills all nodes but a follower. Neither may serve alone.
    fn leave_alone(&mut self, leader: u64, follower: u64) -> Step {
        let ids = self.nodes.ids();
        let except = |one| -> Vec<u64> { ids.iter().copied().filter(|id| *id != one).collect() };

        self.nodes.network().cut(both_ways(&[leader], &except(leader)));
        self.expect_refusals(leader)?;
        self.await_withdrawal(leader)?;
        self.nodes.network().heal(false);
        self.wait(Anomaly::NotHealed, |nodes| nodes.check_health())?;

        for id in except(follower) {
            self.nodes.kill(id)?;
        }
        self.expect_refusals(follower)?;
        for id in &ids {
            self.nodes.start(*id)?;
        }
        Ok(())
    }

    /// Checks a node that must not serve. The write comes first, and outlasts any lease.
    fn expect_refusals(&mut self, id: u64) -> Step {
        let mut connection = self.connect(id)?;
        let write = ask(&mut connection, "SET refused 1")?;
        // No number of replicas would be wrong for a refused write, but `WAIT` must not hang.
        ask(&mut connection, "WAIT 1 100")?;
        let read = ask(&mut connection, "GET refused")?;

        if let (Reply::Error(_), Reply::Error(_)) = (&write, &read) {
            return Ok(());
        }
        let text = format!("node {id} must not serve, but has answered {write:?} and {read:?}");
        Err(Stop::Found(Anomaly::WrongAnswer, text))
    }

    /// Checks that the leader's indexes and `WAIT` show a follower's absence and its return.
    fn miss_follower(&mut self, leader: u64, follower: u64) -> Step {
        let followers = self.nodes.data_ids().len() as i64 - 1;
        let mut connection = self.connect(leader)?;
        let mut expect_copies = |this: &mut Self, count: i64| {
            let copies = this.wait(Anomaly::NotHandled, |_| {
                let mut ask = |words: &[&[u8]]| connection.ask(words).map_err(|e| e.to_string());
                let written = ask(&[b"SET", b"waited", b"1"])?;
                match ask(&[b"WAIT", followers.to_string().as_bytes(), b"1000"])? {
                    Reply::Integer(copies) if written.is_ok() && copies >= count => Ok(copies),
                    copies => Err(format!("SET and WAIT answer {written:?} and {copies:?}")),
                }
            })?;
            require(copies == count, "WAIT counts a node that is down")
        };

        // A stall of the machine can move the leadership, so this asks whichever node has it.
        let indexes = |nodes: &Nodes<'_>| -> Result<[u64; 2], String> {
            let leader = nodes.data_ids().into_iter().find(|id| nodes.leads(*id));
            let leader = leader.ok_or("no node leads")?;
            let index = |name| nodes.info(leader, name)?.parse::<u64>().map_err(|e| e.to_string());
            Ok([index("min_match_index")?, index("committed")?])
        };

        self.nodes.kill(follower)?;
        self.sleep(MOMENT)?;
        let [_, committed_before] = self.wait(Anomaly::NotHandled, |nodes| indexes(nodes))?;
        expect_copies(self, followers - 1)?;
        let [matched, committed] = self.wait(Anomaly::NotHandled, |nodes| indexes(nodes))?;
        require(matched <= committed_before, "min_match_index has moved")?;
        require(committed > committed_before, "the commit index has not moved")?;

        self.nodes.start(follower)?;
        expect_copies(self, followers)?;
        self.wait(Anomaly::NotHandled, |nodes| {
            let [matched, _] = indexes(nodes)?;
            (matched >= committed).then_some(()).ok_or("min_match_index stays behind".into())
        })
    }

    /// Restarts a follower with a flipped bit. It must replace its state with the leader's.
    fn corrupt_table(&mut self, leader: u64, follower: u64) -> Step {
        // With this much, every node has tables and has trimmed the start of its log.
        self.write_values(leader, 160, 1 << 20)?;
        self.wait(Anomaly::NotHandled, |nodes| {
            nodes.oldest_table(follower).ok_or_else(|| format!("node {follower} has no table"))
        })?;

        self.nodes.kill(follower)?;
        self.nodes.flip_bit(follower)?;
        self.nodes.start(follower)?;
        self.wait(Anomaly::NotHandled, |nodes| {
            let is_replaced = nodes.info(follower, "states_replaced")? != "0";
            match nodes.info(follower, "state_corruption")? {
                corruption if is_replaced && corruption == "none" => Ok(()),
                corruption => Err(format!("node {follower} keeps its state: {corruption}")),
            }
        })
    }

    /// Makes strace inject `effect` into the leader's syncs until another node has taken over.
    fn disturb_syncs(&mut self, leader: u64, effect: &str) -> Step {
        let mut strace = self.nodes.trace(leader, effect)?;
        self.sleep(MOMENT)?;
        if strace.has_succeeded().is_some() {
            let reason = format!("strace cannot attach to a node: {}", strace.last_line());
            return Err(Error::Refused { reason }.into());
        }

        self.await_leader(Some(leader)).map(drop)
    }

    /// Writes `count` random values of `len` bytes, and reads each one back.
    fn write_values(&mut self, id: u64, count: u64, len: usize) -> Step {
        let mut connection = self.connect(id)?;
        let mut value = vec![0; len];
        for number in 0..count {
            let key = format!("large:{number}");
            Random::new(self.random.next_u64()).fill(&mut value);
            let reply = ask_words(&mut connection, &[b"SET", key.as_bytes(), &value])?;
            require(reply.is_ok(), &format!("a large write was answered with {reply:?}"))?;

            let found = ask(&mut connection, &format!("GET {key}"))?;
            require(!matches!(found, Reply::Error(_)), "a large value cannot be read")?;
            if found.bytes() != Some(&value) {
                return Err(Stop::Found(Anomaly::LostWrite, format!("{key} has another value")));
            }
        }
        Ok(())
    }

    pub(super) fn connect(&self, id: u64) -> Step<Connection> {
        let connection = self.nodes.connect(id, self.pace.patience);
        connection.map_err(|reason| Stop::Found(Anomaly::NotHandled, reason))
    }
}

fn ask(connection: &mut Connection, command: &str) -> Step<Reply> {
    ask_words(connection, &command.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

fn ask_words(connection: &mut Connection, words: &[&[u8]]) -> Step<Reply> {
    let failed = |error| Stop::Found(Anomaly::NotHandled, format!("no answer: {error}"));
    connection.ask(words).map_err(failed)
}

pub(super) fn require(condition: bool, failure: &str) -> Step {
    if condition { Ok(()) } else { Err(Stop::Found(Anomaly::NotHandled, failure.into())) }
}
