//! The fuzz target that compares the store with a model. See `fuzz/src/targets/store_model.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "store_model");
