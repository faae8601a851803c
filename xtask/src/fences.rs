//! `cargo xtask fences`: the archive of the releases' install scripts, which the tests upgrade.
//!
//! Databases have run these scripts, so none of them ever changes. They are compressed, because
//! they would otherwise flood every search for the fence's SQL.

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Failure, workshop, workspace_root};

const ARCHIVE: &str = "gateway/tests/released.tar.xz";

/// Options with which the same scripts always give the same archive.
const REPRODUCIBLE: [&str; 5] = [
    "--mtime=@0",
    "--owner=0",
    "--group=0",
    "--numeric-owner",
    "--mode=644",
];

/// Each server, with the settings for which the tests expect its script.
const SERVERS: [(&str, &str); 2] = [
    (
        "postgres",
        "postgres.url = 'postgres://fence_gateway@localhost/shop'
         guard = [
             { table = 'public.orders', lock = 'orders/%' },
             { table = 'public.stock', lock = 'stock/{id}' },
         ]",
    ),
    (
        "mysql",
        "mysql.url = 'mysql://fence_gateway@localhost/shop'
         guard = [
             { table = 'orders', lock = 'shop/orders/%' },
             { table = 'stock', lock = 'shop/stock/%' },
         ]",
    ),
];

/// The subcommands of `cargo xtask fences`.
#[derive(clap::Subcommand)]
pub(crate) enum Fences {
    /// Prints one release's install script. Without a name, lists the scripts.
    Print {
        /// The script's name, such as `postgres_0.11.0`.
        name: Option<String>,
    },
    /// Adds the scripts that a release prints for PostgreSQL and MariaDB.
    Add {
        /// The release's `gateway`, whose version names the scripts. The default is this
        /// checkout's.
        #[arg(long, value_name = "PROGRAM")]
        gateway: Option<PathBuf>,
    },
}

impl Fences {
    pub(crate) fn run(self) -> Result<(), Failure> {
        let archive = workspace_root().join(ARCHIVE);
        let text = match self {
            Fences::Print { name: Some(name) } => script(&archive, &name)?,
            Fences::Print { name: None } => names(&archive)?.join("\n") + "\n",
            Fences::Add { gateway } => {
                let gateway = match gateway {
                    Some(program) => program,
                    None => workshop::build_gateway()?,
                };
                format!(
                    "added {}\n",
                    add(&archive, &gateway, &workspace_root().join("target/fences"))?.join(" and ")
                )
            }
        };
        match std::io::stdout().write_all(text.as_bytes()) {
            // A reader such as `head` may close the pipe early.
            Err(error) if error.kind() != ErrorKind::BrokenPipe => {
                Err(Failure(format!("cannot print: {error}")))
            }
            _ => Ok(()),
        }
    }
}

fn tar(mode: &str, archive: &Path) -> Command {
    let mut tar = Command::new("tar");
    tar.args([mode, "--xz", "--file"]).arg(archive);
    tar
}

/// Runs a program, and returns its output. Unlike xtask's other steps, it prints nothing itself.
fn output(command: &mut Command) -> Result<String, Failure> {
    let reason = match command.output() {
        Ok(done) if done.status.success() => {
            return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
        }
        Ok(done) => format!(
            "{}. {}",
            done.status,
            String::from_utf8_lossy(&done.stderr).trim()
        ),
        Err(error) => error.to_string(),
    };
    let program = command.get_program().display();
    Err(Failure(format!("`{program}` failed: {reason}")))
}

fn names(archive: &Path) -> Result<Vec<String>, Failure> {
    let listed = output(&mut tar("--list", archive))?;
    let names = listed.lines().filter_map(|it| it.strip_suffix(".sql"));
    Ok(names.map(str::to_owned).collect())
}

fn script(archive: &Path, name: &str) -> Result<String, Failure> {
    let (name, known) = (name.trim_end_matches(".sql"), names(archive)?);
    if !known.iter().any(|it| it == name) {
        let known = known.join(", ");
        return Err(Failure(format!(
            "there is no script `{name}`: choose one of {known}"
        )));
    }
    output(tar("--extract", archive).args(["--to-stdout", &format!("{name}.sql")]))
}

/// Adds the scripts of a `gateway` program, and returns their names. `directory` is for the work.
fn add(archive: &Path, gateway: &Path, directory: &Path) -> Result<Vec<String>, Failure> {
    let failed = |error| Failure(format!("cannot add to {}: {error}", archive.display()));
    let said = output(Command::new(gateway).arg("--version"))?;
    let Some(version) = said
        .strip_prefix("gateway ")
        .and_then(|it| it.split_whitespace().next())
    else {
        let program = gateway.display();
        return Err(Failure(format!("{program} is not lockd's `gateway`")));
    };
    let mut all = names(archive)?;
    let added = SERVERS.map(|(server, _)| format!("{server}_{version}"));
    if let Some(name) = added.iter().find(|name| all.contains(name)) {
        return Err(Failure(format!(
            "the archive already has `{name}`, and a released script never changes: set the new \
             version in the manifests first"
        )));
    }
    fs::create_dir_all(directory).map_err(failed)?;
    output(tar("--extract", archive).current_dir(directory))?;
    for (name, (_, settings)) in added.iter().zip(SERVERS) {
        let config = directory.join("gateway.toml");
        let text = format!("listen = '6543'\ncell.client_config = 'client.toml'\n{settings}");
        fs::write(&config, text).map_err(failed)?;
        let mut print = Command::new(gateway);
        print.args(["install", "--print", "--backups-prepared", "--config"]);
        let script = output(print.arg(config))?;
        fs::write(directory.join(format!("{name}.sql")), script).map_err(failed)?;
    }
    all.extend_from_slice(&added);
    all.sort();
    let next = directory.join("next.tar.xz");
    let mut create = tar("--create", &next);
    create.args(REPRODUCIBLE).current_dir(directory);
    output(create.args(all.iter().map(|name| format!("{name}.sql"))))?;
    fs::copy(next, archive).map_err(failed)?;
    Ok(added.into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_release_is_added_once_and_changes_no_other_script() {
        let dir = tempfile::tempdir().unwrap();
        let [archive, gateway, work] =
            ["a.tar.xz", "gateway", "work"].map(|name| dir.path().join(name));
        let original = workspace_root().join(ARCHIVE);
        fs::copy(&original, &archive).unwrap();
        let program = "#!/bin/sh\n[ $1 = --version ] && echo gateway 9.9.9 commit || cat \"$5\"";
        fs::write(&gateway, program).unwrap();
        fs::set_permissions(&gateway, fs::Permissions::from_mode(0o755)).unwrap();

        let added = add(&archive, &gateway, &work).unwrap();
        assert_eq!(added, ["postgres_9.9.9", "mysql_9.9.9"]);
        assert!(script(&archive, &added[1]).unwrap().contains("mysql.url"));
        for name in names(&original).unwrap() {
            let [before, after] = [&original, &archive].map(|it| script(it, &name).unwrap());
            assert!(before == after && before.contains("fence"), "{name}");
        }
        let Failure(error) = add(&archive, &gateway, &work).unwrap_err();
        assert!(error.contains("already has `postgres_9.9.9`"), "{error}");
        let Failure(error) = script(&archive, "redis_9.9.9").unwrap_err();
        assert!(error.contains("mysql_0.11.0"), "{error}");
    }
}
