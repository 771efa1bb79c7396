//! The unplanned faults. Clients may get errors while they last, but never a wrong answer.

use std::time::Duration;

use rustix::process::Signal;
use strandline_cli_common::error::Error;

use super::{Fault, Nemesis, Step};
use crate::check::Anomaly;
use crate::check::serving::Impact;
use crate::nodes::Link;

/// Faults last from less than an election timeout to more than a write timeout.
const DURATIONS_MS: [u64; 5] = [100, 400, 700, 1000, 2000];
/// How long a paused node stays cut off after it continues.
const ISOLATION: Duration = Duration::from_millis(300);
/// How long the disk of a witness hangs.
const WITNESS_HANG: Duration = Duration::from_secs(2);
/// Delays each sync by ten minutes, which is longer than any fault.
const HANG: &str = "delay_enter=600000000";

impl Nemesis<'_> {
    /// Injects a failure, lets it last, and undoes it.
    pub(crate) fn fail(&mut self, fault: Fault) -> Step {
        let ids = self.victims();
        let time = Duration::from_millis(DURATIONS_MS[self.random.index(DURATIONS_MS.len())]);
        match fault {
            Fault::Kill => self.kill(&ids, time),
            Fault::Pause => self.pause(&ids, time),
            Fault::Partition => self.partition(&ids, time),
            Fault::Hang => self.hang(&ids),
            Fault::Wipe => self.wipe(ids[0], time),
            Fault::BitRot if ids.len() == 1 => {
                self.with_clients_paused(fault, Self::rot_single_servers)
            }
            Fault::BitRot => self.with_clients_paused(fault, Self::rot_cluster),
            Fault::FailingSync => self.with_clients_paused(fault, Self::fail_syncs),
            _ if fault.is_scenario() => self.run_scenario(fault),
            _ => self.make_mistake(fault, &ids),
        }
    }

    fn kill(&mut self, ids: &[u64], time: Duration) -> Step {
        let counts = [1, 1, 1, ids.len() / 2 + 1, ids.len()];
        let ids = &ids[..counts[self.random.index(counts.len())]];
        self.record(Fault::Kill, format!("kill {}", name(ids)), Impact::on(ids), |this| {
            for id in ids {
                this.nodes.kill(*id)?;
            }
            this.sleep(time)?;
            for id in ids {
                this.nodes.start(*id)?;
            }
            Ok(())
        })
    }

    fn wipe(&mut self, id: u64, time: Duration) -> Step {
        self.record(Fault::Wipe, format!("wipe node {id}"), Impact::on(&[id]), |this| {
            this.nodes.kill(id)?;
            this.nodes.wipe(id)?;
            this.sleep(time)?;
            Ok(this.nodes.start(id)?)
        })
    }

    fn hang(&mut self, ids: &[u64]) -> Step {
        let Some(&id) = ids.iter().find(|id| self.nodes.can_hang(**id)) else { return Ok(()) };
        self.record(Fault::Hang, format!("hang the disk of node {id}"), Impact::on(&[id]), |this| {
            // The disk works again when this is dropped.
            let mut strace = this.nodes.trace(id, HANG)?;
            let has_attached =
                this.wait(Anomaly::NotHandled, |nodes| match strace.has_succeeded() {
                    None if nodes.is_traced(id) => Ok(true),
                    None => Err("strace has not attached".into()),
                    Some(_) => Ok(false),
                })?;
            if !has_attached {
                let reason = format!("strace cannot attach to a node: {}", strace.last_line());
                return Err(Error::Refused { reason }.into());
            }

            // A witness has no clients.
            if this.nodes.is_witness(id) {
                return this.sleep(WITNESS_HANG);
            }
            this.await_withdrawal(id)
        })
    }

    fn pause(&mut self, ids: &[u64], time: Duration) -> Step {
        // A leader that is also cut off does not hear of its successor when it continues.
        let is_cut_off = self.random.chance(600) && ids.len() > 1;
        let also = if is_cut_off { " and cut it off" } else { "" };
        let description = format!("pause node {}{also}", ids[0]);
        self.record(Fault::Pause, description, Impact::on(&ids[..1]), |this| {
            this.nodes.signal(ids[0], Signal::STOP);
            if is_cut_off {
                this.nodes.network().cut(both_ways(&ids[..1], &ids[1..]));
            }
            this.sleep(time)?;

            this.nodes.signal(ids[0], Signal::CONT);
            if is_cut_off {
                this.sleep(ISOLATION)?;
                this.nodes.network().heal(true);
            }
            Ok(())
        })
    }

    fn partition(&mut self, ids: &[u64], time: Duration) -> Step {
        let (one, rest) = ids.split_at(1);
        let (minority, majority) = ids.split_at(ids.len() / 2);
        let kind = self.random.below(6);
        let (description, links) = match kind {
            0 | 1 => (format!("cut off {}", name(one)), both_ways(one, rest)),
            2 => (format!("cut off {}", name(minority)), both_ways(minority, majority)),
            3 => (format!("cut the links to {}", name(one)), one_way(rest, one)),
            4 => (format!("cut the links from {}", name(one)), one_way(one, rest)),
            _ => (format!("cut the link between {}", name(&ids[..2])), both_ways(one, &rest[..1])),
        };

        let impact = match kind {
            2 => Impact::on(minority),
            5 => Impact::Single(ids[..2].to_vec()),
            _ => Impact::on(one),
        };
        let awaits_withdrawal = kind == 0 && !self.nodes.is_witness(ids[0]);

        let delivers = self.random.chance(500);
        self.record(Fault::Partition, description, impact, |this| {
            this.nodes.network().cut(links);
            if awaits_withdrawal {
                this.await_withdrawal(ids[0])?;
            }
            this.sleep(time)?;
            this.nodes.network().heal(delivers);
            Ok(())
        })
    }
}

fn one_way(senders: &[u64], receivers: &[u64]) -> Vec<Link> {
    senders.iter().flat_map(|from| receivers.iter().map(|to| (*from, *to))).collect()
}

pub(super) fn both_ways(some: &[u64], others: &[u64]) -> Vec<Link> {
    [one_way(some, others), one_way(others, some)].concat()
}

fn name(ids: &[u64]) -> String {
    let words: Vec<String> = ids.iter().map(u64::to_string).collect();
    format!("node{} {}", if ids.len() > 1 { "s" } else { "" }, words.join(", "))
}
