//! Runs every target on its corpus and on random inputs, without libFuzzer.

strandline_fuzz::corpus_tests! { strandline_fuzz::SUITE; record entry segment table manifest log_model store_model }
