//! The mistakes of an operator. The cluster must refuse each one or fence the node that is wrong.
//!
//! Every mistake includes a crash, so clients may get errors, but never a wrong answer.

use std::time::Duration;

use strandline_cli_common::error::Error;

use super::{Fault, Nemesis, Step, Stop};
use crate::check::Anomaly;
use crate::check::serving::Impact;
use crate::nodes::{CLONE, Nodes};

/// Nodes tell each other their positions twice a second. After this time, the peers can prove that
/// an earlier copy of a directory is out of date.
const POSITIONS_KNOWN: Duration = Duration::from_secs(2);

impl Nemesis<'_> {
    /// Makes a mistake with the first of `ids`, checks its effect, and cleans up.
    pub(super) fn make_mistake(&mut self, fault: Fault, ids: &[u64]) -> Step {
        let id = ids[0];
        let impact = Impact::on(&[id]);

        match fault {
            Fault::Init => {
                let description = format!("wipe node {id} and run cluster init on it");
                self.record(fault, description, impact, |this| this.init_wiped(id))
            }
            Fault::Remove => {
                let (down, running) = ids.split_at(ids.len() / 2);
                let description = format!("kill nodes {down:?} and remove node {}", running[0]);
                self.record(fault, description, Impact::Several, |this| {
                    this.remove_needed(down, running[0], running[1])
                })
            }
            Fault::Rollback => self
                .record(fault, format!("roll back node {id}"), impact, |this| this.roll_back(id)),
            Fault::Clone => {
                self.record(fault, format!("clone node {id}"), impact, |this| this.run_clone(id))
            }
            Fault::Misconfigure => {
                let description = format!("restart node {id} with the wrong cluster-enabled");
                self.record(fault, description, impact, |this| this.misconfigure(id))
            }
            _ => unreachable!("{fault:?} is not a mistake"),
        }
    }

    /// The command may be refused, or find that the node has already rejoined.
    fn init_wiped(&mut self, id: u64) -> Step {
        self.nodes.kill(id)?;
        self.nodes.wipe(id)?;
        self.nodes.start(id)?;

        let mut command = self.nodes.administer("init", id)?;
        self.await_exit(Anomaly::MistakeAccepted, &mut command)?;
        self.wait(Anomaly::MistakeAccepted, |nodes| {
            let mut clusters = Vec::new();
            for id in nodes.ids() {
                clusters.push(nodes.snapshot(id)?.cluster_id);
            }

            let is_one = clusters.iter().all(|cluster| *cluster == clusters[0]);
            is_one.then_some(()).ok_or_else(|| format!("the nodes are in clusters {clusters:?}"))
        })
    }

    /// Tries to remove node `id`, without which the running nodes would be no majority.
    fn remove_needed(&mut self, down: &[u64], id: u64, through: u64) -> Step {
        for id in down {
            self.nodes.kill(*id)?;
        }
        self.wait(Anomaly::NotHealed, |nodes| {
            let snapshot = nodes.snapshot(through)?;
            match snapshot.nodes.iter().find(|node| node.is_up && down.contains(&node.id)) {
                Some(node) => Err(format!("node {through} says that node {} is up", node.id)),
                None => Ok(()),
            }
        })?;

        let mut command = self.nodes.administer(&format!("remove {id} --seconds 10"), through)?;
        let has_succeeded = self.await_exit(Anomaly::MistakeAccepted, &mut command)?;
        let snapshot = self.nodes.snapshot(through);
        let snapshot = snapshot.map_err(|reason| Stop::Found(Anomaly::NotHealed, reason))?;
        if has_succeeded || snapshot.node(id).is_none_or(|node| node.is_draining) {
            let text = format!("the removal of node {id} was not refused: {}", command.last_line());
            return Err(Stop::Found(Anomaly::MistakeAccepted, text));
        }

        for id in down {
            self.nodes.start(*id)?;
        }
        Ok(())
    }

    fn roll_back(&mut self, id: u64) -> Step {
        self.copy_and_restart(id)?;
        self.sleep(POSITIONS_KNOWN)?;

        self.nodes.kill(id)?;
        self.nodes.roll_back(id)?;
        self.nodes.start(id)?;
        self.wait(Anomaly::MistakeAccepted, |nodes| check_fenced(nodes, id))?;

        self.nodes.kill(id)?;
        self.nodes.wipe(id)?;
        Ok(self.nodes.start(id)?)
    }

    fn run_clone(&mut self, id: u64) -> Step {
        self.copy_and_restart(id)?;

        let clone = self.nodes.start_clone(id)?;
        self.wait(Anomaly::MistakeAccepted, |nodes| check_fenced(nodes, CLONE))?;
        // The original must go on working while the clone still runs.
        self.wait(Anomaly::NotHealed, |nodes| nodes.check_health())?;

        clone.kill()?;
        Ok(self.nodes.remove_copy()?)
    }

    fn misconfigure(&mut self, id: u64) -> Step {
        self.nodes.kill(id)?;

        match self.nodes.start_misconfigured(id) {
            Err(Error::NotReady { log, .. }) if log.contains("cluster-enabled") => {
                Ok(self.nodes.start(id)?)
            }
            Err(error) => Err(error.into()),
            Ok(_) => {
                let text = format!("node {id} has started with the wrong cluster-enabled");
                Err(Stop::Found(Anomaly::MistakeAccepted, text))
            }
        }
    }

    /// Copies a node's directory, and waits until the node has moved on from that state.
    fn copy_and_restart(&mut self, id: u64) -> Step {
        self.nodes.kill(id)?;
        self.nodes.save_copy(id)?;
        self.nodes.start(id)?;
        self.wait(Anomaly::NotHealed, |nodes| nodes.check_health())
    }
}

fn check_fenced(nodes: &Nodes<'_>, id: u64) -> Result<(), String> {
    let summary = nodes.snapshot(id)?.summary;
    if summary.starts_with("This node is fenced") {
        return Ok(());
    }
    Err(format!("the copy of a directory is not fenced, and says: {summary}"))
}
