//! Subcommands whose output cannot be written, as in `strandline config show | head -1`.

use std::io::pipe;
use std::process::Stdio;

use crate::common::process::binary;

/// `println!` would panic here.
#[test]
fn a_closed_pipe_is_not_an_error() {
    for arguments in [&["config", "show"][..], &["config", "show", "--json"], &["--help"]] {
        let (reader, writer) = pipe().unwrap();
        drop(reader);
        let mut command = binary();
        let ended = command.args(arguments).stdout(writer).stderr(Stdio::piped()).output().unwrap();
        let output = String::from_utf8_lossy(&ended.stderr);
        assert_eq!((ended.status.code(), &*output), (Some(0), ""), "{arguments:?}");
    }
}

/// Truncated output must not look like a complete result.
#[test]
fn a_full_output_device_is_an_error() {
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut command = binary();
    let ended = command.args(["config", "show"]).stdout(full).stderr(Stdio::piped()).output();
    let ended = ended.unwrap();
    let output = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(3), "{output}");
    assert!(output.starts_with("strandline: cannot write the output"), "{output}");
}
