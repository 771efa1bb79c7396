//! Tests that are only commands and their replies. They are in the text files beside this one.
//!
//! | Line | Meaning |
//! |---|---|
//! | `== Title` | starts a test, with an empty store |
//! | `command => reply` | runs a command and compares its reply, with spaces for line ends |
//! | `command` | runs a command that must not fail |
//! | `!wait 10` | advances the clock by 10 ms |
//! | `!sweep` | runs one slice of active expiry |
//! | `!stored => 2 1` | compares the numbers of head rows and of expiry rows |
//! | `!expires => 1` | compares the number of keys that count as expiring |

use super::fixture::{Fixture, flatten};
use crate::executor::expiry::OPCODE_SWEEP;

fn run(script: &str) {
    let mut fixture = Fixture::new();
    for (number, line) in (1..).zip(script.lines()).filter(|(_, line)| !line.is_empty()) {
        if line.starts_with("== ") {
            fixture = Fixture::new();
        } else if let Some(ms) = line.strip_prefix("!wait ") {
            fixture.now_ms += ms.parse::<u64>().unwrap();
        } else if let Some((request, expected)) = line.split_once(" => ") {
            assert_eq!(answer(&mut fixture, request), expected, "line {number}: {request}");
        } else {
            assert!(!answer(&mut fixture, line).starts_with('-'), "line {number}: {line}");
        }
    }
}

fn answer(fixture: &mut Fixture, request: &str) -> String {
    match request {
        "!sweep" => flatten(&fixture.propose(OPCODE_SWEEP, [&[][..]].into_iter())),
        "!stored" => format!("{} {}", fixture.stored().0, fixture.stored().1),
        "!expires" => fixture.shared.directory.get(0).expires.to_string(),
        command => flatten(fixture.run(command).as_bytes()),
    }
}

#[test]
fn strings_and_keys() {
    run(include_str!("keys.txt"));
}

#[test]
fn collections() {
    run(include_str!("collections.txt"));
}

#[test]
fn streams() {
    run(include_str!("streams.txt"));
}
