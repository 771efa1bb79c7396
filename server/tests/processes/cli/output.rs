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
