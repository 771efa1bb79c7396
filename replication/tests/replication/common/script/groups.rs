//! The commands of scenarios in which [`Groups`] follow a cluster map.
//!
//! The runner in the parent module passes each command that it does not know to `execute`, split
//! into words. `Names` resolves the script's variables to node ids. In `recover`, `seed` is the
//! surviving node from whose log the group is rebuilt.

use strandline_replication::RaftReplica;
use strandline_replication::cluster::MapChange;
use strandline_replication::group::NodeId;

use super::{Names, Subject, setting};
use crate::common::groups::{GROUP, Groups};

impl Subject for Groups {
    /// Takes the number of nodes, and optionally `witness=NODE`.
    fn start(arguments: &[&str], names: &Names) -> Self {
        let witnesses = arguments[1..].iter().map(|word| names.get(setting(word).1));
        Groups::start(names.get(arguments[0]), &Vec::from_iter(witnesses))
    }

    fn execute(&mut self, words: &[&str], names: &mut Names) -> String {
        match *words {
            ["settle"] => self.settle(),
            ["heal"] => self.apart.clear(),
            ["prefer-none"] => {
                self.change(&MapChange::SetPreferredLeader { group: GROUP, node: None });
            }
            ["drop-messages"] => self.queue.clear(),
            ["write", id, key] => assert!(self.write(names.get(id), key.as_bytes())),
            ["fail-to-write", id] => assert!(!self.write(names.get(id), b"forked")),
            ["recover", seed] => self.recover(names.get(seed), &[]),
            ["recover", seed, "with", others] => self.recover(names.get(seed), &names.list(others)),
            [verb, nodes] => {
                for id in names.list(nodes) {
                    act(self, verb, id);
                }
            }
            _ => panic!("unknown command"),
        }
        String::new()
    }

    fn figure(&self, name: &str, argument: u64) -> Option<u64> {
        match name {
            "preferred_leader" => Some(self.plan().preferred_leader.unwrap_or_default().0),
            "map_lists" => Some(self.map.hosts(GROUP, NodeId(argument)).into()),
            _ => None,
        }
    }

    fn nodes(&self) -> Vec<u64> {
        self.disks.keys().copied().collect()
    }

    fn running(&self, id: u64) -> Option<&RaftReplica> {
        self.running.get(&id).map(|member| member.replica())
    }

    fn leader(&self) -> Option<u64> {
        self.leader()
    }

    fn round(&mut self) {
        self.rounds(1);
    }

    fn advance(&mut self) {
        self.advance();
    }

    fn write(&mut self) {
        let leader = self.leader().unwrap();
        assert!(self.write(leader, &self.status(leader).last.0.to_le_bytes().repeat(125)));
    }
}

/// Executes a command whose only argument is a node.
fn act(groups: &mut Groups, verb: &str, id: u64) {
    match verb {
        "open" => groups.open(id),
        "kill" => groups.stop(id),
        "power-cut" => {
            groups.disks[&id].power_cut();
            groups.running.remove(&id);
        }
        "wipe" => drop(groups.wipe(id)),
        "lose-log" => {
            groups.stop(id);
            crate::common::remove_files(&groups.disks[&id], "/log/");
            groups.open(id);
        }
        "flush" => groups.running[&id].replica().engine().flush().unwrap(),
        "set-apart" => _ = groups.apart.insert(id),
        "add" => groups.add(id),
        "remove" => groups.remove(id),
        "transfer-to" => groups.transfer(id),
        "prefer" => {
            let node = Some(NodeId(id));
            groups.change(&MapChange::SetPreferredLeader { group: GROUP, node });
        }
        _ => panic!("unknown command"),
    }
}
