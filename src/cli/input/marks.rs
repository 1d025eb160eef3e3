//! Finds the typographic marks that editors, chats and web pages put in place of ASCII.
//!
//! A mark is reported only where its ASCII form has a meaning, or where it cannot be seen.
//!
//! ```text
//!   reported   “k”   create(“k”)   —prefix   −5   a<no-break space>b   k<zero-width space>
//!   accepted   it’s   1990–1995   他说“好”   山田<ideographic space>太郎   emoji with joiners
//! ```
//!
//! Callers pass the words that are not in straight quotes, so quoting a word keeps its marks.

use std::ffi::OsString;
use std::fmt;

/// The variable that turns the check of arguments and variables off. A shell removes their quotes.
pub(crate) const VERBATIM_ENV: &str = "MOKV_VERBATIM";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Quote,
    Dash,
    /// A space other than that of ASCII, or a character without a width.
    Blank,
    /// A character without a width that some scripts and emoji need.
    Joiner,
}

/// A character that an editor has probably written. Displays the cause and the correction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mark(char, Kind);

impl Mark {
    fn of(character: char) -> Option<Mark> {
        let kind = match character {
            '\u{2018}'..='\u{201f}' | '«' | '»' | '‹' | '›' | '′' | '″' => Kind::Quote,
            '\u{ff02}' | '\u{ff07}' | '´' => Kind::Quote,
            '\u{2010}'..='\u{2015}' | '\u{2212}' | '\u{fe58}' | '\u{fe63}' | '\u{ff0d}' => {
                Kind::Dash
            }
            '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
                Kind::Joiner
            }
            '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}' => Kind::Blank,
            _ if character.is_whitespace() && !character.is_ascii() => Kind::Blank,
            _ => return None,
        };
        Some(Mark(character, kind))
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, fix) = match self.1 {
            Kind::Quote => ("a curly quote", "type \" or '"),
            Kind::Dash => ("a typographic dash", "type - or --"),
            _ if self.0.is_whitespace() => {
                ("a non-breaking or other special space", "type a space")
            }
            Kind::Blank | Kind::Joiner => ("an invisible zero-width character", "delete it"),
        };
        write!(f, "{name} (U+{:04X}), probably from an editor; {fix}", u32::from(self.0))
    }
}

/// Returns whether [`VERBATIM_ENV`] is set.
pub(crate) fn is_verbatim(env: &dyn Fn(&str) -> Option<OsString>) -> bool {
    env(VERBATIM_ENV)
        .is_some_and(|it| !["", "0", "false", "no", "off"].iter().any(|off| it == *off))
}

/// Returns whether a character is neither ASCII nor a mark. Marks beside it belong to its script.
fn is_foreign(character: char) -> bool {
    !character.is_ascii() && Mark::of(character).is_none()
}

/// Returns the first mark that probably changes the meaning of a word that may be a key or a value.
pub(crate) fn in_word(word: &str) -> Option<Mark> {
    let name = word.split_once('=').map_or(word, |(name, _)| name);
    let is_flag =
        name.starts_with(is_dash) && !name.trim_start_matches(is_dash).contains(is_foreign);
    if let Some(dash) = leading_dash(name).filter(|_| is_flag) {
        return Some(dash);
    }
    word.char_indices().find_map(|(at, character)| {
        let mark = Mark::of(character)?;
        let (before, after) = (word[..at].chars().next_back(), word[at..].chars().nth(1));
        let [follows_script, precedes_script] =
            [before, after].map(|it| it.is_some_and(is_foreign));
        let is_suspect = match mark.1 {
            Kind::Quote => before.is_none_or(|it| "([{=:,".contains(it)),
            Kind::Dash if is_flag && at < name.len() => true,
            // The hyphens cannot be told from that of ASCII.
            Kind::Dash => character <= '\u{2011}' && !follows_script && !precedes_script,
            Kind::Blank => before.is_none() || !precedes_script,
            Kind::Joiner => !follows_script && !precedes_script,
        };
        is_suspect.then_some(mark)
    })
}

/// Does the same for a word of a setting. Among ASCII, a name or a path has no other dash either.
pub(crate) fn in_setting(word: &str) -> Option<Mark> {
    let dash = || word.chars().filter_map(Mark::of).find(|mark| mark.1 == Kind::Dash);
    in_word(word).or_else(|| dash().filter(|_| !word.contains(is_foreign)))
}

/// Reads a word as a flag with a typographic dash before its name. Returns that dash, and the name
/// with the dashes of ASCII.
pub(crate) fn dashed_name(word: &str) -> Option<(Mark, String)> {
    let dash = leading_dash(word.trim_start_matches('-'))?;
    let name = word.trim_start_matches(is_dash).split('=').next()?;
    Some((dash, name.replace(is_dash, "-")))
}

/// Returns whether a character may be meant as the `-` of a flag.
fn is_dash(character: char) -> bool {
    character == '-' || leading_dash(character.encode_utf8(&mut [0; 4])).is_some()
}

/// Returns the typographic dash with which a word begins.
pub(crate) fn leading_dash(word: &str) -> Option<Mark> {
    match word.chars().next()? {
        // Japanese input methods type a long vowel mark for `-`, and no word begins with one.
        first @ ('ー' | 'ｰ') => Some(Mark(first, Kind::Dash)),
        first => Mark::of(first).filter(|mark| mark.1 == Kind::Dash),
    }
}

/// Returns the first mark of any kind, as the likely cause of an error in `text`.
pub(crate) fn anywhere(text: &str) -> Option<Mark> {
    text.chars().find_map(Mark::of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_in_place_of_syntax_and_invisible_ones_are_found() {
        for (word, found) in [
            ("“k”", '“'),
            ("‘ö’", '‘'),
            ("„k“", '„'),
            ("«k»", '«'),
            ("{“x”:1}", '“'),
            ("--data-dir=“/d”", '“'),
            ("—prefix", '—'),
            ("–Prefix", '–'),
            ("ーーprefix", 'ー'),
            ("´1´", '´'),
            ("-–prefix", '–'),
            ("--from–key", '–'),
            ("—data-dir=/ö", '—'),
            ("–", '–'),
            ("−5", '−'),
            ("kv\u{2011}1", '\u{2011}'),
            ("ö\u{a0}--prefix", '\u{a0}'),
            ("\u{202f}ö", '\u{202f}'),
            ("ö\u{200b}", '\u{200b}'),
            ("\u{feff}k", '\u{feff}'),
            ("a\u{200d}b", '\u{200d}'),
        ] {
            assert_eq!(in_word(word).map(|mark| mark.0), Some(found), "{word:?}");
        }
    }

    #[test]
    fn the_marks_of_ordinary_text_are_accepted() {
        for word in [
            "mökv",
            "it’s",
            "5″",
            "1990–1995",
            "--prefix=1990–1995",
            "−5°C",
            "10\u{a0}€",
            "他说“好”",
            "——你好",
            "山田\u{3000}太郎",
            "می\u{200c}خواهم",
            "👩\u{200d}💻",
        ] {
            assert_eq!(in_word(word), None, "{word:?}");
        }
        assert!(in_setting("kv–1").is_some() && in_setting("/srv/Zürich–Bern").is_none());
    }
}
