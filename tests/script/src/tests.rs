//! Tests of the script parser, and of regenerating expected outputs.

use super::*;

/// Describes each run of a script as `TITLE: LINE COMMAND (EXPECTED), ...`. A test has one run for
/// each combination of the values of its loops that repeat the rest of the test.
fn runs(script: &str) -> Vec<String> {
    let step = |step: &Step| match &step.expected {
        Some(expected) => format!("{} {} ({expected})", step.line, step.command),
        None => format!("{} {}", step.line, step.command),
    };
    let run = |run: Test| {
        format!("{}: {}", run.title, run.steps.iter().map(step).collect::<Vec<_>>().join(", "))
    };
    parse(script).iter().flat_map(Test::runs).map(run).collect()
}

#[test]
fn each_test_begins_with_the_lines_before_the_first_title() {
    let script = "open\n\n== One\n# Why.\n#\n  # Indented.\nget a\n== Two\n#!lua\n  for i = 1, 2";
    assert_eq!(runs(script), ["One: 1 open, 7 get a", "Two: 1 open, 9 #!lua, 10 for i = 1, 2"]);
}

#[test]
fn the_first_arrow_separates_the_expected_output() {
    let script = "== T\nget a   => 1 => 2\nlist =>\nset a=>b";
    assert_eq!(runs(script), ["T: 2 get a (1 => 2), 3 list (), 4 set a=>b"]);
}

#[test]
fn a_loop_with_a_colon_repeats_its_own_line() {
    let script = "== T\nfor i in 1..3: add k${i} ${other} => :${i}\nlen";
    assert_eq!(runs(script), ["T: 2 add k1 ${other} (:1), 2 add k2 ${other} (:2), 3 len"]);
    assert_eq!(repeat("for _ in a,b: x"), Some(vec!["x".to_owned(); 2]));
    assert_eq!(repeat("set a: b"), None);
}

#[test]
fn a_loop_without_a_colon_repeats_the_rest_of_its_test() {
    let script = "== T\nopen\nfor n in 1,2\nfor i in 0..${n}\nget ${i}\n== Next\nclose";
    let expected = [
        "T [n = 1] [i = 0]: 2 open, 5 get 0",
        "T [n = 2] [i = 0]: 2 open, 5 get 0",
        "T [n = 2] [i = 1]: 2 open, 5 get 1",
        "Next: 7 close",
    ];
    assert_eq!(runs(script), expected);
}

#[test]
fn a_table_gives_values_to_several_names() {
    let script = "== T\nfor do    | is in\n    get a | 1\n    len   | 2 3\n${do} => ${is}";
    let expected = ["T [do = get a] [is = 1]: 5 get a (1)", "T [do = len] [is = 2 3]: 5 len (2 3)"];
    assert_eq!(runs(script), expected);
}

#[test]
fn a_script_that_is_malformed_or_would_check_nothing_is_refused() {
    for script in [
        "get a",
        "== T",
        "== T\nfor i in 0..2",
        "== T\nfor i in 2..2\nget",
        "== T\nfor i in 2..2: get",
        "== T\nfor i in 0..x\nget",
        "== T\nfor i\nget",
        "== T\nfor i in\nget",
        "== T\nfor a | b in\n    1\nget",
    ] {
        assert!(std::panic::catch_unwind(|| parse(script)).is_err(), "{script}");
    }
}

#[test]
fn an_output_is_compared_exactly_except_at_dots() {
    for (expected, is_match) in [
        ("-ERR no such clé", true),
        ("-ERR...", true),
        ("...no...clé", true),
        ("...-ERR no such clé...", true),
        ("-ERR", false),
        ("...such", false),
        ("...clé...no...", false),
        ("-ERR*", false),
        ("", false),
    ] {
        assert_eq!(fits("-ERR no such clé", expected), is_match, "{expected}");
    }
}

#[test]
fn an_output_of_several_lines_follows_its_command() {
    let script = "== T\nfor i in 7,8\nshow =>\n  |  a => ${i}\n  |\n  | # b\nlen";
    assert_eq!(runs(script)[0], "T [i = 7]: 3 show ( a => 7\n\n# b), 7 len");
}

/// Regenerates a script in which each command prints its words, one on each line.
fn regenerated(script: &str) -> String {
    let run = |script: &str| golden::run_all(script, || (), |(), text| text.replace(' ', "\n"));
    let updated = golden::regenerate(script, &run(script));
    assert!(run(&updated).iter().all(golden::Outcome::fits), "{updated}");
    updated
}

#[test]
fn regeneration_replaces_only_the_outputs_that_do_not_fit() {
    let old = "== T\n# Why.\nabc => a...\n\na b => c\nd   =>\n  | e\n  | f\ng\n";
    let new = "== T\n# Why.\nabc => a...\n\na b =>\n  | a\n  | b\nd   => d\ng => g\n";
    assert_eq!(regenerated(old), new);
}

#[test]
#[should_panic(expected = "edit line 3 by hand")]
fn regeneration_refuses_a_line_whose_output_varies() {
    regenerated("== T\nfor i in 1,2\n${i} => 1");
}
