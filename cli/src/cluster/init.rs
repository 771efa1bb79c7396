//! `strandline cluster init`: prepares a new cluster from a list of nodes.
//!
//! The command picks a random cluster ID and creates a data directory and a configuration file for
//! each node. It checks all paths before creating anything and never overwrites a file.
//!
//! ```text
//! DIR/node-1/         the data of node 1, which opens only as node 1 of this cluster
//! DIR/node-1.toml     its settings
//! DIR/secret          the shared secret, unless TLS is used or all nodes are on loopback
//! DIR/certificates/   with --tls
//! ```
//!
//! The nodes elect their first leader when they start, exactly like nodes started with `--cluster`
//! on empty directories. The only difference is that these directories cannot join another cluster
//! by mistake.

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use strandline_node::NodeId;
use strandline_node::{NodeInfo, NodeList};
use strandline_server::config::{Config, Origin, split_address};
use strandline_wal::disk::{Disk, RealDisk, SyncMethod};

use super::certificates;
use crate::config::flags::environment;
use crate::error::{Error, Result};

/// Cluster IDs stay below this so that every JSON parser reads them exactly.
const CLUSTER_ID_END: u64 = 1 << 53;
/// The length of the secret in bytes. It is written in hexadecimal.
const SECRET_LEN: usize = 32;
/// Settings that are not copied from the template because each node gets its own value.
const PER_NODE_SETTINGS: [&str; 7] =
    ["dir", "bind", "port", "node-id", "cluster", "cluster-id", "appendfsync"];
/// Settings that name the files of a single node, and so cannot be in the template.
const NODE_FILE_SETTINGS: [&str; 2] = ["cluster-tls-cert", "cluster-tls-key"];

/// Create a cluster: a data directory and a configuration file for each node.
#[derive(Debug, Args)]
pub(crate) struct InitArgs {
    /// The nodes, as 1=HOST:PORT@PEERPORT,2=...,3=...+witness. The default is the `cluster`
    /// setting.
    #[arg(value_name = "NODES")]
    nodes: Option<String>,
    /// A configuration file with settings for every node.
    #[arg(long, value_name = "FILE", env = "STRANDLINE_CONFIG")]
    config: Option<PathBuf>,
    /// The directory in which to create the nodes' files.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Generate test certificates and use TLS between the nodes.
    #[arg(long)]
    tls: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The description of a cluster to create.
#[derive(Debug)]
pub(crate) struct ClusterSpec {
    /// The parent directory of all files.
    pub(crate) dir: PathBuf,
    /// The nodes, in the syntax of the `cluster` setting.
    pub(crate) nodes: String,
    /// Additional settings for every node.
    pub(crate) settings: Config,
    /// Whether to generate certificates.
    pub(crate) tls: bool,
}

/// A cluster that has been prepared.
#[derive(Debug)]
pub(crate) struct PreparedCluster {
    /// The cluster ID.
    pub(crate) cluster_id: u64,
    /// The nodes in ID spec.
    pub(crate) nodes: Vec<PreparedNode>,
    /// Whether all nodes are on this machine.
    is_loopback: bool,
    /// Files that every node needs: the secret or the CA certificate.
    shared: Vec<PathBuf>,
}

/// The files of one prepared node.
#[derive(Debug)]
pub(crate) struct PreparedNode {
    node: NodeInfo,
    dir: PathBuf,
    /// The path of its configuration file.
    pub(crate) config: PathBuf,
}

pub(super) fn init(args: &InitArgs) -> Result<bool> {
    let settings = Config::load(args.config.as_deref(), environment())?;
    let Some(nodes) = args.nodes.clone().or(settings.cluster.clone()) else {
        let reason = "name the nodes, as 1=HOST:PORT@PEERPORT,2=...,3=..., or a file that \
                has them with --config";
        return Err(Error::Usage { reason: reason.into() });
    };
    let has_password = settings.requirepass.is_some() || settings.insecure;
    let prepared = prepare(ClusterSpec { dir: args.dir.clone(), nodes, settings, tls: args.tls })?;
    match args.json {
        true => outln!("{}", prepared.json()),
        false => out!("{}", prepared.text(args.tls, has_password)),
    }
    Ok(true)
}

/// Creates the directories and files of a new cluster.
///
/// # Errors
///
/// Fails without creating anything if one of the paths already exists. Also fails on an I/O error.
pub(crate) fn prepare(spec: ClusterSpec) -> Result<PreparedCluster> {
    let usage = |reason: String| Error::Usage { reason };
    let first = spec.nodes.split('=').next().and_then(|id| id.trim().parse().ok()).unwrap_or(0);
    let nodes = NodeList::parse(first, &spec.nodes).map_err(|error| usage(error.to_string()))?;
    let settings = &spec.settings;
    let mut given = settings.all().filter(|(_, value, _)| !value.is_empty());
    if let Some((name, ..)) = given.find(|(name, ..)| NODE_FILE_SETTINGS.contains(name)) {
        return Err(usage(format!(
            "{name} differs between nodes: remove it and use --tls, or set it in each node's file"
        )));
    }
    let dir = std::path::absolute(&spec.dir).map_err(|source| Error::Path {
        operation: "find directory",
        path: spec.dir.clone(),
        source,
    })?;
    let files = Files { dir: dir.clone() };
    files.check(&nodes)?;
    let disk = RealDisk::open(&dir, Some(SyncMethod::PortableFsync))?;
    disk.create_dir_all(&dir)?;
    let cluster_id = random_cluster_id()?;
    let mut shared = Vec::new();
    let ids: Vec<u64> = nodes.all().map(|node| node.id.0).collect();
    if spec.tls {
        certificates::make_in(&files.certificates(), &ids)?;
        shared.push(files.certificates().join("authority.pem"));
    } else if !nodes.is_loopback() && settings.cluster_secret_file.is_none() {
        write(&files.secret(), &format!("{}\n", random_secret()?), 0o600)?;
        shared.push(files.secret());
    }
    let mut prepared = Vec::new();
    for node in nodes.all() {
        let (data, config) = (files.data(node.id), files.config(node.id));
        strandline_replication::prepare(&disk, &data, cluster_id, node.id)?;
        write(&config, &files.settings_of(node, &nodes, cluster_id, &spec), 0o600)?;
        prepared.push(PreparedNode { node: node.clone(), dir: data, config });
    }
    disk.sync_dir(&dir)?;
    Ok(PreparedCluster { cluster_id, nodes: prepared, is_loopback: nodes.is_loopback(), shared })
}

/// The layout of the output directory.
struct Files {
    dir: PathBuf,
}

impl Files {
    fn data(&self, id: NodeId) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    fn config(&self, id: NodeId) -> PathBuf {
        self.dir.join(format!("node-{id}.toml"))
    }

    fn secret(&self) -> PathBuf {
        self.dir.join("secret")
    }

    fn certificates(&self) -> PathBuf {
        self.dir.join("certificates")
    }

    /// Fails if any file that would be created already exists.
    fn check(&self, nodes: &NodeList) -> Result<()> {
        for node in nodes.all() {
            let dir = self.data(node.id);
            if let Some(found) = first_name(&dir)? {
                // If the directory belongs to a cluster, name that cluster in the error.
                let disk = RealDisk::open(&dir, Some(SyncMethod::PortableFsync))?;
                if let Some((cluster, id)) = strandline_replication::identity(&disk, &dir)? {
                    let prepared = strandline_replication::Error::AlreadyInitialized {
                        path: dir,
                        cluster,
                        id,
                    };
                    return Err(prepared.into());
                }
                return Err(Error::Occupied { path: dir, found });
            }
        }
        let configs = nodes.all().map(|node| self.config(node.id));
        for path in configs.chain([self.secret(), self.certificates()]) {
            if path.symlink_metadata().is_ok() {
                return Err(Error::Occupied { path, found: String::new() });
            }
        }
        Ok(())
    }

    /// Returns the contents of a node's configuration file.
    fn settings_of(
        &self,
        node: &NodeInfo,
        nodes: &NodeList,
        cluster_id: u64,
        spec: &ClusterSpec,
    ) -> String {
        let (id, dir) = (node.id, self.data(node.id));
        let list: Vec<String> = nodes.all().map(NodeInfo::to_string).collect();
        let mut text = format!("# Node {id} of cluster {cluster_id}.\n");
        let mut set = |name: &str, value: &str| {
            let value = toml::Value::String(value.to_owned());
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{name} = {value}");
        };
        set("dir", &dir.to_string_lossy());
        set("listen", &listen_address(&node.address));
        set("node-id", &id.to_string());
        set("cluster-id", &cluster_id.to_string());
        set("cluster", &list.join(","));
        if spec.tls {
            let certificate = |name: String| self.certificates().join(name);
            let files = [
                ("cluster-tls-cert", format!("node-{id}.pem")),
                ("cluster-tls-key", format!("node-{id}.key")),
                ("cluster-tls-ca", "authority.pem".to_owned()),
            ];
            for (name, file) in files {
                set(name, &certificate(file).to_string_lossy());
            }
        } else if !nodes.is_loopback() && spec.settings.cluster_secret_file.is_none() {
            set("cluster-secret-file", &self.secret().to_string_lossy());
        }
        for (name, value, origin) in spec.settings.all() {
            if *origin != Origin::Default && !PER_NODE_SETTINGS.contains(&name) {
                set(name, &value);
            }
        }
        text
    }
}

/// Returns the address to listen on for an advertised one. A host name may not resolve yet, or may
/// resolve to a loopback or translated address, so it becomes the wildcard.
fn listen_address(advertised: &str) -> String {
    match split_address(advertised) {
        Some((host, port)) if host != "localhost" && host.parse::<IpAddr>().is_err() => {
            format!("0.0.0.0:{port}")
        }
        _ => advertised.to_owned(),
    }
}

/// Returns the name of some entry in `dir`, or `None` if it is empty or missing. The `lost+found`
/// of a new file system does not count.
fn first_name(dir: &Path) -> Result<Option<String>> {
    let refused = |source| Error::Path { operation: "read directory", path: dir.into(), source };
    let names = match fs::read_dir(dir) {
        Ok(names) => names,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(refused(error)),
    };
    for name in names {
        let name = name.map_err(refused)?.file_name();
        if name != "lost+found" {
            return Ok(Some(name.to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

/// Creates a new file and syncs it.
fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    let refused = |operation| move |source| Error::Path { operation, path: path.into(), source };
    let mut options = fs::OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(path);
    let mut file = file.map_err(refused("create file"))?;
    file.write_all(text.as_bytes()).map_err(refused("write"))?;
    file.sync_all().map_err(refused("sync"))
}

fn random_bytes() -> Result<[u8; SECRET_LEN]> {
    let mut bytes = [0; SECRET_LEN];
    let filled = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
    let what = "random bytes";
    match filled.map_err(std::io::Error::from) {
        // `getrandom` never returns a short read for a buffer this small.
        Ok(SECRET_LEN) => Ok(bytes),
        Ok(_) => Err(Error::System { what, source: std::io::ErrorKind::UnexpectedEof.into() }),
        Err(source) => Err(Error::System { what, source }),
    }
}

/// Returns a random cluster ID that differs from the default ID.
fn random_cluster_id() -> Result<u64> {
    let bytes = random_bytes()?;
    let (first, _) = bytes.split_first_chunk().expect("the array has more than eight bytes");
    let unnamed = strandline_replication::group::ClusterId::DEFAULT.0;
    Ok((u64::from_le_bytes(*first) % CLUSTER_ID_END).max(unnamed + 1))
}

fn random_secret() -> Result<String> {
    Ok(random_bytes()?.iter().fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    }))
}

impl PreparedNode {
    /// Returns the shell command that starts this node.
    fn command(&self) -> String {
        let path = self.config.display().to_string();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-+".contains(&byte);
        match path.bytes().all(is_plain) {
            true => format!("strandline serve --config {path}"),
            false => format!("strandline serve --config '{}'", path.replace('\'', "'\\''")),
        }
    }
}

impl PreparedCluster {
    /// Returns the shell command that shows the cluster's status.
    fn status_command(&self) -> String {
        let address = self.nodes.first().map_or("", |prepared| &prepared.node.address);
        format!("strandline cluster status --node {address}")
    }

    fn json(&self) -> serde_json::Value {
        let nodes = self.nodes.iter().map(|prepared| {
            serde_json::json!({
                "id": prepared.node.id.0,
                "address": prepared.node.address,
                "dir": prepared.dir.display().to_string(),
                "config": prepared.config.display().to_string(),
                "command": prepared.command(),
            })
        });
        let shared = self.shared.iter().map(|path| path.display().to_string());
        serde_json::json!({
            "cluster_id": self.cluster_id,
            "nodes": nodes.collect::<Vec<_>>(),
            "shared_files": shared.collect::<Vec<_>>(),
            "status_command": self.status_command(),
        })
    }

    fn text(&self, tls: bool, has_password: bool) -> String {
        let mut lines = vec![format!(
            "cluster {} is prepared; start all of its nodes so that they can elect a leader:",
            self.cluster_id
        )];
        lines.extend(self.nodes.iter().map(|prepared| format!("  {}", prepared.command())));
        lines.push("then check it with:".into());
        lines.push(format!("  {}", self.status_command()));
        if !self.is_loopback {
            let mut files = vec!["node-N".to_owned(), "node-N.toml".into()];
            if tls {
                files.extend(["node-N.pem", "node-N.key"].map(str::to_owned));
            }
            files.extend(self.shared.iter().map(|path| path.display().to_string()));
            lines.push(format!(
                "copy these to the machine of node N, and adjust the paths in node-N.toml: {}",
                files.join(", ")
            ));
            if !has_password {
                lines.push(
                    "clients can connect from other machines: put requirepass = \"...\" into \
                     each node-N.toml"
                        .into(),
                );
            }
        }
        if !tls {
            lines.push(
                "peer links are not encrypted: use --tls, or generate certificates with \
                 strandline cluster certificates"
                    .into(),
            );
        }
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(dir: &Path, nodes: &str) -> ClusterSpec {
        let mut settings = Config::default();
        settings.set("maxclients", "77", Origin::Command).unwrap();
        ClusterSpec { dir: dir.into(), nodes: nodes.into(), settings, tls: false }
    }

    const NODES: &str = "3=c.example:1@2+witness,1=a.example:1@2,2=b.example:1@2";

    #[test]
    fn each_node_gets_a_directory_and_a_valid_configuration() {
        let temp = tempfile::tempdir().unwrap();
        let prepared = prepare(spec(temp.path(), NODES)).unwrap();
        assert!(prepared.cluster_id > 1);
        let disk = RealDisk::open(temp.path(), Some(SyncMethod::PortableFsync)).unwrap();
        for (prepared_node, id) in prepared.nodes.iter().zip(1..) {
            let found = strandline_replication::identity(&disk, &prepared_node.dir).unwrap();
            assert_eq!(found, Some((prepared.cluster_id, NodeId(id))));
            let config = Config::load(Some(&prepared_node.config), std::iter::empty()).unwrap();
            assert_eq!((config.node_id, config.cluster_id), (id, prepared.cluster_id));
            assert_eq!((config.port, config.maxclients), (1, 77));
            let nodes = NodeList::parse(id, config.cluster.as_ref().unwrap()).unwrap();
            assert!(nodes.get(NodeId(3)).unwrap().is_witness);
            strandline_node::Secret::load(config.cluster_secret_file.as_deref().unwrap()).unwrap();
        }
        let text = prepared.text(false, false);
        assert!(
            text.contains(&prepared.nodes[2].command()) && text.contains("requirepass"),
            "{text}"
        );
        assert_eq!(prepared.json()["nodes"].as_array().unwrap().len(), 3);
    }

    #[test]
    fn an_existing_file_prevents_any_change() {
        let temp = tempfile::tempdir().unwrap();
        let prepared = prepare(spec(temp.path(), NODES)).unwrap();
        let again = prepare(spec(temp.path(), NODES)).unwrap_err();
        let cluster = prepared.cluster_id;
        let Error::Replica(strandline_replication::Error::AlreadyInitialized {
            cluster: found,
            ..
        }) = &again
        else {
            panic!("{again}");
        };
        assert_eq!(*found, cluster);
        let other = tempfile::tempdir().unwrap();
        fs::create_dir(other.path().join("node-2")).unwrap();
        fs::write(other.path().join("node-2/letters"), "dear").unwrap();
        let refused = prepare(spec(other.path(), NODES)).unwrap_err();
        assert!(
            matches!(&refused, Error::Occupied { found, .. } if found == "letters"),
            "{refused}"
        );
        assert_eq!(fs::read_dir(other.path()).unwrap().count(), 1);
        fs::remove_dir_all(other.path().join("node-2")).unwrap();
        fs::write(other.path().join("node-3.toml"), "").unwrap();
        let refused = prepare(spec(other.path(), NODES)).unwrap_err();
        assert!(matches!(&refused, Error::Occupied { found, .. } if found.is_empty()), "{refused}");
        assert_eq!(fs::read_dir(other.path()).unwrap().count(), 1);
    }

    #[test]
    fn an_invalid_node_list_is_a_usage_error() {
        let temp = tempfile::tempdir().unwrap();
        for nodes in ["", "1=a:1", "1=a:1@2,1=b:1@2"] {
            let refused = prepare(spec(temp.path(), nodes)).unwrap_err();
            assert!(matches!(refused, Error::Usage { .. }), "{refused}");
        }
        let mut named = spec(temp.path(), NODES);
        named.settings.set("cluster-tls-key", "k", Origin::Command).unwrap();
        assert!(matches!(prepare(named).unwrap_err(), Error::Usage { .. }));
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
    }

    #[cfg(feature = "tls")]
    #[test]
    fn with_tls_each_node_has_its_certificate() {
        let temp = tempfile::tempdir().unwrap();
        let prepared = prepare(ClusterSpec { tls: true, ..spec(temp.path(), NODES) }).unwrap();
        for node in &prepared.nodes {
            let config = Config::load(Some(&node.config), std::iter::empty()).unwrap();
            let files = [&config.cluster_tls_cert, &config.cluster_tls_key, &config.cluster_tls_ca];
            let files = files.map(|file| file.as_deref().unwrap());
            strandline_node::transport::tls::Tls::load(files[0], files[1], files[2]).unwrap();
        }
    }
}
