//! Runs test scripts of requests, whose syntax is described in `docs/internals/testing.md`.
//!
//! Line ends in an answer are written as spaces. A request without an expected answer must not
//! fail.
//!
//! | Text | Meaning |
//! |---|---|
//! | `one; other` | several requests, of which only the last can have an expected answer |
//! | `<for i in 0..9: words>` | in a request, the words once for each value |
//! | `<9*x>` | in a request, `x` nine times without spaces |
//! | `< 9`, `> 9` | as an answer, a smaller or a greater number |

use strandline_test_script::{self as script, Step, Test};

/// The system that answers the requests of a script.
pub(crate) trait Subject: Default {
    /// Returns a copy for one case of a loop that repeats the rest of a test. A subject that cannot
    /// be copied starts again, so such loops must be at the start of its tests.
    fn fork(&self) -> Self {
        Self::default()
    }

    /// Answers a request. A failure starts with `-`.
    fn answer(&mut self, request: &str) -> String;
}

/// Runs all tests of a script.
pub(crate) fn run<S: Subject>(text: &str) {
    for test in script::parse(text) {
        run_test(S::default(), &test);
    }
}

fn run_test<S: Subject>(mut subject: S, test: &Test) {
    for step in &test.steps {
        run_step(&mut subject, step, &test.title);
    }
    for case in &test.cases {
        run_test(subject.fork(), case);
    }
}

fn run_step(subject: &mut impl Subject, step: &Step, title: &str) {
    let mut requests = step.command.split("; ").peekable();
    while let Some(request) = requests.next() {
        let answer = subject.answer(&expand(request));
        let is_right = match &step.expected {
            Some(expected) if requests.peek().is_none() => fits(&answer, expected),
            _ => !answer.starts_with('-'),
        };
        assert!(is_right, "{title}: {step:?}\nthe answer to `{request}` is `{answer:.300}`");
    }
}

fn fits(answer: &str, expected: &str) -> bool {
    let number = |text: &str| text.parse::<u64>().unwrap();
    match expected.split_once(' ') {
        Some(("<", limit)) => number(answer) < number(limit),
        Some((">", limit)) => number(answer) > number(limit),
        _ => script::fits(answer, expected),
    }
}

/// Writes out the repetitions in angle brackets.
pub(crate) fn expand(request: &str) -> String {
    let Some((before, rest)) = request.split_once('<') else { return request.to_owned() };
    let (inner, after) = rest.split_once('>').unwrap();
    let repeated = match script::repeat(inner) {
        Some(words) => words.join(" "),
        None => {
            let (count, text) = inner.split_once('*').unwrap();
            text.repeat(count.parse().unwrap())
        }
    };
    [before, &repeated, &expand(after)].concat()
}
