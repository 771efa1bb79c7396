//! Writes the initial corpus of every target.
//!
//! `cargo run -p strandline-fuzz --example seed_corpus` writes files named `seed-NN` to
//! `fuzz/corpus/`, or to the directory given as an argument. Inputs that found bugs have other
//! names and are not overwritten.

use std::path::{Path, PathBuf};

use strandline_fuzz::{TARGETS, seeds};

fn main() -> std::io::Result<()> {
    let given = std::env::args_os().nth(1).map(PathBuf::from);
    let root = given.unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus"));
    for target in TARGETS {
        let dir = root.join(target.name);
        std::fs::create_dir_all(&dir)?;
        let inputs = seeds(target.name);
        for (number, input) in inputs.iter().enumerate() {
            std::fs::write(dir.join(format!("seed-{number:02}")), input)?;
        }
        println!("{}: {} inputs", target.name, inputs.len());
    }
    Ok(())
}
