//! Tells operators how the server and its cluster are doing.
//!
//! ```text
//! cluster map, failure detector, reports --> snapshot --> HTTP, STATUS
//!                                               |
//!                                            watcher --> events --> log, script, webhook, peers
//! ```
//!
//! All of this runs on one thread of its own, so a slow scraper or alert channel delays no client,
//! and an overloaded node still answers its probes.

pub mod alerts;
mod backlogs;
#[cfg(feature = "tls")]
mod certificates;
mod checks;
mod executors;
pub mod history;
pub mod http;
pub(crate) mod info;
mod limits;
mod mode;
mod ports;
mod readiness;
mod settings;
pub mod state;
pub mod status;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_node::platform::clock;
use strandline_node::platform::net::Port;
use strandline_node::platform::task::{self, Runtime};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::MissedTickBehavior;

use crate::config::{AuthClients, Config};
use crate::core::events::{Event, Mode, Record};
use crate::error;
use crate::monitor::history::Totals;
use crate::monitor::state::Monitor;
use crate::net::tls::ClientTls;
use alerts::Channel;
use backlogs::Backlogs;
use limits::Limits;
use status::{Snapshot, exchange};
use watcher::Watcher;

/// The interval between two looks at the node.
const TICK: Duration = Duration::from_millis(250);
/// The certificate files are read once in this many ticks.
#[cfg(feature = "tls")]
const CERTIFICATE_TICKS: u64 = 40;

/// The resources of the monitor thread.
#[derive(Debug)]
pub struct Setup {
    listener: Option<Port>,
    tls: Option<ClientTls>,
    channels: Vec<Channel>,
}

impl Setup {
    /// Binds the HTTP port and checks the alert channels.
    ///
    /// # Errors
    ///
    /// If a setting is invalid or the port is in use.
    pub fn new(config: &Config) -> error::Result<Setup> {
        // Browsers and probes have no client certificates. The pages ask for a password instead.
        let tls = ClientTls::with_client_auth(config, AuthClients::No)?;
        Ok(Setup { channels: Channel::all(config)?, listener: http::bind(config)?, tls })
    }

    /// Checks the settings without binding the port.
    ///
    /// # Errors
    ///
    /// If a setting is invalid.
    pub fn check(config: &Config) -> error::Result<()> {
        Channel::all(config)?;
        http::address(config).map(drop)
    }

    /// Returns the function of the monitor thread, which runs until shutdown is requested. Events
    /// that are emitted after this call reach the channels.
    pub fn attach(self, monitor: Arc<Monitor>) -> impl FnOnce() -> std::io::Result<()> {
        let subscribe = |channel| (channel, monitor.core.events.subscribe());
        let channels: Vec<_> = self.channels.into_iter().map(subscribe).collect();
        let own_events = monitor.core.events.subscribe();

        move || {
            let runtime = Runtime::new("monitor")?;
            let ended = runtime.block_on(async {
                if let Some(listener) = self.listener {
                    task::spawn(http::serve(monitor.clone(), listener.attach()?, self.tls));
                    task::spawn(readiness::probe_disk(monitor.clone()));
                }
                for (channel, queue) in channels {
                    let monitor = monitor.clone();
                    task::spawn(async move { channel.deliver(queue, &monitor.alerts).await });
                }
                task::spawn(ports::watch(monitor.clone()));
                task::spawn(checks::watch_node(monitor.clone()));
                task::spawn(checks::watch_target(monitor.clone()));
                task::spawn(settings::watch(monitor.clone()));
                task::spawn(readiness::watch(monitor.clone()));
                task::spawn(executors::watch(monitor.core.clone()));
                task::spawn(limits::measure_functions(monitor.clone()));
                task::spawn(announce(monitor.clone(), own_events));

                tokio::select! {
                    () = watch(&monitor) => {}
                    () = monitor.core.shutdown.asked() => {}
                }
                Ok(())
            });
            // A webhook's name lookup cannot be cancelled and must not delay the shutdown.
            runtime.shutdown_background();
            ended
        }
    }
}

/// Sends this node's events to the other nodes.
async fn announce(monitor: Arc<Monitor>, mut events: Receiver<Record>) {
    loop {
        match events.recv().await {
            Ok(record) => exchange::announce(&monitor, record),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// Samples the node and reports its events. It never returns.
async fn watch(monitor: &Arc<Monitor>) {
    let mut watcher = Watcher::new(Duration::from_millis(monitor.core.config().election_ms));
    let mut debounce = mode::Debounce::default();
    let mut is_serving = false;
    let mut reachable = 1;
    let mut backlogs = Backlogs::default();
    let mut limits = Limits::default();
    let mut interval = tokio::time::interval(TICK);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for tick in 0..=u64::MAX {
        interval.tick().await;
        // A server can become a cluster node at any time.
        if let Some(node) = monitor.core.node()
            && !is_serving
        {
            monitor.core.events.set_reporter(node.id().0);
            exchange::serve(monitor, node);
            readiness::serve(monitor, node);
            is_serving = true;
        }
        #[cfg(feature = "tls")]
        if tick.is_multiple_of(CERTIFICATE_TICKS) {
            let config = monitor.core.config().clone();
            let previous = monitor.observed().certificates.clone();
            let certificates = certificates::read(&config, &previous, clock::now_ms());
            monitor.observed().certificates = certificates;
        }
        if tick.is_multiple_of(backlogs::TICKS.into()) {
            let backlogs = backlogs.read(monitor);
            monitor.observed().backlogs = backlogs;
            let limits = limits.read(monitor);
            monitor.observed().limits = limits;
        }
        let totals = Totals::of(&monitor.core, &monitor.overload);
        monitor.observed().history.record(totals);
        let sync_us = monitor.observed().history.usual_sync_us();
        monitor.core.adapt_timeouts(sync_us);
        note_unheard(monitor);

        let snapshot = Snapshot::local(monitor);
        // The alert should name a prefix by the time that it is sent.
        if snapshot.problems.iter().any(|problem| problem.event.may_name_keys()) {
            status::sample::start(monitor);
        }
        let activity = snapshot.own().activity;
        monitor.core.stats.calls_per_second.store(activity.commands_per_s, Ordering::Relaxed);
        monitor.overload.tick(clock::steady_us(), activity.sync_p50_us);
        report_mode(monitor, &snapshot, &mut debounce);
        report_logins(monitor, snapshot.node_id);
        let due = watcher.tick(&snapshot, &monitor.core.events.open());
        // Before reporting, and when nodes come into reach, learn what the others have reported.
        let answering = snapshot.nodes.iter().filter(|node| node.is_up).count();
        let answering = if snapshot.has_leader { answering } else { 1 };
        if std::mem::replace(&mut reachable, answering) < answering || !due.is_empty() {
            exchange::fetch_events(monitor).await;
        }
        for event in due {
            monitor.core.events.emit_change(event);
        }
    }
}

fn note_unheard(monitor: &Monitor) {
    let Some(liveness) = monitor.core.node().map(|node| node.liveness()) else { return };
    let unheard = &mut monitor.observed().unheard;
    unheard.retain(|id, _| liveness.suspected.contains(id));
    for id in &liveness.suspected {
        unheard.entry(*id).or_insert_with(clock::Instant::now);
    }
}

fn report_mode(monitor: &Monitor, snapshot: &Snapshot, debounce: &mut mode::Debounce) {
    let (mode, cause) = mode::current(monitor, snapshot);
    let previous = snapshot.own().mode;
    let node = snapshot.node_id;
    let event = |previous| Event::ModeChanged { node, mode, previous, cause: cause.into() };
    let has_changed = debounce.is_due(previous, mode);
    // The cause can change within a mode, as when a slow disk turns out to be hung.
    if has_changed || mode == previous {
        monitor.observed().mode = (mode, cause.into());
    }

    if has_changed {
        monitor.core.events.emit(event(previous));
    } else if mode != Mode::Shedding {
        // This node may have been shedding when it last stopped.
        monitor.core.events.emit_change(event(Mode::Shedding));
    }
}

/// Failed logins are an event, but not a problem in the status. Otherwise any stranger could keep
/// `cluster status --wait` from returning.
fn report_logins(monitor: &Monitor, node: u64) {
    let events = &monitor.core.events;
    if let Some(address) = monitor.core.logins.alarm() {
        return events.emit_change(Event::LoginsFailing { node, address: address.to_string() });
    }

    // The condition may have begun before the node had an id.
    for node in [0, node] {
        events.emit_change(Event::LoginsNoLongerFailing { node });
    }
}
