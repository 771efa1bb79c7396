//! Finds the [`Shape`] of a type, by tracing its `Deserialize`.
//!
//! One decoding shows only one variant of each enum, and ends at the first part that rejects its
//! input. Each part is therefore traced in a *pass* of its own. The [`walker`] leads the type along
//! the path to that part, notes what it asks for there, and stops it with an error.
//!
//! A pass reaches a field of a struct by its name, and so builds no value at all. To reach a field
//! of a tuple or the value of a map, it has to build those before it, which the [`sampler`] does.
//! A part that cannot be reached is opaque.

mod sampler;
mod walker;

use std::any::TypeId;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use serde::de::{self, DeserializeOwned};
use strandline_disk::sync::lock;

use self::sampler::Choices;
use self::walker::Walker;
use crate::keys::schema::shape::{Kind, Shape};

/// The parts of a type beyond these limits are opaque. Types that refer to each other can unfold
/// into a tree of exponential size.
const PARTS_MAX: usize = 8192;
const DEPTH_MAX: usize = 64;

/// The most passes for one part, each with other samples.
const PASSES_MAX: usize = 256;

static SHAPES: Mutex<BTreeMap<TypeId, Arc<Shape>>> = Mutex::new(BTreeMap::new());

type Name = &'static str;

/// Returns the shape of `T`, which is traced once in a process.
pub(super) fn shape_of<T: DeserializeOwned + 'static>() -> Arc<Shape> {
    if let Some(shape) = lock(&SHAPES).get(&TypeId::of::<T>()) {
        return Arc::clone(shape);
    }

    let mut explorer = Explorer {
        decode: |walker| drop(T::deserialize(walker)),
        path: Vec::new(),
        enclosing: Vec::new(),
        choices: Choices::default(),
        parts_left: PARTS_MAX,
    };
    let shape = explorer.request().map(|found| explorer.expand(found)).unwrap_or_default();
    Arc::clone(lock(&SHAPES).entry(TypeId::of::<T>()).or_insert(shape.into()))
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
}

struct Explorer {
    decode: fn(Walker<'_, '_>),
    /// The path of the current part.
    path: Vec<Step>,
    /// The Rust types around it.
    enclosing: Vec<Option<Name>>,
    choices: Choices,
    parts_left: usize,
}

impl Explorer {
    /// Returns what the current part asks for.
    fn request(&mut self) -> Option<Request> {
        self.run_passes().0
    }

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

    /// Returns the shape of the current part, which has made `request`.
    fn expand(&mut self, request: Request) -> Shape {
        let Request { content, rust_type, .. } = request;
        if rust_type.is_some() && self.enclosing.contains(&rust_type) {
            return Shape { kind: Kind::Recursive, ..Shape::default() };
        }

        self.enclosing.push(rust_type);
        let (kind, parts) = match content {
            Content::Newtype => {
                let Shape { kind, parts, .. } = self.part(Step::Position(0));
                (kind, parts)
            }
            // In a key, bytes are encoded like a sequence of them.
            Content::Bytes => (
                Kind::Sequence,
                vec![Shape { kind: Kind::Scalar("u8".into()), ..Shape::default() }],
            ),
            Content::Unnamed(kind, count) => {
                (kind, (0..count).map(|position| self.part(Step::Position(position))).collect())
            }
            Content::Named(kind, names) => (kind, self.members(names)),
        };
        self.enclosing.pop();
        Shape { kind, names: Vec::new(), parts }
    }

    /// Returns the shape of a part of the current one, with the name of its type.
    fn part(&mut self, step: Step) -> Shape {
        if self.parts_left == 0 || self.path.len() == DEPTH_MAX {
            return Shape::default();
        }
        self.parts_left -= 1;

        self.path.push(step);
        let shape = self.request().map(|request| Shape {
            names: request.name.map(String::from).into_iter().collect(),
            ..self.expand(request)
        });
        self.path.pop();
        shape.unwrap_or_default()
    }

    /// Returns the fields or variants that have these `names`.
    fn members(&mut self, names: &[Name]) -> Vec<Shape> {
        let mut members: Vec<Shape> = Vec::new();
        let mut previous = None;
        for &name in names {
            self.path.push(Step::Named(name));
            let (found, member) = self.run_passes();
            self.path.pop();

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
}
