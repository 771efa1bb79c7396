//! Reduces a failing seed to the fault classes that the failure needs.
//!
//! The minimizer disables one class at a time and keeps it disabled if the same checker still
//! fails. Each class has its own random stream, so the other classes keep their schedules. The
//! timing of the run still changes, which can hide a failure. The result may therefore keep an
//! unnecessary class, but it always fails.

use std::collections::BTreeSet;

use strandline_simulation::world::swarm::{FaultClass, Swarm};
use strandline_simulation::world::violation::Violation;

use crate::runner;

/// The result of minimizing a failure.
#[derive(Clone, Debug)]
pub struct Minimal {
    /// The classes that can be disabled.
    pub without: BTreeSet<FaultClass>,
    /// The classes that remain.
    pub needed: Vec<FaultClass>,
    /// The violation found with only the remaining classes.
    pub violation: Violation,
    /// The number of runs used.
    pub runs: u64,
}

/// Disables the fault classes that a failure does not need. Returns `None` if the run passes.
pub fn minimise(swarm: &Swarm) -> Option<Minimal> {
    minimise_by(swarm, &|swarm| runner::run(swarm, false).violation)
}

fn minimise_by(swarm: &Swarm, run: &dyn Fn(&Swarm) -> Option<Violation>) -> Option<Minimal> {
    let mut violation = run(swarm)?;
    let mut without = BTreeSet::new();
    let mut runs = 1;
    loop {
        let before = without.len();
        let left: Vec<FaultClass> = swarm.without(&without).classes().collect();
        for class in left {
            let mut fewer = without.clone();
            fewer.insert(class);
            runs += 1;
            if let Some(found) = run(&swarm.without(&fewer))
                && found.checker == violation.checker
            {
                without = fewer;
                violation = found;
            }
        }
        // Repeat until nothing changes, because a class that was needed earlier may not be now.
        if without.len() == before {
            break;
        }
    }
    let needed = swarm.without(&without).classes().collect();
    Some(Minimal { without, needed, violation, runs })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profiles;
    use strandline_simulation::world::violation::Checker;

    #[test]
    fn unneeded_classes_are_disabled() {
        let swarm = Swarm::generate(1, profiles::named("storm").unwrap());
        let needs = |swarm: &Swarm| {
            let has = |class| swarm.has(class);
            // The failure needs kills and one of two other classes.
            let fails = has(FaultClass::Kills) && (has(FaultClass::Loss) || has(FaultClass::Delay));
            fails.then(|| Violation::new(Checker::Durability, "lost"))
        };
        let minimal = minimise_by(&swarm, &needs).unwrap();
        assert_eq!(minimal.needed, [FaultClass::Delay, FaultClass::Kills]);
        assert!(
            minimise_by(&swarm.without(&BTreeSet::from([FaultClass::Kills])), &needs).is_none()
        );
    }
}
