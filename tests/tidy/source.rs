//! Reads the project's Rust sources as text, for the tidy checks. It relies on rustfmt's layout: a
//! function ends at the first closing brace with the function's indentation.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root of the checkout.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the package is in tests/")
}

/// A Rust file of the project.
pub(crate) struct Source {
    /// The path from the root of the checkout, with forward slashes.
    pub(crate) path: String,
    pub(crate) text: String,
    /// Set if the file is compiled only for tests.
    pub(crate) is_test: bool,
}

impl Source {
    /// Returns all Rust files of the project, sorted by path.
    pub(crate) fn all() -> Vec<Source> {
        let root = root();
        let mut paths = Vec::new();
        for top in ["src", "client", "sim", "tests", "benches", "build.rs"] {
            collect_files(&root.join(top), &mut paths);
        }
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
        paths.sort();
        let mut sources: Vec<_> = paths.iter().map(|path| Source::read(root, path)).collect();
        let test_modules: Vec<_> = sources.iter().flat_map(Source::test_modules).collect();
        for source in &mut sources {
            source.is_test = test_modules.iter().any(|module| source.is_within(module));
        }
        sources
    }

    fn read(root: &Path, path: &Path) -> Source {
        let text = fs::read_to_string(path)
            .unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()));
        let path = path.strip_prefix(root).expect("it was found below the root");
        Source { path: path.to_string_lossy().replace('\\', "/"), text, is_test: false }
    }

    /// Returns whether the file is `path`, or is in the module `path`.
    pub(crate) fn is_within(&self, path: &str) -> bool {
        match self.path.strip_prefix(path) {
            Some(rest) => rest.is_empty() || rest == ".rs" || rest.starts_with('/'),
            None => false,
        }
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..).zip(self.text.lines())
    }

    /// Returns the numbered lines before the file's tests, without comments.
    pub(crate) fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let end = if self.is_test { 0 } else { first_test_line(&self.text) };
        self.lines().take(end).map(|(number, line)| (number, without_comment(line)))
    }

    /// Returns the comment of each line, or an empty text.
    pub(crate) fn comments(&self) -> impl Iterator<Item = (usize, &str)> {
        self.lines().map(|(number, line)| (number, &line[without_comment(line).len()..]))
    }

    /// Returns [`Self::code_lines`] as one text with the same line numbers.
    pub(crate) fn code(&self) -> String {
        self.code_lines().flat_map(|(_, line)| [line, "\n"]).collect()
    }

    /// Returns [`Self::code`] with `crate::...` in place of each `super::`.
    pub(crate) fn with_absolute_paths(&self) -> String {
        let path = in_crate(&self.path);
        let modules: Vec<&str> =
            path.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
        (1..modules.len()).fold(self.code(), |code, kept| {
            code.replace(
                &"super::".repeat(modules.len() - kept),
                &(modules[..kept].join("::") + "::"),
            )
        })
    }

    /// Returns the paths of the modules that the file declares for tests only.
    fn test_modules(&self) -> Vec<String> {
        let stem = self.path.trim_end_matches(".rs");
        let is_root = ["mod", "lib", "main"].iter().any(|name| stem.ends_with(&format!("/{name}")));
        let directory = if is_root { stem.rsplit_once('/').map_or("", |(up, _)| up) } else { stem };
        let lines: Vec<&str> = self.text.lines().collect();
        let is_gate = |it: &str| it == "#[cfg(test)]" || it.contains(r#"feature = "searches""#);
        let declared = lines.windows(2).filter(|pair| is_gate(pair[0].trim()));
        let names = declared.filter_map(|pair| {
            pair[1].trim().strip_suffix(';')?.split_once("mod ").map(|(_, name)| name)
        });
        names.map(|name| format!("{directory}/{name}")).collect()
    }

    pub(crate) fn fault(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

/// Returns `path` with `crate` in place of everything up to `src`.
pub(crate) fn in_crate(path: &str) -> String {
    format!("crate{}", path.split_once("src").expect("a crate has its code in `src`").1)
}

/// Adds the files at or below `path` to `found`, except generated ones.
pub(crate) fn collect_files(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_file() {
        found.push(path.to_owned());
        return;
    }
    let Ok(entries) = fs::read_dir(path) else { return };
    for entry in entries {
        let path = entry.expect("a directory of the checkout can be listed").path();
        if ![".git", "target", "node_modules", "generated"].iter().any(|name| path.ends_with(name))
        {
            collect_files(&path, found);
        }
    }
}

/// Returns the number of lines before the `mod tests` of a file.
fn first_test_line(text: &str) -> usize {
    let lines: Vec<&str> = text.lines().collect();
    let starts = |pair: &[&str]| pair[0] == "#[cfg(test)]" && pair[1].ends_with("{");
    lines.windows(2).position(starts).unwrap_or(lines.len())
}

/// Returns the part of a line before a `//` that is not in a string.
fn without_comment(line: &str) -> &str {
    let comment = line.match_indices("//").map(|(at, _)| at);
    let outside = comment.into_iter().find(|at| line[..*at].matches('"').count().is_multiple_of(2));
    outside.map_or(line, |at| &line[..at])
}

/// Returns whether a line has more than white space and a comment.
pub(crate) fn has_code(line: &str) -> bool {
    !without_comment(line).trim().is_empty()
}

/// Returns whether `line` has `name` as a whole word or path.
pub(crate) fn names(line: &str, name: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(name).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + name.len()..].chars().next();
        !before.is_some_and(is_word) && !after.is_some_and(is_word)
    })
}

/// Returns the modules that paths beginning with `start`, the name of the crate, refer to, each
/// with its line number. For a group in braces, returns each member.
pub(crate) fn modules_named<'a>(
    start: &'a str,
    code: &'a str,
) -> impl Iterator<Item = (usize, &'a str)> {
    code.match_indices(start).flat_map(move |(at, _)| {
        let line = code[..at].matches('\n').count() + 1;
        let rest = &code[at + start.len()..];
        let modules = match rest.strip_prefix('{') {
            Some(group) => group_members(group),
            None => vec![first_word(rest)],
        };
        modules.into_iter().map(move |module| (line, module))
    })
}

/// Returns the first path segment of each member of an import group, such as `a`, `b` and `d` for
/// `a, b::c, d::{e, f}}`.
fn group_members(group: &str) -> Vec<&str> {
    let mut members = Vec::new();
    let mut depth = 0;
    let mut start = 0;
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if (c == ',' && depth == 0) || depth < 0 {
            members.push(first_word(group[start..at].trim_start()));
            start = at + 1;
        }
        if depth < 0 {
            break;
        }
    }
    members
}

pub(crate) fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("")
}

/// The position and length of a function.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Function<'a> {
    pub(crate) name: &'a str,
    pub(crate) line: usize,
    /// The number of lines from the signature to the closing brace, without blank lines and
    /// comments.
    pub(crate) lines: usize,
}

/// Returns the functions of a file that rustfmt has formatted.
pub(crate) fn functions(text: &str) -> Vec<Function<'_>> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    for (at, line) in lines.iter().enumerate() {
        let Some(name) = function_name(line) else { continue };
        let indentation = &line[..line.len() - line.trim_start().len()];
        let ends = |line: &str| {
            line.strip_prefix(indentation)
                .is_some_and(|rest| rest == "}" || (rest.starts_with(')') && rest.ends_with(';')))
        };
        let on_one_line = line.ends_with('}') || line.ends_with(';');
        let length = if on_one_line {
            1
        } else {
            lines[at..].iter().position(|line| ends(line)).map_or(1, |n| n + 1)
        };

        let code = lines[at..at + length].iter().filter(|line| has_code(line));
        found.push(Function { name, line: at + 1, lines: code.count() });
    }
    found
}

/// Returns the name of the function whose signature begins on this line.
fn function_name(line: &str) -> Option<&str> {
    let (before, after) = line.split_once("fn ")?;
    let modifier = |word: &str| {
        word.starts_with("pub") || ["const", "async", "unsafe", "crate)", "super)"].contains(&word)
    };
    before
        .split_whitespace()
        .all(modifier)
        .then(|| first_word(after))
        .filter(|name| !name.is_empty())
}

#[test]
fn a_name_is_found_only_as_a_whole_word() {
    assert!(names("use std::time::Duration;", "std::time"));
    assert!(names("let t = Instant::now();", "Instant"));
    assert!(!names("let operand = 1;", "rand"));
    assert!(!names("InstantaneousRate", "Instant"));
}

#[test]
fn comments_are_not_code_but_addresses_are() {
    assert_eq!(without_comment("let a = 1; // std::time"), "let a = 1; ");
    assert_eq!(without_comment("let a = \"http://b\";"), "let a = \"http://b\";");
    assert_eq!(without_comment("/// glommio"), "");
}

#[test]
fn grouped_imports_are_taken_apart() {
    let modules = |code| modules_named("crate::", code).collect::<Vec<_>>();
    assert_eq!(modules("use crate::raft::{Log, Term};"), [(1, "raft")]);
    let group = "\nuse crate::{\n    raft::{Log, Term}, types, prng\n};";
    assert_eq!(modules(group), [(2, "raft"), (2, "types"), (2, "prng")]);
}

#[test]
fn functions_are_measured_from_signature_to_brace() {
    let text = "impl A {\n    pub(super) fn long(\n        a: u8,\n    ) -> u8 {\n        f(a);\n        a\n    }\n}\nfn short() {}\n";
    let found = functions(text);
    assert_eq!(found[0], Function { name: "long", line: 2, lines: 6 });
    assert_eq!(found[1], Function { name: "short", line: 9, lines: 1 });
}

#[test]
fn blank_lines_and_comments_do_not_lengthen_a_function() {
    let text = "fn spaced() {\n    f();\n\n    // The reason.\n    g(); // Another.\n}\n";
    assert_eq!(functions(text), [Function { name: "spaced", line: 1, lines: 4 }]);
}
