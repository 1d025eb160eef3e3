//! Checks the names of types, identifiers and module files.

use std::collections::BTreeMap;

use crate::assert_none;
use crate::source::{Source, first_word, root};

/// The names that several types may have. The first three are Rust's conventions for the main types
/// of a module. `Lease` is a public name of the client, and also the server's record of a lease.
const SHARED_TYPE_NAMES: &[&str] = &["Config", "Error", "Result", "Lease"];

/// Words that an identifier may not contain, each with the usual term for the same thing.
const RETIRED_WORDS: &[(&str, &str)] = &[
    ("accuser", "confirmer"),
    ("allowance", "budget"),
    ("asker", "requester"),
    ("census", "votes"),
    ("damage", "corruption"),
    ("damaged", "corrupt"),
    ("departure", "removal"),
    ("displaced", "unconfirmed address"),
    ("doubt", "warning"),
    ("electorate", "quorum"),
    ("era", "epoch"),
    ("founder", "initial member"),
    ("halt", "suspend"),
    ("heir", "replacement"),
    ("hurry", "fast election"),
    ("intent", "options"),
    ("judge", "check"),
    ("loan", "offload"),
    ("lobby", "startup gate"),
    ("namesake", "duplicate name"),
    ("newcomer", "joiner"),
    ("objection", "blocker"),
    ("obstacle", "blocker"),
    ("outlived", "expired"),
    ("patience", "timeout"),
    ("patient", "lazy commit"),
    ("piece", "chunk"),
    ("refusal", "error, or rejection"),
    ("rival", "competitor"),
    ("room", "space"),
    ("roster", "member list"),
    ("rumour", "broadcast"),
    ("seat", "member entry"),
    ("spared", "pinned"),
    ("succession", "fencing"),
    ("supplement", "section"),
    ("survey", "scan"),
    ("tally", "counters"),
    ("upkeep", "maintenance"),
    ("verdict", "outcome, or decision"),
];

#[test]
fn types_have_unique_names() {
    let mut declared_in = BTreeMap::new();
    let mut faults = Vec::new();
    for source in Source::all().iter().filter(|source| !source.is_within("tests")) {
        for (number, line) in source.code_lines() {
            let Some(name) = declared_type(line) else { continue };
            if let Some(other) = declared_in.insert(name.to_owned(), source.path.clone())
                && !SHARED_TYPE_NAMES.contains(&name)
            {
                faults.push(source.fault(number, &format!("`{name}` is also in {other}")));
            }
        }
    }

    assert!(declared_in.len() > 1_000, "the declarations are found");
    assert_none(&faults);
}

#[test]
fn declarations_use_the_usual_terms() {
    let mut faults = Vec::new();
    for source in Source::all() {
        for (number, line) in source.lines() {
            for word in declared_name(line).map_or_default(words) {
                let is_match = |retired| word == retired || word.strip_suffix('s') == Some(retired);
                if let Some((_, usual)) = RETIRED_WORDS.iter().find(|(word, _)| is_match(word)) {
                    faults.push(source.fault(number, &format!("says `{word}`; write: {usual}")));
                }
            }
        }
    }
    assert_none(&faults);
}

#[test]
fn the_module_of_a_folder_is_its_mod_rs() {
    let has_folder = |source: &&Source| root().join(&source.path).with_extension("").is_dir();
    let sources = Source::all();
    let beside_folder = sources.iter().filter(has_folder);
    let faults: Vec<_> =
        beside_folder.map(|source| source.fault(1, "belongs in its folder, as mod.rs")).collect();
    assert_none(&faults);
}

/// Returns the name of the type that `line` declares. Associated types do not count, because their
/// trait chooses their names.
fn declared_type(line: &str) -> Option<&str> {
    let is_indented = line.starts_with(' ');
    let (keyword, rest) = without_visibility(line).split_once(' ')?;
    let is_type =
        ["struct", "enum", "trait"].contains(&keyword) || keyword == "type" && !is_indented;
    Some(first_word(rest)).filter(|name| is_type && !name.is_empty())
}

/// Returns the name of the item or variable that `line` declares.
fn declared_name(line: &str) -> Option<&str> {
    let keywords =
        ["async", "const", "enum", "fn", "let", "mod", "mut", "static", "struct", "trait", "type"];
    let mut tokens = without_visibility(line).split(' ').peekable();
    tokens.next_if(|token| keywords.contains(token))?;
    tokens.find(|token| !keywords.contains(token)).map(first_word)
}

/// Returns `line` without its indentation, and without `pub` in any form.
fn without_visibility(line: &str) -> &str {
    let line = line.trim_start();
    let restricted = line.strip_prefix("pub(").and_then(|rest| Some(rest.split_once(") ")?.1));
    restricted.or(line.strip_prefix("pub ")).unwrap_or(line)
}

/// Splits a name in snake case or camel case into lower-case words.
fn words(name: &str) -> Vec<String> {
    let mut snake_case = String::new();
    let mut follows_lowercase = false;
    for c in name.chars() {
        if follows_lowercase && c.is_uppercase() {
            snake_case.push('_');
        }
        snake_case.push(c.to_ascii_lowercase());
        follows_lowercase = c.is_lowercase();
    }
    snake_case.split('_').map(str::to_owned).collect()
}

#[test]
fn declarations_are_recognized() {
    assert_eq!(declared_type("pub(in crate::store) struct KeyTable<T> {"), Some("KeyTable"));
    assert_eq!(declared_type("type ProgressFn = fn(u64);"), Some("ProgressFn"));
    assert_eq!(declared_type("    type Item = u64;"), None);

    assert_eq!(declared_name("    pub const fn has_room(&self) {"), Some("has_room"));
    assert_eq!(declared_name("    let mut seats = 0;"), Some("seats"));
    assert_eq!(declared_name("    // let the room be"), None);

    assert_eq!(words("LogRoom"), ["log", "room"]);
    assert_eq!(words("MAX_ROOM"), ["max", "room"]);
}
