//! The tests in the text files beside this one, in the [format of the runner](super::runner).
//!
//! A request is a command, or one of the directives in [`Session::answer`].

use std::collections::BTreeMap;

use strandline_replication::cluster::RuleStage::{self, Apart, Relocating, Together, Trial};
use strandline_replication::group::{Application as _, Executor as _, NodeId};

use super::fixture::{Fixture, flatten, request};
use super::runner::{Subject, run};
use crate::clients::Ticket;
use crate::encoding::{ELEMENTS, REPLIES};
use crate::executor::Stop;
use crate::slots::HeldRule;

#[derive(Default)]
struct Session {
    fixture: Fixture,
    /// The most rows that a command may visit, and the most bytes that it may write.
    visited_max: Option<usize>,
    written_max: Option<usize>,
    /// The clients that have blocked and not left, by their ticket.
    tickets: BTreeMap<u64, Ticket>,
}

impl Subject for Session {
    fn fork(&self) -> Self {
        Self { fixture: self.fixture.duplicate(), tickets: BTreeMap::new(), ..*self }
    }

    fn answer(&mut self, line: &str) -> String {
        let (name, argument) = line.split_once(' ').unwrap_or((line, ""));
        let number = || argument.parse::<u64>().unwrap();
        let fixture = &mut self.fixture;
        match name {
            // Moves the clock by some milliseconds, in either direction.
            "!wait" => {
                fixture.now_ms = fixture.now_ms.wrapping_add_signed(argument.parse().unwrap())
            }
            "!database" => fixture.database = number() as usize,
            // Saves the state of the machine and restores it, as a snapshot does.
            "!restore" => fixture.machine.restore(&fixture.machine.state()).unwrap(),
            // These limits apply to each later command. `none` lifts them.
            "!max-visited" => self.visited_max = argument.parse().ok(),
            "!max-written" => self.written_max = argument.parse().ok(),
            // One slice of active expiry, and one of flushed keys or discarded elements.
            "!sweep" => fixture.sweep(),
            "!slice" => return fixture.reclaim().to_string(),
            // All of those slices. The answer is the number of bytes that they have written.
            "!reclaim" => return fixture.reclaim_all().to_string(),

            // The numbers of head rows and of expiry rows.
            "!stored" => return format!("{} {}", fixture.stored().0, fixture.stored().1),
            "!elements" => return fixture.rows(ELEMENTS).to_string(),
            "!replies" => return fixture.rows(REPLIES).to_string(),
            "!expires" => return fixture.shared.directory.get(0).expires.to_string(),
            "!entries" => return fixture.last_index.to_string(),
            "!events" => return format!("[{}]", fixture.events.join(", ")),
            "!upkeep" => return fixture.needs_upkeep.to_string(),

            // The rules for prefixes, their relocations, and the number of keys in their blocks.
            "!rule" => {
                let (prefix, stage) = argument.split_once(' ').unwrap();
                let stages = [Trial, Relocating, Apart, Together];
                let is_named = |one: &RuleStage| format!("{one:?}").eq_ignore_ascii_case(stage);
                fixture.want(prefix, stages.into_iter().find(is_named).unwrap());
            }
            "!rules" => return fixture.held_rules().first().map_or("none".into(), describe),
            "!relocate-slice" => assert!(fixture.relocate()),
            "!relocate" => while fixture.relocate() {},
            "!in-blocks" => return fixture.heads_in_blocks().to_string(),

            // A round of requests that are separated by `&`. An unlogged one is never installed.
            "!round" => return self.round(argument, true),
            "!unlogged" => return self.round(argument, false),
            // Restarts the executor, which undoes the rounds from this serial number on, if any.
            "!restart" => fixture.executor.restart(argument.parse().ok()),
            // The node from which the next requests come, or `local`.
            "!origin" => fixture.origin = argument.parse().ok().map(NodeId),
            "!forget" => fixture.executor.forget(NodeId(number())),
            "!leave" => drop(self.tickets.remove(&number())),
            "!deliveries" => {
                return self.tickets.values().map(delivery).collect::<Vec<_>>().join(", ");
            }
            _ => return self.command(line),
        }
        String::new()
    }
}

impl Session {
    fn command(&mut self, line: &str) -> String {
        let (reply, visited, written) = self.fixture.cost(line);
        if self.visited_max.is_some_and(|max| visited > max) {
            format!("-it has visited {visited} rows and tombstones")
        } else if self.written_max.is_some_and(|max| written > max) {
            format!("-it has written {written} bytes")
        } else {
            reply
        }
    }

    fn round(&mut self, lines: &str, is_installed: bool) -> String {
        let Self { fixture, tickets, .. } = self;
        for line in lines.split(" & ").filter_map(|line| line.strip_prefix("block ")) {
            let id = line.split(' ').next().unwrap().parse().unwrap();
            tickets.insert(id, fixture.shared.waiters.register(id));
        }

        let requests: Vec<_> = lines.split(" & ").map(request).collect();
        let mut replies =
            if is_installed { fixture.submit(&requests) } else { fixture.round(&requests).0 };
        if let Some(stop) = Stop::take(&mut replies) {
            replies.extend(format!("{stop:?}").bytes());
        }
        flatten(&replies)
    }
}

fn describe(HeldRule { rule, placement, .. }: &HeldRule) -> String {
    format!("{} {:?} {placement:?}", rule.prefix.escape_ascii(), rule.stage)
}

/// Takes the reply to a blocked client.
fn delivery(ticket: &Ticket) -> String {
    match ticket.take_delivery() {
        None => "waiting".into(),
        Some(delivery) if delivery.reply.is_empty() => "sent back".into(),
        Some(delivery) => flatten(&delivery.reply),
    }
}

#[test]
fn strings_and_keys() {
    run::<Session>(include_str!("keys.txt"));
}

#[test]
fn collections() {
    run::<Session>(include_str!("collections.txt"));
}

#[test]
fn streams() {
    run::<Session>(include_str!("streams.txt"));
}

#[test]
fn field_expiry() {
    run::<Session>(include_str!("field_expiry.txt"));
}

#[test]
#[ignore = "slow"]
fn large_values() {
    run::<Session>(include_str!("large.txt"));
}

#[test]
#[ignore = "slow"]
fn storage_and_budgets() {
    run::<Session>(include_str!("storage.txt"));
}

#[test]
fn spread_prefixes() {
    run::<Session>(include_str!("spreading.txt"));
}

#[test]
fn numbered_requests() {
    run::<Session>(include_str!("numbered.txt"));
}

#[test]
fn transactions_and_waiters() {
    run::<Session>(include_str!("executor.txt"));
}
