//! Running the real binary as a service: settings, sockets, signals, secrets, TLS and users.

mod audit;
mod backups;
mod buffers;
mod listening;
mod monitoring;
mod rate_limits;
mod service;
mod settings;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "tls")]
mod tls_clients;
mod users;
