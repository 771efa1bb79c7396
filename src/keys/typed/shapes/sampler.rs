//! A deserializer that makes up a value of any type, so that a pass can get beyond it.
//!
//! A type may check its input, as a time or a UUID does. Each Rust type therefore has a *choice*
//! among some samples. After a pass has failed, the next one runs with the next choice.

use std::any::type_name;
use std::collections::BTreeMap;

use serde::de::value::{StrDeserializer, U32Deserializer};
use serde::de::{self, DeserializeSeed, Visitor};

use super::{DEPTH_MAX, Name, Stop};
use crate::keys::schema::is_standard;

type Result<T> = std::result::Result<T, Stop>;

const NUMBERS: [u8; 5] = [1, 0, 2, 10, 100];
const BYTE_LENGTHS: [usize; 7] = [16, 32, 4, 8, 12, 20, 64];
const TEXTS: [&str; 20] = [
    "1",
    "2001-01-01T01:01:01Z",
    "a",
    "2001-01-01",
    "2001-01-01T01:01:01",
    "2001-01-01T01:01:01+00:00[UTC]",
    "01:01:01",
    "PT1S",
    "00000000-0000-4000-8000-000000000000",
    "00000000000000000000000000",
    "00000000000000000000000000000000",
    "0000000000000000000000000000000000000000000000000000000000000000",
    "1.1.1",
    "192.0.2.1",
    "192.0.2.1:1",
    "192.0.2.0/24",
    "https://example.com/",
    "name@example.com",
    "US",
    "USD",
];

#[derive(Default)]
pub(super) struct Choices {
    by_type: BTreeMap<Name, usize>,
    /// The types that have chosen for the unfinished sample, each with its number of options.
    trail: Vec<(Name, usize)>,
}

impl Choices {
    /// Counts on like an odometer, from the last choice. Returns false once all were tried, or if
    /// the pass has not failed for a sample.
    pub(super) fn advance(&mut self) -> bool {
        for (rust_type, count) in std::mem::take(&mut self.trail).into_iter().rev() {
            let choice = self.by_type.entry(rust_type).or_default();
            *choice += 1;
            if *choice < count {
                return true;
            }
            *choice = 0;
        }
        false
    }
}

/// Makes up the value that `seed` decodes.
pub(super) fn sample<'de, T: DeserializeSeed<'de>>(
    seed: T,
    choices: &mut Choices,
) -> Result<T::Value> {
    // A program's own conversion may panic on a sample, which only an unwinding program survives.
    if cfg!(panic = "abort") && !is_standard::<T::Value>() {
        return Err(Stop::Other);
    }

    Sampler::new(choices, None).part(seed, None)
}

/// Leads to one struct in a value, which gets only some of its fields.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    /// The positions of the parts on the way.
    pub steps: &'a [usize],
    pub fields: &'a [String],
}

pub(super) struct Sampler<'a> {
    choices: &'a mut Choices,
    route: Option<Route<'a>>,
    rust_type: Name,
    depth: usize,
}

impl<'a, 'de> Sampler<'a> {
    pub(super) fn new(choices: &'a mut Choices, route: Option<Route<'a>>) -> Self {
        choices.trail.clear();
        Self { choices, route, rust_type: "", depth: 0 }
    }

    /// Returns the rest of the route, if that leads through the part at `position`.
    fn route_through(&self, position: usize) -> Option<Route<'a>> {
        let route = self.route?;
        Some(Route { steps: route.steps.strip_prefix(&[position])?, ..route })
    }

    fn part<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
        route: Option<Route<'_>>,
    ) -> Result<T::Value> {
        // The first variant of an enum can contain that enum.
        if self.depth == DEPTH_MAX {
            return Err(Stop::Other);
        }

        let trail_len = self.choices.trail.len();
        let rust_type = type_name::<T::Value>();
        let depth = self.depth + 1;
        let value = seed.deserialize(Sampler { choices: self.choices, route, rust_type, depth })?;

        // The part has accepted its sample, so a later failure is not due to that.
        self.choices.trail.truncate(trail_len);
        Ok(value)
    }

    fn choose(&mut self, count: usize) -> usize {
        if !self.choices.trail.contains(&(self.rust_type, count)) {
            self.choices.trail.push((self.rust_type, count));
        }
        self.choices.by_type.get(self.rust_type).map_or(0, |choice| choice % count.max(1))
    }
}

macro_rules! samples {
    ($($($method:ident($($ignored:ty),*))|+ => |$own:pat_param, $visitor:ident| $body:expr;)*) => {
        $($(
            fn $method<V: Visitor<'de>>(self, $(_: $ignored,)* $visitor: V) -> Result<V::Value> {
                let $own = self;
                $body
            }
        )+)*
    };
}

macro_rules! integers {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
            let number = NUMBERS[self.choose(NUMBERS.len())];
            visitor.$visit(number as _)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Sampler<'_> {
    type Error = Stop;

    integers!(deserialize_u8 visit_u8, deserialize_u16 visit_u16, deserialize_u32 visit_u32);
    integers!(deserialize_i8 visit_i8, deserialize_i16 visit_i16, deserialize_i32 visit_i32);
    integers!(deserialize_u64 visit_u64, deserialize_u128 visit_u128, deserialize_f32 visit_f32);
    integers!(deserialize_i64 visit_i64, deserialize_i128 visit_i128, deserialize_f64 visit_f64);

    samples! {
        deserialize_bool() => |_, visitor| visitor.visit_bool(false);
        deserialize_char() => |_, visitor| visitor.visit_char('a');
        deserialize_str() | deserialize_string() | deserialize_any() => |mut sampler, visitor| {
            visitor.visit_str(TEXTS[sampler.choose(TEXTS.len())])
        };
        deserialize_bytes() | deserialize_byte_buf() => |mut sampler, visitor| {
            visitor.visit_byte_buf(vec![1; BYTE_LENGTHS[sampler.choose(BYTE_LENGTHS.len())]])
        };
        deserialize_unit() | deserialize_unit_struct(Name) | deserialize_ignored_any()
            => |_, visitor| visitor.visit_unit();
        deserialize_identifier() => |_, visitor| visitor.visit_u64(0);
        deserialize_option() => |sampler, visitor| match sampler.route_through(0) {
            None => visitor.visit_none(),
            route => visitor.visit_some(Sampler { route, ..sampler }),
        };
        deserialize_newtype_struct(Name) => |inner, visitor| visitor.visit_newtype_struct(inner);
        deserialize_seq() => |mut sampler, visitor| {
            // A collection may have to have an element.
            let len = if sampler.route.is_some() { 1 } else { sampler.choose(2) };
            sampler.deserialize_tuple(len, visitor)
        };
        deserialize_map() => |sampler, visitor| {
            let positions = 0..if sampler.route.is_some() { 2 } else { 0 };
            visitor.visit_map(Fields { sampler, positions, names: None })
        };
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        visitor.visit_seq(Fields { sampler: self, positions: 0..len, names: None })
    }

    fn deserialize_tuple_struct<V>(self, _: Name, len: usize, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V>(self, _: Name, fields: &[Name], visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let Some(Route { steps: [], fields: names }) = self.route else {
            return self.deserialize_tuple(fields.len(), visitor);
        };
        visitor.visit_map(Fields { sampler: self, positions: 0..names.len(), names: Some(names) })
    }

    fn deserialize_enum<V>(mut self, _: Name, variants: &[Name], visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        let on_route = self.route.and_then(|route| route.steps.first().copied());
        let position = on_route.unwrap_or_else(|| self.choose(variants.len()));
        self.route = self.route_through(position);
        visitor.visit_enum(Variant { position, sampler: self })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

struct Fields<'a> {
    sampler: Sampler<'a>,
    positions: std::ops::Range<usize>,
    /// The keys of a struct's fields. Those of a map are parts, like its values.
    names: Option<&'a [String]>,
}

impl<'de> de::SeqAccess<'de> for Fields<'_> {
    type Error = Stop;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let next = self.positions.next();
        next.map(|at| self.sampler.part(seed, self.sampler.route_through(at))).transpose()
    }
}

impl<'de> de::MapAccess<'de> for Fields<'_> {
    type Error = Stop;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let Some(names) = self.names else { return de::SeqAccess::next_element_seed(self, seed) };
        let name = names.get(self.positions.start);
        name.map(|name| seed.deserialize(StrDeserializer::new(name))).transpose()
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        de::SeqAccess::next_element_seed(self, seed)?.ok_or(Stop::Other)
    }
}

struct Variant<'a> {
    position: usize,
    sampler: Sampler<'a>,
}

impl<'a, 'de> de::EnumAccess<'de> for Variant<'a> {
    type Error = Stop;
    type Variant = Sampler<'a>;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Sampler<'a>)> {
        let position = U32Deserializer::<Stop>::new(self.position as u32);
        Ok((seed.deserialize(position)?, self.sampler))
    }
}

impl<'de> de::VariantAccess<'de> for Sampler<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<()> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Result<T::Value> {
        self.part(seed, self.route)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        de::Deserializer::deserialize_tuple(self, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [Name],
        visitor: V,
    ) -> Result<V::Value> {
        de::Deserializer::deserialize_struct(self, "", fields, visitor)
    }
}
