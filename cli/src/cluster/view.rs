//! Queries a node for its view of the cluster.

use std::collections::BTreeMap;
use std::fmt;

use strandline_client::Reply;

use super::Target;
use crate::error::{Error, Result};
use crate::harness::access::Access;

/// The fields of `INFO replication`.
pub(super) type Fields = BTreeMap<String, String>;

/// One node, as `MEMBER LIST` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Member(BTreeMap<String, String>);

impl Member {
    /// Parses a line of `MEMBER LIST`.
    pub(super) fn read(line: &str) -> Member {
        Member(parts(line))
    }

    /// Parses one element of the reply to `MEMBER`.
    pub(super) fn from_reply(line: &Reply) -> Option<Member> {
        let Reply::Bulk(text) = line else { return None };
        Some(Member::read(&String::from_utf8_lossy(text)))
    }

    /// Returns a field, or an empty string if the queried node does not know it.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns a numeric field.
    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.0.get(name)?.parse().ok()
    }
}

impl fmt::Display for Member {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match (self.get("leads"), self.get("role")) {
            ("1", _) => "leader",
            (_, "none") => "non-member",
            (_, role) => role,
        };
        write!(out, "node {:<6} {:<10} {}", self.get("id"), role, self.get("address"))?;
        if let Some(entries) = self.number("lag_entries") {
            let (bytes, ms) = (self.get("lag_bytes"), self.get("lag_ms"));
            write!(
                out,
                " {}, {entries} entries, {bytes} bytes, {ms} ms behind",
                self.get("state")
            )?;
        }
        if let (Some(sent), Some(all)) =
            (self.number("snapshot_sent"), self.number("snapshot_bytes"))
        {
            write!(out, ", snapshot {}%", sent * 100 / all.max(1))?;
        }
        if self.get("state_corrupt") == "1" {
            write!(out, ", its state is corrupt")?;
        }
        match self.get("recovery_status") {
            "" | "normal" => Ok(()),
            recovery_status => write!(out, ", {recovery_status}"),
        }
    }
}

/// Returns the members according to the leader, or according to the queried node if it knows no
/// leader.
pub(super) fn members(target: &Target) -> Result<Vec<Member>> {
    let own = fields(&target.node, &target.access)?;
    let address = leader_address(&own).unwrap_or_else(|| target.node.clone());
    let mut connection = target.access.connect(&address)?;
    let reply = connection
        .ask(&[b"MEMBER", b"LIST"])
        .map_err(|source| Error::Connection { address, source })?;
    let Reply::Array(lines) = reply else {
        return Err(Error::UnexpectedReply { command: "MEMBER LIST", reply: format!("{reply:?}") });
    };
    Ok(lines.iter().filter_map(Member::from_reply).collect())
}

/// Returns the leader's `INFO replication`, or that of the queried node if it knows no leader.
pub(super) fn leader_fields(target: &Target) -> Result<Fields> {
    let own = fields(&target.node, &target.access)?;
    match leader_address(&own) {
        Some(address) => fields(&address, &target.access),
        None => Ok(own),
    }
}

/// Returns the leader's address from the `INFO replication` of a follower or a forward port.
pub(super) fn leader_address(fields: &Fields) -> Option<String> {
    if let Some(address) = fields.get("leader_address") {
        return Some(address.clone());
    }

    let (host, port) = (fields.get("master_host")?, fields.get("master_port")?);
    (!host.is_empty()).then(|| format!("{host}:{port}"))
}

pub(super) fn fields(address: &str, access: &Access) -> Result<Fields> {
    let mut connection = access.connect(address)?;
    let reply = connection
        .ask(&[b"INFO", b"replication"])
        .map_err(|source| Error::Connection { address: address.into(), source })?;
    let Reply::Bulk(text) = reply else {
        return Err(Error::UnexpectedReply {
            command: "INFO replication",
            reply: format!("{reply:?}"),
        });
    };
    let text = String::from_utf8_lossy(&text).into_owned();
    let pairs = text.lines().filter_map(|line| line.split_once(':'));
    Ok(pairs.map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect())
}

/// Splits a line of `MEMBER LIST` into its fields.
fn parts(line: &str) -> BTreeMap<String, String> {
    let pairs = line.split(',').filter_map(|part| part.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_a_member_line_into_fields() {
        let parts = parts("ip=127.0.0.1,port=7002,state=online,offset=5,lag=0,lag_ms=20");
        assert_eq!(parts["port"], "7002");
        assert_eq!(parts["lag_ms"], "20");
    }

    #[test]
    fn a_follower_names_the_leader_and_a_leader_does_not() {
        let follower = [("master_host", "h"), ("master_port", "1")];
        let fields = |pairs: &[(&str, &str)]| -> Fields {
            pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect()
        };
        assert_eq!(leader_address(&fields(&follower)).as_deref(), Some("h:1"));
        assert_eq!(leader_address(&fields(&[("role", "master")])), None);
        assert_eq!(leader_address(&fields(&[("master_host", ""), ("master_port", "0")])), None);
    }
}
