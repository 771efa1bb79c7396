//! Runs every target on its corpus and on random inputs, without libFuzzer.

strandline_fuzz::corpus_tests! { strandline_server_fuzz::SUITE; request dump command }
