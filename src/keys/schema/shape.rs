//! The shape of a type, which is the tree of what it asks a decoder for.
//!
//! A key is stored without names, so its type must keep its shape. [`Shape::merge`] has the rules.
//! A value is stored with the names of its fields, and has the [rules](super::values) for that.

use std::collections::BTreeSet;

/// The kind of data that a type asks a decoder for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    /// The type does not show what it consists of, as with `untagged` or `flatten`.
    #[default]
    Opaque,
    /// A type without parts, by its name, such as `u32` or `string`.
    Scalar(String),
    Option,
    Sequence,
    /// Its parts are the key and the value.
    Map,
    /// Fields without names. A unit is a tuple of none.
    Tuple,
    Struct,
    Enum,
    /// A type that occurs within itself.
    Recursive,
}

/// A type, or one of its fields, variants or elements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) kind: Kind,
    /// The names and aliases of a field or a variant. A field of a tuple has the name of its type,
    /// if that is a struct or an enum.
    pub(crate) names: Vec<String>,
    pub(crate) parts: Vec<Shape>,
    /// The name of the type whose own code decodes this part, or [`SET`]. It is not stored.
    pub(crate) converter: Option<String>,
    /// The result if a value lacks this field. It is not stored.
    pub(crate) absence: Absence,
}

/// The converter of a sequence that drops repeated elements.
pub(crate) const SET: &str = "Set";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Absence {
    /// It is `None` or has a default, or tracing cannot tell.
    #[default]
    Accepted,
    /// It is an `Option` whose default is not `None`.
    Set,
    Refused,
}

/// All that tracing shows of a type.
#[derive(Debug, Default)]
pub struct Description {
    pub(crate) shape: Shape,
    /// The Rust types that make requests to the decoder. A transparent wrapper makes none.
    pub(crate) requesters: BTreeSet<&'static str>,
    /// Whether the program's own code decodes some part, and so may reject or change it.
    pub(crate) has_own_code: bool,
    /// Whether some enum may take any unknown variant for one of its own.
    pub(crate) has_catch_all: bool,
}

impl Description {
    /// Returns whether another version of the type can lose something without showing it here.
    pub(crate) fn hides_changes(&self) -> bool {
        self.has_catch_all || self.shape.has(&|kind| *kind == Kind::Opaque)
    }

    /// Returns whether decoding can succeed without reading all that another version has stored.
    pub(crate) fn can_lose(&self) -> bool {
        let can_lose = |kind: &Kind| match kind {
            Kind::Scalar(name) => name == "f32",
            _ => matches!(kind, Kind::Struct | Kind::Enum),
        };
        self.has_own_code || self.hides_changes() || self.shape.has(&can_lose)
    }
}

impl Shape {
    pub(crate) fn new(kind: Kind, parts: Vec<Shape>) -> Self {
        Self { kind, parts, ..Self::default() }
    }

    /// Adds to this recorded shape of a key what `wanted` has beyond it, such as further variants.
    /// Fails with a description of the difference if `wanted` would decode a key differently.
    /// `path` names this part in that description.
    pub(crate) fn merge(&mut self, wanted: &Shape, path: &str) -> Result<(), String> {
        match (&self.kind, &wanted.kind) {
            (_, Kind::Opaque) => Ok(()),
            (Kind::Opaque, _) => {
                self.kind.clone_from(&wanted.kind);
                self.parts.clone_from(&wanted.parts);
                Ok(())
            }
            (Kind::Enum, Kind::Enum) => self.merge_variants(wanted, path),
            _ if self.is_product() && wanted.is_product() => self.merge_fields(wanted, path),
            (old, new) if old == new => {
                let mut pairs = self.parts.iter_mut().zip(&wanted.parts);
                pairs.try_for_each(|(old, new)| old.merge(new, path))
            }

            // A lone field is encoded like its content.
            _ if self.is_product() && self.parts.len() == 1 => self.parts[0].merge(wanted, path),
            _ if wanted.is_product() && wanted.parts.len() == 1 => {
                self.merge(&wanted.parts[0], path)
            }
            _ => Err(self.differs_from(wanted, path)),
        }
    }

    /// A variant is stored as its position. One with a new name cannot be told from another that
    /// has taken its place, and that one would get the old keys.
    fn merge_variants(&mut self, wanted: &Shape, path: &str) -> Result<(), String> {
        for (position, (old, new)) in self.parts.iter_mut().zip(&wanted.parts).enumerate() {
            if !old.shares_a_name_with(new) {
                return Err(format!(
                    "variant {} of `{path}` was `{}`, and is now `{}` (add new variants at the \
                     end, and give a renamed one its old name with `#[serde(rename)]`)",
                    position + 1,
                    old.label(position),
                    new.label(position)
                ));
            }
            old.merge(new, &format!("{path}::{}", new.label(position)))?;
        }

        self.parts.extend(wanted.parts.iter().skip(self.parts.len()).cloned());
        Ok(())
    }

    /// A field may get a new name, but not one that another field has had.
    fn merge_fields(&mut self, wanted: &Shape, path: &str) -> Result<(), String> {
        if self.parts.len() != wanted.parts.len() {
            return Err(self.differs_from(wanted, path));
        }

        for (position, new) in wanted.parts.iter().enumerate() {
            let old = &self.parts[position];
            let is_renamed = !old.names.is_empty() && !old.shares_a_name_with(new);
            if is_renamed && self.parts.iter().any(|other| other.shares_a_name_with(new)) {
                return Err(format!(
                    "field {} of `{path}` was `{}`, and is now `{}`",
                    position + 1,
                    old.label(position),
                    new.label(position)
                ));
            }
        }

        for (position, (old, new)) in self.parts.iter_mut().zip(&wanted.parts).enumerate() {
            old.merge(new, &format!("{path}.{}", new.label(position)))?;
            if !old.shares_a_name_with(new) {
                old.names.extend(new.names.iter().cloned());
            }
        }
        Ok(())
    }

    fn is_product(&self) -> bool {
        matches!(self.kind, Kind::Tuple | Kind::Struct)
    }

    fn shares_a_name_with(&self, other: &Shape) -> bool {
        self.names.iter().any(|name| other.names.contains(name))
    }

    fn label(&self, position: usize) -> String {
        self.names.first().cloned().unwrap_or_else(|| position.to_string())
    }

    fn differs_from(&self, wanted: &Shape, path: &str) -> String {
        format!("`{path}` was {}, and is now {}", self.describe(), wanted.describe())
    }

    fn describe(&self) -> String {
        match &self.kind {
            Kind::Scalar(name) => format!("`{name}`"),
            Kind::Tuple | Kind::Struct => {
                let fields = self.parts.iter().enumerate();
                let labels: Vec<_> =
                    fields.map(|(position, field)| field.label(position)).collect();
                format!("the fields ({})", labels.join(", "))
            }
            Kind::Option => "an `Option`".into(),
            Kind::Sequence => "a sequence".into(),
            Kind::Map => "a map".into(),
            Kind::Enum => "an enum".into(),
            Kind::Recursive => "a type that contains it".into(),
            Kind::Opaque => "unknown".into(),
        }
    }

    fn has(&self, is_wanted: &dyn Fn(&Kind) -> bool) -> bool {
        is_wanted(&self.kind) || self.parts.iter().any(|part| part.has(is_wanted))
    }
}
