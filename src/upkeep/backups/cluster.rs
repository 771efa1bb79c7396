//! Shares the scheduled backups among the nodes of a cluster.
//!
//! `strandline_node::backup::Reporters` decides which node is responsible for a store, from the
//! reports that this module sends and receives. The reports also give every node the state of the
//! backups, for its health.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use strandline_backup::Archiver;
use strandline_backup::schedule::Status;
use strandline_disk::sync::lock;
use strandline_disk::{Disk, canary, runtime};
use strandline_node::backup::Reporters;
use strandline_node::platform::clock::Instant;
use strandline_node::{GroupId, NodeId};

use super::{Backups, Plan, Shared, State};
use crate::roles::replica::host::Host;
use crate::writer::Writer;
use crate::{Error, Result};

/// The backups of all stores of a node.
pub(crate) struct NodeBackups {
    plan: Plan,
    stores: Mutex<BTreeMap<GroupId, Weak<Shared>>>,
    /// Whether another node has reported a backup in the target.
    is_target_used: Arc<AtomicBool>,
}

/// Whether this node must back up one store.
pub(super) struct Duty {
    reporters: Reporters,
    /// Since when it has been responsible, if it is.
    since: Option<Instant>,
    is_target_used: Arc<AtomicBool>,
}

impl NodeBackups {
    /// The caller must pass the reports of the other nodes to [`hear`](Self::hear).
    pub(crate) fn new(plan: Plan) -> Arc<Self> {
        Arc::new(Self { plan, stores: Mutex::default(), is_target_used: Arc::default() })
    }

    /// Fails unless a store that asks for `plan` gets that.
    pub(crate) fn check(&self, plan: &Plan) -> Result<()> {
        let Plan { target, retention } = &self.plan;
        if target.is_same(&plan.target) && *retention == plan.retention {
            return Ok(());
        }
        Err(Error::InvalidArgument(format!(
            "all stores of a node are backed up together, and this node's go to {}; give them the \
             same target, key and retention",
            target.url()
        )))
    }

    /// Starts the schedule of one store.
    pub(crate) fn start(
        &self,
        writer: &Arc<Writer>,
        location: (&Arc<dyn Disk>, &Path),
    ) -> Result<Backups> {
        let group = host_of(writer).expect("a node's store is replicated").group_id();
        let duty = Duty {
            reporters: Reporters::new(Instant::from_std(runtime::now())),
            since: None,
            is_target_used: Arc::clone(&self.is_target_used),
        };
        let mut state = State { duty: Some(duty), ..State::default() };
        review(&mut state, writer);

        let shared = Shared::new(self.plan.clone(), state);
        lock(&self.stores).insert(group, Arc::downgrade(&shared));
        Backups::run(shared, writer, location)
    }

    /// Takes the report of another node.
    pub(crate) fn hear(&self, from: NodeId, group: GroupId, url: &str, report: Status) {
        if url != self.plan.target.url() {
            return;
        }
        self.is_target_used.fetch_or(report.last_backup_ms != 0, Ordering::Relaxed);
        let Some(shared) = lock(&self.stores).get(&group).and_then(Weak::upgrade) else { return };

        let mut state = shared.state();
        if let Some(duty) = &mut state.duty {
            duty.reporters.note(from, &report, Instant::from_std(runtime::now()));
        }
        // A report without an error is sent only when the archive has advanced.
        state.waiting_since.take_if(|_| report.error.is_none());
        state.status.merge(report, runtime::since_epoch().as_millis() as u64);
    }
}

fn host_of(writer: &Writer) -> Option<&dyn Host> {
    Some(writer.role().replica()?.host())
}

/// Decides whether this node is responsible, and returns whether its worker must run.
pub(super) fn review(state: &mut State, writer: &Writer) -> bool {
    let Some((duty, host)) = state.duty.as_mut().zip(host_of(writer)) else { return false };
    let now = Instant::from_std(runtime::now());
    let candidates = host.backup_candidates();
    let rank = candidates.iter().position(|id| *id == host.id());
    let rank = rank.filter(|_| !canary!("library/no-node-takes-the-backups"));

    let is_due =
        rank.is_some_and(|rank| duty.reporters.is_due(&candidates[..rank], duty.since, now));
    duty.since = is_due.then(|| duty.since.unwrap_or(now));
    let has_changed = std::mem::replace(&mut state.is_responsible, is_due) != is_due;

    // Even an idle store needs rounds, or another node would take its silence for a failure.
    let is_silent =
        state.archived.is_none_or(|(_, at)| runtime::since(at) >= Archiver::LOG_INTERVAL);
    has_changed || is_due && is_silent
}

pub(super) fn publish(writer: &Writer, shared: &Shared, status: &Status) {
    if let Some(host) = host_of(writer) {
        host.publish_backups(shared.plan.target.url(), status);
    }
}

pub(super) fn is_target_used(shared: &Shared) -> bool {
    shared.state().duty.as_ref().is_some_and(|duty| duty.is_target_used.load(Ordering::Relaxed))
}
