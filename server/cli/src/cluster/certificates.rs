//! `strandline cluster certificates`: generates a certificate authority and a certificate that
//! the nodes can share, or one for a client.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, quoted};

/// The default name, and the only one whose new certificate is a node's without `--role`.
const NODE: &str = "node";

#[cfg(feature = "tls")]
const DEFAULT_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The holder of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// It can join the cluster, and read all data.
    Node,
    /// It can only connect as a client, and still has to log in.
    Client,
}

/// Generate a certificate authority and a TLS certificate for the nodes or for a client.
#[derive(Debug, Args)]
pub(crate) struct CertificatesArgs {
    /// The output directory. An existing authority is reused, and a certificate is replaced.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// The name of the certificate's files. All nodes can use the same certificate.
    #[arg(long, default_value = NODE, value_parser = parse_name)]
    name: String,
    /// The holder of the certificate. A renewal keeps the role. A new certificate is a node's if its name
    /// is node, and otherwise a client's.
    #[arg(long)]
    role: Option<Role>,
    /// The host names and IP addresses with which clients reach the nodes. The default is localhost,
    /// 127.0.0.1 and ::1.
    #[arg(long, value_name = "NAME", num_args = 1..)]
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
    let (role, made) = make_files(args)?;
    let names: Vec<String> = made.iter().map(|path| path.display().to_string()).collect();
    if args.json {
        outln!("{}", serde_json::json!({ "files": names, "is_for_node": role == Role::Node }));
        return Ok(true);
    }

    for name in &names {
        outln!("{name}");
    }
    let dir = args.dir.display();
    let name = &args.name;
    if role == Role::Node {
        let [certificate, key, authority] =
            [&format!("{name}.pem"), &format!("{name}.key"), "authority.pem"]
                .map(|file| quoted(args.dir.join(file)));
        outln!(
            "start the nodes with: --cluster-tls-cert {certificate} --cluster-tls-key {key} \
             --cluster-tls-ca {authority}"
        );
        if name != NODE && args.role.is_none() {
            outln!(
                "{dir}/{name}.pem stays the certificate of a node, which can read all data; for a \
                 client, repeat this with --role client"
            );
        }
        outln!("keep {dir}/authority.key secret: anyone who has it can impersonate any node");
        return Ok(true);
    }

    outln!("a client presents {dir}/{name}.pem, with the key {dir}/{name}.key");
    outln!("the servers' tls-ca-cert-file must contain {dir}/authority.pem");
    outln!("a node cannot use this certificate; for one that it can, add --role node");
    outln!("keep {dir}/authority.key secret: anyone who has it can make such certificates");
    Ok(true)
}

/// Generates the certificate, and returns its role and the paths of the files.
#[cfg(feature = "tls")]
fn make_files(args: &CertificatesArgs) -> Result<(Role, Vec<PathBuf>)> {
    use strandline_node::transport::tls::{self, Holder};

    let CertificatesArgs { dir, name, .. } = args;
    let path = dir.join(format!("{name}.pem"));
    let is_for_node = match args.role {
        Some(role) => role == Role::Node,
        None if path.exists() => tls::is_for_node(&path).map_err(|error| Error::Refused {
            reason: format!("{error}; to replace it, say with --role whose it is"),
        })?,
        None => name == NODE,
    };

    let hosts: Vec<&str> = args.host.iter().map(String::as_str).collect();
    let (role, holder) = match (is_for_node, hosts.is_empty()) {
        (true, true) => (Role::Node, Holder::Node(&DEFAULT_HOSTS)),
        (true, false) => (Role::Node, Holder::Node(&hosts)),
        (false, true) => (Role::Client, Holder::Client),
        (false, false) => {
            let reason = "a client's certificate names no host: leave out --host, or add \
                          --role node for the certificate of a node";
            return Err(Error::Usage { reason: reason.into() });
        }
    };

    std::fs::create_dir_all(dir).map_err(Error::path("create directory", dir))?;
    let now_s = strandline_node::platform::clock::now_ms() / 1000;
    let made = tls::make_certificates(dir, name, holder, now_s).map_err(|error| match error {
        tls::Error::Host(_) => Error::Usage { reason: error.to_string() },
        _ => Error::Refused { reason: error.to_string() },
    });
    Ok((role, made?))
}

/// Fails, because this build has no TLS support.
#[cfg(not(feature = "tls"))]
fn make_files(_: &CertificatesArgs) -> Result<(Role, Vec<PathBuf>)> {
    Err(Error::Refused { reason: "this program was built without TLS".into() })
}
