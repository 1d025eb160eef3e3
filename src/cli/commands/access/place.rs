//! Attaches a location to an error in the YAML file of `mokv auth apply`: the path of keys, and the line number.

use std::fmt::Display;

use crate::cli::config::yaml::{self, Node};
use crate::cli::quoting::shown;

/// The mapping keys that lead from the top of the file to a value. A list item is identified by its position, counted from 1.
#[derive(Clone, Debug, Default)]
pub(super) struct Place(Vec<String>);

/// An error in the policy file, with the path of the value that caused it.
#[derive(Debug)]
pub(super) struct Mistake {
    place: Place,
    problem: String,
}

impl Place {
    pub(super) fn at(&self, key: impl Display) -> Place {
        Place(self.0.iter().cloned().chain([key.to_string()]).collect())
    }

    pub(super) fn mistake(&self, problem: impl Display) -> Mistake {
        Mistake { place: self.clone(), problem: problem.to_string() }
    }
}

impl Mistake {
    /// Formats the error as `line N: a.b.c: problem`. Parses the file's `text` again to find the line.
    pub(super) fn describe(self, text: &[u8]) -> String {
        let Mistake { place: Place(keys), problem } = self;
        if keys.is_empty() {
            return problem;
        }
        let top = yaml::documents(text).ok().and_then(|mut it| it.pop()).map(Node::Mapping);
        let line = top.and_then(|top| line_of(&top, &keys)).map(|line| format!("line {line}: "));
        format!("{}{}: {problem}", line.unwrap_or_default(), shown(keys.join(".")))
    }
}

/// Follows the path `keys` down from `node` as far as it exists, and returns the line of the deepest node that it reaches.
fn line_of(node: &Node, keys: &[String]) -> Option<usize> {
    let (first, rest) = keys.split_first()?;
    let (start, value) = match node {
        Node::Mapping(entries) => {
            let is_first = |key: &Node| matches!(key, Node::Scalar(it) if it.written == *first);
            entries.iter().find(|(key, _)| is_first(key)).map(|(key, value)| (key, value))?
        }
        Node::List(items) => {
            items.get(first.parse::<usize>().ok()? - 1).map(|item| (item, item))?
        }
        _ => return None,
    };
    line_of(value, rest).or(start.line())
}
