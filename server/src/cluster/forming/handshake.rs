//! `HANDSHAKE`: the requests between two nodes that are not yet peers. See
//! `docs/format/cluster-meet.md`.
//!
//! A peer link needs a cluster id and node ids, which is what these requests establish. They
//! therefore use the client port, and prove knowledge of the cluster secret in the same way as a
//! link: each side signs its message together with a fresh nonce from the other. Without a secret,
//! the caller logs in as the user who has sent `CLUSTER MEET`.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_client::{Connection, Login, Options, Reply as Received};
use strandline_node::Secret;
use strandline_redis::resp::{Args, Reply};
use strandline_replication::cluster::{NodeEntry, SlotSet};

use crate::config::Config;
use crate::state::cluster::membership_file::{Member, random_hex};

const VERSION: &[u8] = b"1";
const NONCE_LEN: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest reply. The list of the largest cluster fits.
const REPLY_LEN_MAX: usize = 1 << 20;
/// The longest argument that a server accepts before authentication.
const PIECE_LEN: usize = 16 << 10;

const WRONG_SECRET: &str = "the nodes have different cluster secrets, or only one of them has one; \
     give both the same --cluster-secret-file";

/// A request to another node.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Asks for the node's identity.
    Describe,
    /// Asks the node to add the sender to its cluster, which it founds if necessary.
    Admit { id: Option<u64>, entry: Box<NodeEntry>, slots: SlotSet },
    /// Asks a node without a cluster to join the one at this client address.
    Invite { address: String },
}

/// The answer to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Response {
    /// The node's name, whether it belongs to a cluster, its setting `node-id`, and whether it uses
    /// TLS on its peer port.
    Described { name: String, is_member: bool, id: Option<u64>, has_certificate: bool },
    /// The sender's place in the cluster.
    Admitted(Member),
    /// The node has joined.
    Joined,
    /// The node is itself in the middle of a `CLUSTER MEET`.
    Busy,
    /// The request was refused for this reason.
    Refused(String),
}

/// The nonces of one request.
#[derive(Debug)]
pub(crate) struct Challenge {
    caller: Vec<u8>,
    callee: Vec<u8>,
}

impl Challenge {
    fn parts<'a>(&'a self, role: &'a str, body: &'a [u8]) -> [&'a [u8]; 4] {
        [role.as_bytes(), &self.caller, &self.callee, body]
    }

    fn sign(&self, secret: Option<&Secret>, role: &str, body: &[u8]) -> Vec<u8> {
        secret.map(|secret| secret.sign(&self.parts(role, body)).to_vec()).unwrap_or_default()
    }

    fn verify(&self, secret: Option<&Secret>, role: &str, body: &[u8], tag: &[u8]) -> bool {
        secret.map_or(tag.is_empty(), |secret| secret.verify(&self.parts(role, body), tag))
    }

    /// Answers `HANDSHAKE version nonce`.
    pub(super) fn begin(args: Args<'_>, reply: &mut Reply<'_>) -> Result<Challenge, String> {
        if args.at(1) != VERSION {
            return Err("HANDSHAKE is internal, or the nodes run incompatible versions".into());
        }
        let callee = random_hex(NONCE_LEN).into_bytes();
        reply.bulk(&callee);
        Ok(Challenge { caller: args.at(2).to_vec(), callee })
    }

    /// Checks and decodes `HANDSHAKE tag piece [piece ...]`.
    pub(super) fn open(&self, secret: Option<&Secret>, args: Args<'_>) -> Result<Request, String> {
        let body = args.from(2).collect::<Vec<_>>().concat();
        if !self.verify(secret, "meet request", &body, args.at(1)) {
            return Err(WRONG_SECRET.into());
        }
        serde_json::from_slice(&body).map_err(|error| format!("the request is malformed: {error}"))
    }

    /// Writes the signed response.
    pub(super) fn answer(
        self,
        secret: Option<&Secret>,
        response: &Response,
        reply: &mut Reply<'_>,
    ) {
        let body = serde_json::to_vec(response).expect("a response can be serialized");
        reply.array(2);
        reply.bulk(&self.sign(secret, "meet response", &body));
        reply.bulk(&body);
    }
}

/// Returns the socket address of `HOST:PORT`. It may block.
pub(super) fn resolve(address: &str) -> io::Result<SocketAddr> {
    address.to_socket_addrs()?.next().ok_or_else(|| io::Error::other("the name does not resolve"))
}

/// Sends one request to the node with this client address, and blocks until it answers.
pub(super) fn call(
    config: &Config,
    address: &str,
    secret: Option<&Secret>,
    login: Option<&Login>,
    request: &Request,
) -> io::Result<Response> {
    let unexpected = |reply| match reply {
        Received::Error(text) => io::Error::other(text.trim_start_matches("ERR ").to_owned()),
        _ => io::Error::other("it is not a Strandline node"),
    };
    // Such a node announces its TLS port, and so must all the others of its cluster.
    let tls = config.is_tls_only().then(|| config.outgoing_tls());
    let options = Options {
        tls: tls.transpose().map_err(io::Error::other)?,
        connect_timeout: CONNECT_TIMEOUT,
        reply_len_max: REPLY_LEN_MAX,
        ..Options::default()
    };
    let mut connection = Connection::connect(address, &options).map_err(io::Error::other)?;

    // A new node may need no login and not know the user yet, so the handshake decides.
    if let Some(Login { user, password }) = login.filter(|_| secret.is_none()) {
        connection.ask(&[b"AUTH", user.as_deref().unwrap_or(b"default"), password])?;
    }

    let caller = random_hex(NONCE_LEN).into_bytes();
    let challenge = match connection.ask(&[b"HANDSHAKE", VERSION, &caller])? {
        Received::Bulk(callee) => Challenge { caller, callee },
        other => return Err(unexpected(other)),
    };

    let body = serde_json::to_vec(request)?;
    let tag = challenge.sign(secret, "meet request", &body);
    let arguments: Vec<&[u8]> =
        [&b"HANDSHAKE"[..], &tag].into_iter().chain(body.chunks(PIECE_LEN)).collect();
    let reply = connection.ask(&arguments)?;
    let Received::Array(parts) = &reply else { return Err(unexpected(reply)) };
    match &parts[..] {
        [Received::Bulk(tag), Received::Bulk(body)]
            if challenge.verify(secret, "meet response", body, tag) =>
        {
            Ok(serde_json::from_slice(body)?)
        }
        _ => Err(io::Error::other(WRONG_SECRET)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_signature_holds_for_one_secret_role_and_pair_of_nonces() {
        let [secret, other] = [[b'a'; 16], [b'b'; 16]].map(|bytes| Secret::new(&bytes).ok());
        let challenge =
            |callee: &[u8]| Challenge { caller: b"1".to_vec(), callee: callee.to_vec() };
        let tag = challenge(b"2").sign(secret.as_ref(), "meet request", b"body");
        assert!(challenge(b"2").verify(secret.as_ref(), "meet request", b"body", &tag));
        assert!(!challenge(b"3").verify(secret.as_ref(), "meet request", b"body", &tag));
        assert!(!challenge(b"2").verify(secret.as_ref(), "meet response", b"body", &tag));
        assert!(!challenge(b"2").verify(secret.as_ref(), "meet request", b"body", b""));
        assert!(!challenge(b"2").verify(other.as_ref(), "meet request", b"body", &tag));
        assert!(!challenge(b"2").verify(None, "meet request", b"body", &tag));
    }

    #[test]
    fn bodies_have_the_documented_form() {
        let requests = json!([
            "Describe",
            {"Admit": {"id": 2, "slots": [[0, 9]], "entry": {
                "address": "a:1", "peer_address": "a:2", "has_moved": false, "is_witness": false,
                "is_proxy": false, "zone": "", "is_draining": false, "name": "n", "replicates": 1,
                "directory": 7,
            }}},
            {"Invite": {"address": "a:1"}},
        ]);
        assert_eq!(json!(Vec::<Request>::deserialize(&requests).unwrap()), requests);

        let responses = json!([
            {"Described": {"name": "n", "is_member": true, "id": null, "has_certificate": false}},
            {"Admitted": {"node": 2, "cluster": 5, "nodes": "1=a:1@2", "is_founder": false}},
            "Joined",
            "Busy",
            {"Refused": "no"},
        ]);
        assert_eq!(json!(Vec::<Response>::deserialize(&responses).unwrap()), responses);
    }
}
