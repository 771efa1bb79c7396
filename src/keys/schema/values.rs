//! The record of value types in a schema, and the rules for a new version of one.
//!
//! A value is stored with the names of its fields and variants, so each part has a *path*, such as
//! `.address.street`. A *fact* is a path and a *kind* that some version has had there, such as
//! `.scores:[u32`. `docs/format/library.md` lists the kinds.

use std::collections::{BTreeMap, BTreeSet};

use super::shape::{Absence, Kind, SET, Shape};
use super::{ANYWHERE, Schema};
use crate::keys::losses::Risk;

/// In place of a kind: the field has several names, or is not `None` if a value lacks it.
pub(crate) const ALIAS: &str = "alias";
pub(crate) const DEFAULT: &str = "default";

/// A part of a value type.
struct Part<'a> {
    /// It has one path for each combination of aliases.
    paths: Vec<String>,
    kind: String,
    /// The shape inside its options and sequences.
    content: &'a Shape,
}

impl<'a> Part<'a> {
    /// Returns the parts of `shape`, each before those within it.
    fn all(shape: &'a Shape, paths: Vec<String>) -> Vec<Self> {
        let mut kind = String::new();
        let mut content = shape;
        while let (Kind::Option | Kind::Sequence, [inner]) = (&content.kind, &content.parts[..]) {
            let sequence = if content.converter.as_deref() == Some(SET) { '{' } else { '[' };
            kind.push(if content.kind == Kind::Option { '?' } else { sequence });
            content = inner;
        }
        kind += &match &content.kind {
            Kind::Scalar(name) if name != "any" => name.clone(),
            Kind::Tuple => format!("tuple{}", content.parts.len()),
            Kind::Struct => "struct".into(),
            Kind::Enum => "enum".into(),
            // A struct with a flattened field is a map with opaque keys.
            Kind::Map if content.parts[0].kind != Kind::Opaque => "map".into(),
            _ => "*".into(),
        };
        kind.extend(content.converter.iter().map(|name| format!("@{name}")));

        let mut all = vec![Self { paths, kind, content }];
        for (position, part) in content.parts.iter().enumerate() {
            let paths = all[0].paths_of(part, position);
            all.extend(Self::all(part, paths));
        }
        all
    }

    fn paths_of(&self, part: &Shape, position: usize) -> Vec<String> {
        let number = [position.to_string()];
        let is_named = matches!(self.content.kind, Kind::Struct | Kind::Enum);
        let steps = if is_named { &part.names[..] } else { &number };
        let extend = |path| steps.iter().map(move |step| format!("{path}.{step}"));
        self.paths.iter().flat_map(extend).collect()
    }

    /// Fails if this part would misread what the versions with `schema` have written.
    fn check(&self, schema: &Schema, known: &BTreeSet<&str>) -> Result<(), String> {
        let path = &self.paths[0];
        let kinds: Vec<_> = self.paths.iter().flat_map(|path| schema.kinds_at(path)).collect();

        // An earlier version can still open the keyspace. Its reads and writes are checked.
        let new = plain(&self.kind);
        if !kinds.iter().any(|old| plain(old) == new)
            && let Some(old) = kinds.iter().find(|old| holds(new, plain(old)) == Some(false))
        {
            let [old, new] = [plain(old), new].map(spell);
            return Err(format!(
                "`value{path}` was `{old}`, and is now `{new}`; keep or widen its type"
            ));
        }

        let is_opaque =
            |path| [".*", ".0.*"].iter().any(|end| known.contains(&*format!("{path}{end}")));
        if !matches!(self.content.kind, Kind::Struct | Kind::Enum)
            || self.paths.iter().any(is_opaque)
        {
            return Ok(());
        }
        let members = self.paths.iter().flat_map(|path| {
            let within = known.range(&**path..).map_while(move |other| other.strip_prefix(path));
            within.filter_map(|rest| rest.strip_prefix('.').filter(|name| !name.contains('.')))
        });
        let mut recorded: BTreeSet<_> = members.collect();
        if recorded.is_empty() && kinds.is_empty() {
            return Ok(());
        }

        let mut added = Vec::from_iter(&self.content.parts);
        added
            .retain(|part| part.names.iter().filter(|name| recorded.remove(&***name)).count() == 0);
        let required = added.iter().find(|part| part.absence == Absence::Refused);
        match (recorded.first(), added.first(), required) {
            (Some(old), Some(new), _) => Err(format!(
                "`value{path}` has lost `{old}` and gained `{}`; keep the stored name with \
                 `#[serde(rename)]`, or keep a removed field or variant in the type",
                new.names[0]
            )),
            (_, _, Some(new)) => Err(format!(
                "`value{path}` has the new field `{}`, which they lack; make it an `Option`, or \
                 give it `#[serde(default)]`",
                new.names[0]
            )),
            _ => Ok(()),
        }
    }
}

impl Schema {
    /// Returns the schema of a keyspace that only this value type has opened.
    pub(crate) fn of_values(shape: &Shape) -> Self {
        let mut schema = Self::default();
        for part in Part::all(shape, vec![String::new()]) {
            schema.facts.extend(part.paths.iter().map(|path| format!("{path}:{}", part.kind)));
            if part.content.kind == Kind::Opaque {
                schema.fields.extend(part.paths.iter().map(|path| format!("{path}.*")));
            }

            for field in part.content.parts.iter().filter(|_| part.content.kind == Kind::Struct) {
                for path in part.paths_of(field, 0) {
                    let marks =
                        [(field.names.len() > 1, ALIAS), (field.absence == Absence::Set, DEFAULT)];
                    let marks = marks.into_iter().filter(|(applies, _)| *applies);
                    schema.facts.extend(marks.map(|(_, mark)| format!("{path}:{mark}")));
                    schema.fields.insert(path);
                }
            }
        }
        schema
    }

    /// Fails with a description of the difference if `shape` would misread the recorded values.
    pub(crate) fn check_values(&self, shape: &Shape) -> Result<(), String> {
        let paths = self.kinds().map(|(path, _)| path);
        let known = paths.chain(self.fields.iter().map(String::as_str)).collect();
        Part::all(shape, vec![String::new()]).iter().try_for_each(|part| part.check(self, &known))
    }

    /// Fails if a field or variant seems to have another name in `added`. Once both names are
    /// recorded, a read would take them for those of two fields.
    pub(crate) fn check_names(&self, added: &Schema) -> Result<(), String> {
        let own = self.members_beyond(added);
        for (path, other) in added.members_beyond(self) {
            if let Some(name) = own.get(path) {
                return Err(format!(
                    "`value{path}` has `{name}`, but the new values have `{other}` instead; load \
                     them into another keyspace, and convert that"
                ));
            }
        }
        Ok(())
    }

    /// Maps the path of each struct or enum to one of its members that `other` lacks.
    fn members_beyond(&self, other: &Schema) -> BTreeMap<&str, &str> {
        let is_named =
            |kind: &str| plain(kind).ends_with("struct") || plain(kind).ends_with("enum");
        let lacked = self.kinds().filter(|(path, _)| other.kinds_at(path).next().is_none());
        let members = lacked.filter_map(|(path, _)| path.rsplit_once('.'));
        members.filter(|(path, _)| self.kinds_at(path).any(is_named)).collect()
    }

    /// Returns whether the type with the schema `own` could lose a part of the recorded values.
    pub(crate) fn risk_to(&self, own: &Schema) -> Risk {
        let has = |path: &String| match path.strip_prefix(ANYWHERE) {
            Some(name) => own.fields.iter().any(|own| own.rsplit('.').next() == Some(name)),
            None => own.fields.contains(path),
        };
        let risks = self.kinds().map(|(path, old)| match own.kinds_at(path).next() {
            Some(new) if new == old || holds(new, plain(old)) == Some(true) => Risk::None,
            // Only the type's own code knows what it makes of the part.
            Some(new) if holds(plain(new), plain(old)) != Some(false) => Risk::Unknown,
            _ => Risk::Known,
        });

        // A type without the default may leave out a `None`.
        let mut lacked = self.facts.difference(&own.facts);
        let risks =
            risks.chain(lacked.any(|fact| fact.ends_with(DEFAULT)).then_some(Risk::Unknown));
        if self.fields.iter().all(has) { risks.max().unwrap_or(Risk::None) } else { Risk::Known }
    }

    /// Returns whether a field with this name, in any struct, has had a kind that ends with `end`.
    pub(crate) fn says_of(&self, field: &str, end: &str) -> bool {
        let mut facts = self.facts.iter().filter_map(|fact| fact.rsplit_once(':'));
        facts.any(|(path, kind)| path.rsplit('.').next() == Some(field) && kind.ends_with(end))
    }

    /// Forgets the kinds, so that they bind no other version.
    pub(crate) fn forget_kinds(&mut self) {
        self.facts.retain(|fact| kind_of(fact).is_none());
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = (&str, &str)> {
        self.facts.iter().filter_map(|fact| kind_of(fact))
    }

    fn kinds_at(&self, path: &str) -> impl Iterator<Item = &str> {
        let facts = self.facts.range(format!("{path}:")..format!("{path};"));
        facts.filter_map(|fact| Some(kind_of(fact)?.1))
    }
}

fn kind_of(fact: &str) -> Option<(&str, &str)> {
    fact.rsplit_once(':').filter(|(_, kind)| ![ALIAS, DEFAULT].contains(kind))
}

/// Removes the name of the type that converts a kind.
fn plain(kind: &str) -> &str {
    kind.split_once('@').map_or(kind, |(kind, _)| kind)
}

/// Returns whether the kind `new` has all values of the kind `old`, unless one of them is opaque.
fn holds(new: &str, old: &str) -> Option<bool> {
    // The bits of a number without its sign, and whether it can be negative.
    let range = |kind: &str| {
        let (letter, bits) = kind.split_at_checked(1)?;
        match (letter, bits.parse::<u32>().ok()?) {
            ("f", bits) => Some((if bits == 32 { 24 } else { 53 }, true)),
            (_, bits) => Some((bits - u32::from(letter == "i"), letter == "i")),
        }
    };

    match (new.as_bytes(), old.as_bytes()) {
        ([b'*', ..], _) | (_, [b'*', ..]) => None,
        ([b'?', ..], [b'?', ..]) | ([b'[', ..], [b'[' | b'{', ..]) | ([b'{', ..], [b'{', ..]) => {
            holds(&new[1..], &old[1..])
        }
        ([b'?', ..], _) => holds(&new[1..], old),
        _ => Some(match (range(new), range(old)) {
            (Some(wide), Some(narrow)) if new.starts_with('f') || !old.starts_with('f') => {
                wide.0 >= narrow.0 && wide.1 >= narrow.1
            }
            _ => new == old || (new, old) == ("string", "char"),
        }),
    }
}

/// Writes a kind like a Rust type.
fn spell(kind: &str) -> String {
    match kind.split_at_checked(1) {
        Some(("?", rest)) => format!("Option<{}>", spell(rest)),
        Some(("[", rest)) => format!("Vec<{}>", spell(rest)),
        Some(("{", rest)) => format!("Set<{}>", spell(rest)),
        _ => kind.into(),
    }
}
