//! Parses test scripts, which are text files of commands and their expected outputs.
//!
//! The syntax is described under "Test scripts" in `docs/internals/testing.md`. This crate knows
//! titles, comments, the arrow, the wildcard and loops. The runner of each subject defines its own
//! commands. [`check_file`] runs a script whose outputs `UPDATE_GOLDEN=1` can regenerate.
//!
//! A mistake in a script is a panic. That includes a script, a test or a loop that would run
//! nothing, because it would pass unnoticed.

mod golden;
#[cfg(test)]
mod tests;

pub use golden::check_file;

/// A test, or the rest of a test for one value of a loop.
#[derive(Clone, Debug)]
pub struct Test {
    /// The title, followed by the value of each enclosing loop.
    pub title: String,
    /// The steps before the first loop that repeats the rest of the test.
    pub steps: Vec<Step>,
    /// The rest for each value of that loop. Each case starts in the state that `steps` leave.
    pub cases: Vec<Test>,
}

/// A command, in which the variables of loops have been replaced.
#[derive(Clone, Debug)]
pub struct Step {
    /// The number of its line in the script, counted from 1.
    pub line: usize,
    /// The text before the arrow.
    pub command: String,
    /// The text after or below the arrow, if the line has one.
    pub expected: Option<String>,
}

impl Test {
    /// Returns each way through the test as a test without cases. This suits a subject whose state
    /// cannot be copied, because it repeats the steps that the cases share.
    pub fn runs(&self) -> Vec<Test> {
        if self.cases.is_empty() {
            return vec![self.clone()];
        }

        let mut runs: Vec<Test> = self.cases.iter().flat_map(Test::runs).collect();
        for run in &mut runs {
            run.steps = [&self.steps[..], &run.steps[..]].concat();
        }
        runs
    }
}

/// The number and the text of a line, with its indentation and any lines of output below it.
type Line = (usize, String);

/// Returns the tests of a script.
///
/// # Panics
///
/// If the script has no test, a test has no step, or a loop is malformed or has no values.
pub fn parse(script: &str) -> Vec<Test> {
    let mut preamble: Vec<Line> = Vec::new();
    let mut tests: Vec<(&str, Vec<Line>)> = Vec::new();

    let mut rest = (1..).zip(script.lines()).peekable();
    while let Some((number, text)) = rest.next() {
        // A comment needs the space, so that a line of Lua can begin with `#!lua`.
        if matches!(text.split_whitespace().next(), None | Some("#")) {
            continue;
        }

        let mut line = (number, text.trim_end().to_owned());
        if line.1.ends_with(" =>") {
            while let Some(output) = rest.peek().and_then(|&(_, below)| output_line(below)) {
                line.1 += &format!("\n{output}");
                rest.next();
            }
        }

        if let Some(title) = text.strip_prefix("== ") {
            tests.push((title.trim(), preamble.clone()));
        } else if let Some((_, lines)) = tests.last_mut() {
            lines.push(line);
        } else {
            preamble.push(line);
        }
    }

    assert!(!tests.is_empty(), "the script has no test");
    tests.into_iter().map(|(title, lines)| parse_test(title.to_owned(), &lines)).collect()
}

/// Returns the text after the bar, if `text` has the form of a line of output.
fn output_line(text: &str) -> Option<&str> {
    let output = text.trim().strip_prefix('|')?;
    Some(output.strip_prefix(' ').unwrap_or(output))
}

fn parse_test(title: String, lines: &[Line]) -> Test {
    assert!(!lines.is_empty(), "{title}: there are no steps");
    let mut steps = Vec::new();

    for (at, (number, text)) in lines.iter().enumerate() {
        if !text.starts_with("for ") {
            steps.push(parse_step(*number, text));
        } else if let Some(repeated) = repeat(text) {
            steps.extend(repeated.iter().map(|text| parse_step(*number, text)));
        } else {
            let cases = parse_cases(&title, text, &lines[at + 1..]);
            return Test { title, steps, cases };
        }
    }
    Test { title, steps, cases: Vec::new() }
}

fn parse_step(line: usize, text: &str) -> Step {
    if let Some((command, below)) = text.split_once(" =>\n") {
        return Step { line, command: command.trim().to_owned(), expected: Some(below.to_owned()) };
    }

    let empty_output = || Some((text.strip_suffix(" =>")?, ""));
    let (command, expected) = text.split_once(" => ").or_else(empty_output).unzip();
    Step {
        line,
        command: command.unwrap_or(text).trim().to_owned(),
        expected: expected.map(|expected| expected.trim().to_owned()),
    }
}

/// Returns the rest of a test for each value of the loop that begins with the line `header`.
fn parse_cases(title: &str, header: &str, mut rest: &[Line]) -> Vec<Test> {
    let (names, rows) = if let Some(names) = header.strip_suffix(" in") {
        let count = rest.iter().take_while(|(_, text)| text.starts_with(' ')).count();
        assert!(count > 0, "`{header}` has no rows");
        let rows = rest[..count].iter().map(|(_, row)| row.clone()).collect();
        rest = &rest[count..];
        (&names["for ".len()..], rows)
    } else {
        parse_header(header)
    };

    let names = cells(names);
    let mut cases = Vec::new();
    for row in &rows {
        let values = cells(row);
        assert_eq!(values.len(), names.len(), "`{row}` does not fit `{header}`");

        let mut lines = rest.to_vec();
        let mut title = title.to_owned();
        for (name, value) in names.iter().zip(values) {
            for (_, text) in &mut lines {
                *text = substitute(text, name, value);
            }
            title += &format!(" [{name} = {value}]");
        }
        cases.push(parse_test(title, &lines));
    }
    cases
}

fn cells(row: &str) -> Vec<&str> {
    row.split(" | ").map(str::trim).collect()
}

/// Returns the name and the values of `for NAME in 0..3` or `for NAME in a,b,c`.
fn parse_header(header: &str) -> (&str, Vec<String>) {
    let ["for", name, "in", values] = header.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("`{header}` is not a loop");
    };
    let number = |text: &str| -> u64 {
        text.parse().unwrap_or_else(|_| panic!("`{header}`: {text} is not a number"))
    };

    let values: Vec<String> = match values.split_once("..") {
        Some((start, end)) => (number(start)..number(end)).map(|at| at.to_string()).collect(),
        None => values.split(',').map(String::from).collect(),
    };
    assert!(!values.is_empty(), "`{header}` has no values");
    (name, values)
}

fn substitute(text: &str, name: &str, value: &str) -> String {
    text.replace(&format!("${{{name}}}"), value)
}

/// Writes out `for NAME in VALUES: TEXT`. Returns `None` if `text` does not have this form.
///
/// # Panics
///
/// If the loop is malformed or has no values.
pub fn repeat(text: &str) -> Option<Vec<String>> {
    if !text.starts_with("for ") {
        return None;
    }

    let (header, body) = text.split_once(": ")?;
    let (name, values) = parse_header(header);
    Some(values.iter().map(|value| substitute(body, name, value)).collect())
}

/// Returns whether `output` equals `expected`, in which `...` stands for any text.
pub fn fits(output: &str, expected: &str) -> bool {
    let Some((start, rest)) = expected.split_once("...") else { return output == expected };
    let Some(output) = output.strip_prefix(start) else { return false };
    (0..=output.len()).rev().filter_map(|at| output.get(at..)).any(|end| fits(end, rest))
}
