//! The model of the library's write groups (`src/commit/groups.rs`).
//!
//! It has two permits, and two writes fill a group. The log is a list of the numbers of the writes.
//! The model fails on a deadlock, on a write that is appended twice or not at all, on a writer that
//! gets the outcome of another, and on a permit that is lost or doubled.

use std::sync::Arc;

use loom::sync::{Condvar, Mutex};
use strandline_disk::sync::lock;

use crate::groups::{Groups, Limits, Role};

/// The canaries that the model must detect, each with a fragment of its message.
pub const CANARIES: [(&str, &str); 2] = [
    ("library/permit-not-passed-on", "deadlock"),
    ("library/members-of-failed-leader-not-woken", "deadlock"),
];

const LIMITS: Limits = Limits { permits: 2, group_len_max: 2 };

/// The writer that panics after its append if it leads a group.
const FAILING: usize = 0;

/// The part of [`std::sync::OnceLock`] that the groups use, which loom lacks.
pub struct OnceLock<T> {
    value: std::sync::OnceLock<T>,
    lock: Mutex<()>,
    is_set: Condvar,
}

impl<T> OnceLock<T> {
    pub fn new() -> Self {
        Self { value: std::sync::OnceLock::new(), lock: Mutex::new(()), is_set: Condvar::new() }
    }

    pub fn set(&self, value: T) -> Result<(), T> {
        let _guard = self.lock.lock().expect("nothing has panicked");
        self.is_set.notify_all();
        self.value.set(value)
    }

    pub fn wait(&self) -> &T {
        let mut guard = self.lock.lock().expect("nothing has panicked");
        loop {
            if let Some(value) = self.value.get() {
                return value;
            }
            guard = self.is_set.wait(guard).expect("nothing has panicked");
        }
    }
}

struct Store {
    /// A write is the number of its writer, and its outcome is its position in `log`.
    groups: Groups<usize, usize>,
    /// Its lock is hidden from loom, which would otherwise explore the order of appends too.
    log: std::sync::Mutex<Vec<usize>>,
}

impl Store {
    /// Follows `Writer::commit`.
    fn commit(&self, write: usize) -> Option<usize> {
        match self.groups.join(write) {
            Role::Alone(_permit, write) => Some(self.append(write)),
            Role::Leader(permit, writes, leader) => {
                let outcomes = writes.into_iter().map(|write| self.append(write)).collect();
                drop(permit);

                // The leader is dropped without an answer, as by a panic.
                (write != FAILING).then(|| leader.answer(outcomes))
            }
            Role::Member(outcome) => outcome,
        }
    }

    fn append(&self, write: usize) -> usize {
        let mut log = lock(&self.log);
        log.push(write);
        log.len() - 1
    }
}

/// The main thread has the permits while three others start, and then writes too. It may thus find
/// a permit free, queue for one, or take over a group whose first thread has not woken yet.
pub fn run() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(|| {
        let store = Arc::new(Store { groups: Groups::new(LIMITS), log: Default::default() });
        let permits = [(); LIMITS.permits].map(|()| store.groups.join(usize::MAX));
        let threads = [0, 1, 2].map(|write| {
            let store = Arc::clone(&store);
            loom::thread::spawn(move || store.commit(write))
        });
        drop(permits);

        let last = store.commit(3);
        let outcomes = threads.map(|thread| thread.join().expect("no thread panics"));
        assert_eq!(store.groups.len(), 0, "the permits are free again");

        let mut log = lock(&store.log);
        for (write, outcome) in outcomes.into_iter().chain([last]).enumerate() {
            assert!(outcome.is_none_or(|position| log[position] == write), "its own outcome");
        }
        log.sort_unstable();
        assert_eq!(*log, [0, 1, 2, 3], "each write is appended once");
    });
}
