//! Delivers alerts to `notify-script` and `notify-webhook`.
//!
//! Each channel has its own task and its own bounded queue, so one that hangs delays nothing else.
//! A channel delivers in order, because the end of a condition must not overtake its beginning. An
//! attempt that timed out may have had its effect, so an alert can arrive twice with the same id.

mod script;
mod webhook;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use strandline_node::breaker::CircuitBreaker;
use strandline_node::platform::clock::{self, Instant};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use crate::config::{Config, ConfigError, Notified};
use crate::core::events::Record;
use crate::monitor::state::AlertCounters;
use script::Script;
use webhook::Webhook;

/// The time limit of one attempt.
const ATTEMPT_MAX: Duration = Duration::from_secs(10);
/// The number of attempts per alert.
const ATTEMPTS_MAX: u32 = 5;
/// The wait after the first failure. It doubles after each further one.
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// The interval between attempts while a channel keeps failing.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The least time between two log messages about one channel's failures.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A destination of alerts.
#[derive(Debug)]
pub struct Channel {
    destination: Destination,
    /// Whether it also gets the events that need no attention.
    wants_all: bool,
    attempt_max: Duration,
}

#[derive(Debug)]
enum Destination {
    Script(Script),
    Webhook(Webhook),
}

impl Channel {
    /// Returns the configured channels.
    ///
    /// # Errors
    ///
    /// If the script is not an executable file or the URL is invalid.
    pub fn all(config: &Config) -> Result<Vec<Channel>, ConfigError> {
        let script = Script::new(config)?.map(Destination::Script);
        let webhook = Webhook::new(config)?.map(Destination::Webhook);
        let wants_all = config.notify_events == Notified::All;
        let channel = |destination| Channel { destination, wants_all, attempt_max: ATTEMPT_MAX };
        Ok(script.into_iter().chain(webhook).map(channel).collect())
    }

    /// Returns the name of the channel's setting.
    pub fn name(&self) -> &'static str {
        match self.destination {
            Destination::Script(_) => "notify-script",
            Destination::Webhook(_) => "notify-webhook",
        }
    }

    /// Makes one attempt to deliver an event.
    ///
    /// # Errors
    ///
    /// [`DeliveryError`] if the destination did not accept it within the time limit.
    pub async fn send(&self, record: &Record) -> Result<(), DeliveryError> {
        let attempt = async {
            match &self.destination {
                Destination::Script(script) => script.run(record).await,
                Destination::Webhook(webhook) => webhook.post(record).await,
            }
        };
        let limit = self.attempt_max;
        let outcome = tokio::time::timeout(limit, attempt).await;
        outcome.map_err(|_| DeliveryError::TimedOut(limit))?.map_err(DeliveryError::Failed)
    }

    /// Delivers the events from `queue` until their bus is dropped.
    pub(super) async fn deliver(self, mut queue: Receiver<Record>, counters: &AlertCounters) {
        let mut breaker = CircuitBreaker::new(PROBE_INTERVAL);
        let mut log = FailureLog { channel: self.name(), logged: None, failures: 0 };
        loop {
            match queue.recv().await {
                Ok(record) if record.is_alert() || self.wants_all => {
                    let is_delivered = self.retry(&record, &mut breaker, &mut log).await;
                    let AlertCounters { delivered, dropped } = counters;
                    if is_delivered { delivered } else { dropped }.fetch_add(1, Relaxed);
                }
                Ok(_) => {}
                Err(RecvError::Lagged(count)) => {
                    counters.dropped.fetch_add(count, Relaxed);
                    log.report(&format!("{count} events were dropped from its full queue"));
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Returns whether any attempt succeeded.
    async fn retry(
        &self,
        record: &Record,
        breaker: &mut CircuitBreaker,
        log: &mut FailureLog,
    ) -> bool {
        for attempt in 0..ATTEMPTS_MAX {
            if attempt > 0 {
                tokio::time::sleep(RETRY_FIRST * (1 << (attempt - 1))).await;
            }
            while let Err(wait) = breaker.check(clock::steady_us()) {
                tokio::time::sleep(wait).await;
            }
            let outcome = self.send(record).await;
            breaker.record(outcome.is_ok(), clock::steady_us());
            match outcome {
                Ok(()) => return true,
                Err(error) => log.report(&error.to_string()),
            }
        }
        false
    }
}

/// Why an attempt to deliver an event has failed.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    /// The destination did not finish within this limit.
    #[error("it did not finish within {0:?}")]
    TimedOut(Duration),
    /// The script or the webhook has failed, for this reason.
    #[error("{0}")]
    Failed(String),
}

/// Logs the failures of a channel at most once per [`LOG_INTERVAL`].
struct FailureLog {
    channel: &'static str,
    logged: Option<Instant>,
    /// The failures since the last message.
    failures: u64,
}

impl FailureLog {
    fn report(&mut self, reason: &str) {
        self.failures += 1;
        if self.logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            self.logged = Some(Instant::now());
            let channel = self.channel;
            let failures = std::mem::take(&mut self.failures);
            tracing::warn!(
                failures,
                "{channel} failed: {reason}; check it with `strandline notify test`"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;
    use crate::core::events::{Event, Events};

    fn script_channel(dir: &Path, body: &str) -> Channel {
        let path = dir.join("script");
        // A child writes the file. A descriptor of this process could leak into another test's
        // child for a moment, and the script would then be busy.
        let text = format!("#!/bin/sh\ncd {}\n{body}\n", dir.display());
        let mut writer = std::process::Command::new("sh");
        writer.args(["-c", "printf %s \"$1\" >\"$0\""]).arg(&path).arg(text).status().unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
        let config = crate::fixture::config(&format!("notify-script={}", path.display()));
        Channel::all(&config).unwrap().remove(0)
    }

    #[tokio::test]
    async fn a_failed_alert_is_retried_before_the_next_one() {
        let dir = tempfile::tempdir().unwrap();
        let channel = script_channel(dir.path(), "echo $1 >>runs; [ $(wc -l <runs) -gt 1 ]");
        let (events, counters) = (Events::default(), AlertCounters::default());
        let queue = events.subscribe();
        events.emit(Event::DiskFull { node: 1 });
        events.emit(Event::LeaderChanged { group: 1, node: 1, term: 2 });
        events.emit(Event::DiskSpaceAvailable { node: 1 });
        drop(events);
        channel.deliver(queue, &counters).await;
        let runs = std::fs::read_to_string(dir.path().join("runs")).unwrap();
        assert_eq!(runs, "disk-full\ndisk-full\ndisk-space-available\n");
        assert_eq!((counters.delivered.into_inner(), counters.dropped.into_inner()), (2, 0));
    }

    #[tokio::test]
    async fn a_hanging_script_is_killed_with_its_children() {
        let dir = tempfile::tempdir().unwrap();
        let mut channel = script_channel(dir.path(), "sleep 600 & echo $! >child; wait");
        channel.attempt_max = Duration::from_millis(50);
        let child = loop {
            let error = channel.send(&Record::new(Event::Test, 0)).await.unwrap_err();
            assert!(matches!(error, DeliveryError::TimedOut(_)), "{error}");
            match std::fs::read_to_string(dir.path().join("child")) {
                Ok(child) if !child.is_empty() => break child,
                _ => channel.attempt_max *= 2,
            }
        };
        let state = || std::fs::read_to_string(format!("/proc/{}/stat", child.trim()));
        while state().is_ok_and(|state| !state.contains(") Z ")) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}
