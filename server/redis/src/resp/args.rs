//! The arguments of one request, borrowed from a buffer.
//!
//! A request in a read buffer, an unquoted inline request and a request to the executor all have
//! the same form: a byte slice and the span of each argument in it. Argument 0 is the command's
//! name.

/// The position of one argument in a buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Span {
    /// The offset of the first byte.
    pub start: usize,
    /// The offset after the last byte.
    pub end: usize,
}

/// The arguments of one request.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    /// The buffer that the spans refer to.
    bytes: &'a [u8],
    /// The span of each argument, in order.
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Creates the arguments at `spans` in `bytes`.
    pub fn new(bytes: &'a [u8], spans: &'a [Span]) -> Self {
        debug_assert!(
            spans.iter().all(|span| span.end <= bytes.len()),
            "spans lie within the bytes"
        );
        Self { bytes, spans }
    }

    /// Returns the number of arguments, including the name.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns whether there are no arguments, not even a name.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the argument at position `at`.
    ///
    /// # Panics
    ///
    /// If there is no such argument. Check the arity first.
    pub fn at(&self, at: usize) -> &'a [u8] {
        let span = self.spans[at];
        &self.bytes[span.start..span.end]
    }

    /// Returns the argument at position `at`, if there is one.
    pub fn get(&self, at: usize) -> Option<&'a [u8]> {
        self.spans.get(at).map(|span| &self.bytes[span.start..span.end])
    }

    /// Iterates over the arguments, starting at position `at`.
    pub fn from(&self, at: usize) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone + use<'a> {
        let bytes = self.bytes;
        let spans = &self.spans[at.min(self.spans.len())..];
        spans.iter().map(move |span| &bytes[span.start..span.end])
    }

    /// Returns the arguments from position `at` onwards, renumbered from 0.
    pub fn rest(&self, at: usize) -> Args<'a> {
        Args { bytes: self.bytes, spans: &self.spans[at.min(self.spans.len())..] }
    }

    /// Returns the first `count` arguments, if there are that many.
    pub fn first(&self, count: usize) -> Option<Args<'a>> {
        Some(Args { bytes: self.bytes, spans: self.spans.get(..count)? })
    }

    /// Returns whether the argument at position `at` exists and equals `word`, ignoring case.
    pub fn is(&self, at: usize, word: &str) -> bool {
        self.get(at).is_some_and(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
    }

    /// Returns the value that `choices` has for the word at position `at`, ignoring case.
    pub fn choice<T, const N: usize>(&self, at: usize, choices: [(&str, T); N]) -> Option<T> {
        choices.into_iter().find(|(word, _)| self.is(at, word)).map(|(_, value)| value)
    }

    /// Removes arguments from the start while they are among `words`, and returns which were there.
    pub fn take_flags<const N: usize>(&mut self, words: [&str; N]) -> [bool; N] {
        let mut found = [false; N];
        while let Some(at) = words.iter().position(|word| self.take(word)) {
            found[at] = true;
        }
        found
    }

    /// Removes the first argument if it is the option `word`, and returns whether it was.
    pub fn take(&mut self, word: &str) -> bool {
        self.take_values::<0>(word).is_some()
    }

    /// Like [`take_values`](Self::take_values), for an option with one value.
    pub fn take_value(&mut self, word: &str) -> Option<&'a [u8]> {
        self.take_values::<1>(word).map(|[value]| value)
    }

    /// If the arguments start with the option `word` and `N` values, removes them and returns the
    /// values.
    pub fn take_values<const N: usize>(&mut self, word: &str) -> Option<[&'a [u8]; N]> {
        let option = self.first(1 + N).filter(|option| option.is(0, word))?;
        *self = self.rest(1 + N);
        Some(std::array::from_fn(|at| option.at(1 + at)))
    }
}
