//! [`Caller`]: makes calls to other nodes, and holds what this node says about itself in them.
//!
//! A *call* is one request and one answer on a connection of its own. Nodes use calls to found and
//! join a cluster, and to check each other's identity. Both sides send an *introduction*, which has
//! the node's addresses, its `join` setting and its membership. The same `Caller` serves a node
//! before and after it has joined a cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Mutex;
use std::time::Duration;

use strandline_replication::cluster::joining::{
    Answer, Call, Introduction, Purpose, Standing, Verdict,
};
use strandline_replication::cluster::{ClusterMap, NodeEntry};
use strandline_replication::group::NodeId;
use tokio::sync::SetOnce;

use crate::logins::Attempt;
use crate::platform::clock::Randomness;
use crate::platform::net;
use crate::sync::lock;
use crate::transport::link::Error;
use crate::transport::{NO_NODE, Security, calls};
use crate::{NodeOptions, PasswordSource};

/// The timeout of a call that the other node answers without changing anything, such as `Look`.
pub(crate) const LOOK_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout of a request for admission. The other node must call this one back and change the
/// cluster map before it answers.
pub(crate) const ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

/// A node's addresses, `join` setting and credentials.
#[derive(Debug)]
pub(crate) struct Caller {
    /// A random number that identifies this process among all that have run as this node.
    run_id: u64,
    entry: Mutex<NodeEntry>,
    /// Whether the host in `entry` is only a guess, which a connection may correct.
    is_host_unknown: bool,
    join: Vec<String>,
    security: Security,
    /// Whether passwords protect admission to the cluster, for lack of a cluster secret and TLS.
    uses_passwords: bool,
    passwords: SetOnce<PasswordSource>,
}

impl Caller {
    pub(crate) fn new(options: &NodeOptions, security: Security) -> Caller {
        Caller {
            run_id: Randomness::new().draw(),
            entry: Mutex::new(options.entry.clone()),
            is_host_unknown: options.is_host_unknown,
            join: options.join.clone(),
            uses_passwords: options.has_passwords && !security.is_authenticated(),
            passwords: SetOnce::new(),
            security,
        }
    }

    pub(crate) fn run_id(&self) -> u64 {
        self.run_id
    }

    pub(crate) fn join(&self) -> &[String] {
        &self.join
    }

    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    pub(crate) fn set_passwords(&self, source: PasswordSource) {
        assert!(self.passwords.set(source).is_ok(), "a node has one source of passwords");
    }

    pub(crate) fn entry(&self) -> NodeEntry {
        lock(&self.entry).clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut NodeEntry)) {
        change(&mut lock(&self.entry));
    }

    pub(crate) fn introduce(&self, standing: Standing) -> Introduction {
        Introduction { run_id: self.run_id, entry: self.entry(), join: self.join.clone(), standing }
    }

    /// If the node's host is not configured, takes it from `known`, the node's entry in the saved
    /// map. An IP address that this machine no longer has is not taken.
    pub(crate) fn resume_host(&self, known: &NodeEntry) {
        let (host, _) = known.peer_address.rsplit_once(':').unwrap_or_default();
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        if self.is_host_unknown && !ip.is_ok_and(|ip| !net::is_local(ip)) {
            set_host(&mut lock(&self.entry), host);
        }
    }

    /// If the node's host is not configured and is still a loopback address, replaces it by
    /// `local`, this machine's address on a trusted connection.
    pub(crate) fn learn_host(&self, local: IpAddr) {
        let mut entry = lock(&self.entry);
        let is_guess = self.is_host_unknown && entry.info(NO_NODE).is_loopback();
        if is_guess && local != Ipv4Addr::LOCALHOST {
            let host = if local.is_ipv6() { format!("[{local}]") } else { local.to_string() };
            set_host(&mut entry, &host);
        }
    }

    /// Calls the node at `address`. `own` is this node's id, or 0 if it has none yet.
    pub(crate) async fn call(
        &self,
        address: &str,
        own: NodeId,
        purpose: Purpose,
        within: Duration,
        standing: impl FnOnce() -> Standing,
    ) -> Result<Answer, Error> {
        if !self.security.allows(address) {
            return Err(Error::Unauthenticated);
        }

        let passwords = self.passwords_for(&purpose).await;
        let request = |local| {
            self.learn_host(local);
            let from = self.introduce(standing());
            let mut call = Call { from, purpose, proof: Vec::new(), dialled: address.to_owned() };
            if let Some(passwords) = passwords {
                call.proof = passwords.prove(&call);
            }
            call.encode()
        };
        let response = calls::call(address, &self.security, own, within, request).await?;
        Answer::decode(&response).map_err(|error| Error::Call(error.to_string()))
    }

    /// Decodes a call that has arrived at the address `local` of this machine.
    pub(crate) fn receive(&self, request: &[u8], local: IpAddr) -> Option<Call> {
        self.learn_host(local);
        Call::decode(request).inspect_err(|error| tracing::debug!(%error, "dropped a call")).ok()
    }

    /// Returns the refusal of a request for admission that proves none of this node's passwords.
    /// `map` is that of this node's cluster, if it has one.
    pub(crate) async fn check_password(
        &self,
        call: &Call,
        map: Option<&ClusterMap>,
    ) -> Option<Verdict> {
        let source = self.passwords_for(&call.purpose).await?;
        if map.is_some_and(|map| source.admits_founder(call, map)) {
            return None;
        }
        let Some(passwords) = (source.current)(map) else {
            return Some(Verdict::Busy("it has not loaded its users yet".into()));
        };
        if !passwords.is_required {
            return None;
        }
        let is_proved = passwords.admit(call);

        // These calls could be used to guess the password of the user `default`, so they are
        // delayed like its logins. Without a cluster secret or TLS, the peer port listens only on
        // loopback. `Logins` never locks that address out, so only the delay is needed here.
        let address = Ipv4Addr::LOCALHOST.into();
        let attempt = Attempt { port: "peer", address, name: b"default", is_user: true };
        let (_, delay) = self.security.logins.judge(attempt, is_proved);
        tokio::time::sleep(delay).await;

        let reason = "it requires a password; start the new node with the cluster's password as its \
                      requirepass, or with the same aclfile, or give all nodes a cluster secret";
        (!is_proved).then(|| Verdict::Refused(reason.into()))
    }

    /// Waits for the passwords, if a call with this purpose needs them.
    async fn passwords_for(&self, purpose: &Purpose) -> Option<&PasswordSource> {
        let is_needed = self.uses_passwords && matches!(purpose, Purpose::Join | Purpose::Meet);
        if is_needed { Some(self.passwords.wait().await) } else { None }
    }
}

fn set_host(entry: &mut NodeEntry, host: &str) {
    for address in [&mut entry.address, &mut entry.peer_address] {
        if let Some((_, port)) = address.rsplit_once(':') {
            *address = format!("{host}:{port}");
        }
    }
}
