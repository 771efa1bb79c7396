//! The fuzz target for stores with a corrupt manifest. See `fuzz/src/targets/manifest.rs`.
#![cfg_attr(fuzzing, no_main)]

strandline_fuzz::program!(strandline_fuzz::SUITE, "manifest");
