//! The shape of a type, which is the tree of what it asks a decoder for.
//!
//! A key is stored without names, so its type must keep its shape. [`Shape::merge`] has the rules.
//! A value is stored with the names of its fields, so only [those](Shape::field_paths) matter.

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
pub struct Shape {
    pub(crate) kind: Kind,
    /// The names and aliases of a field or a variant. A field of a tuple has the name of its type,
    /// if that is a struct or an enum.
    pub(crate) names: Vec<String>,
    pub(crate) parts: Vec<Shape>,
}

/// Ends the path of an opaque part, and so stands for any field in it.
pub(crate) const ANY_FIELD: &str = ".*";

impl Shape {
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

    /// Returns whether a value of this shape can have fields with names.
    pub(crate) fn has_fields(&self) -> bool {
        matches!(self.kind, Kind::Struct | Kind::Opaque) || self.parts.iter().any(Self::has_fields)
    }

    /// Returns the path of each field, such as `.address.street`, under all its aliases.
    pub(crate) fn field_paths(&self) -> BTreeSet<String> {
        if self.kind == Kind::Opaque {
            return [ANY_FIELD.into()].into();
        }

        let mut paths = BTreeSet::new();
        for (position, part) in self.parts.iter().enumerate() {
            let steps = match self.kind {
                Kind::Struct | Kind::Enum => {
                    part.names.iter().map(|name| format!(".{name}")).collect()
                }
                Kind::Tuple | Kind::Map => vec![format!(".{position}")],
                _ => vec![String::new()],
            };

            let within = part.field_paths();
            for step in steps {
                paths.extend(within.iter().map(|rest| format!("{step}{rest}")));
                if self.kind == Kind::Struct {
                    paths.insert(step);
                }
            }
        }
        paths
    }
}
