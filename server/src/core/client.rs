//! The registry of connected clients.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use strandline_node::platform::clock;
use strandline_redis::acl::{DEFAULT_USER, User};
use strandline_redis::clients::{Inbox, Waiter};
use strandline_redis::resp::Args;
use tokio::task::AbortHandle;

use crate::net::socket::Address;
use crate::sync::lock;

/// The names that a client has set for itself.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// `CLIENT SETNAME`
    pub name: String,
    /// `CLIENT SETINFO LIB-NAME`
    pub library: String,
    /// `CLIENT SETINFO LIB-VER`
    pub library_version: String,
    /// The user, once the client has authenticated.
    pub user: Option<Arc<User>>,
}

impl Identity {
    /// Returns the name of the user. As in Redis, it is `default` before authentication.
    pub fn user_name(&self) -> &str {
        self.user.as_ref().map_or(DEFAULT_USER, |user| user.name())
    }
}

/// The special states that a client is in.
#[derive(Debug, Default)]
pub struct Activity {
    /// The numbers of channels, patterns and shard channels that it has subscribed to.
    pub subscriptions: [usize; 3],
    /// The number of commands since `MULTI`, or `None` outside a transaction.
    pub queued: Option<usize>,
    /// Whether it has run `MONITOR`.
    pub is_monitor: bool,
    /// Set while it has tracking turned on.
    pub tracking: Option<TrackingOptions>,
    /// Set while it is blocked.
    pub waiter: Option<Arc<Waiter>>,
    /// The last version of the users that was found to allow its blocked command.
    pub allowed_version: u64,
}

impl Activity {
    /// Returns whether the client has any subscription.
    pub fn is_subscribed(&self) -> bool {
        self.subscriptions != [0; 3]
    }

    /// Returns whether the client waits for the server, so that it does not count as idle.
    pub fn is_waiting(&self) -> bool {
        self.is_subscribed() || self.is_monitor || self.waiter.is_some()
    }
}

/// One connected client.
#[derive(Debug)]
pub struct Client {
    /// A unique id, which is never 0.
    pub id: u64,
    /// The client's address.
    pub address: Address,
    /// The server's address on this connection.
    pub local_address: Address,
    /// The time of connecting, in Unix milliseconds.
    pub connected_ms: u64,
    /// The time of the last request, in Unix milliseconds.
    pub active_ms: AtomicU64,
    /// The selected database.
    pub database: AtomicUsize,
    /// The RESP version, 2 or 3.
    pub protocol: AtomicUsize,
    /// The last command's index in the command table plus one, or 0 for none.
    pub last_command: AtomicUsize,
    /// Whether it has completed a TLS handshake.
    pub is_tls: AtomicBool,
    /// Whether `CLIENT NO-EVICT` exempts it from `maxmemory-clients`.
    pub no_evict: AtomicBool,
    /// The bytes of replies and messages that wait because the client does not read them.
    pub unsent_len: AtomicUsize,
    /// Whether the client has authenticated at some time, or needs no password.
    pub is_known: AtomicBool,
    /// The invalidations that its connection has yet to send.
    pub inbox: Arc<Inbox>,
    identity: Mutex<Identity>,
    activity: Mutex<Activity>,
    /// Aborts the connection's task.
    abort: Mutex<Ending>,
}

/// The state needed to abort a connection's task.
#[derive(Debug, Default)]
struct Ending {
    /// `None` until the task has started.
    handle: Option<AbortHandle>,
    /// Whether an abort was requested, possibly before the task started.
    is_wanted: bool,
}

impl Client {
    /// Locks the client's names.
    pub fn identity(&self) -> MutexGuard<'_, Identity> {
        lock(&self.identity)
    }

    /// Returns whether the client has authenticated as `user`.
    pub(crate) fn is_logged_in_as(&self, user: &User) -> bool {
        self.identity().user.as_ref().is_some_and(|own| own.name() == user.name())
    }

    /// Returns [`is_known`](Self::is_known).
    pub fn has_logged_in(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    /// Locks the client's special states.
    pub fn activity(&self) -> MutexGuard<'_, Activity> {
        lock(&self.activity)
    }

    /// Returns the `flags` field of `CLIENT LIST`.
    fn flags(&self, activity: &Activity) -> String {
        let flags = [
            (activity.is_monitor, 'O'),
            (activity.is_subscribed(), 'P'),
            (activity.queued.is_some(), 'x'),
            (activity.waiter.is_some(), 'b'),
            (activity.tracking.is_some(), 't'),
            (activity.tracking.is_some_and(|tracking| tracking.is_broken), 'R'),
            (activity.tracking.is_some_and(|tracking| tracking.is_broadcast), 'B'),
            (self.no_evict.load(Ordering::Relaxed), 'e'),
        ];
        let flags: String =
            flags.iter().filter(|(is_set, _)| *is_set).map(|(_, letter)| letter).collect();
        if flags.is_empty() { "N".into() } else { flags }
    }

    /// Registers the handle that aborts the connection's task.
    pub fn set_abort(&self, handle: AbortHandle) {
        let mut ending = lock(&self.abort);
        if ending.is_wanted {
            handle.abort();
        }
        ending.handle = Some(handle);
    }

    /// Closes the connection. Any thread may call this.
    pub fn kill(&self) {
        let mut ending = lock(&self.abort);
        ending.is_wanted = true;
        if let Some(handle) = &ending.handle {
            handle.abort();
        }
    }

    /// Formats the client's line of `CLIENT LIST`. For the calling client, `asking` supplies the
    /// subcommand and the request length.
    pub fn line(&self, asking: Option<Args<'_>>) -> String {
        let now_ms = clock::now_ms();
        let identity = self.identity();
        let mut command = match self.last_command.load(Ordering::Relaxed) {
            0 => "NULL".to_owned(),
            place => strandline_redis::commands::table::COMMANDS[place - 1].name.to_owned(),
        };
        let mut query_len = 0;
        if let Some(args) = asking {
            command = format!("{command}|{}", String::from_utf8_lossy(args.at(1)).to_lowercase());
            query_len = request_len(args);
        }

        let user = identity.user_name();
        let activity = self.activity();
        let [channels, patterns, shards] = activity.subscriptions;
        let queued = activity.queued.map_or("-1".into(), |count| count.to_string());
        let unsent = self.unsent_len.load(Ordering::Relaxed);
        let redirect = redirection(activity.tracking);
        let seconds = |since_ms: u64| now_ms.saturating_sub(since_ms) / 1000;

        format!(
            "id={} addr={} laddr={} fd=0 name={} age={} idle={} flags={} db={} sub={channels} \
             psub={patterns} ssub={shards} multi={queued} \
             qbuf={query_len} qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 \
             omem={unsent} tot-mem={unsent} events=r cmd={command} user={user} redir={redirect} resp={} \
             lib-name={} lib-ver={}",
            self.id,
            self.address,
            self.local_address,
            identity.name,
            seconds(self.connected_ms),
            seconds(self.active_ms.load(Ordering::Relaxed)),
            self.flags(&activity),
            self.database.load(Ordering::Relaxed),
            self.protocol.load(Ordering::Relaxed),
            identity.library,
            identity.library_version,
        )
    }
}

/// Returns the length of a request encoded as an array of bulk strings.
fn request_len(args: Args<'_>) -> usize {
    let line_len = |number: usize| 3 + number.to_string().len();
    let bulks = args.from(0).map(|arg| line_len(arg.len()) + arg.len() + 2);
    line_len(args.len()) + bulks.sum::<usize>()
}

/// All connected clients.
#[derive(Debug, Default)]
pub struct Clients {
    by_id: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// The connections that execute the requests of a proxy's clients. They are no clients
    /// themselves, so they are neither listed nor counted.
    lanes: Mutex<BTreeMap<u64, Arc<Client>>>,
    last_id: AtomicU64,
}

impl Clients {
    /// Creates the registry of a cluster node, whose ids start at a place that `random` chooses.
    ///
    /// The ids then differ from those of the other nodes and of earlier processes, even before the
    /// node has joined: two nodes with a billion connections each overlap with a chance of one in
    /// two million. They stay below 2^53, so JavaScript can represent them.
    pub(crate) fn of_node(random: u64) -> Self {
        Self { last_id: AtomicU64::new(random >> 12), ..Self::default() }
    }

    /// Registers a client unless `count_max` are connected. The oldest client that has yet to
    /// present a password or complete a TLS handshake is evicted to make room, so that those cannot
    /// lock others out. `is_known` says that the new one needs to do neither.
    pub fn admit(
        &self,
        address: Address,
        local_address: Address,
        count_max: usize,
        is_known: bool,
    ) -> Option<Arc<Client>> {
        let mut by_id = lock(&self.by_id);
        if by_id.len() >= count_max {
            let evicted_id = by_id.values().find(|client| !client.has_logged_in())?.id;
            by_id.remove(&evicted_id)?.kill();
        }

        let client = self.create(address, local_address, is_known);
        by_id.insert(client.id, client.clone());
        Some(client)
    }

    /// Registers a lane for the client with this address.
    pub fn admit_lane(&self, address: Address) -> Arc<Client> {
        let lane = self.create(address, Address::Unix("proxy".into()), true);
        lock(&self.lanes).insert(lane.id, lane.clone());
        lane
    }

    fn create(&self, address: Address, local_address: Address, is_known: bool) -> Arc<Client> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let now_ms = clock::now_ms();
        Arc::new(Client {
            id,
            address,
            local_address,
            connected_ms: now_ms,
            active_ms: AtomicU64::new(now_ms),
            database: AtomicUsize::new(0),
            protocol: AtomicUsize::new(2),
            last_command: AtomicUsize::new(0),
            is_tls: AtomicBool::new(false),
            no_evict: AtomicBool::new(false),
            unsent_len: AtomicUsize::new(0),
            inbox: Arc::default(),
            identity: Mutex::default(),
            activity: Mutex::default(),
            abort: Mutex::default(),
            is_known: AtomicBool::new(is_known),
        })
    }

    /// Unregisters a client or a lane.
    pub fn remove(&self, id: u64) {
        if lock(&self.by_id).remove(&id).is_none() {
            lock(&self.lanes).remove(&id);
        }
    }

    /// Returns the client with this id.
    pub fn get(&self, id: u64) -> Option<Arc<Client>> {
        lock(&self.by_id).get(&id).cloned()
    }

    /// Returns the client or the lane with this id.
    pub fn sender(&self, id: u64) -> Option<Arc<Client>> {
        self.get(id).or_else(|| lock(&self.lanes).get(&id).cloned())
    }

    /// Returns all lanes.
    pub fn lanes(&self) -> Vec<Arc<Client>> {
        lock(&self.lanes).values().cloned().collect()
    }

    /// Returns the number of connected clients.
    pub fn count(&self) -> usize {
        lock(&self.by_id).len()
    }

    /// Returns all clients, oldest first.
    pub fn all(&self) -> Vec<Arc<Client>> {
        lock(&self.by_id).values().cloned().collect()
    }
}

/// The options of `CLIENT TRACKING ON`, other than the prefixes.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrackingOptions {
    /// The id of the client that receives the invalidations, if it is another one.
    pub redirect: Option<u64>,
    /// Set by `BCAST`.
    pub is_broadcast: bool,
    /// Whether the client of `redirect` has been found to be gone.
    pub is_broken: bool,
    pub(crate) is_opt_in: bool,
    pub(crate) is_opt_out: bool,
    pub(crate) ignores_own: bool,
}

/// Returns the reply to `CLIENT GETREDIR` for a client with these options.
pub(crate) fn redirection(options: Option<TrackingOptions>) -> i64 {
    options.map_or(-1, |options| options.redirect.map_or(0, u64::cast_signed))
}
