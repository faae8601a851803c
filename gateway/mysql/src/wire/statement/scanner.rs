//! Splits SQL text into words, quoted texts and comments, and notices where the server might split
//! it differently.
//!
//! The gateway knows neither the session's `sql_mode` nor its encoding for certain. For example,
//! `'C:\out\', 'x; begin'` is two values under `NO_BACKSLASH_ESCAPES`, and otherwise one value
//! followed by a second statement.

/// MariaDB ignores a `/*!` comment with this or a later version of MySQL.
const FIRST_VERSION_OF_MYSQL_ONLY: u32 = 50_700;

/// The executable comments, `/*! .. */` and `/*M! .. */`, whose content a scanner reads as code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Entered {
    None,
    /// The comments that all supported servers execute.
    Certain,
    All,
}

/// A scanner for SQL words. Finds no word where the text is truncated or not understood.
#[derive(Clone, Copy)]
pub struct Scanner<'a> {
    pub rest: &'a [u8],
    /// Whether the scanner takes a backslash in a string for an escape.
    has_escapes: bool,
    entered: Entered,
    /// Whether some mode or encoding makes the server read the scanned text differently.
    pub(super) is_ambiguous: bool,
}

impl<'a> Scanner<'a> {
    pub fn new(text: &'a [u8]) -> Scanner<'a> {
        Scanner::with_escapes(text, true)
    }

    pub fn with_escapes(text: &'a [u8], has_escapes: bool) -> Scanner<'a> {
        Scanner {
            rest: text,
            has_escapes,
            entered: Entered::None,
            is_ambiguous: false,
        }
    }

    pub(super) fn entering(self, entered: Entered) -> Scanner<'a> {
        Scanner { entered, ..self }
    }

    pub(super) fn skip(&mut self, count: usize) {
        self.rest = self.rest.get(count..).unwrap_or_default();
    }

    /// Skips white space and comments.
    pub(super) fn skip_blanks(&mut self) {
        loop {
            self.rest = self.rest.trim_ascii_start();
            match self.rest {
                [b'#', ..] | [b'-', b'-', ..=b' ' | 0x7f, ..] => {
                    let end = self.rest.iter().position(|&b| b == b'\n');
                    self.skip(end.unwrap_or(self.rest.len()));
                }
                [b'*', b'/', after @ ..]
                    if self.entered != Entered::None && !after.starts_with(b"*") =>
                {
                    self.rest = after;
                }
                [b'/', b'*', inside @ ..] => {
                    if let Some(code) = self.code_in(inside) {
                        self.rest = code;
                        continue;
                    }
                    let end = inside.windows(2).position(|pair| pair == b"*/");
                    let comment = end.and_then(|end| inside.get(..end)).unwrap_or(inside);
                    self.is_ambiguous |= match comment {
                        // The server executes such a comment, depending on its version.
                        [b'!', ..] | [b'M', b'!', ..] => true,
                        // MySQL allows quoted texts in an optimiser hint.
                        [b'+', hint @ ..] => hint.iter().any(|b| QUOTES.contains(b)),
                        _ => false,
                    };
                    self.skip(comment.len() + "/**/".len());
                }
                _ => return,
            }
        }
    }

    /// Returns the first byte of the next token.
    pub fn peek(&mut self) -> Option<u8> {
        self.skip_blanks();
        self.rest.first().copied()
    }

    /// Reads the next word. Returns an empty slice if no word follows.
    pub fn word(&mut self) -> &'a [u8] {
        self.skip_blanks();
        let is_part = |b: &u8| b.is_ascii_alphanumeric() || matches!(*b, b'_' | b'$' | 0x80..);
        let end = self.rest.iter().position(|b| !is_part(b));
        let (word, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        word
    }

    /// Skips this text if it comes next. Returns whether it did.
    pub(super) fn skip_text(&mut self, text: &str) -> bool {
        self.skip_blanks();
        let is_next = self.rest.starts_with(text.as_bytes());
        self.skip(if is_next { text.len() } else { 0 });
        is_next
    }

    /// Reads a word, or a name in backticks or double quotes.
    pub(super) fn name(&mut self) -> &'a [u8] {
        self.skip_blanks();
        let [quote @ (b'`' | b'"'), inside @ ..] = self.rest else {
            return self.word();
        };
        self.rest = inside;
        self.skip_quoted(*quote);
        let end = (inside.len() - self.rest.len()).saturating_sub(1);
        inside.get(..end).unwrap_or_default()
    }

    /// Skips `=` or `:=`. Returns whether one of them came next.
    pub(super) fn skip_assignment(&mut self) -> bool {
        self.skip_text(":=") || self.skip_text("=")
    }

    /// Reads a string that contains neither a quote nor a backslash.
    pub(super) fn plain_string(&mut self) -> Option<&'a str> {
        let quote = self.peek().filter(|b| matches!(b, b'\'' | b'"'))?;
        self.skip(1);
        let end = self.rest.iter().position(|&b| b == quote)?;
        let text = std::str::from_utf8(self.rest.get(..end)?).ok()?;
        self.skip(end + 1);
        (self.rest.first() != Some(&quote) && !text.contains('\\')).then_some(text)
    }

    /// Whether only blanks and semicolons remain.
    pub(super) fn is_at_end(&mut self) -> bool {
        while self.skip_text(";") {}
        self.rest.is_empty()
    }

    /// Skips past the next unquoted `;`. Returns `false` if there is none.
    pub(super) fn skip_statement(&mut self) -> bool {
        while !self.rest.is_empty() {
            if self.skip_one() == Some(b';') {
                return true;
            }
        }
        false
    }

    /// Skips past this statement's next comma outside parentheses. Returns `false` if there is
    /// none.
    pub(super) fn skip_to_comma(&mut self) -> bool {
        let mut depth = 0_usize;
        while !self.rest.is_empty() {
            match self.skip_one() {
                Some(b'(') => depth += 1,
                Some(b')') => depth = depth.saturating_sub(1),
                Some(b',') if depth == 0 => return true,
                Some(b';') => return false,
                _ => {}
            }
        }
        false
    }

    /// Skips comments and one token. Returns the token if it is a single punctuation character.
    pub fn skip_one(&mut self) -> Option<u8> {
        let first = self.peek()?;
        if QUOTES.contains(&first) {
            self.skip(1);
            self.skip_quoted(first);
            return None;
        }
        if let Some(last) = self.word().last() {
            self.is_ambiguous |= !last.is_ascii() && self.rest.first() == Some(&b'`');
            return None;
        }
        // Brackets quote a name under `sql_mode = MSSQL`. Two dashes begin a comment if a space
        // follows, and some encodings have spaces beyond ASCII.
        self.is_ambiguous |= matches!(self.rest, [b'[', ..] | [b'-', b'-', 0x80..=0xff, ..]);
        self.skip(1);
        Some(first)
    }

    /// Returns the text behind the mark and the version of a comment that this scanner enters.
    fn code_in(&self, comment: &'a [u8]) -> Option<&'a [u8]> {
        let ((Entered::Certain | Entered::All, [b'!', rest @ ..])
        | (Entered::All, [b'M', b'!', rest @ ..])) = (self.entered, comment)
        else {
            return None;
        };
        let (digits, code) = rest.split_at(rest.iter().take_while(|b| b.is_ascii_digit()).count());
        let version = digits.iter().fold(0_u32, |version, digit| {
            version
                .saturating_mul(10)
                .saturating_add(u32::from(digit - b'0'))
        });
        (self.entered == Entered::All || version < FIRST_VERSION_OF_MYSQL_ONLY).then_some(code)
    }

    /// Skips past the quote that ends a string or name.
    fn skip_quoted(&mut self, quote: u8) {
        while let Some(at) = memchr::memchr(quote, self.rest) {
            let (inside, _) = self.rest.split_at(at);
            self.skip(at + 1);
            let escapes = inside.iter().rev().take_while(|b| **b == b'\\').count();
            // In sjis, gbk and big5, a backslash or a backtick may be a character's second byte.
            let before = inside.iter().rev().nth(escapes);
            let may_be_second_byte = before.is_some_and(|b| !b.is_ascii());
            if quote == b'`' {
                self.is_ambiguous |= may_be_second_byte && escapes == 0;
                return;
            }
            let is_escaped = escapes % 2 == 1;
            self.is_ambiguous |= is_escaped || may_be_second_byte && escapes > 0;
            if !(is_escaped && self.has_escapes) {
                return;
            }
        }
        self.rest = &[];
    }
}

pub(super) const QUOTES: [u8; 3] = *b"'\"`";

/// Whether the text has a `/*!` or `/*M!` comment, whose content the server executes although the
/// scanner skips it.
pub(super) fn has_code_in_comment(text: &[u8]) -> bool {
    let mut slashes = memchr::memchr_iter(b'/', text);
    slashes.any(|at| {
        matches!(
            text.get(at + 1..),
            Some([b'*', b'!', ..] | [b'*', b'M', b'!', ..])
        )
    })
}

pub(super) fn is_one_of(word: &[u8], words: &[&str]) -> bool {
    words
        .iter()
        .any(|one| word.eq_ignore_ascii_case(one.as_bytes()))
}

pub fn contains(text: &[u8], part: &str) -> bool {
    let mut windows = text.windows(part.len());
    windows.any(|window| window.eq_ignore_ascii_case(part.as_bytes()))
}
