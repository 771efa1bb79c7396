//! A fair lock with a time limit, which gives one thread at a time its turn.
//!
//! The holder runs a program's closure, which may wait for another thread that in turn waits for
//! the lock. A turn therefore ends by itself, and safety must never depend on it.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::thread::Thread;
use std::time::{Duration, Instant};

use crate::write::lock;

/// How often a waiting thread checks whether the current turn has run out.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The thread whose turn it is, followed by those that wait.
#[derive(Default)]
pub(super) struct Turns(Mutex<Line>);

#[derive(Default)]
struct Line {
    last_ticket: u64,
    places: VecDeque<Place>,
}

struct Place {
    ticket: u64,
    thread: Thread,
    /// The end of the turn, once it has begun.
    until: Option<Instant>,
}

impl Turns {
    /// Waits for a turn of at most `length`, and returns its ticket. Tickets increase.
    pub(super) fn take(&self, length: Duration) -> u64 {
        let mut line = lock(&self.0);
        line.last_ticket += 1;
        let ticket = line.last_ticket;
        line.places.push_back(Place { ticket, thread: std::thread::current(), until: None });

        loop {
            let now = Instant::now();
            let first = line.places.front_mut().expect("this thread is in the line");
            if first.ticket == ticket {
                first.until = Some(now + length);
                return ticket;
            }
            if first.until.is_some_and(|until| until <= now) {
                line.advance();
                continue;
            }

            drop(line);
            std::thread::park_timeout(CHECK_INTERVAL);
            line = lock(&self.0);
        }
    }

    /// Ends a turn, unless it has run out.
    pub(super) fn end(&self, ticket: u64) {
        let mut line = lock(&self.0);
        if line.places.front().is_some_and(|first| first.ticket == ticket) {
            line.advance();
        }
    }
}

impl Line {
    fn advance(&mut self) {
        self.places.pop_front();
        if let Some(next) = self.places.front() {
            next.thread.unpark();
        }
    }
}
