//! Access control lists: users, their passwords, and the commands, keys and channels they may use.
//!
//! A [`User`] is built by applying rules in the syntax of Redis 7.0, or Valkey's for databases.
//! [`User::check`] decides whether a user may run a command with given arguments. It takes the
//! categories and key positions from the command table, so a new command is covered without a
//! change here. Code that runs a command on a client's behalf, such as a transaction or a script,
//! must call it for each command.
//!
//! Users created with `ACL SETUSER` form the [`UserTable`], which is part of the state machine.
//! They reach other nodes through the log and through snapshots, like data. Passwords are hashed
//! before they are logged. The table also carries the settings of a cluster.

mod check;
mod databases;
mod table;
#[cfg(test)]
mod tests;
mod user;

pub use check::Denied;
pub use databases::{Selected, rule_for_cluster};
pub use table::{
    GRANTS_LEN_MAX, OPCODE_DELETE_USERS, OPCODE_SET_SETTINGS, OPCODE_SET_USER,
    OPCODE_UNSET_SETTINGS, REQUIREPASS, SharedUsers, StoredSetting, StoredSettings, UserTable,
};
pub use user::{
    DEFAULT_USER, RuleError, User, hash_password, normalize_name, normalize_rule, normalize_rules,
};
