//! Passes the library's `tracing` events to `strandline/_log.py`.
//!
//! The library's threads must not wait for the GIL or for a handler, so they queue their events,
//! and a Python thread takes them from there.

use std::fmt::{Debug, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use async_channel::{Receiver, Sender};
use event_listener::{Event as Signal, Listener};
use pyo3::prelude::*;
use strandline_disk::platform::fork;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::arguments::timestamp;
use crate::errors::message;

/// The most events that wait for Python. Further ones are only counted.
const QUEUED_MAX: usize = 4096;

/// The most forks between the first process and one that still logs.
const GENERATIONS_MAX: usize = 16;

/// The level as `logging` numbers it, the Rust module, the message and the time.
type Record = (u8, &'static str, String, f64);

struct Queue {
    sender: Sender<Record>,
    receiver: Receiver<Record>,
    dropped: AtomicU64,
    filled: Signal,
}

/// A child of `fork` has its own queue, because a thread of its parent may have been using that
/// one.
fn queue() -> Option<&'static Queue> {
    static QUEUES: [OnceLock<Queue>; GENERATIONS_MAX] =
        [const { OnceLock::new() }; GENERATIONS_MAX];
    Some(QUEUES.get(usize::try_from(fork::count()).ok()?)?.get_or_init(|| {
        let (sender, receiver) = async_channel::bounded(QUEUED_MAX);
        Queue { sender, receiver, dropped: 0.into(), filled: Signal::new() }
    }))
}

/// The message of an event, and its other fields as ` name=value`.
#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

/// It ignores spans, which the library does not use.
struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= Level::INFO
            && metadata.target().starts_with("strandline")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(queue) = queue() else { return };
        let mut text = Text::default();
        event.record(&mut text);
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            _ => 20,
        };

        let text = message(text.message + &text.fields);
        let record = (level, event.metadata().target(), text, timestamp(SystemTime::now()));
        if queue.sender.try_send(record).is_err() {
            queue.dropped.fetch_add(1, Ordering::Relaxed);
        }
        queue.filled.notify(usize::MAX);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// This module has its own copy of `tracing`, so it takes no subscriber away from other Rust code.
pub(crate) fn collect() {
    let _ = tracing::subscriber::set_global_default(Collector);
}

/// Takes the queued events. Also returns how many were dropped since the last call.
#[pyfunction]
pub(crate) fn log_records() -> (Vec<Record>, u64) {
    let Some(queue) = queue() else { return (Vec::new(), 0) };
    let records = std::iter::from_fn(|| queue.receiver.try_recv().ok()).take(QUEUED_MAX);
    (records.collect(), queue.dropped.swap(0, Ordering::Relaxed))
}

/// Waits until an event is queued. Returns false if this process has no queue.
#[pyfunction]
pub(crate) fn wait_for_log(py: Python<'_>) -> bool {
    let Some(queue) = queue() else { return false };
    let filled = queue.filled.listen();
    if queue.receiver.is_empty() {
        py.detach(|| filled.wait());
    }
    true
}
