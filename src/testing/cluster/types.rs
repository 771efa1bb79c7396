//! Shows encoded commands, replies and errors in the history of a cluster test.
//!
//! A service registers its own machine, so the test does not know those types. It then shows the
//! MessagePack as it is, which has the names of fields and variants.

use std::fmt::{self, Debug};

use serde::de::{Deserialize, DeserializeOwned, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::Machine;

/// The history shows this many characters of a command or a reply.
const SHOWN_LEN_MAX: usize = 200;

/// Shows the values of one version of the machine.
#[derive(Clone, Copy)]
pub(super) struct Types {
    pub command: Show,
    pub reply: Show,
    pub error: Show,
}

/// Returns the text of an encoded value, or the reason why it cannot be decoded.
type Show = fn(&[u8]) -> String;

impl Types {
    pub(super) const UNKNOWN: Self =
        Self { command: show::<Untyped>, reply: show::<Untyped>, error: show::<Untyped> };

    pub(super) fn of<M: Machine<Command: Debug, Reply: Debug>>() -> Self {
        Self { command: show::<M::Command>, reply: show::<M::Reply>, error: show::<M::Error> }
    }
}

fn show<T: DeserializeOwned + Debug>(bytes: &[u8]) -> String {
    match crate::keys::typed::value::decode::<T>(bytes) {
        Ok(value) => format!("{value:?}").chars().take(SHOWN_LEN_MAX).collect(),
        Err(error) => format!("<{error}>"),
    }
}

/// The text of a value of any type.
struct Untyped(String);

impl Debug for Untyped {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Untyped {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Printer).map(Self)
    }
}

struct Printer;

macro_rules! print_as_debug {
    ($($method:ident $type:ty,)*) => {
        $(fn $method<E>(self, value: $type) -> Result<String, E> {
            Ok(format!("{value:?}"))
        })*
    };
}

impl<'de> Visitor<'de> for Printer {
    type Value = String;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("any value")
    }

    print_as_debug! {
        visit_bool bool,
        visit_i64 i64,
        visit_u64 u64,
        visit_f64 f64,
        visit_str &str,
        visit_bytes &[u8],
    }

    /// MessagePack encodes `None` and `()` alike.
    fn visit_unit<E>(self) -> Result<String, E> {
        Ok("nil".into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<String, A::Error> {
        let mut elements = Vec::new();
        while let Some(Untyped(element)) = input.next_element()? {
            elements.push(element);
        }
        Ok(format!("[{}]", elements.join(", ")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<String, A::Error> {
        let mut fields = Vec::new();
        while let Some((Untyped(name), Untyped(value))) = input.next_entry()? {
            fields.push(format!("{}: {value}", name.trim_matches('"')));
        }
        Ok(format!("{{ {} }}", fields.join(", ")))
    }
}
