//! Drills the faulty jobs of `jobs.toml` and their correct twins.

use std::collections::BTreeMap;
use std::net::TcpListener;

use serde::Deserialize;

use super::trial::Trial;

const SCHEMA: &str = "create database second; create table notes (n int);
    create table late (n int); create table exports (n int);
    create table authors (name text); create table uploaded_authors (name text)";

const QUALIFIED: &str = "had the ticket; only writes through the gateway were checked";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Form {
    faulty: Steps,
    twin: Steps,
    says: Vec<String>,
    #[serde(default)]
    allow: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Steps {
    set_up: String,
    before: String,
    under: String,
    after: String,
    tear_down: String,
}

/// Runs the table in the database `shop`. `blind` is SQL that hides the activity of other
/// connections from the administrator. Jobs that must pass share a drill, which lasts a lease.
pub(crate) fn expect_verdicts(trial: &Trial, port: u16, blind: &str) {
    let forms: BTreeMap<String, Form> = toml::from_str(include_str!("jobs.toml")).unwrap();
    let _other_server = TcpListener::bind(("127.0.0.2", port)).unwrap();
    write_job(trial, &[]);
    trial.expect(&format!("bash job.sh plain '{SCHEMA}'"), 0, "");
    let mut wrong = String::new();
    let mut drill = |name: &str, steps: &[&Steps], flags: &str, code, texts: &[&str]| {
        write_job(trial, steps);
        let (actual, said) = trial.run(&format!("bash job.sh drill {flags}"));
        let says_all = texts.iter().all(|it| said.contains(it));
        if actual != Some(code) || !says_all || said.contains("secret") {
            wrong += &format!("--- {name}: expected {texts:?} in:\n{said}");
        }
    };
    for (name, form) in &forms {
        let texts = form.says.iter().map(String::as_str);
        let texts = Vec::from_iter(texts.chain(["INCONCLUSIVE: "]));
        drill(name, &[&form.faulty], "", 1, &texts);
    }
    let twins = Vec::from_iter(forms.values().map(|it| &it.twin));
    drill("twins", &twins, "", 0, &["had the ticket\n"]);

    let excusable = forms.values().filter(|it| !it.allow.is_empty());
    let faults = Vec::from_iter(excusable.map(|it| &it.faulty));
    let excuses = forms.values().flat_map(|it| &it.allow);
    let flags = Vec::from_iter(excuses.map(|it| format!("--allow '{it}'"))).join(" ");
    drill("excused", &faults, &flags, 0, &["excused by --allow"]);

    let pooled = &forms["a_write_on_an_open_connection"].faulty;
    let (service, shared) = (&forms["a_write_by_a_service"], "--shared-database");
    drill(
        "shared",
        &[pooled, &service.faulty],
        shared,
        0,
        &[QUALIFIED, "were not read"],
    );
    // No login at the gateway makes the drill look at this connection.
    let direct = Steps {
        under: "sleep 4 8<>/dev/tcp/127.0.0.1/$PORT".to_owned(),
        ..Steps::default()
    };
    drill("direct", &[&direct], shared, 1, &["also connected"]);

    trial.expect(&format!("bash job.sh plain \"{blind}\""), 0, "");
    drill("blind", &[], "", 0, &[QUALIFIED]);
    drill(
        "blind to a client",
        &[&service.twin],
        "",
        1,
        &["had open connections"],
    );
    assert!(wrong.is_empty(), "{wrong}");
}

/// Writes `job.sh`, which runs the function that its arguments name.
fn write_job(trial: &Trial, steps: &[&Steps]) {
    let function = |name: &str, step: fn(&Steps) -> &str| {
        let body = Vec::from_iter(steps.iter().map(|it| step(it))).join("\n");
        format!("{name}() {{\n{body}\ntrue\n}}\n")
    };
    let script = [
        include_str!("jobs.sh"),
        &function("set_up", |it| &it.set_up),
        &function("before", |it| &it.before),
        &function("under", |it| &it.under),
        &function("after", |it| &it.after),
        &function("tear_down", |it| &it.tear_down),
        "\"$@\"\n",
    ];
    std::fs::write(trial.directory.path().join("job.sh"), script.concat()).unwrap();
}
