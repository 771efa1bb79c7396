//! Says whether the disks, the network or the processors limit a replicated store.
//!
//! Each node gets an estimate of the time that its disk and its link add to an operation:
//!
//! ```text
//! disk    = max(1.5 * time of a sync * share of writes, busy share of the disk * latency)
//! network = round trip to the leader + busy share of the link * latency
//! ```
//!
//! The busy share of a link is `bytes of the load / bandwidth`, or that of the leader's interface
//! if that is higher. The interface carries a copy of the load for each follower. Links are
//! measured one at a time, so its bandwidth is taken to be that of the leader's fastest link.
//!
//! A write waits for its own sync, and on average for half of the one before. The *latency* is the
//! mean time of a call. A resource that is busy for 90% of the time accounts for 90% of it, because
//! operations then queue for it. For example, syncs of 2 ms and a round trip of 30 ms on an idle
//! link give 3 ms for the disk and 30 ms for the network.
//!
//! A write needs only a majority. So only the fastest majority counts, together with the leader and
//! the node that runs the load. The largest of their times for disks, network and processors is the
//! limit. A slow node outside that majority is named separately.

use serde::Serialize;
use strandline_cli_common::report::duration;

use super::report::Cluster;
use crate::durability::text::{bytes, percent};
use crate::store::Row;
use crate::store::limit::Limit;

const SYNCS_PER_WRITE: f64 = 1.5;
/// From this share of busy time, operations queue for a processor.
const QUEUEING_SHARE: f64 = 0.5;
/// A node is slow if its disk or its link takes this many times as long as those of the majority,
/// and longer than a whole operation does.
const SLOW_FACTOR: f64 = 3.0;

/// A resource that limits the store, or would if another node failed.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Cause {
    Disks,
    Network,
    Processors,
}

/// The field names are those of the JSON.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub cause: Cause,
    /// The node whose disk, link or processors are meant.
    pub node: usize,
    pub sentence: String,
}

/// The time that one resource adds to an operation, and the figures from which that follows.
#[derive(Clone, Debug)]
struct Cost {
    cause: Cause,
    node: usize,
    micros: f64,
    evidence: String,
}

/// The figures of a load that decide its costs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    latency_us: f64,
    ops_per_s: f64,
    write_share: f64,
    /// The bytes that each follower must receive.
    bytes_per_s: f64,
    /// The share of their time in which the threads of the load ran or waited for a processor.
    thread_share: f64,
    /// An upper bound on the share in which they waited for reads from the disk.
    fetch_share: f64,
    keeps_rate: bool,
}

impl Demand {
    pub(super) fn of(row: &Row) -> Demand {
        let Row { workload, speed, time, .. } = row;
        let write_share = (100 - workload.read_percent) as f64 / 100.0;
        // Replicas compress what they send.
        let sent_share = (100 - workload.compressible_percent) as f64 / 100.0;
        Demand {
            latency_us: speed.call.map_or(speed.mean_us, |call| call.mean_us),
            ops_per_s: speed.ops_per_s,
            write_share,
            bytes_per_s: speed.ops_per_s * write_share * workload.write_bytes() as f64 * sent_share,
            thread_share: time.running + time.queued,
            fetch_share: time.reads,
            keeps_rate: row.limit == Limit::Rate,
        }
    }
}

/// Returns the limit, and the slow nodes that do not set it.
pub(super) fn find(cluster: &Cluster, demand: &Demand) -> (Finding, Vec<Finding>) {
    let leader = cluster.leader();
    let costs = |node| [disk(cluster, demand, node), network(cluster, demand, leader, node)];
    let total = |node| costs(node).iter().map(|cost| cost.micros).sum::<f64>();
    let mut nodes: Vec<_> = (0..cluster.nodes.len()).collect();
    nodes.sort_by(|a, b| total(*a).total_cmp(&total(*b)));

    let majority = &nodes[..=nodes.len() / 2];
    let (needed, spare): (Vec<usize>, Vec<usize>) =
        nodes.iter().partition(|node| majority.contains(node) || [0, leader].contains(node));
    let mut needed_costs: Vec<_> = needed.iter().flat_map(|node| costs(*node)).collect();
    // Nodes on one machine have equal costs, of which the last is named. That should be the first.
    let in_reverse = (0..cluster.nodes.len()).rev().filter(|node| needed.contains(node));
    needed_costs.extend(in_reverse.map(|node| processors(cluster, demand, node)));
    needed_costs.push(fetches(demand, &needed_costs));

    let is_slow = |cost: &Cost| {
        let usual = largest(needed_costs.iter().filter(|needed| needed.cause == cost.cause));
        cost.micros >= demand.latency_us.max(SLOW_FACTOR * usual.micros)
    };
    let slow = spare.into_iter().flat_map(costs).filter(is_slow).map(|cost| {
        let part = if cost.cause == Cause::Disks { "disk" } else { "link" };
        let sentence = format!(
            "One {part} is slow: {}. A majority does without that node, but it would set the limit \
             if another node failed.",
            cost.evidence
        );
        Finding { cause: cost.cause, node: cost.node, sentence }
    });
    (limit(largest(needed_costs.iter()), demand), slow.collect())
}

fn largest<'a>(costs: impl Iterator<Item = &'a Cost>) -> &'a Cost {
    costs.max_by(|a, b| a.micros.total_cmp(&b.micros)).expect("each cause has a cost")
}

fn limit(cost: &Cost, demand: &Demand) -> Finding {
    let subject = match cost.cause {
        Cause::Disks => "The disks set",
        Cause::Network => "The network sets",
        Cause::Processors => "The processors set",
    };
    let sentence = format!(
        "{subject} {}: {}, and an operation takes {} on average.",
        if demand.keeps_rate { "the latency at this rate" } else { "the limit" },
        cost.evidence,
        duration(demand.latency_us),
    );
    Finding { cause: cost.cause, node: cost.node, sentence }
}

fn disk(cluster: &Cluster, demand: &Demand, node: usize) -> Cost {
    let report = &cluster.nodes[node];
    let name = &report.name;
    let disk = &report.hardware.disk;
    let sync_us = report.load.syncs.map_or(disk.serial.p50_us, |syncs| syncs.mean_us);
    let used = report.load.written_bytes_per_s / disk.bytes_per_s;
    let throttled = report.load.throttled_share;

    let costs = [
        (
            SYNCS_PER_WRITE * sync_us * demand.write_share,
            format!("a sync on node {name} takes {}", duration(sync_us)),
        ),
        (
            used.min(1.0) * demand.latency_us,
            format!("node {name} uses {} of its disk's bandwidth", percent(used.min(1.0))),
        ),
        (
            throttled * demand.latency_us,
            format!(
                "node {name} waits for flushes or compactions {} of the time",
                percent(throttled)
            ),
        ),
    ];
    largest(
        costs.map(|(micros, evidence)| Cost { cause: Cause::Disks, node, micros, evidence }).iter(),
    )
    .clone()
}

/// Returns the time for reads from the disk: the sleep of the load that no link explains.
fn fetches(demand: &Demand, costs: &[Cost]) -> Cost {
    let network = largest(costs.iter().filter(|cost| cost.cause == Cause::Network));
    let micros = demand.fetch_share * demand.latency_us - network.micros;
    let evidence = "the load reads data that is not in memory".into();
    Cost { cause: Cause::Disks, node: 0, micros, evidence }
}

fn network(cluster: &Cluster, demand: &Demand, leader: usize, node: usize) -> Cost {
    let Some(link) = cluster.link(leader, node) else {
        return Cost { cause: Cause::Network, node, micros: 0.0, evidence: String::new() };
    };
    let ends = format!("nodes {} and {}", cluster.nodes[leader].name, cluster.nodes[node].name);
    let link_share = demand.bytes_per_s / link.bytes_per_s;

    // A follower behind a narrow link takes no more from the interface than that link carries.
    let links = (0..cluster.nodes.len()).filter_map(|follower| cluster.link(leader, follower));
    let rates = links.map(|link| link.bytes_per_s);
    let uplink_rate = rates.clone().fold(0.0, f64::max);
    let sent_rate: f64 = rates.map(|rate| rate.min(demand.bytes_per_s)).sum();
    let uplink_share = (sent_rate / uplink_rate).min(1.0);
    let transfer_us = link_share.max(uplink_share) * demand.latency_us;

    let evidence = if transfer_us <= link.round_trip_us {
        format!("a round trip between {ends} takes {}", duration(link.round_trip_us))
    } else if uplink_share > link_share {
        format!(
            "node {} sends {}/s to all followers together while its fastest link carries {}/s",
            cluster.nodes[leader].name,
            bytes(sent_rate as u64),
            bytes(uplink_rate as u64),
        )
    } else {
        let [offered, needed] =
            [link.bytes_per_s, demand.bytes_per_s].map(|rate| bytes(rate as u64));
        format!("the link between {ends} carries {offered}/s while the load needs {needed}/s")
    };
    Cost { cause: Cause::Network, node, micros: link.round_trip_us + transfer_us, evidence }
}

/// Returns the processor time of an operation on a node's machine, or the time for which it queues
/// if the machine or one thread is busy.
fn processors(cluster: &Cluster, demand: &Demand, node: usize) -> Cost {
    let report = &cluster.nodes[node];
    let name = &report.name;
    let busy = cluster.busy_processors_beside(node);
    let available = report.hardware.machine.processors;
    let of_machine = (busy / available as f64).min(1.0);
    let of_load = if node == 0 { demand.thread_share } else { 0.0 };
    let of_thread = report.load.busiest_thread_share.max(of_load);

    let work_us = 1e6 * busy / demand.ops_per_s;
    let (micros, evidence) = if of_machine.max(of_thread) < QUEUEING_SHARE {
        (
            work_us,
            format!("the machine of node {name} computes {} for each operation", duration(work_us)),
        )
    } else if of_machine >= of_thread {
        let evidence =
            format!("the store keeps {busy:.1} of {available} busy on the machine of node {name}");
        (of_machine * demand.latency_us, evidence)
    } else {
        let evidence = format!(
            "a thread of node {name} is running or waiting for a processor {} of the time",
            percent(of_thread)
        );
        (of_thread * demand.latency_us, evidence)
    };
    Cost { cause: Cause::Processors, node, micros, evidence }
}

#[cfg(test)]
mod tests {
    use super::super::network::LinkSpeed;
    use super::super::report::tests::cluster;
    use super::*;

    /// Makes one part of a cluster slower.
    type Change = fn(&mut Cluster);
    /// The cause and the node of each slow part that does not set the limit.
    type Slow = &'static [(Cause, usize)];

    fn slow_disk(cluster: &mut Cluster, node: usize) {
        cluster.nodes[node].hardware.disk.serial.p50_us = 20_000.0;
    }

    fn distant(cluster: &mut Cluster, link: usize) {
        cluster.links[link].speed.round_trip_us = 30_000.0;
    }

    fn narrow(cluster: &mut Cluster, link: usize) {
        cluster.links[link].speed = LinkSpeed { round_trip_us: 100.0, bytes_per_s: 1.1e6 };
    }

    #[test]
    fn only_a_node_that_the_majority_needs_sets_the_limit() {
        use Cause::{Disks, Network, Processors};

        // Links 0 and 1 lead from the leader to the nodes 1 and 2.
        let cases: [(Change, f64, Cause, Slow); 10] = [
            (|_| {}, 1e3, Disks, &[]),
            (|all| all.nodes[0].load.busiest_thread_share = 0.95, 5e3, Processors, &[]),
            (|all| all.nodes[0].load.busy_processors = 7.5, 5e3, Processors, &[]),
            (|all| slow_disk(all, 2), 1e3, Disks, &[(Disks, 2)]),
            (|all| distant(all, 0), 1e3, Disks, &[(Network, 1)]),
            (|all| distant(all, 2), 1e3, Disks, &[]),
            (|all| _ = [1, 2].map(|node| slow_disk(all, node)), 30e3, Disks, &[]),
            (|all| _ = [0, 1].map(|link| distant(all, link)), 31e3, Network, &[]),
            (|all| _ = [0, 1].map(|link| narrow(all, link)), 100e3, Network, &[]),
            // Writes that queue inside the store, while its processors are idle.
            (|all| _ = [0, 1].map(|link| distant(all, link)), 2e6, Network, &[]),
        ];
        for (number, (change, latency_us, cause, slow)) in cases.into_iter().enumerate() {
            let mut cluster = cluster();
            change(&mut cluster);
            let demand = Demand {
                latency_us,
                ops_per_s: 4000.0,
                write_share: 1.0,
                bytes_per_s: 1e6,
                thread_share: 0.05,
                fetch_share: 0.0,
                keeps_rate: false,
            };

            let (limit, found) = find(&cluster, &demand);
            assert_eq!(limit.cause, cause, "case {number}: {}", limit.sentence);
            let found: Vec<_> = found.iter().map(|slow| (slow.cause, slow.node)).collect();
            assert_eq!(found, slow, "case {number}");
        }
    }

    /// Regression: an uplink that two followers saturated counted as half busy.
    #[test]
    fn the_followers_share_the_uplink_of_the_leader() {
        let mut cluster = cluster();
        cluster.nodes[0].load.busiest_thread_share = 0.7;
        narrow(&mut cluster, 0);
        let demand = Demand {
            latency_us: 100e3,
            ops_per_s: 4000.0,
            write_share: 1.0,
            bytes_per_s: 0.53e6,
            thread_share: 0.05,
            fetch_share: 0.0,
            keeps_rate: false,
        };
        assert_eq!(find(&cluster, &demand).0.cause, Cause::Processors);

        narrow(&mut cluster, 1);
        let (limit, _) = find(&cluster, &demand);
        assert_eq!(limit.cause, Cause::Network, "{}", limit.sentence);
        assert!(limit.sentence.contains("all followers"), "{}", limit.sentence);
    }
}
