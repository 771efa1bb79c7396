//! Encodes a value as MessagePack, and refuses one that would not be read back as itself.
//!
//! For example, `Some(None)` is encoded like `None`, and a variant of an untagged enum may decode
//! as an earlier one. Decoding each value to check that would cost several times as much as
//! encoding it. The results are therefore cached:
//!
//! 1. A *part* of a value is a field, an element or the content of a variant. Its *path* is the
//!    type of the value, and the fields and variants that lead to it. The [tracer](super::tracer)
//!    collects the paths while it encodes.
//! 2. If all paths are in the cache, the value is accepted without decoding it.
//! 3. Otherwise it is decoded and compared. If that succeeds, its paths are cached.
//!
//! Step 2 assumes that the type alone decides how a part is decoded. That is false if the program's
//! own code decodes it, as with `try_from`, which the type's [shape](super::shapes) shows. It is
//! also unknown for an *opaque* part, which serde buffers before it decodes it, as for a tagged or
//! untagged enum. The [probe](super::probe) notices those. Such values are always read back.
//!
//! Reads decode their values here too. `decode_with_loss` also reports what the type has lost of
//! the stored value (see `keys::losses`).

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use rmp_serde::decode::Error as DecodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::comparison::{self, Rewriter};
use super::limits::{Nesting, Output, Room};
use super::probe::Probe;
use super::tracer::{Place, Traced, extend};
use super::{shapes, unstorable};
use crate::keys::losses::Lost;
use crate::{Result, VALUE_LEN_MAX};

/// The hashes of the paths that this process has read back. A path that is pushed out of its bucket
/// is read back again.
static PROVEN: [[AtomicU64; 4]; 4096] = [const { [const { AtomicU64::new(0) }; 4] }; 4096];

/// The most new paths of one value that are remembered. A later value adds the others.
const NEW_PATHS_MAX: usize = 256;

/// The first allocation for a value, in bytes.
const CAPACITY: usize = 128;

/// The cache has the root of a type with this further step if the type has code of its own.
const HAS_OWN_CODE: u64 = 1 << 62;

pub(super) const MISREAD: &str = "it would be read back as another value";

/// The results of tracing and probing one value.
#[derive(Default)]
pub(super) struct Findings {
    new_paths: RefCell<Vec<u64>>,
    /// Whether the data, and not only the type, decides how the value is decoded.
    pub(super) depends_on_data: Cell<bool>,
    /// Whether a number was read as a float or a variant, or as a `u128` that may be negative.
    pub(super) has_converted: Cell<bool>,
    pub(super) has_huge_number: Cell<bool>,
    /// The names of the fields that were not encoded, if they are wanted.
    pub(super) skipped: Option<RefCell<Vec<&'static str>>>,
    /// The room for what `rmp_serde` buffers itself, which `Output` sees only afterwards.
    pub(super) buffered: Room,
    /// The levels of decoding that `rmp_serde` does not count.
    pub(super) variants: Nesting,
    pub(super) options: Nesting,
}

impl Findings {
    fn for_encoding(len_max: usize) -> Self {
        Self { buffered: Room::new(len_max), ..Self::default() }
    }

    #[inline]
    pub(super) fn visit(&self, path: u64) {
        if !is_proven(path) {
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
}

#[inline]
fn is_proven(path: u64) -> bool {
    bucket(path).iter().any(|slot| slot.load(Ordering::Relaxed) == path)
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

/// Decodes a value, which another version of `V` may have written.
pub(crate) fn decode<V: DeserializeOwned>(bytes: &[u8]) -> Result<V, DecodeError> {
    probe(bytes, &Findings::default())
}

/// Like [`decode`], but also returns what `V` has lost of the value, if anything.
/// Unless it `is_thorough`, this looks only if the probe has seen a sign of that.
#[inline]
pub(crate) fn decode_with_loss<V: Serialize + DeserializeOwned>(
    bytes: &[u8],
    is_thorough: bool,
) -> Result<(V, Option<Box<Lost>>), DecodeError> {
    let findings = Findings::default();
    let value = probe(bytes, &findings)?;

    let may_have_lost =
        is_thorough || findings.depends_on_data.get() || findings.has_converted.get();
    let lost = if may_have_lost { find_losses(bytes, &value, &findings) } else { None };
    Ok((value, lost))
}

#[inline(never)]
fn find_losses<V: Serialize + DeserializeOwned>(
    stored: &[u8],
    value: &V,
    decoding: &Findings,
) -> Option<Box<Lost>> {
    // A value that cannot be encoded cannot be put either.
    let findings =
        Findings { skipped: Some(RefCell::default()), ..Findings::for_encoding(VALUE_LEN_MAX) };
    let bytes = trace(value, 0, &findings, VALUE_LEN_MAX).ok()?.filter(|kept| kept != stored)?;

    let mut skipped = findings.skipped?.into_inner();
    skipped.sort_unstable();
    skipped.dedup();
    let rewrite = &|bytes: &[u8]| {
        let value: V = decode(bytes).map_err(|error| error.to_string())?;
        trace_plainly(&value).map_err(|error| error.to_string())
    };
    let has_huge_number = decoding.has_huge_number.get();
    let losses = comparison::losses(
        stored,
        &bytes,
        Rewriter { rewrite, skipped: &skipped, has_huge_number },
    );
    (!losses.is_empty()).then(|| Box::new(Lost(losses)))
}

fn probe<V: DeserializeOwned>(bytes: &[u8], findings: &Findings) -> Result<V, DecodeError> {
    V::deserialize(Probe(&mut rmp_serde::Deserializer::from_read_ref(bytes), findings))
}

/// Encodes something that stands for a `V`.
pub(super) fn encode<V: Serialize + DeserializeOwned + 'static>(
    value: &(impl Serialize + ?Sized),
) -> Result<Vec<u8>> {
    encode_within::<V>(value, VALUE_LEN_MAX)?.ok_or_else(too_large)
}

/// Like [`encode`], but returns `None` as soon as the encoding exceeds `len_max` bytes.
pub(crate) fn encode_within<V: Serialize + DeserializeOwned + 'static>(
    value: &(impl Serialize + ?Sized),
    len_max: usize,
) -> Result<Option<Vec<u8>>> {
    let root = BuildHasherDefault::<DefaultHasher>::default().hash_one(TypeId::of::<V>());
    let findings = Findings::for_encoding(len_max);
    let Some(bytes) = trace(value, root, &findings, len_max)? else { return Ok(None) };
    if !findings.depends_on_data.get() && findings.new_paths.borrow().is_empty() {
        return Ok(Some(bytes));
    }

    read_back::<V>(value, &bytes, &findings)?;
    let own_code = extend(root, HAS_OWN_CODE);
    if findings.depends_on_data.get() || is_proven(own_code) {
        return Ok(Some(bytes));
    }

    let has_own_code = shapes::describe::<V>().has_own_code;
    for path in if has_own_code { vec![own_code] } else { findings.new_paths.take() } {
        remember(path);
    }
    Ok(Some(bytes))
}

/// Returns `None` if the encoding exceeds `len_max` bytes.
#[inline]
fn trace(
    value: &(impl Serialize + ?Sized),
    root: u64,
    findings: &Findings,
    len_max: usize,
) -> Result<Option<Vec<u8>>> {
    let mut output = Output { bytes: Vec::with_capacity(CAPACITY), room: Room::new(len_max) };
    let traced = Traced(value, Place::root(root, findings));
    let written = rmp_serde::encode::write_named(&mut output, &traced);
    if output.room.is_exceeded() || findings.buffered.is_exceeded() {
        return Ok(None);
    }
    written.map_err(unstorable)?;
    Ok(Some(output.bytes))
}

fn trace_plainly(value: &impl Serialize) -> Result<Vec<u8>> {
    trace(value, 0, &Findings::for_encoding(VALUE_LEN_MAX), VALUE_LEN_MAX)?.ok_or_else(too_large)
}

fn too_large() -> crate::Error {
    unstorable(format_args!("its encoding exceeds the limit of {VALUE_LEN_MAX} bytes"))
}

/// Fails unless `bytes` decode to `value` again. `V` need not implement `PartialEq`, so this
/// compares encodings: MessagePack, and for an opaque part also `postcard`, which tells apart
/// variants that MessagePack encodes alike.
fn read_back<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + ?Sized),
    bytes: &[u8],
    findings: &Findings,
) -> Result<()> {
    let read: V = probe(bytes, findings).map_err(unstorable)?;
    let again = trace_plainly(&read)?;

    // `postcard` cannot encode a flattened struct, for which the first comparison must do.
    let has_same_variants = || {
        let before = postcard::to_vec(value).unwrap_or_default();
        has_same_bytes(&before, &postcard::to_vec(&read).unwrap_or_default())
    };
    if !has_same_bytes(bytes, &again) || findings.depends_on_data.get() && !has_same_variants() {
        return Err(unstorable(MISREAD));
    }
    Ok(())
}

/// Ignores the order of the bytes, because two equal hash maps list their entries differently.
fn has_same_bytes(left: &[u8], right: &[u8]) -> bool {
    let tally = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        for &byte in bytes {
            counts[usize::from(byte)] += 1;
        }
        counts
    };
    left == right || tally(left) == tally(right)
}
