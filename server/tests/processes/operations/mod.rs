//! Running the real binary as a service: settings, sockets, signals, secrets, TLS and users.

#[cfg(feature = "tls")]
mod access;
mod attacks;
mod audit;
mod backups;
mod buffers;
mod cluster_settings;
mod growth;
mod hostile;
mod listening;
mod memory;
mod monitoring;
mod rate_limits;
mod restricted_users;
mod service;
mod settings;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "tls")]
mod tls_clients;
mod users;

use crate::transcript;

#[test]
#[ignore = "slow"]
fn administrative_commands_are_logged() {
    transcript::run("operations", "audit");
}

#[test]
#[ignore = "slow"]
fn users_get_only_what_their_rules_allow() {
    transcript::run("operations", "users");
}

#[test]
#[ignore = "slow"]
fn the_status_checks_the_machine_and_the_backup_target() {
    transcript::run("operations", "checks");
}

#[test]
#[ignore = "slow"]
fn a_restart_or_a_restore_keeps_the_password() {
    transcript::run("operations", "passwords");
}

#[test]
fn settings_take_effect_or_are_refused() {
    transcript::run("operations", "settings");
}

#[test]
#[ignore = "slow"]
fn backups_and_exports_hold_the_data() {
    transcript::run("operations", "backups");
}

#[cfg(feature = "tls")]
#[test]
#[ignore = "slow"]
fn redis_cli_connects_with_tls() {
    transcript::run("operations", "tls");
}
