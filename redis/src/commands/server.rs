//! The table rows of the commands that the server handles itself.

use super::table::row::Flags;
use super::{Command, Keys, counted_keys};

const ADMIN: Flags = &["admin", "noscript", "loading", "stale"];
const ANY: Flags = &["loading", "stale"];
const ANY_FAST: Flags = &["loading", "stale", "fast"];
const HANDSHAKE: Flags = &["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"];
const EVAL: Flags = &["noscript", "stale", "no_mandatory_keys"];
const EVAL_RO: Flags = &["readonly", "noscript", "stale", "no_mandatory_keys"];
const SCRIPT: Flags = &["noscript"];

const SCRIPT_KEYS: Keys = Keys::range(0, 0, 0).and(counted_keys::<2>);

pub(super) const COMMANDS: &[Command] = commands! {
    "ping" -1 ANY_FAST NO_KEYS "connection" Server;
    "echo" 2 ANY_FAST NO_KEYS "connection" Server;
    "quit" -1 HANDSHAKE NO_KEYS "connection" Server;
    "reset" 1 HANDSHAKE NO_KEYS "connection" Server;
    "hello" -1 HANDSHAKE NO_KEYS "connection" Server;
    "auth" -2 HANDSHAKE NO_KEYS "connection" Server;
    "select" 2 ANY_FAST NO_KEYS "connection" Server;
    "client" -2 ADMIN NO_KEYS "connection" Server;
    "readonly" 1 ANY_FAST NO_KEYS "cluster" Server;
    "readwrite" 1 ANY_FAST NO_KEYS "cluster" Server;
    "asking" 1 ANY_FAST NO_KEYS "cluster" Server;
    "cluster" -2 ADMIN NO_KEYS "cluster" Server;
    "database" -2 ADMIN NO_KEYS "cluster" Server;
    "handshake" -3 HANDSHAKE NO_KEYS "cluster" Server;
    "command" -1 ANY NO_KEYS "server" Server;
    "config" -2 ADMIN NO_KEYS "server" Server;
    "info" -1 ANY NO_KEYS "server" Server;
    "status" 1 ADMIN NO_KEYS "server" Server;
    "time" 1 ANY_FAST NO_KEYS "server" Server;
    "slowlog" -2 ADMIN NO_KEYS "server" Server;
    "latency" -2 ADMIN NO_KEYS "server" Server;
    "debug" -2 ADMIN NO_KEYS "server" Server;
    "shutdown" -1 ADMIN NO_KEYS "server" Server;
    "save" 1 ADMIN NO_KEYS "server" Server;
    "bgsave" -1 ADMIN NO_KEYS "server" Server;
    "backup" -2 ADMIN NO_KEYS "server" Server;
    "lastsave" 1 ANY_FAST NO_KEYS "server" Server;
    "bgrewriteaof" 1 ADMIN NO_KEYS "server" Server;
    "acl" -2 ADMIN NO_KEYS "server" Server;
    "lolwut" -1 READ_FAST NO_KEYS "server" Server;
    "role" 1 ADMIN NO_KEYS "server" Server;
    "replicaof" -3 ADMIN NO_KEYS "server" Server;
    "slaveof" -3 ADMIN NO_KEYS "server" Server;
    "follow" -3 ADMIN NO_KEYS "server" Server;
    "failover" -1 ADMIN NO_KEYS "server" Server;
    "member" -2 ADMIN NO_KEYS "server" Server;
    "sentinel" -2 ADMIN NO_KEYS "server" Server;
    "inslot" -3 HANDSHAKE NO_KEYS "cluster" Server;
    "wait" 3 ANY NO_KEYS "generic" Server;
    "waitaof" 4 ANY NO_KEYS "generic" Server;
    "eval" -3 EVAL SCRIPT_KEYS "scripting" Server;
    "evalsha" -3 EVAL SCRIPT_KEYS "scripting" Server;
    "eval_ro" -3 EVAL_RO SCRIPT_KEYS "scripting" Server;
    "evalsha_ro" -3 EVAL_RO SCRIPT_KEYS "scripting" Server;
    "script" -2 SCRIPT NO_KEYS "scripting" Server;
    "fcall" -3 EVAL SCRIPT_KEYS "scripting" Server;
    "fcall_ro" -3 EVAL_RO SCRIPT_KEYS "scripting" Server;
    "function" -2 SCRIPT NO_KEYS "scripting" Server;
};
