//! `strandline cluster certificates`: generates a certificate authority and a certificate that
//! the nodes can share.

use std::path::{Path, PathBuf};

use clap::Args;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, quoted};

/// The default name. A certificate with another name may be meant for a client.
const NODE: &str = "node";

/// Generate a certificate authority and a TLS certificate for the nodes.
#[derive(Debug, Args)]
pub(crate) struct CertificatesArgs {
    /// The output directory. An existing authority is reused, and a certificate is replaced.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The name of the certificate's files. All nodes can use the same certificate.
    #[arg(long, default_value = NODE, value_parser = parse_name)]
    name: String,
    /// The host names and IP addresses with which clients reach the nodes.
    #[arg(long, value_name = "NAME", num_args = 1..)]
    #[arg(default_values = ["localhost", "127.0.0.1", "::1"])]
    host: Vec<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Accepts a name that stays in the directory and does not overwrite the authority.
fn parse_name(name: &str) -> Result<String> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    if name.is_empty() || name == "authority" || !name.chars().all(is_plain) {
        let reason = "use letters, digits, - and _, and another name than authority".into();
        return Err(Error::Usage { reason });
    }
    Ok(name.to_owned())
}

pub(super) fn make(args: &CertificatesArgs) -> Result<bool> {
    let hosts: Vec<&str> = args.host.iter().map(String::as_str).collect();
    let made = make_in(&args.dir, &args.name, &hosts)?;
    let names: Vec<String> = made.iter().map(|path| path.display().to_string()).collect();
    if args.json {
        outln!("{}", serde_json::json!({ "files": names }));
        return Ok(true);
    }

    for name in &names {
        outln!("{name}");
    }
    let dir = args.dir.display();
    let name = &args.name;
    if name == NODE {
        let [certificate, key, authority] =
            [&format!("{name}.pem"), &format!("{name}.key"), "authority.pem"]
                .map(|file| quoted(args.dir.join(file)));
        outln!(
            "start the nodes with: --cluster-tls-cert {certificate} --cluster-tls-key {key} \
             --cluster-tls-ca {authority}"
        );
        outln!("keep {dir}/authority.key secret: anyone who has it can impersonate any node");
        return Ok(true);
    }

    outln!("a client or a node presents {dir}/{name}.pem, with the key {dir}/{name}.key");
    outln!(
        "for a client, add {dir}/authority.pem to the servers' tls-ca-cert-file; the nodes must not \
         trust that authority among themselves, or the client could act as a node"
    );
    outln!("keep {dir}/authority.key secret: anyone who has it can make such certificates");
    Ok(true)
}

/// Generates the certificate `name` for `hosts` in `dir` and returns the paths of the files.
#[cfg(feature = "tls")]
fn make_in(dir: &Path, name: &str, hosts: &[&str]) -> Result<Vec<PathBuf>> {
    use strandline_node::transport::tls;

    std::fs::create_dir_all(dir).map_err(Error::path("create directory", dir))?;
    let now_s = strandline_node::platform::clock::now_ms() / 1000;
    tls::make_certificates(dir, name, hosts, now_s).map_err(|error| match error {
        tls::Error::Host(_) => Error::Usage { reason: error.to_string() },
        _ => Error::Refused { reason: error.to_string() },
    })
}

/// Fails, because this build has no TLS support.
#[cfg(not(feature = "tls"))]
fn make_in(_: &Path, _: &str, _: &[&str]) -> Result<Vec<PathBuf>> {
    Err(Error::Refused { reason: "this program was built without TLS".into() })
}
