//! The fuzz target for log entries and write batches. See `fuzz/src/targets/entry.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "entry");
