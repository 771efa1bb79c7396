//! See `fuzz/src/targets/dump.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!("dump");
