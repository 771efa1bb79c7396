//! Runs a script file and compares its outputs, or regenerates them if `UPDATE_GOLDEN` is set.
//!
//! The *subject* is the thing under test, such as a store. An output *fits* if it equals the
//! expected text after the arrow `=>`, in which `...` stands for any text.

use std::collections::BTreeMap;
use std::path::Path;

use crate::{Step, Test, fits, output_line, parse};

/// Runs the script at `path`. Each test gets a subject from `new_subject`, and `run` returns the
/// output of one command. A command without an arrow must have an empty output.
///
/// If the environment has `UPDATE_GOLDEN`, each expected output that does not fit is replaced in
/// the file. Those that fit are left alone, so they keep their wildcards and variables.
///
/// # Panics
///
/// If the script is unreadable or malformed, or an output does not fit and is not replaced. It
/// cannot be replaced if its line runs several times with different outputs.
pub fn check_file<S>(
    path: impl AsRef<Path>,
    new_subject: impl FnMut() -> S,
    run: impl FnMut(&mut S, &str) -> String,
) {
    let path = path.as_ref();
    let name = path.display();
    let script = std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{name}: {error}"));
    let outcomes = run_all(&script, new_subject, run);
    let Some(wrong) = outcomes.iter().find(|outcome| !outcome.fits()) else { return };

    assert!(
        std::env::var_os("UPDATE_GOLDEN").is_some(),
        "{name}:{}: {}\n`{}` should print:\n{}\nbut printed:\n{}\nUPDATE_GOLDEN=1 accepts this.",
        wrong.step.line,
        wrong.title,
        wrong.step.command,
        wrong.step.expected.as_deref().unwrap_or_default(),
        wrong.output,
    );
    std::fs::write(path, regenerate(&script, &outcomes))
        .unwrap_or_else(|error| panic!("{name}: {error}"));
}

/// The output of a step in one run of a test.
pub(crate) struct Outcome {
    title: String,
    step: Step,
    output: String,
}

impl Outcome {
    pub(crate) fn fits(&self) -> bool {
        fits(&self.output, self.step.expected.as_deref().unwrap_or_default())
    }
}

pub(crate) fn run_all<S>(
    script: &str,
    mut new_subject: impl FnMut() -> S,
    mut run: impl FnMut(&mut S, &str) -> String,
) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for test in parse(script).iter().flat_map(Test::runs) {
        // If a command panics, the captured output tells in which test.
        println!("== {}", test.title);
        let mut subject = new_subject();

        for step in test.steps {
            // A script cannot express white space at the end of a line.
            let output = run(&mut subject, &step.command);
            let lines: Vec<&str> = output.trim_end().lines().map(str::trim_end).collect();
            outcomes.push(Outcome { title: test.title.clone(), step, output: lines.join("\n") });
        }
    }
    outcomes
}

/// Returns the script with the actual output in place of each expected one that does not fit.
pub(crate) fn regenerate(script: &str, outcomes: &[Outcome]) -> String {
    let wrong = outcomes.iter().filter(|outcome| !outcome.fits());
    let replacements: BTreeMap<usize, &String> =
        wrong.map(|outcome| (outcome.step.line, &outcome.output)).collect();
    for Outcome { title, step, output } in outcomes {
        if let Some(&other) = replacements.get(&step.line) {
            assert_eq!(output, other, "{title}: edit line {} by hand, as it varies", step.line);
        }
    }

    let mut updated = Vec::new();
    let mut lines = (1..).zip(script.lines()).peekable();
    while let Some((number, text)) = lines.next() {
        let Some(output) = replacements.get(&number) else {
            updated.push(text.to_owned());
            continue;
        };

        // Skip the lines of the old expected output.
        while lines.next_if(|(_, text)| output_line(text).is_some()).is_some() {}

        let before_arrow = text.split_once(" => ").map(|(command, _)| command);
        let command = before_arrow.or(text.strip_suffix(" =>")).unwrap_or(text);
        if output.is_empty() || output.contains('\n') || output.starts_with(char::is_whitespace) {
            updated.push(format!("{command} =>"));
            updated.extend(output.lines().map(|line| format!("  | {line}").trim_end().to_owned()));
        } else {
            updated.push(format!("{command} => {output}"));
        }
    }
    updated.join("\n") + "\n"
}
