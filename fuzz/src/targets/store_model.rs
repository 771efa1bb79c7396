//! Runs the programs of `strandline fuzz`, which compare the public store with a model.

use crash_fuzzer::{Program, Tally, run_here};

/// Runs the `store_model` target on one input.
pub(crate) fn run(input: &[u8]) {
    let program = Program::from_bytes(input);
    if let Err(failure) = run_here(&program, &mut Tally::default()) {
        panic!("{failure}\n{program}");
    }
}
