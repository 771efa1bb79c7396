//! Finds the [`Shape`] of a type, by tracing its `Deserialize`.
//!
//! One decoding shows only one variant of each enum, and ends at the first part that rejects its
//! input. Each part is therefore traced in a *pass* of its own. The [`walker`] leads the type along
//! the path to that part, notes what it asks for there, and stops it with an error.
//!
//! A pass reaches a field of a struct by its name, and so builds no value at all. To reach a field
//! of a tuple or the value of a map, it has to build those before it, which the [`sampler`] does.
//! A part that cannot be reached is opaque.
//!
//! Afterwards the sampler builds whole values in which a struct lacks some of its fields. That
//! shows which fields are required, and which have a default other than `None`.

mod sampler;
mod walker;

use std::any::TypeId;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use serde::Serialize;
use serde::de::{self, DeserializeOwned};
use strandline_disk::sync::lock;

use self::sampler::{Choices, Route, Sampler};
use self::walker::Walker;
use crate::keys::layout::without_paths;
use crate::keys::schema::shape::{Absence, Description, Kind, SET, Shape};

/// The parts of a type beyond these limits are opaque. Types that refer to each other can unfold
/// into a tree of exponential size.
const PARTS_MAX: usize = 8192;
const DEPTH_MAX: usize = 64;

/// The most passes for one part, each with other samples.
const PASSES_MAX: usize = 256;

/// The crates whose types decode all that they encode.
const SOUND_CRATES: [&str; 10] = [
    "core::",
    "alloc::",
    "std::",
    "serde",
    "bytes::",
    "chrono::",
    "indexmap::",
    "jiff::",
    "time::",
    "uuid::",
];

static DESCRIPTIONS: Mutex<BTreeMap<TypeId, Arc<Description>>> = Mutex::new(BTreeMap::new());

type Name = &'static str;

/// Returns the description of `T`, which is traced once in a process.
pub(super) fn describe<T: Serialize + DeserializeOwned + 'static>() -> Arc<Description> {
    if let Some(description) = lock(&DESCRIPTIONS).get(&TypeId::of::<T>()) {
        return Arc::clone(description);
    }

    let mut explorer = Explorer {
        decode: |walker| drop(T::deserialize(walker.of::<T>())),
        build: |sampler| {
            rmp_serde::to_vec_named(&T::deserialize(sampler)?).map_err(|_| Stop::Other)
        },
        path: Vec::new(),
        enclosing: Vec::new(),
        choices: Choices::default(),
        parts_left: PARTS_MAX,
        found: Description::default(),
    };
    let mut shape = Shape { names: Vec::new(), ..explorer.current() };

    // A program's own conversion may panic on a sample, which only an unwinding program survives.
    if !(cfg!(panic = "abort") && explorer.found.has_own_code) {
        explorer.find_absences(&mut shape, &[]);
    }
    let description = Description { shape, ..explorer.found };
    Arc::clone(lock(&DESCRIPTIONS).entry(TypeId::of::<T>()).or_insert(description.into()))
}

/// Returns the path of a Rust type without its parameters, or that of the type inside it if serde
/// passes that through, as for a `Box`.
pub(super) fn head(name: &str) -> &str {
    const WRAPPERS: [&str; 10] =
        ["Box", "Rc", "Arc", "Cow", "Cell", "RefCell", "Mutex", "RwLock", "Wrapping", "Saturating"];

    // A path can have brackets too, as in `<Account as Deserialize>::deserialize::Inner<T>`.
    let name = name.trim_start_matches('&').trim_start_matches("'_, ");
    let mut depth = 0;
    let split = name.strip_suffix('>').and_then(|name| {
        name.rsplit_once(|letter| {
            depth += i32::from(letter == '>') - i32::from(letter == '<');
            depth < 0
        })
    });
    match split {
        Some((path, inner)) if is_builtin(path) && WRAPPERS.contains(&last_segment(path)) => {
            head(inner)
        }
        _ => split.map_or(name, |(path, _)| path),
    }
}

/// Returns whether the type with this [`head`] belongs to Rust itself.
pub(super) fn is_builtin(head: &str) -> bool {
    let homes = ["(", "[", "core::", "alloc::", "std::"];
    !head.contains("::") || homes.iter().any(|home| head.starts_with(home))
}

pub(super) fn last_segment(head: &str) -> &str {
    head.rsplit("::").next().unwrap_or(head)
}

/// Selects a part of a type.
#[derive(Clone, Copy)]
enum Step {
    Position(usize),
    /// A field or a variant.
    Named(Name),
}

/// A call that a type has made to its deserializer.
struct Request {
    content: Content,
    /// The Rust type that is being built. The fields of a variant have none.
    rust_type: Option<Name>,
    /// The name of a struct or an enum.
    name: Option<Name>,
    /// The type of the part, which differs from the one that is built if it converts that.
    owner: Owner,
    visitor: Name,
}

#[derive(Clone, Copy, Default)]
struct Owner {
    name: Name,
    size: usize,
}

impl Request {
    /// Returns whether `derive` has made the visitor for the type of this very part.
    fn is_derived(&self) -> bool {
        let own = |end| self.visitor.contains(&format!(" for {}{end}", head(self.owner.name)));
        self.visitor.contains("::__Visitor") && (own('>') || own('<'))
    }
}

enum Content {
    /// A kind with this many parts.
    Unnamed(Kind, usize),
    /// A kind whose parts have these names. Derived code lists their aliases too.
    Named(Kind, &'static [Name]),
    Newtype,
    Bytes,
}

/// The state of a pass.
struct Pass<'a> {
    found: Option<Request>,
    /// Identifies the field or variant that the last step has named, among those of its type.
    member: Option<u64>,
    choices: &'a mut Choices,
}

/// The error that ends a pass.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error("the type does not accept this kind of data")]
    InvalidType,
    #[error("the type requires the field {0}")]
    Missing(Name),
    #[error("the type is only being traced")]
    Other,
}

impl de::Error for Stop {
    fn custom<T: std::fmt::Display>(_: T) -> Self {
        Self::Other
    }

    fn invalid_type(_: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::InvalidType
    }

    fn missing_field(name: Name) -> Self {
        Self::Missing(name)
    }
}

struct Explorer {
    decode: fn(Walker<'_, '_>),
    build: fn(Sampler<'_>) -> Result<Vec<u8>, Stop>,
    /// The path of the current part.
    path: Vec<Step>,
    /// The Rust types around it.
    enclosing: Vec<Option<Name>>,
    choices: Choices,
    parts_left: usize,
    found: Description,
}

impl Explorer {
    /// Returns the results of the first pass that reaches the current part, or else of the last.
    fn run_passes(&mut self) -> (Option<Request>, Option<u64>) {
        for _ in 0..PASSES_MAX {
            let mut pass = Pass { found: None, member: None, choices: &mut self.choices };

            // A conversion that has never met anything but its own output may panic on a sample.
            let walker = Walker::new(&self.path, &mut pass);
            let _ = catch_unwind(AssertUnwindSafe(|| (self.decode)(walker)));

            let Pass { found, member, .. } = pass;
            if found.is_some() || !self.choices.advance() {
                return (found, member);
            }
        }
        (None, None)
    }

    /// Returns the shape of the current part, with the name of its type.
    fn current(&mut self) -> Shape {
        let is_in_reach = self.parts_left > 0 && self.path.len() <= DEPTH_MAX;
        self.parts_left = self.parts_left.saturating_sub(1);
        let Some(request) = is_in_reach.then(|| self.run_passes().0).flatten() else {
            self.found.has_own_code = true;
            return Shape::default();
        };

        let converter = self.converter(&request);
        let Request { content, rust_type, name, .. } = request;
        let names = name.map(String::from).into_iter().collect();
        let is_leaf = matches!(content, Content::Bytes | Content::Unnamed(_, 0));
        if !is_leaf && rust_type.is_some() && self.enclosing.contains(&rust_type) {
            return Shape { names, ..Shape::new(Kind::Recursive, Vec::new()) };
        }

        self.enclosing.push(rust_type);
        self.found.requesters.extend(rust_type.map(head));
        let shape = match content {
            Content::Newtype => self.part(Step::Position(0)),
            // In a key, bytes are encoded like a sequence of them.
            Content::Bytes => {
                Shape::new(Kind::Sequence, vec![Shape::new(Kind::Scalar("u8".into()), Vec::new())])
            }
            Content::Unnamed(kind, count) => {
                Shape::new(kind, (0..count).map(|at| self.part(Step::Position(at))).collect())
            }
            Content::Named(kind, names) => {
                self.found.has_catch_all |= kind == Kind::Enum && self.member("\0").1.is_some();
                Shape::new(kind, self.members(names))
            }
        };
        self.enclosing.pop();
        Shape { names, converter: converter.or(shape.converter), ..shape }
    }

    /// Returns the [converter](Shape::converter) of a part, and notes if it is the program's own.
    fn converter(&mut self, request: &Request) -> Option<String> {
        let owner = head(request.owner.name);
        let is_sound = SOUND_CRATES.iter().any(|home| owner.starts_with(home));
        if is_sound && owner.ends_with(SET) {
            return Some(SET.into());
        } else if is_builtin(owner) || request.is_derived() {
            return None;
        }

        if !is_sound && !request.visitor.starts_with("serde_bytes::") {
            self.found.has_own_code = true;
            // A conversion to one byte is that to an enum, and may end with `_ => Self::Unknown`.
            self.found.has_catch_all |= request.owner.size == 1;
        }
        let name = if is_sound { request.owner.name } else { last_segment(owner) };
        Some(without_paths(name).replace(':', ""))
    }

    fn part(&mut self, step: Step) -> Shape {
        self.path.push(step);
        let shape = self.current();
        self.path.pop();
        shape
    }

    fn member(&mut self, name: Name) -> (Option<Request>, Option<u64>) {
        self.path.push(Step::Named(name));
        let found = self.run_passes();
        self.path.pop();
        found
    }

    /// Returns the fields or variants that have these `names`.
    fn members(&mut self, names: &[Name]) -> Vec<Shape> {
        let mut members: Vec<Shape> = Vec::new();
        let mut previous = None;
        for &name in names {
            let (found, member) = self.member(name);

            // The aliases of a member follow each other.
            if let Some(last) =
                members.last_mut().filter(|_| member.is_some() && member == previous)
            {
                last.names.push(name.into());
                continue;
            }
            previous = member;

            // A type that was written only for formats without names does not accept any.
            let step = found.map_or(Step::Position(members.len()), |_| Step::Named(name));
            members.push(Shape { names: vec![name.into()], ..self.part(step) });
        }
        members
    }

    /// Sets the absence of each field in `shape`, which is at the end of `steps`.
    fn find_absences(&mut self, shape: &mut Shape, steps: &[usize]) {
        for (position, part) in shape.parts.iter_mut().enumerate() {
            self.find_absences(part, &[steps, &[position]].concat());
        }
        if shape.kind != Kind::Struct {
            return;
        }

        let mut required = Vec::new();
        while let Err(Stop::Missing(name)) = self.build(steps, &required)
            && let Some(field) = shape.parts.iter_mut().find(|one| one.names.contains(&name.into()))
            && field.absence != Absence::Refused
        {
            field.absence = Absence::Refused;
            required.push(field.names[0].clone());
        }

        // With all other fields, no default that differs from call to call comes into it.
        let all: Vec<_> = shape.parts.iter().map(|field| field.names[0].clone()).collect();
        let given = if self.build(steps, &all).is_ok() { all } else { required };
        for field in shape.parts.iter_mut().filter(|field| field.kind == Kind::Option) {
            let mut others = given.clone();
            others.retain(|name| *name != field.names[0]);
            let Ok(absent) = self.build(steps, &others) else { continue };
            others.push(field.names[0].clone());
            if self.build(steps, &others).is_ok_and(|unset| unset != absent) {
                field.absence = Absence::Set;
            }
        }
    }

    /// Makes up and encodes a value in which the struct at the end of `steps` has only `fields`.
    fn build(&mut self, steps: &[usize], fields: &[String]) -> Result<Vec<u8>, Stop> {
        for _ in 0..PASSES_MAX {
            let sampler = Sampler::new(&mut self.choices, Some(Route { steps, fields }));
            match catch_unwind(AssertUnwindSafe(|| (self.build)(sampler))) {
                Ok(built @ (Ok(_) | Err(Stop::Missing(_)))) => return built,
                _ if self.choices.advance() => {}
                _ => break,
            }
        }
        Err(Stop::Other)
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    /// Each put of any other type is decoded again, or reads the value that it replaces.
    #[test]
    fn a_derived_type_has_no_code_of_its_own_within_an_option() {
        #[derive(Serialize, Deserialize)]
        enum State {
            Open,
            Paid,
        }

        for found in [describe::<State>(), describe::<Option<State>>()] {
            assert!(!found.has_own_code && !found.hides_changes(), "{found:?}");
        }
    }
}
