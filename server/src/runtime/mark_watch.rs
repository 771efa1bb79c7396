//! Looks after the [mark](strandline_redis::state::time) that keeps the keys which clients have seen
//! as expired from returning.

use strandline_engine::{Index, Result};
use strandline_redis::executor::expiry::{ActiveExpiry, raise_mark_request};

use crate::core::Store;

/// The state that is kept between the checks of one store.
#[derive(Debug, Default)]
pub(super) struct MarkWatch {
    /// The term and the mark of the last check whether the leader must be told.
    told: (u64, u64),
    /// The mark that the clock is behind, and an index by which its keys were all deleted.
    deleted: Option<(u64, Index)>,
}

impl MarkWatch {
    /// Tells the leader of a mark that the clock has passed, and drops one that the clock is behind
    /// as soon as it protects no key.
    pub(super) fn check(&mut self, store: &Store, expiry: &mut ActiveExpiry) -> Result<()> {
        let mark = &store.redis().expiry_mark;
        let mark_ms = mark.saved_ms();
        let db = store.engine();
        if mark_ms == 0 || !store.group().knows_time() {
            return Ok(());
        }
        let mut has_keys =
            || expiry.first_expired_ms(db, store.redis(), mark_ms).map(|first| first.is_some());

        if store.now_ms() >= mark_ms {
            self.deleted = None;
            let current = (store.term(), mark_ms);
            if std::mem::replace(&mut self.told, current) != current
                && !store.is_leader()
                && has_keys()?
            {
                drop(store.group().propose(&raise_mark_request(mark_ms)));
            }
            return Ok(());
        }
        if mark.is_void() {
            return mark.clear(mark_ms);
        }

        self.deleted.take_if(|(earlier_ms, _)| *earlier_ms != mark_ms);
        if self.deleted.is_none() && db.applied() >= mark.loaded_at() && !has_keys()? {
            self.deleted = Some((mark_ms, db.applied()));
        }
        match self.deleted {
            Some((_, index)) if db.durable() >= index => mark.clear(mark_ms),
            _ => Ok(()),
        }
    }
}
