//! The fuzz target for corrupt WAL segments. See `fuzz/src/targets/segment.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "segment");
