//! Writes the initial corpus of every target to `server/fuzz/corpus/`, or to the given directory:
//! `cargo run -p strandline-server-fuzz --example seed_server_corpus`.

fn main() -> std::io::Result<()> {
    strandline_server_fuzz::SUITE.write_seeds()
}
