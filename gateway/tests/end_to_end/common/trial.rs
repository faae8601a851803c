//! A database with a background gateway for `gateway drill`, and the tables of its tests.

use std::path::Path;
use std::process::Command;

use lockd_testbed::{Server, postgres};
use tempfile::TempDir;

/// A lease that a busy machine can renew. Each accident waits for its end.
pub(crate) const LOCK: &str = "lockd lock job --ttl 4s --on-lost ignore";

const WITHOUT_TICKET: &str = "without the ticket";

/// A database, and a directory with a background gateway for it.
pub(crate) struct Trial {
    pub(crate) directory: TempDir,
    /// The administrator's URL at the server, which scripts find in `DIRECT`.
    pub(crate) direct: String,
    /// The same login at the gateway, which scripts find in `FENCED`.
    fenced: String,
    _server: Server,
}

impl Trial {
    /// Runs `start`, which starts the gateway.
    pub(crate) fn start(server: Server, direct: String, start: &str) -> Trial {
        let port = format!("127.0.0.1:{}", server.port());
        let mut trial = Trial {
            directory: TempDir::new().unwrap(),
            direct,
            fenced: String::new(),
            _server: server,
        };
        let said = trial.expect(start, 0, "added to the");
        assert!(said.contains("schema dumps"), "{said}");
        let address = said.lines().find_map(|it| it.strip_prefix("listening on "));
        trial.fenced = trial.direct.replace(&port, address.unwrap());
        assert_ne!(trial.fenced, trial.direct);
        trial
    }

    pub(crate) fn run(&self, script: &str) -> (Option<i32>, String) {
        let ours = Path::new(env!("CARGO_BIN_EXE_gateway")).with_file_name("");
        let psql = postgres::programs().unwrap();
        let path = std::env::var("PATH").unwrap();
        let path = format!("{}:{}:{path}", ours.display(), psql.display());
        let output = Command::new("bash")
            .args(["-c", &format!("exec 2>&1; {script}")])
            .current_dir(&self.directory)
            .env("PATH", path)
            .env("DIRECT", &self.direct)
            .env("FENCED", &self.fenced)
            .output()
            .unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        (output.status.code(), said)
    }

    #[track_caller]
    pub(crate) fn expect(&self, script: &str, code: i32, text: &str) -> String {
        let (actual, said) = self.run(script);
        assert!(
            actual == Some(code) && said.contains(text),
            "{script}: {actual:?}\n{said}"
        );
        said
    }

    /// Drills a job that runs one fenced write and then `rows`, and compares the findings with the
    /// table. The job finds its ticket in `LOCKD_TICKET`, and that of another lock in `OTHER`. The
    /// variables `LOGIN` and `OTHER_LOGIN` have the URLs of their fenced logins.
    #[track_caller]
    pub(crate) fn expect_findings(&self, job: &str, rows: &[Row]) {
        let fenced = 1 + rows.iter().map(|it| it.fenced).sum::<u64>();
        let total = fenced + rows.iter().map(|it| it.unfenced).sum::<u64>();
        let unlocked = rows.iter().filter(|it| it.label == WITHOUT_TICKET);
        let missed = unlocked.map(|it| it.unfenced).sum::<u64>();
        let (code, said) = self.run(&format!(
            "LOGIN=$FENCED OTHER_LOGIN=$FENCED gateway drill job --timeout 12m -- \
             lockd lock other --ttl 4s --on-lost ignore --wait 1m --login OTHER_LOGIN \
             --login-optional -- sh -c \
             'export OTHER=$LOCKD_TICKET; exec {LOCK} --login LOGIN --login-optional -- {job}'"
        ));
        let findings = said.lines().filter_map(|line| {
            let (label, line) = line.strip_prefix("drill: ")?.split_once(": ")?;
            let (count, name) = line.split_once(" x ")?;
            Some((count.parse::<u64>().unwrap(), name, label))
        });
        let wrong = rows.iter().filter_map(|row| {
            let named = findings.clone().filter(|it| it.1.contains(&row.marker));
            let found: u64 = named.filter(|it| it.2 == row.label).map(|it| it.0).sum();
            (found != row.unfenced).then(|| format!("{found} findings for {row:?}\n"))
        });
        let wrong: String = wrong.collect();
        assert!(wrong.is_empty(), "{wrong}{said}");
        // The accident's write is refused, and so does not count.
        let (expected, verdict) = match missed {
            0 => (
                0,
                format!("and all {fenced} writes of a run without a pause"),
            ),
            _ => (1, format!("NOT FENCED: {missed} of {total} writes")),
        };
        assert!(
            code == Some(expected) && said.contains(&verdict),
            "{verdict}: {said}"
        );
        let mut own = said.lines().filter(|it| it.starts_with("drill: "));
        assert!(!own.any(|it| it.contains("secret")), "{said}");
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        self.run("gateway dev --stop");
    }
}

/// The work of one connection, and the drill's expected counts for it.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    /// The start of the names of this row's table and routines, for which the table has `%`.
    pub(crate) prefix: String,
    /// A part of the names of this row's findings.
    marker: String,
    /// The words under which the drill lists this row's findings.
    label: &'static str,
    fenced: u64,
    pub(crate) unfenced: u64,
    pub(crate) is_prepared: bool,
    pub(crate) login: String,
    pub(crate) messages: Vec<String>,
}

/// Reads a table, whose header explains the columns.
pub(crate) fn rows(table: &str) -> Vec<Row> {
    let lines = table.lines();
    let mut rows = Vec::new();
    for line in lines.filter(|it| !it.is_empty() && !it.starts_with('#')) {
        let (head, messages) = line.split_once(" | ").unwrap();
        let head: Vec<_> = head.split_whitespace().collect();
        let (unfenced, marker) = head[1].split_once(':').unwrap_or((head[1], "%"));
        let (unfenced, label) = match unfenced.strip_suffix('*') {
            Some(count) => (count, "under another lock"),
            None => (unfenced, WITHOUT_TICKET),
        };
        let modes = [(false, "prepared"), (true, "text")].into_iter();
        for (is_prepared, _) in modes.filter(|(_, other)| head[2] != *other) {
            let prefix = format!("row{}_", rows.len());
            let messages = messages.replace('%', &prefix);
            rows.push(Row {
                marker: marker.replace('%', &prefix),
                label,
                prefix,
                fenced: head[0].parse().unwrap(),
                unfenced: unfenced.parse().unwrap(),
                is_prepared,
                login: head[3].to_owned(),
                messages: messages.split(" / ").map(str::to_owned).collect(),
            });
        }
    }
    rows
}
