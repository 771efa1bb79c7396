//! Counts the requests that spreading a key prefix would break or slow down.
//!
//! Once a prefix is spread over several groups, one request can no longer combine keys of different
//! slots. Before that happens, the prefix is *on trial*: such requests still succeed, but are
//! counted.
//!
//! The client's node counts the requests whose declared keys conflict. The node that executes a
//! request counts the conflicts that appear only while it runs, as in a script. The status report
//! adds up the findings of all nodes.

use std::collections::BTreeMap;
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use strandline_redis::clients::NotifyFlags;
use strandline_redis::commands::table;
use strandline_redis::resp::Args;

use super::Core;
use super::routing::Slots;
use crate::sync::lock;

/// An example shows at most this many commands, keys of a command and bytes of a key.
const COMMANDS_MAX: usize = 12;
const KEYS_MAX: usize = 6;
const KEY_LEN_MAX: usize = 100;

/// The consequence that a spread would have for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FindingKind {
    /// It would be refused.
    #[default]
    Conflict,
    /// Its pipeline would wait for many commits, one after another.
    SlowPipeline,
    /// It would wait until an earlier message of its client has reached all subscribers.
    SlowMessages,
    /// It is a write in a session, which would take three commits.
    SlowSession,
    /// Keyspace events are turned on, and could overtake each other. This needs no request.
    UnorderedEvents,
}

impl FindingKind {
    /// Describes the consequence to an operator, who is shown an example afterwards.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Conflict => "requests like this one will be refused",
            Self::SlowPipeline => {
                "a pipeline will become slow, because each request like this one can hand over a \
                 job, and so waits for the commit of the earlier writes"
            }
            Self::SlowMessages => {
                "publishing will become slower, because each request like this one waits until the \
                 connection's last message has reached all subscribers; the messages of different \
                 connections can overtake each other"
            }
            Self::SlowSession => {
                "writes in a session will become slower, because each request like this one takes \
                 three commits"
            }
            Self::UnorderedEvents => {
                "keyspace notifications will keep their order only for each key, so that a \
                 subscriber can hear of two writes in the wrong order"
            }
        }
    }
}

/// The requests of one kind that one node has seen in the trial of one rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The name of the rule's database.
    pub database: String,
    /// The rule's block.
    pub block: u16,
    /// The rule's version, which a new trial changes.
    pub version: u64,
    /// The consequence for the requests.
    #[serde(default)]
    pub kind: FindingKind,
    /// Their number.
    pub count: u64,
    /// The commands and the keys of the first one.
    pub example: String,
}

/// The findings of this node, by database, block and kind.
#[derive(Debug, Default)]
pub(crate) struct Trials(Mutex<BTreeMap<(String, u16, FindingKind), Finding>>);

impl Core {
    /// Counts a request that would be refused against each rule on trial that has one of `slots`.
    pub(crate) fn note_conflict(&self, name: &str, slots: Slots, example: impl Fn() -> String) {
        self.note_finding(FindingKind::Conflict, name, slots, example);
    }

    /// Like [`note_conflict`](Self::note_conflict), for a finding of any kind.
    pub(crate) fn note_finding(
        &self,
        kind: FindingKind,
        name: &str,
        slots: Slots,
        example: impl Fn() -> String,
    ) {
        let routing = self.routing();
        let rules = routing.database(name).into_iter().flat_map(|database| &database.rules.list);
        let mut findings = lock(&self.trials.0);

        for rule in rules.filter(|rule| rule.stage.is_on_trial() && slots.include(rule)) {
            let first = || Finding {
                database: name.to_owned(),
                block: rule.block,
                version: rule.version,
                kind,
                count: 0,
                example: example(),
            };
            let finding = findings.entry((name.to_owned(), rule.block, kind)).or_insert_with(first);
            if finding.version < rule.version {
                *finding = first();
            }
            finding.count += 1;
        }
    }

    /// Returns the findings of the trials that are running.
    pub fn findings(&self) -> Vec<Finding> {
        let routing = self.routing();

        // A key that expires has an event too, so it does not matter which requests the trial sees.
        if self.broker.flags() != NotifyFlags::default() {
            let all = Slots { blocks: u16::MAX, ..Slots::default() };
            for name in routing.map().into_iter().flat_map(|map| map.databases.keys()) {
                let example = || "notify-keyspace-events is set".to_owned();
                self.note_finding(FindingKind::UnorderedEvents, name, all, example);
            }
        }

        let mut findings = lock(&self.trials.0);
        findings.retain(|(name, block, _), finding| {
            let mut rules = routing.database(name).into_iter().flat_map(|one| &one.rules.list);
            rules.any(|rule| rule.block == *block && rule.version == finding.version)
        });
        findings.values().cloned().collect()
    }
}

/// The text of an example. It has no values, which may be secret.
#[derive(Debug, Default)]
pub(crate) struct Example {
    commands: Vec<String>,
    left_out: usize,
}

impl Example {
    /// Returns the text for a request of one command.
    pub(crate) fn of(args: Args<'_>) -> String {
        let mut example = Example::default();
        example.push(args);
        example.into_text()
    }

    /// Adds a command.
    pub(crate) fn push(&mut self, args: Args<'_>) {
        let command = table::find(args.at(0)).filter(|command| command.takes(args.len()));
        let Some(command) = command.filter(|_| self.commands.len() < COMMANDS_MAX) else {
            self.left_out += 1;
            return;
        };

        let pattern = (command.name == "keys").then_some(1);
        let mut keys = command.key_positions(args).chain(pattern).map(|at| args.at(at));
        let mut text = command.name.to_uppercase();
        for key in keys.by_ref().take(KEYS_MAX) {
            text += &format!(" {}", key[..key.len().min(KEY_LEN_MAX)].escape_ascii());
        }
        if keys.next().is_some() {
            text += " ...";
        }
        self.commands.push(text);
    }

    pub(crate) fn into_text(mut self) -> String {
        if self.left_out > 0 {
            self.commands.push(format!("and {} more", self.left_out));
        }
        self.commands.join("; ")
    }
}
