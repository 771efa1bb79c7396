//! Encodes a value as MessagePack, and refuses one that would not be read back as itself.
//!
//! Reading a value back costs several times as much as encoding it, so it is done only if the value
//! has a part that has not been read back before. A part is identified by its *path*: the type of
//! the value, and the fields and variants that lead to it. The [tracer](super::tracer) finds the
//! paths while it encodes.
//!
//! That assumes that the type alone decides how a part is decoded. It does not hold for an untagged
//! enum, for example, which tries its variants on the data. The [probe](super::probe) notices such
//! a part, and then no path of that value is remembered.

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::probe::Probe;
use super::tracer::{Place, Traced};
use super::unstorable;
use crate::Result;

/// The hashes of the paths that this process has read back. A path that is pushed out of its bucket
/// is read back again.
static PROVEN: [[AtomicU64; 4]; 4096] = [const { [const { AtomicU64::new(0) }; 4] }; 4096];

/// The most new paths of one value that are remembered. A later value adds the others.
const NEW_PATHS_MAX: usize = 256;

/// The first allocation for a value, in bytes.
const CAPACITY: usize = 128;

pub(super) const MISREAD: &str = "it would be read back as another value";

/// The results of tracing and probing one value.
#[derive(Default)]
pub(super) struct Findings {
    new_paths: RefCell<Vec<u64>>,
    /// Whether the data, and not only the type, decides how the value is decoded.
    depends_on_data: Cell<bool>,
}

impl Findings {
    #[inline]
    pub(super) fn visit(&self, path: u64) {
        if !bucket(path).iter().any(|slot| slot.load(Ordering::Relaxed) == path) {
            self.add(path);
        }
    }

    #[cold]
    fn add(&self, path: u64) {
        let mut paths = self.new_paths.borrow_mut();
        if paths.len() < NEW_PATHS_MAX {
            paths.push(path);
        }
    }

    pub(super) fn note_dependence_on_data(&self) {
        self.depends_on_data.set(true);
    }
}

#[inline]
fn bucket(path: u64) -> &'static [AtomicU64; 4] {
    &PROVEN[(path >> 32) as usize % PROVEN.len()]
}

fn remember(path: u64) {
    let slots = bucket(path);
    let free = slots.iter().find(|slot| [0, path].contains(&slot.load(Ordering::Relaxed)));
    free.unwrap_or(&slots[path as usize % slots.len()]).store(path, Ordering::Relaxed);
}

/// Encodes something that stands for a `V`.
pub(super) fn encode<V: Serialize + DeserializeOwned + 'static>(
    value: &(impl Serialize + ?Sized),
) -> Result<Vec<u8>> {
    let findings = Findings::default();
    let root = BuildHasherDefault::<DefaultHasher>::default().hash_one(TypeId::of::<V>());
    let mut bytes = Vec::with_capacity(CAPACITY);
    let traced = Traced(value, Place::root(root, &findings));
    rmp_serde::encode::write_named(&mut bytes, &traced).map_err(unstorable)?;

    if findings.depends_on_data.get() || !findings.new_paths.borrow().is_empty() {
        read_back::<V>(value, &bytes, &findings)?;
        if !findings.depends_on_data.get() {
            findings.new_paths.take().into_iter().for_each(remember);
        }
    }
    Ok(bytes)
}

/// Finding out at the next read would be too late. `V` need not be comparable, but its encodings
/// are. The second one tells apart variants that MessagePack encodes alike.
fn read_back<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + ?Sized),
    bytes: &[u8],
    findings: &Findings,
) -> Result<()> {
    let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
    let read = V::deserialize(Probe(&mut decoder, findings)).map_err(unstorable)?;
    let again = rmp_serde::to_vec_named(&read).map_err(unstorable)?;

    // `postcard` cannot encode a flattened struct, for which the first comparison must do.
    let before = postcard::to_stdvec(value).unwrap_or_default();
    let after = postcard::to_stdvec(&read).unwrap_or_default();
    if !has_same_bytes(bytes, &again) || !has_same_bytes(&before, &after) {
        return Err(unstorable(MISREAD));
    }
    Ok(())
}

/// Ignores the order of the bytes, because two equal hash maps list their entries differently.
fn has_same_bytes(left: &[u8], right: &[u8]) -> bool {
    let tally = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        bytes.iter().for_each(|&byte| counts[usize::from(byte)] += 1);
        counts
    };
    left == right || tally(left) == tally(right)
}
