//! The `mutations` program: checks that the simulator detects deliberately injected bugs.
//!
//! This is mutation testing (DeMillo, Lipton and Sayward, "Hints on Test Data Selection", 1978).
//! `sim/mutations.toml` lists small changes to the product, most of them bugs that other
//! consensus stores have shipped. All of them are compiled into one copy of the workspace:
//!
//! ```text
//!   src/                      target/mutations/workspace/src/
//!   values.len() / 2    ──>   (if crate::mutated(1) { NEW } else { values.len() / 2 })
//! ```
//!
//! The environment variable `MOKV_MUTATION` then activates one mutation by name. For each mutation,
//! the simulator runs seeds from 0 upwards until one violates the property that the list names as
//! the mutation's `catcher`. A violation of another property does not count, because that would
//! hide a check that can never fail; where possible, the run continues after it.
//!
//! Random faults rarely trigger some bugs. For these, the list names a scripted scenario, which
//! must fail. Finally, everything also runs without any mutation, as a control: a check that
//! rejects correct code would appear to detect every bug.

#![allow(clippy::print_stdout, reason = "printing is what this program does")]

use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use clap::Parser;
use serde::Deserialize;

/// The maximum number of seeds to run with each mutation. If none of them detects it, the mutation
/// counts as missed.
const MAX_SEEDS: u64 = 1_000;
/// A mutation also counts as missed once this many seeds have violated only properties other than
/// the expected one.
const MAX_OTHER_FAILURES: u64 = 20;
/// The minimum number of seeds in the control run, which has no mutation.
const MIN_CONTROL_SEEDS: u64 = 200;
/// The length of the fault phase of each seed, in simulated minutes.
const MINUTES: u64 = 2;
/// The directory that holds the mutated copy of the workspace.
const WORKSPACE_COPY: &str = "target/mutations/workspace";
/// The files and directories that are copied there.
const SOURCES: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "build.rs",
    "benches",
    "client",
    "deploy",
    "proto",
    "sim",
    "src",
    "tests",
];
const SIMULATOR: &str = "target/mutations/release/sim";
const SIMULATOR_TARGET: [&str; 2] = ["--package=mokv-sim", "--bin=sim"];
const REPORT_PATH: &str = "target/mutations.md";
/// Failure messages in the result table are truncated to this many characters.
const MAX_DETAIL_CHARS: usize = 120;

/// Check that the simulator finds each mutation of sim/mutations.toml, and write target/mutations.md
#[derive(Parser)]
#[command(name = "mutations")]
struct MutationsArgs {
    /// Only build `sim` and `mokv` with all mutations, in target/mutations/release
    #[arg(long)]
    build: bool,
    /// Check only these mutations, and write no table
    names: Vec<String>,
}

#[derive(Deserialize)]
struct MutationList {
    mutation: Vec<MutationSpec>,
}

#[derive(Deserialize)]
struct MutationSpec {
    name: String,
    class: String,
    /// The name of the property that the mutation must violate. Optional if `scenario` is set.
    catcher: Option<String>,
    /// The test in `sim/src/scenarios` that finds the mutation, instead of random seeds.
    scenario: Option<String>,
    change: Vec<TextReplacement>,
}

/// One text replacement of a mutation.
#[derive(Deserialize)]
struct TextReplacement {
    file: String,
    /// A longer text that contains `old` and occurs once in the file. Needed if `old` alone is
    /// ambiguous.
    within: Option<String>,
    old: String,
    new: String,
}

/// The result of searching for a seed that detects one mutation, as printed by
/// `sim --first-failure`.
#[derive(Deserialize)]
struct DetectionResult {
    seeds: u64,
    /// The details of the expected violation, or `None` if the mutation was missed.
    detail: Option<String>,
    /// The violations of other properties that occurred during the search.
    others: Vec<String>,
}

impl MutationSpec {
    fn catcher(&self) -> &str {
        self.catcher.as_deref().unwrap_or("a scenario")
    }
}

impl DetectionResult {
    /// Returns the details of the violation, or the other failures if the mutation was missed.
    fn outcome(&self) -> String {
        let missed = || format!("MISSED; other failures: {:?}", self.others);
        self.detail.as_deref().map_or_else(missed, shortened)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let args = MutationsArgs::parse();
    env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))?;
    let mut mutations = read_mutations()?;
    let is_known = |name: &String| mutations.iter().any(|mutation| mutation.name == *name);
    if let Some(name) = args.names.iter().find(|name| !is_known(name)) {
        return Err(format!("sim/mutations.toml has no mutation {name}").into());
    }

    copy_workspace(&mutations)?;
    if args.build {
        return run(cargo("build").args(["--package=mokv", "--bin=mokv"]).args(SIMULATOR_TARGET));
    }

    // `--tests` gives the dependencies the features that the scenarios need, so they are compiled
    // only once.
    run(cargo("build").args(SIMULATOR_TARGET).arg("--tests"))?;

    if !args.names.is_empty() {
        mutations.retain(|mutation| args.names.contains(&mutation.name));
    }
    let results = detect_all(&mutations);

    if args.names.is_empty() {
        let max_seeds = results.iter().map(|result| result.seeds).max().unwrap_or(0);
        let control_seeds = max_seeds.max(MIN_CONTROL_SEEDS);
        println!("running the scenarios and {control_seeds} seeds without a mutation");
        run(scenarios_command().arg("scenarios::"))?;
        run(&mut sim_command(control_seeds))?;
        fs::write(REPORT_PATH, render_report(&mutations, &results, control_seeds))?;
        println!("written: {REPORT_PATH}");
    }

    match results.iter().filter(|result| result.detail.is_none()).count() {
        0 => Ok(()),
        missed => Err(format!("{missed} mutations were missed").into()),
    }
}

fn read_mutations() -> Result<Vec<MutationSpec>, Box<dyn Error>> {
    let list: MutationList = toml::from_str(&fs::read_to_string("sim/mutations.toml")?)?;
    Ok(list.mutation)
}

/// Writes the copy of the workspace, with all mutations.
fn copy_workspace(mutations: &[MutationSpec]) -> Result<(), Box<dyn Error>> {
    if fs::exists(WORKSPACE_COPY)? {
        fs::remove_dir_all(WORKSPACE_COPY)?;
    }
    fs::create_dir_all(WORKSPACE_COPY)?;
    run(Command::new("cp").arg("--recursive").args(SOURCES).arg(WORKSPACE_COPY))?;
    for (file, source) in mutate(mutations)? {
        fs::write(Path::new(WORKSPACE_COPY).join(file), source)?;
    }
    let mut library =
        File::options().append(true).open(Path::new(WORKSPACE_COPY).join("src/lib.rs"))?;
    Ok(library.write_all(selector_source(mutations).as_bytes())?)
}

/// Returns the mutated text of each file that has mutations.
///
/// # Panics
/// When a text to replace does not occur exactly once, or overlaps with another one.
fn mutate(mutations: &[MutationSpec]) -> io::Result<BTreeMap<&str, String>> {
    let mut files = BTreeMap::new();
    // Maps each site (file, position, old text) to its chain of `if` branches. Several mutations
    // may replace the same text.
    let mut sites: BTreeMap<(&str, usize, &str), String> = BTreeMap::new();
    for (number, mutation) in mutations.iter().enumerate() {
        for TextReplacement { file, within, old, new } in &mutation.change {
            let source = fs::read_to_string(file)?;
            let within = within.as_ref().unwrap_or(old);
            let at = find_unique(&source, within) + find_unique(within, old);
            let site = sites.entry((file, at, old)).or_default();
            *site += &format!("if crate::mutated({number}) {{ {new} }} else ");
            files.insert(file.as_str(), source);
        }
    }
    // Replaces from the end of each file, so that earlier positions stay valid.
    for ((file, at, old), choices) in sites.into_iter().rev() {
        let source = files.get_mut(file).expect("every file was read");
        assert!(source[at..].starts_with(old), "overlaps with another mutation: {old}");
        source.replace_range(at..at + old.len(), &format!("({choices}{{ {old} }})"));
    }
    Ok(files)
}

/// Returns the position of `part` in `text`. Panics unless it occurs exactly once.
fn find_unique(text: &str, part: &str) -> usize {
    let positions: Vec<_> = text.match_indices(part).map(|(at, _)| at).collect();
    assert!(positions.len() == 1, "occurs {} times, not once: {part}", positions.len());
    positions[0]
}

/// Returns the source code of `mutated`, the function that the mutated expressions call.
fn selector_source(mutations: &[MutationSpec]) -> String {
    let names: Vec<&str> = mutations.iter().map(|mutation| mutation.name.as_str()).collect();
    format!(
        r#"
/// Returns whether MOKV_MUTATION selects the mutation with this number.
pub(crate) fn mutated(number: usize) -> bool {{
    static ACTIVE: std::sync::LazyLock<Option<usize>> = std::sync::LazyLock::new(|| {{
        let name = std::env::var("MOKV_MUTATION").ok()?;
        let number = {names:?}.iter().position(|known| *known == name);
        Some(number.unwrap_or_else(|| panic!("MOKV_MUTATION: there is no mutation {{name}}")))
    }});
    *ACTIVE == Some(number)
}}
"#
    )
}

/// Returns a cargo command that runs in the mutated copy of the workspace.
fn cargo(command: &str) -> Command {
    let mut cargo = Command::new("cargo");
    cargo.args([command, "--release", "--locked", "--target-dir=.."]).current_dir(WORKSPACE_COPY);
    cargo.env("CARGO_PROFILE_RELEASE_LTO", "off").env("RUSTFLAGS", "-Awarnings");
    // The simulator must be able to catch a panic, so that it can continue with the next seed.
    cargo.env("CARGO_PROFILE_RELEASE_PANIC", "unwind");
    cargo
}

/// Runs a command that must succeed.
fn run(command: &mut Command) -> Result<(), Box<dyn Error>> {
    let status = command.status()?;
    if status.success() { Ok(()) } else { Err(format!("{status}: {command:?}").into()) }
}

/// Runs the simulator with each mutation, one per core at a time. Returns the results in order.
fn detect_all(mutations: &[MutationSpec]) -> Vec<DetectionResult> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    let Some(mutation) = mutations.get(number) else { return };
                    let result = detect(mutation);
                    let name = &mutation.name;
                    let catcher = mutation.catcher();
                    println!(
                        "{name:<32} {:>4} seeds  {catcher}: {}",
                        result.seeds,
                        result.outcome()
                    );
                    results.lock().expect("no thread panics").insert(number, result);
                }
            });
        }
    });
    results.into_inner().expect("no thread panics").into_values().collect()
}

fn detect(mutation: &MutationSpec) -> DetectionResult {
    if let Some(scenario) = &mutation.scenario {
        return run_scenario(mutation, scenario);
    }
    let mut sim = sim_command(MAX_SEEDS);
    sim.args(["--first-failure", mutation.catcher()]);
    sim.arg(format!("--max-failures={MAX_OTHER_FAILURES}"));
    let output = sim.env("MOKV_MUTATION", &mutation.name).output();
    let output = output.expect("the simulator was built");
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{}: {error}: {output:?}", mutation.name))
}

/// Runs `scenario` with the mutation active. The mutation is detected if the scenario fails.
fn run_scenario(mutation: &MutationSpec, scenario: &str) -> DetectionResult {
    let mut test = scenarios_command();
    test.args(["--exact", &format!("scenarios::{scenario}")]);
    let output = test.env("MOKV_MUTATION", &mutation.name).output().expect("cargo is installed");
    let output = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.contains("running 1 test"),
        "{}: there is no scenario {scenario}",
        mutation.name
    );

    // The panic message is on the line after "panicked at".
    let mut lines = output.lines().skip_while(|line| !line.contains("panicked at"));
    let has_failed = output.contains("test result: FAILED. 0 passed; 1 failed");
    let failure = lines.nth(1).filter(|_| has_failed).map(str::to_owned);

    let is_caught = |failure: &String| {
        mutation.catcher.as_ref().is_none_or(|catcher| failure.contains(&format!("{catcher}: ")))
    };
    let (mut caught, others): (Vec<_>, _) = failure.into_iter().partition(is_caught);
    DetectionResult { seeds: 0, detail: caught.pop(), others }
}

/// Returns the command that runs the scenarios with the mutated simulator.
fn scenarios_command() -> Command {
    let mut test = cargo("test");
    test.args(["--package=mokv-sim", "--lib", "--"]);
    test
}

/// Returns the command that runs the mutated simulator.
fn sim_command(seeds: u64) -> Command {
    let mut sim = Command::new(SIMULATOR);
    sim.arg(format!("--seeds={seeds}")).arg(format!("--minutes={MINUTES}"));
    sim
}

/// Returns the text of target/mutations.md.
fn render_report(
    mutations: &[MutationSpec],
    results: &[DetectionResult],
    control_seeds: u64,
) -> String {
    let found = results.iter().filter(|result| result.detail.is_some()).count();
    let max_seeds = results.iter().map(|result| result.seeds).max().unwrap_or(0);
    let mut report = format!(
        "<!-- Generated by `make mutations`; do not edit. -->

# Mutations

The simulator finds {found} of {} mistakes that were made on purpose, one at a time. The hardest takes {max_seeds} seeds.

[sim/mutations.toml](../sim/mutations.toml) says what each mutation breaks and how. The simulator runs the seeds 0, 1, 2, ... with
each mutation until its check fails, with {MINUTES} simulated minutes of faults a seed. Where the table has no seeds, a scripted scenario fails
instead: random faults reach it rarely. Without a mutation, the scenarios and the first {control_seeds} seeds pass.

| module | mutation | class | seeds | check | what it saw |
|---|---|---|---:|---|---|
",
        mutations.len()
    );

    for (mutation, result) in mutations.iter().zip(results) {
        let MutationSpec { name, class, change, .. } = mutation;
        let module = change[0].file.split('/').nth(1).expect("the file is in src/");
        let seeds = if result.seeds == 0 { String::new() } else { result.seeds.to_string() };
        let catcher = mutation.catcher();
        let seen = result.outcome().replace('|', "\\|").replace('<', "&lt;");
        report += &format!("| {module} | `{name}` | {class} | {seeds} | {catcher} | {seen} |\n");
    }
    report
}

/// Returns the first line of `detail`, truncated to `MAX_DETAIL_CHARS`.
fn shortened(detail: &str) -> String {
    let line = detail.lines().next().unwrap_or("");
    let mut text: String = line.chars().take(MAX_DETAIL_CHARS).collect();
    if text.len() < line.len() {
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_mutation_has_its_own_name_and_applies() {
        env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).expect("it is there");
        let mutations = read_mutations().expect("the list can be read");
        let names: BTreeSet<_> = mutations.iter().map(|mutation| &mutation.name).collect();
        assert_eq!(names.len(), mutations.len(), "two mutations have the same name");
        let has_check = |it: &MutationSpec| it.catcher.is_some() || it.scenario.is_some();
        assert!(mutations.iter().all(has_check), "a mutation has no catcher and no scenario");
        mutate(&mutations).expect("the sources can be read");
    }
}
