//! Ends a wait or a watch in the executor when its client no longer needs it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_node::platform::task;

use crate::core::stores::{Store, release_request};
use crate::peers::Retry;

/// How long the end of a wait or a watch is proposed while the group refuses it.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// Something that the executor keeps for a client: a wait or a watch. Dropping this ends it there.
#[derive(Debug)]
pub(crate) struct TicketGuard {
    store: Weak<Store>,
    ticket: u64,
    is_forgotten: AtomicBool,
}

impl TicketGuard {
    pub(crate) fn new(store: &Arc<Store>, ticket: u64) -> Self {
        Self { store: Arc::downgrade(store), ticket, is_forgotten: AtomicBool::new(false) }
    }

    pub(crate) fn ticket(&self) -> u64 {
        self.ticket
    }

    pub(crate) fn is_in(&self, store: &Arc<Store>) -> bool {
        self.store.as_ptr() == Arc::as_ptr(store)
    }

    /// Records that the executor no longer has it.
    pub(crate) fn forget(&self) {
        self.is_forgotten.store(true, Ordering::Relaxed);
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if *self.is_forgotten.get_mut() {
            return;
        }
        let store = self.store.clone();
        let request = release_request(self.ticket);
        let propose = move || {
            let store = store.upgrade().filter(|store| !store.group().is_closed())?;
            Some(store.group().propose(&request))
        };
        let (Some(mut proposed), Some(runtime)) = (propose(), task::Handle::try_current()) else {
            return;
        };

        // A wait that stayed in the executor would take an element for a client that has left.
        runtime.spawn(async move {
            let retry = Retry::within(RETRY_MAX);
            while proposed.outcome().await.is_err() && !retry.is_over() {
                retry.pause().await;
                let Some(next) = propose() else { return };
                proposed = next;
            }
        });
    }
}
