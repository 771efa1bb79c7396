//! Compares a stored value with what a type makes of it by decoding and encoding it again, and
//! lists the [losses](Loss). It works on the encodings, because no decoder can see what serde does
//! inside a tagged, untagged or flattened part.
//!
//! Some differences are intended, as with `alias` and `skip_serializing`. A *trial* tells them
//! apart: one part of the stored value is replaced by junk, and the type decodes that. A type that
//! really reads the part rejects the junk, or keeps it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::mem::discriminant;

use rmpv::ValueRef as Node;

use super::limits::DEPTH_MAX;
use super::packing::PACKED;
use crate::keys::losses::Loss;

const JUNK: &str = "#7193#";

/// Each trial costs a decoding. Any further difference counts as a loss.
const TRIALS_MAX: usize = 256;

/// The type that has made `kept` of the stored value.
pub(super) struct Rewriter<'a> {
    /// Decodes a value and encodes it again, or returns the error's text.
    pub rewrite: &'a dyn Fn(&[u8]) -> Rewritten,
    /// The fields that it has left out of `kept`.
    pub skipped: &'a [&'static str],
    /// Whether it has read a `u128` that has the bits of a negative number.
    pub has_huge_number: bool,
}

/// Returns what `kept` lacks of `stored`, with the name of the nearest field.
pub(super) fn losses(stored: &[u8], kept: &[u8], by: Rewriter<'_>) -> BTreeSet<(Loss, String)> {
    let (Some(stored), Some(kept)) = (parse(stored), parse(kept)) else {
        return [(Loss::Changed, String::new())].into();
    };

    let mut comparison = Comparison {
        one_sided: &names_in(&stored) ^ &names_in(&kept),
        stored: &stored,
        kept: &kept,
        by,
        tried: BTreeMap::new(),
        losses: BTreeSet::new(),
    };
    comparison.parts(&stored, &kept, Place::default());
    comparison.losses
}

#[derive(Clone, Copy, Default)]
struct Place<'a> {
    /// A hash of the fields and variants that lead here. The elements of a sequence share it.
    path: u64,
    field: &'a str,
}

struct Comparison<'a> {
    stored: &'a Node<'a>,
    kept: &'a Node<'a>,
    by: Rewriter<'a>,
    /// The names of the fields that only one of the two values has.
    one_sided: BTreeSet<&'a str>,
    /// The differences that have had their trials, each with the entry that is its new name.
    tried: BTreeMap<u64, Option<usize>>,
    losses: BTreeSet<(Loss, String)>,
}

impl<'a> Comparison<'a> {
    fn parts(&mut self, stored: &'a Node<'a>, kept: &'a Node<'a>, place: Place<'a>) {
        let loss = match (stored, kept) {
            (Node::Map(stored), Node::Map(kept)) => return self.entries(stored, kept, place),
            (Node::Array(stored), Node::Array(kept)) if stored.len() == kept.len() => {
                let (partners, mut rest) = self.pair(stored.iter(), kept.iter());
                for (element, partner) in stored.iter().zip(partners) {
                    let partner = partner.or_else(|| rest.pop_front()).expect("none is left over");
                    self.parts(element, &kept[partner], place);
                }
                return;
            }
            _ if stored == kept || bytes(stored).is_some_and(|one| Some(one) == bytes(kept)) => {
                return;
            }
            (Node::Array(_) | Node::Ext(..), Node::Array(_) | Node::Ext(..) | Node::Map(_))
            | (Node::String(_) | Node::Binary(_), Node::Binary(_)) => Some(Loss::Changed),
            (Node::Binary(_), Node::String(_)) => Some(Loss::Misread),
            _ => self.scalars(stored, kept, place),
        };
        self.losses.extend(loss.map(|loss| (loss, place.field.into())));
    }

    fn scalars(&mut self, stored: &Node<'_>, kept: &Node<'_>, place: Place<'_>) -> Option<Loss> {
        if let (Some(before), Some(after)) = (number(stored), number(kept)) {
            return match kept {
                Node::Binary(_) if self.by.has_huge_number && before.starts_with('-') => {
                    Some(Loss::Misread)
                }
                _ if before == after => None,
                Node::F32(short) if short.to_string().parse().ok() == float(stored) => {
                    Some(Loss::Rounded)
                }
                _ => Some(Loss::Misread),
            };
        }

        let difference = hash((place.path, discriminant(stored), text(stored)));
        if self.tried.insert(difference, None).is_some() {
            return None;
        }
        if text(kept).is_some() && (text(stored).is_some() || number(stored).is_some()) {
            // A variant is read by its position, by an alias, or in place of any unknown one.
            let (is_variant, is_catch_all) = match self.trial(stored, JUNK.into()) {
                Err(error) => (error.contains("unknown variant"), false),
                Ok(again) => (!has_junk(&again), self.is_kept(&again, &self.one_sided)),
            };
            if text(stored).is_some() {
                return (!is_variant || is_catch_all).then_some(Loss::Changed);
            } else if is_variant {
                return Some(Loss::Misread);
            }
        }

        // Serde makes no such conversion, so the type's own code does.
        (!self.is_read(stored)).then_some(Loss::Changed)
    }

    fn entries(&mut self, stored: &'a [Entry<'a>], kept: &'a [Entry<'a>], map: Place<'a>) {
        let keys = |entries: &'a [Entry<'a>]| entries.iter().map(|(key, _)| key);
        let (partners, gained) = self.pair(keys(stored), keys(kept));

        // One variant may know a field that another ignores. A tag is the first value.
        let variant = hash((map.path, stored.len(), stored.first().map(|(_, tag)| text(tag))));
        for (entry @ (key, value), partner) in stored.iter().zip(partners) {
            let field = text(key).unwrap_or(map.field);
            let place = Place { path: hash((variant, text(key), *value == Node::Nil)), field };
            match partner.or_else(|| self.tried.get(&place.path).copied().flatten()) {
                Some(at) if at < kept.len() => {
                    if text(key).is_none() {
                        self.parts(key, &kept[at].0, place);
                    }
                    self.parts(value, &kept[at].1, place);
                }
                _ if self.tried.insert(place.path, None).is_some() => {}
                _ => {
                    if let Some(at) = self.missing(entry, field, kept, &gained) {
                        self.tried.insert(place.path, Some(at));
                        self.parts(value, &kept[at].1, place);
                    }
                }
            }
        }
    }

    /// Notes the loss of an entry that was not kept, or returns which of the `gained` entries of
    /// `kept` it has become.
    fn missing(
        &mut self,
        (key, value): &Entry<'_>,
        field: &str,
        kept: &[Entry<'_>],
        gained: &VecDeque<usize>,
    ) -> Option<usize> {
        // Returns whether it makes no difference to store the entry under this name.
        let renamed = |name: &str| {
            self.trial(key, name.into()).map(|again| self.is_kept(&again, &BTreeSet::new()))
        };
        let mut gained = gained.iter().filter_map(|&at| Some((at, text(&kept[at].0)?)));
        let is_unset = *value == Node::Nil;

        let loss = if text(key).is_none() {
            Loss::Changed
        } else if !is_unset && self.is_read(value) {
            return gained.find(|(_, name)| renamed(name) == Ok(true)).map(|(at, _)| at);
        } else {
            // A `None` can be misread only as a default.
            let mut skipped = self.by.skipped.iter().filter(|_| !is_unset).copied();
            let fits = |&(at, name): &(usize, &str)| {
                !(is_unset && kept[at].1 == Node::Nil) && renamed(name).is_ok()
            };
            let new_name = gained.find(fits).map(|(_, name)| name);
            match new_name.or_else(|| skipped.find(|name| renamed(name) == Ok(false))) {
                Some(name) => {
                    self.losses.insert((Loss::Missed, name.into()));
                    Loss::Renamed
                }
                None if is_unset => Loss::Unset,
                None => Loss::Unknown,
            }
        };
        self.losses.insert((loss, field.into()));
        None
    }

    /// Returns the position in `kept` of each node of `stored`, and the positions that are left.
    /// The order does not count, because two equal hash tables list their entries differently.
    fn pair(
        &self,
        stored: impl Iterator<Item = &'a Node<'a>>,
        kept: impl Iterator<Item = &'a Node<'a>>,
    ) -> (Vec<Option<usize>>, VecDeque<usize>) {
        let mut free: BTreeSet<_> =
            kept.map(|node| digest(node, &self.one_sided)).zip(0..).collect();
        let partners = stored.map(|node| {
            let wanted = digest(node, &self.one_sided);
            let found = *free.range((wanted, 0)..=(wanted, usize::MAX)).next()?;
            free.take(&found).map(|(_, at)| at)
        });
        let partners = partners.collect();
        (partners, BTreeSet::from_iter(free.into_iter().map(|(_, at)| at)).into_iter().collect())
    }

    fn is_read(&self, part: &Node<'_>) -> bool {
        let junk = Node::Array(vec![Node::Nil, Node::Map(vec![(JUNK.into(), Node::Nil)])]);
        self.tried.len() <= TRIALS_MAX && self.trial(part, junk).map_or(true, |new| has_junk(&new))
    }

    fn is_kept(&self, again: &[u8], ignored: &BTreeSet<&str>) -> bool {
        parse(again).is_some_and(|again| digest(&again, ignored) == digest(self.kept, ignored))
    }

    /// Rewrites the stored value with `new` in the place of its `part`.
    fn trial(&self, part: &Node<'_>, new: Node<'_>) -> Rewritten {
        if self.tried.len() > TRIALS_MAX {
            return Err(String::new());
        }
        let mut altered = Vec::new();
        rmpv::encode::write_value_ref(&mut altered, &replaced(self.stored, part, &new))
            .expect("writing to memory succeeds");
        (self.by.rewrite)(&altered)
    }
}

type Rewritten = Result<Vec<u8>, String>;
type Entry<'a> = (Node<'a>, Node<'a>);

fn parse(mut bytes: &[u8]) -> Option<Node<'_>> {
    // `rmpv` counts each level twice.
    rmpv::decode::read_value_ref_with_max_depth(&mut bytes, 2 * usize::from(DEPTH_MAX) + 8).ok()
}

fn replaced<'a>(node: &Node<'a>, part: &Node<'_>, new: &Node<'a>) -> Node<'a> {
    let within = |node| replaced(node, part, new);
    match node {
        _ if std::ptr::addr_eq(node, part) => new.clone(),
        Node::Array(elements) => Node::Array(elements.iter().map(within).collect()),
        Node::Map(all) => {
            Node::Map(all.iter().map(|one| (within(&one.0), within(&one.1))).collect())
        }
        _ => node.clone(),
    }
}

fn names_in<'a>(root: &'a Node<'a>) -> BTreeSet<&'a str> {
    let mut names = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(node) = pending.pop() {
        match node {
            Node::Array(elements) => pending.extend(elements),
            Node::Map(entries) => {
                names.extend(entries.iter().filter_map(|(key, _)| text(key)));
                pending.extend(entries.iter().flat_map(|(key, value)| [key, value]));
            }
            _ => {}
        }
    }
    names
}

/// Hashes a node without its order, its `None`s and the `ignored` fields.
fn digest(node: &Node<'_>, ignored: &BTreeSet<&str>) -> u64 {
    let of = |node| digest(node, ignored);
    match node {
        Node::Array(elements) => hash(elements.iter().map(of).fold(0, u64::wrapping_add)),
        Node::Map(entries) => entries
            .iter()
            .filter(|(key, value)| {
                *value != Node::Nil && !text(key).is_some_and(|name| ignored.contains(name))
            })
            .map(|(key, value)| hash((of(key), of(value))))
            .fold(1, u64::wrapping_add),
        Node::Boolean(flag) => hash(flag),
        Node::String(_) => hash(text(node)),
        Node::Binary(bytes) | Node::Ext(_, bytes) if number(node).is_none() => hash(bytes),
        _ => hash(number(node)),
    }
}

/// Returns all decimal digits of a number. `rmp_serde` writes one of 128 bits as 16 bytes.
#[expect(clippy::big_endian_bytes, reason = "MessagePack is big-endian")]
fn number(node: &Node<'_>) -> Option<String> {
    match node {
        Node::Integer(number) => Some(number.to_string()),
        Node::Binary(bytes) => Some(i128::from_be_bytes((*bytes).try_into().ok()?).to_string()),
        _ => float(node)
            .map(|one| if one.fract() == 0.0 { format!("{one:.0}") } else { one.to_string() }),
    }
}

fn float(node: &Node<'_>) -> Option<f64> {
    match *node {
        Node::F32(number) => Some(number.into()),
        Node::F64(number) => Some(number),
        _ => None,
    }
}

/// Returns a sequence of `u8`, in any of its three forms.
fn bytes(node: &Node<'_>) -> Option<Vec<u8>> {
    match node {
        Node::Binary(bytes) | Node::Ext(PACKED, bytes) => Some(bytes.to_vec()),
        Node::Array(all) => all.iter().map(|one| one.as_u64()?.try_into().ok()).collect(),
        _ => None,
    }
}

fn text<'a>(node: &'a Node<'_>) -> Option<&'a str> {
    if let Node::String(text) = node { text.as_str() } else { None }
}

fn has_junk(bytes: &[u8]) -> bool {
    bytes.windows(JUNK.len()).any(|part| part == JUNK.as_bytes())
}

fn hash(parts: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(parts)
}
