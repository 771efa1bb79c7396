//! The table of settings.
//!
//! This table is the only definition of a setting. The configuration files, the environment
//! variables, the flags, `CONFIG`, `--help`, `docs/server/reference/configuration.md` and the fields of
//! [`Values`] all derive from it. A setting has Redis's name if Redis has one with the same meaning.

use std::path::PathBuf;
use std::time::Duration;

use strandline_disk::SyncMethod;
use strandline_engine::Durability;
use strandline_node::{CommitRule, Route, TlsStage};
use strandline_redis::clients::NotifyFlags;

use super::OutputLimits;
use super::deployment::{Need, Scope};
use super::typed::{
    AuthClients, DebugAccess, FromText, LogFormat, LogLevel, Notified, Permissions, Rates, Share,
};
use super::value::Kind::{
    self, Address, Bytes, BytesOrPercent, Choice, Events, Mode, Number, Path, Primary, Secret,
    Switch, Text,
};

/// The definition of a setting.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The name, in lower case.
    pub name: &'static str,
    /// The accepted values.
    pub kind: Kind,
    /// The default value, in normal form.
    pub default: &'static str,
    /// Whether and when the setting takes effect.
    pub effect: Effect,
    /// Whether a cluster can have one value for all of its nodes.
    pub owner: Owner,
    /// The description. For an unsupported setting, it names the alternative.
    pub help: &'static str,
    /// The deployments in which it may differ from its default.
    pub(super) scope: Scope,
    /// The condition under which it is used, or under which Redis uses an unsupported one.
    pub(super) need: Option<Need>,
}

impl Setting {
    const fn only(self, scope: Scope) -> Setting {
        Setting { scope, ..self }
    }

    const fn needs(self, need: Need) -> Setting {
        Setting { need: Some(need), ..self }
    }

    /// Returns whether `value` asks for a feature of Redis that does not exist here.
    pub(super) fn lacks(&self, value: &str) -> bool {
        self.effect == Effect::Unsupported && !value.eq_ignore_ascii_case(self.default)
    }
}

/// Whether and when a setting takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It is read at start-up, and `CONFIG SET` can change it.
    Live,
    /// It is read only at start-up.
    Startup,
    /// It tunes an internal of Redis that does not exist here. It is accepted so that existing
    /// files and tools work, and is listed at start-up.
    None,
    /// It enables a Redis feature that does not exist here. Another value than the default is
    /// accepted only where Redis would not use it either.
    Unsupported,
}

/// Whose setting it is, in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// Clients can observe it, so `CONFIG SET` on the forward port changes it on all nodes.
    Cluster,
    /// It is fixed at start-up, depends on the machine, or is a credential of one node.
    Node,
}

/// A group of related settings.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    /// The heading in `--help` and in the reference.
    pub title: &'static str,
    /// The settings in display order.
    pub settings: &'static [Setting],
}

type Str = &'static str;

/// A live setting of the cluster.
const fn shared(name: Str, kind: Kind, default: Str, help: Str) -> Setting {
    Setting { owner: Owner::Cluster, ..own(name, kind, default, help) }
}

/// A live setting that is a node's own.
const fn own(name: Str, kind: Kind, default: Str, help: Str) -> Setting {
    let effect = Effect::Live;
    Setting { name, kind, default, effect, owner: Owner::Node, help, scope: Scope::ANY, need: None }
}

const fn startup(name: Str, kind: Kind, default: Str, help: Str) -> Setting {
    Setting { effect: Effect::Startup, ..own(name, kind, default, help) }
}

const fn unsupported(name: Str, kind: Kind, default: Str, help: Str) -> Setting {
    Setting { effect: Effect::Unsupported, ..own(name, kind, default, help) }
}

/// `CONFIG GET` shows such a setting, so it is the cluster's too.
const fn no_effect(name: Str, kind: Kind, default: Str) -> Setting {
    Setting { effect: Effect::None, ..shared(name, kind, default, "Accepted, but has no effect.") }
}

const COUNT: Kind = Number(0, i64::MAX);
const ANY: Kind = Number(i64::MIN, i64::MAX);
const PORT: Kind = Number(0, 65535);
const SECONDS: Kind = Number(0, 2_147_483_647);
const HOUR_MS: i64 = 3_600_000;
const SYNC_METHODS: Kind =
    Choice(&["auto", "io_uring", "pwritev2", "direct-fdatasync", "buffered-fdatasync", "fsync"]);
const EVICTION_POLICIES: Kind = Choice(&[
    "noeviction",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-lrm",
    "allkeys-random",
    "volatile-lru",
    "volatile-lfu",
    "volatile-lrm",
    "volatile-random",
    "volatile-ttl",
]);

/// Defines [`SECTIONS`] and [`Values`] from the same rows. A row ends with the field that holds its
/// value, unless it is a directive such as `include`.
macro_rules! table {
    ($($title:literal: $($row:expr $(=> $field:ident: $type:ty)?),+;)+) => {
        /// All settings, by section.
        pub static SECTIONS: &[Section] = &[
            $(Section { title: $title, settings: &[$($row),+] },)+
            Section { title: "Unsupported Redis settings", settings: UNSUPPORTED },
            Section { title: "Redis settings without effect", settings: NO_EFFECT },
        ];

        /// The parsed value of each setting, in a field of the same name. An `Option` is `None` if
        /// the setting is empty. It has no `Debug`, because some values are passwords.
        #[derive(Clone)]
        pub struct Values {
            $($($(#[doc = concat!("`", stringify!($field), "`")] pub $field: $type,)?)+)+
        }

        impl Values {
            /// Converts the normal forms, which `text` returns by the name of the setting.
            pub(super) fn parse<'a>(text: impl Fn(&str) -> &'a str) -> Values {
                Values {
                    $($($($field: {
                        debug_assert_eq!($row.name.replace('-', "_"), stringify!($field));
                        FromText::from_text(text($row.name)).expect("the kind fits the type")
                    },)?)+)+
                }
            }
        }
    };
}

/// Returns all settings.
pub fn settings() -> impl Iterator<Item = &'static Setting> {
    SECTIONS.iter().flat_map(|section| section.settings)
}

table! {
    "Process":
    startup("include", Path, "",
        "Reads other configuration files at this point, such as `conf.d/*.conf`. Can be repeated."),
    startup("daemonize", Switch, "no",
        "Runs in the background. The command returns once the server is ready.") => daemonize: bool,
    startup("pidfile", Path, "", "File that holds the process ID while the server runs.")
        => pidfile: Option<PathBuf>,
    startup("logfile", Path, "",
        "File for log messages, instead of standard error. SIGHUP reopens it.")
        => logfile: Option<PathBuf>,
    own("loglevel", Choice(LogLevel::WORDS), "notice",
        "Lowest severity that is logged. SIGHUP reloads it.") => loglevel: LogLevel,
    startup("log-format", Choice(LogFormat::WORDS), "text",
        "Format of log messages. `legacy` is Valkey's name for `text`.") => log_format: LogFormat;

    "Connections":
    startup("listen", Address, "", "Sets `bind` and `port` together."),
    startup("bind", Text, "127.0.0.1",
        "Hosts to listen on. `*` and `::*` are wildcards, and a leading `-` makes one optional.")
        => bind: String,
    startup("port", PORT, "6379",
        "Port without TLS. 0 disables it if `tls-port` or `unixsocket` is set, and otherwise \
         picks a free port.") => port: u16,
    startup("unixsocket", Path, "", "Path of a Unix socket to listen on.")
        => unixsocket: Option<PathBuf>,
    startup("unixsocketperm", Mode, "700", "Permissions of the Unix socket.")
        .needs(Need::UNIX_SOCKET)
        => unixsocketperm: Permissions,
    startup("io-threads", Number(0, 128), "0", "Connection threads. 0 uses half of the cores.")
        => io_threads: usize,
    shared("maxclients", Number(1, 1_000_000), "10000",
        "Maximum number of connections to each node.") => maxclients: usize,
    shared("timeout", SECONDS, "0", "Seconds before an idle client is disconnected. 0 disables it.")
        => timeout: u64,
    shared("stall-timeout-ms", Number(1, HOUR_MS), "60000",
        "Time before a client that does not read its replies is disconnected.")
        => stall_timeout_ms: u64,
    shared("proto-max-bulk-len", Bytes, "33554432",
        "Maximum length of an argument, at least 1 MiB. A value above 32 MiB is lowered to that.")
        => proto_max_bulk_len: usize,
    shared("tcp-keepalive", SECONDS, "300", "Seconds between keepalive probes. 0 disables them.")
        => tcp_keepalive: u64,
    startup("tcp-backlog", Number(1, 2_147_483_647), "511", "Length of the accept queue.")
        => tcp_backlog: i32,
    shared("slowlog-log-slower-than", ANY, "10000",
        "Slow log threshold in microseconds. A negative value disables it.")
        => slowlog_log_slower_than: i64,
    shared("slowlog-max-len", COUNT, "128", "Number of slow log entries kept.")
        => slowlog_max_len: usize,
    shared("latency-monitor-threshold", COUNT, "0",
        "Milliseconds from which `LATENCY` records a command. 0 disables that.")
        => latency_monitor_threshold: u64,
    shared("tracking-table-max-keys", COUNT, "1000000",
        "Keys that client tracking remembers before it invalidates some. 0 leaves only the limit of `maxmemory-clients`.")
        => tracking_table_max_keys: usize,
    shared("notify-keyspace-events", Events, "",
        "Keyspace events published to this node's subscribers, in the letters of Redis.")
        => notify_keyspace_events: NotifyFlags;

    "Security":
    shared("requirepass", Secret, "", "Password of the user `default`.")
        => requirepass: Option<String>,
    startup("aclfile", Path, "", "File that defines users. `ACL LOAD` reads it again.")
        => aclfile: Option<PathBuf>,
    startup("user", Text, "", "Defines a user, like a line of `aclfile`. Can be repeated."),
    startup("rename-command", Text, "",
        "`NAME NEW` renames a command, and `NAME \"\"` disables it. Can be repeated."),
    shared("acllog-max-len", Number(0, 10_000), "128", "Number of `ACL LOG` entries kept.")
        => acllog_max_len: usize,
    startup("insecure", Switch, "no", "Allows a non-loopback address without a password.")
        => insecure: bool,
    own("protected-mode", Switch, "yes", "`no` has the same effect as `insecure yes`.")
        => protected_mode: bool,
    startup("tls-port", PORT, "0", "Port for TLS clients. 0 disables it.") => tls_port: u16,
    startup("tls-cert-file", Path, "",
        "Certificate chain presented to clients and servers, in PEM.")
        .needs(Need::TLS) => tls_cert_file: Option<PathBuf>,
    startup("tls-key-file", Path, "", "Private key of that certificate, in PEM.")
        .needs(Need::TLS) => tls_key_file: Option<PathBuf>,
    startup("tls-ca-cert-file", Path, "",
        "Authorities that sign the certificates of clients and servers, in PEM.")
        .needs(Need::TLS) => tls_ca_cert_file: Option<PathBuf>,
    startup("tls-auth-clients", Choice(AuthClients::WORDS), "yes",
        "Whether TLS clients must present a certificate.")
        .needs(Need::TLS_PORT) => tls_auth_clients: AuthClients,
    startup("tls-protocols", Text, "TLSv1.2 TLSv1.3",
        "Versions offered to clients. `TLSv1` and `TLSv1.1` are accepted, but never offered.")
        .needs(Need::TLS_PORT) => tls_protocols: String,
    startup("tls-verify-hostname", Switch, "yes",
        "Whether the certificate of a server that this one connects to must name its host.")
        .needs(Need::TLS) => tls_verify_hostname: bool,
    startup("enable-debug-command", Choice(DebugAccess::WORDS), "yes",
        "Whether clients may run `DEBUG`.") => enable_debug_command: DebugAccess;

    "Storage":
    startup("dir", Path, "strandline-data", "Data directory. It is created if it is missing.")
        => dir: PathBuf,
    own("durability", Choice(&["disk", "memory"]), "disk",
        "When writes are acknowledged. With `memory`, a crash loses acknowledged writes.")
        .needs(Need::STANDALONE) => durability: Durability,
    startup("wal-sync-method", SYNC_METHODS, "auto", "How the WAL makes writes durable.")
        => wal_sync_method: Option<SyncMethod>,
    shared("write-timeout-ms", Number(0, HOUR_MS), "0",
        "Time after which a write is answered with `UNKNOWN`. 0 means six election timeouts: 900 ms, unless nodes are distant or disks slow. Scripts and blocking pops wait ten times as long.")
        => write_timeout_ms: u64,
    shared("active-expire", Switch, "yes", "Deletes expired keys in the background.")
        => active_expire: bool,
    shared("slot-move-rate", Bytes, "33554432",
        "Bytes per second that each slot move copies, not counting rows that clients change meanwhile. 0 is unlimited.")
        .needs(Need::CLUSTER) => slot_move_rate: u64,
    startup("retention-bytes-max", Bytes, "1073741824",
        "Log retained for lagging replicas and cluster nodes. The groups of a node share it.")
        => retention_bytes_max: u64;

    "Memory":
    own("maxmemory", Bytes, "0",
        "Budget for memtables, caches and buffers; it does not limit the data. 0 derives it from \
         the cgroup limit.") => maxmemory: u64,
    own("cache-bytes", BytesOrPercent, "12%",
        "Cache for recently used values, in bytes or percent of the budget.") => cache_bytes: Share,
    own("maxmemory-clients", BytesOrPercent, "25%",
        "Buffers, transactions, subscriptions and scripts of clients. Above it, commands get `OOM` \
         and stalled clients are disconnected. 0 is unlimited.") => maxmemory_clients: Share,
    shared("client-output-buffer-limit", Text,
        "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        "For each class of client: a hard limit, a soft limit and its seconds.")
        => client_output_buffer_limit: OutputLimits,
    startup("in-flight-bytes-max", BytesOrPercent, "6%",
        "Limit on pending writes. A write that finds no room in time gets `THROTTLED`.")
        => in_flight_bytes_max: Share;

    "Overload":
    shared("user-rate-limits", Kind::RateLimits, "",
        "Commands and bytes per second of ACL users on each node: `app=1000 etl=0/5mb`. 0 is \
         unlimited.") => user_rate_limits: Rates,
    shared("database-rate-limits", Kind::RateLimits, "",
        "The same for databases, by number or name.") => database_rate_limits: Rates,
    shared("admission-target-ms", Number(0, 10_000), "20",
        "Queueing time that an overloaded node maintains by shedding load. 0 disables shedding.")
        => admission_target_ms: u64;

    // A client must not choose a program that the server runs, or a URL that it calls.
    "Monitoring":
    startup("http", Address, "", "Address of the dashboard, the metrics and the probes.")
        => http: Option<String>,
    startup("notify-script", Path, "", "Program that is run for each alert.")
        => notify_script: Option<PathBuf>,
    startup("notify-webhook", Secret, "", "URL to which each alert is posted as JSON.")
        => notify_webhook: Option<String>,
    startup("notify-events", Choice(Notified::WORDS), "alerts",
        "`all` also sends the events that need no attention, such as a new leader.")
        .needs(Need::new("with notify-script or notify-webhook", |config| {
            config.notify_script.is_some() || config.notify_webhook.is_some()
        })) => notify_events: Notified;

    "REPLICAOF":
    startup("replicaof", Primary, "",
        "Primary to follow. If it is empty, the last `REPLICAOF` command applies.")
        .only(Scope::REPLICAOF) => replicaof: String,
    own("masterauth", Secret, "", "Password of the primary.")
        .needs(Need::STANDALONE) => masterauth: String,
    own("masteruser", Text, "", "User on the primary, instead of `default`. It needs `+follow`.")
        .needs(Need::STANDALONE) => masteruser: Option<String>,
    startup("tls-replication", Switch, "no",
        "Connects to the primary with TLS, using the `tls-*` files, and announces `tls-port`.")
        .only(Scope::REPLICAOF_TLS) => tls_replication: bool,
    startup("replica-announce-ip", Text, "",
        "Host under which the primary lists this replica. The default is the address that it sees.")
        .only(Scope::REPLICAOF_ADDRESS) => replica_announce_ip: Option<String>,
    startup("replica-announce-port", PORT, "0", "Port under which it is listed. 0 means its own.")
        .only(Scope::REPLICAOF_ADDRESS) => replica_announce_port: u16,
    own("min-replicas-to-write", COUNT, "0",
        "Rejects writes while fewer replicas are connected.")
        .only(Scope::REPLICAOF) => min_replicas_to_write: usize,
    own("min-replicas-max-lag", COUNT, "10",
        "Seconds without an acknowledgement before a replica stops counting as connected.")
        .needs(Need::STANDALONE) => min_replicas_max_lag: u64,
    own("replica-serve-stale-data", Switch, "yes", "Lets a disconnected replica serve reads.")
        .needs(Need::STANDALONE) => replica_serve_stale_data: bool;

    "Cluster":
    startup("join", Text, "",
        "Nodes of the cluster, as `HOST:PORT[@PEERPORT],...`. Use the same value on all nodes. The \
         peer port is the port plus 10000 by default.")
        => join: Option<String>,
    startup("witness", Switch, "no", "Makes this node vote without holding data.")
        .only(Scope::CLUSTER) => witness: bool,
    startup("proxy-only", Switch, "no", "Makes this node pass requests on without holding replicas.")
        .only(Scope::CLUSTER) => proxy_only: bool,
    startup("sentinel-port", PORT, "0",
        "Port that accepts only Sentinel commands. 0 disables it; `port` answers them too.")
        .only(Scope::CLUSTER) => sentinel_port: u16,
    startup("sentinel-name", Text, "mymaster", "Master name under which Sentinel lists the default database.")
        .needs(Need::CLUSTER) => sentinel_name: String,
    startup("forward-port", PORT, "0",
        "Port of the proxy, for clients that do not speak Redis Cluster. 0 disables it.")
        .only(Scope::CLUSTER) => forward_port: u16,
    shared("forward-split-mset", Switch, "no",
        "Lets the proxy split an `MSET` whose keys are in several slots, which is not atomic.")
        .needs(Need::new("with forward-port", |config| config.forward_port != 0))
        => forward_split_mset: bool,
    startup("zone", Text, "",
        "Rack or data centre of this node. Copies are placed in different zones if possible. \
         `INFO` and `HELLO` show it as `availability_zone`.")
        => zone: String,
    startup("groups-per-node", Number(1, 10), "1",
        "Groups that each node of a new cluster leads in a spread or sharded database. Change it \
         later with `cluster set`.")
        .needs(Need::CLUSTER) => groups_per_node: u8,
    startup("rebuild-after-ms", COUNT, "600000",
        "Time for which a node must be down before its replicas are rebuilt elsewhere. 0 disables \
         it. It does not apply to a default database that is neither sharded nor spread. Change it \
         later with `cluster set`.")
        .needs(Need::CLUSTER) => rebuild_after_ms: u64,
    startup("peer-listen", Address, "",
        "Address to listen on for peers. The default is the host in `bind` with the advertised \
         peer port.")
        .only(Scope::CLUSTER) => peer_listen: Option<String>,
    startup("cluster-name", Text, "",
        "Name of the cluster. A node talks only to peers with the same name, so give each cluster \
         its own.")
        .only(Scope::CLUSTER) => cluster_name: String,
    startup("cluster-secret-file", Path, "", "File with the secret that authenticates peers.")
        .only(Scope::CLUSTER) => cluster_secret_file: Option<PathBuf>,
    startup("cluster-other-secret-file", Path, "",
        "File with a second secret that peers may present, while the secret is replaced.")
        => cluster_other_secret_file: Option<PathBuf>,
    startup("cluster-tls-cert", Path, "", "Certificate presented to peers, in PEM.")
        .only(Scope::CLUSTER) => cluster_tls_cert: Option<PathBuf>,
    startup("cluster-tls-key", Path, "", "Private key of that certificate, in PEM.")
        .needs(Need::CLUSTER) => cluster_tls_key: Option<PathBuf>,
    startup("cluster-tls-ca", Path, "", "Authorities that sign the nodes' certificates, in PEM.")
        .needs(Need::CLUSTER) => cluster_tls_ca: Option<PathBuf>,
    startup("cluster-tls-stage", Choice(&["accept", "dial", "complete"]), "complete",
        "Turns `cluster-tls-cert` on or off in a running cluster. Only the last stage refuses \
         peers without TLS.") => cluster_tls_stage: TlsStage,
    startup("route", Choice(&["star", "chain"]), "star",
        "Path of writes from the leader in a new cluster. Change it later with `cluster set`.")
        .only(Scope::CLUSTER) => route: Route,
    startup("commit", Choice(&["majority", "all"]), "majority",
        "Nodes that must have a write in a new cluster. Change it later with `cluster set`.")
        .only(Scope::CLUSTER) => commit: CommitRule,
    startup("min-in-sync", Number(1, 32), "1",
        "Nodes in sync below which `commit all` refuses writes in a new cluster. Change it later \
         with `cluster set`.")
        .only(Scope::CLUSTER) => min_in_sync: u8,
    startup("election-ms", Number(150, 60_000), "150",
        "Election timeout, which grows to four round trips. Use the same value on all nodes.")
        .needs(Need::CLUSTER) => election_ms: u64,
    startup("stall-max-ms", Number(0, HOUR_MS), "500",
        "Disk latency at which the leader hands over to a clearly faster node. 0 disables it.")
        .needs(Need::CLUSTER) => stall_max_ms: u64,
    startup("memory-left-min", Bytes, "33554432",
        "Free memory below which the leader transfers leadership. 0 disables it.")
        .needs(Need::CLUSTER) => memory_left_min: u64,
    startup("leases", Switch, "no", "Lets the leader serve reads under a lease.")
        .needs(Need::CLUSTER) => leases: bool,
    startup("lease-drift-per-mille", Number(0, 500), "50",
        "Assumed maximum difference in clock rates, in thousandths.")
        .needs(Need::new("with leases yes", |config| config.leases)) => lease_drift_per_mille: u16,
    shared("stale-read-max-ms", Number(0, HOUR_MS), "500",
        "Maximum staleness after `READONLY`. 0 makes all reads linearizable.")
        .needs(Need::CLUSTER) => stale_read_max_ms: u64,
    startup("scrub-rate", Bytes, "1048576",
        "Bytes verified per second in the background, for all groups together. 0 disables it.")
        => scrub_rate: u64,
    startup("snapshot-rate", Bytes, "52428800", "Snapshot bytes sent per second.")
        .needs(Need::CLUSTER) => snapshot_rate: u64,
    startup("lag-bytes-max", Bytes, "0",
        "Follower lag at which writes get `THROTTLED`. With 0, lag only slows them down.")
        .needs(Need::CLUSTER) => lag_bytes_max: u64;

    "Sharding":
    startup("cluster-enabled", Switch, "no",
        "Divides the keys among the nodes, as Redis Cluster does. Without `join`, the node \
         waits for `CLUSTER MEET`.") => cluster_enabled: bool,
    startup("cluster-copies", Number(1, 9), "3",
        "Replicas of each slot in a new sharded cluster or after the first `cluster spread`, and \
         the default for `DATABASE CREATE`.")
        .needs(Need::CLUSTER) => cluster_copies: u8,
    shared("cluster-require-full-coverage", Switch, "yes",
        "Refuses all keys while some slots are not assigned to a node.")
        .needs(Need::CLUSTER) => cluster_require_full_coverage: bool,
    startup("cluster-port", PORT, "0",
        "Peer port. 0 means the one in `join`, or else `port` plus 10000.")
        .only(Scope::CLUSTER) => cluster_port: u16,
    startup("cluster-announce-ip", Text, "",
        "Host that this node announces. The default is its host in `join`, or else its own address.")
        .only(Scope::CLUSTER) => cluster_announce_ip: Option<String>,
    startup("cluster-announce-port", PORT, "0", "Client port that it announces. 0 means `port`.")
        .only(Scope::CLUSTER) => cluster_announce_port: u16,
    startup("cluster-announce-bus-port", PORT, "0",
        "Peer port that it announces. 0 means `cluster-port`.")
        .only(Scope::CLUSTER) => cluster_announce_bus_port: u16,
    startup("cluster-check-addresses", Switch, "yes",
        "Whether the status checks the announced addresses. Set `no` if only clients reach them.")
        .only(Scope::CLUSTER) => cluster_check_addresses: bool;

    // These are a node's own because backups contain the cluster's settings. A restored copy must
    // not write to the target of the original.
    "Backups":
    own("backup-to", Kind::BackupUrl, "",
        "Directory or `s3://BUCKET/PREFIX` for scheduled backups and the log archive. Use the same \
         value on all nodes.") => backup_to: Option<String>,
    own("backup-every", Kind::Interval, "1d", "Interval between backups, such as `15m` or `6h`.")
        .needs(Need::BACKUP_TO) => backup_every: Duration,
    own("backup-keep", Number(1, 100_000), "7",
        "Intervals of `backup-every` within which any moment can be restored.")
        .needs(Need::BACKUP_TO) => backup_keep: usize,
    startup("backup-key-file", Path, "",
        "File with the key that encrypts all backups. Use the same key on all nodes.")
        => backup_key_file: Option<PathBuf>;
}

#[rustfmt::skip]
const UNSUPPORTED: &[Setting] = &[
    unsupported("maxmemory-policy", EVICTION_POLICIES, "noeviction",
        "Keys are stored on disk and never evicted. Give them a time to live instead.")
        .needs(Need::new("with a maxmemory above 0", |config| config.maxmemory != 0)),
    unsupported("databases", COUNT, "16", "There are always 16 databases."),
    unsupported("replica-read-only", Switch, "yes",
        "Replicas never accept writes. Promote one with `REPLICAOF NO ONE`."),
    unsupported("cluster-allow-reads-when-down", Switch, "no",
        "Reads need a majority of their group. `READONLY` allows reads of bounded age.")
        .needs(Need::CLUSTER),
    unsupported("cluster-replica-no-failover", Switch, "no",
        "Any replica of a group can be elected. A node with `proxy-only yes` holds none.")
        .needs(Need::CLUSTER),
    unsupported("cluster-announce-hostname", Text, "", "Put the name in `cluster-announce-ip`.")
        .needs(Need::CLUSTER),
    unsupported("cluster-preferred-endpoint-type", Text, "ip",
        "Clients are always given the host in `cluster-announce-ip`, which may be a name.")
        .needs(Need::CLUSTER),
    unsupported("cluster-announce-tls-port", PORT, "0", "Put the port in `cluster-announce-port`.")
        .needs(Need::CLUSTER),
    unsupported("tls-cluster", Switch, "no", "Use `cluster-tls-cert` for TLS between the nodes.")
        .needs(Need::CLUSTER),
    unsupported("client-query-buffer-limit", Bytes, "1073741824",
        "Requests have fixed limits. Use `maxmemory-clients` to bound buffers."),
    unsupported("replica-priority", COUNT, "100",
        "Any data node of a cluster can become the leader. Move the role with `cluster transfer`."),
    unsupported("lua-time-limit", COUNT, "5000",
        "Scripts have a fixed instruction limit. Stop one earlier with `SCRIPT KILL`."),
    unsupported("busy-reply-threshold", COUNT, "5000",
        "Writers get `BUSY` after a fixed five seconds. Stop the script with `SCRIPT KILL`."),
    unsupported("replica-announced", Switch, "yes", "A primary always lists its replicas."),
    unsupported("acl-pubsub-default", Text, "resetchannels", "Give each user `allchannels`."),
    unsupported("bind-source-addr", Text, "", "Select the source address with a route."),
    unsupported("unixsocketgroup", Text, "", "Put the socket in a directory with the setgid bit.")
        .needs(Need::UNIX_SOCKET),
    unsupported("cluster-databases", COUNT, "1", "Create named databases with `DATABASE CREATE`.")
        .needs(Need::CLUSTER),
    unsupported("import-mode", Switch, "no", "Use `strandline import --follow`."),
    unsupported("tls-ciphers", Text, "", "Only AEAD ciphers with forward secrecy are offered.")
        .needs(Need::TLS),
    unsupported("tls-ciphersuites", Text, "", "The cipher suites of TLS 1.3 are fixed.")
        .needs(Need::TLS),
    unsupported("tls-ca-cert-dir", Text, "", "Put all authorities in `tls-ca-cert-file`.")
        .needs(Need::TLS),
    unsupported("tls-key-file-pass", Secret, "", "Decrypt the key with `openssl pkey`.")
        .needs(Need::TLS),
    unsupported("tls-auth-clients-user", Text, "off", "Clients log in with `AUTH`.")
        .needs(Need::TLS),
    unsupported("tls-client-cert-file", Text, "", "`tls-cert-file` also serves for outgoing connections.")
        .needs(Need::TLS),
    unsupported("tls-client-key-file", Text, "", "`tls-key-file` also serves for outgoing connections.")
        .needs(Need::TLS),
    unsupported("tls-client-key-file-pass", Secret, "", "Decrypt the key with `openssl pkey`.")
        .needs(Need::TLS),
    unsupported("cluster-announce-client-ipv4", Text, "", "Put the address in `cluster-announce-ip`.")
        .needs(Need::CLUSTER),
    unsupported("cluster-announce-client-ipv6", Text, "", "Put the address in `cluster-announce-ip`.")
        .needs(Need::CLUSTER),
    unsupported("cluster-announce-client-port", PORT, "0", "Use `cluster-announce-port`.")
        .needs(Need::CLUSTER),
    unsupported("cluster-announce-client-tls-port", PORT, "0", "Use `cluster-announce-port`.")
        .needs(Need::CLUSTER),
    unsupported("tls-auto-reload-interval", COUNT, "0", "The next handshake uses changed files.")
        .needs(Need::TLS),
    unsupported("rdma-port", PORT, "0", "Clients connect with TCP or a Unix socket."),
    unsupported("socket-mark-id", COUNT, "0", "Mark the packets with a firewall rule."),
    unsupported("gopher-enabled", Switch, "no", "Clients speak RESP."),
    unsupported("loadmodule", Text, "", "Redis modules cannot be loaded."),
    unsupported("syslog-enabled", Switch, "no", "Log to standard error or to `logfile`."),
    unsupported("oom-score-adj", Text, "no",
        "Set the score in the service manager, for example with `OOMScoreAdjust=`."),
];

const NO_EFFECT: &[Setting] = &[
    no_effect("active-defrag-cycle-max", COUNT, "25"),
    no_effect("active-defrag-cycle-min", COUNT, "1"),
    no_effect("active-defrag-cycle-us", COUNT, "500"),
    no_effect("active-defrag-ignore-bytes", Bytes, "104857600"),
    no_effect("active-defrag-max-scan-fields", COUNT, "1000"),
    no_effect("active-defrag-threshold-lower", COUNT, "10"),
    no_effect("active-defrag-threshold-upper", COUNT, "100"),
    no_effect("active-expire-effort", Number(1, 10), "1"),
    no_effect("activedefrag", Switch, "no"),
    no_effect("activerehashing", Switch, "yes"),
    no_effect("always-show-logo", Switch, "no"),
    no_effect("aof-disable-auto-gc", Switch, "no"),
    no_effect("aof-load-corrupt-tail-max-size", Bytes, "0"),
    no_effect("aof-load-truncated", Switch, "yes"),
    no_effect("aof-rewrite-cpulist", Text, ""),
    no_effect("aof-rewrite-incremental-fsync", Switch, "yes"),
    no_effect("aof-timestamp-enabled", Switch, "no"),
    no_effect("aof-use-rdb-preamble", Switch, "yes"),
    no_effect("appenddirname", Text, "appendonlydir"),
    no_effect("appendfilename", Text, "appendonly.aof"),
    no_effect("appendfsync", Choice(&["always", "everysec", "no"]), "always"),
    no_effect("appendonly", Switch, "yes"),
    no_effect("array-slice-size", COUNT, "4096"),
    no_effect("array-sparse-kmax", COUNT, "10"),
    no_effect("array-sparse-kmin", COUNT, "5"),
    no_effect("auto-aof-rewrite-min-size", Bytes, "67108864"),
    no_effect("auto-aof-rewrite-percentage", COUNT, "100"),
    no_effect("bgsave-cpulist", Text, ""),
    no_effect("bio-cpulist", Text, ""),
    no_effect("cluster-allow-pubsubshard-when-down", Switch, "yes"),
    no_effect("cluster-allow-replica-migration", Switch, "yes"),
    no_effect("cluster-announce-human-nodename", Text, ""),
    no_effect("cluster-blacklist-ttl", COUNT, "60"),
    no_effect("cluster-compatibility-sample-ratio", COUNT, "0"),
    no_effect("cluster-config-file", Text, "nodes.conf"),
    no_effect("cluster-config-save-behavior", Text, "sync"),
    no_effect("cluster-link-sendbuf-limit", Bytes, "0"),
    no_effect("cluster-manual-failover-timeout", COUNT, "5000"),
    no_effect("cluster-migration-barrier", COUNT, "1"),
    no_effect("cluster-node-timeout", COUNT, "15000"),
    no_effect("cluster-replica-validity-factor", COUNT, "10"),
    no_effect("cluster-slot-migration-handoff-max-lag-bytes", Bytes, "1048576"),
    no_effect("cluster-slot-migration-log-max-len", COUNT, "1000"),
    no_effect("cluster-slot-migration-write-pause-timeout", COUNT, "10000"),
    no_effect("cluster-slot-stats-enabled", Switch, "no"),
    no_effect("commandlog-large-reply-max-len", COUNT, "128"),
    no_effect("commandlog-large-request-max-len", COUNT, "128"),
    no_effect("commandlog-reply-larger-than", ANY, "1048576"),
    no_effect("commandlog-request-larger-than", ANY, "1048576"),
    no_effect("crash-log-enabled", Switch, "yes"),
    no_effect("crash-memcheck-enabled", Switch, "yes"),
    no_effect("dbfilename", Text, "dump.rdb"),
    no_effect("disable-thp", Switch, "yes"),
    no_effect("dual-channel-replication-enabled", Switch, "no"),
    no_effect("dynamic-hz", Switch, "yes"),
    no_effect("enable-module-command", Text, "no"),
    no_effect("enable-protected-configs", Text, "no"),
    no_effect("extended-redis-compatibility", Switch, "no"),
    no_effect("hash-max-listpack-entries", COUNT, "512"),
    no_effect("hash-max-listpack-value", COUNT, "64"),
    no_effect("hash-max-ziplist-entries", COUNT, "512"),
    no_effect("hash-max-ziplist-value", COUNT, "64"),
    no_effect("hash-seed", Text, ""),
    no_effect("hide-user-data-from-log", Switch, "yes"),
    no_effect("hll-sparse-max-bytes", Bytes, "3000"),
    no_effect("hz", COUNT, "10"),
    no_effect("ignore-warnings", Text, ""),
    no_effect("io-threads-do-reads", Switch, "no"),
    no_effect("jemalloc-bg-thread", Switch, "yes"),
    no_effect("key-load-delay", ANY, "0"),
    no_effect("key-memory-histograms", Switch, "no"),
    no_effect("latency-tracking", Switch, "yes"),
    no_effect("latency-tracking-info-percentiles", Text, "50 99 99.9"),
    no_effect("lazyfree-lazy-eviction", Switch, "no"),
    no_effect("lazyfree-lazy-expire", Switch, "no"),
    no_effect("lazyfree-lazy-server-del", Switch, "no"),
    no_effect("lazyfree-lazy-user-del", Switch, "no"),
    no_effect("lazyfree-lazy-user-flush", Switch, "no"),
    no_effect("lfu-decay-time", COUNT, "1"),
    no_effect("lfu-log-factor", COUNT, "10"),
    no_effect("list-compress-depth", COUNT, "0"),
    no_effect("list-max-listpack-size", ANY, "-2"),
    no_effect("list-max-ziplist-entries", COUNT, "512"),
    no_effect("list-max-ziplist-size", ANY, "-2"),
    no_effect("list-max-ziplist-value", COUNT, "64"),
    no_effect("locale-collate", Text, ""),
    no_effect("log-timestamp-format", Text, "legacy"),
    no_effect("lookahead", COUNT, "16"),
    no_effect("lua-replicate-commands", Switch, "yes"),
    no_effect("max-new-connections-per-cycle", COUNT, "10"),
    no_effect("max-new-tls-connections-per-cycle", COUNT, "1"),
    no_effect("maxmemory-eviction-tenacity", COUNT, "10"),
    no_effect("maxmemory-samples", COUNT, "5"),
    no_effect("mptcp", Switch, "no"),
    no_effect("no-appendfsync-on-rewrite", Switch, "no"),
    no_effect("oom-score-adj-values", Text, "0 200 800"),
    no_effect("prefetch-batch-max-size", COUNT, "16"),
    no_effect("proc-title-template", Text, "{title} {listen-addr} {server-mode}"),
    no_effect("propagation-error-behavior", Text, "ignore"),
    no_effect("rdb-del-sync-files", Switch, "no"),
    no_effect("rdb-save-incremental-fsync", Switch, "yes"),
    no_effect("rdb-version-check", Text, "strict"),
    no_effect("rdbchecksum", Switch, "yes"),
    no_effect("rdbcompression", Switch, "yes"),
    no_effect("rdma-bind", Text, ""),
    no_effect("rdma-completion-vector", Text, "-1"),
    no_effect("rdma-rx-size", Bytes, "1048576"),
    no_effect("repl-backlog-size", Bytes, "1048576"),
    no_effect("repl-backlog-ttl", COUNT, "3600"),
    no_effect("repl-disable-tcp-nodelay", Switch, "no"),
    no_effect("repl-diskless-load", Text, "disabled"),
    no_effect("repl-diskless-sync", Switch, "yes"),
    no_effect("repl-diskless-sync-delay", COUNT, "5"),
    no_effect("repl-diskless-sync-max-replicas", COUNT, "0"),
    no_effect("repl-mptcp", Switch, "no"),
    no_effect("repl-ping-replica-period", COUNT, "10"),
    no_effect("repl-timeout", COUNT, "60"),
    no_effect("replica-full-sync-buffer-limit", Bytes, "0"),
    no_effect("replica-ignore-disk-write-errors", Switch, "no"),
    no_effect("replica-ignore-maxmemory", Switch, "yes"),
    no_effect("replica-lazy-flush", Switch, "no"),
    no_effect("sanitize-dump-payload", Text, "no"),
    no_effect("save", Text, ""),
    no_effect("server-cpulist", Text, ""),
    no_effect("set-max-intset-entries", COUNT, "512"),
    no_effect("set-max-listpack-entries", COUNT, "128"),
    no_effect("set-max-listpack-value", COUNT, "64"),
    no_effect("set-proc-title", Switch, "yes"),
    no_effect("shutdown-on-sigint", Text, "default"),
    no_effect("shutdown-on-sigterm", Text, "default"),
    no_effect("shutdown-timeout", COUNT, "10"),
    no_effect("slot-migration-max-failover-repl-bytes", Text, "0"),
    no_effect("slowlog-entry-max-argc", COUNT, "32"),
    no_effect("slowlog-entry-max-string-len", Bytes, "128"),
    no_effect("stop-writes-on-bgsave-error", Switch, "yes"),
    no_effect("stream-idmp-duration", COUNT, "100"),
    no_effect("stream-idmp-maxsize", COUNT, "100"),
    no_effect("stream-node-max-bytes", Bytes, "4096"),
    no_effect("stream-node-max-entries", COUNT, "100"),
    no_effect("supervised", Text, "no"),
    no_effect("syslog-facility", Text, "local0"),
    no_effect("syslog-ident", Text, "redis"),
    no_effect("tls-dh-params-file", Text, ""),
    no_effect("tls-prefer-server-ciphers", Switch, "no"),
    no_effect("tls-session-cache-size", COUNT, "20480"),
    no_effect("tls-session-cache-timeout", COUNT, "300"),
    no_effect("tls-session-caching", Switch, "yes"),
    no_effect("vset-force-single-threaded-execution", Switch, "no"),
    no_effect("zset-max-listpack-entries", COUNT, "128"),
    no_effect("zset-max-listpack-value", COUNT, "64"),
    no_effect("zset-max-ziplist-entries", COUNT, "128"),
    no_effect("zset-max-ziplist-value", COUNT, "64"),
];
