//! Writes the initial corpus of every target to `fuzz/corpus/`, or to the given directory:
//! `cargo run -p strandline-fuzz --example seed_corpus`.

fn main() -> std::io::Result<()> {
    strandline_fuzz::SUITE.write_seeds()
}
