//! Parses a YAML file, such as a server's config file, into a tree that keeps each scalar as it was
//! written.
//!
//! A normal YAML loader turns `2024.10` into the number 2024.1, which would corrupt names and
//! paths. So the tree is built from the parser's events, which have the original text. The caller
//! reads `YamlScalar::written` for a name or a path, and `YamlScalar::normalized` for a number or a
//! boolean.
//!
//! A file may have Windows line endings, `#` comments, anchors, aliases and merge keys.
//! `crate::text::read` has already decoded UTF-16 and removed a byte order mark. A key without a
//! value, or with `null` or `~`, counts as not set.
//!
//! Three checks reject a file that would silently mean something other than its author intended:
//!
//! - `check_line_breaks`: the parser implements YAML 1.2, whereas etcd reads YAML 1.1, in which
//!   three more characters end a line.
//! - `check_marks`: an editor may have replaced ASCII quotes, dashes or spaces by typographic ones,
//!   which would become part of an unquoted value.
//! - `YamlNode::check_directory`: etcd reads `data-dir: 2024.10` as the directory `2024.1`, so a
//!   server's data may be there.
//!
//! The last two look at the file system, although this is a parser. A server must keep using the
//! directory that holds its data, however odd its name. If it started in a different, empty
//! directory, it could bootstrap a second cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, mem};

use granit_parser::{ErrorKind, Event, Parser, ScanError, StrInput};

use crate::cli::input::typography;
use crate::cli::input::values::is_in_use;
use crate::cli::quoting::quote;

/// The maximum nesting depth of lists and mappings. No valid file has more than five levels.
const MAX_DEPTH: usize = 32;
/// The memory limit for a file's tree. Each alias is expanded into a copy, so without a limit a
/// short file could exhaust the memory.
const MAX_TREE_BYTES: usize = 128 << 20;
/// The estimated memory of a node, without its text.
const NODE_BYTES: usize = 96;
/// NEL, and the separators of lines and paragraphs. They end a line in YAML 1.1, but not in 1.2.
const UNUSUAL_BREAKS: [char; 3] = ['\u{85}', '\u{2028}', '\u{2029}'];

/// The keys and values of a file or of a section, in their order.
pub(in crate::cli) type YamlMapping = Vec<(YamlNode, YamlNode)>;

#[derive(Clone, Debug)]
pub(in crate::cli) enum YamlNode {
    Scalar(YamlScalar),
    List(Vec<YamlNode>),
    Mapping(YamlMapping),
}

#[derive(Clone, Debug)]
pub(in crate::cli) struct YamlScalar {
    /// The type that YAML gives the value. A quoted value is text, unless a tag says otherwise.
    pub(in crate::cli) kind: YamlScalarType,
    /// The text in the file, without its quotes and not converted to a number: `2024.10` stays
    /// `2024.10`.
    pub(in crate::cli) written: String,
    /// The line in the file, for error messages.
    line: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum YamlScalarType {
    Null,
    Bool,
    Number,
    Text,
}

impl YamlNode {
    /// Returns the line number to report in an error about this node. For a list or a mapping, that
    /// is the line of its first item or key, or `None` if it is empty.
    pub(in crate::cli) fn line(&self) -> Option<usize> {
        match self {
            YamlNode::Scalar(scalar) => Some(scalar.line),
            YamlNode::List(items) => items.first()?.line(),
            YamlNode::Mapping(entries) => entries.first()?.0.line(),
        }
    }

    /// Returns the text of a mapping key, or `None` if the key is not a string, such as a number or
    /// a list. Only a string can name a setting.
    pub(in crate::cli) fn name(&self) -> Option<&str> {
        match self {
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Text, written, .. }) => {
                Some(written)
            }
            _ => None,
        }
    }

    /// Converts a scalar or a list to the text that a command-line flag would have: the items as
    /// written, joined by commas. Fails for a list item that contains a comma, because it would
    /// later be split in two.
    pub(in crate::cli) fn list_text(&self) -> Result<String, String> {
        let item = |item: &YamlNode| match item {
            YamlNode::Scalar(YamlScalar { written, .. }) if written.contains(',') => {
                Err(format!("the item {} must not contain a comma", quote(written)))
            }
            YamlNode::Scalar(element)
                if element.kind != YamlScalarType::Null || element.is_null_word() =>
            {
                Ok(element.written.clone())
            }
            _ => Err("expected a list of texts".to_owned()),
        };
        match self {
            YamlNode::Scalar(scalar) => Ok(scalar.written.clone()),
            YamlNode::List(items) => {
                Ok(items.iter().map(item).collect::<Result<Vec<_>, _>>()?.join(","))
            }
            _ => Err(format!("expected one value, found {self}")),
        }
    }

    /// Checks this node as the name of a data directory. Fails if YAML reads the name as a number
    /// or a boolean with another spelling, and a directory with that other spelling holds a
    /// server's data. `suffix` is appended to both spellings, as for etcd's default directory
    /// `NAME.etcd`.
    ///
    /// etcd and mökv 0.2 read `data-dir: 2024.10` as `2024.1`, and keep their data there. With the
    /// literal name, the server would start in an empty directory, where a single member bootstraps
    /// a new cluster.
    pub(super) fn check_directory(&self, suffix: &str) -> Result<(), String> {
        let YamlNode::Scalar(
            scalar @ YamlScalar {
                kind: YamlScalarType::Number | YamlScalarType::Bool, written, ..
            },
        ) = self
        else {
            return Ok(());
        };
        let is_used = |name: &String| name != written && is_in_use(&format!("{name}{suffix}"));
        let Some(typed) = [scalar.typed(), scalar.normalized()].into_iter().find(is_used) else {
            return Ok(());
        };
        Err(format!(
            "this means {written}{suffix}, but {typed}{suffix} holds data; write '{typed}' to use that, or else '{written}'"
        ))
    }
}

impl YamlScalar {
    /// Returns the value as a normal YAML loader would print it after parsing: `16` for `0x10`,
    /// `true` for `True`, and an empty string for `null`. A float stays a float, such as `1000.0`
    /// for `1e3`. To parse a setting, use `normalized`, which turns that into `1000`.
    pub(in crate::cli) fn typed(&self) -> String {
        match self.kind {
            YamlScalarType::Null => String::new(),
            YamlScalarType::Bool => self.written.to_ascii_lowercase(),
            YamlScalarType::Number => number(&self.written).expect("it was read as a number"),
            YamlScalarType::Text => self.written.clone(),
        }
    }

    /// Returns the text from which a numeric or boolean setting is parsed. It equals
    /// [`Self::typed`], the value as YAML reads it, except that any whole number becomes plain
    /// digits, which an integer parser accepts. Templates print large numbers as 8.589934592e+09,
    /// and YAML 1.1, which etcd reads, allows 8_589_934_592.
    pub(in crate::cli) fn normalized(&self) -> String {
        let typed = self.typed();
        match (typed.replace('_', ""), typed.parse::<f64>()) {
            (digits, _) if digits.parse::<i128>().is_ok() => digits,
            (_, Ok(float)) if self.kind == YamlScalarType::Number && float.fract() == 0.0 => {
                format!("{float:.0}")
            }
            _ => typed,
        }
    }

    /// Returns whether this is the unquoted word `null`, `Null` or `NULL`, rather than `~` or an
    /// empty value. In a list of names, such a word is kept as a name instead of being rejected as
    /// an empty item.
    fn is_null_word(&self) -> bool {
        self.kind == YamlScalarType::Null && self.written.eq_ignore_ascii_case("null")
    }
}

impl fmt::Display for YamlNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Null, .. }) => "nothing",
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Bool, .. }) => "true or false",
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Number, .. }) => "a number",
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Text, .. }) => "a text",
            YamlNode::List(_) => "a list",
            YamlNode::Mapping(_) => "keys of its own",
        })
    }
}

impl YamlScalarType {
    fn of_unquoted(text: &str) -> YamlScalarType {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => YamlScalarType::Null,
            "true" | "True" | "TRUE" | "false" | "False" | "FALSE" => YamlScalarType::Bool,
            _ if number(text).is_some() => YamlScalarType::Number,
            _ => YamlScalarType::Text,
        }
    }
}

/// Returns `text` in decimal notation if YAML reads it as a finite number, such as `16` for `0x10`.
/// Returns `None` otherwise, and also for an integer with a leading zero, such as `007`, which is
/// kept as text.
fn number(text: &str) -> Option<String> {
    let digits = text.trim_prefix('+');
    let integer = match digits.split_at_checked(2) {
        Some(("0x", rest)) => i128::from_str_radix(rest, 16),
        Some(("0o", rest)) => i128::from_str_radix(rest, 8),
        Some(("0b", rest)) => i128::from_str_radix(rest, 2),
        _ => text.parse(),
    };
    match (integer, text.parse::<f64>()) {
        (Ok(_), Ok(_)) if digits.len() > 1 && digits.starts_with('0') => None,
        (Ok(integer), _) => Some(integer.to_string()),
        (_, float) => {
            Some(serde_json::Number::from_f64(float.ok()?)?.to_string().replace("e+", "e"))
        }
    }
}

/// Parses a file, and returns its non-empty documents. Repeated keys are kept.
pub(in crate::cli) fn documents(yaml: &[u8]) -> Result<Vec<YamlMapping>, String> {
    let text = str::from_utf8(yaml).map_err(|error| {
        let line = yaml[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        format!("line {line}: it is not UTF-8; save the file in that encoding")
    })?;
    check_line_breaks(text)?;
    let mut reader =
        YamlReader { events: parser(text), anchors: BTreeMap::new(), bytes: 0, line: 1 };

    let mut documents = Vec::new();
    while let Some(root) =
        reader.node(0).map_err(|problem| format!("line {}: {problem}", reader.line))?
    {
        match root {
            YamlNode::Mapping(mapping) => documents.push(mapping),
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Null, .. }) => {}
            other => return Err(format!("expected `key: value` lines, found {other}")),
        }
    }
    Ok(documents)
}

/// Formats a `key: value` line, and quotes the value only if it needs quotes.
pub(in crate::cli) fn entry(key: &str, value: &str) -> String {
    let is_plain = value.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '/')
        && value
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "/.-_:".contains(character))
        && !value.ends_with(':')
        && YamlScalarType::of_unquoted(value) == YamlScalarType::Text;
    if is_plain {
        return format!("{key}: {value}\n");
    }

    let mut quoted = serde_json::Value::from(value).to_string();
    for mark in UNUSUAL_BREAKS {
        quoted = quoted.replace(mark, &escape(mark));
    }
    format!("{key}: {quoted}\n")
}

/// Returns the `\u` escape with which a double-quoted YAML string can contain `mark`, one of
/// the Unicode line breaks in [`UNUSUAL_BREAKS`]. Unlike the raw character, the escape means the
/// same in YAML 1.1 and 1.2.
fn escape(mark: char) -> String {
    format!("\\u{:04X}", u32::from(mark))
}

fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    // As in etcd, a block scalar at the end of a file gets no trailing newline if the file has
    // none.
    let options = granit_parser::options! { block_scalar_eof_without_line_feed: true };
    Parser::new_from_str_with_options(text, options)
}

/// Rejects a file whose meaning depends on whether the [`UNUSUAL_BREAKS`] end a line. For example,
/// a comment that ends in one would swallow the next line here, although etcd reads that line and
/// an editor may show it.
fn check_line_breaks(text: &str) -> Result<(), String> {
    let Some((at, mark)) =
        text.char_indices().find(|(_, character)| UNUSUAL_BREAKS.contains(character))
    else {
        return Ok(());
    };

    // To see whether the Unicode line breaks (U+0085, U+2028, U+2029) change the meaning, parse the
    // text twice: as it is, and with them replaced by line feeds. Then compare the parser's events.
    // Within a scalar, a line feed folds into a space, whereas YAML 1.1 keeps U+2028 and U+2029.
    // That difference does not change the structure, so compare those two as spaces.
    let events = |text| {
        parser(text).map(|next| {
            let (event, _) = next.ok()?;
            let words =
                event.scalar().map(|(scalar, _)| scalar.replace(['\u{2028}', '\u{2029}'], " "));
            Some((mem::discriminant(&event), event.alias_id(), words))
        })
    };
    let with_usual_breaks = text.replace(UNUSUAL_BREAKS, "\n");
    if events(text).eq(events(&with_usual_breaks)) {
        return Ok(());
    }

    Err(format!(
        "line {}: it has U+{:04X}, which only some programs take for a line break; replace each by \
         a usual line break, or write {} in double quotes if it is meant",
        text[..at].split('\n').count(),
        u32::from(mark),
        escape(mark),
    ))
}

/// Returns the message for a YAML syntax error. If the cause is a tab in the indentation, which is
/// hard to see in an editor, the message says so and advises spaces.
fn explain(error: &ScanError) -> String {
    match error.kind() {
        ErrorKind::TabInBlockIndentation
        | ErrorKind::TabInIndentation
        | ErrorKind::TabAtBlockScalarStart
        | ErrorKind::TabInPlainScalar => {
            "a tab indents it; use spaces, also inside brackets and quotes".to_owned()
        }
        _ => error.info(),
    }
}

/// Builds the tree of a file from the parser's events.
struct YamlReader<'a> {
    events: Parser<'a, StrInput<'a>>,
    /// The nodes that have an anchor (`&name`), by the parser's anchor id. An alias (`*name`)
    /// becomes a copy of one.
    anchors: BTreeMap<usize, YamlNode>,
    /// The estimated memory of all nodes so far, including the copies for YAML anchors and aliases.
    /// Parsing fails if it exceeds `MAX_TREE_BYTES`, so that a short file with many aliases cannot
    /// exhaust the memory.
    bytes: usize,
    /// The line of the last event, or of the parser's error.
    line: usize,
}

impl YamlReader<'_> {
    /// Returns the next node, or `None` at the end of its list, its mapping or the file.
    fn node(&mut self, depth: usize) -> Result<Option<YamlNode>, String> {
        let event = loop {
            let Some(next) = self.events.next() else { return Ok(None) };
            self.line =
                next.as_ref().map_or_else(|error| *error.marker(), |(_, span)| span.start).line();
            match next.map_err(|error| explain(&error))?.0 {
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => return Ok(None),
                event if event.is_node() => break event,
                _ => {}
            }
        };
        if let Some(anchor) = event.alias_id() {
            let original = self.anchors.get(&anchor).ok_or("an alias is within its own anchor")?;
            return copy_node(original, depth, &mut self.bytes).map(Some);
        }

        // Reject custom tags rather than ignore them. A tag can change a value, as `!!binary` does.
        // A stray `!` can also turn a part of a key into a tag.
        if let Some(tag) = event.tag().filter(|tag| tag.is_custom()) {
            return Err(format!("the tag {} is not supported; remove it", quote(tag.original())));
        }

        charge(event.scalar().map_or(0, |(text, _)| text.len()), depth, &mut self.bytes)?;
        let node = match &event {
            Event::Scalar { value, style, tag, .. } => {
                let is_text = tag.as_ref().map_or(!style.is_plain(), |tag| tag.suffix() == "str");
                let written = if style.is_omitted() { String::new() } else { value.to_string() };
                if style.is_plain() {
                    check_marks(&written)?;
                }
                let kind = if is_text {
                    YamlScalarType::Text
                } else {
                    YamlScalarType::of_unquoted(&written)
                };
                YamlNode::Scalar(YamlScalar { kind, written, line: self.line })
            }
            Event::MappingStart { .. } => {
                let mut nodes = self.children(depth)?.into_iter();
                YamlNode::Mapping(resolve_merge_keys(std::iter::from_fn(|| {
                    nodes.next().zip(nodes.next())
                })))
            }
            _ => YamlNode::List(self.children(depth)?),
        };

        if let Some(anchor) = event.anchor_id() {
            self.anchors.insert(anchor, copy_node(&node, depth, &mut self.bytes)?);
        }
        Ok(Some(node))
    }

    fn children(&mut self, depth: usize) -> Result<Vec<YamlNode>, String> {
        let children = std::iter::from_fn(|| self.node(depth + 1).transpose());
        children.collect::<Result<Vec<_>, _>>().map(|mut nodes| {
            nodes.shrink_to_fit();
            nodes
        })
    }
}

/// Adds the estimated memory of one YAML node with `text_bytes` of text to `bytes`, the running
/// total for the file. Fails if the total or the node's `depth` exceeds its limit, so that a file
/// cannot exhaust the memory or the stack.
fn charge(text_bytes: usize, depth: usize, bytes: &mut usize) -> Result<(), String> {
    *bytes += NODE_BYTES + text_bytes;
    if depth > MAX_DEPTH {
        Err(format!("lists and keys are nested over {MAX_DEPTH} deep; check the brackets"))
    } else if *bytes > MAX_TREE_BYTES {
        let mib = MAX_TREE_BYTES >> 20;
        Err(format!("the values take over {mib} MiB, with a copy for each alias; use fewer"))
    } else {
        Ok(())
    }
}

/// Copies a node to remember it for a YAML anchor, or to expand an alias at the nesting level
/// `depth`. The copy is first added to `bytes`, the estimated memory of the whole tree, so that
/// nested aliases hit the size limit before they exhaust the memory.
fn copy_node(node: &YamlNode, depth: usize, bytes: &mut usize) -> Result<YamlNode, String> {
    let mut pending = vec![(node, depth)];
    while let Some((part, depth)) = pending.pop() {
        let mut text_bytes = 0;
        match part {
            YamlNode::Scalar(scalar) => text_bytes = scalar.written.len(),
            YamlNode::List(items) => pending.extend(items.iter().map(|item| (item, depth + 1))),
            YamlNode::Mapping(entries) => pending.extend(
                entries.iter().flat_map(|(key, value)| [(key, depth + 1), (value, depth + 1)]),
            ),
        }
        charge(text_bytes, depth, bytes)?;
    }
    Ok(node.clone())
}

/// Rejects an unquoted scalar with a curly quote, a typographic dash or an unusual space in place
/// of ASCII syntax. YAML would silently make that character a part of the value.
///
/// The scalar is accepted if `TEXT` or `TEXT.etcd` is an existing data directory. Correcting such a
/// name would start the server in an empty directory, where it could bootstrap a second cluster.
fn check_marks(text: &str) -> Result<(), String> {
    // Do not reject an unusual space, such as a no-break space, at the end of the value. It is
    // harmless, because settings are trimmed before they are parsed.
    match text.trim_end().split_ascii_whitespace().map(typography::check_word).find(Result::is_err)
    {
        Some(error) if !is_in_use(text) && !is_in_use(&format!("{text}.etcd")) => error,
        _ => Ok(()),
    }
}

/// Resolves YAML's merge keys: replaces each `<<: *other` in a mapping by the entries of the
/// mappings that it refers to. The mapping's own keys win over merged ones, and an earlier merged
/// mapping wins over a later one.
fn resolve_merge_keys(entries: impl Iterator<Item = (YamlNode, YamlNode)>) -> YamlMapping {
    let is_mapping = |node: &YamlNode| matches!(node, YamlNode::Mapping(_));
    let mut own = YamlMapping::new();
    let mut others = Vec::new();
    for (key, value) in entries {
        match (key.name(), value) {
            (Some("<<"), other @ YamlNode::Mapping(_)) => others.push(other),
            (Some("<<"), YamlNode::List(list)) if list.iter().all(is_mapping) => {
                others.extend(list)
            }
            (_, value) => own.push((key, value)),
        }
    }

    if !others.is_empty() {
        let name = |(key, _): &(YamlNode, YamlNode)| key.list_text().ok();
        let mut names: BTreeSet<_> = own.iter().map(name).collect();
        for other in others {
            let YamlNode::Mapping(inherited) = other else {
                unreachable!("only mappings are merged")
            };
            own.extend(inherited.into_iter().filter(|entry| names.insert(name(entry))));
        }
    }
    own.shrink_to_fit();
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the scalars at the top of a file as `key=value`.
    fn read(yaml: &str) -> Result<String, String> {
        let scalars =
            documents(yaml.as_bytes())?.concat().into_iter().filter_map(|(key, value)| {
                Some(format!("{}={}", key.name()?, value.list_text().ok()?))
            });
        Ok(Vec::from_iter(scalars).join(" "))
    }

    #[test]
    fn a_file_may_have_the_forms_that_etcd_accepts() {
        for yaml in [
            "a: 1\nb: [\nx,\n  y,\n]",
            "a:\t1\r\nb:\r\n- x\r\n-\t'y'\r\n",
            "%YAML 1.1\n---\n{\n\t\"a\":1,\n\t\"b\": [\"x\",\"y\"]\n}\n...\n",
            "a: !!str 1\nb: \"x,\\\ny\"",
            "a: 1\n<<: [{a: 2, b: &b [x, y]}, {b: 3}]",
            "c: &c {<<: {b: [x, y]}, a: 2}\na: 1\n<<: *c",
        ] {
            assert_eq!(read(yaml).as_deref(), Ok("a=1 b=x,y"), "{yaml}");
        }
    }

    #[test]
    fn a_block_at_the_end_of_a_file_gains_no_line_break() {
        for header in ["|", ">", "|+", ">-"] {
            assert_eq!(read(&format!("a: {header}\n  app/")).as_deref(), Ok("a=app/"), "{header}");
        }
        assert_eq!(read("a: |\n  app/\n").as_deref(), Ok("a=app/\n"));
    }

    #[test]
    fn an_unusual_line_break_is_rejected_where_it_changes_the_meaning() {
        for mark in UNUSUAL_BREAKS {
            for yaml in [
                "a: 1\n# a comment$b: 2\n",
                "a: 1\nb: 2 # a comment$c: 3",
                "a: 1\nb: [x, # a comment$ y,\n z]",
                "a: |-\n  x$b: 2",
                "a: 1\nb: 'x $ y'",
                "a: 1\nb: 2$c: 3$",
            ] {
                let error = read(&yaml.replace('$', &mark.to_string())).expect_err(yaml);
                let cause = format!("line 2: it has U+{:04X}", u32::from(mark));
                assert!(error.starts_with(&cause), "{yaml}: {error}");
            }
        }
        // etcd folds NEL within a quoted scalar into a space.
        assert!(read("a: 'x\u{85}y'").is_err_and(|error| error.contains(r"write \u0085")));
    }

    #[test]
    fn an_unusual_line_break_is_accepted_where_it_changes_nothing() {
        for (yaml, expected) in [
            ("# a comment\u{85}\na: 1 # another\u{2028}", "a=1"),
            ("# a comment\u{2029}# another\na: 1", "a=1"),
            ("a: 'x\u{2028}y'\nb: \"x\u{2029}y\"", "a=x\u{2028}y b=x\u{2029}y"),
            (r#"a: "x\u0085y""#, "a=x\u{85}y"),
        ] {
            assert_eq!(read(yaml).as_deref(), Ok(expected), "{yaml}");
        }
    }

    #[test]
    fn tabs_that_indent_and_unknown_tags_are_rejected_with_their_cause() {
        for (yaml, expected) in [
            ("a: [\n\tx\n]", "line 2: a tab indents it; use spaces"),
            ("a: {\n\tx: 1\n}", "line 2: a tab indents it; use spaces"),
            ("a:\n\tb: 1", "line 2: a tab indents it; use spaces"),
            ("a: |\n\tx", "line 2: a tab indents it; use spaces"),
            ("a: 1\nb: !!python/unicode 'x'", "line 2: the tag \"!!python/unicode\" is not"),
            ("a: 1\n!!python/unicode 'b': x", "line 2: the tag \"!!python/unicode\" is not"),
            ("a: [!!binary eA==]", "line 1: the tag \"!!binary\" is not supported; remove it"),
            ("!!merge <<: {a: 1}", "line 1: the tag \"!!merge\" is not"),
        ] {
            let error = read(yaml).expect_err(yaml);
            assert!(error.starts_with(expected), "{yaml}: {error}");
        }
    }

    #[test]
    fn aliases_and_nesting_are_bounded() {
        let chain = (1..100).map(|number| format!("a{number}: &a{number} [*a{}]\n", number - 1));
        for (yaml, expected) in [
            (
                format!("a: &a [{}]\nb: [{}]", "x,".repeat(2000), "*a,".repeat(2000)),
                "line 2: the values take",
            ),
            (
                format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(2000)),
                "line 2: the values take",
            ),
            (
                format!("a0: &a0 x\n{}", String::from_iter(chain)),
                "line 33: lists and keys are nested",
            ),
            (
                format!("a: {}", "- ".repeat(100_000)).replace(": ", ":\n"),
                "line 2: lists and keys are nested",
            ),
            (format!("a: {}", "[".repeat(100_000)), "line 1: "),
            ("a: &a [*a]".to_owned(), "line 1: an alias is within its own anchor"),
        ] {
            let error = read(&yaml).expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn a_written_entry_is_read_back() {
        assert_eq!(entry("a", "node-1.test:8401"), "a: node-1.test:8401\n");
        let breaks = "a\u{85}b \u{2028} c\u{2029}";
        for value in
            ["", "null", "1.10", "[::1]:1", "a: b #c", "a:", "“ö”", " \"\\\n", "*a", "/a/b", breaks]
        {
            let read = documents(entry("a", value).as_bytes()).expect(value);
            assert_eq!(read[0][0].1.name(), Some(value));
        }
    }
}
