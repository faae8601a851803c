//! Looks for a reason why a job would fail on this machine, so that the others can go first.
//!
//! A doubt only delays the job, and a fact that cannot be learned is no doubt. Nothing here
//! connects to a gateway's port; [`status_socket`] says why.

mod loopback;

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use lockd_client::core::once::Fault;
use lockd_runtime::status_socket::{self, Answer, DATABASE_UNAVAILABLE};
use lockd_runtime::tcp_table;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use self::loopback::Loopback;
use super::running::CommandArgs;

/// The directories that the C library searches if `PATH` is not set.
const DEFAULT_PATH: &str = match cfg!(target_env = "musl") {
    true => "/usr/local/bin:/bin:/usr/bin",
    false => "/bin:/usr/bin",
};

/// A reason why the job would fail on this machine.
pub(super) struct Doubt {
    pub(super) fault: Fault,
    /// The reason as a clause, without secrets.
    pub(super) text: String,
}

impl Doubt {
    fn local(text: String) -> Doubt {
        let fault = Fault::Local;
        Doubt { fault, text }
    }
}

/// Returns the first doubt about the job's program or gateways. An outage of a database takes
/// precedence, or a broken machine would spend the tick while the healthy ones wait.
pub(super) async fn of_this_machine(job: &CommandArgs) -> Option<Doubt> {
    let mut first = of_program(job.command.first()?, &search_path()).map(Doubt::local);
    for variable in &job.logins {
        if let Ok(value) = env::var(variable)
            && let Some(gateway) = Loopback::named_by(&value)
            && let Some(doubt) = of_gateway(gateway, variable).await
        {
            if doubt.fault == Fault::Database {
                return Some(doubt);
            }
            first.get_or_insert(doubt);
        }
    }
    first
}

/// Explains why an existing script was reported as not found, in a clause without a subject.
pub(super) fn of_script(program: &OsStr) -> Option<&'static str> {
    let mut files = candidates(program, &search_path()).into_iter();
    files.find_map(|file| {
        check_executable(&file)
            .ok()
            .and_then(|()| of_interpreter(&file))
    })
}

fn search_path() -> OsString {
    env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into())
}

fn is_path(program: &OsStr) -> bool {
    program.as_encoded_bytes().contains(&b'/')
}

/// Returns the files that execvp(3) tries for a program.
fn candidates(program: &OsStr, path: &OsStr) -> Vec<PathBuf> {
    match is_path(program) {
        true => vec![PathBuf::from(program)],
        false => env::split_paths(path).map(|it| it.join(program)).collect(),
    }
}

/// Searches for the program as execvp(3) does.
fn of_program(program: &OsStr, path: &OsStr) -> Option<String> {
    let mut fault = match is_path(program) {
        true => "does not exist",
        false => "is not in PATH",
    };
    for file in candidates(program, path) {
        match check_executable(&file) {
            Err(Errno::NOENT | Errno::NOTDIR) => {}
            Err(Errno::ACCESS | Errno::LOOP) => fault = "is not executable",
            Ok(()) => fault = of_interpreter(&file)?,
            Err(_) => return None,
        }
    }
    // A shell line or an assignment in the program's place may contain a password.
    let name = program.to_string_lossy();
    let name = match name.split_once(|c: char| c == '=' || c == ' ' || c.is_control()) {
        Some((first, _)) => format!("{first}.."),
        None => name.into_owned(),
    };
    Some(format!("the program {name} {fault}"))
}

fn check_executable(file: &Path) -> Result<(), Errno> {
    access(file, Access::EXEC_OK)?;
    file.is_file().then_some(()).ok_or(Errno::ACCESS)
}

/// Returns a fault if a script's interpreter does not exist, as after the removal of a virtual
/// environment.
fn of_interpreter(script: &Path) -> Option<&'static str> {
    // Linux reads this much of a script's first line.
    let mut head = [0; 256];
    let read = File::open(script).and_then(|mut file| file.read(&mut head));
    let rest = read.ok().and(head.strip_prefix(b"#!"))?;
    let line = rest.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let mut words = line.split(|byte| b" \t\0".contains(byte));
    let interpreter = words.find(|word| !word.is_empty())?;
    let is_missing = access(OsStr::from_bytes(interpreter), Access::EXISTS) == Err(Errno::NOENT);
    is_missing.then_some(match interpreter.contains(&b'\r') {
        true => "needs Unix line ends, because its #! line ends with a carriage return",
        false => "names a missing interpreter after #!",
    })
}

async fn of_gateway(gateway: Loopback, variable: &str) -> Option<Doubt> {
    let subject = format!("{gateway}, the gateway of {variable}");
    let addresses = gateway.bound_addresses();
    for address in &addresses {
        return match status_socket::ask(*address).await {
            None => continue,
            Some(Answer::Silent) => Some(Doubt::local(format!("{subject}, does not answer"))),
            Some(Answer::Status(status)) => (!status.ready).then(|| Doubt {
                fault: match status.reason.as_str() {
                    DATABASE_UNAVAILABLE => Fault::Database,
                    _ => Fault::Local,
                },
                text: format!("{subject}, reports that {}", status.reason),
            }),
        };
    }
    // Any listener counts: a proxy, or systemd, which starts a gateway on demand.
    let is_absent = !tcp_table::has_listener(&addresses)?;
    is_absent.then(|| Doubt::local(format!("nothing listens on {subject}")))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::ErrorKind;
    use std::net::{SocketAddr, TcpListener};
    use std::os::unix::fs::PermissionsExt as _;

    use lockd_runtime::status_socket::{Status, StatusSocket};

    use super::*;

    #[test]
    fn the_program_is_searched_as_by_exec() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        for (file, mode) in [("a/job", 0o644), ("b/job", 0o755), ("a/text", 0o644)] {
            fs::create_dir_all(at(file).with_file_name("folder")).unwrap();
            fs::write(at(file), "").unwrap();
            fs::set_permissions(at(file), fs::Permissions::from_mode(mode)).unwrap();
        }
        let path = env::join_paths(["none", "a/text", "a", "b"].map(at)).unwrap();
        for (program, fault) in [
            ("job".into(), None),
            (at("b/job"), None),
            (at("a/job"), Some("is not executable")),
            ("text".into(), Some("is not executable")),
            ("folder".into(), Some("is not executable")),
            ("other".into(), Some("is not in PATH")),
            ("./job".into(), Some("does not exist")),
        ] {
            let expected = fault.map(|it| format!("the program {} {it}", program.display()));
            assert_eq!(of_program(program.as_os_str(), &path), expected);
        }
        for (script, is_doubtful) in [
            ("#!/bin/sh", false),
            ("#! /bin/sh -e\n", false),
            ("#!\nmissing", false),
            ("#!/removed/venv/bin/python\n", true),
            ("#!/bin/sh\r\n", true),
        ] {
            fs::write(at("b/job"), script).unwrap();
            let doubt = of_program("job".as_ref(), &path);
            assert_eq!(doubt.is_some(), is_doubtful, "{script:?}");
        }
        let doubt = of_program("PGPASSWORD=secret".as_ref(), &path).unwrap();
        assert_eq!(doubt, "the program PGPASSWORD.. is not in PATH");
    }

    async fn doubt_about(host: &str, port: u16) -> Option<String> {
        let gateway = Loopback::named_by(&format!("mysql://app@{host}:{port}")).unwrap();
        let doubt = of_gateway(gateway, "URL").await?.text;
        Some(doubt.replace(&format!("{host}:{port}, the gateway of URL"), "IT"))
    }

    #[tokio::test]
    async fn a_listener_without_a_status_is_trusted_and_gets_no_connection() {
        for (bound, of_other) in [
            ("127.0.0.1", Some("nothing listens on IT")),
            ("0.0.0.0", None),
        ] {
            let listener = TcpListener::bind((bound, 0)).unwrap();
            let port = listener.local_addr().unwrap().port();
            assert_eq!(doubt_about("127.0.0.1", port).await, None);
            assert_eq!(doubt_about("localhost", port).await, None);
            assert_eq!(doubt_about("127.0.9.9", port).await.as_deref(), of_other);
            listener.set_nonblocking(true).unwrap();
            assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
        }
    }

    #[tokio::test]
    async fn gateways_with_one_port_on_different_addresses_are_told_apart() {
        let reserved = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = reserved.local_addr().unwrap().port();
        for (host, ready) in [(1, true), (2, false)] {
            let socket = StatusSocket::new(SocketAddr::from(([127, 0, 0, host], port))).unwrap();
            let reason = "it is draining".to_owned();
            let status = Status {
                ready,
                reason,
                ..Status::default()
            };
            tokio::spawn(async move { socket.serve(|| status.clone()).await });
        }
        assert_eq!(doubt_about("127.0.0.1", port).await, None);
        let doubt = doubt_about("127.0.0.2", port).await.unwrap();
        assert_eq!(doubt, "IT, reports that it is draining");
    }
}
