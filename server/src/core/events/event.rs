//! The kinds of events, their descriptions, and the conditions that they begin and end.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The checks whose failure means that writes fail, or that data has only one copy.
const CRITICAL_CHECKS: [&str; 5] =
    ["diverged", "hung-disk", "min-in-sync", "min-replicas-to-write", "read-only"];

/// A change that an operator may want to know about. `docs/server/monitoring.md` lists the alerts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the fields have the same meaning in every variant")]
pub enum Event {
    /// A node does not answer.
    NodeDown { node: u64, address: String },
    /// A node answers again, or has been removed from the cluster.
    NodeUp { node: u64, address: String },
    /// A node has found that its directory must not be used, and has stopped serving.
    NodeFenced { node: u64, cause: String },
    /// A node has committed entries that its group lacks, and has stopped in order to keep them.
    HistoriesDiverged { node: u64, cause: String },
    /// An operator has chosen one of the histories.
    HistoryChosen { node: u64 },
    /// `node` gives its clients an address at which it does not reach a node that is up.
    PortUnreachable { node: u64, address: String, reason: String },
    /// That is no longer so.
    PortReachable { node: u64, address: String },
    /// A `REPLICAOF` replica of this server is disconnected or silent.
    ReplicaDown { address: String },
    /// It follows again, or this server no longer expects it.
    ReplicaUp { address: String },
    /// A node has become the leader of a group.
    LeaderChanged { group: u64, node: u64, term: u64 },
    /// A group has no leader and accepts no writes.
    QuorumLost { group: u64 },
    /// A group has a leader again.
    QuorumRestored { group: u64 },
    /// A running replica is far behind its leader.
    ReplicaLagging { group: u64, node: u64, lag_bytes: u64 },
    /// A replica no longer lags.
    ReplicaCaughtUp { group: u64, node: u64 },
    /// A replica cannot install the snapshot that it needs, and keeps trying.
    SnapshotFailing { group: u64, node: u64, reason: String },
    /// That is no longer so.
    SnapshotNoLongerFailing { group: u64, node: u64 },
    /// A group has fewer replicas than it should, although the cluster has enough nodes.
    CopiesMissing { group: u64, copies: usize, wanted: usize },
    /// It has all its replicas again.
    CopiesRestored { group: u64 },
    /// The nodes are in several zones, but `needed_by` would have no majority without this one.
    ZoneRequired { zone: String, needed_by: String },
    /// That is no longer so.
    ZoneNoLongerRequired { zone: String },
    /// A node's clock differs from the time of its groups. `ahead_ms` is negative if it is behind.
    ClockWrong { node: u64, ahead_ms: i64 },
    /// That is no longer so.
    ClockCorrected { node: u64 },
    /// Syncs of a node's log are slow.
    DiskSlow { node: u64, sync_ms: u64 },
    /// They are fast again.
    DiskRecovered { node: u64 },
    /// A node's directory is on a mount that is known to drop syncs.
    DiskNotDurable { node: u64, reason: String },
    /// That is no longer so.
    DiskDurable { node: u64 },
    /// A node's disk is so full that the cluster should grow. `step` says how.
    DiskFilling { node: u64, percent: u64, step: String },
    /// That is no longer so.
    DiskNoLongerFilling { node: u64 },
    /// The executor of a group will soon limit its writes. `step` says how to share the load.
    ExecutorBusy { group: u64, node: u64, percent: u64, step: String },
    /// That is no longer so.
    ExecutorNoLongerBusy { group: u64, node: u64 },
    /// Keys that are being spread or gathered do not leave a group without an operator's help.
    SpreadStalled { group: u64, reason: String },
    /// They move again, or no longer have to.
    SpreadResumed { group: u64 },
    /// A node's disk will soon be full.
    DiskLow { node: u64, free_bytes: u64 },
    /// It has enough room again.
    DiskNoLongerLow { node: u64 },
    /// A node's log cannot get more space.
    DiskFull { node: u64 },
    /// It has space again.
    DiskSpaceAvailable { node: u64 },
    /// An error has stopped a node's replica of a group.
    StorageFailed { group: u64, node: u64, reason: String },
    /// The replica runs again.
    StorageRecovered { group: u64, node: u64 },
    /// One request has occupied the executor of a group for so long that other writes are refused.
    ExecutorStalled { group: u64, node: u64 },
    /// That request has ended.
    ExecutorResumed { group: u64, node: u64 },
    /// A checksum does not match, or a replica differs from its leader.
    CorruptionFound { group: u64, node: u64, reason: String },
    /// The corrupt data has been replaced.
    CorruptionRepaired { group: u64, node: u64 },
    /// Background work is due, but makes no progress.
    BacklogStalled { group: u64, node: u64, backlog: String },
    /// It makes progress again, or is no longer due on that node.
    BacklogResumed { group: u64, node: u64, backlog: String },
    /// A node serves its clients in another mode.
    ModeChanged { node: u64, mode: Mode, previous: Mode, cause: String },
    /// A backup or the log archive has failed.
    BackupFailed { group: u64, reason: String },
    /// The schedule has produced no backup for too long.
    BackupOverdue { group: u64, age_s: u64 },
    /// A backup is complete.
    BackupCompleted { group: u64, name: String },
    /// The log is archived again after a failure.
    BackupResumed { group: u64 },
    /// The log entries after an index were given up before they could be archived.
    BackupGap { group: u64, after_index: u64 },
    /// New writes can be restored again, or the group is no longer backed up.
    BackupGapEnded { group: u64 },
    /// A certificate expires soon, or has expired if `days_left` is negative. It has a `position`,
    /// from 1, if its file has several.
    CertificateExpiring {
        node: u64,
        path: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        position: Option<usize>,
        days_left: i64,
    },
    /// The certificate has been replaced.
    CertificateRenewed {
        node: u64,
        path: String,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        position: Option<usize>,
    },
    /// Something will soon be full, and then refuse new entries. Without a `node`, it belongs to
    /// the whole cluster.
    LimitNear { node: Option<u64>, limit: String, used: u64, max: u64 },
    /// That is no longer so.
    LimitNoLongerNear { node: Option<u64>, limit: String },
    /// The machine or the settings of a node lack something that the guides require.
    CheckFailed { node: u64, check: String, reason: String },
    /// That is no longer so.
    CheckPassed { node: u64, check: String },
    /// A setting must be the same on all nodes, but is not. `nodes` has the nodes with each value.
    SettingDiffers { setting: String, nodes: Vec<Vec<u64>> },
    /// That is no longer so.
    SettingAgrees { setting: String },
    /// Many logins fail on a node. `address` is the source of the last one.
    LoginsFailing { node: u64, address: String },
    /// They no longer do.
    LoginsNoLongerFailing { node: u64 },
    /// `strandline notify test` was run.
    Test,
    /// An event of a newer version. It is [dropped](super::Events::merge) on arrival.
    #[serde(other)]
    Unknown,
}

/// How urgent an event is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Nothing needs to be done.
    Info,
    /// Redundancy or performance is reduced.
    Warning,
    /// Requests fail, or data is at risk.
    Critical,
}

/// How a node serves its clients. It returns to `Normal` by itself once the cause has gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// All commands are served.
    #[default]
    Normal,
    /// Writes wait for the disk or for room among the pending writes.
    SlowingWrites,
    /// The commands of some connections are rejected with `THROTTLED`.
    Shedding,
    /// Writes are refused, and reads continue.
    ReadOnly,
    /// There is no majority. Only clients that have sent `READONLY` can read.
    StaleReads,
    /// The node is leaving the cluster.
    Draining,
}

impl Mode {
    /// All modes.
    pub const ALL: [Mode; 6] = [
        Mode::Normal,
        Mode::SlowingWrites,
        Mode::Shedding,
        Mode::ReadOnly,
        Mode::StaleReads,
        Mode::Draining,
    ];

    /// Returns the name in `INFO`, in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Mode::Normal => "normal",
            Mode::SlowingWrites => "slowing-writes",
            Mode::Shedding => "shedding",
            Mode::ReadOnly => "read-only",
            Mode::StaleReads => "stale-reads",
            Mode::Draining => "draining",
        }
    }
}

impl Event {
    /// Returns the name of the event's type, such as `node-down`.
    pub fn name(&self) -> String {
        let json = serde_json::to_value(self).expect("events have only strings and numbers");
        json["type"].as_str().expect("the enum is tagged").to_owned()
    }

    /// Returns how urgent the event is. An event above `Info` begins its
    /// [condition](Self::condition), and any other event ends it.
    pub fn severity(&self) -> Severity {
        match self {
            Event::QuorumLost { .. }
            | Event::NodeFenced { .. }
            | Event::HistoriesDiverged { .. }
            | Event::PortUnreachable { .. }
            | Event::DiskFull { .. }
            | Event::StorageFailed { .. }
            | Event::ExecutorStalled { .. }
            | Event::CorruptionFound { .. } => Severity::Critical,
            Event::CheckFailed { check, .. } if CRITICAL_CHECKS.contains(&&**check) => {
                Severity::Critical
            }
            // Any other event that begins a condition is a warning.
            _ if self.ending().is_some() => Severity::Warning,
            Event::LoginsFailing { .. }
            | Event::BackupFailed { .. }
            | Event::BackupOverdue { .. }
            | Event::BackupGap { .. } => Severity::Warning,
            // The causes of the other modes have their own events.
            Event::ModeChanged { mode: Mode::Shedding, .. } => Severity::Warning,
            _ => Severity::Info,
        }
    }

    /// Whether the event asks the operator to plan ahead, while everything still works.
    pub fn is_advisory(&self) -> bool {
        use Event::*;
        if let CheckFailed { check, .. } = self {
            return self.severity() < Severity::Critical
                && !matches!(
                    check.as_str(),
                    "cluster-map" | "following" | "inodes" | "unwritable-map"
                );
        }
        matches!(
            self,
            DiskFilling { .. }
                | ExecutorBusy { .. }
                | SpreadStalled { .. }
                | ZoneRequired { .. }
                | DiskNotDurable { .. }
                | LimitNear { .. }
                | SettingDiffers { .. }
        )
    }

    /// Whether its description can contain a part of a key.
    pub(crate) fn may_name_keys(&self) -> bool {
        use Event::*;
        matches!(self, DiskFilling { .. } | ExecutorBusy { .. } | SpreadStalled { .. })
    }

    /// Returns the name of the lasting condition that the event begins or ends, if there is one.
    pub fn condition(&self) -> Option<String> {
        use Event::*;
        Some(match self {
            NodeDown { node: 0, address } | NodeUp { node: 0, address } => {
                format!("down/{address}")
            }
            NodeDown { node, .. } | NodeUp { node, .. } => format!("down/node-{node}"),
            NodeFenced { node, .. } => format!("fenced/node-{node}"),
            HistoriesDiverged { node, .. } | HistoryChosen { node } => {
                format!("history/node-{node}")
            }
            PortUnreachable { node, address, .. } | PortReachable { node, address } => {
                format!("port/node-{node}/{address}")
            }
            ReplicaDown { address } | ReplicaUp { address } => format!("replica/{address}"),
            QuorumLost { group } | QuorumRestored { group } => format!("quorum/group-{group}"),
            ReplicaLagging { group, node, .. } | ReplicaCaughtUp { group, node } => {
                format!("lag/group-{group}/node-{node}")
            }
            CopiesMissing { group, .. } | CopiesRestored { group } => {
                format!("copies/group-{group}")
            }
            ZoneRequired { zone, .. } | ZoneNoLongerRequired { zone } => format!("zone/{zone}"),
            BacklogStalled { group, node, backlog } | BacklogResumed { group, node, backlog } => {
                format!("backlog/group-{group}/node-{node}/{backlog}")
            }
            ClockWrong { node, .. } | ClockCorrected { node } => format!("clock/node-{node}"),
            DiskSlow { node, .. } | DiskRecovered { node } => format!("disk-slow/node-{node}"),
            DiskNotDurable { node, .. } | DiskDurable { node } => {
                format!("disk-not-durable/node-{node}")
            }
            DiskLow { node, .. } | DiskNoLongerLow { node } => format!("disk-low/node-{node}"),
            DiskFilling { node, .. } | DiskNoLongerFilling { node } => {
                format!("disk-filling/node-{node}")
            }
            ExecutorBusy { group, node, .. } | ExecutorNoLongerBusy { group, node } => {
                format!("busy/group-{group}/node-{node}")
            }
            SpreadStalled { group, .. } | SpreadResumed { group } => {
                format!("spread/group-{group}")
            }
            DiskFull { node } | DiskSpaceAvailable { node } => format!("disk-full/node-{node}"),
            StorageFailed { group, node, .. } | StorageRecovered { group, node } => {
                format!("storage/group-{group}/node-{node}")
            }
            SnapshotFailing { group, node, .. } | SnapshotNoLongerFailing { group, node } => {
                format!("snapshot/group-{group}/node-{node}")
            }
            ExecutorStalled { group, node } | ExecutorResumed { group, node } => {
                format!("executor/group-{group}/node-{node}")
            }
            CorruptionFound { group, node, .. } | CorruptionRepaired { group, node } => {
                format!("corruption/group-{group}/node-{node}")
            }
            LoginsFailing { node, .. } | LoginsNoLongerFailing { node } => {
                format!("logins/node-{node}")
            }
            ModeChanged { node, .. } => format!("overload/node-{node}"),
            BackupFailed { group, .. }
            | BackupOverdue { group, .. }
            | BackupCompleted { group, .. }
            | BackupResumed { group } => format!("backup/group-{group}"),
            BackupGap { group, .. } | BackupGapEnded { group } => {
                format!("backup-gap/group-{group}")
            }
            CertificateExpiring { node, path, position, .. }
            | CertificateRenewed { node, path, position } => match position {
                Some(position) => format!("certificate/node-{node}/{path}#{position}"),
                None => format!("certificate/node-{node}/{path}"),
            },
            LimitNear { node, limit, .. } | LimitNoLongerNear { node, limit } => match node {
                Some(node) => format!("limit/node-{node}/{limit}"),
                None => format!("limit/cluster/{limit}"),
            },
            CheckFailed { node, check, .. } | CheckPassed { node, check } => {
                format!("check/node-{node}/{check}")
            }
            SettingDiffers { setting, .. } | SettingAgrees { setting } => {
                format!("setting/{setting}")
            }
            LeaderChanged { .. } | Test | Unknown => return None,
        })
    }

    /// Returns the event that ends the condition which this one begins. It is `None` if the ending
    /// needs more information, as for a backup, a mode or failed logins.
    pub fn ending(&self) -> Option<Event> {
        use Event::*;
        Some(match self.clone() {
            NodeDown { node, address } => NodeUp { node, address },
            HistoriesDiverged { node, .. } => HistoryChosen { node },
            PortUnreachable { node, address, .. } => PortReachable { node, address },
            ReplicaDown { address } => ReplicaUp { address },
            QuorumLost { group } => QuorumRestored { group },
            ReplicaLagging { group, node, .. } => ReplicaCaughtUp { group, node },
            CopiesMissing { group, .. } => CopiesRestored { group },
            ZoneRequired { zone, .. } => ZoneNoLongerRequired { zone },
            BacklogStalled { group, node, backlog } => BacklogResumed { group, node, backlog },
            ClockWrong { node, .. } => ClockCorrected { node },
            DiskSlow { node, .. } => DiskRecovered { node },
            DiskNotDurable { node, .. } => DiskDurable { node },
            DiskLow { node, .. } => DiskNoLongerLow { node },
            DiskFilling { node, .. } => DiskNoLongerFilling { node },
            ExecutorBusy { group, node, .. } => ExecutorNoLongerBusy { group, node },
            SpreadStalled { group, .. } => SpreadResumed { group },
            DiskFull { node } => DiskSpaceAvailable { node },
            StorageFailed { group, node, .. } => StorageRecovered { group, node },
            SnapshotFailing { group, node, .. } => SnapshotNoLongerFailing { group, node },
            ExecutorStalled { group, node } => ExecutorResumed { group, node },
            CorruptionFound { group, node, .. } => CorruptionRepaired { group, node },
            CertificateExpiring { node, path, position, .. } => {
                CertificateRenewed { node, path, position }
            }
            LimitNear { node, limit, .. } => LimitNoLongerNear { node, limit },
            CheckFailed { node, check, .. } => CheckPassed { node, check },
            SettingDiffers { setting, .. } => SettingAgrees { setting },
            _ => return None,
        })
    }

    /// Returns the next step for an operator, if the event begins a condition.
    pub fn advice(&self) -> Option<&'static str> {
        Some(match self {
            Event::NodeDown { node: 0, .. } => {
                "Restart it, or restore the network. It may still be accepting writes, so make \
                 sure that it has stopped before you promote a replica."
            }
            Event::NodeDown { .. } => {
                "See its log and restart it, or start another and remove this one."
            }
            Event::NodeFenced { .. } => {
                "Keep its directory, which may have writes that the cluster lacks. Unless it only \
                 needs a newer release, start all other nodes and ask each for its status. Follow \
                 their advice first, and then \"A node is fenced\" in the troubleshooting guide."
            }
            Event::HistoriesDiverged { .. } => {
                "Stop the clients, and ignore the advice for other problems. Keep one of the two nodes \
                 that are named here. Stop the group's other nodes, and move their directories away, \
                 but keep them. If the kept node is fenced, delete `FENCED` and restart it. Then run \
                 `strandline cluster recover`, but with the address of the kept node."
            }
            Event::PortUnreachable { .. } => {
                "Check the firewall, and that node's `bind`, announced address and certificate. If \
                 only clients can reach the address, set `cluster-check-addresses no` on all nodes."
            }
            Event::ReplicaDown { .. } => "Restart it, or see `INFO replication` there.",
            Event::QuorumLost { .. } => {
                "Start a majority of its nodes, or restore their network. Ask the other nodes \
                 too, because they may have a leader that this one does not reach."
            }
            Event::ReplicaLagging { .. } => "Check that node's disk and network.",
            Event::CopiesMissing { .. } => {
                "Wait while a replica is copied. Otherwise add a node, or see `DATABASE NODES`."
            }
            Event::ZoneRequired { .. } => {
                "Use three zones with the same number of nodes, and keep at least three copies."
            }
            Event::BacklogStalled { .. } => "Check the node's log and disk, and any slot move.",
            Event::ClockWrong { .. } => {
                "Repair that node's time service. Keys expire on time while most clocks are right."
            }
            Event::DiskSlow { .. } => "Check the disk with `strandline doctor`.",
            Event::DiskNotDurable { .. } => {
                "Change the options of the mount, or move the data directory to another disk."
            }
            Event::DiskLow { .. } => "Enlarge the disk, delete keys or free other space.",
            Event::DiskFilling { .. } => "Moving keys needs some free space, so do not wait.",
            Event::ExecutorBusy { .. } => "A group executes its writes on one core.",
            Event::SpreadStalled { .. } => "Clients are served meanwhile.",
            Event::DiskFull { node: 0 } => {
                "Delete keys or free space. Writes resume without a restart."
            }
            Event::DiskFull { .. } => {
                "Enlarge the disk or free other space on it. If all nodes are running, deleting \
                 keys helps too. No restart is needed."
            }
            Event::StorageFailed { node: 0, .. } => {
                "Check the log and the disk. Writes resume within a minute once the disk works. If \
                 they do not, or if files were deleted, save the data with `strandline export` \
                 before you stop the server, because it may have the only readable copy."
            }
            Event::StorageFailed { .. } => {
                "Check the node's log and disk. It reopens its store within a minute once the disk \
                 works. Restart it only if it does not."
            }
            Event::SnapshotFailing { .. } => {
                "Remove the cause on that node. It tries again by itself, or at once if you \
                 restart it."
            }
            Event::ExecutorStalled { .. } => {
                "Send `SCRIPT KILL` to that node. If that fails, check its disk and restart it."
            }
            Event::CorruptionFound { .. } => {
                "Check the disk. A cluster repairs itself. A single node may have the only readable \
                 copy, so save its data with `strandline export` before you stop it. Then copy the \
                 directory, and see `strandline repair`."
            }
            Event::ModeChanged { mode: Mode::Shedding, .. } => {
                "Reduce the load, set rate limits, or add nodes."
            }
            Event::BackupFailed { .. } | Event::BackupOverdue { .. } => {
                "Check that the backup target is reachable and has space. In a cluster, all nodes \
                 must share it."
            }
            Event::BackupGap { .. } => {
                "Repair the backup target. The server then takes a new backup by itself."
            }
            Event::LoginsFailing { .. } => {
                "See the node's log and `ACL LOG`. Correct the client's password, or block it."
            }
            Event::CertificateExpiring { .. } => {
                "Replace it, or remove it from the file if nothing needs it. No restart is needed, \
                 but the log says if the new files are invalid."
            }
            Event::LimitNear { limit, .. } => match limit.as_str() {
                "clients" => {
                    "Look for a connection leak, or raise `maxclients` and the limit on open files."
                }
                "replicas" => "Add nodes, or use fewer databases, groups or copies.",
                _ => "Remove what is no longer needed. At the limit, additions are refused.",
            },
            Event::CheckFailed { check, .. } => return advice_for_check(check),
            Event::SettingDiffers { setting, .. } => advice_for_setting(setting),
            _ => return None,
        })
    }
}

/// Returns `None` for a check that only a newer release knows.
fn advice_for_check(check: &str) -> Option<&'static str> {
    Some(match check {
        "inodes" => {
            "Delete other files on that file system, or give it more inodes. Each new file needs \
             one, however much space is free. No restart is needed."
        }
        "quota" => "Raise the quota, or delete other files that count against it.",
        "file-size" => {
            "Lift the limit with `ulimit -f unlimited` or `LimitFSIZE=infinity`, and restart the \
             server. Its files can reach 2 GiB."
        }
        "read-only" => {
            "Look for disk errors in `dmesg`, repair the file system, and mount it for writing."
        }
        "backup-access" => {
            "Mount the same directory on all nodes, and let the server's user write to it. Under \
             systemd, list it in `ReadWritePaths`."
        }
        "backup-location" => {
            "One failure could take both the data and the backups. Check that the target is \
             mounted, or point `backup-to` at another machine or at S3."
        }
        "backup-space" => "Enlarge the backup target or its quota, or delete other files there.",
        "cluster-map" => {
            "Do not restart it yet. Any change of the users writes the file again, so run `ACL \
             SETUSER unused` and `ACL DELUSER unused`."
        }
        "diverged" => {
            "Keep this server's directory, and do not use DISCARD until you have saved its data \
             with `strandline export`. If the primary has lost its data, stop its clients and \
             promote this server."
        }
        "following" => {
            "Remove that cause. The replica keeps trying, and serves older data meanwhile."
        }
        "hung-disk" => {
            "Look for a frozen file system, a lost network volume, or errors in `dmesg`. Writes \
             resume when the disk answers."
        }
        "min-in-sync" => {
            "Start the missing nodes or add some, or lower the number with `strandline cluster set \
             --min-in-sync N`."
        }
        "min-replicas-to-write" => "Start or connect a replica, or lower `min-replicas-to-write`.",
        "durability" => "A crash loses acknowledged writes. Set `durability disk` if they matter.",
        "memory" => "Lower `maxmemory`, which does not limit the data, or add memory.",
        "set-aside" => {
            "Move `groups/*.aside-*` out of its data directory, and keep them until you know that \
             no write is missing. No restart is needed."
        }
        "udp" => "Open its peer port for UDP too. Heartbeats use TCP meanwhile.",
        "unwritable-map" => {
            "Check its disk, and the permissions of its data directory and of the file \
             `cluster-map`. It takes no part in changes of members, slots or users meanwhile. No \
             restart is needed."
        }
        _ => return None,
    })
}

fn advice_for_setting(setting: &str) -> &'static str {
    match setting {
        "aclfile" => {
            "Give all nodes the same `aclfile` and `user` lines. Then run `ACL LOAD` on each, or \
             restart it if a `user` line has changed."
        }
        "backup-key-file" => {
            "Give all nodes the same key, in a file that they can read, and restart those that you \
             change. Keep each key for as long as the backups that were made with it."
        }
        _ => {
            "Give all nodes the same value, and restart those that you change, one at a time. \
             `CONFIG SET` on a client port changes only that node."
        }
    }
}

/// Names the nodes with each value of a setting.
fn camps(nodes: &[Vec<u64>]) -> String {
    let camps = nodes.iter().map(|ids| {
        let list = Vec::from_iter(ids.iter().map(u64::to_string)).join(", ");
        format!("on node{} {list}", if ids.len() == 1 { "" } else { "s" })
    });
    Vec::from_iter(camps).join(" and ")
}

/// Names a node in a description. A standalone server is node 0.
fn name(node: &u64) -> String {
    if *node == 0 { "this server".into() } else { format!("node {node}") }
}

/// Names the node or the cluster that has a limit.
fn owner(node: &Option<u64>) -> String {
    node.as_ref().map_or("the cluster".into(), name)
}

/// Names a certificate in a description.
fn certificate(node: &u64, path: &str, position: &Option<usize>) -> String {
    let position = position.map_or(String::new(), |position| format!("{position} in "));
    format!("certificate {position}{path} of {}", name(node))
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Event::*;
        match self {
            NodeDown { node: 0, address } => write!(out, "the primary at {address} is unreachable"),
            NodeUp { node: 0, address } => write!(out, "{address} is no longer unreachable"),
            NodeDown { node, address } => write!(out, "node {node} at {address} is down"),
            NodeUp { node, address } => write!(out, "node {node} at {address} is no longer down"),
            NodeFenced { cause, .. } => write!(out, "this node is fenced: {cause}"),
            HistoriesDiverged { node, cause } => write!(out, "node {node} is fenced: {cause}"),
            HistoryChosen { node } => write!(out, "node {node} no longer holds another history"),
            PortUnreachable { node, address, reason } => {
                write!(out, "clients are sent to {address}, but node {node} fails there: {reason}")
            }
            PortReachable { node, address } => {
                write!(out, "node {node} no longer fails to reach {address}")
            }
            ReplicaDown { address } => write!(out, "the replica at {address} is down"),
            ReplicaUp { address } => {
                write!(out, "the replica at {address} is back, or is no longer expected")
            }
            LeaderChanged { group, node, term } => {
                write!(out, "node {node} leads group {group} in term {term}")
            }
            QuorumLost { group } => write!(out, "group {group} has no leader and refuses writes"),
            QuorumRestored { group } => write!(out, "group {group} has a leader again"),
            ReplicaLagging { group, node, lag_bytes } => {
                write!(out, "node {node} lags {lag_bytes} bytes behind the leader of group {group}")
            }
            ReplicaCaughtUp { group, node } => {
                write!(out, "node {node} no longer lags in group {group}")
            }
            SnapshotFailing { group, node, reason } => {
                write!(out, "node {node} cannot install a snapshot of group {group}: {reason}")
            }
            SnapshotNoLongerFailing { group, node } => {
                write!(out, "node {node} no longer fails to install a snapshot of group {group}")
            }
            CopiesMissing { group, copies, wanted } => {
                write!(out, "group {group} has only {copies} of its {wanted} copies")
            }
            CopiesRestored { group } => write!(out, "group {group} no longer lacks copies"),
            ZoneRequired { zone, needed_by } => {
                write!(out, "the loss of zone {zone} would leave {needed_by} without a majority")
            }
            ZoneNoLongerRequired { zone } => write!(out, "no majority needs zone {zone} any more"),
            BacklogStalled { group: 0, node, backlog } => {
                write!(out, "backlog {backlog} is stalled on {}", name(node))
            }
            BacklogResumed { group: 0, node, backlog } => {
                write!(out, "backlog {backlog} is no longer stalled on {}", name(node))
            }
            BacklogStalled { group, node, backlog } => {
                write!(out, "backlog {backlog} of group {group} is stalled on {}", name(node))
            }
            BacklogResumed { group, node, backlog } => {
                let node = name(node);
                write!(out, "backlog {backlog} of group {group} is no longer stalled on {node}")
            }
            ClockWrong { node, ahead_ms } => {
                let seconds = ahead_ms.unsigned_abs().saturating_add(500) / 1000;
                let side = if *ahead_ms < 0 { "behind" } else { "ahead of" };
                write!(out, "the clock of node {node} is {seconds} s {side} the cluster's time")
            }
            ClockCorrected { node } => write!(out, "the clock of node {node} is no longer wrong"),
            DiskSlow { node, sync_ms } => {
                write!(out, "the disk of {} is slow: a sync takes {sync_ms} ms", name(node))
            }
            DiskRecovered { node } => write!(out, "the disk of {} is no longer slow", name(node)),
            DiskNotDurable { node, reason } => {
                write!(out, "the disk of {} is not durable: {reason}", name(node))
            }
            DiskDurable { node } => {
                write!(out, "the disk of {} is no longer reported to drop syncs", name(node))
            }
            DiskLow { node, free_bytes } => {
                write!(out, "the disk of {} has only {} MiB left", name(node), free_bytes >> 20)
            }
            DiskNoLongerLow { node } => write!(out, "the disk of {} has enough room", name(node)),
            DiskFilling { node, percent, step } => {
                write!(out, "the disk of {} is {percent}% full; {step}", name(node))
            }
            DiskNoLongerFilling { node } => {
                write!(out, "the disk of {} is no longer filling", name(node))
            }
            ExecutorBusy { group, node, percent, step } => {
                let node = name(node);
                write!(out, "the executor of group {group} is {percent}% busy on {node}; {step}")
            }
            ExecutorNoLongerBusy { group, node } => {
                write!(out, "the executor of group {group} is no longer busy on {}", name(node))
            }
            SpreadStalled { group, reason } => write!(out, "in group {group}, {reason}"),
            SpreadResumed { group } => {
                write!(out, "no spread is stalled in group {group} any more")
            }
            DiskFull { node } => write!(out, "the disk of {} is full", name(node)),
            DiskSpaceAvailable { node } => {
                write!(out, "the disk of {} has space again", name(node))
            }
            StorageFailed { group, node, reason } => {
                write!(out, "group {group} has stopped on {}: {reason}", name(node))
            }
            StorageRecovered { group, node } => {
                write!(out, "group {group} runs again on {}", name(node))
            }
            ExecutorStalled { group, node } => {
                write!(out, "the executor of group {group} is stalled on {}", name(node))
            }
            ExecutorResumed { group, node } => {
                write!(out, "the executor of group {group} is no longer stalled on {}", name(node))
            }
            CorruptionFound { group, node, reason } => {
                write!(out, "{} has corrupt data in group {group}: {reason}", name(node))
            }
            CorruptionRepaired { group, node } => {
                write!(out, "{} has repaired its data in group {group}", name(node))
            }
            LoginsFailing { node, address } => {
                write!(out, "{} has many failed logins, the last from {address}", name(node))
            }
            LoginsNoLongerFailing { node } => {
                write!(out, "{} no longer has many failed logins", name(node))
            }
            ModeChanged { node, mode: Mode::Normal, .. } => {
                write!(out, "{} is back in mode normal", name(node))
            }
            ModeChanged { node, mode, cause, .. } => {
                write!(out, "{} is in mode {}: {cause}", name(node), mode.name())
            }
            BackupFailed { group, reason } => {
                write!(out, "a backup of group {group} has failed: {reason}")
            }
            BackupOverdue { group, age_s } => {
                write!(out, "group {group} has had no backup for {} minutes", age_s.div_ceil(60))
            }
            BackupCompleted { group, name } => {
                write!(out, "backup {name} of group {group} is complete")
            }
            BackupResumed { group } => write!(out, "group {group} no longer has a backup problem"),
            BackupGap { group, after_index } => write!(
                out,
                "the log archive of group {group} has a gap after index {after_index}, so later \
                 writes cannot be restored until a new backup is complete"
            ),
            BackupGapEnded { group } => {
                write!(out, "the gap in the log archive of group {group} has ended")
            }
            CertificateExpiring { node, path, position, days_left: ..0 } => {
                write!(out, "{} has expired", certificate(node, path, position))
            }
            CertificateExpiring { node, path, position, days_left } => {
                write!(out, "{} expires in {days_left} days", certificate(node, path, position))
            }
            CertificateRenewed { node, path, position } => {
                write!(out, "{} has been renewed", certificate(node, path, position))
            }
            LimitNear { node, limit, used, max } => {
                let state = if used < max { "is near" } else { "has reached" };
                write!(out, "{} {state} its limit on {limit}, with {used} of {max}", owner(node))
            }
            LimitNoLongerNear { node, limit } => {
                write!(out, "{} is no longer near its limit on {limit}", owner(node))
            }
            CheckFailed { node, check, reason } => {
                let state = match check.as_str() {
                    "diverged" => "may have the only copy of its data",
                    "following" => "does not follow its primary",
                    "min-in-sync" | "min-replicas-to-write" => "refuses writes",
                    _ => "is at risk",
                };
                write!(out, "{} {state}: {reason}", name(node))
            }
            CheckPassed { node, check } => {
                write!(out, "{} no longer fails the check {check}", name(node))
            }
            SettingDiffers { setting, nodes } => {
                write!(out, "the setting {setting} has different values {}", camps(nodes))
            }
            SettingAgrees { setting } => {
                write!(out, "the setting {setting} no longer differs between the running nodes")
            }
            Test => out.write_str("this is a test of the alert channels"),
            Unknown => out.write_str("a newer node has reported an event"),
        }
    }
}
