//! `--ticket-fd`: passes the ticket through a pipe, and not in the command's environment, which
//! other processes can read.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;

use rustix::fs::OFlags;

use crate::cli::exit::Failure;

/// The lowest allowed descriptor: stdin, stdout and stderr belong to the command.
const FIRST: i32 = 3;

/// The file descriptor given with `--ticket-fd`, to which the ticket is written. The command run
/// under the lock does not inherit it.
#[derive(Debug)]
pub(super) struct TicketFd {
    number: i32,
    file: File,
}

impl TicketFd {
    /// Takes over a descriptor that this process was started with, so that the command does not
    /// inherit it. Must be called before this process has opened any file.
    pub(super) fn claim(number: i32) -> Result<TicketFd, Failure> {
        let wrong = |why: &str| Failure::usage(format!("--ticket-fd {number}: {why}"));
        if number < FIRST {
            return Err(wrong(
                "0, 1 and 2 are the command's standard streams: use 3 or higher",
            ));
        }
        let Some(flags) = flags(number) else {
            return Err(wrong(
                "it is not open: give this process the descriptor, as in 3>file",
            ));
        };
        if flags & OFlags::RWMODE == OFlags::RDONLY {
            return Err(wrong(
                "it is open for reading only: pass the end that is written to",
            ));
        }
        // Open the descriptor non-blocking, so that a full pipe cannot block for ever. This reopens
        // a regular file, so without `append` the ticket would overwrite its contents.
        let file = OpenOptions::new()
            .append(true)
            .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
            .open(format!("/proc/self/fd/{number}"))
            .map_err(|error| match error.raw_os_error() {
                Some(ENXIO) => wrong(
                    "nobody has the reading end of this pipe, or it is a socket: give a file, or a \
                     pipe that has a reader",
                ),
                _ => wrong(&error.to_string()),
            })?;
        nix::unistd::close(number).map_err(|error| wrong(&error.to_string()))?;
        Ok(TicketFd { number, file })
    }

    /// Writes the tickets and a newline to the `--ticket-fd` descriptor, and closes it.
    pub(super) fn write(mut self, tickets: &str) -> Result<(), Failure> {
        let line = format!("{tickets}\n");
        self.file.write_all(line.as_bytes()).map_err(|error| {
            let why = match error.kind() {
                ErrorKind::WouldBlock => "the pipe is full, so the ticket cannot be written: read \
                    from its other end"
                    .to_owned(),
                _ => error.to_string(),
            };
            Failure::other(format!("--ticket-fd {}: {why}", self.number))
        })
    }
}

/// The error number for "No such device or address".
const ENXIO: i32 = rustix::io::Errno::NXIO.raw_os_error();

/// Returns the open flags of a descriptor of this process; `None` if it is not open.
fn flags(number: i32) -> Option<OFlags> {
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{number}")).ok()?;
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
    let flags = u32::from_str_radix(flags.trim(), 8).ok()?;
    Some(OFlags::from_bits_retain(flags))
}
