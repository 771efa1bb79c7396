//! The `canaries` subcommand.

use std::process::ExitCode;

use crate::Common;

/// Reports that this build has no canaries.
#[cfg(not(any(feature = "canary", debug_assertions)))]
pub(crate) fn run(_: &[String], _: &Common) -> ExitCode {
    eprintln!("canaries are not compiled in: build with --features canary");
    ExitCode::from(2)
}

/// Runs the canaries in `only`, or all of them if it is empty. Succeeds if each one is caught by an
/// expected checker within its budget.
#[cfg(any(feature = "canary", debug_assertions))]
pub(crate) fn run(only: &[String], options: &Common) -> ExitCode {
    use serde_json::json;
    use strandline_disk::canary::{switch_off, switch_on};
    use strandline_simulator::runner::canaries::{CANARIES, search};

    if let Some(name) = only.iter().find(|name| CANARIES.iter().all(|known| known.name != **name)) {
        eprintln!("the simulator has no canary {name}; omit --only to run all of them");
        return ExitCode::from(2);
    }
    let mut rows = Vec::new();
    let mut missed = 0;
    for canary in CANARIES
        .iter()
        .filter(|canary| only.is_empty() || only.iter().any(|name| name == canary.name))
    {
        switch_on(canary.name);
        let result = search(canary, options.from.unwrap_or(1), options.threads);
        switch_off();
        let checkers: Vec<_> = canary.by.iter().map(ToString::to_string).collect();
        missed += u64::from(result.caught.is_none());
        if !options.json {
            print!("canary {}: ", canary.name);
            if let Some(failure) = &result.caught {
                let (seed, violation) = (failure.seed, &failure.violation);
                println!("caught at seed {seed} (budget {}): {violation}", canary.seeds);
            } else {
                let expected = checkers.join(" or ");
                let (seeds, profile) = (result.seeds, canary.profile);
                println!("MISSED in {seeds} seeds of {profile}; expected {expected}");
                if let Some(other) = result.others.first() {
                    let (count, seed) = (result.others.len(), other.seed);
                    println!("  {count} other failures, first at seed {seed}: {}", other.violation);
                }
            }
        }
        rows.push(json!({
            "canary": canary.name,
            "profile": canary.profile,
            "checkers": checkers.join(" "),
            "budget": canary.seeds,
            "caught": result.caught.is_some(),
            "seeds": result.seeds,
            "found": result.caught.map(|failure| failure.violation.to_string()).unwrap_or_default(),
        }));
    }
    if options.json {
        println!("{}", json!({ "missed": missed, "canaries": rows }));
    } else {
        println!("{} canaries, {missed} missed", rows.len());
    }
    ExitCode::from(u8::from(missed > 0))
}
