//! The flag `--login` of `lockd lock`: its user names, and the mistakes that it refuses.

use super::cell_said;
use crate::cli_support::Cell;

#[test]
fn pgoptions_is_refused_before_any_lock_and_the_error_names_login() {
    let cell = Cell::start();
    let token = || {
        let said = cell.run(&["lock", "a", "--", "printenv", "LOCKD_TOKEN"]);
        said.out.trim().parse::<u64>().expect("a token")
    };
    let before = token();
    for words in [&["lock", "a"][..], &["once", "a", "--every=1d"]] {
        let said = cell.run(&[words, &["--pgoptions", "--", "echo", "ran"]].concat());
        assert!(said.one_line(2).contains("use --login"), "{}", said.err);
        assert_eq!(said.out, "");
        let help = cell.run(&["help", words[0]]).out;
        assert!(help.contains("--login") && !help.contains("pgoptions"));
    }
    assert_eq!(token(), before + 1);
    let own = cell.run(&["lock", "a", "--", "sh", "-c", "echo $0", "--pgoptions"]);
    assert_eq!(own.out, "--pgoptions\n", "{}", own.err);
}

#[test]
fn login_puts_the_locks_of_nested_commands_in_front_of_each_user() {
    let cell = Cell::start();
    let mut command = cell.command(&["lock", "a", "b/1", "--login=URL", "--login=URL"]);
    command.args([
        "--login=NAME",
        "--login-optional",
        "--",
        env!("CARGO_BIN_EXE_lockd"),
    ]);
    command.args([
        "lock",
        "c",
        "--permits=2",
        "--login=URL",
        "--login-optional",
        "--",
    ]);
    command.args(["printenv", "URL", "NAME", "LOCKD_TOKEN"]);
    command.env("URL", "postgres://app:secret@db/shop");
    command.env("NAME", "app");
    let said = cell_said(command);
    assert_eq!(said.code, 0, "{}", said.err);
    let lines = Vec::from_iter(said.out.lines());
    let token: u64 = lines[2].parse().expect("a token");
    let name = format!("lk~{}~a~lk~{}~b.2F1~app", token - 2, token - 1);
    let url = format!("postgres://lk~{token}~c.230~{name}:secret@db/shop");
    assert_eq!(lines[..2], [url, name]);
}

#[test]
fn an_unusable_login_is_a_usage_error_before_the_cell_is_asked() {
    let long = "n".repeat(90);
    for (flags, value, problem) in [
        (["a", "--login=UNSET"], "app", "UNSET is not set"),
        (["a", "--login=mysql://a:s3cret@db"], "app", "not its value"),
        (["a", "--login=PGPASSWORD"], "app", "is a password"),
        (["a", "--try"], "postgres://:s3cret@db", "no user"),
        (["a", "--try"], "app:s3cret", "cannot find the user"),
        (["a", "--try"], "s3cret\r", "ends with a carriage return"),
        (["a", "--try"], "s3cret ", "ends with a space"),
        (["a", "--try"], " a://b:s3cret@c", "begins with a space"),
        (["a", "--try"], "'s3cret'", "begins with a quote"),
        (["a", "--try"], "\"user=s3cret\"\r", "quote and ends with"),
        (["a", "--try"], "password='s3cret'", "no user"),
        (["a", "--shared"], "app", "shared"),
        ([long.as_str(), "--try"], "app", "96 bytes"),
    ] {
        let mut command = crate::cli_support::lockd(&["lock", "--config=/nonexistent"]);
        command.args(flags).args(["--login=URL", "--", "true"]);
        command.env("URL", value);
        let said = cell_said(command);
        assert!(said.one_line(2).contains(problem), "{}", said.err);
        assert!(!said.err.contains("s3cret"), "{}", said.err);
    }
}

#[test]
fn a_login_without_room_for_long_tokens_runs_with_a_warning() {
    let cell = Cell::start();
    // With a token of 15 digits, the prefix of a lock with one letter has 21 bytes.
    for (outer, bytes, warns) in [
        ("", 75, false),
        ("", 76, true),
        ("lk~1~b~", 54, false),
        ("lk~1~b~", 55, true),
    ] {
        let mut command =
            cell.command(&["lock", "a", "--login=URL", "--login-optional", "--", "true"]);
        let user = "u".repeat(bytes);
        command.env("URL", format!("db:pg://{outer}{user}:s3cret@db/shop\r"));
        let said = cell_said(command);
        assert_eq!(said.code, 0, "{}", said.err);
        assert_eq!(said.err.contains("15 digits"), warns, "{}", said.err);
        assert!(said.err.contains("a carriage return"), "{}", said.err);
        assert!(!said.err.contains("s3cret"), "{}", said.err);
    }
}

#[test]
fn a_login_that_the_shell_has_expanded_is_refused() {
    let cell = Cell::start();
    let url = "postgres://app:s3cret@db/shop";
    for (value, arguments, code) in [
        (url, &[url][..], 2),
        (url, &["--url=postgres://app:s3cret@db/shop?a=b"], 2),
        ("user=app password=s3cret", &["user=app password=s3cret"], 2),
        ("app", &["-U", "app"], 2),
        ("app", &["-uapp"], 2),
        ("app", &["-user=app"], 2),
        ("app", &["--username", "app"], 2),
        ("app", &["-c", "mariadb --user='app'; exit"], 2),
        ("app", &["postgres://app@db/shop"], 2),
        ("app", &["--url=mysql://app:s3cret@db/shop"], 2),
        ("app", &["app:s3cret@tcp(db)/shop"], 2),
        ("app", &["host=db user='app' password=s3cret"], 2),
        ("app", &["jdbc:mysql://db/?user=app&password=s3cret"], 2),
        ("app", &["-Dspring.datasource.username=app"], 2),
        ("app", &["http://app:8080/", "app@host:file"], 0),
        (url, &["-c", "psql \"$URL\""], 0),
        ("app", &["app", "--database", "app", "-U", "apple"], 0),
    ] {
        let mut command =
            cell.command(&["lock", "a", "--login=URL", "--login-optional", "--", "true"]);
        command.args(arguments).env("URL", value);
        let said = cell_said(command);
        assert_eq!(said.code, code, "{arguments:?}: {}", said.err);
        assert_eq!(said.err.contains("read the variable"), code == 2);
        assert!(!said.err.contains("s3cret"), "{}", said.err);
    }
}
