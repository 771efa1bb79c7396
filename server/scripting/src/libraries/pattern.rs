//! Lua's string patterns, as section 5.4.1 of the Lua 5.1 manual defines them.
//!
//! Lua's own matcher can backtrack for years without running an instruction, and so without
//! noticing a limit or `SCRIPT KILL`. This one counts its steps as instructions. `sandbox.lua`
//! builds `string.gmatch`, and the forms of `string.gsub` that call the script, on `next_match`.

use std::ops::Range;
use std::rc::Rc;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use crate::run::Run;

/// The limit of Lua 5.1.
const CAPTURES_MAX: usize = 32;
/// The deepest recursion. Each capture, and each item with a quantifier, takes one level. A level
/// needs 3 KiB of stack in a debug build.
const DEPTH_MAX: usize = 256;
/// The number of steps between two checks of the limits.
const CHECK_INTERVAL: usize = 1024;

pub(super) fn load(lua: &Lua, run: &Rc<Run>) -> Result<Table> {
    type Search = (LuaString, LuaString, Option<f64>, Value);
    type Step = (LuaString, LuaString, usize, bool, bool);
    type Replace = (LuaString, LuaString, LuaString, Option<f64>);
    let [finding, matching, stepping, replacing] = std::array::from_fn(|_| run.clone());

    let find = lua.create_function(move |lua, (subject, pattern, start, plain): Search| {
        let subject = subject.as_bytes();
        let pattern = pattern.as_bytes();
        let start = offset_of(start, subject.len());
        let mut matcher = Matcher::new(&finding, &subject, &pattern);

        let is_special = |byte| b"^$*+?.([%-".contains(byte);
        let is_plain = !matches!(plain, Value::Nil | Value::Boolean(false));
        let found = if is_plain || !matcher.pattern.iter().any(is_special) {
            let found = memchr::memmem::find(&subject[start..], &pattern);
            found.map(|at| start + at..start + at + pattern.len())
        } else {
            matcher.search(start, true)?
        };
        let Some(found) = found else { return Ok(MultiValue::from_vec(vec![Value::Nil])) };
        matcher.results(lua, &[found.start + 1, found.end], None)
    })?;

    let first_match = lua.create_function(move |lua, (subject, pattern, start, _): Search| {
        let subject = subject.as_bytes();
        let pattern = pattern.as_bytes();
        let mut matcher = Matcher::new(&matching, &subject, &pattern);
        match matcher.search(offset_of(start, subject.len()), true)? {
            Some(found) => matcher.results(lua, &[], Some(found)),
            None => Ok(MultiValue::from_vec(vec![Value::Nil])),
        }
    })?;

    // Returns the offsets at which a match starts and ends and its captures, or nothing.
    let next_match = lua.create_function(
        move |lua, (subject, pattern, start, may_anchor, only_first): Step| {
            let subject = subject.as_bytes();
            let pattern = pattern.as_bytes();
            let mut matcher = Matcher::new(&stepping, &subject, &pattern);
            let found = matcher.search(start, may_anchor)?;
            if only_first {
                matcher.captures.truncate(1);
            }
            match found {
                Some(found) => matcher.results(lua, &[found.start, found.end], Some(found)),
                None => Ok(MultiValue::new()),
            }
        },
    )?;

    let replace = lua.create_function(move |lua, (subject, pattern, with, limit): Replace| {
        let subject = subject.as_bytes();
        let pattern = pattern.as_bytes();
        let mut matcher = Matcher::new(&replacing, &subject, &pattern);
        let limit = limit.map_or(usize::MAX, |limit| limit as usize);
        let (result, count) = matcher.replace(lua, &with.as_bytes(), limit)?;
        Ok((lua.create_string(result)?, count))
    })?;

    lua.create_table_from([
        ("find", find),
        ("match", first_match),
        ("next_match", next_match),
        ("replace", replace),
    ])
}

/// Converts a position, which counts from 1 or from the end, to an offset within the subject.
fn offset_of(position: Option<f64>, len: usize) -> usize {
    let position = position.map_or(1, |position| position as i64);
    let from_start = if position < 0 { position + len as i64 } else { position - 1 };
    from_start.clamp(0, len as i64) as usize
}

#[derive(Clone, Copy)]
enum Capture {
    /// `()`
    Position(usize),
    /// The closing parenthesis has not been reached.
    Open(usize),
    Closed(usize, usize),
}

struct Matcher<'a> {
    run: &'a Run,
    subject: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    /// The steps that have not been counted as instructions yet.
    steps: usize,
}

impl<'a> Matcher<'a> {
    fn new(run: &'a Run, subject: &'a [u8], pattern: &'a [u8]) -> Self {
        // A pattern ends at its first zero byte.
        let pattern = &pattern[..memchr::memchr(0, pattern).unwrap_or(pattern.len())];
        Self { run, subject, pattern, captures: Vec::new(), steps: 0 }
    }

    fn count_steps(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps >= CHECK_INTERVAL {
            self.run.spend(std::mem::take(&mut self.steps) as u64)?;
        }
        Ok(())
    }

    /// Returns the first match that starts at or after an offset.
    fn search(&mut self, from: usize, may_anchor: bool) -> Result<Option<Range<usize>>> {
        let is_anchored = may_anchor && self.pattern.starts_with(b"^");
        for start in from..=self.subject.len() {
            if let Some(end) = self.match_from(start, is_anchored.into(), 0)? {
                return Ok(Some(start..end));
            }
            if is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Matches the pattern from offset `item` against the subject from offset `at`, and returns the
    /// end of the match. A failure leaves the captures as they were.
    fn match_from(
        &mut self,
        mut at: usize,
        mut item: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }

        loop {
            self.count_steps(1)?;
            let next = match self.pattern[item..] {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', ..] => return self.open(Capture::Position(at), at, item + 2, depth),
                [b'(', ..] => return self.open(Capture::Open(at), at, item + 1, depth),
                [b')', ..] => return self.close(at, item + 1, depth),
                [b'%', b'b' | b'f' | b'0'..=b'9', ..] => self.match_escape(at, item)?,
                _ => {
                    let class = item..self.class_end(item)?;
                    if let Some(quantifier @ (b'?' | b'*' | b'+' | b'-')) =
                        self.pattern.get(class.end)
                    {
                        return self.repeat(at, class, *quantifier, depth);
                    }
                    self.is_match(at, &class)?.then_some((at + 1, class.end))
                }
            };
            let Some(next) = next else { return Ok(None) };
            (at, item) = next;
        }
    }

    fn open(
        &mut self,
        new: Capture,
        at: usize,
        item: usize,
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(new);
        let end = self.match_from(at, item, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, item: usize, depth: usize) -> Result<Option<usize>> {
        let innermost = self.captures.iter().enumerate().rev().find_map(|capture| match capture {
            (index, Capture::Open(start)) => Some((index, *start)),
            _ => None,
        });
        let (index, start) = innermost.ok_or_else(|| Error::runtime("invalid pattern capture"))?;

        self.captures[index] = Capture::Closed(start, at);
        let end = self.match_from(at, item, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// Matches a class with a quantifier, and the rest of the pattern.
    fn repeat(
        &mut self,
        start: usize,
        class: Range<usize>,
        quantifier: u8,
        depth: usize,
    ) -> Result<Option<usize>> {
        let mut at = start;
        let rest = class.end + 1;
        if quantifier == b'-' {
            loop {
                let end = self.match_from(at, rest, depth + 1)?;
                if end.is_some() || !self.is_match(at, &class)? {
                    return Ok(end);
                }
                at += 1;
            }
        }

        while (quantifier != b'?' || at == start) && self.is_match(at, &class)? {
            at += 1;
        }
        for at in (start + usize::from(quantifier == b'+')..=at).rev() {
            if let Some(end) = self.match_from(at, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Matches `%bxy`, `%f[set]` or a back reference, and returns the offsets that follow it in the
    /// subject and in the pattern.
    fn match_escape(&mut self, at: usize, item: usize) -> Result<Option<(usize, usize)>> {
        let rest = &self.subject[at..];

        match self.pattern[item + 1..] {
            [b'b', open, close, ..] => {
                if rest.first() != Some(&open) {
                    return Ok(None);
                }
                let mut depth = 1;
                let len = rest[1..].iter().position(|byte| {
                    depth += if *byte == close { -1 } else { i32::from(*byte == open) };
                    depth == 0
                });
                self.count_steps(len.unwrap_or(rest.len()))?;
                Ok(len.map(|len| (at + len + 2, item + 4)))
            }
            [b'b', ..] => Err(Error::runtime("unbalanced pattern")),
            [b'f', b'[', ..] => {
                // The subject counts as surrounded by zero bytes.
                let end = self.class_end(item + 2)?;
                let is_in = |byte: Option<&u8>| {
                    is_in_set(*byte.unwrap_or(&0), &self.pattern[item + 3..end - 1])
                };
                let is_frontier = !is_in(self.subject[..at].last()) && is_in(rest.first());
                Ok(is_frontier.then_some((at, end)))
            }
            [b'f', ..] => Err(Error::runtime("missing '[' after '%f' in pattern")),
            _ => match self.captures.get(usize::from(self.pattern[item + 1].wrapping_sub(b'1'))) {
                Some(&Capture::Closed(start, end)) => {
                    self.count_steps((end - start) / 16)?;
                    let is_repeated = rest.starts_with(&self.subject[start..end]);
                    Ok(is_repeated.then_some((at + end - start, item + 2)))
                }
                Some(Capture::Position(_)) => Ok(None),
                _ => Err(Error::runtime("invalid capture index")),
            },
        }
    }

    /// Returns the end of the character class that starts at an offset of the pattern.
    fn class_end(&mut self, start: usize) -> Result<usize> {
        match self.pattern[start..] {
            [b'%'] => Err(Error::runtime("malformed pattern (ends with '%')")),
            [b'%', ..] => Ok(start + 2),
            [b'[', ..] => {
                // The first member of a set may be a closing bracket.
                let mut at = start + 1 + usize::from(self.pattern.get(start + 1) == Some(&b'^'));
                while let Some(byte) = self.pattern.get(at) {
                    at += if *byte == b'%' { 2 } else { 1 };
                    if self.pattern.get(at) == Some(&b']') {
                        return self.count_steps(at - start).map(|()| at + 1);
                    }
                }
                Err(Error::runtime("malformed pattern (missing ']')"))
            }
            _ => Ok(start + 1),
        }
    }

    /// Returns whether the subject has a byte of a class at an offset.
    fn is_match(&mut self, at: usize, class: &Range<usize>) -> Result<bool> {
        self.count_steps(1 + class.len() / 4)?;
        let Some(&byte) = self.subject.get(at) else { return Ok(false) };
        Ok(match &self.pattern[class.clone()] {
            [b'.'] => true,
            [b'%', letter] => is_in_class(byte, *letter),
            [b'[', set @ .., b']'] => is_in_set(byte, set),
            literal => literal == [byte],
        })
    }

    /// Returns some numbers followed by the captures, or by `whole` if there are no captures.
    fn results(
        &self,
        lua: &Lua,
        numbers: &[usize],
        whole: Option<Range<usize>>,
    ) -> Result<MultiValue> {
        let numbers = numbers.iter().map(|number| Ok(Value::Number(*number as f64)));
        let whole = whole.filter(|_| self.captures.is_empty());
        let whole = whole.map(|whole| Capture::Closed(whole.start, whole.end));
        let captures = self.captures.iter().copied().chain(whole).map(|capture| match capture {
            Capture::Position(at) => Ok(Value::Number((at + 1) as f64)),
            Capture::Closed(start, end) => {
                lua.create_string(&self.subject[start..end]).map(Value::String)
            }
            Capture::Open(_) => Err(Error::runtime("unfinished capture")),
        });
        numbers.chain(captures).collect()
    }

    /// Replaces up to `limit` matches with a template, and returns the result and their number.
    fn replace(&mut self, lua: &Lua, template: &[u8], limit: usize) -> Result<(Vec<u8>, usize)> {
        let limit = if self.pattern.starts_with(b"^") { limit.min(1) } else { limit };
        let mut result = Vec::new();
        let mut count = 0;
        let mut copied = 0;
        let mut from = 0;
        while count < limit
            && let Some(found) = self.search(from, true)?
        {
            self.run.check_buffer(lua, result.len() + found.start - copied)?;
            result.extend_from_slice(&self.subject[copied..found.start]);
            self.expand(lua, template, &found, &mut result)?;
            self.captures.clear();
            count += 1;
            copied = found.end;
            from = found.end.max(found.start + 1);
        }
        self.run.check_buffer(lua, result.len() + self.subject.len() - copied)?;
        result.extend_from_slice(&self.subject[copied..]);
        Ok((result, count))
    }

    fn expand(
        &mut self,
        lua: &Lua,
        mut template: &[u8],
        found: &Range<usize>,
        out: &mut Vec<u8>,
    ) -> Result<()> {
        self.count_steps(template.len())?;
        while let Some(&byte) = template.split_off_first() {
            let escaped = (byte == b'%').then(|| *template.split_off_first().unwrap_or(&0));
            match escaped {
                Some(b'0') => out.extend_from_slice(&self.subject[found.clone()]),
                Some(b'1') if self.captures.is_empty() => {
                    out.extend_from_slice(&self.subject[found.clone()]);
                }
                Some(digit @ b'1'..=b'9') => match self.captures.get(usize::from(digit - b'1')) {
                    Some(Capture::Position(at)) => out.extend((at + 1).to_string().bytes()),
                    Some(&Capture::Closed(start, end)) => {
                        out.extend_from_slice(&self.subject[start..end])
                    }
                    Some(Capture::Open(_)) => return Err(Error::runtime("unfinished capture")),
                    None => return Err(Error::runtime("invalid capture index")),
                },
                _ => out.push(escaped.unwrap_or(byte)),
            }

            self.run.check_buffer(lua, out.len())?;
        }
        Ok(())
    }
}

/// Returns whether a byte matches `%` followed by `letter`.
fn is_in_class(byte: u8, letter: u8) -> bool {
    let is_in = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b'\t'..=b'\r' | b' '),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == letter,
    };
    is_in == letter.is_ascii_lowercase()
}

/// Returns whether a byte matches a set, which is given without its brackets.
fn is_in_set(byte: u8, set: &[u8]) -> bool {
    let (mut rest, is_negated) = set.strip_prefix(b"^").map_or((set, false), |rest| (rest, true));
    loop {
        let is_in;
        (is_in, rest) = match rest {
            [] => return is_negated,
            [b'%', letter, rest @ ..] => (is_in_class(byte, *letter), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if is_in {
            return !is_negated;
        }
    }
}
