//! A program's own state machine.
//!
//! `MachineHandle::execute` encodes a command, and commits it like any other write. When the
//! command has its place in the order of writes, the store calls `run`, which decodes it, calls
//! `apply`, and returns the writes and the encoded reply. In a local store that caller is the
//! [writer](crate::store::writer). In a replicated store it is the leader's executor.

use std::fmt::Display;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::panic_message;
use crate::handles::retry::refuse_nesting;
use crate::keys::typed::value;
use crate::store::Store;
use crate::store::mutation::command::{Command, Context, Effect, Run};
use crate::store::mutation::{Action, Write};
#[cfg(feature = "simulation")]
use crate::store::replicated_log::format::encode_failure;
use crate::{AsValue, CommandError, Db, Error, Result, Transaction, VALUE_LEN_MAX};

/// The most bytes of an encoded command.
const COMMAND_LEN_MAX: usize = VALUE_LEN_MAX;

/// The most bytes of an encoded reply. Each replica keeps the last 128 replies to every process.
const REPLY_LEN_MAX: usize = 1 << 20;

/// The most bytes of a command's writes. They share one log entry with the reply.
const WRITES_LEN_MAX: usize = 126 << 20;

/// The message of an error or a panic is cut off after this many characters.
const MESSAGE_LEN_MAX: usize = 4096;

/// A state machine whose state is in the keyspaces of a local or a replicated store. Needs the
/// feature `typed` or `replicated`.
///
/// Every node [registers](Db::register) the machine, and any node can
/// [execute](MachineHandle::execute) commands. They run one at a time, on the leader. Each sees the
/// writes of those before it without waiting for their commit, so commands never conflict, and many
/// share a round trip and an fsync. They are serializable with all other writes and transactions.
///
/// The log holds only what a command has written and replied. The machine therefore need not be
/// deterministic, and nodes can run different versions of it, without any risk that replicas differ.
///
/// ```
/// use strandline::{Keyspace, Machine, Transaction};
///
/// /// Gives a seat to the first customer who asks for it.
/// struct TicketOffice(Keyspace<u32, String>);
///
/// impl Machine for TicketOffice {
///     type Command = (u32, String);
///     type Reply = bool;
///     type Error = strandline::Error;
///
///     fn apply(&self, tx: &mut Transaction, (seat, name): (u32, String)) -> strandline::Result<bool> {
///         let is_free = tx.get(&self.0, seat)?.is_none();
///         if is_free {
///             tx.put(&self.0, seat, name)?;
///         }
///         Ok(is_free)
///     }
/// }
///
/// # let db = strandline::Db::temporary()?;
/// let office = db.register(TicketOffice(db.typed_keyspace("tickets")?))?;
/// assert!(office.execute(&(7, "Ada".into()))?);
/// assert!(!futures_lite::future::block_on(office.execute_async(&(7, "Grace".into())))?);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Machine: Send + Sync + 'static {
    /// A request, usually an enum, of up to 32 MiB as MessagePack. A leader refuses a command with
    /// a variant or a field that its version of this type lacks, unless the field is `None`.
    type Command: Serialize + DeserializeOwned + 'static;
    /// The answer to a command, of up to 1 MiB as MessagePack.
    type Reply: Serialize + DeserializeOwned + 'static;
    /// The failure of a command. The caller gets only its message, so put the outcomes that callers
    /// must tell apart into the reply.
    type Error: Display;

    /// Executes one command, which can write up to 126 MiB.
    ///
    /// Keep all state in the store, and have no effects outside of `tx`. If the result is not
    /// committed, as when the leader fails, it is discarded and the command runs again. Reads and
    /// writes of the store that bypass `tx` fail with [`Error::NestedTransaction`].
    ///
    /// All other writes wait for this call, and so does closing the store. Reads and heartbeats do
    /// not. Keys expire by the time at which it began.
    ///
    /// # Errors
    ///
    /// An error or a panic discards the command's writes. The caller gets a [`CommandError`].
    ///
    /// # Limitations
    ///
    /// - Behind a slow command, other writes fail after the request timeout, or a minute later on
    ///   the node that has sent the command.
    /// - A command that hangs or aborts the process does the same to the next leader, because it is
    ///   repeated there.
    /// - A command sees the keys as of its start, so it can renew a key that a reader has meanwhile
    ///   found expired. Preventing that would make readers wait for commands.
    fn apply(
        &self,
        tx: &mut Transaction,
        command: Self::Command,
    ) -> Result<Self::Reply, Self::Error>;
}

/// Executes the commands of a registered [`Machine`], which has an example.
///
/// The handle is cheap to clone, and keeps the store open. The machine stays registered until the
/// last clone is dropped, so keep one on every node, even if that node sends no commands.
#[must_use = "the machine is registered only as long as its handle exists"]
pub struct MachineHandle<M> {
    registration: Arc<Registration>,
    machine: PhantomData<fn() -> M>,
}

/// Unregisters the machine when it is dropped. The store owns the machine, whose keyspaces keep the
/// store alive, so without this neither would ever be freed.
struct Registration(Arc<Store>);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.unregister_machine();
    }
}

impl<M> Clone for MachineHandle<M> {
    fn clone(&self) -> Self {
        Self { registration: Arc::clone(&self.registration), machine: PhantomData }
    }
}

impl<M> std::fmt::Debug for MachineHandle<M> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("MachineHandle").field(&std::any::type_name::<M>()).finish()
    }
}

impl Db {
    /// Makes `machine` execute the store's commands whenever this node leads. Call it on every node
    /// that holds data, after each opening. [`Machine`] has an example.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the store already has a machine, [`Error::ReadOnly`], or
    /// [`Error::Closed`].
    pub fn register<M: Machine>(&self, machine: M) -> Result<MachineHandle<M>> {
        let store = Arc::clone(self.store());
        let writer = self.store().writer()?;
        writer.check_writable()?;
        writer
            .machine()
            .register(Box::new(move |command, context| run(&machine, &store, command, context)))?;

        let registration = Arc::new(Registration(Arc::clone(self.store())));
        Ok(MachineHandle { registration, machine: PhantomData })
    }
}

impl<M: Machine> MachineHandle<M> {
    /// Executes `command` on the leader, and returns its reply once its writes are committed. If the
    /// leader fails meanwhile, the command still takes effect once, and the call gets that reply.
    ///
    /// # Errors
    ///
    /// - [`Error::Command`] if the command has failed, and has changed nothing.
    /// - [`Error::UnreadableReply`] if it has taken effect, but on a leader whose reply this version
    ///   of the program cannot decode.
    /// - [`Error::NestedTransaction`] inside [`Db::transact`] or [`Machine::apply`].
    /// - Those of a write to a [`Keyspace`](crate::Keyspace#errors). After [`Error::Unknown`], another
    ///   call is another command. To make that safe, give the command an id that `apply` remembers.
    pub fn execute(&self, command: &M::Command) -> Result<M::Reply> {
        let (command, write) = Self::encode(command)?;
        self.registration.0.commit(write)?;
        Self::decode(&command)
    }

    /// Like [`execute`](Self::execute), but does not block. Commands are ordered, and their futures
    /// can be dropped, like those of [`Batch::commit_async`](crate::Batch::commit_async).
    ///
    /// # Errors
    ///
    /// The same as [`execute`](Self::execute).
    pub async fn execute_async(&self, command: &M::Command) -> Result<M::Reply> {
        let (command, write) = Self::encode(command)?;
        self.registration.0.commit_async(write).await?;
        Self::decode(&command)
    }

    fn encode(command: &M::Command) -> Result<(Arc<Command>, Write)> {
        refuse_nesting()?;
        Command::check_none_is_running()?;
        let bytes = <M::Command as AsValue<M::Command>>::to_value(command)?.into_owned();
        check_len("it has", bytes.len(), COMMAND_LEN_MAX)?;

        let command = Arc::new(Command::new(bytes));
        Ok((Arc::clone(&command), Write::durable(Action::Command(command))))
    }

    fn decode(command: &Command) -> Result<M::Reply> {
        value::decode(command.reply()?).map_err(|error| Error::UnreadableReply(message(error)))
    }
}

/// Runs a command, unless the store is being closed.
fn run<M: Machine>(
    machine: &M,
    store: &Arc<Store>,
    command: &[u8],
    context: Context,
) -> Option<Run> {
    store.lifecycle().check().ok()?;
    let began_ms = store.now_ms();

    // Decoding and encoding run the program's code too.
    let result = catch_unwind(AssertUnwindSafe(|| apply(machine, store, command, context)))
        .unwrap_or_else(|panic| Err(CommandError::Panicked(message(panic_message(&*panic)))));

    // Closing the store makes the command's reads fail. That failure must not be logged as its
    // outcome, because the next leader can still run it.
    store.lifecycle().check().ok()?;
    Some(Run { result, took_ms: store.now_ms().saturating_sub(began_ms) })
}

fn apply<M: Machine>(
    machine: &M,
    store: &Arc<Store>,
    command: &[u8],
    context: Context,
) -> Result<Effect, CommandError> {
    let failed = |error: Error| CommandError::Failed(message(error));
    let encode = |reply| Ok(<M::Reply as AsValue<M::Reply>>::to_value(&reply)?.into_owned());
    let decoded = decode_command(command)?;

    let mut tx = Transaction::of_command(store, context);
    let reply = match machine.apply(&mut tx, decoded) {
        Ok(reply) => encode(reply).map_err(failed),
        Err(error) => Err(CommandError::Failed(message(error))),
    };

    // A cluster test records the command's reads, to check them when its result is applied.
    #[cfg(feature = "simulation")]
    if let Some(replica) = store.replica().filter(|_| store.is_in_cluster_test()) {
        let detail = reply.clone().unwrap_or_else(|error| encode_failure(&error));
        replica.host().observe_run(command, detail, tx.prove_reads().map_err(failed)?);
    }

    let reply = reply?;
    check_len("its reply has", reply.len(), REPLY_LEN_MAX)?;

    let batch = tx.into_command_batch().map_err(failed)?;
    check_len("its writes have", batch.size(), WRITES_LEN_MAX)?;
    Ok(Effect { write: batch.into_write(), reply })
}

/// Decodes a command, and refuses one with a field that this version of the type lacks. Otherwise
/// the caller would be told that the command succeeded, although a part of it was ignored.
fn decode_command<C: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<C, CommandError> {
    let unrecognized = |reason: &dyn Display| CommandError::Unrecognized(message(reason));

    match value::decode_with_loss(bytes).map_err(|error| unrecognized(&error))? {
        (_, Some(loss)) => Err(unrecognized(&format!("unknown field `{}`", loss.field))),
        (command, None) => Ok(command),
    }
}

fn check_len(subject: &str, len: usize, limit: usize) -> Result<(), CommandError> {
    if len > limit {
        return Err(CommandError::TooLarge(format!(
            "{subject} {len} bytes, and the limit is {limit}"
        )));
    }
    Ok(())
}

fn message(text: impl Display) -> String {
    // The alternate form of `anyhow` and similar errors includes their causes.
    format!("{text:#}").chars().take(MESSAGE_LEN_MAX).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_tagged_command_is_refused_only_if_it_would_lose_a_value() {
        #[derive(Serialize, serde::Deserialize)]
        #[serde(tag = "op")]
        enum Old {
            Pay { to: String },
        }

        for (memo, is_known) in [(None, true), (Some("dry run"), false)] {
            let new = BTreeMap::from([("op", Some("Pay")), ("to", Some("ada")), ("memo", memo)]);
            assert_eq!(decode_command::<Old>(&rmp_serde::to_vec(&new).unwrap()).is_ok(), is_known);
        }
    }
}
