//! Loads the secret and the certificates with which the nodes authenticate each other.

use std::path::Path;

use strandline_node::NodeOptions;

use crate::config::Config;
use crate::error::{Error, Result};

const TLS_SETTINGS: [&str; 3] = ["cluster-tls-cert", "cluster-tls-key", "cluster-tls-ca"];

/// Adds the configured credentials to the options of a node.
pub(crate) fn add(mut options: NodeOptions, config: &Config) -> Result<NodeOptions> {
    if let Some(secret) = config.cluster_secret()? {
        options = options.secret(secret);
    }

    if let Some(password) = &config.requirepass {
        options = options.password(password);
    }

    match tls_files(config)? {
        #[cfg(feature = "tls")]
        Some([certificate, key, authority]) => {
            let tls = strandline_node::Tls::load(certificate, key, authority);
            Ok(options.tls(tls.map_err(|error| Error::Tls(error.to_string()))?))
        }
        _ => Ok(options),
    }
}

/// Returns the certificate, its key and the authority, if TLS between the nodes is configured.
fn tls_files(config: &Config) -> Result<Option<[&Path; 3]>> {
    let files = [&config.cluster_tls_cert, &config.cluster_tls_key, &config.cluster_tls_ca];
    let files = files.map(Option::as_deref);
    if files == [None; 3] {
        return Ok(None);
    }

    let [Some(certificate), Some(key), Some(authority)] = files else {
        let missing = TLS_SETTINGS[files.iter().take_while(|file| file.is_some()).count()];
        return Err(Error::Tls(format!(
            "TLS between the nodes needs a certificate, its key and the authority: set --{missing} \
             too; `strandline cluster certificates` creates all three"
        )));
    };
    if cfg!(not(feature = "tls")) {
        let reason = "this program was built without TLS: use --cluster-secret-file";
        return Err(Error::Tls(reason.into()));
    }
    Ok(Some([certificate, key, authority]))
}
