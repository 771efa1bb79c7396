//! A program's own state machine.
//!
//! `MachineHandle::execute` encodes a command, and commits it like any other write. When the
//! command has its place in the order of writes, the store calls `run`, which decodes it, calls
//! `apply`, and returns the writes and the encoded reply. In a local store that caller is the
//! [writer](crate::writer). In a replicated store it is the leader's executor.

use std::fmt::{Debug, Display};
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use strandline_disk::canary;

use super::handles::closure::refuse_nesting;
use crate::commit::command::{Command, CommandResult, Context, Effect, Failure, Obstacle};
use crate::commit::{Action, Write};
use crate::keys::losses::Loss;
use crate::keys::typed::value;
#[cfg(feature = "simulation")]
use crate::roles::replica::format::encode_failure;
use crate::store::Store;
use crate::types::error::panic_message;
use crate::{CommandError, Db, Error, Position, Result, Transaction, VALUE_LEN_MAX};

/// The most bytes of an encoded command.
const COMMAND_LEN_MAX: usize = VALUE_LEN_MAX;

/// The most bytes of an encoded reply or error. Each replica keeps it until its caller has it.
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
/// #[derive(Debug, thiserror::Error, serde::Serialize, serde::Deserialize)]
/// enum BookingError {
///     #[error("{0} has this seat")]
///     Taken(String),
///     #[error(transparent)]
///     Store(#[from] strandline::Error),
/// }
///
/// /// Gives a seat to the first customer who asks for it.
/// struct TicketOffice(Keyspace<u32, String>);
///
/// impl Machine for TicketOffice {
///     type Command = (u32, String);
///     type Reply = ();
///     type Error = BookingError;
///
///     fn apply(&self, tx: &mut Transaction, (seat, name): (u32, String)) -> Result<(), BookingError> {
///         match tx.get(&self.0, seat)? {
///             Some(owner) => Err(BookingError::Taken(owner)),
///             None => Ok(tx.put(&self.0, seat, name)?),
///         }
///     }
/// }
///
/// # let db = strandline::Db::temporary()?;
/// let office = db.register(TicketOffice(db.typed_keyspace("tickets")?))?;
/// office.execute(&(7, "Ada".into()))?;
/// let second = futures_lite::future::block_on(office.execute_async(&(7, "Grace".into())));
/// assert!(matches!(second, Err(BookingError::Taken(owner)) if owner == "Ada"));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait Machine: Send + Sync + 'static {
    /// A request, usually an enum, of up to 32 MiB as MessagePack.
    type Command: Serialize + DeserializeOwned + 'static;
    /// The answer to a command, of up to 1 MiB as MessagePack.
    type Reply: Serialize + DeserializeOwned + 'static;
    /// The failure of a command, of up to 1 MiB as MessagePack. The caller of
    /// [`execute`](MachineHandle::execute) gets the value that `apply` has returned, and the store's
    /// own errors through `From`. A machine without errors of its own can use [`Error`] itself.
    type Error: From<Error> + Serialize + DeserializeOwned + Debug + 'static;

    /// The version of the commands. Raise it whenever you change a command or a stored type.
    ///
    /// Serde ignores a field that it does not know. If the sender's version is lower than the
    /// leader's, such a field has been removed, and the leader runs the command without it.
    /// Otherwise it may be a new field that matters, so the leader lets a newer node take over. A
    /// field that is `None` does not count. Of several nodes that have proved too old for some command,
    /// the one with the highest version leads.
    const VERSION: u32 = 0;

    /// Executes one command, which can write up to 126 MiB.
    ///
    /// Keep all state in the store, and have no effects outside of `tx`. If the result is not
    /// committed, as when the leader fails, it is discarded and the command runs again. Reads and
    /// writes of the store that bypass `tx` fail with [`Error::NestedTransaction`]. Take the time
    /// from [`Transaction::now`], and random numbers from [`Transaction::random`].
    ///
    /// All other writes wait for this call. Reads and heartbeats do not.
    ///
    /// # Errors
    ///
    /// An error discards the command's writes, and goes to its caller. So does a panic, as
    /// [`CommandError::Panicked`].
    ///
    /// If the node's storage fails under a call of `tx`, the result is discarded, whatever it is. The
    /// same holds for an error after this version has failed to decode or to rewrite a stored value,
    /// and for a handle whose keyspace was [replaced](Db::swap_keyspaces).
    /// Another node then takes over and runs the command. If none can, the caller gets the error, or
    /// for a failure of the storage [`Error::Unavailable`]. A local store returns the storage error.
    ///
    /// # Slow and hung commands
    ///
    /// A command makes *progress* when it writes through `tx`, reads a new key, or continues a scan.
    /// In a replicated store, a leader gives up a command that makes none for 5 s, or that runs for 12
    /// times that. A node that has seen slower commands end waits twice as long as they needed.
    ///
    /// The next leader runs the command again, and waits for 60 s. So does a leader from which no node
    /// could take over. A command that has stalled or killed two leaders is not sent to a third, and
    /// fails with [`CommandError::Abandoned`]. The first leader is not counted if the command's
    /// process had more than 8 writes in flight. That limit is 128 if the leader has stalled, or if the
    /// group has five or more voters. A thread cannot be stopped from outside, so a node with a hung
    /// command runs no further ones until it is restarted.
    ///
    /// # Limitations
    ///
    /// - Behind a slow command, other writes fail after the request timeout.
    /// - In a local store, no other node can take over, so a hung command stops all writes.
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

impl<M> Debug for MachineHandle<M> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("MachineHandle").field(&std::any::type_name::<M>()).finish()
    }
}

impl Db {
    /// Makes `machine` execute the store's commands whenever this node leads. Call it on every node
    /// that holds data, after each opening. A leader without a machine lets another node take over
    /// when a command arrives. [`Machine`] has an example.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidArgument`] if the store already has a machine, [`Error::ReadOnly`], or
    /// [`Error::Closed`].
    pub fn register<M: Machine>(&self, machine: M) -> Result<MachineHandle<M>> {
        self.register_shared(Arc::new(machine))
    }

    /// Like [`register`](Self::register), for a caller that keeps access to the machine.
    pub(crate) fn register_shared<M: Machine>(&self, machine: Arc<M>) -> Result<MachineHandle<M>> {
        let store = Arc::clone(self.store());
        let writer = self.store().writer()?;
        writer.role().check_writable()?;

        // A local store saves the time of commands there. On a full disk it goes without.
        match super::handles::schemas::reserve_internal_keyspace(&store) {
            Err(Error::DiskFull(_)) => {}
            reserved => reserved?,
        }
        writer.machine().register(Box::new(move |command, context| {
            #[cfg(feature = "simulation")]
            if store.lifecycle().observer().is_some_and(|host| host.discards_run()) {
                run(&*machine, &store, command, context.clone());
            }
            run(&*machine, &store, command, context)
        }))?;

        writer.role().note_machine(M::VERSION);
        #[cfg(feature = "simulation")]
        if let Some(host) = self.store().lifecycle().observer() {
            host.observe_machine(|reply| value::decode::<M::Reply>(reply).err().map(message));
        }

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
    /// The error that `apply` has returned, or one of these, converted with `From`:
    ///
    /// - [`Error::Command`] if the command could not be run, and has changed nothing.
    /// - [`Error::UnreadableReply`] if it has taken effect, but on a leader whose reply this version
    ///   of the program cannot decode.
    /// - [`Error::NestedTransaction`] inside [`Db::transact`] or [`Machine::apply`].
    /// - Those of a write to a [`Keyspace`](crate::Keyspace#errors). After [`Error::Unknown`], another
    ///   call is another command. To make that safe, give the command an id that `apply` remembers.
    pub fn execute(&self, command: &M::Command) -> Result<M::Reply, M::Error> {
        self.execute_with_position(command).map(|(reply, _)| reply)
    }

    /// Like [`execute`](Self::execute), but also returns the position of the command. A consumer of
    /// the [change feed](Db::changes) has seen its writes once it has reached that position.
    ///
    /// # Errors
    ///
    /// The same as [`execute`](Self::execute).
    pub fn execute_with_position(
        &self,
        command: &M::Command,
    ) -> Result<(M::Reply, Position), M::Error> {
        let (command, write) = Self::encode(command)?;
        let position = self.registration.0.commit(write)?;
        Ok((Self::decode(&command)?, position))
    }

    /// Like [`execute`](Self::execute), but does not block. Commands are ordered, and their futures
    /// can be dropped, like those of [`Batch::commit_async`](crate::Batch::commit_async).
    ///
    /// # Errors
    ///
    /// The same as [`execute`](Self::execute).
    pub async fn execute_async(&self, command: &M::Command) -> Result<M::Reply, M::Error> {
        self.execute_with_position_async(command).await.map(|(reply, _)| reply)
    }

    /// Like [`execute_with_position`](Self::execute_with_position), but does not block.
    ///
    /// # Errors
    ///
    /// The same as [`execute`](Self::execute).
    pub async fn execute_with_position_async(
        &self,
        command: &M::Command,
    ) -> Result<(M::Reply, Position), M::Error> {
        let (command, write) = Self::encode(command)?;
        let position = self.registration.0.commit_async(write).await?;
        Ok((Self::decode(&command)?, position))
    }

    fn encode(command: &M::Command) -> Result<(Arc<Command>, Write)> {
        refuse_nesting()?;
        Command::check_none_is_running()?;
        let bytes = value::encode_within::<M::Command>(command, COMMAND_LEN_MAX)?;
        let bytes = bytes.ok_or_else(|| too_large("it has", COMMAND_LEN_MAX))?;

        let command = Arc::new(Command::new(bytes, M::VERSION));
        Ok((Arc::clone(&command), Write::durable(Action::Command(command))))
    }

    fn decode(command: &Command) -> Result<M::Reply, M::Error> {
        let error = match command.reply() {
            Ok(reply) => match value::decode(reply) {
                Ok(reply) => return Ok(reply),
                Err(reason) => Error::UnreadableReply(message(reason)),
            },
            Err(Failure::OfProgram(error)) => match value::decode(error) {
                Ok(error) => return Err(error),
                Err(reason) => {
                    let text = format_args!("this version cannot decode its error: {reason}");
                    CommandError::Failed(message(text)).into()
                }
            },
            Err(Failure::OfStore(error)) => error.clone(),
        };
        Err(error.into())
    }
}

/// An `Error` is encoded as its message, so that it can be part of a [`Machine::Error`].
impl Serialize for Error {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Error::Command(CommandError::Failed(text)) => out.serialize_str(&message(text)),
            _ => out.serialize_str(&message(self)),
        }
    }
}

/// An `Error` is decoded as [`CommandError::Failed`]. Whatever it was inside `apply`, it then tells
/// the caller the truth, which is that the command has changed nothing.
impl<'de> Deserialize<'de> for Error {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(CommandError::Failed(String::deserialize(input)?).into())
    }
}

/// Runs a command, unless the store is being closed.
fn run<M: Machine>(
    machine: &M,
    store: &Arc<Store>,
    command: &[u8],
    context: Context,
) -> Option<CommandResult> {
    store.lifecycle().check().ok()?;
    let began_ms = store.now_ms();
    let is_older = context.sender_version < M::VERSION;
    let mut tx = Transaction::of_command(store, context);

    // Decoding and encoding run the program's code too.
    let reply = catch_unwind(AssertUnwindSafe(|| apply(machine, &mut tx, command, is_older)))
        .unwrap_or_else(
            |panic| Err(CommandError::Panicked(message(panic_message(&*panic))).into()),
        );

    // Closing the store makes the command's reads fail. That failure must not be logged as its
    // outcome, because the next leader can still run it.
    store.lifecycle().check().ok()?;

    // A cluster test records the command's reads, to check them when its result is applied.
    #[cfg(feature = "simulation")]
    if let Some(host) = store.lifecycle().observer()
        && let Ok(proof) = tx.prove_reads()
    {
        let detail = reply.clone().unwrap_or_else(|failure| encode_failure(&failure));
        host.observe_run(command, detail, proof);
    }

    let (result, obstacle) = conclude(tx, reply);
    #[cfg(feature = "simulation")]
    if let (Some(host), Some(Obstacle::Outdated(error))) = (store.lifecycle().observer(), &obstacle)
    {
        host.observe_outdated(error);
    }
    Some(CommandResult { result, obstacle, took_ms: store.now_ms().saturating_sub(began_ms) })
}

/// Calls the machine, and returns its encoded reply.
fn apply<M: Machine>(
    machine: &M,
    tx: &mut Transaction,
    command: &[u8],
    is_older: bool,
) -> Result<Vec<u8>, Failure> {
    let is_original = tx.identity();
    let result = machine.apply(tx, decode_command(command, is_older)?);

    // A transaction from elsewhere has read another state, and nothing would validate its reads.
    if !is_original(tx) {
        return Err(CommandError::Failed("a command cannot replace its transaction".into()).into());
    }

    match result {
        Ok(reply) => Ok(encode_outcome("its reply has", &reply)?),
        Err(error) => Err(Failure::OfProgram(encode_outcome("its error has", &error)?)),
    }
}

/// Returns the effect of a command that has ended, and whether this node is to blame for a failure.
fn conclude(
    tx: Transaction,
    reply: Result<Vec<u8>, Failure>,
) -> (Result<Effect, Failure>, Option<Obstacle>) {
    let obstacle = tx.obstacle().filter(|_| !canary!("library/node-fault-becomes-result"));

    // The machine may have taken a failed read for a missing key, so even a success is not trusted.
    if let Some(Obstacle::StorageFault(error)) = &obstacle {
        return (Err(Failure::OfStore(error.clone())), obstacle);
    }

    let reply = match reply {
        Ok(reply) => reply,
        Err(Failure::OfStore(error @ Error::Command(CommandError::Unrecognized(_)))) => {
            return (Err(Failure::OfStore(error.clone())), Some(Obstacle::Outdated(error)));
        }
        Err(failure) => return (Err(failure), obstacle),
    };

    // A machine that succeeds has dealt with any value that it could not decode.
    let obstacle = obstacle.filter(|obstacle| matches!(obstacle, Obstacle::StaleHandle));
    let batch = tx.into_command_batch();
    let len = batch.size();
    if len > WRITES_LEN_MAX {
        let reason = format!("its writes have {len} bytes, and the limit is {WRITES_LEN_MAX}");
        return (Err(CommandError::TooLarge(reason).into()), None);
    }
    (Ok(Effect { write: batch.into_write(), reply }), obstacle)
}

/// Decodes a command. Unless it `is_older` than the machine, this refuses one with a field that the
/// type lacks. The caller would otherwise be told that it succeeded, although a part was ignored.
fn decode_command<C: Serialize + DeserializeOwned>(
    bytes: &[u8],
    is_older: bool,
) -> Result<C, CommandError> {
    let unrecognized = |reason: &dyn Display| CommandError::Unrecognized(message(reason));
    if is_older {
        return value::decode(bytes).map_err(|error| unrecognized(&error));
    }

    let (command, lost) =
        value::decode_with_loss(bytes, false).map_err(|error| unrecognized(&error))?;
    match lost.as_ref().and_then(|lost| lost.0.first()) {
        Some((Loss::Misread, field)) => {
            Err(unrecognized(&format!("field `{field}` has another type")))
        }
        Some((Loss::Renamed | Loss::Unknown, field)) => {
            Err(unrecognized(&format!("unknown field `{field}`")))
        }
        _ => Ok(command),
    }
}

/// Encodes the reply or the error of a command.
fn encode_outcome<T: Serialize + DeserializeOwned + 'static>(
    subject: &str,
    outcome: &T,
) -> Result<Vec<u8>, CommandError> {
    let bytes = value::encode_within::<T>(outcome, REPLY_LEN_MAX);
    let bytes = bytes.map_err(|error| CommandError::Failed(message(error)))?;
    bytes.ok_or_else(|| too_large(subject, REPLY_LEN_MAX))
}

fn too_large(subject: &str, limit: usize) -> CommandError {
    CommandError::TooLarge(format!("{subject} more than the limit of {limit} bytes"))
}

fn message(text: impl Display) -> String {
    text.to_string().chars().take(MESSAGE_LEN_MAX).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Random;

    use super::*;
    use crate::testing::TestDisk;

    #[test]
    pub(crate) fn a_failed_read_is_not_the_result_of_a_command() {
        /// Takes an error for a missing key.
        struct Careless(Db);

        impl Machine for Careless {
            type Command = bool;
            type Reply = bool;
            type Error = Error;

            fn apply(&self, tx: &mut Transaction, scans: bool) -> Result<bool> {
                let is_found = if scans {
                    tx.iter(&self.0).flatten().count() == 100
                } else {
                    (0..100).all(|key| tx.get(&self.0, [key]).is_ok_and(|value| value.is_some()))
                };
                tx.put(&self.0, "is found", [u8::from(is_found)]).map(|()| is_found)
            }
        }

        for scans in [false, true] {
            let disk = SimulatedDisk::new(1);
            let open = || TestDisk::new(disk.clone()).open("/db").unwrap();
            let db = open();
            for key in 0..100 {
                let mut value = [0; 1000];
                Random::new(key.into()).fill(&mut value);
                db.put([key], value).unwrap();
            }
            db.compact_range(..).unwrap();
            db.close().unwrap();

            let mut paths = disk.files().into_iter().map(|file| file.path);
            disk.flip_bit(
                &paths.find(|path| path.to_string_lossy().ends_with("table")).unwrap(),
                8 * 50_000,
            );

            let db = open();
            let outcome = db.register(Careless(db.clone())).unwrap().execute(&scans);
            assert!(matches!(outcome, Err(Error::Corruption(_))), "{outcome:?}");
        }
    }

    #[test]
    fn a_tagged_command_is_refused_only_if_it_would_lose_a_value() {
        #[derive(Serialize, serde::Deserialize)]
        #[serde(tag = "op")]
        enum Old {
            Pay { to: String },
        }

        for (memo, is_known) in [(None, true), (Some("dry run"), false)] {
            let new = BTreeMap::from([("op", Some("Pay")), ("to", Some("ada")), ("memo", memo)]);
            let bytes = rmp_serde::to_vec(&new).unwrap();
            assert_eq!(decode_command::<Old>(&bytes, false).is_ok(), is_known);
            assert!(
                decode_command::<Old>(&bytes, true).is_ok(),
                "an older sender's field was removed"
            );
        }
    }
}
