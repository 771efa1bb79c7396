//! The commands of scenarios that drive a [`Cluster`] of bare replicas.
//!
//! A proposal is named after its first command, so that a scenario can ask what has become of it.
//!
//! The runner in the parent module passes each command that it does not know to `execute`, split
//! into words. `Names` resolves the script's variables to numbers.

use strandline_disk::simulated::Survival;
use strandline_replication::{
    Body, Event, Member, MemberRole, MembershipChange, RaftReplica, ReplicaId, SnapshotBody,
};

use super::{Names, Subject, setting};
use crate::common::blocked_task::BlockedTask;
use crate::common::{
    Cluster, corrupt_log, corrupt_state, group_file, options, remove_files, set, voters,
};

pub struct Replicas {
    cluster: Cluster,
    seed: u64,
    blocked: Option<BlockedTask>,
}

impl Subject for Replicas {
    /// Takes the first members and their settings, which include `seed` and maybe `witness`.
    fn start(arguments: &[&str], names: &Names) -> Self {
        let given = |name| arguments[1..].iter().find_map(|word| word.strip_prefix(name));
        let seed = names.get(given("seed=").expect("`start` needs a seed"));
        let witness = ReplicaId(names.get(given("witness=").unwrap_or("none")));

        let mut members = voters(&names.list(arguments[0]));
        for member in members.iter_mut().filter(|member| member.id == witness) {
            member.role = MemberRole::Witness;
        }

        let mut replicas = Replicas { cluster: Cluster::empty(seed), seed, blocked: None };
        for member in &members {
            replicas.add(member.id.0, &members, &arguments[1..], names);
        }
        replicas
    }

    fn execute(&mut self, words: &[&str], names: &mut Names) -> String {
        let cluster = &mut self.cluster;
        match *words {
            // These give the first name to the new leader, and the others to the remaining nodes.
            ["elect", ref roles @ ..] => name_nodes(cluster.elect(), 0, roles, names),
            ["await-successor", old, ref roles @ ..] => {
                name_nodes(cluster.await_successor(names.get(old)), names.get(old), roles, names);
            }

            ["propose", id, commands] => {
                let token = cluster.propose(names.get(id), &split(commands));
                names.set(commands.split(',').next().unwrap(), token);
                return answer(cluster, names.get(id), token);
            }
            ["read", id, name] => names.set(name, cluster.read(names.get(id))),
            ["answer", id, name] => return answer(cluster, names.get(id), names.get(name)),
            ["propose-change", ref changes @ ..] => {
                names.set("change", cluster.change(parse_changes(changes, names)));
            }
            ["change", ref changes @ ..] => cluster.commit_change(parse_changes(changes, names)),

            ["add", nodes, ref settings @ ..] => {
                for id in names.list(nodes) {
                    self.add(id, &[], settings, names);
                }
            }
            ["configure", nodes, ref settings @ ..] => {
                for id in names.list(nodes) {
                    self.configure(id, settings, names);
                }
            }
            ["block-apply", id] => self.blocked = Some(BlockedTask::start(cluster, names.get(id))),
            ["resume-apply"] => self.blocked.take().unwrap().finish(cluster),
            _ => execute_on_cluster(cluster, words, names),
        }
        String::new()
    }

    fn figure(&self, name: &str, token: u64) -> Option<u64> {
        let cluster = &self.cluster;
        Some(match name {
            "elections" => cluster.leaders.len() as u64,
            "reads" => cluster.reads_done,
            "acknowledgements" => cluster.acknowledged.len() as u64,
            "is_acknowledged" => cluster.acknowledged.contains(&token).into(),
            "is_overwritten" => {
                let entry = &cluster.taken[&token][0];
                (cluster.history[&entry.index].0 > entry.term).into()
            }
            _ => return None,
        })
    }

    fn nodes(&self) -> Vec<u64> {
        self.cluster.ids()
    }

    fn running(&self, id: u64) -> Option<&RaftReplica> {
        self.cluster.nodes.get(&id)?.replica.as_ref()
    }

    fn leader(&self) -> Option<u64> {
        self.cluster.leader()
    }

    fn round(&mut self) {
        self.cluster.round();
    }

    fn advance(&mut self) {
        self.cluster.advance();
    }

    fn write(&mut self) {
        self.cluster.write_rounds(self.cluster.leader().unwrap(), 1, &[&[5; 1000]]);
    }
}

impl Replicas {
    fn add(&mut self, id: u64, members: &[Member], settings: &[&str], names: &Names) {
        self.cluster.add_closed(options(id, members, self.seed));
        self.configure(id, settings, names);
        self.cluster.open(id).unwrap();
    }

    /// Changes the options with which a node is opened next.
    fn configure(&mut self, id: u64, settings: &[&str], names: &Names) {
        let node = self.cluster.node(id);
        let options = &mut node.options;
        for (name, value) in settings.iter().map(|word| setting(word)) {
            let number = || names.get(value);
            match name {
                "seed" => {}
                "witness" => options.is_witness = number() == id,
                "members" => options.members = voters(&names.list(value)),
                "message_len" => options.message_len_max = number().try_into().unwrap(),
                "retention" => options.retention_bytes_max = number(),
                "snapshot_rate" => options.snapshot_bytes_per_tick = number().try_into().unwrap(),
                "memtable" => options.db.engine.memtable_size = number().try_into().unwrap(),
                "table" => options.db.engine.table_size = number(),
                "scrub_rate" => node.scrub_len = number(),
                _ => panic!("{name} is not a setting"),
            }
        }
    }
}

/// Executes a command that has no output and defines no name.
fn execute_on_cluster(cluster: &mut Cluster, words: &[&str], names: &Names) {
    let count = |word| u32::try_from(names.get(word)).unwrap();
    match *words {
        ["settle"] => cluster.settle(),
        ["converge"] => cluster.converge(),
        ["check-acknowledged"] => cluster.check_acknowledged(),
        ["transfer", from, to] => cluster.transfer(names.get(from), names.get(to)),

        ["commit", id, commands] => cluster.commit(names.get(id), &split(commands)),
        ["commit", id, commands, times, "times"] => {
            for _ in 0..count(times) {
                cluster.commit(names.get(id), &split(commands));
            }
        }
        ["write", id, rounds] => cluster.write_rounds(names.get(id), count(rounds), &[]),
        ["write", id, rounds, "of", len] => {
            cluster.write_rounds(names.get(id), count(rounds), &[&vec![5; count(len) as usize]]);
        }
        ["flood", id, proposals] => cluster.flood(names.get(id), count(proposals), &[3; 100]),
        ["write-groups"] => corrupt_log::write_groups(cluster),
        ["write-tables", rounds] => corrupt_state::write(cluster, count(rounds)),
        ["fill-tables"] => corrupt_state::fill(cluster),

        ["exchange"] => cluster.exchange(),
        ["drop-messages"] => cluster.queue.clear(),
        ["drop", "offers"] => {
            cluster.drops = |body| matches!(body, Body::Snapshot(SnapshotBody::Offer { .. }));
        }
        ["drop", "probes"] => cluster.drops = |body| matches!(body, Body::Probe { .. }),
        ["drop", "nothing"] => cluster.drops = |_| false,
        ["heal"] => cluster.heal(),
        ["cut", senders, "to", receivers] => {
            for from in names.list(senders) {
                cluster.cut.extend(names.list(receivers).into_iter().map(|to| (from, to)));
            }
        }

        [verb, nodes, ref arguments @ ..] => {
            for id in names.list(nodes) {
                act(cluster, verb, id, arguments, names);
            }
        }
        _ => panic!("unknown command"),
    }
}

/// Executes a command for one of the nodes that it names first.
fn act(cluster: &mut Cluster, verb: &str, id: u64, arguments: &[&str], names: &Names) {
    let peer = |word| ReplicaId(names.get(word));
    match (verb, arguments) {
        ("open", []) => cluster.open(id).unwrap(),
        ("kill", []) => cluster.crash(id, false),
        ("power-cut", []) => cluster.crash(id, true),
        ("restart", []) => cluster.reopen(id, false),
        ("power-cycle", []) => cluster.reopen(id, true),
        ("isolate", []) => cluster.isolate(id),
        ("pause-clock", []) => cluster.paused = id,
        ("hang-disk", []) => cluster.hangs = id,
        ("keep-only-synced", []) => cluster.disk(id).set_survival(Survival::NOTHING),

        ("tick", []) => cluster.step(id, Event::Tick),
        ("campaign", []) => cluster.step(id, Event::Campaign),
        ("disconnect", ["from", other]) => cluster.step(id, Event::Lost(peer(other))),
        ("tell", ["lost-disk", other]) => cluster.step(id, Event::DisksLost([peer(other)].into())),
        ("flush", []) => cluster.replica(id).engine().flush().unwrap(),
        ("scan", []) => corrupt_state::read_all(cluster, id),
        ("scrub", []) => _ = cluster.replica(id).engine().scrub_tables(1 << 30),

        ("lose-log", []) => cluster.lose_log(id),
        ("lose-watermark", []) => remove_files(cluster.disk(id), "/log/WATERMARK"),
        // The hard state is stored twice, in slots of 4,096 bytes.
        ("lose-slot", [slot]) => {
            cluster.disk(id).make_unreadable(&group_file("hard-state"), 4096 * names.get(slot));
        }
        ("corrupt-slot", [slot]) => {
            cluster.disk(id).flip_bit(&group_file("hard-state"), 8 * (4096 * names.get(slot) + 33));
        }
        ("lose-manifest", []) => {
            cluster.node(id).may_be_corrupt = true;
            remove_files(cluster.disk(id), "/state/MANIFEST");
        }
        ("corrupt-segments", [segments]) => {
            for at in names.list(segments) {
                corrupt_log::segment(cluster, id, at);
            }
        }
        ("corrupt-entry", [index]) => corrupt_log::entry(cluster, id, names.get(index)),
        ("corrupt-group", [at]) => corrupt_log::newest_group(cluster, id, names.get(at) as usize),
        ("corrupt-from", [index]) => corrupt_log::from_entry(cluster, id, names.get(index)),
        ("corrupt-tail", []) => corrupt_log::tail(cluster, id, 1),
        ("corrupt-table", [part]) => {
            cluster.node(id).may_be_corrupt = true;
            let tables = corrupt_state::tables(cluster, id);
            let disk = cluster.disk(id);
            // `flip_bit` counts in bits. Byte 60 is in the first data block.
            match *part {
                "data" => disk.flip_bit(&tables[0].0, 8 * 60),
                "newest-data" => disk.flip_bit(&tables.last().unwrap().0, 8 * 60),
                "footer" => disk.flip_bit(&tables[0].0, 8 * (tables[0].1 - 9)),
                "sector" => disk.make_unreadable(&tables[0].0, 60),
                _ => panic!("{part} is not a part of a table"),
            }
        }
        _ => panic!("unknown command"),
    }
}

/// Binds the first of `roles` to the leader, and the rest to the other nodes except `excluded`.
fn name_nodes(leader: u64, excluded: u64, roles: &[&str], names: &mut Names) {
    let others = names.list("all").into_iter().filter(|id| ![leader, excluded].contains(id));
    for (name, id) in roles.iter().zip([leader].into_iter().chain(others)) {
        names.set(name, id);
    }
}

fn split(commands: &str) -> Vec<&[u8]> {
    commands.split(',').map(str::as_bytes).collect()
}

/// The reason why a request was refused, or `Accepted`.
fn answer(cluster: &Cluster, id: u64, token: u64) -> String {
    cluster.refusal(id, token).map_or("Accepted".into(), |reason| format!("{reason:?}"))
}

/// Parses arguments such as `voter=4,5` and `remove=b`.
fn parse_changes(words: &[&str], names: &Names) -> Vec<MembershipChange> {
    let mut changes = Vec::new();
    for (kind, nodes) in words.iter().map(|word| setting(word)) {
        changes.extend(names.list(nodes).into_iter().map(|id| match kind {
            "voter" => set(id, MemberRole::Voter),
            "learner" => set(id, MemberRole::Learner),
            "remove" => MembershipChange::Remove(ReplicaId(id)),
            _ => panic!("{kind} is not a change"),
        }));
    }
    changes
}
