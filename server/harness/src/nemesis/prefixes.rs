//! Spreads and gathers the prefixes of the clients' keys, with the commands that an operator uses.
//!
//! A prefix stays apart until it is drawn again, so the other faults also hit a spread cluster.

use std::time::Duration;

use strandline_replication::cluster::RuleStage;

use super::{Fault, Nemesis, Step};
use crate::check::Anomaly;
use crate::check::serving::Impact;
use crate::keys::PREFIXES;

/// The longest time for which a command runs before it is disturbed or cancelled. Most stages of a
/// spread begin within this time.
const HEAD_START_MAX_MS: u64 = 1500;

impl Nemesis<'_> {
    /// Gathers a random prefix if it is apart, and otherwise spreads it.
    pub(super) fn spread_or_gather(&mut self, failure: Option<Fault>) -> Step {
        let prefix = PREFIXES[self.random.index(PREFIXES.len())];
        let stage = self.stage_of(prefix)?;
        let [spread, gather] = commands(prefix);
        let is_apart = stage.is_some_and(RuleStage::is_apart);
        let [wanted, opposite] = if is_apart { [gather, spread] } else { [spread, gather] };

        // `gather` needs a rule, which a new `spread` may not have created when it is killed.
        if stage.is_some() && self.random.chance(300) {
            let description = format!("cancel `{wanted}` with `{opposite}`");
            return self.change_prefix(description, &wanted, &opposite, failure);
        }
        self.change_prefix(wanted.clone(), &wanted, &wanted, failure)
    }

    /// Gathers the prefixes that are apart, so that all nodes must end with the same data.
    pub(super) fn gather_all(&mut self) -> Step {
        if !self.faults.contains(&Fault::Spread) {
            return Ok(());
        }

        for prefix in PREFIXES {
            if self.stage_of(prefix)?.is_some_and(RuleStage::is_apart) {
                let [_, gather] = commands(prefix);
                self.check_planned_work(Fault::Spread, |this, failure| {
                    this.change_prefix(gather.clone(), &gather, &gather, failure)
                })?;
            }
        }
        Ok(())
    }

    /// Starts the command `first`, injects `failure` after a random time, and kills the command if
    /// it is still running. Then runs `last` until it succeeds.
    fn change_prefix(
        &mut self,
        description: String,
        first: &str,
        last: &str,
        failure: Option<Fault>,
    ) -> Step {
        let ids = self.nodes.data_ids();
        let [one, other] = [(); 2].map(|()| ids[self.random.index(ids.len())]);
        let head_start = Duration::from_millis(self.random.below(HEAD_START_MAX_MS));

        self.record(Fault::Spread, description, Impact::on(&[]), |this| {
            let command = this.nodes.administer(first, one)?;
            this.sleep(head_start)?;
            if let Some(failure) = failure {
                this.fail(failure)?;
            }

            drop(command);
            this.administer(last, other, None)
        })
    }

    /// Returns the stage of a prefix, if it has a rule.
    fn stage_of(&mut self, prefix: &str) -> Step<Option<RuleStage>> {
        let id = self.nodes.data_ids()[0];
        let snapshot = self.wait(Anomaly::NotHealed, |nodes| nodes.snapshot(id))?;
        Ok(snapshot.prefixes.iter().find(|one| one.prefix == prefix).map(|one| one.stage))
    }
}

/// Returns the arguments of `strandline cluster` that spread a prefix, and those that gather it.
fn commands(prefix: &str) -> [String; 2] {
    [format!("spread {prefix} --trial 0"), format!("gather {prefix}")]
}
