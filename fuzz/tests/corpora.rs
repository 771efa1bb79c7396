//! Runs every target on its corpus and on random inputs, without libFuzzer.
//!
//! Half of the random inputs are noise and half are mutations of corpus files. `STRANDLINE_SEED`
//! sets the first seed and `STRANDLINE_SEEDS` their number. `STRANDLINE_FUZZ_SECONDS` sets a time
//! limit per target instead, and `STRANDLINE_EXHAUSTIVE` raises the default number. A failure prints
//! its seed.
#![allow(clippy::unwrap_used)]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use strandline_disk::simulated::Random;
use strandline_fuzz::{TARGETS, Target, target};

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

/// Returns a target's corpus, sorted by file name.
fn corpus(target: Target) -> Vec<(PathBuf, Vec<u8>)> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
    let mut paths: Vec<PathBuf> =
        std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "{} has inputs", dir.display());
    paths.into_iter().map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
}

/// Generates noise or a mutation of a corpus file.
fn random_input(seed: u64, corpus: &[(PathBuf, Vec<u8>)]) -> Vec<u8> {
    let mut random = Random::new(seed);
    let mut input = vec![0; random.index(600)];
    random.fill(&mut input);
    if random.below(2) == 0 {
        return input;
    }
    let other = &corpus[random.index(corpus.len())].1;
    let mut input = corpus[random.index(corpus.len())].1.clone();
    for _ in 0..1 + random.below(4) {
        let at = random.index(input.len() + 1);
        let noise = random.next_u64().to_le_bytes();
        match random.below(6) {
            0 => input.truncate(at),
            1 => drop(input.splice(at..at, noise[..random.index(8)].iter().copied())),
            2 => drop(input.splice(at.., other[at.min(other.len())..].iter().copied())),
            3 => drop(input.drain(at..at + random.index(input.len() - at + 1).min(16))),
            4 => {
                for byte in input.iter_mut().skip(at).take(1) {
                    *byte ^= 1 << (noise[0] % 8);
                }
            }
            _ => {
                for byte in input.iter_mut().skip(at).take(1) {
                    *byte = noise[0];
                }
            }
        }
    }
    input
}

fn try_all(name: &str) {
    let target = target(name);
    let corpus = corpus(target);
    for (path, input) in &corpus {
        let ended = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
        assert!(ended.is_ok(), "{}: see above", path.display());
    }
    let pace = u64::try_from(target.pace).unwrap();
    let first = number("STRANDLINE_SEED", 1);
    let seconds = number("STRANDLINE_FUZZ_SECONDS", 0);
    let (began, time) = (Instant::now(), Duration::from_secs(seconds));
    let usual = pace * if std::env::var_os("STRANDLINE_EXHAUSTIVE").is_some() { 100 } else { 20 };
    let count = number("STRANDLINE_SEEDS", if seconds > 0 { u64::MAX - first } else { usual });
    let mut tried = 0;
    for seed in first..first + count {
        if seconds > 0 && began.elapsed() >= time {
            break;
        }
        tried += 1;
        let input = random_input(seed, &corpus);
        if catch_unwind(AssertUnwindSafe(|| (target.run)(&input))).is_err() {
            panic!(
                "{name}: {}; replay: STRANDLINE_SEED={seed} STRANDLINE_SEEDS=1 cargo test \
                 -p strandline-fuzz {name}",
                input.escape_ascii()
            );
        }
    }
    println!("{name}: {} corpus inputs, {tried} random inputs from seed {first}", corpus.len());
}

macro_rules! tests {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            try_all(stringify!($name));
        })*

        /// Each target must have a test, a program and a corpus.
        #[test]
        fn every_target_has_a_test_a_program_and_a_corpus() {
            let tests = [$(stringify!($name)),*];
            assert_eq!(TARGETS.iter().map(|target| target.name).collect::<Vec<_>>(), tests);
            let root = Path::new(env!("CARGO_MANIFEST_DIR"));
            for dir in ["fuzz_targets", "corpus"] {
                let entries = std::fs::read_dir(root.join(dir)).unwrap();
                let mut found: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
                for path in &mut found { path.set_extension(""); }
                let mut expected: Vec<_> = tests.map(|name| root.join(dir).join(name)).to_vec();
                (found.sort(), expected.sort());
                assert_eq!(found, expected);
            }
        }
    };
}

tests! { record request dump entry segment table manifest log_model store_model }
