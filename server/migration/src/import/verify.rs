//! Compares the destination with the source while the import follows it, so that the final cutover
//! (the *switch*) need not read every key.
//!
//! 1. Once the import has nearly caught up, one pass compares all keys.
//! 2. A key that the source changes later is compared again once it has been unchanged for a
//!    second, or for a minute if it is large.
//! 3. A difference may only be due to the lag, so the key is just noted as a *suspect*.
//! 4. The switch compares the suspects, and the keys that have changed since their last comparison.
//!    Only these differences are reported.
//!
//! This assumes that no other client writes to the destination.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use strandline_cli_common::error::Result;
use strandline_cli_common::output::print_error;

use super::Options;
use super::compare::{self, Comparison, Verdict};
use super::destination::{Destination, Scan};
use super::places::{Change, PLACES_MAX, Place, Places, batches};
use super::source::Nodes;

/// A changed key is compared when it has been left alone for this long.
const QUIET: Duration = Duration::from_secs(1);
/// The same for a large key, whose `DUMP` holds up the clients of the source.
const QUIET_IF_LARGE: Duration = Duration::from_secs(60);
/// The pause after a failure to read the source.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The progress of the pass over all keys.
enum Pass {
    Waiting,
    /// It reads the keys of the source.
    Source(Scan),
    /// It looks for keys that only the destination has.
    Destination(Scan),
    Done,
}

pub(super) struct Verifier<'a> {
    args: &'a Options,
    /// The connection to the source, and whether that is older than Redis 7.0.
    source: Option<(Destination, bool)>,
    failed: Option<Instant>,
    pass: Pass,
    /// The keys that have changed since they were compared, each with the time of its last change.
    changed: BTreeMap<Place, Instant>,
    /// When the quiet keys were last moved from `changed` to `queue`.
    collected: Instant,
    queue: Vec<(u64, Vec<Vec<u8>>)>,
    /// The pass and the queue take turns, so that neither starves.
    is_turn_of_pass: bool,
    suspects: Places,
    large: Places,
}

impl<'a> Verifier<'a> {
    pub(super) fn new(args: &'a Options) -> Self {
        Verifier {
            args,
            source: None,
            failed: None,
            pass: Pass::Waiting,
            changed: BTreeMap::new(),
            collected: Instant::now(),
            queue: Vec::new(),
            is_turn_of_pass: false,
            suspects: Places::default(),
            large: Places::default(),
        }
    }

    pub(super) fn is_prepared(&self) -> bool {
        matches!(self.pass, Pass::Done)
    }

    /// Whether the next [`step`](Self::step) has something to do.
    pub(super) fn has_work(&self) -> bool {
        self.failed.is_none_or(|at| at.elapsed() >= RETRY_PAUSE)
            && !(self.is_prepared() && self.queue.is_empty())
    }

    /// Notes a command of the source.
    pub(super) fn note(&mut self, change: &Change) {
        match change {
            _ if matches!(self.pass, Pass::Waiting) => {}
            Change::Writes(places) | Change::Moves(places) if self.changed.len() < PLACES_MAX => {
                let now = Instant::now();
                self.changed.extend(places.iter().map(|place| (place.clone(), now)));
            }
            _ => self.restart(),
        }
    }

    /// Forgets what has been compared.
    fn restart(&mut self) {
        self.pass = Pass::Waiting;
        self.changed.clear();
        self.queue.clear();
        self.suspects = Places::default();
    }

    /// Compares one batch of keys. A failure only delays that, because the copy must go on.
    pub(super) fn step(&mut self, nodes: &mut Nodes, destination: &mut Destination) {
        if !self.has_work() {
            return;
        }

        let Err(error) = self.compare_next(nodes, destination) else {
            self.failed = None;
            return;
        };
        if self.failed.replace(Instant::now()).is_none() {
            print_error(format_args!("the comparison is delayed: {error}"));
        }

        // Only the cursors of Strandline are valid in another process.
        let is_strandline = self.source.take().is_none_or(|(source, _)| source.is_strandline());
        if !is_strandline && matches!(self.pass, Pass::Source(_)) {
            self.restart();
        }
    }

    /// Queues the changed keys that have been left alone, unless the last ones are still waiting.
    pub(super) fn collect_quiet(&mut self) {
        if !self.queue.is_empty() || self.collected.elapsed() < QUIET {
            return;
        }

        self.collected = Instant::now();
        let quiet = self.changed.extract_if(.., |place, at| {
            at.elapsed() >= if self.large.contains(place) { QUIET_IF_LARGE } else { QUIET }
        });
        self.queue = batches(quiet.map(|(place, _)| place));
    }

    /// Compares the next changed keys, or the next ones of the pass.
    fn compare_next(&mut self, nodes: &mut Nodes, destination: &mut Destination) -> Result<()> {
        self.is_turn_of_pass = !self.is_turn_of_pass && !self.is_prepared();
        let (source, is_old) = connected(&mut self.source, nodes)?;
        let batch = if self.is_turn_of_pass || self.queue.is_empty() {
            self.pass.next(self.args, source, destination)?
        } else {
            self.queue.pop()
        };
        let Some((database, keys)) = batch else { return Ok(()) };

        // They remain suspects if they cannot be read.
        for key in &keys {
            self.suspects.insert((database, key.clone()));
        }
        let sides = (&mut *source, &mut *destination);
        let verdicts = compare::with_source(self.args, sides, *is_old, database, &keys)?;
        for key in keys {
            self.suspects.remove(&(database, key));
        }

        for Verdict { key, difference, is_large } in verdicts {
            if is_large {
                self.large.insert((database, key.clone()));
            }
            if difference.is_some() {
                self.suspects.insert((database, key));
            }
        }
        Ok(())
    }

    /// Completes the comparison. The expiry times must have been restored.
    pub(super) fn finish(
        mut self,
        nodes: &mut Nodes,
        destination: &mut Destination,
    ) -> Result<Comparison> {
        if self.suspects.has_overflowed() || !self.is_prepared() {
            self.restart();
        }
        // A node that sends no stream can have failed unnoticed.
        self.source = None;
        let (source, is_old) = connected(&mut self.source, nodes)?;
        let args = &Options { postpones: false, ..self.args.clone() };

        let mut places: BTreeSet<_> =
            self.changed.into_keys().chain(self.suspects.take()).collect();
        for (database, keys) in self.queue {
            places.extend(keys.into_iter().map(|key| (database, key)));
        }

        let mut comparison = Comparison::default();
        let mut left = batches(places);
        while !(left.is_empty() && matches!(self.pass, Pass::Done)) {
            let batch = match left.pop() {
                Some(batch) => Some(batch),
                None => self.pass.next(args, source, destination)?,
            };
            if let Some((database, keys)) = batch {
                let sides = (&mut *source, &mut *destination);
                comparison.add(compare::with_source(args, sides, *is_old, database, &keys)?);
            }
        }

        // Some keys have been read several times, and others no longer exist.
        comparison.set_compared(source.count_keys()?);
        Ok(comparison)
    }
}

impl Pass {
    /// Takes one step, and returns keys to compare if that has found any.
    fn next(
        &mut self,
        args: &Options,
        source: &mut Destination,
        destination: &mut Destination,
    ) -> Result<Option<(u64, Vec<Vec<u8>>)>> {
        *self = match self {
            Pass::Waiting => Pass::Source(source.begin_scan()?),
            Pass::Source(scan) => match source.next_page(scan)? {
                Some(page) => return Ok(Some(page)),
                None if args.merge => Pass::Done,
                None => Pass::Destination(destination.begin_scan()?),
            },
            Pass::Destination(scan) => {
                // The page is read again if the source fails.
                let mut rest = scan.clone();

                match destination.next_page(&mut rest)? {
                    Some((database, keys)) => {
                        source.select(database)?;
                        let extra = compare::absent_keys(source, keys)?;
                        *scan = rest;
                        return Ok(Some((database, extra)));
                    }
                    None => Pass::Done,
                }
            }
            Pass::Done => Pass::Done,
        };

        Ok(None)
    }
}

/// Connects to the source if there is no connection.
fn connected<'a>(
    source: &'a mut Option<(Destination, bool)>,
    nodes: &mut Nodes,
) -> Result<&'a mut (Destination, bool)> {
    if source.is_none() {
        let mut client = nodes.reachable()?;
        let is_old = client.is_old();
        *source = Some((client, is_old));
    }
    Ok(source.as_mut().expect("it has been connected"))
}
