//! The names of the keys, which decide their slots and the prefixes that can be spread.

/// The number of hash tags, each of which is a slot.
pub(crate) const TAGS: u32 = 6;
/// The prefixes of the keys. Each has two hash tags, and is relocated when it is first spread.
pub const PREFIXES: [&str; 3] = ["a:", "b:", "c:"];

/// Returns the name of a key of the list, bank, queue or lock with this number.
pub(crate) fn key_name(number: u32, name: &str) -> String {
    let tag = number % TAGS;
    format!("{}{{{tag}}}:{number}:{name}", PREFIXES[tag as usize % PREFIXES.len()])
}
