//! Splits SQL text into statements and words as PostgreSQL does. The placement of the pin depends
//! on that, for every text that the server can parse.

use std::ops::Range;

/// The client encodings in which the second byte of a character can look like a backslash.
const AMBIGUOUS_ENCODINGS: [&str; 7] = [
    "SJIS",
    "SHIFT_JIS_2004",
    "BIG5",
    "GBK",
    "GB18030",
    "UHC",
    "JOHAB",
];

/// The settings of a session that change the meaning of a backslash in a string.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quoting {
    has_nonstandard_strings: bool,
    has_ambiguous_encoding: bool,
}

impl Quoting {
    /// Stands for settings that the server may not have reported yet.
    pub(crate) const UNKNOWN: Quoting = Quoting {
        has_nonstandard_strings: true,
        has_ambiguous_encoding: true,
    };

    /// Records the body of a ParameterStatus.
    pub fn reported(&mut self, body: &[u8]) {
        if let Some(value) = body.strip_prefix(b"standard_conforming_strings\0") {
            self.has_nonstandard_strings = value != b"on\0";
        } else if let Some([name @ .., 0]) = body.strip_prefix(b"client_encoding\0") {
            self.has_ambiguous_encoding = is_one_of(name, &AMBIGUOUS_ENCODINGS);
        }
    }

    /// Returns the start of a text in which the scanner finds the same statements as the server.
    pub fn readable(self, text: &[u8]) -> &[u8] {
        if !self.has_nonstandard_strings && !self.has_ambiguous_encoding {
            return text;
        }
        let mut end = memchr::memmem::find(text, b"\\'").unwrap_or(text.len());
        if self.has_ambiguous_encoding {
            end = end.min(ambiguous_dollar(text).unwrap_or(end));
        }
        let (certain, rest) = text.split_at(end);
        if without_ends(rest).contains(&b';') {
            certain
        } else {
            text
        }
    }
}

/// Finds the first name or tag before a dollar sign in which the second byte of a character may
/// look like punctuation. The scanner could not tell whether that sign delimits a string.
fn ambiguous_dollar(text: &[u8]) -> Option<usize> {
    let (mut start, mut is_ambiguous, mut follows_high_byte) = (0, false, false);
    for (offset, byte) in text.iter().enumerate() {
        match byte {
            b'$' if is_ambiguous => return Some(start),
            _ if is_name_part(byte) => {}
            b'@'..=b'~' if follows_high_byte => is_ambiguous = true,
            _ => (start, is_ambiguous) = (offset, false),
        }
        follows_high_byte = !byte.is_ascii();
    }
    None
}

/// Yields the position of each statement that is not empty, without its semicolon. The last one may
/// extend to the end of the text.
pub(super) fn spans(text: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let mut rest = Scanner(text);
    std::iter::from_fn(move || {
        if rest.is_at_end() {
            return None;
        }
        let start = text.len() - rest.0.len();
        // Nearly all queries are a single statement, which one fast search detects.
        if memchr::memchr(b';', without_ends(rest.0)).is_some() && rest.skip_statement() {
            return Some(start..text.len() - rest.0.len() - 1);
        }
        rest = Scanner(b"");
        Some(start..text.len())
    })
}

pub(super) fn is_one_of(word: &[u8], keywords: &[&str]) -> bool {
    let is = |keyword: &&str| word.eq_ignore_ascii_case(keyword.as_bytes());
    keywords.iter().any(is)
}

/// Trims trailing semicolons and white space.
pub(super) fn without_ends(text: &[u8]) -> &[u8] {
    let mut text = text.trim_ascii_end();
    while let [rest @ .., b';'] = text {
        text = rest.trim_ascii_end();
    }
    text
}

/// A scanner for SQL words. Finds no word where the text is truncated or not understood.
#[derive(Clone, Copy)]
pub struct Scanner<'a>(pub &'a [u8]);

impl<'a> Scanner<'a> {
    pub(super) fn skip(&mut self, count: usize) {
        self.0 = self.0.get(count..).unwrap_or_default();
    }

    /// Skips white space and comments.
    pub(super) fn skip_blanks(&mut self) {
        loop {
            self.0 = self.0.trim_ascii_start();
            if self.0.starts_with(b"--") {
                let end = self.0.iter().position(is_line_break);
                self.skip(end.unwrap_or(self.0.len()));
            } else if self.0.starts_with(b"/*") {
                self.skip_comment();
            } else if self.0.starts_with(b"\x0b") {
                self.skip(1);
            } else {
                return;
            }
        }
    }

    /// Skips a `/* .. */` comment, which may nest.
    fn skip_comment(&mut self) {
        let mut depth = 0_usize;
        loop {
            match self.0 {
                [b'/', b'*', ..] => {
                    depth += 1;
                    self.skip(2);
                }
                [b'*', b'/', ..] => {
                    depth -= 1;
                    self.skip(2);
                    if depth == 0 {
                        return;
                    }
                }
                [] => return,
                _ => self.skip(1),
            }
        }
    }

    /// Reads the next word, dots included. Returns an empty slice if no word follows.
    pub(super) fn word(&mut self) -> &'a [u8] {
        self.skip_blanks();
        // A dollar sign continues a name, but begins a string after a number.
        let is_name = self
            .0
            .first()
            .is_some_and(|b| is_name_part(b) && !b.is_ascii_digit());
        let part = |b: &u8| is_name_part(b) || *b == b'.' || (is_name && *b == b'$');
        let end = self.0.iter().position(|b| !part(b)).unwrap_or(self.0.len());
        let (word, rest) = self.0.split_at(end);
        self.0 = rest;
        word
    }

    /// Reads the next word, or the text between the next double quotes.
    pub(super) fn identifier(&mut self) -> &'a [u8] {
        self.quoted(b'"').unwrap_or_else(|| self.word())
    }

    /// Reads the text of the next string literal.
    pub(super) fn string(&mut self) -> Option<&'a [u8]> {
        self.quoted(b'\'')
    }

    /// Reads a quoted text. Returns `None` if it contains a doubled quote, which no ticket or
    /// setting name does.
    pub(super) fn quoted(&mut self, quote: u8) -> Option<&'a [u8]> {
        self.skip_blanks();
        let inner = self.0.strip_prefix(&[quote])?;
        let (text, rest) = inner.split_at(inner.iter().position(|&b| b == quote)?);
        let rest = rest.get(1..).filter(|rest| !rest.starts_with(&[quote]))?;
        self.0 = rest;
        Some(text)
    }

    /// Reads `= '...'` or `TO '...'`. DEFAULT yields an empty text.
    pub(super) fn assigned_text(&mut self) -> Option<&'a str> {
        self.skip_blanks();
        if self.0.first() == Some(&b'=') {
            self.skip(1);
        } else if !self.word().eq_ignore_ascii_case(b"to") {
            return None;
        }
        self.skip_blanks();
        if self.0.first() != Some(&b'\'') {
            return self.word().eq_ignore_ascii_case(b"default").then_some("");
        }
        std::str::from_utf8(self.string()?).ok()
    }

    pub(super) fn is_at_end(&mut self) -> bool {
        self.skip_blanks();
        while self.0.first() == Some(&b';') {
            self.skip(1);
            self.skip_blanks();
        }
        self.0.is_empty()
    }

    /// Skips the next word if it is `keyword`.
    pub(super) fn keyword(&mut self, keyword: &str) -> bool {
        let mut ahead = *self;
        let is_next = is_one_of(ahead.word(), &[keyword]);
        if is_next {
            *self = ahead;
        }
        is_next
    }

    /// Skips `symbol` if it is next.
    pub(super) fn symbol(&mut self, symbol: &[u8]) -> bool {
        self.skip_blanks();
        let is_next = self.0.starts_with(symbol);
        if is_next {
            self.skip(symbol.len());
        }
        is_next
    }

    /// Reads the name of a setting, and returns whether it is `fence.ticket`, in any spelling.
    pub(super) fn ticket_setting(&mut self) -> bool {
        let first = self.identifier();
        let has_more =
            is_one_of(first, &["fence."]) || (is_one_of(first, &["fence"]) && self.symbol(b"."));
        match has_more {
            true => is_one_of(self.identifier(), &["ticket"]),
            false => is_one_of(first, &["fence.ticket"]),
        }
    }

    /// Reads the next word, quoted text or other character.
    pub fn token(&mut self) -> Option<&'a [u8]> {
        self.skip_blanks();
        let start = self.0;
        match start {
            [] => return None,
            [quote @ (b'\'' | b'"'), inner @ ..] => {
                self.skip(memchr::memchr(*quote, inner).map_or(start.len(), |end| end + 2));
            }
            [b'e' | b'E', b'\'', ..] => self.skip_escape_string(),
            [b'$', ..] => self.skip_dollar_quoted(),
            _ if self.word().is_empty() => self.skip(1),
            _ => {}
        }
        start.get(..start.len() - self.0.len())
    }

    /// Skips past the semicolon that ends the current statement. Returns `false` if there is none.
    /// Semicolons also occur in the parentheses of a rule, and in the body of an SQL routine.
    pub(super) fn skip_statement(&mut self) -> bool {
        let creates_routine = self.keyword("create") && {
            let _ = self.keyword("or") && self.keyword("replace");
            self.keyword("function") || self.keyword("procedure")
        };
        let (mut depth, mut is_in_body) = (0_usize, false);
        while let Some(token) = self.token() {
            match token {
                b"(" => depth += 1,
                b")" => depth = depth.saturating_sub(1),
                _ if depth > 0 => {}
                b";" if is_in_body => is_in_body = !self.keyword("end"),
                b";" => return true,
                _ if creates_routine && is_one_of(token, &["begin"]) && self.keyword("atomic") => {
                    is_in_body = !self.keyword("end");
                }
                _ => {}
            }
        }
        false
    }

    /// Skips `E'..'`. It continues after a doubled quote, and in a literal on a later line.
    fn skip_escape_string(&mut self) {
        self.skip(2);
        while let Some(&byte) = self.0.first() {
            self.skip(if byte == b'\\' { 2 } else { 1 });
            // Any following literal counts as a continuation. The server needs a line break between
            // the two, but without one it rejects the whole message.
            if byte == b'\'' && !self.symbol(b"'") {
                return;
            }
        }
    }

    /// Skips `$tag$ .. $tag$`, or only the dollar sign if it begins no such string.
    fn skip_dollar_quoted(&mut self) {
        let inner = self
            .0
            .iter()
            .skip(1)
            .position(|b| !is_name_part(b))
            .unwrap_or(0);
        if self.0.get(inner + 1) != Some(&b'$') || self.0.get(1).is_some_and(u8::is_ascii_digit) {
            return self.skip(1);
        }
        let (tag, _) = self.0.split_at(inner + 2);
        self.skip(tag.len());
        let end = memchr::memmem::find(self.0, tag);
        self.skip(end.map_or(self.0.len(), |end| end + tag.len()));
    }
}

fn is_name_part(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_' || *byte >= 0x80
}

fn is_line_break(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}
