//! Verbs whose output nobody reads to its end, as with `strandline config show | head -1`.

use std::io::pipe;
use std::process::{Command, Stdio};

/// It was a panic, with exit code 101 and a message that read like a bug.
#[test]
fn a_reader_that_has_gone_is_no_error() {
    for arguments in [&["config", "show"][..], &["config", "show", "--json"], &["--help"]] {
        let (reader, writer) = pipe().unwrap();
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_strandline"));
        let ended = command.args(arguments).stdout(writer).stderr(Stdio::piped()).output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert_eq!((ended.status.code(), &*said), (Some(0), ""), "{arguments:?}");
    }
}

/// Half an answer does not pass for a whole one.
#[test]
fn an_answer_that_cannot_be_written_is_an_error() {
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_strandline"));
    let ended = command.args(["config", "show"]).stdout(full).stderr(Stdio::piped()).output();
    let ended = ended.unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(3), "{said}");
    assert!(said.starts_with("strandline: cannot write the answer"), "{said}");
}
