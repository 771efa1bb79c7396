//! Events, and the bus that carries them to the log, the dashboard and the alert channels.
//!
//! Some events begin a lasting *condition*, such as a full disk, and others end it. The bus
//! remembers the last event of each condition. It drops a beginning while the condition is open,
//! and it makes an ending name the event that began the condition.
//!
//! The nodes of a cluster [merge](Events::merge) each other's events. A merged event appears in the
//! history and opens or closes its condition, but it is neither logged nor sent to subscribers. One
//! node therefore reports each event, and another node can report the end of its condition.

mod event;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::{self, Randomness};
use tokio::sync::broadcast;

use crate::sync::lock;

pub use event::{Event, Mode, Severity};

/// The number of events in the history.
const RECENT_MAX: usize = 50;
/// The most changes of leader among them. A restart causes two for every group.
const LEADER_CHANGES_MAX: usize = 10;
/// The number of conditions remembered. Ended ones are forgotten first.
const CONDITIONS_MAX: usize = 1024;
/// A subscriber that is more than this many events behind loses the oldest ones.
const QUEUE_LEN: usize = 256;

/// An event with its time and origin. Alert channels receive it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// A random id of 16 hexadecimal digits. Retries of an alert have the same id.
    pub id: String,
    /// The Unix time in milliseconds.
    pub time_ms: u64,
    /// The node that reported the event, or 0 on a standalone server.
    pub reporter: u64,
    /// The event.
    #[serde(flatten)]
    pub event: Event,
    /// How urgent it is.
    pub severity: Severity,
    /// The event in one line.
    pub description: String,
    /// The condition that it begins or ends.
    pub condition: Option<String>,
    /// If it ends a condition, the id of the event that began it.
    pub ends: Option<String>,
}

impl Record {
    /// Describes an event that `reporter` observes now.
    pub fn new(event: Event, reporter: u64) -> Record {
        Record {
            id: format!("{:016x}", Randomness::new().draw()),
            time_ms: clock::now_ms(),
            reporter,
            severity: event.severity(),
            description: event.to_string(),
            condition: event.condition(),
            ends: None,
            event,
        }
    }

    /// Returns whether the event begins or ends a condition that needs attention.
    pub fn is_alert(&self) -> bool {
        self.begins() || self.ends.is_some()
    }

    fn begins(&self) -> bool {
        self.severity > Severity::Info
    }
}

/// The events of a server. No method blocks, so any thread can call them.
///
/// ```
/// use strandline_server::core::events::{Event, Events};
///
/// let events = Events::default();
/// let mut subscriber = events.subscribe();
/// events.emit(Event::DiskFull { node: 1 });
/// events.emit(Event::DiskFull { node: 1 });
/// events.emit(Event::DiskSpaceAvailable { node: 1 });
/// let (full, freed) = (subscriber.try_recv()?, subscriber.try_recv()?);
/// assert_eq!(freed.ends, Some(full.id));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Events {
    state: Mutex<EventLog>,
    sender: broadcast::Sender<Record>,
}

#[derive(Debug, Default)]
struct EventLog {
    reporter: u64,
    /// The newest events, oldest first.
    recent: VecDeque<Record>,
    /// The last event that began or ended each condition.
    conditions: BTreeMap<String, Record>,
}

impl Default for Events {
    fn default() -> Self {
        Self { state: Mutex::default(), sender: broadcast::Sender::new(QUEUE_LEN) }
    }
}

impl Events {
    /// Logs an event and sends it to the subscribers, unless it begins a condition that is open.
    pub fn emit(&self, event: Event) {
        self.publish(lock(&self.state), event);
    }

    /// Like [`emit`](Self::emit), but also drops the ending of a condition that is not open.
    pub fn emit_change(&self, event: Event) {
        let state = lock(&self.state);
        let is_open = |name: String| state.conditions.get(&name).is_some_and(Record::begins);
        if event.severity() > Severity::Info || event.condition().is_none_or(is_open) {
            self.publish(state, event);
        }
    }

    fn publish(&self, mut state: MutexGuard<'_, EventLog>, event: Event) {
        let mut record = Record::new(event, state.reporter);
        if let Some(last) = record.condition.as_ref().and_then(|name| state.conditions.get(name)) {
            if last.begins() && record.begins() {
                return;
            }
            // The last event may come from a node whose clock is ahead.
            record.time_ms = record.time_ms.max(last.time_ms + 1);
            record.ends = last.begins().then(|| last.id.clone());
        }
        state.insert(record.clone());
        // Having no subscriber is not an error.
        let _ = self.sender.send(record.clone());
        drop(state);
        let event = record.event.name();
        let text = &record.description;
        match record.severity {
            Severity::Info => tracing::info!(event, "{text}"),
            Severity::Warning => tracing::warn!(event, "{text}"),
            Severity::Critical => tracing::error!(event, "{text}"),
        }
    }

    /// Returns a receiver of the events that this node emits from now on.
    pub fn subscribe(&self) -> broadcast::Receiver<Record> {
        self.sender.subscribe()
    }

    /// Adds the events of other nodes to the history. Those that it has already are ignored.
    ///
    /// So are those of an unknown type. This node could neither end their conditions nor pass them
    /// on intact.
    pub fn merge(&self, records: impl IntoIterator<Item = Record>) {
        let mut state = lock(&self.state);
        for record in records.into_iter().filter(|record| record.event != Event::Unknown) {
            state.insert(record);
        }
    }

    /// Returns everything that another node should [merge](Self::merge).
    pub fn known(&self) -> Vec<Record> {
        let state = lock(&self.state);
        let older = state.conditions.values().filter(|record| !state.recent.contains(record));
        older.chain(&state.recent).cloned().collect()
    }

    /// Returns the history, newest first.
    pub fn recent(&self) -> Vec<Record> {
        lock(&self.state).recent.iter().rev().cloned().collect()
    }

    /// Returns the events that began the open conditions.
    pub fn open(&self) -> Vec<Record> {
        lock(&self.state).conditions.values().filter(|record| record.begins()).cloned().collect()
    }

    /// Sets the id of this node, which later events carry.
    pub fn set_reporter(&self, node: u64) {
        lock(&self.state).reporter = node;
    }
}

impl EventLog {
    fn insert(&mut self, record: Record) {
        if let Some(name) = &record.condition
            && record.is_alert()
            && self.conditions.get(name).is_none_or(|last| last.time_ms < record.time_ms)
        {
            self.conditions.insert(name.clone(), record.clone());
        }
        if self.conditions.len() > CONDITIONS_MAX {
            let all = self.conditions.iter();
            let oldest = all.min_by_key(|(_, last)| (last.begins(), last.time_ms));
            let name = oldest.expect("there are many").0.clone();
            self.conditions.remove(&name);
        }
        if self.recent.iter().all(|known| known.id != record.id) {
            let position = self.recent.partition_point(|known| known.time_ms <= record.time_ms);
            self.recent.insert(position, record);
        }

        let is_routine = |record: &Record| matches!(record.event, Event::LeaderChanged { .. });
        if self.recent.iter().filter(|record| is_routine(record)).count() > LEADER_CHANGES_MAX {
            let oldest = self.recent.iter().position(is_routine).expect("there are many");
            self.recent.remove(oldest);
        }
        if self.recent.len() > RECENT_MAX {
            self.recent.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn down() -> Event {
        Event::NodeDown { node: 3, address: "db3:6379".into() }
    }

    #[test]
    fn another_node_ends_a_merged_condition_even_if_its_clock_is_behind() {
        let events = Events::default();
        let mut subscriber = events.subscribe();
        let began = Record { time_ms: clock::now_ms() + 60_000, ..Record::new(down(), 1) };
        events.merge([began.clone()]);
        events.emit(down());
        assert!(subscriber.is_empty());
        events.emit(down().ending().unwrap());
        events.merge([began.clone()]);
        assert_eq!(subscriber.try_recv().unwrap().ends, Some(began.id));
        assert_eq!((events.open().len(), events.recent().len()), (0, 2));
    }

    #[test]
    fn an_event_of_a_newer_node_does_not_hide_the_others() {
        let mut json = serde_json::json!([Record::new(down(), 1), Record::new(down(), 2)]);
        json[0]["type"] = "from-the-future".into();

        let events = Events::default();
        events.merge(serde_json::from_value::<Vec<Record>>(json).unwrap());
        let reporters: Vec<u64> = events.known().iter().map(|record| record.reporter).collect();
        assert_eq!(reporters, [2]);
    }

    #[test]
    fn an_open_condition_outlives_the_history() {
        let events = Events::default();
        events.emit(down());
        for _ in 0..2 * RECENT_MAX {
            events.emit(Event::Test);
        }
        assert_eq!(events.recent().len(), RECENT_MAX);
        assert_eq!(events.known()[0].event, down());
    }

    #[test]
    fn changes_of_leader_do_not_displace_other_events() {
        let events = Events::default();
        events.emit(down());
        for term in 0..100 {
            events.emit(Event::LeaderChanged { group: 1, node: 1, term });
        }
        assert_eq!(events.recent().len(), LEADER_CHANGES_MAX + 1);
    }

    #[test]
    fn a_record_is_one_flat_json_object() {
        let record = Record::new(down(), 1);
        let json = serde_json::to_value(&record).unwrap();
        assert_eq!((json["type"].as_str(), json["node"].as_u64()), (Some("node-down"), Some(3)));
        assert_eq!(serde_json::from_value::<Record>(json).unwrap(), record);
    }
}
