//! The commands' output. A reader such as `head` may close its pipe early, which must neither
//! interrupt a command nor change its exit code. `println!` and `eprintln!` would panic.

use std::fmt::Display;
use std::io::{self, ErrorKind, StdoutLock, Write as _};

use super::{Failure, UNREACHABLE};

/// Prints a line about a command's progress or verdict, which the exit code reports too.
pub(super) fn say(line: impl Display) {
    let _ = writeln!(io::stdout(), "{}", in_lines(line));
}

/// Like [`say`], on stderr.
pub(super) fn warn(line: impl Display) {
    let _ = writeln!(io::stderr(), "{}", in_lines(line));
}

/// Prints the text that is a command's result, such as a script. Fails if a file would lack a part.
pub(super) fn print(text: &str) -> Result<(), Failure> {
    print_with(|out| out.write_all(text.as_bytes()))
}

/// Like [`print`], for a result that `write` produces piece by piece.
pub(super) fn print_with(
    write: impl FnOnce(&mut StdoutLock<'static>) -> io::Result<()>,
) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match write(&mut out).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Failure {
            code: UNREACHABLE,
            message: format!("cannot write to stdout: {error}"),
        }),
        _ => Ok(()),
    }
}

/// Escapes control characters, so that a name from a client or a database can neither break a line
/// nor control the terminal.
pub(super) fn escaped(text: impl Display) -> String {
    let mut escaped = String::new();
    for character in text.to_string().chars() {
        match character.is_control() {
            true => escaped.extend(character.escape_default()),
            false => escaped.push(character),
        }
    }
    escaped
}

/// Like [`escaped`], for a message that may have several lines.
fn in_lines(text: impl Display) -> String {
    Vec::from_iter(text.to_string().split('\n').map(escaped)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let text = "\u{1b}[31ma\tb\r\n\u{9b}App\\Zoë's";
        assert_eq!(escaped(text), r"\u{1b}[31ma\tb\r\n\u{9b}App\Zoë's");
        assert_eq!(in_lines("a\u{1b}\nb\n"), "a\\u{1b}\nb\n");
    }
}
