//! The figures of the nodes and their links, and how they are added to the results of a workload.
//!
//! The field names are those of the JSON, where a node is named by its index in `nodes`.

use serde::Serialize;
use serde_json::json;
use strandline_cli_common::report::{self, duration};

use super::activity::Activity;
use super::limit::{self, Cause, Demand};
use super::network::LinkSpeed;
use super::replica::Hardware;
use crate::durability::advice::Verdict;
use crate::durability::baseline::Baseline;
use crate::durability::html::lag_chart;
use crate::durability::results::{Appendix, Measured, Results, Settings};
use crate::durability::text::{Table, bytes, header, mib, percent};
use crate::explain_warning;
use crate::measure::other_load::OtherLoad;
use crate::store::Row;
use crate::store::limit::Limit;

/// The table of lags divides the load into this many parts.
const LAG_COLUMNS: usize = 5;
/// A node that has led for less of the load has lost or gained that role during it.
const STEADY_LEADER_SHARE: f64 = 0.95;

#[derive(Debug, Serialize)]
pub(super) struct Cluster {
    pub nodes: Vec<NodeReport>,
    pub links: Vec<LinkReport>,
    pub catch_up: CatchUp,
    pub failover: Failover,
}

#[derive(Debug, Serialize)]
pub(super) struct NodeReport {
    pub name: String,
    #[serde(flatten)]
    pub hardware: Hardware,
    pub load: Activity,
    pub verdict: Verdict,
    /// While it was a follower: a time in seconds, and the bytes of log that it lacked.
    pub lag_bytes: Vec<(f64, u64)>,
}

#[derive(Debug, Serialize)]
pub(super) struct LinkReport {
    pub from: usize,
    pub to: usize,
    #[serde(flatten)]
    pub speed: LinkSpeed,
}

/// A follower that was killed, has missed writes, and was started again.
#[derive(Debug, Default, Serialize)]
pub(super) struct CatchUp {
    pub node: usize,
    pub missed_bytes: u64,
    /// More than 0 if the time ran out.
    pub left_bytes: u64,
    /// The time from when it began to open its store until it had synced the missed log.
    pub seconds: f64,
    pub bytes_per_s: f64,
}

/// The longest time without an acknowledged write on one node, while the leader was killed.
#[derive(Debug, Default, Serialize)]
pub(super) struct Failover {
    pub killed: usize,
    pub writer: usize,
    pub pause_us: f64,
}

impl NodeReport {
    pub(super) fn all(
        names: &[String],
        hardware: Vec<Hardware>,
        mut loads: Vec<Activity>,
    ) -> Vec<NodeReport> {
        // Each node has counted the other nodes on its machine as other programs.
        let busy: Vec<_> = loads.iter().map(|load| load.busy_processors).collect();
        for (node, load) in loads.iter_mut().enumerate() {
            let is_neighbour =
                |other: &usize| *other != node && hardware[node].shares_machine(&hardware[*other]);
            let neighbours: f64 =
                (0..busy.len()).filter(is_neighbour).map(|other| busy[other]).sum();
            let processors = hardware[node].machine.processors as f64;
            load.other_share = (load.other_share - neighbours / processors).max(0.0);
        }

        let mut lags: Vec<_> = loads.iter_mut().flat_map(|load| load.lags.drain(..)).collect();
        lags.sort_by(|a, b| a.1.total_cmp(&b.1));
        let report = |(node, (hardware, load)): (usize, (Hardware, Activity))| {
            let Hardware { machine, disk, .. } = &hardware;
            let verdict = Verdict::of(machine, disk, load.syncs.as_ref(), &other_load(&load));
            let own = lags.iter().filter(|(follower, ..)| *follower == node);
            let lag_bytes = own.map(|(_, seconds, lag)| (*seconds, *lag)).collect();
            NodeReport { name: names[node].clone(), hardware, load, verdict, lag_bytes }
        };
        hardware.into_iter().zip(loads).enumerate().map(report).collect()
    }
}

impl Hardware {
    fn shares_machine(&self, other: &Hardware) -> bool {
        self.boot_id.is_some() && self.boot_id == other.boot_id
    }
}

fn other_load(load: &Activity) -> OtherLoad {
    let share = load.other_share;
    OtherLoad { share_of_processors: share, peak_share_of_processors: share, disk_bytes_per_s: 0.0 }
}

impl Cluster {
    /// Returns the node that has led for most of the load.
    pub(super) fn leader(&self) -> usize {
        let share = |node: &usize| self.nodes[*node].load.leading_share;
        (0..self.nodes.len()).max_by(|a, b| share(a).total_cmp(&share(b))).expect("there are nodes")
    }

    /// Returns the link between two nodes, unless they are the same.
    pub(super) fn link(&self, a: usize, b: usize) -> Option<LinkSpeed> {
        let link = self.links.iter().find(|link| (link.from, link.to) == (a.min(b), a.max(b)));
        link.map(|link| link.speed)
    }

    /// Returns the nodes on the machine of one node, including that.
    fn neighbours(&self, node: usize) -> impl Iterator<Item = &NodeReport> {
        let own = &self.nodes[node];
        (self.nodes.iter())
            .filter(|other| other.name == own.name || other.hardware.shares_machine(&own.hardware))
    }

    /// Returns the processors that the store kept busy on the machine of one node.
    pub(super) fn busy_processors_beside(&self, node: usize) -> f64 {
        self.neighbours(node).map(|other| other.load.busy_processors).sum()
    }

    fn facts(&self) -> Vec<(&'static str, String)> {
        let name = |node: usize| &self.nodes[node].name;
        let leader = self.leader();
        let share = self.nodes[leader].load.leading_share;
        let mut nodes = format!(
            "{}; the lines above describe node {}, which ran the load, and node {} led",
            self.nodes.len(),
            name(0),
            name(leader),
        );
        if share < STEADY_LEADER_SHARE {
            nodes += &format!(" for {} of the time", percent(share));
        }

        let CatchUp { node, missed_bytes, left_bytes, seconds, bytes_per_s } = self.catch_up;
        let time = duration(1e6 * seconds);
        let outcome = match left_bytes {
            0 => format!("needed {time} for them"),
            left => format!("still lacked {} after {time}", bytes(left)),
        };
        let catch_up = format!(
            "{}/s: node {} was killed, missed {} of writes, and {outcome}",
            bytes(bytes_per_s as u64),
            name(node),
            bytes(missed_bytes),
        );

        let Failover { killed, writer, pause_us } = self.failover;
        let failover = format!(
            "{} without a write on node {} when the leader, node {}, was killed; 0 lost",
            duration(pause_us),
            name(writer),
            name(killed),
        );
        vec![("Nodes", nodes), ("Catch-up", catch_up), ("Failover", failover)]
    }

    fn node_table(&self) -> Table {
        let mut table =
            header("node,sync alone,MiB/s alone,sync in load,p99,slowest,suits WAL,cores");
        for NodeReport { name, hardware, load, verdict, .. } in &self.nodes {
            let syncs = load.syncs.map(|syncs| [syncs.p50_us, syncs.p99_us, syncs.slowest_us]);
            let disk = &hardware.disk;
            let mut line = vec![name.clone(), duration(disk.serial.p50_us), mib(disk.bytes_per_s)];
            line.extend(syncs.map_or(["-"; 3].map(String::from), |times| times.map(duration)));
            line.push(
                verdict
                    .suits_wal
                    .map_or("unknown", |suits| if suits { "yes" } else { "no" })
                    .into(),
            );
            line.push(format!("{:.1} of {}", load.busy_processors, hardware.machine.processors));
            table.push(line);
        }
        table
    }

    fn link_table(&self) -> Table {
        let mut table = header("link,round trip,bandwidth");
        for LinkReport { from, to, speed } in &self.links {
            table.push(vec![
                format!("{} to {}", self.nodes[*from].name, self.nodes[*to].name),
                duration(speed.round_trip_us),
                format!("{}/s", bytes(speed.bytes_per_s as u64)),
            ]);
        }
        table
    }

    /// Returns the highest lag of each follower in each part of a load of that many seconds.
    fn lag_table(&self, seconds: u64) -> Table {
        let part_len = seconds as f64 / LAG_COLUMNS as f64;
        let ends = (1..=LAG_COLUMNS).map(|part| format!("to {:.1} s", part as f64 * part_len));
        let mut table = vec![["highest lag".into()].into_iter().chain(ends).collect()];

        for node in self.nodes.iter().filter(|node| !node.lag_bytes.is_empty()) {
            let mut highest = [None; LAG_COLUMNS];
            for (time, lag) in &node.lag_bytes {
                let part = &mut highest[((time / part_len) as usize).min(LAG_COLUMNS - 1)];
                *part = Some(*lag).max(*part);
            }
            let cells = highest.map(|lag| lag.map_or("-".into(), bytes));
            table.push([node.name.clone()].into_iter().chain(cells).collect());
        }
        table
    }

    fn appendix(&self, seconds: u64) -> Appendix {
        let tables = vec![self.node_table(), self.link_table(), self.lag_table(seconds)];
        let [nodes, links, lags] = [0, 1, 2].map(|table| report::table(&tables[table]));
        // A name becomes an attribute too, in which quotes are not escaped.
        let title = |node: &NodeReport| report::escape(&node.name.replace('\'', ""));
        let charts = self
            .nodes
            .iter()
            .map(|node| lag_chart(&format!("node {}", title(node)), &node.lag_bytes));
        let html = format!(
            "<h2>Nodes</h2>\n{nodes}<h2>Links</h2>\n{links}<h2>Lag of the followers</h2>\n\
             <p>The bytes of log that a follower has not yet synced.</p>\n\
             <div class=\"charts\">{}</div>\n{lags}",
            charts.collect::<String>(),
        );
        Appendix { facts: self.facts(), tables, html }
    }

    /// Returns the warnings about the other nodes. The first gets those of any workload.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for NodeReport { name, hardware, load, verdict, .. } in &self.nodes[1..] {
            let is_apart = !hardware.shares_machine(&self.nodes[0].hardware);
            let mut warn = |text: &str| warnings.push(format!("Node {name}: {text}"));

            if let Some(warning) = &hardware.machine.durability_warning {
                warn(&explain_warning(warning));
            } else if verdict.suits_wal == Some(false) {
                warn(&verdict.sentence);
            }
            if is_apart && hardware.machine.is_debug_build {
                warn("This is a debug build.");
            }
            if is_apart && other_load(load).keeps_processors_busy() {
                warn(&format!(
                    "Other programs used {} of the processors.",
                    percent(load.other_share)
                ));
            }
        }
        warnings
    }
}

/// Combines the figures of the nodes with the `row` of the load, which ran on the first.
pub(super) fn results(
    mut cluster: Cluster,
    mut row: Row,
    settings: Settings,
    baseline: Option<Baseline>,
) -> Results {
    let (limit, slow_nodes) = limit::find(&cluster, &Demand::of(&row));
    let appendix = cluster.appendix(settings.seconds);
    let warnings = cluster.warnings();
    let mut figures = json!(cluster);
    figures["limit"] = json!(limit);
    figures["slow_nodes"] = json!(slow_nodes);

    let mut advice = vec![limit.sentence];
    advice.extend(slow_nodes.into_iter().map(|slow| slow.sentence));
    if (0..cluster.nodes.len()).any(|node| cluster.neighbours(node).count() > 1) {
        advice.push(
            "Nodes share a machine here, so separate machines will give other figures.".into(),
        );
    }

    // The first node alone cannot see the limit, or tell its neighbours from other programs.
    let NodeReport { hardware, load, .. } = cluster.nodes.swap_remove(0);
    row.other_share = load.other_share;
    row.speed.lost_to_other_load = row.speed.lost_to_other_load.min(load.other_share);
    let keeps_rate = row.limit == Limit::Rate;
    row.limit = match limit.cause {
        _ if keeps_rate => Limit::Rate,
        Cause::Disks => Limit::Disk,
        Cause::Network => Limit::Network,
        Cause::Processors => Limit::Processors,
    };

    let measured = Measured::of_workload(hardware.disk, row);
    let mut results =
        Results::new(hardware.machine, settings, measured, other_load(&load), baseline);
    // The first advice of a workload names its limit, which only stands if that is the fixed rate.
    results.advice.splice(..usize::from(!keeps_rate), advice);
    results.warnings.extend(warnings);
    Results { cluster: Some(figures), appendix, ..results }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::disk::DiskLimit;
    use crate::durability::results::Machine;
    use crate::measure::Speed;

    fn hardware(boot_id: &str) -> Hardware {
        let serial = Speed { p50_us: 500.0, ..Speed::default() };
        Hardware {
            machine: Machine { processors: 8, ..Machine::default() },
            boot_id: Some(boot_id.into()),
            disk: DiskLimit { serial, bytes_per_s: 500e6, ..DiskLimit::default() },
        }
    }

    fn cluster_of(boot_ids: [&str; 3], loads: [Activity; 3]) -> Cluster {
        let names = ["a", "b", "c"].map(String::from);
        let speed = LinkSpeed { round_trip_us: 100.0, bytes_per_s: 1e9 };
        Cluster {
            nodes: NodeReport::all(&names, boot_ids.map(hardware).into(), loads.into()),
            links: [(0, 1), (0, 2), (1, 2)].map(|(from, to)| LinkReport { from, to, speed }).into(),
            catch_up: CatchUp::default(),
            failover: Failover::default(),
        }
    }

    /// Returns three idle machines with syncs of 500 us and round trips of 100 us. The first leads.
    pub(in super::super) fn cluster() -> Cluster {
        let load =
            |leading_share| Activity { leading_share, busy_processors: 0.3, ..Activity::default() };
        cluster_of(["a", "b", "c"], [1.0, 0.0, 0.0].map(load))
    }

    #[test]
    fn nodes_on_one_machine_are_not_other_programs_to_each_other() {
        let load = |()| Activity { busy_processors: 4.0, other_share: 0.5, ..Activity::default() };
        let cluster = cluster_of(["a", "a", "c"], [(); 3].map(load));
        let shares: Vec<_> = cluster.nodes.iter().map(|node| node.load.other_share).collect();
        assert_eq!(shares, [0.0, 0.0, 0.5]);
        assert_eq!([0, 2].map(|node| cluster.busy_processors_beside(node)), [8.0, 4.0]);
    }

    #[test]
    fn the_lag_of_a_follower_continues_under_a_new_leader() {
        let load = |lags| Activity { lags, ..Activity::default() };
        let lags = [vec![(2, 4.5, 3 << 10)], vec![(2, 0.1, 2 << 10), (2, 0.2, 1 << 10)], vec![]];
        let table = cluster_of(["a", "b", "c"], lags.map(load)).lag_table(5);
        assert_eq!(table[1..], [["c", "2 KiB", "-", "-", "-", "3 KiB"]]);
    }
}
