//! The schedules of `lockd once`, under a shifted clock, and the machine that goes last.

use std::process::Command;

use jiff::Timestamp;

use crate::cli_support::{Process, Said};
use crate::nodes::Nodes;

/// Starts a script in which `$L` is lockd.
fn start(nodes: &Nodes, script: &str) -> Process {
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(nodes.root());
    shell.env("L", env!("CARGO_BIN_EXE_lockd")).env("TZ", "UTC");
    shell.env("LOCKD_CONFIG", &nodes.layout.clients[0]);
    Process::start(shell)
}

/// Runs a command at this UTC time of January 2035, whose first day is a Monday.
fn at(nodes: &Nodes, day_and_time: &str, command: &str) -> Said {
    let time: Timestamp = format!("2035-01-{day_and_time}Z").parse().unwrap();
    let offset = time.as_second() - Timestamp::now().as_second();
    let script = format!("faketime -m --exclude-monotonic -f {offset:+} {command}");
    Said::of(start(nodes, &script).wait())
}

/// Checks for each start whether it runs the job, and the one line that it prints, if any.
fn check_starts(nodes: &Nodes, command: &str, starts: &[(&str, bool, &str)]) {
    for &(time, runs, message) in starts {
        let said = at(nodes, time, &format!("{command} -- echo ran"));
        assert_eq!(
            (said.code, said.out == "ran\n"),
            (0, runs),
            "{time}: {}",
            said.err
        );
        match message {
            "" => assert_eq!(said.err, "", "{time}"),
            _ => assert!(said.one_line(0).contains(message), "{time}: {}", said.err),
        }
    }
}

#[test]
fn a_calendar_runs_each_tick_once_and_names_late_and_missed_ones() {
    let nodes = &Nodes::started_with(1);
    let once = "$L once job --cron '0 3 * * mon-fri' --timezone Europe/Berlin";
    let starts = [
        ("01 22:00", true, ""),
        ("02 01:59:40", true, ""),
        ("02 01:59:41", false, ""),
        ("02 02:47", false, "--again"),
        ("03 02:20", true, "late for 2035-01-03 03:00 Europe/Berlin"),
        (
            "08 02:00",
            true,
            "missed 2035-01-04 03:00, 2035-01-05 03:00 Europe/Berlin;",
        ),
    ];
    check_starts(nodes, once, &starts);
    check_starts(nodes, &format!("{once} --again"), &[("08 09:00", true, "")]);
    let shown = at(nodes, "08 10:00", "$L runs job").out;
    assert!(
        shown.contains("overdue after 2035-01-09 02:10 UTC"),
        "{shown}"
    );
    assert_eq!(at(nodes, "09 02:08", "$L runs --check").code, 0);
    assert_eq!(at(nodes, "09 02:11", "$L runs --check").code, 1);

    let in_own_zone = "$L once job --cron '0 3 * * mon-fri'";
    let in_berlin = format!("env TZ=Europe/Berlin {in_own_zone} --late 1h");
    check_starts(nodes, &in_berlin, &[("09 02:30", true, "")]);
    check_starts(
        nodes,
        in_own_zone,
        &[("09 03:00", true, "had another schedule")],
    );
}

#[test]
fn a_skipped_start_far_from_its_tick_names_the_time_zone() {
    let nodes = &Nodes::started_with(1);
    // The scheduler follows UTC, as Debian's cron does in spite of the crontab's TZ.
    let once = "env TZ=America/New_York $L once job --cron '0 9-17 * * *'";
    let starts = [
        ("01 17:00", true, ""),
        ("01 17:05", false, "has succeeded; to repeat"),
        ("02 09:00", true, "has missed"),
        ("02 10:00", false, "the time zone"),
    ];
    check_starts(nodes, &format!("{once} --late 1d"), &starts);
    check_starts(nodes, once, &[("02 11:00", false, "the time zone")]);
    let mended = once.replace("job", "mended --timezone UTC");
    check_starts(
        nodes,
        &mended,
        &[("02 09:00", true, ""), ("02 10:00", true, "")],
    );
}

#[test]
fn a_line_with_its_own_name_is_overdue_although_the_other_line_has_run() {
    let nodes = &Nodes::started_with(1);
    let lines = crate::jobs::manual::blocks("crontab")[1].lines();
    for (line, time) in lines.zip(["05 08:30", "07 10:00"]) {
        let (_, words) = line.split_once("lockd").unwrap();
        let (flags, _) = words.split_once(" -- ").unwrap();
        check_starts(nodes, &format!("$L {flags}"), &[(time, true, "")]);
    }
    assert_eq!(at(nodes, "08 08:00", "$L runs --check").code, 0);
    let Said { code, out, .. } = at(nodes, "08 09:00", "$L runs --check");
    assert!(code == 1 && out.contains("digest-weekdays"), "{out}");
}

#[test]
fn an_interval_warns_of_a_run_close_to_a_success() {
    let nodes = &Nodes::started_with(1);
    let once = "$L once job --every 1d";
    let starts = [
        ("01 04:00", true, ""),
        ("02 03:00", true, ""),
        ("02 03:04", false, "--again"),
        ("02 03:22", true, "within half an interval"),
    ];
    check_starts(nodes, once, &starts);
    check_starts(nodes, &format!("{once} --again"), &[("02 05:00", true, "")]);
}

#[test]
fn a_wrong_schedule_is_refused_before_the_cell_is_asked() {
    let nodes = Nodes::of(1);
    for (flags, advice) in [
        ("", "--cron '0 3 * * *'"),
        ("--cron 0 3 * * *", "in quotes"),
        ("--cron '0 3 30 2 *'", "never comes"),
        ("--cron @daily", "TZ=\"Europe/Berln\" is no known time zone"),
        ("--cron @daily --timezone Berlin", "Europe/Berlin"),
        ("--cron @daily --late 0s", "more than 0"),
        ("--cron @daily --late 5M", "`m` for minutes"),
        ("--cron @daily --every 1d", "cannot be used with"),
        ("--cron @daily --overdue-after 2d", "and --late"),
        ("--every 1d --late 1h", "cannot be used with"),
        ("--every 1d --timezone UTC", "cannot be used with"),
    ] {
        let script = format!("TZ=Europe/Berln $L once job {flags} -- true");
        let said = Said::of(start(&nodes, &script).wait());
        assert!(said.one_line(2).contains(advice), "{flags}: {}", said.err);
    }
}

#[test]
fn a_machine_without_the_program_goes_last_but_records_a_general_failure() {
    let nodes = &Nodes::started_with(1);
    let run = |script: &str| Said::of(start(nodes, script).wait());
    let [beside_healthy, alone] = ["shared", "alone"].map(|name| {
        let mut broken = start(nodes, &format!("$L once {name} --every 1d -- ./missing"));
        assert!(broken.error_line().contains("lets other machines go first"));
        broken
    });
    let healthy = run("$L once shared --every 1d -- echo ran");
    assert_eq!((healthy.out.as_str(), healthy.err.as_str()), ("ran\n", ""));
    assert_eq!(Said::of(beside_healthy.wait()).code, 0);
    for by_hand in [
        "$L once again --every 1d --again -- ./missing 2>&1",
        "script -qec '$L once typed --every 1d -- ./missing' /dev/null",
    ] {
        let Said { code, out, .. } = run(by_hand);
        assert_eq!((code, out.contains("go first")), (127, false), "{out}");
    }
    assert_eq!(Said::of(alone.wait()).code, 127);
    assert!(run("$L runs alone").out.contains("failed (exit code 127)"));
}
