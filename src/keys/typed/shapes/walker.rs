//! A deserializer that leads a type to one of its parts, and notes what it asks for there.

use std::any::type_name;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use serde::de::value::{MapDeserializer, StrDeserializer, U32Deserializer};
use serde::de::{self, DeserializeSeed, Visitor};

use super::sampler::sample;
use super::{Content, Name, Owner, Pass, Request, Step, Stop};
use crate::keys::schema::shape::Kind;

type Result<T> = std::result::Result<T, Stop>;

pub(super) struct Walker<'a, 'b> {
    /// The steps that are still to be taken.
    path: &'a [Step],
    pass: &'a mut Pass<'b>,
    owner: Owner,
}

impl<'a, 'b> Walker<'a, 'b> {
    pub(super) fn new(path: &'a [Step], pass: &'a mut Pass<'b>) -> Self {
        Self { path, pass, owner: Owner::default() }
    }

    /// Notes that the next request is for a part of type `T`.
    pub(super) fn of<T>(self) -> Self {
        Self { owner: Owner { name: type_name::<T>(), size: size_of::<T>() }, ..self }
    }

    /// Takes the next step for the visitor `V`. At the end of the path, this notes the request and
    /// ends the pass.
    fn enter<'de, V: Visitor<'de>>(
        self,
        content: Content,
        name: Option<Name>,
    ) -> Result<Parts<'a, 'b>> {
        let Some((&step, path)) = self.path.split_first() else {
            // The fields of a variant are built into the enum, which is no recursion.
            let rust_type = (!self.owner.name.is_empty()).then(type_name::<V::Value>);
            let visitor = type_name::<V>();
            self.pass.found =
                Some(Request { content, rust_type, name, owner: self.owner, visitor });
            return Err(Stop::Other);
        };
        Ok(Parts { step, rest: Self { path, ..self } })
    }

    fn leaf<'de, V: Visitor<'de>>(self, content: Content, name: Option<Name>) -> Result<V::Value> {
        self.enter::<V>(content, name).and(Err(Stop::Other))
    }

    fn reborrow(&mut self) -> Walker<'_, 'b> {
        Walker::new(self.path, self.pass)
    }
}

fn scalar(name: &str) -> Content {
    Content::Unnamed(Kind::Scalar(name.into()), 0)
}

macro_rules! leaves {
    ($($method:ident: $content:expr),* $(,)?) => {$(
        fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value> {
            self.leaf::<V>($content, None)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Walker<'_, '_> {
    type Error = Stop;

    leaves! {
        deserialize_u8: scalar("u8"), deserialize_i8: scalar("i8"),
        deserialize_u16: scalar("u16"), deserialize_i16: scalar("i16"),
        deserialize_u32: scalar("u32"), deserialize_i32: scalar("i32"),
        deserialize_u64: scalar("u64"), deserialize_i64: scalar("i64"),
        deserialize_u128: scalar("u128"), deserialize_i128: scalar("i128"),
        deserialize_f32: scalar("f32"), deserialize_f64: scalar("f64"),
        deserialize_bool: scalar("bool"), deserialize_char: scalar("char"),
        deserialize_str: scalar("string"), deserialize_string: scalar("string"),
        deserialize_bytes: Content::Bytes, deserialize_byte_buf: Content::Bytes,
        deserialize_unit: Content::Unnamed(Kind::Tuple, 0),
        deserialize_ignored_any: scalar("any"),
        // This is the key of a map that is a struct with a flattened field.
        deserialize_identifier: Content::Unnamed(Kind::Opaque, 0),
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        // JSON keeps all fields, and a type that takes no map, such as a decimal, has none.
        let empty = MapDeserializer::new(std::iter::empty::<((), ())>());
        let loses_nothing = type_name::<V::Value>().starts_with("serde_json::")
            || matches!(visitor.visit_map(empty), Err(Stop::InvalidType));
        self.leaf::<V>(
            if loses_nothing { scalar("any") } else { Content::Unnamed(Kind::Opaque, 0) },
            None,
        )
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, name: Name, _: V) -> Result<V::Value> {
        self.leaf::<V>(Content::Unnamed(Kind::Tuple, 0), Some(name))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let mut parts = self.enter::<V>(Content::Unnamed(Kind::Option, 1), None)?;
        let name = type_name::<V::Value>();
        let content = name.strip_prefix("core::option::Option<");
        parts.rest.owner.name = content.and_then(|rest| rest.strip_suffix('>')).unwrap_or(name);
        visitor.visit_some(parts.rest)
    }

    fn deserialize_newtype_struct<V>(self, name: Name, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let parts = self.enter::<V>(Content::Newtype, Some(name))?;
        // Only a sequence shows the type of the content. Derived code accepts one.
        if type_name::<V>().contains("::__Visitor") {
            return visitor.visit_seq(parts);
        }
        visitor.visit_newtype_struct(parts.rest)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.enter::<V>(Content::Unnamed(Kind::Sequence, 1), None)?)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_map(self.enter::<V>(Content::Unnamed(Kind::Map, 2), None)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(self.enter::<V>(Content::Unnamed(Kind::Tuple, len), None)?)
    }

    fn deserialize_tuple_struct<V>(self, name: Name, len: usize, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let content = Content::Unnamed(Kind::Tuple, len);
        visitor.visit_seq(self.enter::<V>(content, Some(name))?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: Name,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        let content = Content::Named(Kind::Struct, fields);
        self.enter::<V>(content, Some(name))?.visit_fields(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: Name,
        variants: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        let content = Content::Named(Kind::Enum, variants);
        visitor.visit_enum(self.enter::<V>(content, Some(name))?)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> de::VariantAccess<'de> for Walker<'_, '_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<()> {
        self.leaf::<de::IgnoredAny>(Content::Unnamed(Kind::Tuple, 0), None).map(drop)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.of::<T::Value>())
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        let content = Content::Unnamed(Kind::Tuple, len);
        visitor.visit_seq(self.enter::<V>(content, None)?)
    }

    fn struct_variant<V>(self, fields: &'static [Name], visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let content = Content::Named(Kind::Struct, fields);
        self.enter::<V>(content, None)?.visit_fields(visitor)
    }
}

/// The parts of a type, up to the one that `step` selects.
struct Parts<'a, 'b> {
    step: Step,
    rest: Walker<'a, 'b>,
}

impl<'de> Parts<'_, '_> {
    fn visit_fields<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.step {
            Step::Named(_) => visitor.visit_map(self),
            Step::Position(_) => visitor.visit_seq(self),
        }
    }

    /// Decodes the next part, which is a sample unless it is the selected one.
    fn next<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        if let Step::Position(before @ 1..) = &mut self.step {
            *before -= 1;
            return sample(seed, self.rest.pass.choices);
        }

        // The pass ends here, even if the type has swallowed the error of its part.
        seed.deserialize(self.rest.reborrow().of::<T::Value>()).and(Err(Stop::Other))
    }

    fn identify<T: DeserializeSeed<'de>>(&mut self, seed: T, name: Name) -> Result<T::Value> {
        let member = seed.deserialize(StrDeserializer::<Stop>::new(name))?;

        // Derived code turns a name and its aliases into the same variant of a private enum.
        if self.rest.path.is_empty() && type_name::<T::Value>().ends_with("::__Field") {
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            self.rest.pass.member = Some(hasher.hash_one(std::mem::discriminant(&member)));
        }
        Ok(member)
    }
}

impl<'de> de::SeqAccess<'de> for Parts<'_, '_> {
    type Error = Stop;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.next(seed).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_, '_> {
    type Error = Stop;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        match self.step {
            Step::Named(name) => self.identify(seed, name).map(Some),
            Step::Position(_) => self.next(seed).map(Some),
        }
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        self.next(seed)
    }
}

impl<'a, 'b, 'de> de::EnumAccess<'de> for Parts<'a, 'b> {
    type Error = Stop;
    type Variant = Walker<'a, 'b>;

    fn variant_seed<T: DeserializeSeed<'de>>(
        mut self,
        seed: T,
    ) -> Result<(T::Value, Self::Variant)> {
        let variant = match self.step {
            Step::Named(name) => self.identify(seed, name),
            Step::Position(position) => seed.deserialize(U32Deserializer::new(position as u32)),
        };
        Ok((variant?, Walker::new(self.rest.path, self.rest.pass)))
    }
}
