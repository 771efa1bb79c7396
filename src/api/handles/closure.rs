//! Makes the closure of `Db::transact` cover what its thread does to the store.
//!
//! It is easy to write `db` for `tx` in such a closure. While one runs, its thread therefore
//! follows these rules:
//!
//! - A plain read of the same store goes through the transaction, so that the commit validates it.
//! - A plain write or a new transaction there is refused, because it would outlive a failure and be
//!   repeated by a retry.
//! - `transact` or a command is refused in any store, because it could wait for this thread's key
//!   lock.
//!
//! A closure cannot await, so the other tasks of an async runtime never see it running. Creating a
//! keyspace is allowed, because repeating that is harmless.

use std::cell::{Cell, RefCell};
use std::ptr;
use std::sync::Arc;

use super::transaction::{SharedReads, Transaction};
use crate::store::Store;
use crate::{Error, Result};

thread_local! {
    /// The store of the running closure, or null. Every read tests this, so it is kept apart from
    /// `READS`, whose destructor makes each access slower.
    static STORE: Cell<*const Store> = const { Cell::new(ptr::null()) };
    static READS: RefCell<Option<SharedReads>> = const { RefCell::new(None) };
}

/// Calls the closure of `transaction`. The outer error is that of beginning the transaction.
pub(super) fn run<T>(
    transaction: &mut Transaction,
    closure: impl FnOnce(&mut Transaction) -> T,
) -> Result<T> {
    /// Ends the rules also after a panic.
    struct Running;

    impl Drop for Running {
        fn drop(&mut self) {
            end_rules();
        }
    }

    let reads = transaction.share_reads()?;
    let outer = STORE.replace(Arc::as_ptr(transaction.store()));
    assert!(outer.is_null(), "transactions are not nested");
    let _running = Running;

    // This fails only in the destructor of another thread-local value. See `join`.
    let _ = READS.try_with(|slot| slot.replace(Some(reads)));
    Ok(closure(transaction))
}

/// Ends the rules of the running closure.
pub(crate) fn end_rules() {
    STORE.set(ptr::null());
    let _ = READS.try_with(RefCell::take);
}

/// Returns the transaction through which this thread must read `store`, if there is one.
#[inline]
pub(super) fn join(store: &Arc<Store>) -> Option<Box<Transaction>> {
    #[cold]
    fn join_running(store: &Arc<Store>) -> Box<Transaction> {
        // While a thread ends, `READS` may be gone. The read is then refused.
        let reads = READS.try_with(|slot| slot.borrow().clone()).ok().flatten();
        Box::new(match reads {
            Some(reads) => Transaction::joining(store, reads),
            None => Transaction::of(store, Err(Error::NestedTransaction)),
        })
    }

    is_running_in(store).then(|| join_running(store))
}

#[inline]
pub(super) fn is_running_in(store: &Store) -> bool {
    ptr::eq(STORE.get(), store)
}

/// Fails inside the closure of a transaction of `store`.
pub(crate) fn check_outside(store: &Store) -> Result<()> {
    if is_running_in(store) { Err(Error::NestedTransaction) } else { Ok(()) }
}

/// Fails inside the closure of a transaction of any store.
///
/// An inner transaction would wait for the key lock of the outer one, and all other writers with
/// it. It is refused even without a key lock, so that the mistake shows before there is any
/// contention.
pub(crate) fn refuse_nesting() -> Result<()> {
    if STORE.get().is_null() { Ok(()) } else { Err(Error::NestedTransaction) }
}
