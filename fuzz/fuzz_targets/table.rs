//! The fuzz target for corrupt tables. See `fuzz/src/targets/table.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "table");
