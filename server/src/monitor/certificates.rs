//! Finds the certificates that expire first in the files that a node depends on.
//!
//! A file can hold a chain or several authorities, and any of them can be the first to expire. A
//! port keeps its old certificates while the new files are invalid, so those stay reported too.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use strandline_node::Tls;
use strandline_node::transport::tls::expiries;

use super::state::Certificate;
use crate::config::Config;
use crate::net::tls::ClientTls;

/// A file in `SSL_CERT_FILE` with more authorities than this is taken to be the public list of the
/// operating system. Some of those always expire soon, and the operator can do nothing about it.
const PRIVATE_AUTHORITIES_MAX: usize = 32;

/// Returns for each file the certificate that expires first, and then all others that are due at
/// the Unix time `now_ms`. `previous` is the last result.
pub(super) fn read(config: &Config, previous: &[Certificate], now_ms: u64) -> Vec<Certificate> {
    let for_clients = [&config.tls_cert_file, &config.tls_ca_cert_file];
    let for_peers = [&config.cluster_tls_cert, &config.cluster_tls_ca];

    let mut invalid = Vec::new();
    if ClientTls::with_client_auth(config, config.tls_auth_clients).is_err() {
        invalid.extend(for_clients.into_iter().flatten());
    }
    if let ([Some(certificate), Some(authority)], Some(key)) = (for_peers, &config.cluster_tls_key)
        && Tls::load(certificate, key, authority).is_err()
    {
        invalid.extend([certificate, authority]);
    }

    let outgoing = outgoing_authorities(config);
    let paths: BTreeSet<&PathBuf> =
        for_clients.into_iter().chain(for_peers).chain([&outgoing]).flatten().collect();

    let mut all = Vec::new();
    for path in paths {
        let found = of_file(path, now_ms);
        if found.is_empty() || invalid.contains(&path) {
            let name = path.display().to_string();
            all.extend(previous.iter().filter(|known| known.path == name).cloned());
        } else {
            all.extend(found);
        }
    }
    all
}

/// Returns the file with the private authorities that outgoing connections trust, if there is one.
fn outgoing_authorities(config: &Config) -> Option<PathBuf> {
    let is_used = config.notify_webhook.as_ref().is_some_and(|url| url.starts_with("https:"))
        || config.backup_to.as_ref().is_some_and(|url| url.starts_with("s3:"))
        || config.tls_replication && config.tls_ca_cert_file.is_none();
    let path = PathBuf::from(std::env::var_os("SSL_CERT_FILE").filter(|_| is_used)?);
    (expiries(&path).len() <= PRIVATE_AUTHORITIES_MAX).then_some(path)
}

fn of_file(path: &Path, now_ms: u64) -> Vec<Certificate> {
    let times = expiries(path);
    let has_several = times.len() > 1;
    let describe = |(expires_s, position)| Certificate {
        path: path.display().to_string(),
        expires_s,
        position: has_several.then_some(position),
    };

    let mut all: Vec<_> = times.into_iter().zip(1..).map(describe).collect();
    all.sort_by_key(|certificate| certificate.expires_s);

    // One that has long expired must not hide the next.
    all.truncate(all.partition_point(|certificate| certificate.is_due(now_ms)).max(1));
    all
}

#[cfg(test)]
mod tests {
    use std::fs;

    use strandline_node::transport::tls::{Holder, make_certificates};

    use super::*;
    use crate::config::Origin;

    const NOW_S: u64 = 1_800_000_000;
    const DAY_S: u64 = 86_400;

    #[test]
    fn every_certificate_in_use_is_watched() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        // A certificate is valid for 730 days.
        for (name, days_left) in [("new", 700), ("soon", 5), ("sooner", 1)] {
            make_certificates(
                dir.path(),
                name,
                Holder::Node(&[]),
                NOW_S - (730 - days_left) * DAY_S,
            )
            .unwrap();
        }
        let join = |names: &[&str]| {
            let texts = names.iter().map(|name| fs::read_to_string(file(name)).unwrap());
            fs::write(file("chain.pem"), texts.collect::<String>()).unwrap();
        };

        let mut config = Config::default();
        for (name, path) in [
            ("cluster-tls-cert", "chain.pem"),
            ("cluster-tls-key", "new.key"),
            ("cluster-tls-ca", "authority.pem"),
        ] {
            config.set(name, file(path).to_str().unwrap(), Origin::Default).unwrap();
        }

        let mut known = Vec::new();
        for (chain, expected) in [
            (&["new.pem", "soon.pem", "sooner.pem"][..], &[(Some(3), 1), (Some(2), 5)][..]),
            // The key does not match, or the file is empty, so the node keeps the old chain.
            (&["soon.pem"], &[(Some(3), 1), (Some(2), 5)]),
            (&[], &[(Some(3), 1), (Some(2), 5)]),
            (&["new.pem"], &[(None, 700)]),
        ] {
            join(chain);
            known = read(&config, &known, NOW_S * 1000);

            let of_chain = known.iter().filter(|one| one.path.ends_with("chain.pem"));
            let found = of_chain.map(|one| (one.position, one.days_left(NOW_S * 1000)));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{chain:?}");
        }
    }
}
