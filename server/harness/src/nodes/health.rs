//! Decides whether a cluster has healed, from what its nodes say and do.

use std::collections::BTreeSet;
use std::time::Duration;

use strandline_client::{Connection, Options, Reply};

use super::status::{Group, Member, Snapshot};
use super::{Nodes, Port, Topology};
use crate::keys::{TAGS, key_name};

const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Longer than the default `write-timeout-ms`, so that the server normally answers first.
const WRITE_MAX: Duration = Duration::from_millis(1500);
/// The default of `cluster-copies`.
const COPIES: usize = 3;

impl Nodes<'_> {
    /// Returns the groups according to the first node that answers.
    pub(crate) fn groups(&self) -> Vec<Group> {
        self.ids().into_iter().find_map(|id| self.groups_on(id).ok()).unwrap_or_default()
    }

    /// Checks that every node sees all replicas at work, and that it accepts writes.
    pub(crate) fn check_health(&self) -> Result<(), String> {
        if self.topology != Topology::Single {
            for id in self.ids() {
                let groups = self.groups_on(id)?;
                if groups.is_empty() {
                    return Err(format!("node {id} knows no groups"));
                }
                for group in groups {
                    self.check_group(&group).map_err(|problem| {
                        format!("node {id} says that group {} {problem}", group.id)
                    })?;
                }
            }
        }

        let is_sharded = self.topology.is_sharded();
        let is_divided = is_sharded || self.groups().len() > 1;
        for id in self.data_ids() {
            for tag in 0..if is_divided { TAGS } else { 1 } {
                match self.ask(id, &format!("SET {} 1", key_name(tag, "probe")))? {
                    Reply::Error(text) if is_sharded && text.starts_with("MOVED") => {}
                    reply if reply.is_ok() => {}
                    reply => return Err(format!("node {id} answers a write with {reply:?}")),
                }
            }
        }
        Ok(())
    }

    /// Checks that a node's `/readyz` succeeds.
    pub(crate) fn check_ready(&self, id: u64) -> Result<(), String> {
        let answer = self.endpoints.probe(id).unwrap_or_else(|error| Err(error.to_string()));
        answer.map_err(|reason| format!("node {id} is not ready: {reason}"))
    }

    /// Checks that a node's forward port acknowledges a write for each hash tag.
    pub(crate) fn check_serving(&self, id: u64) -> Result<(), String> {
        let address = self.endpoints.address(id, Port::Proxy).to_string();
        let options = Options { timeout: WRITE_MAX, ..Options::default() };
        let mut connection = Connection::connect(&address, &options).map_err(|e| e.to_string())?;

        for tag in 0..TAGS {
            match connection.ask(&[b"SET", key_name(tag, "probe").as_bytes(), b"1"]) {
                Ok(reply) if reply.is_ok() => {}
                Ok(Reply::Error(text)) => return Err(text),
                Ok(reply) => return Err(format!("{reply:?}")),
                Err(error) => return Err(error.to_string()),
            }
        }
        Ok(())
    }

    /// Checks that a new node is a member under the expected id, and has its share of the data.
    pub(crate) fn check_joined(&self, id: u64) -> Result<(), String> {
        let snapshot = self.snapshot(id)?;
        if snapshot.node_id != id {
            return Err(format!("node {id} has the id {}: {}", snapshot.node_id, snapshot.summary));
        }

        match self.ask(id, &format!("MEMBER PROGRESS {id}"))? {
            Reply::Bulk(work) if work.is_empty() => self.check_health(),
            Reply::Bulk(work) => Err(String::from_utf8_lossy(&work).into()),
            reply => Err(format!("node {id} answers MEMBER PROGRESS with {reply:?}")),
        }
    }

    /// Returns the cluster as a node sees it.
    pub(crate) fn snapshot(&self, id: u64) -> Result<Snapshot, String> {
        let reply = self.ask(id, "STATUS")?;
        let json =
            reply.bytes().ok_or_else(|| format!("node {id} answers STATUS with {reply:?}"))?;
        serde_json::from_slice(json).map_err(|error| format!("the STATUS of node {id}: {error}"))
    }

    /// Checks that all nodes have the same data, unless they are meant to have different slots.
    pub(crate) fn check_digests(&self) -> Result<(), String> {
        let mut digests = BTreeSet::new();
        if !self.topology.is_sharded() {
            for id in self.data_ids() {
                match self.ask(id, "DEBUG DIGEST")? {
                    Reply::Status(digest) => digests.insert(digest),
                    reply => return Err(format!("node {id} answers DEBUG DIGEST with {reply:?}")),
                };
            }
        }
        if digests.len() > 1 { Err("the nodes have different data".into()) } else { Ok(()) }
    }

    fn check_group(&self, group: &Group) -> Result<(), String> {
        let is_divided = self.topology.is_sharded() || group.slots.is_some();
        let copies = if is_divided { COPIES } else { self.ids().len() };
        if group.leader_id.is_none() {
            return Err("has no leader".into());
        }
        if group.is_changing_members {
            return Err("is changing its members".into());
        }
        if group.members.len() != copies {
            return Err(format!("has {} members", group.members.len()));
        }
        for Member { node, role, state, is_in_sync } in &group.members {
            if !matches!(role.as_str(), "voter" | "witness") || state != "online" {
                return Err(format!("has node {node} as a {role} that is {state}"));
            }
            if *is_in_sync == Some(false) {
                return Err(format!("does not have node {node} in sync"));
            }
        }
        Ok(())
    }

    fn groups_on(&self, id: u64) -> Result<Vec<Group>, String> {
        Ok(self.snapshot(id)?.groups)
    }

    pub(crate) fn ask(&self, id: u64, command: &str) -> Result<Reply, String> {
        self.ask_words(id, &command.split(' ').collect::<Vec<_>>())
    }

    pub(super) fn ask_words(&self, id: u64, words: &[&str]) -> Result<Reply, String> {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let reply = self.connect(id, ANSWER_MAX)?.ask(&words);
        reply.map_err(|error| format!("node {id} does not answer: {error}"))
    }

    pub(crate) fn connect(&self, id: u64, timeout: Duration) -> Result<Connection, String> {
        let address = self.address(id).to_string();
        let connection = Connection::connect(&address, &Options { timeout, ..Options::default() });
        connection.map_err(|error| format!("node {id} does not answer: {error}"))
    }

    /// Returns whether a node says that it leads. A standalone server does.
    pub(crate) fn leads(&self, id: u64) -> bool {
        self.info(id, "role").is_ok_and(|role| role == "master")
    }

    /// Returns a field of a node's `INFO`.
    pub(crate) fn info(&self, id: u64, name: &str) -> Result<String, String> {
        let field = info_field(&self.ask(id, "INFO")?, name);
        field.ok_or_else(|| format!("node {id} does not report {name}"))
    }
}

/// Returns a field of a reply to `INFO`.
fn info_field(info: &Reply, name: &str) -> Option<String> {
    let value = |line: &str| Some(line.strip_prefix(name)?.strip_prefix(':')?.to_owned());
    String::from_utf8_lossy(info.bytes()?).lines().find_map(value)
}
