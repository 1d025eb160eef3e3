//! Reads a YAML file, and keeps the spelling of its scalars.
//!
//! YAML makes the number 2024.1 of `2024.10`. serde gives a scalar either with its type or as it is
//! written, so the text is read twice: for the structure and the types, then for the spellings.

use std::fmt;

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, Visitor};

use crate::cli::input::marks;
use crate::cli::input::values::holds_data;
use crate::cli::quoting::quote;

/// The keys and values of a file or of a section, in their order.
pub(in crate::cli) type Mapping = Vec<(Node, Node)>;

#[derive(Debug)]
pub(in crate::cli) enum Node {
    Scalar(Scalar),
    List(Vec<Node>),
    Mapping(Mapping),
    Tagged,
}

#[derive(Debug)]
pub(in crate::cli) struct Scalar {
    pub(in crate::cli) kind: Type,
    pub(in crate::cli) written: String,
    /// The usual form of the value that YAML sees: `16` for `0x10`, and empty for `null`.
    pub(in crate::cli) typed: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Type {
    Null,
    Bool,
    Number,
    Text,
}

impl Node {
    fn scalar(kind: Type, typed: impl ToString) -> Node {
        Node::Scalar(Scalar { kind, written: String::new(), typed: typed.to_string() })
    }

    /// Returns the text of a key.
    pub(in crate::cli) fn name(&self) -> Option<&str> {
        match self {
            Node::Scalar(Scalar { kind: Type::Text, typed, .. }) => Some(typed),
            _ => None,
        }
    }

    /// Returns a scalar or a list as it is written, with commas between the items.
    pub(in crate::cli) fn list_text(&self) -> Result<String, String> {
        let item = |item: &Node| match item {
            Node::Scalar(Scalar { written, .. }) if written.contains(',') => {
                Err(format!("the item {} must not contain a comma", quote(written)))
            }
            Node::Scalar(it) if it.kind != Type::Null || it.is_null_word() => {
                Ok(it.written.clone())
            }
            _ => Err("expected a list of texts".to_owned()),
        };
        match self {
            Node::Scalar(scalar) => Ok(scalar.written.clone()),
            Node::List(items) => {
                Ok(items.iter().map(item).collect::<Result<Vec<_>, _>>()?.join(","))
            }
            _ => Err(format!("expected one value, found {self}")),
        }
    }

    /// Returns the text that release 0.2 made of a scalar, if that is not its spelling.
    pub(in crate::cli) fn former_text(&self) -> Option<String> {
        match self {
            Node::Scalar(it) if it.typed != it.written => Some(it.typed.clone()),
            _ => None,
        }
    }
}

impl Scalar {
    /// Returns the usual form, with a whole number as an integer. Templates print large numbers as
    /// `8.589934592e+09`, and YAML 1.1, which etcd reads, allows `8_589_934_592`.
    pub(in crate::cli) fn normalized(&self) -> String {
        match (self.typed.replace('_', ""), self.typed.parse::<f64>()) {
            (digits, _) if digits.parse::<i128>().is_ok() => digits,
            (_, Ok(it)) if self.kind == Type::Number && it.fract() == 0.0 => format!("{it:.0}"),
            _ => self.typed.clone(),
        }
    }

    /// Returns whether this is `null`, `Null` or `NULL`, which could be a name.
    fn is_null_word(&self) -> bool {
        self.kind == Type::Null && self.written.eq_ignore_ascii_case("null")
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Node::Scalar(Scalar { kind: Type::Null, .. }) => "nothing",
            Node::Scalar(Scalar { kind: Type::Bool, .. }) => "true or false",
            Node::Scalar(Scalar { kind: Type::Number, .. }) => "a number",
            Node::Scalar(Scalar { kind: Type::Text, .. }) => "a text",
            Node::List(_) => "a list",
            Node::Mapping(_) => "keys of its own",
            Node::Tagged => "a tagged value",
        })
    }
}

/// Returns the documents of a file that are not empty. A key may be repeated. Refuses typographic marks outside of quotes, except in the
/// name of a directory that holds data.
pub(in crate::cli) fn documents(yaml: &[u8]) -> Result<Vec<Mapping>, String> {
    let parsed = parse(yaml);
    let in_use = parsed
        .iter()
        .flatten()
        .flatten()
        .filter(|(key, _)| matches!(key.name(), Some("data-dir" | "name")));
    let in_use: Vec<&str> =
        in_use.filter_map(|(_, it)| it.name()).filter(|it| holds_data(it)).collect();
    let text = String::from_utf8_lossy(yaml);
    for (at, word) in plain_words(&text) {
        let Some(mark) = marks::in_setting(word) else { continue };
        if !in_use.iter().any(|dir| dir.split([' ', '[', ']', '{', '}', ',']).any(|it| it == word))
        {
            let line = text[..at].matches('\n').count() + 1;
            return Err(format!(
                "line {line}: {} has {mark}, or put the value in straight quotes if it is meant",
                quote(word)
            ));
        }
    }
    // A curly quote cannot close a straight one.
    parsed.map_err(|problem| {
        let mut lines = (1..).zip(text.lines()).filter(|(_, line)| line.matches('"').count() == 1);
        match lines.find_map(|(number, line)| Some((number, marks::anywhere(line)?))) {
            Some((number, mark)) => format!("{problem}; line {number} has {mark}"),
            None => problem,
        }
    })
}

fn parse(yaml: &[u8]) -> Result<Vec<Mapping>, String> {
    let [first, second] = [(); 2].map(|()| serde_norway::Deserializer::from_slice(yaml));
    let mut documents = Vec::new();
    for (structure, spellings) in first.zip(second) {
        let mut root = Node::deserialize(structure).map_err(|error| match error.location() {
            // The parser omits the place of the first character.
            Some(place) if place.index() == 0 && !error.to_string().contains(" at ") => {
                format!("line 1: {error}")
            }
            _ => error.to_string(),
        })?;
        if let Node::Mapping(_) = root {
            Spelling(&mut root).deserialize(spellings).map_err(|error| error.to_string())?;
        }
        match root {
            Node::Mapping(mapping) => documents.push(merged(mapping)),
            Node::Scalar(Scalar { kind: Type::Null, .. }) => {}
            other => return Err(format!("expected `key: value` lines, found {other}")),
        }
    }
    Ok(documents)
}

/// Replaces each merge key (`<<`) by the entries of its mappings whose keys are not there yet.
fn merged(mapping: Mapping) -> Mapping {
    let (mut own, mut inherited) = (Mapping::new(), Vec::new());
    for (key, value) in mapping {
        match (key.name(), value) {
            (Some("<<"), Node::Mapping(other)) => inherited.extend(merged(other)),
            (Some("<<"), Node::List(others))
                if others.iter().all(|it| matches!(it, Node::Mapping(_))) =>
            {
                let entries =
                    others.into_iter().map(|other| (Node::scalar(Type::Text, "<<"), other));
                inherited.extend(merged(entries.collect()));
            }
            (_, Node::Mapping(section)) => own.push((key, Node::Mapping(merged(section)))),
            (_, value) => own.push((key, value)),
        }
    }
    let name = |(key, _): &(Node, Node)| key.name().map(str::to_owned);
    let mut names: std::collections::BTreeSet<_> = own.iter().map(name).collect();
    own.extend(inherited.into_iter().filter(|entry| names.insert(name(entry))));
    own
}

/// Returns the words outside of quotes and comments, with their offsets. The parser tells neither,
/// and a mark may be the reason why it fails.
fn plain_words(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let ends_word = |it: char| it.is_ascii_whitespace() || "[]{},".contains(it);
    let mut rest = text;
    std::iter::from_fn(move || {
        loop {
            rest = rest.trim_start_matches(ends_word);
            let skipped = match rest.bytes().next()? {
                b'#' => Some(rest.find(['\r', '\n']).unwrap_or(rest.len())),
                // JSON needs no space after the colon.
                b'"' | b'\'' => {
                    quoted_length(rest).map(|it| it + usize::from(rest[it..].starts_with(':')))
                }
                _ => None,
            };
            let at = text.len() - rest.len();
            let (word, after) =
                rest.split_at(skipped.or_else(|| rest.find(ends_word)).unwrap_or(rest.len()));
            rest = after;
            if skipped.is_none() {
                // Values are trimmed, so a special space at the end of a line changes nothing.
                let is_last = after.is_empty() || after.starts_with(['\r', '\n']);
                return Some((at, if is_last { word.trim_end() } else { word }));
            }
        }
    })
}

/// Returns the length of the quoted text with which `text` begins, if its quote is closed.
fn quoted_length(text: &str) -> Option<usize> {
    let (quote, mut is_escaped) = (text.as_bytes()[0], false);
    let is_end = |byte| {
        let was_escaped = is_escaped;
        is_escaped = !was_escaped && quote == b'"' && byte == b'\\';
        !was_escaped && byte == quote
    };
    text.bytes().skip(1).position(is_end).map(|at| at + 2)
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(Structure)
    }
}

/// The first pass. Unlike the library's own value, it takes integers of any length.
struct Structure;

macro_rules! visit_scalars {
    ($($method:ident($type:ty): $kind:ident,)*) => {
        $(fn $method<E>(self, value: $type) -> Result<Node, E> {
            Ok(Node::scalar(Type::$kind, value))
        })*
    };
}

impl<'de> Visitor<'de> for Structure {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any YAML value")
    }

    visit_scalars! {
        visit_bool(bool): Bool,
        visit_u64(u64): Number,
        visit_i64(i64): Number,
        visit_u128(u128): Number,
        visit_i128(i128): Number,
        visit_str(&str): Text,
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::scalar(Type::Number, serde_norway::Number::from(value)))
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::scalar(Type::Null, ""))
    }

    fn visit_none<E: de::Error>(self) -> Result<Node, E> {
        self.visit_unit()
    }

    fn visit_enum<A: de::EnumAccess<'de>>(self, tagged: A) -> Result<Node, A::Error> {
        IgnoredAny.visit_enum(tagged).map(|_| Node::Tagged)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| items.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        let entries = std::iter::from_fn(|| entries.next_entry().transpose());
        entries.collect::<Result<_, _>>().map(Node::Mapping)
    }
}

/// The second pass, which adds the spellings to a node.
struct Spelling<'a>(&'a mut Node);

impl<'de> DeserializeSeed<'de> for Spelling<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.0 {
            Node::Scalar(scalar) => String::deserialize(deserializer).map(|it| scalar.written = it),
            Node::List(_) | Node::Mapping(_) => deserializer.deserialize_any(self),
            Node::Tagged => IgnoredAny::deserialize(deserializer).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for Spelling<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Node::List(nodes) = self.0 else { unreachable!("both passes read one text") };
        nodes.iter_mut().try_for_each(|node| items.next_element_seed(Spelling(node)).map(drop))
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let Node::Mapping(nodes) = self.0 else { unreachable!("both passes read one text") };
        nodes.iter_mut().try_for_each(|(key, value)| {
            entries.next_entry_seed(Spelling(key), Spelling(value)).map(drop)
        })
    }
}
