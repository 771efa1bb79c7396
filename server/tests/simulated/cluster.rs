//! Servers on simulated machines, and what an operator or an accident can do to them.
//!
//! They have the default settings, except for their addresses and the flags that a test gives them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use serde_json::Value;
use strandline_disk::simulated::SimulatedDisk;
use strandline_node::platform::thread::block_on;
use strandline_server::config::{Config, Origin};
use strandline_server::connection::Server;
use strandline_server::runtime::start::start;

use crate::client::{Client, PATIENCE, await_answer};
use crate::scenario::first_word;
use crate::world::network::{self, Link, address_of};
use crate::world::process::{Process, State};
use crate::world::{self, CLIENTS};

pub(crate) const PORT: u16 = 6379;
pub(crate) const FORWARD_PORT: u16 = 6380;
/// These two are open only if a test sets them.
pub(crate) const SENTINEL_PORT: u16 = 26379;
pub(crate) const HTTP_PORT: u16 = 8080;

/// The capacity of a disk that a test can fill. A larger one would have a larger reserve in memory.
pub(crate) const SMALL_DISK_LEN: u64 = 256 << 20;

pub(crate) struct Machine {
    number: u8,
    config: Config,
    disk: Arc<SimulatedDisk>,
    capacity: Option<u64>,
    process: Option<Rc<Process>>,
    server: Rc<RefCell<Weak<Server>>>,
}

impl Machine {
    /// Kills the server if it runs, starts it, and waits until it listens.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.free_disk();
        let process = self.process.insert(Process::new(self.number, self.disk.mount())).clone();
        let (config, server, number) = (self.config.clone(), self.server.clone(), self.number);
        let (started, listening) = tokio::sync::oneshot::channel();

        process.clone().spawn("main", move || {
            let mut running = start(config).unwrap();
            started.send(()).unwrap();
            loop {
                server.replace(Arc::downgrade(running.server()));
                block_on(running.server().shutdown.asked());
                if !running.server().shutdown.is_restart() {
                    break;
                }
                running = running.restart().unwrap();
            }

            running.finish().unwrap();
            process.set_state(State::Ended);
            network::close_all(number);
        });
        block_on(listening).unwrap();
    }

    /// Changes the settings for the next start. `flags` has the form `--name value --name value`.
    pub(crate) fn configure(&mut self, flags: &str) {
        for flag in format!(" {flags}").split(" --").skip(1) {
            let (name, value) = flag.split_once(' ').unwrap();
            self.config.set(name, value.trim(), Origin::Command).unwrap();
        }
    }

    /// Kills the server if it runs, and returns the error of a start that must fail.
    pub(crate) fn refused_start(&mut self) -> String {
        self.kill();
        let process = self.process.insert(Process::new(self.number, self.disk.mount()));
        let config = self.config.clone();
        let (ended, error) = tokio::sync::oneshot::channel();
        process.spawn("main", move || ended.send(start(config).err()).unwrap());

        let error = block_on(error).unwrap().expect("the server has started");
        self.kill();
        error.to_string()
    }

    pub(crate) fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.set_state(State::Ended);
            network::close_all(self.number);
            self.disk.kill();
        }
    }

    /// Kills the server, and loses some of what it has not synced.
    pub(crate) fn cut_power(&mut self) {
        self.kill();
        self.disk.power_cut();
    }

    /// Restarts the server with an empty disk.
    pub(crate) fn wipe(&mut self) {
        self.kill();
        self.disk = SimulatedDisk::new(world::below(u64::MAX));
        self.restart();
    }

    /// Does what SIGTERM does, without waiting for the server to stop.
    pub(crate) fn terminate(&self) {
        if let Some(server) = self.server.borrow().upgrade() {
            self.process().spawn("signals", move || server.stop());
        }
    }

    pub(crate) fn await_exit(&self) {
        await_answer("the exit", || (self.state() == State::Ended).then(String::new), |_| true);
    }

    pub(crate) fn process(&self) -> &Rc<Process> {
        self.process.as_ref().expect("the server is down")
    }

    pub(crate) fn state(&self) -> State {
        self.process.as_ref().map_or(State::Ended, |process| process.state())
    }

    /// Lets another program take all free space, and also all that the server's reserve releases
    /// later. A server with little data could otherwise go on writing within that reserve.
    pub(crate) fn fill_disk(&self) {
        assert!(self.capacity.is_some(), "only a small disk can be filled");
        let reserve = self.disk.files().into_iter().find(|file| file.path.ends_with("RESERVE"));
        self.disk.set_capacity(Some(self.disk.used() - reserve.map_or(0, |file| file.len)));
    }

    pub(crate) fn free_disk(&self) {
        self.disk.set_capacity(self.capacity);
    }

    pub(crate) fn fail_disk(&self) {
        self.disk.fail_writes_from(0, u64::MAX);
    }

    pub(crate) fn repair_disk(&self) {
        self.disk.clear_faults();
    }
}

/// The servers, which are known by the numbers of their machines.
#[derive(Default)]
pub(crate) struct Cluster {
    machines: Vec<Machine>,
    /// The value of the setting `join`.
    founders: String,
    /// The password with which the operator logs in, if it is not empty.
    pub(crate) password: String,
    /// The size of the following machines' disks, if they can be filled.
    pub(crate) disk_len: Option<u64>,
}

impl Cluster {
    /// Starts a server on a new machine.
    pub(crate) fn start(&mut self, flags: &str) -> u8 {
        let number = self.prepare(flags);
        self.machine(number).restart();
        number
    }

    /// Adds a machine, without starting its server.
    pub(crate) fn prepare(&mut self, flags: &str) -> u8 {
        let number = self.machines.len() as u8 + 1;
        let host = address_of(number, PORT).ip();
        let flags = format!("--dir /data --bind {host} --forward-port {FORWARD_PORT} {flags}");

        self.machines.push(Machine {
            number,
            config: Config::default(),
            disk: SimulatedDisk::new(world::below(u64::MAX)),
            capacity: self.disk_len,
            process: None,
            server: Rc::default(),
        });
        self.machine(number).configure(&flags);
        number
    }

    /// Kills the server on `to` if it runs, and gives it a copy of another disk.
    pub(crate) fn copy_disk(&mut self, from: u8, to: u8) {
        self.machine(to).kill();
        self.machine(to).disk = self.machine(from).disk.fork(world::below(u64::MAX));
    }

    /// Returns the paths of all files of a machine.
    pub(crate) fn files(&self, number: u8) -> Vec<String> {
        let files = self.machines[usize::from(number) - 1].disk.files();
        files.iter().map(|file| file.path.display().to_string()).collect()
    }

    /// Starts the first servers with the same `join` setting, and waits until all is well.
    pub(crate) fn found(&mut self, count: u8, flags: &str) {
        self.list_founders(count);
        for _ in 0..count {
            self.join(flags);
        }
        self.await_well();
    }

    /// Makes the first `count` servers that [`join`](Self::join) the founders.
    pub(crate) fn list_founders(&mut self, count: u8) {
        assert!(self.machines.is_empty(), "the founders come first");
        let addresses = (1..=count).map(|number| address_of(number, PORT).to_string());
        self.founders = addresses.collect::<Vec<_>>().join(",");
    }

    /// Starts a server that joins the founders.
    pub(crate) fn join(&mut self, flags: &str) -> u8 {
        self.start(&format!("--join {} {flags}", self.founders))
    }

    pub(crate) fn machine(&mut self, number: u8) -> &mut Machine {
        &mut self.machines[usize::from(number) - 1]
    }

    pub(crate) fn all(&self) -> Vec<u8> {
        self.machines.iter().map(|machine| machine.number).collect()
    }

    pub(crate) fn running(&self) -> Vec<u8> {
        let running = self.machines.iter().filter(|machine| machine.state() == State::Running);
        running.map(|machine| machine.number).collect()
    }

    /// Changes the links in both directions between two sets of machines.
    pub(crate) fn change_links(ones: &[u8], others: &[u8], change: impl Fn(&mut Link)) {
        for &one in ones {
            for &other in others.iter().filter(|other| **other != one) {
                network::change_link(one, other, &change);
                network::change_link(other, one, &change);
            }
        }
    }

    /// Ends all cuts.
    pub(crate) fn heal(&self) {
        let all = [self.all(), vec![CLIENTS]].concat();
        Cluster::change_links(&all, &all, |link| {
            link.is_cut = false;
            link.blocks_udp = false;
        });
    }

    /// Sends one command on a new connection.
    pub(crate) fn ask(&self, number: u8, line: &str) -> Option<String> {
        Some(Client::connect(address_of(number, PORT), PATIENCE, &self.password)?.ask(line))
    }

    /// Repeats a command until its reply contains `word`.
    #[track_caller]
    pub(crate) fn await_word(&self, number: u8, line: &str, word: &str) -> String {
        let what = format!("{word} in the reply of machine {number} to {line}");
        await_answer(&what, || self.ask(number, line), |reply| reply.contains(word))
    }

    pub(crate) fn status(&self, number: u8) -> Value {
        serde_json::from_str(&self.ask(number, "status").unwrap_or_default()).unwrap_or_default()
    }

    /// Waits until each running server says that all is well.
    pub(crate) fn await_well(&self) {
        for number in self.running() {
            let summary = || Some(self.status(number)["summary"].as_str()?.to_lowercase());
            let what = format!("machine {number} to be well");
            await_answer(&what, summary, |text| {
                text.starts_with("all is well") && !text.contains("for now")
            });
        }
    }

    /// Waits until exactly one of these servers leads the first group, and returns it.
    pub(crate) fn leader(&self, among: &[u8]) -> u8 {
        let leads = |number: &&u8| {
            self.ask(**number, "info replication").is_some_and(|info| info.contains("role:master"))
        };
        let leaders = || Some(among.iter().filter(leads).map(|one| format!("{one} ")).collect());
        let leader = await_answer("a leader", leaders, |all| all.matches(' ').count() == 1);
        leader.trim().parse().unwrap()
    }

    /// Waits until exactly these servers are in sync and form one chain, and returns their order.
    pub(crate) fn chain(&self, among: &[u8]) -> Vec<u8> {
        let mut order = None;
        let find = || {
            order = self.agreed_chain(among);
            order.as_ref().map(|_| String::new())
        };
        await_answer("a chain", find, |_| true);
        order.unwrap()
    }

    /// Returns the order if the leader's hops and the neighbours that each server reports agree.
    fn agreed_chain(&self, among: &[u8]) -> Option<Vec<u8>> {
        let mut order = vec![self.leader(among)];
        let report = self.ask(order[0], "info replication")?;
        for at in 1..among.len() {
            let is_next = |to: &&u8| report.contains(&format!(":from={},to={to},", order[at - 1]));
            let next = *among.iter().find(is_next)?;
            order.push(next);
        }

        let mut ids: Vec<String> = order.iter().map(u8::to_string).collect();
        // The leader also lists the nodes outside the chain as its downstream.
        let skipped = usize::from(among.len() < self.machines.len());
        for (at, number) in order.iter().enumerate().skip(skipped) {
            let [up, down] =
                [ids[..at].last(), ids.get(at + 1)].map(|id| id.map_or("", String::as_str));
            let neighbours = format!("upstream:{up}\r\ndownstream:{down}\r");
            self.ask(*number, "info replication").filter(|info| info.contains(&neighbours))?;
        }

        ids.sort();
        report.contains(&format!("\nin_sync:{}\r", ids.join(","))).then_some(order)
    }

    /// Takes the steps of `strandline cluster spread`, until the slots of `prefix` begin to move.
    /// Options of the trial, such as `split`, can follow the prefix.
    pub(crate) fn spread(&self, number: u8, prefix: &str) {
        let (prefix, options) = first_word(prefix);
        let trial = format!("try {options}");
        let order = |step| self.ask(number, &format!("database spread default {prefix} {step}"));
        await_answer("a trial", || order(trial.trim_end()), |reply| reply == "OK");

        let advance = || {
            let rule = self.rule(number, prefix)?;
            if rule["is_known_everywhere"] == true {
                let is_relocated = rule["stage"] == "relocating" && rule["home"]["percent"] == 100;
                order(if is_relocated { "release" } else { "relocate" });
            }
            Some(rule["home"].to_string())
        };
        await_answer("a spread", advance, |home| home.contains("apart"));
    }

    /// Takes the steps of `strandline cluster gather`, and waits until the keys are at home.
    pub(crate) fn gather(&self, number: u8, prefix: &str) {
        assert_eq!(self.ask(number, &format!("database gather default {prefix}")).unwrap(), "OK");
        let stage = || self.rule(number, prefix).map(|rule| rule["stage"].to_string());
        let is_home = || stage().is_none_or(|stage| stage.contains("together"));
        await_answer("a gather", || is_home().then(String::new), |_| true);
        self.await_balance();
    }

    /// Returns the status of a prefix, if it has a rule.
    pub(crate) fn rule(&self, number: u8, prefix: &str) -> Option<Value> {
        let status = self.status(number);
        status["prefixes"].as_array()?.iter().find(|rule| rule["prefix"] == prefix).cloned()
    }

    /// Waits until no replica or slot has to move.
    pub(crate) fn await_balance(&self) {
        for number in self.running() {
            let line = format!("member progress {}", self.status(number)["node_id"]);
            let is_done = |reply: &str| !reply.starts_with('-') && !reply.contains("; ");
            await_answer("the planner", || self.ask(number, &line), is_done);
        }
    }
}
