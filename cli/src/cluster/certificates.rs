//! `strandline cluster certificates`: generates a certificate authority and one certificate per
//! node.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::error::{Error, Result};

/// Generate a test certificate authority and a TLS certificate for each node.
#[derive(Debug, Args)]
pub(crate) struct CertificatesArgs {
    /// The output directory. An existing certificate authority in it is reused.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The node IDs.
    #[arg(long, value_name = "ID,ID,...", value_delimiter = ',', required = true,
          value_parser = clap::value_parser!(u64).range(1..))]
    nodes: Vec<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn make(args: &CertificatesArgs) -> Result<bool> {
    let made = make_in(&args.dir, &args.nodes)?;
    let names: Vec<String> = made.iter().map(|path| path.display().to_string()).collect();
    if args.json {
        outln!("{}", serde_json::json!({ "files": names }));
        return Ok(true);
    }
    names.iter().for_each(|name| outln!("{name}"));
    let dir = args.dir.display();
    outln!(
        "start node N with: --cluster-tls-cert {dir}/node-N.pem --cluster-tls-key {dir}/node-N.key \
         --cluster-tls-ca {dir}/authority.pem"
    );
    outln!("keep {dir}/authority.key secret: anyone who has it can impersonate any node");
    Ok(true)
}

/// Generates certificates for `nodes` in `dir` and returns the paths of the files.
#[cfg(feature = "tls")]
pub(super) fn make_in(dir: &Path, nodes: &[u64]) -> Result<Vec<PathBuf>> {
    let refused =
        |source| Error::Path { operation: "create directory", path: dir.to_owned(), source };
    std::fs::create_dir_all(dir).map_err(refused)?;
    let now_s = strandline_node::clock::now_ms() / 1000;
    let made = strandline_node::transport::tls::make_certificates(dir, nodes, now_s);
    made.map_err(|error| Error::Refused { reason: error.to_string() })
}

/// Fails, because this build has no TLS support.
#[cfg(not(feature = "tls"))]
pub(super) fn make_in(_: &Path, _: &[u64]) -> Result<Vec<PathBuf>> {
    Err(Error::Refused { reason: "this program was built without TLS".into() })
}
