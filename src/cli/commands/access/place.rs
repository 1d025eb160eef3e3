//! Names the place of a mistake in a YAML file.

use std::fmt::Display;

use crate::cli::config::yaml::{self, Node};
use crate::cli::quoting::shown;

/// The keys that lead to a value. An item of a list has its number, from 1.
#[derive(Clone, Debug, Default)]
pub(super) struct Place(Vec<String>);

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
    /// Returns the line in `text`, the keys and the problem.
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

/// Returns the line of the last of `keys` that exists below `node`.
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
