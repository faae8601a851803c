//! The common parts of all private servers: a directory, a user, a port, and a process that can be
//! stopped and restarted.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::ports::{free_ports, is_free};
use crate::process::{Process, ProcessError};

/// Timeout for all servers to become ready.
const PATIENCE: Duration = Duration::from_secs(60);

/// Interval between readiness checks.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Timeout for the answer to a readiness probe.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of the answer to a readiness probe, bytes.
const ANSWER_BYTES_MAX: u64 = 64 * 1024;

/// Number of attempts to start servers, each on new ports, if another program takes a port first.
const ATTEMPTS: u32 = 5;

/// The file in a server's directory that receives its output.
pub(crate) const LOG: &str = "log";

/// A private server. Dropping it ends the process and removes the directory.
pub struct Server {
    scheme: &'static str,
    port: u16,
    command: Command,
    sign: Sign,
    pub(crate) crash_signal: Signal,
    pub(crate) stop_signal: Signal,
    process: Option<Process>,
    home: Home,
}

/// A server's readiness check.
pub(crate) enum Sign {
    /// The server is ready once a file in its directory contains `words`.
    Words {
        file: &'static str,
        words: &'static str,
    },
    /// The server is ready once its answer to `question` on `port` has a line that contains
    /// `words`.
    Answer {
        port: u16,
        question: &'static str,
        words: &'static str,
    },
}

/// A server's directory, and the user that it runs as.
pub(crate) struct Home {
    directory: TempDir,
    /// User and group IDs, if they differ from this process's.
    user: Option<(u32, u32)>,
}

/// An error of a private server: it did not start, or an operation on it failed.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("no {server} server is installed: run `apt-get install {package}`")]
    NotInstalled {
        server: &'static str,
        /// The Debian package to install.
        package: &'static str,
    },
    /// This process is root, the server refuses to run as root, and no other user exists.
    #[error("{server} does not run as root, and there is no user {user} or nobody")]
    NoUser {
        server: &'static str,
        /// The user that the server's package creates.
        user: &'static str,
    },
    /// A client program, or one that initializes the server's data, failed.
    #[error("{program} failed: {output}")]
    Program { program: String, output: String },
    /// A failover between primary and replica did not complete in time.
    #[error("timed out waiting until {condition}{}", after_colon(cause.as_deref()))]
    Timeout {
        condition: &'static str,
        /// The error of the last check of the awaited condition before the timeout.
        cause: Option<Box<ServerError>>,
    },
    /// The server's process exited or did not become ready.
    #[error(transparent)]
    Process(#[from] ProcessError),
    #[error("cannot start a private server: {0}")]
    Io(#[from] io::Error),
}

fn after_colon(cause: Option<&ServerError>) -> String {
    cause.map(|cause| format!(": {cause}")).unwrap_or_default()
}

impl Server {
    /// Creates a server without starting it. `scheme` is both its URL scheme and its name in
    /// messages.
    pub(crate) fn new(
        scheme: &'static str,
        home: Home,
        port: u16,
        command: Command,
        sign: Sign,
    ) -> Server {
        Server {
            scheme,
            port,
            command,
            sign,
            crash_signal: Signal::KILL,
            stop_signal: Signal::TERM,
            process: None,
            home,
        }
    }

    /// Starts the server for the first time.
    pub(crate) fn started(mut self) -> Result<Server, ServerError> {
        self.run()?;
        Ok(self)
    }

    /// Returns the server's port on 127.0.0.1.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The URL of a database for one of its users.
    #[must_use]
    pub fn url(&self, user: &str, database: &str) -> String {
        format!("{}://{user}@{}/{database}", self.scheme, self.address())
    }

    /// Returns the directory of the server's files.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.home.path()
    }

    /// Returns the server's output so far.
    #[must_use]
    pub fn log(&self) -> String {
        let log = fs::read(self.directory().join(LOG)).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// Builds a command that runs in the server's directory as the server's user.
    pub(crate) fn command(&self, program: &Path) -> Command {
        self.home.command(program)
    }

    /// Returns the server's process, unless it was stopped or never started.
    pub fn process(&mut self) -> Option<&mut Process> {
        self.process.as_mut()
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Ends the server at once, without a clean shutdown.
    pub fn crash(&mut self) {
        self.end(self.crash_signal);
    }

    /// Shuts the server down cleanly, which ends its sessions.
    pub fn stop(&mut self) {
        self.end(self.stop_signal);
    }

    fn end(&mut self, signal: Signal) {
        if let Some(mut process) = self.process.take() {
            process.end(signal);
        }
    }

    /// Starts the server on its existing port and data, and waits until it is ready.
    ///
    /// # Errors
    /// [`ServerError`] with the end of its log.
    pub fn run(&mut self) -> Result<(), ServerError> {
        self.spawn()?;
        self.wait(Instant::now())
    }

    fn spawn(&mut self) -> Result<(), ServerError> {
        self.crash();
        if let Sign::Words { file, .. } = self.sign {
            // Remove the file with the readiness message, so that a message from the server's
            // previous process does not make the new one look ready.
            let _ = fs::remove_file(self.directory().join(file));
        }
        let log = self.directory().join(LOG);
        let output = File::options().create(true).append(true).open(&log)?;
        self.command.stdout(output);
        self.process = Some(Process::spawn(self.scheme, &mut self.command, &log)?);
        Ok(())
    }

    fn wait(&mut self, begun: Instant) -> Result<(), ServerError> {
        loop {
            let serves = self.sign.is_given(self.home.path());
            let Some(process) = &mut self.process else {
                return Ok(());
            };
            // Check that the server still runs, because the answer may come from another program
            // that took the port first.
            process.check()?;
            if serves {
                return Ok(());
            }
            if begun.elapsed() > PATIENCE {
                return Err(process.too_slow("serve", PATIENCE).into());
            }
            std::thread::sleep(LOOK_INTERVAL);
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.crash();
    }
}

impl Sign {
    fn is_given(&self, directory: &Path) -> bool {
        match self {
            Sign::Words { file, words } => {
                let said = fs::read(directory.join(file)).unwrap_or_default();
                String::from_utf8_lossy(&said).contains(words)
            }
            Sign::Answer {
                port,
                question,
                words,
            } => {
                let ask = || -> io::Result<TcpStream> {
                    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, *port))?;
                    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
                    stream.write_all(question.as_bytes())?;
                    Ok(stream)
                };
                ask().is_ok_and(|stream| {
                    let lines = BufReader::new(stream.take(ANSWER_BYTES_MAX)).lines();
                    lines.map_while(Result::ok).any(|line| line.contains(words))
                })
            }
        }
    }
}

impl Home {
    /// Creates a directory for a server that runs as the current user.
    pub(crate) fn new(server: &str) -> io::Result<Home> {
        let prefix = format!("lockd-{server}-").to_lowercase();
        Ok(Home {
            directory: tempfile::Builder::new().prefix(&prefix).tempdir()?,
            user: None,
        })
    }

    /// Creates a directory for a server that refuses to run as root. If this process is root, the
    /// server runs as `user`, or else as `nobody`.
    pub(crate) fn without_root(
        server: &'static str,
        user: &'static str,
    ) -> Result<Home, ServerError> {
        let mut home = Home::new(server)?;
        if rustix::process::geteuid().is_root() {
            let users = fs::read_to_string("/etc/passwd")?;
            let other = numbers_of(user, &users).or_else(|| numbers_of("nobody", &users));
            home.user = Some(other.ok_or(ServerError::NoUser { server, user })?);
            home.give(home.path())?;
        }
        Ok(home)
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Writes a file that only the server may read, such as a key.
    pub(crate) fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let file = self.path().join(name);
        fs::write(&file, content)?;
        fs::set_permissions(&file, Permissions::from_mode(0o600))?;
        self.give(&file)
    }

    /// Creates a directory that only the server may enter.
    pub(crate) fn create_directory(&self, name: &str) -> io::Result<()> {
        let directory = self.path().join(name);
        fs::create_dir(&directory)?;
        fs::set_permissions(&directory, Permissions::from_mode(0o700))?;
        self.give(&directory)
    }

    fn give(&self, path: &Path) -> io::Result<()> {
        match self.user {
            Some((user, group)) => chown(path, Some(user), Some(group)),
            None => Ok(()),
        }
    }

    /// Builds a command that runs in this directory as the server's user.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.path()).stdin(Stdio::null());
        if let Some((user, group)) = self.user {
            command.uid(user).gid(group);
        }
        command
    }
}

/// Finds a user's UID and GID in the text of `/etc/passwd`.
fn numbers_of(user: &str, users: &str) -> Option<(u32, u32)> {
    users.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let (uid, gid) = (fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?);
        (name == user).then_some((uid, gid))
    })
}

/// Runs a program that initializes a server's data, and fails with its output if it fails.
pub(crate) fn succeed(command: &mut Command) -> Result<(), ServerError> {
    output_of(command).map(drop)
}

/// Runs a program and returns its trimmed standard output, or fails with all its output.
pub(crate) fn output_of(command: &mut Command) -> Result<String, ServerError> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let printed = [output.stdout, output.stderr].concat();
    Err(ServerError::Program {
        program: command.get_program().to_string_lossy().into_owned(),
        output: String::from_utf8_lossy(&printed).into_owned(),
    })
}

/// Finds a server's program on the `PATH` or in `/usr/sbin`.
pub(crate) fn find(
    program: &str,
    server: &'static str,
    package: &'static str,
) -> Result<PathBuf, ServerError> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut files = std::env::split_paths(&path)
        .chain([PathBuf::from("/usr/sbin")])
        .map(|directory| directory.join(program));
    let found = files.find(|file| file.is_file());
    found.ok_or(ServerError::NotInstalled { server, package })
}

/// Calls `start` with `count` free ports, and retries if another program takes one meanwhile.
pub(crate) fn at_free_ports<T>(
    count: usize,
    start: impl Fn(&[u16]) -> Result<T, ServerError>,
) -> Result<T, ServerError> {
    for _ in 1..ATTEMPTS {
        let ports = free_ports(count)?;
        let started = start(&ports);
        if started.is_ok() || ports.into_iter().all(is_free) {
            return started;
        }
    }
    start(&free_ports(count)?)
}

/// Starts all nodes of a cluster before waiting, because none is ready until the others run.
pub(crate) fn start_all(mut nodes: Vec<Server>) -> Result<Vec<Server>, ServerError> {
    nodes.iter_mut().try_for_each(Server::spawn)?;
    let begun = Instant::now();
    nodes.iter_mut().try_for_each(|node| node.wait(begun))?;
    Ok(nodes)
}
