//! See `fuzz/src/targets/store_model.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!("store_model");
