//! Refuses the typographic marks that editors and chats put in place of ASCII, where they would change a write.
//!
//! ```text
//!   refused    “k”   {“x”:1}   —prefix   −5   a<no-break space>b   k<zero-width space>
//!   accepted   it’s   1990–1995   他说“好”   山田<ideographic space>太郎   emoji with joiners
//! ```
//!
//! The check covers the words of YAML files and of `mokv txn` outside straight quotes, and an argument that has a long dash
//! before the name of a flag. Passwords, values from stdin and arguments after `--` are never checked.

use crate::cli::quoting::quote;

/// Refuses a word of a file or a transaction that is not in straight quotes, if it has such a mark.
pub(crate) fn check_word(word: &str) -> Result<(), String> {
    let opens_quote = |&(at, character): &(usize, char)| {
        is_quote(character) && (at == 0 || word[..at].ends_with(['(', '[', '{', '=', ':', ',']))
    };
    // Before the letters of another script, a space belongs to that script.
    let parts_words = |&(at, character): &(usize, char)| {
        is_blank(character) && (at == 0 || word[at..].chars().nth(1).is_none_or(|it| it.is_ascii()))
    };

    let mark = word.char_indices().find(|it| opens_quote(it) || parts_words(it)).map(|(_, it)| it);
    let dash = leading_dash(word).filter(|_| word.trim_start_matches(is_dash).is_ascii());
    mark.or(dash).map_or(Ok(()), |mark| Err(refusal(word, mark)))
}

/// Returns the typographic dash among the dashes with which a word begins.
pub(crate) fn leading_dash(word: &str) -> Option<char> {
    word.trim_start_matches('-').chars().next().filter(|first| is_dash(*first))
}

/// Returns the error for an unquoted word with a mark.
pub(crate) fn refusal(word: &str, mark: char) -> String {
    format!("{}, or put it in straight quotes if it is meant", describe(word, mark))
}

/// Names the mark in a word, and its correction.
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

/// Returns whether a character may be meant as `-`. Japanese input methods type a long vowel mark for it.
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
    fn marks_in_place_of_syntax_and_invisible_ones_are_refused() {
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
            assert_eq!(check_word(word), Err(refusal(word, found)));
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
