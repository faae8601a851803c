//! `gateway dev --background` and `gateway drill`, with `psql` under `lockd lock` as the job.

use gateway_fixtures::jobs;
use gateway_fixtures::trial::{LOCK, Row, Trial, rows};
use lockd_testbed::postgres;

const START: &str = r#"gateway dev --postgres "$DIRECT" --listen 127.0.0.1:0 --background"#;
const INSERT: &str = "-c 'insert into notes values (1)'";

/// The script `holder.sh`, which runs its arguments with the lock's ticket as a start-up ticket.
const HOLDER: &str = r#"PGOPTIONS="-c fence.ticket=$LOCKD_TICKET" exec "$@""#;

/// The table and the routines of one row of `drill.txt`.
const OBJECTS: &str = "
    create table %t (n int); insert into %t values (1); create sequence %q;
    create function %f() returns int language sql as 'insert into %t values (1) returning n';
    create view %v as select %f();
    create procedure %p(fails bool = false) language plpgsql
      as 'begin perform %f(); if fails then commit; raise ''failed''; end if; end';";

fn start() -> Trial {
    let server = postgres::start(&Default::default()).unwrap();
    let direct = server.url("postgres", "postgres");
    let trial = Trial::start(server, direct, START);
    std::fs::write(trial.directory.path().join("holder.sh"), HOLDER).unwrap();
    let schema = "create table notes (n int); create table beats (n int); \
                  create function note() returns void language sql \
                  as 'insert into notes values (1)'";
    trial.expect(&format!(r#"psql $FENCED -c "{schema}""#), 0, "CREATE");
    trial
}

#[track_caller]
fn expect_rows(trial: &Trial, count: u32) {
    let query = "psql $DIRECT -c 'delete from notes'";
    trial.expect(query, 0, &format!("DELETE {count}\n"));
}

/// Builds the shell command that runs a row. It may fail.
fn command(row: &Row) -> String {
    let login = match row.login.as_str() {
        "options" => "$FENCED?options=-c%20fence.ticket%3D$LOCKD_TICKET",
        "login" => "$LOGIN",
        "other" => "$OTHER_LOGIN",
        _ => "$FENCED",
    };
    let (client, parameter) = match row.is_prepared {
        true => ("pgbench -n -t 1 -M prepared -f - -D", ":ticket"),
        false => ("psql -Xq -v", ":'ticket'"),
    };
    let present = format!("select set_config('fence.ticket', {parameter}, true)");
    let mut script = String::new();
    for message in &row.messages {
        let message = message.replace("TICKET", "$LOCKD_TICKET");
        script += &message
            .replace("OTHER", "$OTHER")
            .replace("PRESENT", &present);
        script += if message.starts_with('\\') {
            "\n"
        } else {
            ";\n"
        };
    }
    format!("{client} ticket=$LOCKD_TICKET \"{login}\" >/dev/null <<END\n{script}END\n")
}

#[test]
fn the_drill_accounts_for_every_write() {
    let (trial, all) = (start(), rows(include_str!("drill.txt")));
    let write = |name, text: String| std::fs::write(trial.directory.path().join(name), text);
    let objects = all.iter().map(|row| OBJECTS.replace('%', &row.prefix));
    write("schema.sql", objects.collect()).unwrap();
    trial.expect("psql $DIRECT -q1 -v ON_ERROR_STOP=1 -f schema.sql", 0, "");
    let mut right = all.clone();
    right.retain(|row| row.unfenced == 0);
    for rows in [all, right] {
        let commands: String = rows.iter().map(command).collect();
        let job = format!("psql $LOGIN {INSERT} || exit\n{commands}true");
        write("job.sh", job).unwrap();
        trial.expect_findings("sh job.sh", &rows);
    }
}

#[test]
fn faulty_jobs_do_not_pass_and_their_twins_do() {
    let server = postgres::start(&Default::default()).unwrap();
    let (port, direct) = (server.port(), server.url("postgres", "shop"));
    let start = format!("createdb -h 127.0.0.1 -p {port} -U postgres shop; {START}");
    let trial = Trial::start(server, direct, &start);
    jobs::expect_verdicts(&trial, port, "alter role all set track_activities = off");
}

#[test]
fn the_verdict_agrees_with_the_data() {
    let trial = start();
    let fenced = format!("{LOCK} -- sh holder.sh psql $FENCED");
    let plain = format!("{LOCK} -- psql $FENCED {INSERT}");
    let beat = "psql $FENCED -c 'insert into beats values (1)'";
    let with_beats = format!(
        r#"{LOCK} -- sh holder.sh sh -c "(unset PGOPTIONS; {beat}); psql $FENCED {INSERT}""#
    );
    for (arguments, code, verdict, rows) in [
        (
            format!("--skip 1 -- {fenced} {INSERT} {INSERT}"),
            0,
            "Only this one write was tested",
            1,
        ),
        (format!("--once -- {plain}"), 1, "the database accepted", 1),
        (format!("-- {plain}"), 1, "NOT FENCED: 1 of 1 write ", 1),
        (
            format!("--allow ticket -- {with_beats}"),
            1,
            "without the ticket: 2 x insert into beats\ndrill:   remedy: use a login",
            1,
        ),
        (
            format!("--allow beats -- {with_beats}"),
            0,
            "REFUSED: insert into notes had no effect",
            1,
        ),
        // The job writes before and after it holds the lock.
        (
            format!(r#"--allow beats -- sh -c "{beat}; {fenced} {INSERT}; {beat}""#),
            0,
            "the 1 write of a run without a pause had the ticket",
            1,
        ),
        (
            format!(r#"--once -- sh -c "{beat}; {fenced} {INSERT}; {beat}; sleep 1h &""#),
            0,
            "Only this one write was tested",
            0,
        ),
        (
            format!("-- {fenced} -c 'reindex table notes'"),
            0,
            "REFUSED: reindex table notes had no effect",
            0,
        ),
        // The job repeats its refused write without the ticket.
        (
            format!(r#"-- sh -c "{fenced} {INSERT} || psql $FENCED {INSERT}""#),
            1,
            "later ones were not: insert into notes",
            2,
        ),
        (
            format!("-- {fenced} -c 'select note()'"),
            0,
            "REFUSED: select note had no effect",
            1,
        ),
        (
            format!("-- {fenced} -c begin -c 'select note()' -c commit"),
            0,
            "REFUSED: select note had no effect",
            1,
        ),
    ] {
        trial.expect(&format!("gateway drill job {arguments}"), code, verdict);
        expect_rows(&trial, rows);
    }
}

#[test]
fn a_line_with_once_is_drilled_unchanged() {
    let trial = start();
    let once = |name: &str, script: &str| {
        let flags = "--every 1d --at-most 2h --login LOGIN";
        format!("env LOGIN=$FENCED lockd once {name} {flags} -- sh -c '{script}'")
    };
    let drill = |script: &str| format!("gateway drill job -- {}", once("job", script));
    let fenced = r#"psql $LOGIN -c "insert into notes values (1)""#;
    let unfenced = r#"psql $FENCED -c "insert into beats values (1)""#;
    let (refused, finding) = ("REFUSED: insert into notes", "NOT FENCED: 1 of 2 writes");

    // The user has just tried the line, so its tick is served.
    trial.expect(&once("job", fenced), 0, "INSERT");
    trial.expect(&drill(fenced), 0, refused);
    expect_rows(&trial, 2);
    trial.expect(&drill(&format!("{fenced} && {unfenced}")), 1, finding);
    trial.expect(&drill(unfenced), 1, "NOT FENCED: 1 of 1 write ");

    // A served step under another name must not hide its write.
    let step = once("step", unfenced);
    std::fs::write(trial.directory.path().join("step.sh"), &step).unwrap();
    trial.expect(&step, 114, "INSERT");
    trial.expect(&drill(&format!("{fenced} && sh step.sh")), 1, finding);

    // Neither a killed command nor an interrupted drill leaves the lock held.
    let stubborn = once("job", r#"trap "" TERM; touch began; sleep 1h"#);
    let begun = "until rm began; do kill -0 $! || exit; sleep 0.1; done 2>/dev/null";
    let killer = format!("{stubborn} & {begun}; kill -KILL $!");
    std::fs::write(trial.directory.path().join("killer.sh"), killer).unwrap();
    trial.expect("gateway drill job -- sh killer.sh", 1, "INCONCLUSIVE");
    let interrupt = format!("gateway drill job -- {stubborn} & {begun}; kill $!; wait $!");
    trial.expect(&interrupt, 1, "was interrupted");

    let elsewhere = drill(fenced).replace("--every", "--config real.toml --every");
    trial.expect(&elsewhere, 2, "leave --config out");

    let single = drill(fenced).replace("drill job", "drill job --once");
    trial.expect(&single, 0, refused);
    trial.expect(&once("job", fenced), 0, "INSERT");
}

#[test]
fn a_job_that_leaves_its_login_unused_gets_its_verdict() {
    let trial = start();
    let drill = format!("LOGIN=unused gateway drill job -- {LOCK} --login LOGIN --");
    for (job, code, verdict) in [
        ("psql $FENCED", 1, "NOT FENCED"),
        ("psql $DIRECT", 1, "connected to the gateway: let it use"),
        ("sh holder.sh psql $FENCED", 0, "left its --login unused"),
    ] {
        trial.expect(&format!("{drill} {job} {INSERT}"), code, verdict);
    }
}

#[test]
fn a_line_with_a_calendar_is_drilled_unchanged() {
    let trial = start();
    let once = "env LOGIN=$FENCED lockd once job --cron '0 3 * * *' --timezone Europe/Berlin \
                --late 20m --login LOGIN --";
    // This run serves the tick, and its failure would make the next run on this host wait.
    trial.expect(&format!("{once} sh -c 'exit 7'"), 7, "");
    let drill = format!(r#"gateway drill job -- {once} sh -c "psql \$LOGIN {INSERT}""#);
    let said = trial.expect(&drill, 0, "REFUSED: insert into notes");
    assert!(said.contains("the job gets no standard input"), "{said}");
    expect_rows(&trial, 1);

    let line = format!(r#"{once} sh -c "psql \$LOGIN {INSERT}; exit $1" 2>&1 | cat"#);
    std::fs::write(trial.directory.path().join("piped.sh"), line).unwrap();
    trial.expect(
        "gateway drill job -- sh piped.sh 3",
        1,
        "hides that exit code",
    );
    trial.expect("gateway drill job -- sh piped.sh 0", 0, "REFUSED");
}

#[test]
fn a_job_that_proves_nothing_does_not_pass() {
    let trial = start();
    let psql = format!("{LOCK} -- sh holder.sh psql");
    let script = |text: &str| format!(r#"job -- {LOCK} -- sh holder.sh sh -c "{text}""#);
    let bypassing = script(&format!("psql $DIRECT {INSERT}; psql $FENCED {INSERT}"));
    for (arguments, cause) in [
        (
            format!("job -- {psql} $DIRECT {INSERT}"),
            "None of its processes connected",
        ),
        (
            format!("job -- {psql} $FENCED -c 'table notes'"),
            "sent no write",
        ),
        (
            format!("job -- {psql} $FENCED -c 'table typo'"),
            "failed before it sent a write",
        ),
        (
            format!("other -- {psql} $FENCED {INSERT}"),
            "did not take \"other\"",
        ),
        (
            format!("job -- {LOCK} -- psql $FENCED -c 'delete from typo'"),
            "another reason",
        ),
        (
            format!(r#"job -- {psql} $DIRECT -c "\! psql $FENCED {INSERT}""#),
            "also connected",
        ),
        (
            format!(r#"job -- {LOCK} -- psql $FENCED -c "set fence.ticket = 'x'" {INSERT}"#),
            "FN005",
        ),
        ("job --timeout 1s -- sleep 1h".to_owned(), "still starting"),
        (bypassing.clone(), "2 logins bypassed the gateway"),
        (
            script(&format!("psql $FENCED {INSERT}; false")),
            "the job ended (exit status: 1). The drill may have missed writes",
        ),
        (
            script(&format!("mkdir done && psql $FENCED {INSERT}; true")),
            "wrote nothing",
        ),
    ] {
        let said = trial.expect(&format!("gateway drill {arguments}"), 1, cause);
        assert!(said.contains("INCONCLUSIVE"), "{said}");
    }
    let excused = format!("gateway drill --shared-database {bypassing}");
    trial.expect(&excused, 0, "REFUSED");
}

#[test]
fn a_job_that_never_ends_is_judged_up_to_the_timeout() {
    let trial = start();
    let drill = format!("gateway drill job --timeout 15s -- {LOCK} -- sh holder.sh sh -c");
    let write = format!("psql $FENCED {INSERT} || exit");
    let open = r"-c begin -c 'delete from beats' -c '\! sleep 1h'";
    // This job ignores SIGTERM, and so leaves its lock to expire before the next drill.
    let idle = format!(r#"{drill} "trap '' TERM; {write}; sleep 1h""#);
    // A scheduled job that runs beside the drill is not the drill's concern.
    let beside = format!(
        "lockd once other --every 1d -- sh -c 'touch began; exec sleep 1h' & trap 'kill $!' EXIT
         until [ -e began ]; do kill -0 $! || exit; sleep 0.1; done; {idle}"
    );
    let stopped = "a run up to --timeout had the ticket. The job was stopped at --timeout, and \
                   later steps were not checked";
    trial.expect(&beside, 0, stopped);
    let undecided = format!(r#"{drill} "{write}; PGOPTIONS= psql $FENCED {open}""#);
    trial.expect(&undecided, 1, "had no ticket so far: delete from beats");
    // The server continues a statement whose client has gone, and may commit it unseen.
    let running = format!(r#"{drill} "{write}; psql $FENCED -c 'select pg_sleep(3600)'""#);
    trial.expect(&running, 1, "was still running at the end");
    let lasting = drill.replace("--ttl 4s", "--ttl 1h");
    trial.expect(&format!(r#"{lasting} "{write}""#), 1, "`lockd agent`");
}

#[test]
fn a_scheduled_job_that_reaches_the_timeout_does_not_pass() {
    // The scheduled job's name need not be that of the drilled lock.
    let drill = format!(
        r#"gateway drill job --timeout 15s -- lockd once nightly --every 1d -- \
           {LOCK} -- sh holder.sh sh -c "psql $FENCED {INSERT} && sleep 1h""#
    );
    let said = start().expect(&drill, 1, "INCONCLUSIVE: the write was refused, but");
    assert!(said.contains("Raise --timeout"), "{said}");
}

#[test]
fn an_interrupted_drill_and_a_stopped_gateway_leave_nothing() {
    let trial = start();
    let interrupt = format!(
        r#"gateway drill job -- lockd lock job --ttl 1h -- sh holder.sh \
             sh -c "echo \$\$ >pid; exec psql $FENCED {INSERT}" 2>log &
           until grep -qs paused log; do kill -0 $! || exit; sleep 0.05; done
           timeout 60 psql $FENCED -c 'table notes' || echo 'a bystander was blocked'
           kill -INT $!; wait $!
           cat log; grep -s 'State:.[^Z]' /proc/$(cat pid)/status; rm log pid holder.sh"#
    );
    let said = trial.expect(&interrupt, 0, "was interrupted");
    assert!(
        !said.contains("State:") && !said.contains("blocked"),
        "{said}"
    );
    expect_rows(&trial, 0);

    trial.expect(START, 2, "already runs");
    let uninstall = r#"gateway dev --postgres "$DIRECT" --uninstall"#;
    trial.expect(uninstall, 2, "still runs");
    trial.expect("gateway dev --postgres ''", 2, "--postgres: the URL's host");
    trial.expect("gateway dev --postgres mysql://db", 2, "--postgres: ");
    trial.expect("gateway dev --stop", 0, "stopped");
    assert_eq!(std::fs::read_dir(&trial.directory).unwrap().count(), 0);
    trial.expect("gateway drill job -- true", 2, "no gateway runs");
    trial.expect(
        &format!("echo mine >client.toml; {START}"),
        2,
        "already has a client.toml",
    );
    trial.expect("gateway dev --stop; cat client.toml", 0, "mine");
}
