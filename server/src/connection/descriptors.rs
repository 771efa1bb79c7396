//! How many files and connections this process may have open.
//!
//! Clients may not take them all: the log, the tables and the links to other nodes need some, and a store that cannot
//! open a file takes no writes.

use rustix::process::{Resource, getrlimit, setrlimit};

/// Kept for all but clients.
const KEPT: usize = 256;

/// Raises the limit as far as the system allows without privileges, and says so if it is too low for so many clients.
pub fn raise(clients_max: usize) {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // That it may not be raised is no reason not to start.
    let _ = setrlimit(Resource::Nofile, limit);
    let clients = clients_at_most(clients_max);
    if clients < clients_max {
        tracing::warn!(
            "maxclients is {clients_max}, and only {clients} can connect: this process may open too few files (ulimit -n, or \
             LimitNOFILE= in its unit)"
        );
    }
}

/// How many clients may connect, of so many that the settings allow.
pub fn clients_at_most(clients_max: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    limit.map_or(clients_max, |files| clients_max.min(files.saturating_sub(KEPT).max(files / 2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_files_to_the_store() {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let most = clients_at_most(usize::MAX);
        assert!(u64::try_from(most).unwrap() < files || files == u64::MAX);
        assert_eq!(clients_at_most(1), 1);
    }
}
