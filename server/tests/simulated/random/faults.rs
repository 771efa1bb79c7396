//! The failures and the planned work of a random run. The cluster must heal after each.

use std::ops::Range;
use std::time::Duration;

use strandline_harness::workload::{PREFIXES, Periods};
use strandline_node::platform::thread::{lock, sleep};

use super::Audience;
use crate::client::await_answer;
use crate::cluster::Cluster;
use crate::world::process::State;
use crate::world::{below, network, now, pick, set_lookup_time};

/// The number of failures and pieces of planned work in one run.
pub(super) const FAULTS: u8 = 3;

#[derive(Clone, Copy, Debug)]
enum Failure {
    Kill,
    PowerCut,
    Wipe,
    Stall,
    Isolation,
    Deafness,
    OneLink,
    SlowLinks,
    Resets,
    HungDisk,
    SlowLookups,
}

/// A failure, and the time from its start until the cluster was well again.
pub(super) struct Outage {
    pub(super) time: Range<Duration>,
    pub(super) has_stopped_node: bool,
}

pub(super) struct Nemesis<'a> {
    pub(super) cluster: Cluster,
    pub(super) audience: &'a Audience,
    pub(super) periods: &'a Periods<'a>,
    /// The flags of a new node.
    pub(super) flags: &'a str,
    pub(super) is_sharded: bool,
}

fn pause(max_ms: u64) {
    sleep(Duration::from_millis(below(max_ms)));
}

impl Nemesis<'_> {
    pub(super) fn attack(&mut self) {
        let periods = self.periods;
        for _ in 0..FAULTS {
            pause(500);
            let victim = pick(&self.audience.members());
            match below(10) {
                0 => periods.planned(victim.into(), || self.restart(victim)),
                1 => periods.planned(victim.into(), || self.replace(victim)),
                2 => periods.planned(0, || self.move_data(victim, |_| {})),
                3 | 4 => self.move_data(victim, Self::fail),
                _ => self.fail(),
            }
        }
    }

    fn restart(&mut self, victim: u8) {
        tracing::info!(victim, "TEST: restart");
        let machine = self.cluster.machine(victim);
        machine.terminate();
        machine.await_exit();
        machine.restart();
        self.cluster.await_well();
    }

    /// Lets a new node join, and removes the victim.
    fn replace(&mut self, victim: u8) {
        tracing::info!(victim, "TEST: replace");
        let id = self.cluster.status(victim)["node_id"].clone();
        let new = self.cluster.join(self.flags);
        self.cluster.await_well();
        lock(&self.audience.members).push(new);

        tracing::info!(victim, "TEST: remove");
        lock(&self.audience.members).retain(|member| *member != victim);
        let remove = || {
            self.cluster.ask(new, &format!("member remove {id}"));
            pause(500);
            Some(self.cluster.status(new)["nodes"].as_array()?.len().to_string())
        };
        await_answer("the removal", remove, |count| count == "3");

        self.cluster.machine(victim).terminate();
        self.cluster.machine(victim).await_exit();
        self.cluster.await_well();
    }

    /// Moves a slot to `node`, or asks it to spread or gather a prefix.
    fn move_data(&mut self, node: u8, disturb: fn(&mut Self)) {
        let cluster = &self.cluster;
        let prefix = pick(&PREFIXES);
        if self.is_sharded {
            tracing::info!(node, "TEST: move a slot");
            let slot = cluster.ask(node, &format!("cluster keyslot {}", below(2))).unwrap();
            let name = cluster.ask(node, "cluster myid").unwrap();
            cluster.ask(node, &format!("cluster setslot {slot} importing {name}"));
            cluster.ask(node, &format!("cluster setslot {slot} node {name}"));
        } else if cluster.rule(node, prefix).is_some_and(|rule| rule["stage"] == "apart") {
            tracing::info!(prefix, "TEST: gather");
            cluster.await_word(node, &format!("database gather default {prefix}"), "OK");
        } else {
            tracing::info!(prefix, "TEST: spread");
            cluster.spread(node, prefix);
        }

        pause(500);
        disturb(self);
        self.cluster.await_balance();
        self.cluster.await_well();
    }

    fn fail(&mut self) {
        use Failure::*;

        let members = self.audience.members();
        let victim = pick(&members);
        let others: Vec<u8> = members.iter().copied().filter(|one| *one != victim).collect();
        let failure = pick(&[
            Kill,
            PowerCut,
            Wipe,
            Stall,
            Isolation,
            Deafness,
            OneLink,
            SlowLinks,
            Resets,
            HungDisk,
            SlowLookups,
        ]);
        tracing::info!(victim, "TEST: {failure:?}");

        let start = now();
        self.inject(failure, victim, &others);
        pause(pick(&[300, 1500, 1500, 6000]));

        tracing::info!("TEST: repair");
        self.cluster.heal();
        if matches!(failure, SlowLinks) {
            super::choose_links();
        }
        for member in members {
            if matches!(failure, SlowLookups) {
                set_lookup_time(member, Duration::from_millis(1));
            }
            let machine = self.cluster.machine(member);
            if machine.state() == State::Ended {
                machine.restart();
            }
            machine.process().set_state(State::Running);
            machine.process().set_sync_time(Some(Duration::from_millis(1 + below(4))));
        }
        self.cluster.await_well();

        let has_stopped_node = matches!(failure, Kill | PowerCut | Wipe);
        lock(&self.audience.outages).push(Outage { time: start..now(), has_stopped_node });
    }

    fn inject(&mut self, failure: Failure, victim: u8, others: &[u8]) {
        let machine = self.cluster.machine(victim);
        match failure {
            Failure::Kill => machine.kill(),
            Failure::Wipe => machine.wipe(),
            Failure::Stall => machine.process().set_state(State::Stalled),
            Failure::HungDisk => machine.process().set_sync_time(None),
            Failure::PowerCut => {
                for &number in others[..below(3) as usize].iter().chain([&victim]) {
                    // A machine without power does not close its connections.
                    Cluster::change_links(&[number], others, |link| link.is_cut = true);
                    self.cluster.machine(number).cut_power();
                }
            }
            Failure::Isolation => {
                Cluster::change_links(&[victim], others, |link| link.is_cut = true)
            }
            Failure::OneLink => {
                network::change_link(victim, pick(others), |link| link.is_cut = true)
            }
            Failure::Deafness => {
                for &other in others {
                    network::change_link(other, victim, |link| link.is_cut = true);
                }
            }
            Failure::SlowLinks => Cluster::change_links(&[victim], others, |link| {
                link.delay_ms = below(200);
                link.bytes_per_second = Some(50_000);
            }),
            Failure::SlowLookups => {
                for &number in others[..pick(&[0, others.len()])].iter().chain([&victim]) {
                    set_lookup_time(number, Duration::from_millis(pick(&[400, 5000])));
                }
                // A node looks a name up only when it connects.
                for &other in others {
                    network::reset(victim, other);
                }
            }
            Failure::Resets => {
                for _ in 0..5 {
                    network::reset(victim, pick(others));
                    pause(200);
                }
            }
        }
    }
}
