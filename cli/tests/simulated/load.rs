//! Clients that send more than a transcript could list.

use std::io::Write;
use std::net::SocketAddr;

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
