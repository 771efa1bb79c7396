//! Runs tests that are written as text: requests, each with its expected answer.
//!
//! | Text | Meaning |
//! |---|---|
//! | `== Title` | starts a test, with a new subject |
//! | `-- Text` | a comment |
//! | `request => answer` | compares the answer, in which line ends are written as spaces |
//! | `request` | a request that must not fail |
//! | `one; other` | several requests, of which only the last can have an expected answer |
//! | `!for 0..9 line` | repeats the line, with each number in place of `#` |
//! | `<0..9 words>` | in a request, repeats the words in the same way |
//! | `<9*x>` | in a request, `x` nine times without spaces |
//! | `...` | in an answer, any text |
//! | `< 9`, `> 9` | as an answer, a smaller or a greater number |
//!
//! A line `!with name | name ...` starts a table, whose rows are the indented lines below it. The
//! rest of the test runs once for each row, on a copy of the subject, with the row's values in
//! place of `%name`.

use std::ops::Range;

use crate::parse::pattern;

/// The system that answers the requests of a script.
pub(crate) trait Subject: Default {
    /// Returns a copy for one row of a table. A subject that cannot be copied starts again, so its
    /// tables must be at the start of their tests.
    fn fork(&self) -> Self {
        Self::default()
    }

    /// Answers a request. A failure starts with `-`.
    fn answer(&mut self, request: &str) -> String;
}

/// A line of a script, with its number.
type Line = (usize, String);

/// Runs all tests of a script.
pub(crate) fn run<S: Subject>(script: &str) {
    let lines = (1..).zip(script.lines().map(String::from));
    let lines: Vec<_> =
        lines.filter(|(_, line)| !line.is_empty() && !line.starts_with("-- ")).collect();
    for test in lines.chunk_by(|_, (_, next)| !next.starts_with("== ")) {
        run_lines(S::default(), &test[1..], &test[0].1);
    }
}

/// Runs the rest of a test. `case` names the test and the rows of its tables.
fn run_lines(mut subject: impl Subject, mut lines: &[Line], case: &str) {
    while let Some((number, line)) = lines.split_off_first() {
        if let Some(names) = line.strip_prefix("!with ") {
            return run_table(&subject, names, lines, case);
        }

        let place = format!("{case}: line {number}");
        match line.strip_prefix("!for ").map(split_range) {
            Some((range, line)) => range.for_each(|at| {
                run_line(&mut subject, &line.replace('#', &at.to_string()), &place);
            }),
            None => run_line(&mut subject, line, &place),
        }
    }
}

fn run_table(subject: &impl Subject, names: &str, lines: &[Line], case: &str) {
    let (rows, rest) =
        lines.split_at(lines.iter().take_while(|(_, row)| row.starts_with(' ')).count());
    assert!(!rows.is_empty(), "{case}: a table has no rows");
    for (_, row) in rows {
        let mut rest = rest.to_vec();
        for (name, value) in names.split(" | ").zip(row.split(" | ")) {
            let name = format!("%{}", name.trim());
            rest.iter_mut().for_each(|(_, line)| *line = line.replace(&name, value.trim()));
        }
        run_lines(subject.fork(), &rest, &format!("{case} [{}]", row.trim()));
    }
}

fn run_line(subject: &mut impl Subject, line: &str, place: &str) {
    let (requests, expected) = line.split_once(" => ").unzip();
    let mut requests = requests.unwrap_or(line).split("; ").peekable();
    while let Some(request) = requests.next() {
        let answer = subject.answer(&expand(request));
        let is_right = match expected.filter(|_| requests.peek().is_none()) {
            Some(expected) => fits(&answer, expected),
            None => !answer.starts_with('-'),
        };
        assert!(is_right, "{place}: {line}\nthe answer to `{request}` is `{answer:.300}`");
    }
}

fn fits(answer: &str, expected: &str) -> bool {
    let number = |text: &str| text.parse::<u64>().unwrap();
    match expected.split_once(' ') {
        Some(("<", limit)) => number(answer) < number(limit),
        Some((">", limit)) => number(answer) > number(limit),
        _ if !expected.contains("...") => answer == expected,
        _ => {
            let glob = expected.replace('*', r"\*").replace("...", "*");
            pattern::matches(glob.as_bytes(), answer.as_bytes(), false)
        }
    }
}

/// Splits `start..end rest`.
fn split_range(text: &str) -> (Range<usize>, &str) {
    let (range, rest) = text.split_once(' ').unwrap();
    let (start, end) = range.split_once("..").unwrap();
    (start.parse().unwrap()..end.parse().unwrap(), rest)
}

/// Writes out the repetitions in angle brackets.
pub(crate) fn expand(request: &str) -> String {
    let Some((before, rest)) = request.split_once('<') else { return request.to_owned() };
    let (inner, after) = rest.split_once('>').unwrap();
    let repeated = match inner.split_once('*') {
        Some((count, text)) => text.repeat(count.parse().unwrap()),
        None => {
            let (range, words) = split_range(inner);
            range.map(|at| words.replace('#', &at.to_string())).collect::<Vec<_>>().join(" ")
        }
    };
    [before, &repeated, &expand(after)].concat()
}
