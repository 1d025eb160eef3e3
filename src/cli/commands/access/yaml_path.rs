//! Attaches a location to an error in the YAML file of `mokv auth apply`: the path of keys, and the
//! line number.

use std::fmt::Display;

use crate::cli::config::yaml::{self, YamlNode};
use crate::cli::quoting::display_name;

/// The mapping keys that lead from the top of the file to a value. A list item is identified by its
/// position, counted from 1.
#[derive(Clone, Debug, Default)]
pub(super) struct YamlPath(Vec<String>);

/// An error in the policy file, with the path of the value that caused it.
#[derive(Debug)]
pub(super) struct PolicyError {
    path: YamlPath,
    problem: String,
}

impl YamlPath {
    pub(super) fn join(&self, key: impl Display) -> YamlPath {
        YamlPath(self.0.iter().cloned().chain([key.to_string()]).collect())
    }

    pub(super) fn error(&self, problem: impl Display) -> PolicyError {
        PolicyError { path: self.clone(), problem: problem.to_string() }
    }
}

impl PolicyError {
    /// Formats the error as `line N: a.b.c: problem`. Parses the file's `text` again to find the
    /// line.
    pub(super) fn describe(self, text: &[u8]) -> String {
        let PolicyError { path: YamlPath(keys), problem } = self;
        if keys.is_empty() {
            return problem;
        }
        let root = yaml::documents(text)
            .ok()
            .and_then(|mut documents| documents.pop())
            .map(YamlNode::Mapping);
        let line = root.and_then(|root| line_of(&root, &keys)).map(|line| format!("line {line}: "));
        format!("{}{}: {problem}", line.unwrap_or_default(), display_name(keys.join(".")))
    }
}

/// Follows the path `keys` down from `node` as far as it exists, and returns the line of the
/// deepest node that it reaches.
fn line_of(node: &YamlNode, keys: &[String]) -> Option<usize> {
    let (first, rest) = keys.split_first()?;
    let (line_node, value) = match node {
        YamlNode::Mapping(entries) => {
            let matches_first = |key: &YamlNode| matches!(key, YamlNode::Scalar(scalar) if scalar.written == *first);
            entries.iter().find(|(key, _)| matches_first(key)).map(|(key, value)| (key, value))?
        }
        YamlNode::List(items) => {
            items.get(first.parse::<usize>().ok()? - 1).map(|item| (item, item))?
        }
        _ => return None,
    };
    line_of(value, rest).or(line_node.line())
}
