//! Runs targets without libFuzzer. The server's targets, in `server/fuzz`, use this too.
//!
//! The tests run each target on its corpus and on random inputs. Half of those are noise and half
//! are mutations of corpus files. `STRANDLINE_SEED` sets the first seed and `STRANDLINE_SEEDS` their
//! number. `STRANDLINE_FUZZ_SECONDS` sets a time limit per target instead, and
//! `STRANDLINE_EXHAUSTIVE` raises the default number. A failure prints its seed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use strandline_disk::simulated::Random;

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of its program and of its corpus directory.
    pub name: &'static str,
    /// Runs the target on one input.
    pub run: fn(&[u8]),
    /// The approximate speed in a debug build, in tens of inputs per second. The tests use it to
    /// decide how many random inputs to try.
    pub pace: usize,
}

/// The targets of one package.
#[derive(Clone, Copy, Debug)]
pub struct Suite {
    /// The name of the package.
    pub package: &'static str,
    /// Its directory, in which `fuzz_targets/` and `corpus/` have an entry for each target.
    pub root: &'static str,
    /// All targets.
    pub targets: &'static [Target],
    /// Returns the initial inputs of the target with a name.
    pub seeds: fn(&str) -> Vec<Vec<u8>>,
}

impl Suite {
    /// Finds a target by name.
    ///
    /// # Panics
    ///
    /// Panics if there is no such target.
    #[must_use]
    pub fn target(&self, name: &str) -> Target {
        let found = self.targets.iter().find(|target| target.name == name);
        *found.unwrap_or_else(|| panic!("no target {name}"))
    }

    /// Runs a target on the files named on the command line, to reproduce a failure.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read.
    pub fn replay(&self, name: &str) -> std::io::Result<()> {
        let target = self.target(name);
        for path in std::env::args_os().skip(1) {
            println!("{name}: {}", path.display());
            (target.run)(&std::fs::read(path)?);
        }
        Ok(())
    }

    /// Writes the initial inputs as files named `seed-NN` to `corpus/`, or to the directory named
    /// on the command line. Inputs that found bugs have other names and are not overwritten.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written.
    pub fn write_seeds(&self) -> std::io::Result<()> {
        let given = std::env::args_os().nth(1).map(PathBuf::from);
        let root = given.unwrap_or_else(|| Path::new(self.root).join("corpus"));
        for target in self.targets {
            let dir = root.join(target.name);
            std::fs::create_dir_all(&dir)?;
            let inputs = (self.seeds)(target.name);
            for (number, input) in inputs.iter().enumerate() {
                std::fs::write(dir.join(format!("seed-{number:02}")), input)?;
            }
            println!("{}: {} inputs", target.name, inputs.len());
        }
        Ok(())
    }

    /// Checks that each target has one of the `tests`, a program and a corpus.
    ///
    /// # Panics
    ///
    /// Panics if one is missing, or belongs to no target.
    pub fn check_complete(&self, tests: &[&str]) {
        assert_eq!(self.targets.iter().map(|target| target.name).collect::<Vec<_>>(), tests);
        for dir in ["fuzz_targets", "corpus"].map(|dir| Path::new(self.root).join(dir)) {
            let found: Vec<_> = files(&dir).iter().map(|path| path.with_extension("")).collect();
            let mut expected: Vec<_> = tests.iter().map(|name| dir.join(name)).collect();
            expected.sort();
            assert_eq!(found, expected);
        }
    }

    /// Runs a target on its corpus and on random inputs.
    ///
    /// # Panics
    ///
    /// Panics if the target does, with the command that replays the input.
    pub fn try_all(&self, name: &str) {
        let target = self.target(name);
        let corpus = corpus(&Path::new(self.root).join("corpus").join(name));
        for (path, input) in &corpus {
            let ended = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
            assert!(ended.is_ok(), "{}: see above", path.display());
        }

        let pace = u64::try_from(target.pace).expect("a small number");
        let first = number("STRANDLINE_SEED", 1);
        let seconds = number("STRANDLINE_FUZZ_SECONDS", 0);
        let (began, time) = (Instant::now(), Duration::from_secs(seconds));
        let usual =
            pace * if std::env::var_os("STRANDLINE_EXHAUSTIVE").is_some() { 100 } else { 20 };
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
                     -p {} {name}",
                    input.escape_ascii(),
                    self.package
                );
            }
        }
        println!("{name}: {} corpus inputs, {tried} random inputs from seed {first}", corpus.len());
    }
}

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(otherwise)
}

/// Returns the entries of a directory, sorted by name.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("the directory exists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a readable entry").path()).collect();
    paths.sort();
    paths
}

/// Returns the inputs in a directory, sorted by file name.
fn corpus(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = files(dir);
    assert!(!paths.is_empty(), "{} has inputs", dir.display());
    let read = |path: &Path| std::fs::read(path).expect("a readable input");
    paths.iter().map(|path| (path.clone(), read(path))).collect()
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

        // Truncate, insert noise, take the end of another input, delete bytes, flip a bit or set a
        // byte.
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

/// Defines a test for each named target of a [`Suite`], and one that fails if a target is not
/// named.
#[macro_export]
macro_rules! corpus_tests {
    ($suite:expr; $($name:ident)*) => {
        $(#[test]
        fn $name() {
            $suite.try_all(stringify!($name));
        })*

        #[test]
        fn every_target_has_a_test_a_program_and_a_corpus() {
            $suite.check_complete(&[$(stringify!($name)),*]);
        }
    };
}

/// Defines a target's entry point: libFuzzer's under cargo-fuzz, and otherwise [`Suite::replay`].
#[macro_export]
macro_rules! program {
    ($suite:expr, $name:literal) => {
        #[cfg(fuzzing)]
        libfuzzer_sys::fuzz_target!(|data: &[u8]| ($suite.target($name).run)(data));

        #[cfg(not(fuzzing))]
        fn main() -> std::io::Result<()> {
            $suite.replay($name)
        }
    };
}
