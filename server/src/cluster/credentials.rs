//! Loads the secret and the certificates with which the nodes authenticate each other.

use strandline_node::NodeOptions;

use crate::config::Config;
use crate::error::{Error, Result};

const TLS_SETTINGS: [&str; 3] = ["cluster-tls-cert", "cluster-tls-key", "cluster-tls-ca"];

/// Adds the configured credentials to the options of a node.
pub(crate) fn add(mut options: NodeOptions, config: &Config) -> Result<NodeOptions> {
    if let Some(secret) = config.cluster_secret()? {
        options = options.secret(secret);
    }

    match tls_files(config)? {
        #[cfg(feature = "tls")]
        Some(files) => Ok(options.tls(load_tls(files)?)),
        _ => Ok(options),
    }
}

/// Checks the certificates of a node that needs them only once it has met its cluster.
pub(crate) fn check(config: &Config) -> Result<()> {
    match tls_files(config)? {
        #[cfg(feature = "tls")]
        Some(files) => load_tls(files).map(drop),
        _ => Ok(()),
    }
}

/// Returns the certificate, its key and the authority, if TLS between the nodes is configured.
fn tls_files(config: &Config) -> Result<Option<[&str; 3]>> {
    let files = TLS_SETTINGS.map(|name| config.get(name));
    if files == [""; 3] {
        return Ok(None);
    }

    if let Some(missing) = TLS_SETTINGS.iter().find(|name| config.get(name).is_empty()) {
        return Err(Error::Tls(format!(
            "TLS between the nodes needs a certificate, its key and the authority: set --{missing} \
             too; `strandline cluster certificates` creates all three"
        )));
    }
    if cfg!(not(feature = "tls")) {
        let reason = "this program was built without TLS: use --cluster-secret-file";
        return Err(Error::Tls(reason.into()));
    }
    Ok(Some(files))
}

#[cfg(feature = "tls")]
fn load_tls(files: [&str; 3]) -> Result<strandline_node::Tls> {
    let [certificate, key, authority] = files.map(std::path::Path::new);
    let tls = strandline_node::Tls::load(certificate, key, authority);
    tls.map_err(|error| Error::Tls(error.to_string()))
}
