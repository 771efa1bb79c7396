//! The keywords of `scripts/`, in addition to those of [`crate::scenario`] and [`crate::blocks`].
//!
//! | line | meaning |
//! |---|---|
//! | `cluster NAMES [FLAGS]` | Founds a cluster. The first name goes to the leader, unless it is sharded. |
//! | `join NAME [FLAGS]` | Starts a server that joins this cluster. |
//! | `prepare NAMES`, `configure NAMES FLAGS` | Adds machines without starting them; changes flags for the next start. |
//! | `copy-disk A B`, `refused NAME WORD` | Gives `B` a copy of a disk; checks the error of a start that must fail. |
//! | `$ files ADDRESS`, `$ readyz ADDRESS` | Shows a server's files, or its readiness if `http` has port 8080. |
//! | `shard NAME [FLAGS]` | Starts a node with `cluster-enabled yes` that has no cluster yet. |
//! | `three-shards A B C` | Forms a cluster of such nodes, which own the keys `b`, `c` and `a`. |
//! | `elected NAMES` | Waits until one of these leads, and swaps names so that it has the first. |
//! | `chain NAMES` | Waits until exactly these founders are in sync and form a chain, and names them in its order. |
//! | `away NAME` | Gives a further name to a founder that has no replica of the first group. |
//! | `well` | Waits until all is well, and nothing has to move. |
//! | `spread PREFIX [split]`, `gather PREFIX` | Spreads or gathers a prefix, and waits until its slots have moved. |
//! | `password WORD` | Sets the password with which these keywords log in. |
//! | `kill`, `power-cut`, `restart`, `wipe`, `terminate`, `exited`, `stall`, `resume NAMES` | Acts on servers. |
//! | `small-disks [MIB]` | Gives the following servers disks that can be filled. |
//! | `fill-disk`, `free-disk`, `hang-disk NAMES`; `sync-time NAME MS` | Acts on their disks. |
//! | `fail-disk`, `repair-disk NAMES` | Makes all synced writes of their disks fail, or succeed again. |
//! | `shift-clock NAME SECONDS` | Sets a wall clock ahead of the right time, or behind it. 0 corrects it. |
//! | `link A B MS [BYTES_PER_SECOND]` | Sets the delay and the bandwidth in each direction. |
//! | `cut A B`, `isolate NAMES`, `heal` | Cuts the link from `A` to `B`, or all links to other servers; ends all cuts. |
//! | `lookup-time NAME MS` | Makes a server look up each address as if it were a name, in this time. |
//! | `block-udp NAMES` | Drops the datagrams on all their links, until `heal`. |
//! | `reset A B` | Breaks the connections between `A` and `B`. |
//! | `silence A B` | Loses the data on the present connections from `A` to `B`, without closing them. |
//! | `break-at TEXT` | Breaks the next connection between servers that carries this text. One must. |
//! | `pipeline NAME COUNT COMMAND -> REPLY[; ...]` | Repeats commands in one pipeline. `#` counts from 1, `*N` is `N` equal bytes, and `~N` is `N` varied ones. |
//! | `keys NAME KEYS` | Checks the keys that `KEYS`, `SCAN` and `RANDOMKEY` find. |
//! | `workers NAMES` | Starts a client on each of these that pops jobs until it is disconnected. |
//! | `feed-workers NAME` | Pushes jobs until they are all disconnected, and checks that none is lost. |
//! | `writers NAME CLIENTS COUNT BYTES` | Starts clients that each write so many values, one at a time. |
//! | `throttled MIN MAX` | Waits for them, and checks how many writes got `THROTTLED`. No other error is allowed. |
//! | `failed COUNT` | Waits for them, and checks how many writes got any error. |
//! | `sleep MS` | Lets virtual time pass. |
//! | `timer`, `took MIN MAX` | Checks the virtual milliseconds between these two lines. |
//! | `sent MAX [by NAME]` | Checks the kilobytes that all servers, or one, have sent to the others since `timer`. |
//!
//! `A` and `B` can also be `*` for all servers, or `clients`. A link between servers and a sync take
//! 1 ms at first, and the links of clients no time. `NAME.forward` is a server's forward port. Its
//! variables are `NAME.host`, `NAME.meet`, `NAME.id` after `cluster`, and `NAME.name` after `shard`.
//! `NAME.sentinel` needs `--sentinel-port 26379`.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::time::Duration;

use strandline_node::platform::thread::sleep;
use strandline_test_script::Test;

use crate::blocks::Player;
use crate::client::{self, PATIENCE, Socket};
use crate::cluster::{
    Cluster, FORWARD_PORT, HTTP_PORT, Machine, PORT, SENTINEL_PORT, SMALL_DISK_LEN,
};
use crate::load;
use crate::scenario::{Names, Servers, first_word};
use crate::world::network::{self, address_of, machine_of};
use crate::world::process::State;
use crate::world::{self, CLIENTS};

pub(crate) fn play(test: &Test) {
    Player::new(Names::default()).play_test(test);
    assert_eq!(network::break_at(None), None, "no connection has carried this text");
}

#[derive(Default)]
pub(crate) struct Simulated {
    cluster: Cluster,
    timer: Duration,
    traffic: BTreeMap<u8, usize>,
    writers: load::Writers,
    workers: load::Workers,
}

impl Servers for Simulated {
    type Socket = Socket;

    fn connect(address: std::net::SocketAddr) -> Option<BufReader<Socket>> {
        Socket::connect(address, PATIENCE).ok().map(BufReader::new)
    }

    fn await_answer(
        what: &str,
        ask: impl FnMut() -> Option<String>,
        is_wanted: impl Fn(&str) -> bool,
    ) -> String {
        client::await_answer(what, ask, is_wanted)
    }

    fn begin_line(&mut self, number: usize) {
        tracing::info!("line {number}");
    }

    fn shell(&self, command: &str) -> String {
        let (program, address) = first_word(command);
        let number = machine_of(address.parse().unwrap());

        match program {
            "files" => self.cluster.files(number).join(" "),
            "readyz" => {
                let mut socket = Socket::connect(address_of(number, HTTP_PORT), PATIENCE).unwrap();
                socket.write_all(b"GET /readyz HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
                io::read_to_string(socket).unwrap()
            }
            _ => panic!("there is no shell for {command}"),
        }
    }

    fn direct(&mut self, names: &mut Names, keyword: &str, rest: &str) {
        let (words, flags) = rest.split_at(rest.find("--").unwrap_or(rest.len()));
        let words: Vec<&str> = words.split_whitespace().collect();

        match (keyword, &words[..]) {
            ("cluster", _) => self.found(names, &words, flags),
            ("join", [name]) => add_server(names, name, self.cluster.join(flags)),
            ("prepare", [_, ..]) => {
                for name in words {
                    add_server(names, name, self.cluster.prepare(flags));
                }
            }
            ("configure", [_, ..]) => {
                for name in words {
                    self.cluster.machine(machine(names, name)).configure(flags);
                }
            }
            ("copy-disk", [from, to]) => {
                self.cluster.copy_disk(machine(names, from), machine(names, to));
            }
            ("refused", [name, word]) => {
                let error = self.cluster.machine(machine(names, name)).refused_start();
                assert!(error.contains(word), "{error}");
            }
            ("away", [name]) => add_server(names, name, self.away_from_home()),
            ("shard", [name]) => _ = self.shard(names, name, flags),
            ("three-shards", [_, _, _]) => self.three_shards(names, &words, flags),
            ("elected", _) => self.name_leader(names, &words),
            ("chain", [_, ..]) => self.name_chain(names, &words),
            ("well", []) => {
                self.cluster.await_well();
                self.cluster.await_balance();
            }
            ("spread", [_] | [_, "split"]) => {
                self.cluster.spread(self.cluster.running()[0], rest);
                self.cluster.await_balance();
            }
            ("gather", [prefix]) => self.cluster.gather(self.cluster.running()[0], prefix),
            ("password", [word]) => self.cluster.password = (*word).into(),
            ("small-disks", []) => self.cluster.disk_len = Some(SMALL_DISK_LEN),
            ("small-disks", [len]) => {
                self.cluster.disk_len = Some(len.parse::<u64>().unwrap() << 20);
            }
            _ => self.load_or_measure(names, keyword, &words),
        }
    }
}

impl Simulated {
    fn load_or_measure(&mut self, names: &Names, keyword: &str, words: &[&str]) {
        match (keyword, words) {
            ("keys", [name, keys @ ..]) => load::check_keys(names.address(name).unwrap(), keys),
            ("workers", [_, ..]) => {
                for name in words {
                    self.workers.start(names.address(name).unwrap());
                }
            }
            ("feed-workers", [name]) => self.workers.feed(names.address(name).unwrap()),
            ("pipeline", [name, count, steps @ ..]) => {
                let address = names.address(name).unwrap();
                load::pipeline(address, count.parse().unwrap(), &steps.join(" "));
            }
            ("writers", [name, clients, count, len]) => {
                let numbers = [clients, count, len].map(|word| word.parse().unwrap());
                self.writers.start(names.address(name).unwrap(), numbers);
            }
            ("throttled", [min, max]) => {
                let errors = self.writers.finish();
                assert!(errors.iter().all(|text| text.starts_with("-THROTTLED")), "{errors:?}");

                let count = errors.len();
                let [min, max] = [min, max].map(|word| word.parse::<usize>().unwrap());
                assert!((min..=max).contains(&count), "{count} writes were refused");
            }
            ("failed", [count]) => assert_eq!(self.writers.finish().len().to_string(), *count),
            ("sleep", [time]) => sleep(milliseconds(time)),
            ("timer", []) => {
                self.timer = world::now();
                self.traffic = network::traffic();
            }
            ("sent", [max]) => self.check_traffic(&self.cluster.all(), max),
            ("sent", [max, "by", name]) => self.check_traffic(&[machine(names, name)], max),
            ("took", [min, max]) => {
                let took = world::now() - self.timer;
                assert!((milliseconds(min)..=milliseconds(max)).contains(&took), "took {took:?}");
            }
            _ => self.disturb(names, keyword, words),
        }
    }

    fn check_traffic(&self, senders: &[u8], max: &str) {
        let total = |traffic: &BTreeMap<u8, usize>| -> usize {
            senders.iter().filter_map(|sender| traffic.get(sender)).sum()
        };
        let sent = (total(&network::traffic()) - total(&self.traffic)) / 1000;
        assert!(sent <= max.parse().unwrap(), "sent {sent} kB");
    }

    fn disturb(&mut self, names: &Names, keyword: &str, words: &[&str]) {
        let all = self.cluster.all();
        let machines = |name: &&str| match *name {
            "*" => all.clone(),
            "clients" => vec![CLIENTS],
            _ => vec![machine(names, name)],
        };
        let named = || words.iter().flat_map(machines).collect::<Vec<_>>();

        match (keyword, words) {
            ("link", [one, other, delay, rate @ ..]) => {
                Cluster::change_links(&machines(one), &machines(other), |link| {
                    link.delay_ms = delay.parse().unwrap();
                    link.bytes_per_second = rate.first().map(|rate| rate.parse().unwrap());
                });
            }
            ("cut" | "silence" | "reset", [one, other]) => {
                for from in machines(one) {
                    for to in machines(other).into_iter().filter(|to| *to != from) {
                        match keyword {
                            "cut" => network::change_link(from, to, |link| link.is_cut = true),
                            "silence" => network::silence(from, to),
                            _ => network::reset(from, to),
                        }
                    }
                }
            }
            ("isolate", _) => Cluster::change_links(&named(), &all, |link| link.is_cut = true),
            ("block-udp", _) => {
                Cluster::change_links(&named(), &all, |link| link.blocks_udp = true)
            }
            ("heal", []) => self.cluster.heal(),
            ("break-at", [text]) => assert_eq!(network::break_at(Some((*text).into())), None),
            ("shift-clock", [name, seconds]) => {
                world::shift_clock(machine(names, name), seconds.parse().unwrap());
            }
            ("lookup-time", [name, time]) => {
                for number in machines(name) {
                    world::set_lookup_time(number, milliseconds(time));
                }
            }
            ("sync-time", [name, time]) => {
                for number in machines(name) {
                    self.cluster.machine(number).process().set_sync_time(Some(milliseconds(time)));
                }
            }
            (_, []) => panic!("{keyword} is unknown, or needs names"),
            _ => {
                for number in named() {
                    act(self.cluster.machine(number), keyword);
                }
            }
        }
    }

    fn found(&mut self, names: &mut Names, words: &[&str], flags: &str) {
        self.cluster.found(words.len() as u8, flags);
        for (name, number) in words.iter().zip(1..) {
            add_server(names, name, number);
        }
        if !flags.contains("cluster-enabled") {
            self.name_leader(names, words);
        }
    }

    fn name_leader(&self, names: &mut Names, words: &[&str]) {
        let mut numbers: Vec<u8> = words.iter().map(|name| machine(names, name)).collect();
        let leader = self.cluster.leader(&numbers);
        let at = numbers.iter().position(|number| *number == leader).unwrap();
        numbers.swap(0, at);

        for (name, number) in words.iter().zip(numbers) {
            add_server(names, name, number);
        }
    }

    fn name_chain(&self, names: &mut Names, words: &[&str]) {
        let numbers: Vec<u8> = words.iter().map(|name| machine(names, name)).collect();
        for (name, number) in words.iter().zip(self.cluster.chain(&numbers)) {
            add_server(names, name, number);
        }
    }

    fn away_from_home(&self) -> u8 {
        let running = self.cluster.running();
        let status = self.cluster.status(running[0]);
        let members = status["groups"][0]["members"].as_array().unwrap();
        let is_away = |number: &u8| members.iter().all(|member| member["node"] != *number);
        running.into_iter().find(is_away).expect("every node has a replica")
    }

    fn shard(&mut self, names: &mut Names, name: &str, flags: &str) -> u8 {
        let number = self.cluster.start(&format!("--cluster-enabled yes {flags}"));
        add_server(names, name, number);
        names.define(&format!("{name}.name"), self.cluster.ask(number, "cluster myid").unwrap());
        number
    }

    fn three_shards(&mut self, names: &mut Names, words: &[&str], flags: &str) {
        let numbers: Vec<u8> = words.iter().map(|name| self.shard(names, name, flags)).collect();
        let cluster = &self.cluster;
        let run =
            |number: &u8, line: String| assert_eq!(cluster.ask(*number, &line).unwrap(), "OK");

        for (number, slots) in numbers.iter().zip(["0 5460", "5461 10922", "10923 16383"]) {
            run(number, format!("cluster addslotsrange {slots}"));
        }
        for number in &numbers[1..] {
            run(number, format!("cluster meet {} {PORT}", address_of(numbers[0], PORT).ip()));
        }
        cluster.await_well();
        cluster.await_balance();
    }
}

fn act(machine: &mut Machine, keyword: &str) {
    match keyword {
        "kill" => machine.kill(),
        "power-cut" => machine.cut_power(),
        "restart" => machine.restart(),
        "wipe" => machine.wipe(),
        "terminate" => machine.terminate(),
        "exited" => machine.await_exit(),
        "stall" => machine.process().set_state(State::Stalled),
        "resume" => machine.process().set_state(State::Running),
        "fill-disk" => machine.fill_disk(),
        "free-disk" => machine.free_disk(),
        "fail-disk" => machine.fail_disk(),
        "repair-disk" => machine.repair_disk(),
        "hang-disk" => machine.process().set_sync_time(None),
        _ => panic!("unknown keyword {keyword}"),
    }
}

fn add_server(names: &mut Names, name: &str, number: u8) {
    let address = address_of(number, PORT);
    names.add_server(name, address);
    names.add_server(&format!("{name}.forward"), address_of(number, FORWARD_PORT));
    names.add_server(&format!("{name}.sentinel"), address_of(number, SENTINEL_PORT));
    names.define(&format!("{name}.host"), address.ip());
    names.define(&format!("{name}.meet"), format!("{} {PORT}", address.ip()));

    // The founders get their ids in the order of the list.
    names.define(&format!("{name}.id"), number);
}

fn machine(names: &Names, name: &str) -> u8 {
    machine_of(names.address(name).unwrap_or_else(|| panic!("{name} is not a server")))
}

fn milliseconds(text: &str) -> Duration {
    Duration::from_millis(text.parse().unwrap())
}
