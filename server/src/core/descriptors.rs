//! The limit on open files.
//!
//! Clients must not use up all descriptors, because a store that cannot open a file cannot accept
//! writes.

use rustix::process::{Resource, getrlimit, setrlimit};

/// The descriptors reserved for logs, files that are being written, and peer connections.
const RESERVED: usize = 256;

/// Raises the soft limit to the hard limit, and warns if that is too low for `clients_max` clients.
pub fn raise(clients_max: usize) {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // The server can still run with the lower limit.
    let _ = setrlimit(Resource::Nofile, limit);

    // Clients may connect at any time, so the tables must not borrow the descriptors meant for
    // them.
    strandline_disk::keep_to_descriptor_share();
    let clients = clients_at_most(clients_max);
    if clients < clients_max {
        tracing::warn!(
            "maxclients is {clients_max}, but only {clients} can connect: raise the limit on open files (ulimit -n, or \
             LimitNOFILE= in the systemd unit)"
        );
    }
}

/// Returns how many of `clients_max` clients fit within the limit.
pub fn clients_at_most(clients_max: usize) -> usize {
    let limit = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    let reserved = RESERVED + strandline_disk::descriptor_share();
    limit
        .map_or(clients_max, |files| clients_max.min(files.saturating_sub(reserved).max(files / 2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_limit_reserves_descriptors_for_the_store() {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let most = clients_at_most(usize::MAX);
        assert!(u64::try_from(most).unwrap() < files || files == u64::MAX);
        assert_eq!(clients_at_most(1), 1);
    }
}
