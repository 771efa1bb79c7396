//! A program's own state machine.

use crate::{Result, Transaction};

/// A state machine whose state is in the keyspaces of a local or a replicated store.
///
/// [`Db::execute`](crate::Db::execute) runs a command as a serializable transaction, in the calling
/// process. The log and the other replicas get only the keys that it has written. The machine
/// therefore need not be deterministic, and nodes can run different versions of it, without any
/// risk that the replicas differ.
///
/// ```
/// use strandline::{Keyspace, Machine, Transaction};
///
/// /// Gives a seat to the first customer who asks for it.
/// struct TicketOffice(Keyspace);
///
/// impl Machine for TicketOffice {
///     type Command = (u8, &'static str);
///     type Reply = bool;
///
///     fn apply(&self, tx: &mut Transaction, (seat, name): &Self::Command) -> strandline::Result<bool> {
///         let is_free = tx.get(&self.0, [*seat])?.is_none();
///         if is_free {
///             tx.put(&self.0, [*seat], name)?;
///         }
///         Ok(is_free)
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// # let db = strandline::Db::open(&dir)?;
/// let office = TicketOffice(db.keyspace("tickets")?);
/// assert!(db.execute(&office, &(7, "Ada"))?);
/// assert!(!db.execute(&office, &(7, "Grace"))?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Machine {
    /// A request to the machine.
    type Command: ?Sized;
    /// The answer to a command.
    type Reply;

    /// Executes one command. It runs again after a conflict, so it should have no effects outside
    /// of `tx`.
    ///
    /// # Errors
    ///
    /// An error discards the command's writes, and is returned to the caller.
    fn apply(&self, tx: &mut Transaction, command: &Self::Command) -> Result<Self::Reply>;
}
