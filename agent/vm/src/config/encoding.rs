//! Diagnoses wrong encodings, and the lookalike characters that word processors, web pages and chat tools substitute
//! for TOML punctuation.

/// Decodes a file as UTF-8. On failure, returns the problem and its remedy.
pub(crate) fn decode_utf8(bytes: Vec<u8>) -> Result<String, (String, &'static str)> {
    const UTF16: [[u8; 2]; 2] = [[0xff, 0xfe], [0xfe, 0xff]];
    if UTF16.iter().any(|bom| bytes.starts_with(bom)) {
        return Err(("the text is encoded in UTF-16".to_owned(), "save the file as UTF-8"));
    }
    String::from_utf8(bytes).map_err(|error| {
        let line =
            1 + error.as_bytes()[..error.utf8_error().valid_up_to()].iter().filter(|byte| **byte == b'\n').count();
        (format!("line {line} is not encoded in UTF-8"), "save the file as UTF-8")
    })
}

/// Finds a character that looks correct but makes `line` invalid TOML. Returns the problem and its remedy.
pub(super) fn find_lookalike(line: &str) -> Option<(String, &'static str)> {
    let mut rest = line;
    while let Some(letter) = rest.chars().next() {
        rest = &rest[letter.len_utf8()..];
        match letter {
            '#' => return None,
            // Skip properly quoted strings, which may contain any character.
            '"' | '\'' => rest = rest.split_once(letter).map_or(rest, |(_, after)| after),
            '“' | '”' | '„' | '‟' | '‘' | '’' | '‚' | '‛' | '«' | '»' | '″' | '′' | '＂' | '＇' | '`' | '´' =>
            {
                return Some((
                    format!("{letter} is not a valid quotation mark"),
                    "write straight quotes, such as \"text\"",
                ));
            }
            '‐' | '‑' | '–' | '—' | '−' => {
                return Some((format!("{letter} is not a plain hyphen"), "write - instead"));
            }
            '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' | '\u{ad}' => {
                let what = format!("an invisible character (U+{:04X})", u32::from(letter));
                return Some((what, "type the line again, or copy it from a plain text file"));
            }
            ' ' | '\t' | '\r' | '\n' => {}
            letter if letter.is_whitespace() => {
                let name = if letter == '\u{a0}' { "a no-break space" } else { "a special space" };
                return Some((format!("{name} (U+{:04X})", u32::from(letter)), "write plain spaces"));
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_error_names_the_lookalike_unicode_character() {
        for (line, told) in [
            ("node = “r1”", "“ is not a valid quotation mark"),
            ("node = \"r1”", "” is not a valid quotation mark"),
            ("host\u{a0}= \"r1\"", "a no-break space (U+00A0)"),
            ("node = \u{2003}\"r1\"", "a special space (U+2003)"),
            ("data–dir = \"/x\"", "– is not a plain hyphen"),
            ("node =\u{200b} 5", "invisible character (U+200B)"),
        ] {
            assert!(find_lookalike(line).unwrap().0.contains(told), "{line}");
        }
        for line in ["name = \"the “first”\" x", "x y # the “first”", "path = '/a\u{a0}b' z", "\t a = b", ""] {
            assert_eq!(find_lookalike(line), None, "{line}");
        }
    }

    #[test]
    fn non_utf8_config_file_is_rejected_naming_the_encoding_or_line() {
        assert_eq!(decode_utf8("ä = 1".into()).unwrap(), "ä = 1");
        assert!(decode_utf8(vec![0xff, 0xfe, b'a', 0]).unwrap_err().0.contains("UTF-16"));
        assert!(decode_utf8(b"a = 1\nb = \"\xe4\"".to_vec()).unwrap_err().0.contains("line 2"));
    }
}
