//! Stops the encoding or decoding of a key or value that is too large or too deeply nested, before
//! it has used up the memory or the stack.

use std::cell::Cell;
use std::io;

/// The most sequences, maps, structs and variants that may enclose a part. `rmp_serde` decodes no
/// more.
pub(super) const DEPTH_MAX: u16 = 1023;

pub(super) const TOO_DEEP: &str = "it is nested more than 1,023 levels deep";

/// Half of the stack of a thread that Rust starts.
const STACK_LEN_MAX: usize = 1 << 20;

/// Counts the levels that a decoder is in.
///
/// Earlier versions have stored deeper values than [`DEPTH_MAX`], as far as the stack reached. The
/// further levels are therefore decoded until they have taken [`STACK_LEN_MAX`] in all.
#[derive(Default)]
pub(super) struct Nesting {
    depth: Cell<usize>,
    /// An address in the stack at the outermost level.
    origin: Cell<usize>,
}

impl Nesting {
    /// Goes one level down. After a success, the caller must [`leave`](Self::leave) it again.
    #[inline]
    pub(super) fn enter<E: serde::de::Error>(&self) -> Result<(), E> {
        let depth = self.depth.get();
        let here = (&raw const depth).addr();
        if depth == 0 {
            self.origin.set(here);
        } else if depth > DEPTH_MAX.into() && self.origin.get().abs_diff(here) > STACK_LEN_MAX {
            return Err(E::custom(TOO_DEEP));
        }
        self.depth.set(depth + 1);
        Ok(())
    }

    #[inline]
    pub(super) fn leave(&self) {
        self.depth.set(self.depth.get() - 1);
    }
}

/// The number of bytes that an encoding may still take.
#[derive(Default)]
pub(super) struct Room {
    left: Cell<usize>,
    is_exceeded: Cell<bool>,
}

impl Room {
    pub(super) fn new(len_max: usize) -> Self {
        Self { left: len_max.into(), is_exceeded: false.into() }
    }

    /// Deducts `len` bytes, and returns whether they fit.
    #[inline]
    pub(super) fn take(&self, len: usize) -> bool {
        let Some(left) = self.left.get().checked_sub(len) else {
            self.is_exceeded.set(true);
            return false;
        };
        self.left.set(left);
        true
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.is_exceeded.get()
    }
}

/// A buffer that refuses to grow beyond its room.
pub(super) struct Output {
    pub(super) bytes: Vec<u8>,
    pub(super) room: Room,
}

impl io::Write for Output {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.room.take(bytes.len()) {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Serialize, Serializer};

    use super::*;
    use crate::keys::typed::{key_decoder, value};
    use crate::{AsKey, AsValue, Error};

    #[derive(Serialize, Deserialize, PartialEq)]
    enum Term {
        Zero,
        Next(Box<Term>),
    }

    #[derive(Serialize, Deserialize, PartialEq)]
    struct Link(Option<Box<Link>>);

    fn term(depth: usize) -> Term {
        (0..depth).fold(Term::Zero, |inner, _| Term::Next(Box::new(inner)))
    }

    fn assert_refused<T>(result: crate::Result<T>, cause: &str) {
        let Err(Error::InvalidArgument(reason)) = result else { panic!("it was not refused") };
        assert!(reason.contains(cause), "{reason}");
    }

    #[test]
    fn a_deep_key_or_value_is_refused_before_the_stack_ends() {
        // Rust gives a thread 2 MiB. Unoptimised code for Windows has larger frames.
        let stack_size = if cfg!(all(windows, debug_assertions)) { 4 << 20 } else { 2 << 20 };
        let thread = std::thread::Builder::new().stack_size(stack_size);
        thread.spawn(encode_deep_keys_and_values).unwrap().join().unwrap();
    }

    fn encode_deep_keys_and_values() {
        let deepest = term(DEPTH_MAX.into());
        AsValue::<Term>::to_value(&deepest).unwrap();
        AsKey::<Term>::to_key(&deepest).unwrap();

        for depth in [usize::from(DEPTH_MAX) + 1, 100_000] {
            let term = term(depth);
            let link = (0..depth + 1).fold(Link(None), |inner, _| Link(Some(Box::new(inner))));
            assert_refused(AsValue::<Term>::to_value(&term), TOO_DEEP);
            assert_refused(AsKey::<Term>::to_key(&term), TOO_DEEP);
            assert_refused(AsValue::<Link>::to_value(&link), TOO_DEEP);
            assert_refused(AsKey::<Link>::to_key(&link), TOO_DEEP);
            // Dropping them would recurse too.
            std::mem::forget((term, link));
        }
    }

    #[test]
    fn deep_bytes_are_refused_before_the_stack_ends() {
        let value = [&b"\x81\xa4Next".repeat(500_000)[..], b"\xa4Zero"].concat();
        let key = [&[3; 60_000][..], &[2]].concat();
        let errors = [
            value::decode::<Term>(&value).err().map(|error| error.to_string()),
            // This type takes any byte for one more `Some`, without consuming it.
            value::decode::<Link>(&[1]).err().map(|error| error.to_string()),
            key_decoder::decode::<Term>(&key).err().map(|error| error.to_string()),
            key_decoder::decode::<Link>(&key).err().map(|error| error.to_string()),
        ];
        assert_eq!(errors, [TOO_DEEP; 4].map(|reason| Some(reason.to_owned())));
    }

    /// A sequence that counts the elements that are taken from it.
    struct Counted<T> {
        element: T,
        len: Option<usize>,
        taken: Cell<usize>,
    }

    impl<T: Serialize + Clone> Serialize for Counted<T> {
        fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
            let next = || {
                self.taken.set(self.taken.get() + 1);
                self.element.clone()
            };
            match self.len {
                Some(len) => out.collect_seq(std::iter::repeat_with(next).take(len)),
                None => out.collect_seq(std::iter::repeat_with(next)),
            }
        }
    }

    #[test]
    fn encoding_stops_at_the_limit_even_if_the_length_is_unknown() {
        const LEN_MAX: usize = 9000;

        fn check<T: Serialize + Clone>(element: T, element_len: usize) {
            for len in [Some(1 << 30), None] {
                let counted = Counted { element: element.clone(), len, taken: Cell::new(0) };
                assert!(value::encode_within::<()>(&counted, LEN_MAX).unwrap().is_none());
                assert!(counted.taken.get() <= 2 * LEN_MAX / element_len, "{len:?}");
            }
        }
        check(7_u8, 1);
        check((), 1);
        check(0.1_f64, 9);
        check(u64::MAX, 9);
        check("a".repeat(98), 100);
        check(vec![200_u8; 97], 100);
        check(BTreeMap::from([(1, "a".repeat(96))]), 100);
    }

    #[test]
    fn a_value_of_exactly_the_limit_is_accepted() {
        #[derive(Serialize, Deserialize)]
        struct Outer {
            #[serde(flatten)]
            inner: BTreeMap<String, (Vec<u64>, f32, String, Vec<u8>)>,
        }

        let fields = (vec![0, 127, 128, 1 << 32], 0.5, "text".into(), vec![9; 4]);
        let outer = Outer { inner: [("a".into(), fields)].into() };
        let len = AsValue::<Outer>::to_value(&outer).unwrap().len();
        assert!(value::encode_within::<Outer>(&outer, len).unwrap().is_some());
        assert!(value::encode_within::<Outer>(&outer, len - 1).unwrap().is_none());
    }

    #[test]
    fn a_huge_key_is_not_encoded_to_its_end() {
        let counted = Counted { element: u64::MAX, len: None, taken: Cell::new(0) };
        assert!(crate::keys::typed::key_encoder::encode(&counted).is_err());
        assert_refused(AsKey::<String>::to_key(&"a".repeat(2 << 20)), "64 KiB");
    }
}
