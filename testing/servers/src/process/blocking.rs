//! Waits for a process's output or exit without an async runtime. Every wait has a timeout.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::process::{ExitStatus, Output};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{LOOK_INTERVAL, Process, ProcessError};

impl Process {
    /// Reads the next line of the piped standard output.
    ///
    /// # Errors
    /// [`ProcessError::NoLine`], if the output ends or is silent for `within`.
    pub fn read_line(&mut self, within: Duration) -> Result<String, ProcessError> {
        read_line(&self.name, self.child.stdout.as_mut(), within)
    }

    /// Reads the next line of the piped standard error.
    ///
    /// # Errors
    /// [`ProcessError::NoLine`], if the output ends or is silent for `within`.
    pub fn read_error_line(&mut self, within: Duration) -> Result<String, ProcessError> {
        read_line(&self.name, self.child.stderr.as_mut(), within)
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// [`ProcessError::TooSlow`].
    pub fn wait(&mut self, within: Duration) -> Result<ExitStatus, ProcessError> {
        let start = Instant::now();
        loop {
            match self.exit_status()? {
                Some(status) => return Ok(status),
                None if start.elapsed() > within => return Err(self.too_slow("end", within)),
                None => std::thread::sleep(LOOK_INTERVAL),
            }
        }
    }

    /// Waits for the process to exit, and returns the unread output of its pipes.
    ///
    /// # Errors
    /// [`ProcessError::TooSlow`], also if a descendant keeps a pipe open.
    pub fn output(mut self, within: Duration) -> Result<Output, ProcessError> {
        let start = Instant::now();
        let stdout = read_in_background(self.child.stdout.take());
        let stderr = read_in_background(self.child.stderr.take());
        let status = self.wait(within)?;
        let collect = |reader: JoinHandle<Vec<u8>>| {
            while !reader.is_finished() {
                if start.elapsed() > within {
                    return Err(self.too_slow("close its output", within));
                }
                std::thread::sleep(LOOK_INTERVAL);
            }
            Ok(reader.join().unwrap_or_default())
        };
        Ok(Output {
            status,
            stdout: collect(stdout)?,
            stderr: collect(stderr)?,
        })
    }
}

/// Reads one byte at a time, so that later lines stay in the pipe.
fn read_line(
    name: &str,
    pipe: Option<impl Read + AsFd>,
    within: Duration,
) -> Result<String, ProcessError> {
    let mut line = Vec::new();
    let read = || {
        let mut pipe = pipe.ok_or(io::ErrorKind::BrokenPipe)?;
        let timeout = Timespec::try_from(within).map_err(io::Error::other)?;
        let mut byte = [0];
        while byte != *b"\n" {
            if poll(&mut [PollFd::new(&pipe, PollFlags::IN)], Some(&timeout))? == 0 {
                return Err(io::Error::from(io::ErrorKind::TimedOut));
            }
            pipe.read_exact(&mut byte)?;
            line.extend(byte);
        }
        Ok(())
    };
    let read = read();
    let text = String::from_utf8_lossy(&line).trim_end().to_owned();
    match read {
        Ok(()) => Ok(text),
        Err(source) => Err(ProcessError::NoLine {
            name: name.to_owned(),
            partial: text,
            source,
        }),
    }
}

fn read_in_background(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut all = Vec::new();
        // Ignore an error in reading the pipe, and return the bytes that were read before it.
        let _ = pipe.map(|mut pipe| pipe.read_to_end(&mut all));
        all
    })
}
