//! Identifies *aimed crashes*, which hit a copy of the disk at a chosen place, and chooses those
//! that a program tries.
//!
//! A `Target` is a place in the store's code (`Site`) together with a kind of crash (`Crash`). A
//! program passes more targets than it has time to try. The programs of a campaign therefore share
//! a `Coverage`, which counts the tries of each target, and each program picks the least tried
//! ones. The module `aim` performs the crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::panic::Location;
use std::sync::{Arc, Mutex};

use strandline_disk::sync::lock;

/// The usual number of aimed crashes in one program. Together they take about as long as its steps.
const CRASHES: usize = 16;
/// A program tries up to this many if it has reached that many targets that no program has tried.
const CRASHES_MAX: usize = 48;

/// Selects the crashes that are tried on copies of a program's disk, after all its steps have
/// passed.
#[derive(Clone, Debug, Default)]
pub enum Aim {
    /// No aimed crashes. The final checkpoint, backup, restore or repair, which exists only to be
    /// crashed, is skipped too.
    #[default]
    Off,
    /// The crashes whose targets have been tried least often by the programs that share this
    /// `Coverage`.
    LeastTried(Arc<Coverage>),
    /// The crash with this [number](AimedCrash::number), for a replay.
    Number(usize),
    /// All crashes with this target, or no crash for `None`. Shrinking uses this, because removing
    /// steps changes the numbers of the crashes but not their targets.
    Only(Option<Target>),
}

/// One aimed crash of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AimedCrash {
    /// Its index in the list of all possible aimed crashes of the program. That list does not
    /// depend on other programs.
    pub number: usize,
    /// Its place and kind.
    pub target: Target,
}

/// One kind of crash at one place in the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub(crate) site: Site,
    pub(crate) crash: Crash,
}

/// A place in the code at which the machine can crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Site {
    /// The work in progress, in words, such as "a backup".
    pub activity: &'static str,
    /// The event that precedes the crash. Of consecutive syncs in one source file, all keep the
    /// event before the first of them. That tells apart the callers of shared code such as
    /// `replace_file`.
    pub after: Event,
    /// The event that is about to happen when the machine crashes.
    pub before: Event,
}

/// A point in the execution before which a crash can be aimed. It either makes earlier changes to
/// the disk durable, or relies on their being durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// The sync of a file or directory at this source location.
    Sync(&'static Location<'static>),
    /// A durable write to the WAL.
    DurableWrite,
    /// The return of a call to the application.
    Return,
}

/// The kind of an aimed crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Crash {
    /// A power cut that loses all that is unsynced.
    LoseAll,
    /// A power cut that loses exactly one unsynced operation. 0 is the newest, 1 the one before it,
    /// and so on.
    LoseOne(usize),
    /// A power cut that loses only the oldest unsynced operation.
    LoseOldest,
    /// A power cut that keeps only the newest unsynced operation.
    KeepNewest,
    /// A power cut that loses random sectors and names.
    Tear,
    /// A kill, and then a power cut while the next process recovers or continues.
    Kill,
}

/// How often the programs of a campaign have tried each target that they have reached.
#[derive(Debug, Default)]
pub struct Coverage(Mutex<BTreeMap<Target, u64>>);

impl Coverage {
    /// Returns the number of sites at which a crash was tried, and the number that were reached.
    pub fn places(&self) -> (u64, u64) {
        let tries = lock(&self.0);
        let count = |tries_min| {
            let targets = tries.iter().filter(|(_, tries)| **tries >= tries_min);
            targets.map(|(target, _)| target.site).collect::<BTreeSet<_>>().len() as u64
        };
        (count(1), count(0))
    }

    /// Chooses the crashes with the least tried targets, and counts them. Earlier ones win a tie.
    pub(crate) fn choose(&self, mut offered: Vec<AimedCrash>) -> Vec<AimedCrash> {
        let mut seen = BTreeSet::new();
        offered.retain(|crash| seen.insert(crash.target));

        let mut tries = lock(&self.0);
        for crash in &offered {
            tries.entry(crash.target).or_default();
        }
        offered.sort_by_cached_key(|crash| tries[&crash.target]);
        let untried = offered.partition_point(|crash| tries[&crash.target] == 0);
        offered.truncate(untried.clamp(CRASHES, CRASHES_MAX));

        for crash in &offered {
            *tries.entry(crash.target).or_default() += 1;
        }
        offered
    }
}

impl Display for Target {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let Site { activity, after, before } = self.site;
        write!(out, "during {activity}, between {after} and {before}, ")?;

        match self.crash {
            Crash::LoseAll => write!(out, "cut the power and lose all unsynced operations"),
            Crash::LoseOne(later) => {
                write!(out, "cut the power and lose unsynced operation {} from the end", later + 1)
            }
            Crash::LoseOldest => write!(out, "cut the power and lose the first unsynced operation"),
            Crash::KeepNewest => write!(out, "cut the power and keep the last unsynced operation"),
            Crash::Tear => write!(out, "cut the power and tear the unsynced writes"),
            Crash::Kill => write!(out, "kill the process, start again and cut the power"),
        }
    }
}

impl Display for Event {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Event::Sync(caller) => write!(out, "the sync at {}:{}", caller.file(), caller.line()),
            Event::DurableWrite => write!(out, "a write to the WAL"),
            Event::Return => write!(out, "the end of a call"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_target_is_repeated_while_another_is_untried() {
        let site = Site { activity: "a test", after: Event::Return, before: Event::Return };

        // Each target is offered twice, and there are just enough targets for two programs.
        let target = |number| Target { site, crash: Crash::LoseOne(number / 2) };
        let offered: Vec<_> = (0..4 * CRASHES_MAX)
            .map(|number| AimedCrash { number, target: target(number) })
            .collect();

        let coverage = Coverage::default();
        let chosen = [coverage.choose(offered.clone()), coverage.choose(offered.clone())].concat();
        let targets: BTreeSet<_> = chosen.iter().map(|crash| crash.target).collect();
        assert_eq!(targets.len(), 2 * CRASHES_MAX);
        assert_eq!(coverage.choose(offered).len(), CRASHES);
        assert_eq!(coverage.places(), (1, 1));
    }
}
