//! Loads the secret and the certificates with which the nodes authenticate each other.

use std::path::Path;

use strandline_node::{NodeOptions, Secret};

use crate::config::Config;
use crate::error::{Error, Result};

const TLS_SETTINGS: [&str; 3] = ["cluster-tls-cert", "cluster-tls-key", "cluster-tls-ca"];

/// Adds the cluster name and the credentials to the options of a node.
pub(crate) fn add(mut options: NodeOptions, config: &Config) -> Result<NodeOptions> {
    options.security.cluster_name.clone_from(&config.cluster_name);
    options.security.secret = config.cluster_secret()?;
    options.password = config.requirepass.as_deref().map(Secret::of_password);

    #[cfg_attr(not(feature = "tls"), allow(unused_variables))]
    let files = tls_files(config)?;
    #[cfg(feature = "tls")]
    if let Some(files) = files {
        options.security.tls = Some(load_tls(files)?.in_stage(config.cluster_tls_stage));
    }
    Ok(options)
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

#[cfg(feature = "tls")]
fn load_tls([certificate, key, authority]: [&Path; 3]) -> Result<strandline_node::Tls> {
    let tls = strandline_node::Tls::load(certificate, key, authority);
    tls.map_err(|error| Error::Tls(error.to_string()))
}
