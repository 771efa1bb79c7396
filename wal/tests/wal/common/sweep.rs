//! Decides how many cases of a sweep are run.

/// Returns `full` in release builds and with `STRANDLINE_EXHAUSTIVE=1`, and `quick` otherwise.
pub(crate) fn extent<T>(quick: T, full: T) -> T {
    let is_exhaustive = std::env::var_os("STRANDLINE_EXHAUSTIVE").is_some_and(|value| value == "1");
    if is_exhaustive || !cfg!(debug_assertions) { full } else { quick }
}

/// Returns the step of a sweep that is too long for a debug build even in exhaustive mode. Release
/// builds try every case. Use primes, so that the sample does not follow the layout of the data.
pub(crate) fn stride(quick: usize, exhaustive: usize) -> usize {
    if cfg!(debug_assertions) { extent(quick, exhaustive) } else { 1 }
}
