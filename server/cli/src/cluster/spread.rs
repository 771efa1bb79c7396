//! `strandline cluster spread` and `gather`: take a prefix through its stages, and wait for them.
//!
//! The cluster holds all the state. An interrupted command leaves a stage in which clients notice
//! nothing, and repeating the command continues from there.

use std::collections::BTreeMap;
use std::io::{BufRead, IsTerminal};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_cli_common::output::print_error;
use strandline_replication::cluster::planner::POSTPONED;
use strandline_replication::cluster::{DEFAULT_DATABASE, RuleStage};
use strandline_server::core::trials::FindingKind;
use strandline_server::monitor::status::{BlockReport, PrefixStatus, Snapshot};

use super::Target;
use super::query::is_transient;
use super::status::describe_prefix;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The least time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The command ends if its node has been unable to answer for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Spread the keys with a prefix over more groups, after a trial. Clients keep their connections.
#[derive(Debug, Args)]
pub(crate) struct SpreadArgs {
    #[command(flatten)]
    target: Target,
    /// The start of the keys, such as sess:. Without it, the largest prefixes are listed.
    prefix: Option<String>,
    /// Keep together the keys that agree from the prefix up to this text, such as one queue.
    #[arg(long, value_name = "TEXT", requires = "prefix",
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    until: Option<String>,
    /// Let MSET, and MULTI without WATCH or scripts, use several groups. They are then not atomic.
    #[arg(long, requires = "prefix")]
    split: bool,
    /// How long to watch for requests that would break.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, requires = "prefix",
          value_parser = clap::value_parser!(u64).range(..=super::SECONDS_MAX))]
    trial: u64,
    /// Do not ask before writes are paused to copy a collection of over 100,000 elements.
    #[arg(long, requires = "prefix")]
    yes: bool,
    /// The named database that has the keys.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_DATABASE)]
    database: String,
}

/// Bring the keys with a prefix back to one group, or cancel `cluster spread`.
#[derive(Debug, Args)]
pub(crate) struct GatherArgs {
    #[command(flatten)]
    target: Target,
    /// The prefix, as it was given to `cluster spread`.
    prefix: String,
    /// The named database that has the keys.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_DATABASE)]
    database: String,
}

/// The result of one look at the cluster.
enum Progress<T> {
    Ended(T),
    /// The reason for waiting.
    Waiting(String),
}

/// The reason why a prefix is not spread.
enum Objection {
    /// This many requests would break, one of which is the example.
    Conflicts(u64, String),
    /// This key has so many elements, and the operator has not agreed to the pause.
    Large(String, u64),
    /// This key is larger than one write may be.
    TooLarge(String),
    Swapped,
}

/// One prefix in a running cluster.
struct Prefix<'a> {
    target: &'a Target,
    database: &'a str,
    text: &'a str,
}

/// Returns whether the prefix has been spread.
pub(super) fn spread(args: &SpreadArgs) -> Result<bool> {
    let SpreadArgs { target, database, .. } = args;
    let Some(text) = &args.prefix else { return super::candidates::list(target, database) };
    let prefix = Prefix { target, database, text };
    target.member_snapshot()?;

    let mut words = vec!["TRY"];
    words.extend(args.until.iter().flat_map(|until| ["UNTIL", until]));
    words.extend(args.split.then_some("SPLIT"));
    prefix.order(&words)?;

    let mut spreading = Spreading {
        args,
        prefix: &prefix,
        watched_since: None,
        is_pause_allowed: args.yes,
        warnings: BTreeMap::new(),
    };
    match prefix.watch(|snapshot| spreading.advance(snapshot))? {
        Ok(status) => {
            print_spread(target, &PrefixStatus { warnings: spreading.warnings, ..status });
            Ok(true)
        }
        Err(objection) => {
            prefix.gather()?;
            print_objection(&prefix, &objection);
            Ok(false)
        }
    }
}

/// Returns when all keys of the prefix are at home.
pub(super) fn gather(args: &GatherArgs) -> Result<bool> {
    let GatherArgs { target, prefix: text, database } = args;
    let snapshot = target.member_snapshot()?;
    let prefix = Prefix { target, database, text };
    if let Some(status) = prefix.status(&snapshot).filter(|one| one.stage == RuleStage::Apart) {
        super::room::check_gather(&snapshot, status)?;
    }
    prefix.gather()?;

    if target.json {
        outln!("{}", json!({ "prefix": text, "gathered": true }));
    } else {
        outln!("the keys with the prefix '{text}' are together with all others");
    }
    Ok(true)
}

impl Prefix<'_> {
    fn order(&self, step: &[&str]) -> Result<()> {
        self.target.order("DATABASE SPREAD", &[&[self.database, self.text], step].concat())
    }

    fn status<'a>(&self, snapshot: &'a Snapshot) -> Option<&'a PrefixStatus> {
        let escaped = self.text.as_bytes().escape_ascii().to_string();
        snapshot.prefixes.iter().find(|one| one.database == self.database && one.prefix == escaped)
    }

    fn gather(&self) -> Result<()> {
        let was_apart =
            self.status(&self.target.snapshot()?).is_some_and(|one| one.stage.is_apart());
        self.target.order("DATABASE GATHER", &[self.database, self.text])?;

        self.watch(|snapshot| {
            // A rule that has no keys is about to be removed, which frees its prefix.
            let is_settled = |status: &PrefixStatus| {
                let home = status.home.as_ref().filter(|home| home.stage == RuleStage::Together);
                status.stage == RuleStage::Together
                    && status.is_known_everywhere
                    && home.is_some_and(|home| home.keys > 0)
            };

            match self.status(snapshot).filter(|status| !is_settled(status)) {
                Some(PrefixStatus {
                    stage: RuleStage::Returning | RuleStage::Together, ..
                }) => {
                    let left = self.planner_work(snapshot)?;
                    Ok(Progress::Waiting(left.unwrap_or("waiting for the home group".into())))
                }
                Some(_) => Err(self.overruled("spread again")),
                None if !was_apart => Ok(Progress::Ended(())),
                None => {
                    // Work that is postponed belongs to another prefix.
                    let left =
                        self.planner_work(snapshot)?.filter(|left| !left.ends_with(POSTPONED));
                    Ok(left.map_or(Progress::Ended(()), Progress::Waiting))
                }
            }
        })
    }

    /// Returns what the cluster has yet to move, if anything.
    fn planner_work(&self, snapshot: &Snapshot) -> Result<Option<String>> {
        let reply = self.target.ask(&["MEMBER", "PROGRESS", &snapshot.node_id.to_string()])?;
        let Some(text) = reply.bytes().map(String::from_utf8_lossy) else {
            return super::query::refusal(reply).map(Some);
        };

        // The text starts with a description of the node itself.
        Ok(text.split_once("; ").map(|(_, tasks)| tasks.to_owned()))
    }

    fn overruled(&self, what: &str) -> Error {
        Error::Wrong { reason: format!("prefix '{}' has been {what} meanwhile", self.text) }
    }

    /// Shows `advance` one snapshot after another until it ends, and prints why it waits.
    fn watch<T>(&self, mut advance: impl FnMut(&Snapshot) -> Result<Progress<T>>) -> Result<T> {
        let mut answered = Instant::now();
        let mut printed = (answered, String::new());

        loop {
            let mut room_wait = None;
            let progress = self.target.member_snapshot().and_then(|snapshot| {
                room_wait = super::room::describe_wait(&snapshot);
                advance(&snapshot)
            });

            let reason = match progress {
                Ok(Progress::Ended(result)) => return Ok(result),
                Ok(Progress::Waiting(reason)) => {
                    answered = Instant::now();
                    room_wait.unwrap_or(reason)
                }
                Err(error) if !is_transient(&error) => return Err(error),
                Err(error) if answered.elapsed() < SILENCE_MAX => error.to_string(),
                Err(error) => {
                    let reason = format!("{error}; repeat the command with any node to continue");
                    return Err(Error::Refused { reason });
                }
            };

            if !self.target.json && printed.0.elapsed() >= PROGRESS_INTERVAL && printed.1 != reason
            {
                print_error(format_args!("{reason}"));
                printed = (Instant::now(), reason);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The state of `cluster spread`.
struct Spreading<'a> {
    args: &'a SpreadArgs,
    prefix: &'a Prefix<'a>,
    /// Since when all nodes have been looking for requests that would break.
    watched_since: Option<Instant>,
    /// Whether the operator lets writes pause while large collections are copied.
    is_pause_allowed: bool,
    /// The warnings so far, which the nodes forget after the trial.
    warnings: BTreeMap<FindingKind, String>,
}

type Verdict = Progress<std::result::Result<PrefixStatus, Objection>>;

impl Spreading<'_> {
    /// Orders the next step if it is due.
    fn advance(&mut self, snapshot: &Snapshot) -> Result<Verdict> {
        let is_wanted =
            |one: &&PrefixStatus| one.stage.is_on_trial() || one.stage == RuleStage::Apart;
        let status = self.prefix.status(snapshot).filter(is_wanted);
        let status = status.ok_or_else(|| self.prefix.overruled("gathered"))?;

        if let Some(example) = status.example.clone()
            && status.stage.is_on_trial()
        {
            return Ok(Progress::Ended(Err(Objection::Conflicts(status.conflicts, example))));
        }
        self.warn(status);

        let Some(home) = status.home.as_ref().filter(|_| status.is_known_everywhere) else {
            return Ok(Progress::Waiting("waiting until all nodes have the rule".into()));
        };
        if home.is_swapped {
            return Ok(Progress::Ended(Err(Objection::Swapped)));
        }
        if let Some((key, len)) = home.obstacle.clone() {
            return self.pass_obstacle(home, key, len);
        }
        if status.stage.is_on_trial() {
            return self.continue_trial(snapshot, status, home);
        }

        let left = self.prefix.planner_work(snapshot)?.or_else(|| postponed_work(snapshot, status));
        let is_moving = snapshot.moves.iter().any(|one| one.database == status.database);
        Ok(match left {
            None if home.stage == RuleStage::Apart && !is_moving => {
                Progress::Ended(Ok(status.clone()))
            }
            left => Progress::Waiting(left.unwrap_or("releasing the slots".into())),
        })
    }

    /// Warns as early as possible, so that the operator can still interrupt the trial.
    fn warn(&mut self, status: &PrefixStatus) {
        for (kind, example) in &status.warnings {
            let is_new = self.warnings.insert(*kind, example.clone()).is_none();
            if is_new && !self.prefix.target.json {
                print_error(format_args!("trial: {}\n  {example}", kind.describe()));
            }
        }
    }

    /// Lets the relocation copy a large collection, if the operator agrees.
    fn pass_obstacle(&mut self, home: &BlockReport, key: String, len: u64) -> Result<Verdict> {
        if home.copies_large {
            return Ok(Progress::Ended(Err(Objection::TooLarge(key))));
        }

        self.is_pause_allowed = self.is_pause_allowed || may_pause(&key, len);
        if !self.is_pause_allowed {
            return Ok(Progress::Ended(Err(Objection::Large(key, len))));
        }
        self.prefix.order(&["RELOCATE", "LARGE"])?;
        Ok(Progress::Waiting(format!("copying {key}")))
    }

    fn continue_trial(
        &mut self,
        snapshot: &Snapshot,
        status: &PrefixStatus,
        home: &BlockReport,
    ) -> Result<Verdict> {
        // A node that has restarted has forgotten its findings.
        let watched = self.watched_since.get_or_insert_with(Instant::now).elapsed().as_secs();
        let reports = snapshot.nodes.iter().filter_map(|node| node.report.as_ref());
        let watched = reports.map(|report| report.uptime_s).fold(watched, u64::min);

        let reason = if watched < self.args.trial && status.stage == RuleStage::Trial {
            format!("trial: no request would break in {watched} of {} s", self.args.trial)
        } else if status.stage == RuleStage::Trial {
            self.prefix.order(&["RELOCATE"])?;
            "starting the relocation".into()
        } else if home.percent < 100 || watched < self.args.trial {
            format!("relocating the keys within their group: {}%", home.percent)
        } else {
            self.prefix.order(&["RELEASE"])?;
            "releasing the slots".into()
        };
        Ok(Progress::Waiting(reason))
    }
}

/// Describes the moves that the planner cannot start yet, and may not report. It gives no slots
/// to a group that would have too few running copies.
fn postponed_work(snapshot: &Snapshot, status: &PrefixStatus) -> Option<String> {
    let has_share = |id: u64| status.groups.iter().any(|share| share.group == id);
    let mut groups = snapshot.groups.iter().filter(|group| group.database == status.database);
    let is_at_home = groups.clone().any(|group| group.is_home && has_share(group.id));
    let has_empty_group = groups.any(|group| !group.is_home && !has_share(group.id));

    match snapshot.nodes.iter().find(|node| !node.is_proxy && (!node.is_up || node.is_suspected)) {
        Some(node) if is_at_home || has_empty_group => {
            Some(format!("waiting for node {}, {POSTPONED}", node.id))
        }
        _ => is_at_home.then(|| "waiting for a group that can take the slots".into()),
    }
}

/// Asks whether writes may pause while large collections are copied, if there is someone to ask.
fn may_pause(key: &str, len: u64) -> bool {
    if !std::io::stdin().is_terminal() {
        return false;
    }

    print_error(format_args!(
        "The key {key} has {len} elements. All writes pause while it is copied, for about 5 \
             seconds per million. Copy it and other large keys? [y/N]"
    ));
    let answer = std::io::stdin().lock().lines().next().and_then(std::io::Result::ok);
    answer.is_some_and(|line| matches!(line.trim(), "y" | "Y" | "yes"))
}

fn print_spread(target: &Target, status: &PrefixStatus) {
    if target.json {
        return outln!("{}", json!({ "spread": true, "status": status }));
    }

    outln!("prefix {}", describe_prefix(status));
    if status.keys() == 0 {
        outln!("no key starts with this text at present; a prefix has no wildcards or escapes");
    }

    outln!("messages now keep their order for each connection, and notifications for each key");

    let commands = if status.splits { "MGET, MSET, MULTI" } else { "MGET" };
    let commands = format!("{commands}, DEL, EXISTS and FLUSHDB");
    outln!("{commands} are not atomic across these keys any more; `cluster gather` undoes this");
}

fn print_objection(prefix: &Prefix<'_>, objection: &Objection) {
    let (reason, example) = match objection {
        Objection::Conflicts(1, example) => ("1 request would break".to_owned(), Some(example)),
        Objection::Conflicts(count, example) => {
            (format!("{count} requests would break"), Some(example))
        }
        Objection::Large(key, len) => (
            format!("writes would pause to copy {key}, with {len} elements; --yes allows that"),
            None,
        ),
        Objection::TooLarge(key) => {
            (format!("{key} does not fit into one write; split it, or raise maxmemory"), None)
        }
        Objection::Swapped => ("SWAPDB has moved its keys out of database 0".to_owned(), None),
    };

    let text = prefix.text;
    if prefix.target.json {
        let report =
            json!({ "spread": false, "prefix": text, "reason": reason, "example": example });
        return outln!("{report}");
    }

    outln!("prefix '{text}' was not spread, and nothing has changed for clients: {reason}");
    if let Some(example) = example {
        outln!("  {example}");
        outln!("choose a longer prefix, keep related keys together with --until, or see --split");
    }
}
