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
    "ping" -1 ANY_FAST NO_KEYS "connection" Server, Immediate, Stateless, WhileSubscribed;
    "echo" 2 ANY_FAST NO_KEYS "connection" Server, Immediate, Stateless;
    "quit" -1 HANDSHAKE NO_KEYS "connection" Server, NotQueued, WhileSubscribed;
    "reset" 1 HANDSHAKE NO_KEYS "connection" Server, NotQueued, WhileSubscribed;
    "hello" -1 HANDSHAKE NO_KEYS "connection" Server, NoMulti;
    "auth" -2 HANDSHAKE NO_KEYS "connection" Server, NoMulti;
    "select" 2 ANY_FAST NO_KEYS "connection" Server, Selects;
    "client" -2 ADMIN NO_KEYS "connection" Server, IgnoresPause,
        ImmediateFor(&["id", "getname", "setname", "setinfo"]),
        NoMultiFor(&["reply", "tracking", "caching"]);
    "readonly" 1 ANY_FAST NO_KEYS "cluster" Server;
    "readwrite" 1 ANY_FAST NO_KEYS "cluster" Server;
    "asking" 1 ANY_FAST NO_KEYS "cluster" Server, Immediate;
    "cluster" -2 ADMIN NO_KEYS "cluster" Server;
    "database" -2 ADMIN NO_KEYS "cluster" Server;
    "command" -1 ANY NO_KEYS "server" Server, DescribesServer;
    "config" -2 ADMIN NO_KEYS "server" Server;
    "info" -1 ANY NO_KEYS "server" Server, DescribesServer;
    "status" 1 ADMIN NO_KEYS "server" Server, NoMulti;
    "time" 1 ANY_FAST NO_KEYS "server" Server;
    "slowlog" -2 ADMIN NO_KEYS "server" Server;
    "latency" -2 ADMIN NO_KEYS "server" Server;
    "debug" -2 ADMIN NO_KEYS "server" Server;
    "shutdown" -1 ADMIN NO_KEYS "server" Server, NoMulti;
    "save" 1 ADMIN NO_KEYS "server" Server, NoMulti;
    "bgsave" -1 ADMIN NO_KEYS "server" Server;
    "backup" -2 ADMIN NO_KEYS "server" Server;
    "lastsave" 1 ANY_FAST NO_KEYS "server" Server;
    "bgrewriteaof" 1 ADMIN NO_KEYS "server" Server;
    "acl" -2 ADMIN NO_KEYS "server" Server, NoMultiFor(&["setuser", "deluser"]);
    "lolwut" -1 READ_FAST NO_KEYS "server" Server;
    "module" -2 ADMIN NO_KEYS "server" Server;
    "role" 1 ADMIN NO_KEYS "server" Server;
    "replicaof" -3 ADMIN NO_KEYS "server" Server, NoMulti;
    "slaveof" -3 ADMIN NO_KEYS "server" Server, NoMulti;
    "follow" -3 ADMIN NO_KEYS "server" Server, NoMulti;
    "sync" 1 ADMIN NO_KEYS "server" Server, NoMulti;
    "psync" -3 ADMIN NO_KEYS "server" Server, NoMulti;
    "replconf" -1 ADMIN NO_KEYS "server" Server;
    "failover" -1 ADMIN NO_KEYS "server" Server, NoMulti;
    "member" -2 ADMIN NO_KEYS "server" Server, NoMulti;
    "sentinel" -2 ADMIN NO_KEYS "server" Server, NoMulti;
    "inslot" -3 HANDSHAKE NO_KEYS "cluster" Server, NoMulti;
    "wait" 3 ANY NO_KEYS "generic" Server;
    "waitaof" 4 ANY NO_KEYS "generic" Server;
    "eval" -3 EVAL SCRIPT_KEYS "scripting" Server, RunsScript, CarriesScript;
    "evalsha" -3 EVAL SCRIPT_KEYS "scripting" Server, RunsScript, NamesScript;
    "eval_ro" -3 EVAL_RO SCRIPT_KEYS "scripting" Server, RunsScript, CarriesScript;
    "evalsha_ro" -3 EVAL_RO SCRIPT_KEYS "scripting" Server, RunsScript, NamesScript;
    "script" -2 SCRIPT NO_KEYS "scripting" Server, ManagesScripts,
        ImmediateFor(&["load", "exists"]);
    "fcall" -3 EVAL SCRIPT_KEYS "scripting" Server, RunsScript;
    "fcall_ro" -3 EVAL_RO SCRIPT_KEYS "scripting" Server, RunsScript;
    "function" -2 SCRIPT NO_KEYS "scripting" Server, ManagesFunctions;
};
