//! The unplanned faults. Clients may get errors while they last, but never a wrong answer.

use std::time::Duration;

use rustix::process::Signal;

use super::{Fault, Nemesis, Step};
use crate::fuzz::cluster::nodes::Link;

/// Faults last from less than an election timeout to more than a write timeout.
const DURATIONS_MS: [u64; 5] = [100, 400, 700, 1000, 2000];
/// How long a paused node stays cut off after it continues.
const ISOLATION: Duration = Duration::from_millis(300);

impl Nemesis<'_> {
    /// Injects a failure, lets it last, and undoes it.
    pub(in crate::fuzz::cluster) fn fail(&mut self, fault: Fault) -> Step {
        let ids = self.victims();
        let time = Duration::from_millis(DURATIONS_MS[self.random.index(DURATIONS_MS.len())]);
        match fault {
            Fault::Kill => self.kill(&ids, time),
            Fault::Pause => self.pause(&ids, time),
            Fault::Partition => self.partition(&ids, time),
            Fault::Wipe => self.record(fault, format!("wipe node {}", ids[0]), |this| {
                this.nodes.kill(ids[0])?;
                this.nodes.wipe(ids[0])?;
                this.sleep(time)?;
                Ok(this.nodes.start(ids[0])?)
            }),
            _ if fault.is_scenario() => self.run_scenario(fault),
            _ => self.make_mistake(fault, &ids),
        }
    }

    fn kill(&mut self, ids: &[u64], time: Duration) -> Step {
        let counts = [1, 1, 1, ids.len() / 2 + 1, ids.len()];
        let ids = &ids[..counts[self.random.index(counts.len())]];
        self.record(Fault::Kill, format!("kill {}", name(ids)), |this| {
            ids.iter().try_for_each(|id| this.nodes.kill(*id))?;
            this.sleep(time)?;
            Ok(ids.iter().try_for_each(|id| this.nodes.start(*id))?)
        })
    }

    fn pause(&mut self, ids: &[u64], time: Duration) -> Step {
        // A leader that is also cut off does not hear of its successor when it continues.
        let is_cut_off = self.random.chance(600) && ids.len() > 1;
        let also = if is_cut_off { " and cut it off" } else { "" };
        self.record(Fault::Pause, format!("pause node {}{also}", ids[0]), |this| {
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
        let (description, links) = match self.random.below(6) {
            0 | 1 => (format!("cut off {}", name(one)), both_ways(one, rest)),
            2 => (format!("cut off {}", name(minority)), both_ways(minority, majority)),
            3 => (format!("cut the links to {}", name(one)), one_way(rest, one)),
            4 => (format!("cut the links from {}", name(one)), one_way(one, rest)),
            _ => (format!("cut the link between {}", name(&ids[..2])), both_ways(one, &rest[..1])),
        };

        let delivers = self.random.chance(500);
        self.record(Fault::Partition, description, |this| {
            this.nodes.network().cut(links);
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
