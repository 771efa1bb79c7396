//! The fuzz target for the WAL's records and headers. See `fuzz/src/targets/record.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "record");
