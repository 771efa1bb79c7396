//! Makes the closure of `Db::transact` cover what its thread does to the store.
//!
//! It is easy to write `db` for `tx` in such a closure. But the thread can also run unrelated code
//! meanwhile, such as a job that rayon has stolen, and the store cannot tell the two apart. So each
//! rule has to be safe for both:
//!
//! - A plain read of the same store, and a snapshot that is taken there, is a *bystander*. It gets
//!   only committed data, and the commit validates what it has read.
//! - A plain read of a key that the transaction has written is refused, because the closure would
//!   expect the new value, and other code the old one.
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

use super::snapshot::{Base, Snapshot};
use super::transaction::Transaction;
use crate::store::Store;
use crate::{Error, Result};

thread_local! {
    /// The store of the running closure, or null. Every read tests this, so it is kept apart from
    /// `BASE`, whose destructor makes each access slower.
    static STORE: Cell<*const Store> = const { Cell::new(ptr::null()) };
    static BASE: RefCell<Option<Base>> = const { RefCell::new(None) };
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

    let base = transaction.base()?;
    let outer = STORE.replace(Arc::as_ptr(transaction.store()));
    assert!(outer.is_null(), "transactions are not nested");
    let _running = Running;

    // This fails only in the destructor of another thread-local value. See `join`.
    let _ = BASE.try_with(|slot| slot.replace(Some(base)));
    Ok(closure(transaction))
}

/// Ends the rules of the running closure.
pub(crate) fn end_rules() {
    STORE.set(ptr::null());
    let _ = BASE.try_with(RefCell::take);
}

/// Returns the snapshot through which this thread must read `store`, if there is one. `is_plain`
/// says that it is for a read of the latest state.
#[inline]
pub(super) fn join(store: &Arc<Store>, is_plain: bool) -> Option<Box<Snapshot>> {
    #[cold]
    fn join_running(store: &Arc<Store>, is_plain: bool) -> Box<Snapshot> {
        // While a thread ends, `BASE` may be gone. The read is then refused.
        let base = BASE.try_with(|slot| slot.borrow().clone()).ok().flatten();
        Box::new(match base {
            Some(base) => base.into_snapshot(store, is_plain),
            None => Snapshot::new(Arc::clone(store), Err(Error::NestedTransaction)),
        })
    }

    is_running_in(store).then(|| join_running(store, is_plain))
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
