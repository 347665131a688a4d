//! Makes text from users and initiators safe to display.
//!
//! An invisible character makes two names look alike, and a direction-changing one reorders the
//! rest of its line. Names are stored and compared as they were given, so that every stored name
//! keeps working. Output escapes them instead.

use std::borrow::Cow;
use std::fmt::Write;

/// Whether a character has no glyph, or changes how its neighbours are displayed. These are
/// Unicode's default-ignorable code points, the C1 controls, the line and paragraph separators, and
/// the annotation marks.
fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{7f}'..='\u{9f}'
            | '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fffb}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

/// Replaces every control or invisible character of a name or a message with `?`. The result is one
/// line.
pub fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() || is_invisible(c), "?")
}

/// Writes every invisible character of finished output as `\uXXXX`. Line breaks and terminal
/// sequences stay.
///
/// The escapes are JSON's, so a JSON document keeps its meaning.
pub fn escape_invisible(output: &str) -> Cow<'_, str> {
    if !output.contains(is_invisible) {
        return Cow::Borrowed(output);
    }
    let mut escaped = String::with_capacity(output.len());
    for c in output.chars() {
        if is_invisible(c) {
            for unit in c.encode_utf16(&mut [0; 2]).iter() {
                _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_and_direction_changing_characters_are_replaced() {
        for (name, escaped) in [
            ("a\u{202e}b", r"a\u202eb"),
            ("a\u{2066}b", r"a\u2066b"),
            ("a\u{200b}b", r"a\u200bb"),
            ("a\u{feff}b", r"a\ufeffb"),
            ("a\u{9b}b", r"a\u009bb"),
            ("a\u{e0041}b", r"a\udb40\udc41b"),
        ] {
            assert_eq!(
                (printable(name).as_str(), &*escape_invisible(name)),
                ("a?b", escaped)
            );
        }
    }

    #[test]
    fn text_in_any_script_stays() {
        let text = "größe שלום 磁盘 e\u{301} 4 µs";
        assert_eq!(
            (printable(text).as_str(), &*escape_invisible(text)),
            (text, text)
        );
    }

    #[test]
    fn only_finished_output_keeps_its_line_breaks_and_terminal_sequences() {
        let text = "a\n\x1b[2Jb";
        assert_eq!(
            (printable(text).as_str(), &*escape_invisible(text)),
            ("a??[2Jb", text)
        );
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let name = "\\\u{202e}\"\u{e0041}";
        let json = serde_json::to_string(name).unwrap();
        let escaped = escape_invisible(&json);
        assert!(escaped.is_ascii());
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), name);
    }
}
