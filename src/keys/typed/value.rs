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
//! Step 2 assumes that the type alone decides how a part is decoded. That is false for an untagged
//! enum, which tries its variants on the data, so the paths of such a value must never be cached.
//!
//! The [probe](super::probe) notices an *opaque* part, which serde buffers before it decodes it.
//! Untagged enums are opaque, but so are internally tagged ones, which are safe to cache. To tell
//! them apart, one part is replaced by a *decoy* of another type, and the result is decoded. The
//! part is *strict* if that fails with "invalid type", and *lenient* otherwise. Each put tests at
//! most one part, and the paths are cached once all parts are known to be strict.
//!
//! Reads decode their values here too. `decode_with_loss` also reports a *loss*, which is a stored
//! field that the type has ignored (see `keys::losses`).

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering};

use rmp_serde::decode::Error as DecodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::unknown_field;
use super::limits::{Nesting, Output, Room};
use super::probe::Probe;
use super::tracer::{Place, Traced, extend};
use super::unstorable;
use crate::{Result, VALUE_LEN_MAX};

/// The hashes of the paths that this process has read back. A path that is pushed out of its bucket
/// is read back again.
static PROVEN: [[AtomicU64; 4]; 4096] = [const { [const { AtomicU64::new(0) }; 4] }; 4096];

/// The most new paths of one value that are remembered. A later value adds the others.
const NEW_PATHS_MAX: usize = 256;

/// The first allocation for a value, in bytes.
const CAPACITY: usize = 128;

/// The cache holds only hashes of paths. To record a fact about a part, its path is extended by one
/// of these steps, and the result is cached.
const HAS_OPAQUE_PART: u64 = 1 << 62;
const STRICT: u64 = HAS_OPAQUE_PART + 1;
const LENIENT: u64 = HAS_OPAQUE_PART + 2;

pub(super) const MISREAD: &str = "it would be read back as another value";

/// A strict part accepts at most one of these.
#[derive(Clone, Copy)]
pub(super) enum Decoy {
    Bool,
    Float,
}

/// The results of tracing and probing one value.
#[derive(Default)]
pub(super) struct Findings {
    new_paths: RefCell<Vec<u64>>,
    /// Whether the data, and not only the type, decides how the value is decoded.
    depends_on_data: Cell<bool>,
    is_opaque: Cell<bool>,
    /// Whether an earlier value of this type was opaque, so that a string may be a tag.
    expects_tags: bool,
    /// The path of the last unit variant.
    last_variant: Cell<u64>,
    /// The decoy that is still to be placed.
    decoy: Cell<Option<Decoy>>,
    /// The path of the part that the decoy has replaced.
    replaced: Cell<Option<u64>>,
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

    pub(super) fn note_dependence_on_data(&self) {
        self.depends_on_data.set(true);
    }

    pub(super) fn note_opaque_part(&self) {
        self.is_opaque.set(true);
    }

    #[inline]
    pub(super) fn expects_tags(&self) -> bool {
        self.expects_tags
    }

    #[inline]
    pub(super) fn note_variant(&self, path: u64) {
        self.last_variant.set(path);
    }

    #[inline]
    pub(super) fn last_variant(&self) -> u64 {
        self.last_variant.get()
    }

    /// Returns the decoy, if any, for the first part that is not known to be strict.
    #[inline]
    pub(super) fn decoy_for(&self, path: u64) -> Option<Decoy> {
        self.decoy.get().and_then(|_| self.place_decoy(path))
    }

    #[cold]
    fn place_decoy(&self, path: u64) -> Option<Decoy> {
        if is_proven(extend(path, STRICT)) {
            return None;
        }
        self.replaced.set(Some(path));
        self.decoy.take()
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

/// Like [`decode`], but also returns the name of a stored field that `V` does not know.
pub(crate) fn decode_with_loss<V: Serialize + DeserializeOwned>(
    bytes: &[u8],
) -> Result<(V, Option<String>), DecodeError> {
    let findings = Findings::default();
    let value = probe(bytes, &findings)?;

    // The probe sees each part that is ignored, except within an opaque one.
    let may_have_lost = findings.depends_on_data.get() || findings.is_opaque.get();
    let loss = if may_have_lost { find_loss(bytes, &value) } else { None };
    Ok((value, loss))
}

fn find_loss<V: Serialize + DeserializeOwned>(stored: &[u8], value: &V) -> Option<String> {
    // A value that cannot be encoded cannot be put either.
    let encode = |value: &V| trace_plainly(value).ok();
    let kept = encode(value).filter(|kept| !has_same_bytes(stored, kept))?;

    unknown_field(stored, &kept, |bytes| encode(&decode(bytes).ok()?))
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
    // Once a type is known to have an opaque part, its paths also include the tags of enums. They
    // then start from another root, so that the paths cached before do not count.
    let plain_root = BuildHasherDefault::<DefaultHasher>::default().hash_one(TypeId::of::<V>());
    let opaque = extend(plain_root, HAS_OPAQUE_PART);
    let expects_tags = is_proven(opaque);
    let root = if expects_tags { extend(opaque, 0) } else { plain_root };

    let findings = Findings { expects_tags, ..Findings::for_encoding(len_max) };
    let Some(bytes) = trace(value, root, &findings, len_max)? else { return Ok(None) };
    if !findings.depends_on_data.get() && findings.new_paths.borrow().is_empty() {
        return Ok(Some(bytes));
    }

    read_back::<V>(value, &bytes, &findings)?;
    let is_opaque = findings.is_opaque.get();
    if is_opaque && !expects_tags {
        remember(opaque);
    } else if !findings.depends_on_data.get() && (!is_opaque || test_next_part::<V>(value, root)) {
        for paths in findings.new_paths.take() {
            remember(paths);
        }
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

/// Tests the first part that is not known to be strict with decoys, and caches the result. Returns
/// true if all parts were already known to be strict.
fn test_next_part<V: DeserializeOwned>(value: &(impl Serialize + ?Sized), root: u64) -> bool {
    for decoy in [Decoy::Bool, Decoy::Float] {
        let findings = Findings {
            expects_tags: true,
            decoy: Some(decoy).into(),
            ..Findings::for_encoding(VALUE_LEN_MAX)
        };
        let Ok(Some(bytes)) = trace(value, root, &findings, VALUE_LEN_MAX) else { break };
        let Some(path) = findings.replaced.get() else { return true };
        if is_proven(extend(path, LENIENT)) {
            break;
        }

        // An untagged enum reports instead that no variant matches.
        let is_strict = match decode::<V>(&bytes) {
            Err(DecodeError::Syntax(message)) => message.starts_with("invalid type"),
            outcome => matches!(outcome, Err(DecodeError::TypeMismatch(_))),
        };
        if is_strict || matches!(decoy, Decoy::Float) {
            remember(extend(path, if is_strict { STRICT } else { LENIENT }));
            break;
        }
    }
    false
}

/// Fails unless `bytes` decode to `value` again. `V` need not implement `PartialEq`, so this
/// compares encodings: MessagePack, and also `postcard`, which tells apart variants that
/// MessagePack encodes alike.
fn read_back<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + ?Sized),
    bytes: &[u8],
    findings: &Findings,
) -> Result<()> {
    let read: V = probe(bytes, findings).map_err(unstorable)?;
    let again = trace_plainly(&read)?;

    // `postcard` cannot encode a flattened struct, for which the first comparison must do.
    let before = postcard::to_vec(value).unwrap_or_default();
    let after = postcard::to_vec(&read).unwrap_or_default();
    if !has_same_bytes(bytes, &again) || !has_same_bytes(&before, &after) {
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
