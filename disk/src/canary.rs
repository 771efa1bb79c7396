//! The switch for canaries, which are deliberate bugs that the tests must detect.
//!
//! A canary is named at the code that it breaks, with [`canary!`](macro@crate::canary). A test enables it
//! for the whole process with `switch_on`. Canaries are compiled in only with debug assertions or
//! the `canary` feature. `docs/internals/testing.md` says how to check them and how to add one.

/// Whether canaries are compiled in. A release build of the server then fails, unless the server's
/// own feature `canary` is enabled.
pub const COMPILED: bool = cfg!(any(feature = "canary", debug_assertions));

/// Whether the canary with this name is switched on. In a build without canaries, this is the
/// constant `false` and costs nothing.
///
/// ```
/// use strandline_disk::canary;
///
/// let must_sync = !canary!("example/sync-skipped");
/// assert!(must_sync);
/// ```
#[macro_export]
macro_rules! canary {
    ($name:literal) => {
        $crate::canary::is_on(const { $crate::canary::hash($name) })
    };
}

/// The hash of the name of the canary that is switched on, or 0.
#[cfg(any(feature = "canary", debug_assertions))]
static ON: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);

/// Returns the 64-bit FNV-1a hash of a name, so that a check is one atomic load and a comparison.
#[doc(hidden)]
pub const fn hash(name: &str) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let mut rest = name.as_bytes();
    while let [byte, later @ ..] = rest {
        hash = (hash ^ *byte as u64).wrapping_mul(0x100_0000_01b3);
        rest = later;
    }
    hash
}

#[doc(hidden)]
#[cfg(any(feature = "canary", debug_assertions))]
pub fn is_on(hash: u64) -> bool {
    ON.load(std::sync::atomic::Ordering::Relaxed) == hash
}

#[doc(hidden)]
#[cfg(not(any(feature = "canary", debug_assertions)))]
#[inline(always)]
pub const fn is_on(_hash: u64) -> bool {
    false
}

/// Switches the canary with this name on, and all others off.
#[cfg(any(feature = "canary", debug_assertions))]
pub fn switch_on(name: &str) {
    ON.store(hash(name), std::sync::atomic::Ordering::Relaxed);
}

/// Switches all canaries off.
#[cfg(any(feature = "canary", debug_assertions))]
pub fn switch_off() {
    ON.store(0, std::sync::atomic::Ordering::Relaxed);
}

/// Returns whether the sync that the caller is about to perform must be skipped. The check
/// `.ci/steps/missing-syncs` uses this to see whether the tests notice a missing sync.
///
/// `STRANDLINE_TEST_SKIP_SYNC` lists the calls to skip as `FILE:LINE`, separated by commas. While
/// it is set, the location of every sync is printed when it is first reached. Like a canary, this
/// needs the feature `canary` or debug assertions. It applies only to a disk that `is_simulated`.
#[inline]
#[track_caller]
pub fn skips_sync(is_simulated: impl FnOnce() -> bool) -> bool {
    use std::collections::BTreeMap;
    use std::panic::Location;
    use std::sync::{LazyLock, Mutex};

    static NAMED: LazyLock<Option<String>> =
        LazyLock::new(|| std::env::var("STRANDLINE_TEST_SKIP_SYNC").ok());
    static REACHED: Mutex<BTreeMap<&Location<'_>, bool>> = Mutex::new(BTreeMap::new());

    if !cfg!(any(feature = "canary", debug_assertions)) {
        return false;
    }
    let Some(named) = NAMED.as_ref().filter(|_| is_simulated()) else { return false };

    let caller = Location::caller();
    *crate::sync::lock(&REACHED).entry(caller).or_insert_with(|| {
        let call = format!("{}:{}", caller.file(), caller.line());
        eprintln!("reached the sync at {call}");
        named.split(',').any(|name| name == call)
    })
}
