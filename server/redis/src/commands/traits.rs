//! The special treatments that a row of the command table can ask for.

/// A property of a command that decides how connections, the proxy and the executor treat it. Unlike
/// a flag, it is not shown to clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trait {
    /// Its time follows from the size of its arguments, although it lacks the flag `fast`.
    Brief,
    /// Each argument after its key is looked up by itself, so those reads can overlap.
    LooksUpMembers,
    /// Its reply does not depend on earlier writes, so it does not wait for them.
    Immediate,
    /// Like [`Immediate`](Self::Immediate), for these subcommands only.
    ImmediateFor(&'static [&'static str]),
    /// Its reply follows from its arguments, so the executor gives it in a transaction.
    Stateless,
    /// It runs during `CLIENT PAUSE`, because it can end the pause.
    IgnoresPause,
    /// It changes the database of the commands that follow.
    Selects,
    /// It encloses a numbered request, whose session cannot be rolled back.
    Numbered,
    /// It describes the server, so the executor asks its host for the reply.
    DescribesServer,
    /// It runs a script.
    RunsScript,
    /// Its first argument is the digest of a script.
    NamesScript,
    /// Its first argument is the source of a script.
    CarriesScript,
    /// It acts on this node's cache of scripts.
    ManagesScripts,
    /// It acts on the function libraries, which are replicated.
    ManagesFunctions,

    /// It registers its keys with the executor.
    Watches,
    /// It executes the open transaction.
    Commits,
    /// It runs at once after `MULTI`, and is not queued.
    NotQueued,
    /// It is refused after `MULTI`, because it changes the format of the replies, the permissions of
    /// the other commands or the role of the node, or cannot be rolled back.
    NoMulti,
    /// Like [`NoMulti`](Self::NoMulti), for these subcommands only.
    NoMultiFor(&'static [&'static str]),

    /// It sends a message to the channel in its first argument.
    Publishes,
    /// It adds subscriptions.
    Subscribes,
    /// It ends subscriptions.
    Unsubscribes,
    /// Its channels have slots, like keys.
    ShardChannels,
    /// A RESP2 client may send it while it has subscriptions.
    WhileSubscribed,

    /// In a sharded database, it concerns the keys of all slots that the node serves.
    SpansSlots,
    /// It is refused in a sharded database.
    UnshardedOnly,
}
