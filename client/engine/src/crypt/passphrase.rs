//! Passphrases as different computers type and save them.
//!
//! A new slot uses the text in UTF-8 and Unicode's normalisation form C, without a byte order mark
//! or a line ending. Earlier releases used the bytes that they were given, so a slot is also tried
//! with the other spellings.

use std::io::{self, Read};

use unicode_normalization::UnicodeNormalization;
use zeroize::Zeroizing;

use super::MAX_SECRET_BYTES;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// A line is cut here, which leaves room for the longest passphrase and its ending.
const MAX_LINE_BYTES: usize = MAX_SECRET_BYTES + 2;

type SecretBytes = Zeroizing<Vec<u8>>;

/// The encodings of a text file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// UTF-16 begins with a byte order mark, or else with a character that has one zero byte.
    fn of(start: &[u8]) -> Self {
        match start {
            [0xff, 0xfe, ..] | [1..=u8::MAX, 0, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] | [0, 1..=u8::MAX, ..] => Self::Utf16Be,
            _ => Self::Utf8,
        }
    }

    fn ends_line(self, line: &[u8]) -> bool {
        match self {
            Self::Utf8 => line.ends_with(b"\n"),
            Self::Utf16Le => line.len().is_multiple_of(2) && line.ends_with(b"\n\0"),
            Self::Utf16Be => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
        }
    }

    /// `None` if the bytes are not text in this encoding.
    fn decode(self, bytes: &[u8]) -> Option<Zeroizing<String>> {
        let mut text = Zeroizing::new(String::with_capacity(2 * bytes.len()));
        if self == Self::Utf8 {
            text.push_str(std::str::from_utf8(bytes).ok()?);
        } else {
            let (pairs, []) = bytes.as_chunks::<2>() else {
                return None;
            };
            let unit = if self == Self::Utf16Le {
                u16::from_le_bytes
            } else {
                u16::from_be_bytes
            };
            for decoded in char::decode_utf16(pairs.iter().copied().map(unit)) {
                text.push(decoded.ok()?);
            }
        }
        text.chars()
            .all(|c| !c.is_control() || matches!(c, '\t' | '\r' | '\n'))
            .then_some(text)
    }
}

/// What a passphrase's file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassphraseFile {
    OneLine,
    /// Text that continues after the passphrase.
    SeveralLines,
    /// Neither UTF-8 nor UTF-16 text: a binary key, or text in a legacy encoding.
    NotText,
}

/// The first line of a source, as it is stored there.
pub struct PassphraseLine(SecretBytes);

impl PassphraseLine {
    /// Reads no further than the line's end, so that the next line can be another passphrase.
    /// Blocks.
    ///
    /// # Errors
    /// If `source` fails.
    pub fn read(mut source: impl Read) -> io::Result<Self> {
        let mut line = Zeroizing::new(Vec::with_capacity(MAX_LINE_BYTES));
        let mut byte = [0];
        while line.len() < MAX_LINE_BYTES
            && !Encoding::of(&line).ends_line(&line)
            && source.read(&mut byte)? == 1
        {
            line.push(byte[0]);
        }
        Ok(Self(line))
    }

    /// Judges the file in which `rest` follows this line. `rest` may end in the middle of a
    /// character.
    pub fn judge(&self, rest: &[u8]) -> PassphraseFile {
        let encoding = Encoding::of(&self.0);
        let cuts = if rest.len() < MAX_SECRET_BYTES {
            0..=0
        } else {
            0..=3
        };
        let rest = cuts
            .into_iter()
            .find_map(|cut| encoding.decode(&rest[..rest.len() - cut]));
        match encoding.decode(&self.0).and(rest) {
            None => PassphraseFile::NotText,
            Some(rest) if rest.trim().is_empty() => PassphraseFile::OneLine,
            Some(_) => PassphraseFile::SeveralLines,
        }
    }

    /// The byte strings that may stand for this passphrase, the one for a new slot first.
    pub(super) fn spellings(&self) -> Vec<SecretBytes> {
        let stored = self
            .0
            .split(|byte| *byte == b'\n')
            .next()
            .unwrap_or_default();
        let stored = stored.trim_suffix(b"\r");
        // A line that was cut stays too long for a secret.
        let is_cut = self.0.len() == MAX_LINE_BYTES && !Encoding::of(&self.0).ends_line(&self.0);
        match Encoding::of(&self.0).decode(&self.0) {
            Some(text) if !is_cut => {
                let text = text.trim_suffix('\n');
                spellings(text.trim_suffix('\r'), stored)
            }
            _ => {
                let latin_1 = utf_8(stored.iter().copied().map(char::from), stored.len());
                distinct([Zeroizing::new(stored.to_vec()), latin_1])
            }
        }
    }
}

/// The byte strings that may stand for `text`, which was given as the bytes `stored`. The one for a
/// new slot is first.
pub(super) fn spellings(text: &str, stored: &[u8]) -> Vec<SecretBytes> {
    let text = text.trim_prefix(BYTE_ORDER_MARK);
    distinct([
        utf_8(text.nfc(), text.len()),
        Zeroizing::new(stored.to_vec()),
        utf_8(text.nfd(), text.len()),
        utf_8([BYTE_ORDER_MARK].into_iter().chain(text.nfc()), text.len()),
    ])
}

/// Normalisation at most triples a text of `len` bytes, so the buffer never has to grow, which
/// would leave a copy.
fn utf_8(text: impl Iterator<Item = char>, len: usize) -> SecretBytes {
    let mut bytes = Zeroizing::new(Vec::with_capacity(3 * len + BYTE_ORDER_MARK.len_utf8()));
    for c in text {
        bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
    }
    bytes
}

fn distinct(all: impl IntoIterator<Item = SecretBytes>) -> Vec<SecretBytes> {
    let mut kept = Vec::new();
    for spelling in all {
        if !kept.contains(&spelling) {
            kept.push(spelling);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use proto_cluster::cluster::{KdfCost, SecretKind};

    use super::*;
    use crate::crypt::{Secret, VolumeKey};

    const COMPOSED: &str = "\u{10a}af\u{e9} 1";
    const DECOMPOSED: &str = "C\u{307}afe\u{301} 1";

    fn utf_16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    /// One passphrase as editors and shells save it. In UTF-16, its first character contains the
    /// byte of a newline.
    fn files() -> Vec<Vec<u8>> {
        vec![
            COMPOSED.into(),
            format!("{DECOMPOSED}\n").into(),
            format!("\u{feff}{COMPOSED}\r\n").into(),
            utf_16(&format!("\u{feff}{COMPOSED}\r\n"), u16::to_le_bytes),
            utf_16(&format!("\u{feff}{COMPOSED}\n"), u16::to_be_bytes),
            utf_16(&format!("{DECOMPOSED}\n"), u16::to_le_bytes),
        ]
    }

    fn secret(file: &[u8]) -> Secret {
        Secret::from_line(&PassphraseLine::read(file).unwrap()).unwrap()
    }

    /// Whether `secret` opens a slot that was made from exactly the bytes `stored`.
    fn opens(stored: &[u8], secret: &Secret) -> bool {
        let stored = Secret::new(SecretKind::Passphrase, stored.to_vec()).unwrap();
        let keys = VolumeKey::generate()
            .options(
                &stored,
                KdfCost {
                    memory_kib: 64,
                    passes: 1,
                },
            )
            .unwrap();
        VolumeKey::recover(&keys, secret).is_ok()
    }

    #[test]
    fn every_spelling_makes_the_same_slot() {
        for file in files() {
            assert_eq!(secret(&file).bytes(), COMPOSED.as_bytes(), "{file:x?}");
        }
        assert_eq!(
            Secret::passphrase(DECOMPOSED.into()).unwrap().bytes(),
            COMPOSED.as_bytes()
        );
        assert!(
            opens("caf\u{e9}".as_bytes(), &secret(b"caf\xe9\r\n")),
            "ISO 8859-1"
        );
    }

    #[test]
    fn slot_of_an_earlier_release_opens_with_its_file() {
        for file in files().into_iter().chain([b"A\xff\0\nrest".to_vec()]) {
            let line = file.split(|byte| *byte == b'\n').next().unwrap();
            assert!(opens(line.trim_suffix(b"\r"), &secret(&file)), "{file:x?}");
        }
        let typed = Secret::passphrase(COMPOSED.into()).unwrap();
        assert!(
            opens(DECOMPOSED.as_bytes(), &typed)
                && opens(format!("\u{feff}{COMPOSED}").as_bytes(), &typed)
        );
        assert!(!opens(b"Cafe 1", &typed));
    }

    #[test]
    fn passphrase_is_one_bounded_line() {
        let mut input = &b" one \ntwo\r\nthree"[..];
        let next =
            |source: &mut dyn Read| Secret::from_line(&PassphraseLine::read(source).unwrap());
        for expected in [" one ", "two", "three"] {
            assert_eq!(next(&mut input).unwrap().bytes(), expected.as_bytes());
        }
        for empty in [&b""[..], b"\xef\xbb\xbf\r\n", b"\xff\xfe"] {
            assert!(
                next(&mut &*empty)
                    .unwrap_err()
                    .to_string()
                    .contains("is empty")
            );
        }
        for byte in [b'x', 0] {
            assert!(
                next(&mut io::repeat(byte))
                    .unwrap_err()
                    .to_string()
                    .contains("longer than")
            );
        }
    }

    #[test]
    fn binary_key_is_recognised_on_either_side_of_its_first_newline() {
        let judge = |mut file: &[u8]| PassphraseLine::read(&mut file).unwrap().judge(file);
        assert!(
            files()
                .iter()
                .all(|file| judge(file) == PassphraseFile::OneLine)
        );
        assert_eq!(judge(b"words\n\r\n"), PassphraseFile::OneLine);
        assert_eq!(judge(b"words\nmore words\n"), PassphraseFile::SeveralLines);
        for key in [&b"A\n\0\xff"[..], b"\x93\x01\nabc", b"A\x07"] {
            assert_eq!(judge(key), PassphraseFile::NotText, "{key:x?}");
        }
    }
}
