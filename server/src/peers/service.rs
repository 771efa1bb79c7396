//! The numbers of all requests between servers.

/// Identifies a type of request on the wire. Each has the name of its type, which describes it. The
/// numbers below 128 belong to the [node](strandline_node::service).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Service {
    // peers/stream.rs, and the purposes of streams
    Frame = 128,
    Close = 129,
    Lane = 130,
    MessageFeed = 131,
    TrackingFeed = 132,
    MonitorFeed = 133,
    SubscriptionFeed = 134,

    // clients/pubsub/feeds/ and cluster/relay.rs
    FeedEnd = 144,
    AwaitFollowers = 145,
    Drain = 146,
    LogMark = 147,
    IsFollowing = 148,
    Relayed = 149,
    RelayedCount = 150,

    // proxy/
    AwaitMessages = 152,
    ShareLibraries = 153,

    // core/routing/peers.rs
    ListClients = 160,
    Totals = 161,
    PauseWrites = 162,
    Committed = 163,
    HasClient = 164,
    ClientNames = 165,
    Room = 166,

    // fanout/
    KeepScript = 176,
    DiscardScript = 177,
    ListScripts = 178,
    FetchScripts = 179,
    FlushScripts = 180,
    KillScripts = 181,
    FunctionStats = 182,
    KillClients = 183,
    Unblock = 184,
    Pause = 185,
    Invalidate = 186,
    GetSlowLog = 187,
    GetLatencies = 188,
    GetDenials = 189,
    Reset = 190,
    Save = 191,
    BackupJob = 192,

    // monitor/
    GetReport = 208,
    GetHistory = 209,
    GetEvents = 210,
    AnnounceEvent = 211,
    CheckReadiness = 212,
    SwapSettings = 213,

    // backup/, cluster/users.rs and sentinel/
    BackupStatus = 224,
    PollBackup = 225,
    CheckUsers = 226,
    StepDown = 227,
}
