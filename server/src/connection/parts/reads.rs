//! The state that the reads of one pipeline share: the view of the store, the time by which keys
//! expire, and the group's confirmation that the replica is up to date.

use std::time::Duration;

use strandline_engine::View;
use strandline_redis::commands::ReadHandler;
use strandline_redis::error::Failure;
use strandline_redis::executor::Sender;
use strandline_redis::resp::{Args, Reply};
use strandline_redis::state::budget::Store as _;
use strandline_redis::state::reader::{Lookups, Reader, Source};
use strandline_redis::state::time::ExpiryTime;

use crate::clients::ClientState;
use crate::core::routing::Miss;

/// The clock is read again after commands have run for this long.
const CLOCK_REFRESH_INTERVAL: Duration = Duration::from_millis(1);

/// The result of a read on the committed state.
pub(crate) struct ReadOutcome {
    pub(crate) result: Result<(), Failure>,
    pub(crate) lookups: Lookups,
    /// See [`Reader::needs_upkeep`].
    pub(crate) needs_upkeep: bool,
    /// See [`Reader::expired_ms`].
    pub(crate) expired_ms: u64,
}

/// The state with which a connection reads committed data.
#[derive(Default)]
pub(crate) struct ReadState {
    /// The result of the last read confirmation.
    confirmation: Option<Result<(), Miss>>,
    /// It keeps old data on disk, so it is released before any write or wait and at the end of the
    /// pipeline.
    view: Option<View>,
    /// The count of database moves when the view was taken.
    moves: u64,
    /// The time at the last clock read.
    time: ExpiryTime,
    /// The time spent executing commands since then.
    since_clock_read: Duration,
    /// A longer reply fails, and must be streamed instead.
    reply_len_max: usize,
    scratch: Vec<u8>,
}

impl ReadState {
    /// Makes the next read take a new view.
    pub(crate) fn release_view(&mut self) {
        self.view = None;
    }

    /// Makes the next read take a new view and a new confirmation, perhaps of another store.
    pub(crate) fn forget(&mut self, time: ExpiryTime) {
        self.view = None;
        self.confirmation = None;
        self.moves = u64::MAX;
        self.time = time;
    }

    /// Returns whether the group has confirmed that reads are current, if it has been asked.
    pub(crate) fn confirmation(&self) -> Option<&Result<(), Miss>> {
        self.confirmation.as_ref()
    }

    pub(crate) fn confirm(&mut self, confirmation: Result<(), Miss>) {
        self.confirmation = Some(confirmation);
    }

    /// Sets the most bytes that a reply may take in the output.
    pub(crate) fn limit_replies(&mut self, len: usize) {
        self.reply_len_max = len;
    }

    /// Sets the time by which keys expire.
    pub(crate) fn set_clock(&mut self, time: ExpiryTime) {
        self.time = time;
    }

    /// Counts the time that a command took, and reads the clock again if enough has passed.
    pub(crate) fn count_time(&mut self, elapsed: Duration, time: impl FnOnce() -> ExpiryTime) {
        self.since_clock_read += elapsed;
        if self.since_clock_read >= CLOCK_REFRESH_INTERVAL {
            self.time = time();
            self.since_clock_read = Duration::ZERO;
        }
    }

    /// Executes a read. It is repeated if databases or slots moved meanwhile, because it may have
    /// read the wrong rows.
    pub(crate) fn execute(
        &mut self,
        state: &ClientState,
        handler: ReadHandler,
        args: Args<'_>,
        is_single: bool,
        seed: u64,
        output: &mut Vec<u8>,
    ) -> ReadOutcome {
        let store = state.route.store();
        let before = output.len();
        let directory = &store.redis().directory;

        loop {
            let moves = directory.moves();
            // A single-key read may be newer than the view, and later reads must not go back.
            let has_moved = std::mem::replace(&mut self.moves, moves) != moves;
            if has_moved || is_single {
                self.view = None;
            }
            if has_moved {
                store.wait_for_moves();
            }

            let database = directory.get(state.database);
            let ownership = store.redis().slots.ownership();
            let source = if is_single {
                Source::Newest { cache: &store.redis().cache, db: store.engine() }
            } else {
                Source::View(self.view.get_or_insert_with(|| store.view().without_waiting()))
            };
            if !store.is_unmoved(moves) {
                continue;
            }

            let mut reader = Reader::new(source, database, 0, seed, &mut self.scratch)
                .at(self.time)
                .remembering(store.seen_keys())
                .owning(ownership)
                .without_waiting();
            reader.block_keys = directory.block_keys();
            reader.budget().limit_for_reply(self.reply_len_max);
            let mut reply = Reply::new(output, state.protocol);
            reply.set_limit(self.reply_len_max);
            let result = reader.execute(handler, args, &mut reply);
            if !is_single || store.is_unmoved(moves) {
                if let Some(block) = reader.conflict() {
                    store.redis().host().note_conflict(block, args, Sender::Client(0));
                }
                let needs_upkeep = reader.needs_upkeep();
                let expired_ms = reader.expired_ms();
                return ReadOutcome { result, lookups: reader.lookups, needs_upkeep, expired_ms };
            }
            output.truncate(before);
        }
    }
}
