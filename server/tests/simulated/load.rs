//! Clients that send more than a transcript could list.

use std::io::Write;
use std::net::SocketAddr;

use strandline_node::platform::thread::{self, JoinHandle};

use crate::client::{Client, PATIENCE};

/// Encodes a command, in which `#` stands for `number` and the word `*N` for `N` bytes.
fn encode(command: &str, number: usize) -> String {
    let mut request = format!("*{}\r\n", command.split_whitespace().count());
    for word in command.split_whitespace() {
        let word = match word.strip_prefix('*') {
            Some(len) => "v".repeat(len.parse().unwrap()),
            None => word.replace('#', &number.to_string()),
        };
        request += &format!("${}\r\n{word}\r\n", word.len());
    }
    request
}

/// Sends `steps` `count` times as one pipeline. Each is `COMMAND -> REPLY`, and `;` separates them.
pub(crate) fn pipeline(address: SocketAddr, count: usize, steps: &str) {
    let steps: Vec<_> = steps.split(';').map(|step| step.split_once("->").unwrap()).collect();
    let all = || (1..=count).flat_map(|number| steps.iter().map(move |step| (number, step)));
    let requests: String = all().map(|(number, (command, _))| encode(command, number)).collect();

    let mut client = Client::connect(address, PATIENCE, "").unwrap();
    client.0.get_mut().write_all(requests.as_bytes()).unwrap();
    for (number, (command, reply)) in all() {
        assert_eq!(client.reply(), reply.trim().replace('#', &number.to_string()), "{command}");
    }
}

/// Clients that write in the background. Each returns the errors that it got.
#[derive(Default)]
pub(crate) struct Writers(Vec<JoinHandle<Vec<String>>>);

impl Writers {
    /// Starts `clients` that each write `count` values of `len` bytes, one at a time.
    pub(crate) fn start(&mut self, address: SocketAddr, [clients, count, len]: [usize; 3]) {
        for _ in 0..clients {
            let prefix = format!("load:{}", self.0.len());
            let run = move || write_values(address, &prefix, count, len);
            self.0.push(thread::spawn("writer", run).unwrap());
        }
    }

    /// Waits for all of them, and returns their errors.
    pub(crate) fn finish(&mut self) -> Vec<String> {
        self.0.drain(..).flat_map(|writer| writer.join().unwrap()).collect()
    }
}

fn write_values(address: SocketAddr, prefix: &str, count: usize, len: usize) -> Vec<String> {
    let mut client = Client::connect(address, PATIENCE, "").unwrap();
    let mut errors = Vec::new();
    for number in 0..count {
        let request = encode(&format!("set {prefix}:# *{len}"), number);
        client.0.get_mut().write_all(request.as_bytes()).unwrap();

        let reply = client.reply();
        if reply.starts_with("-THROTTLED") {
            // A write would be executed after the refused one, unlike a read.
            let deleted = client.ask(&format!("del {prefix}:{number}"));
            errors.push(if deleted == "0" {
                reply
            } else {
                format!("DEL after a refusal: {deleted}")
            });
        } else if reply != "OK" {
            errors.push(reply);
        }
    }
    errors
}
