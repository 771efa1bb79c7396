//! See `server/fuzz/src/command.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_server_fuzz::SUITE, "command");
