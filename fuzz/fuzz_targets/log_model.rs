//! The fuzz target that compares the WAL with a model. See `fuzz/src/targets/log_model.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "log_model");
