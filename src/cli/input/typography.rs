//! Rejects the typographic characters ("marks") that editors and chat programs substitute for ASCII
//! quotes, dashes and spaces, where they would silently change what is written.
//!
//! ```text
//!   rejected   “k”   {“x”:1}   —prefix   −5   a<no-break space>b   k<zero-width space>
//!   accepted   it’s   1990–1995   他说“好”   山田<ideographic space>太郎   emoji with joiners
//! ```
//!
//! The check covers the words of YAML files and of `mokv txn` outside straight quotes, and an
//! argument that has a long dash before the name of a flag. Passwords, values from stdin and
//! arguments after `--` are never checked.

use crate::cli::quoting::quote;

/// Rejects an unquoted word of a YAML file or a transaction if it has a curly quote, typographic
/// dash or unusual space in place of ASCII syntax.
pub(crate) fn check_word(word: &str) -> Result<(), String> {
    let opens_quote = |&(at, character): &(usize, char)| {
        is_quote(character) && (at == 0 || word[..at].ends_with(['(', '[', '{', '=', ':', ',']))
    };
    // Detects a non-ASCII or invisible space that was probably meant as a plain one. One inside the
    // word and before a non-ASCII character is accepted, because it is probably intended, like the
    // ideographic space in a Japanese name.
    let separates_words = |&(at, character): &(usize, char)| {
        is_blank(character)
            && (at == 0 || word[at..].chars().nth(1).is_none_or(|next| next.is_ascii()))
    };

    let mark = word
        .char_indices()
        .find(|indexed| opens_quote(indexed) || separates_words(indexed))
        .map(|(_, culprit)| culprit);
    let is_rest_ascii = word.trim_start_matches(is_dash).is_ascii();
    let dash = if is_rest_ascii { leading_dash(word) } else { None };
    mark.or(dash).map_or(Ok(()), |mark| Err(error_message(word, mark)))
}

/// Returns the typographic dash that begins `word`, possibly after ASCII dashes.
pub(crate) fn leading_dash(word: &str) -> Option<char> {
    word.trim_start_matches('-').chars().next().filter(|first| is_dash(*first))
}

/// Returns the error message for an unquoted word that contains the typographic character `mark`.
pub(crate) fn error_message(word: &str, mark: char) -> String {
    format!("{}, or put it in straight quotes if it is meant", describe(word, mark))
}

/// Describes the typographic character `mark` in `word`, and what to type instead.
pub(super) fn describe(word: &str, mark: char) -> String {
    let (name, fix) = match mark {
        _ if is_quote(mark) => ("a curly quote", "type \" or '"),
        _ if is_dash(mark) => ("a typographic dash", "type - or --"),
        _ => ("a non-breaking or invisible space", "type a space or delete it"),
    };
    format!(
        "{} has {name} (U+{:04X}), probably from an editor; {fix}",
        quote(word),
        u32::from(mark)
    )
}

/// Returns whether a character may have been meant as `-`. This includes the long vowel mark, which
/// Japanese input methods produce for that key.
pub(super) fn is_dash(character: char) -> bool {
    matches!(character, '-' | '\u{2010}'..='\u{2015}' | '−' | '﹘' | '﹣' | '－' | 'ー' | 'ｰ')
}

pub(super) fn is_quote(character: char) -> bool {
    matches!(
        character,
        '\u{2018}'..='\u{201f}' | '«' | '»' | '‹' | '›' | '′' | '″' | '＂' | '＇' | '´'
    )
}

fn is_blank(character: char) -> bool {
    matches!(character, '\u{ad}' | '\u{200b}' | '\u{2060}' | '\u{feff}')
        || character.is_whitespace() && !character.is_ascii()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_in_place_of_syntax_and_invisible_ones_are_rejected() {
        for (word, found) in [
            ("“k”", '“'),
            ("‘ö’", '‘'),
            ("„k“", '„'),
            ("«k»", '«'),
            ("{“x”:1}", '“'),
            ("—prefix", '—'),
            ("ーーprefix", 'ー'),
            ("´1´", '´'),
            ("-–prefix", '–'),
            ("–", '–'),
            ("−5", '−'),
            ("ö\u{a0}--prefix", '\u{a0}'),
            ("\u{202f}ö", '\u{202f}'),
            ("ö\u{200b}", '\u{200b}'),
            ("\u{feff}k", '\u{feff}'),
        ] {
            assert_eq!(check_word(word), Err(error_message(word, found)));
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
            assert_eq!(check_word(word), Ok(()));
        }
    }
}
