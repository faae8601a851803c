//! Follows the Kubernetes page from an empty database to a fenced write of the example's CronJob.
//! Needs the program `gateway` beside `lockd`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use lockd_testbed::{Server, postgres};
use serde_json::{Value, json};
use yaml_rust2::{Yaml, YamlLoader};

use super::{CLIENT, Cluster, GATEWAY, NETWORK, command, documented, documented_commands};
use super::{list, mount, search_path, start_pod, store_secrets, text};
use crate::cli_support::{Process, Said, wait_until};

/// Stands in for `kubectl`. Stores secrets as `secrets/NAME/KEY`, and refuses a repeated key.
const KUBECTL: &str = r#"
    kubectl() {
        case "$*" in
        'apply -f -') cat >>secrets.yaml ;;
        'apply -f '*) { echo ---; cat "$3"; } >>objects.yaml ;;
        'create job '*' --from=cronjob/nightly --dry-run=client -o json') cat job.json ;;
        'create -f -') cat ;;
        'create secret generic '*)
            mkdir -p "secrets/$4"
            for source in "${@:5}"; do
                value=${source#*=}
                case $source in
                --from-literal=*) printf %s "${value#*=}" >"secrets/$4/${value%%=*}" ;;
                *)  files=$(find "$value" -maxdepth 1 -type f)
                    for file in $files; do cat "$file" >"secrets/$4/${file##*/}"; done ;;
                esac
            done ;;
        esac
    }
    set -o noclobber
"#;

const DATABASE: &str = r"
    create database shop;
    \connect shop
    create table runs (token bigint);
    create role fence_admin login createrole password 'admin-password';
    grant create on database shop to fence_admin;
    grant pg_signal_backend, pg_read_all_stats to fence_admin with admin option;
    create role nightly login password 'job-password';
    grant insert on runs to nightly;";

/// The user's program. It prints its URL, so that the test can use that login too late.
const JOB: &str = r#"#!/bin/sh
printf %s "$DATABASE_URL"
exec psql -Xq "$DATABASE_URL" --command "insert into runs values (${LOCKD_TOKEN:-0})"
"#;

#[test]
fn the_page_reaches_a_fenced_write_with_the_rendered_manifests() {
    follow_page("sed -s '1i ---' deploy/kubernetes/{*,examples/install}.yaml");
}

#[test]
#[ignore = "needs helm on the PATH"]
fn the_page_reaches_a_fenced_write_with_the_chart() {
    follow_page(r#"command helm template "${@:2}""#);
}

/// `render` stands in for `helm install`, and prints the chart's objects.
fn follow_page(render: &str) {
    let cluster = Cluster::new();
    let dir = cluster.dir.path();
    let database = start_database(dir);
    let _route = route_to(&cluster, &database);
    let objects = run_commands(dir, render);
    let spec_of = |kind: &str, name: &str| {
        let is_it = |it: &&Yaml| {
            it["kind"].as_str() == Some(kind) && it["metadata"]["name"].as_str() == Some(name)
        };
        &objects.iter().find(is_it).expect(name)["spec"]
    };

    // Helm runs this Job before any node, and before cert-manager could issue the identity.
    let install = &spec_of("Job", "lockd-install")["template"]["spec"];
    let mounts = mount(dir, "install", install);
    shell(dir, "rm install/config/{cert,key}.pem");
    let install = |flags: &[&str]| {
        let mut command = contained(&cluster, CLIENT, &install["containers"][0], &mounts);
        command.args(flags).stdin(Stdio::null());
        command
    };
    let stop = Said::of(Process::start(install(&[])).wait());
    assert!(
        stop.err.contains("gateway.backupsPrepared=true"),
        "{}",
        stop.err
    );
    succeed(install(&["--backups-prepared"]));

    let nodes = &spec_of("StatefulSet", "lockd")["template"]["spec"];
    let _nodes = [1, 2, 3].map(|node| start_pod(&cluster, node, nodes));
    let _gateway = start_gateway(&cluster, spec_of("Deployment", "lockd-gateway"));
    // Each upgrade runs the Job again.
    succeed(install(&[]));

    let job = &spec_of("CronJob", "nightly")["jobTemplate"]["spec"];
    let pod = &job["template"]["spec"];
    assert_eq!(job["backoffLimit"].as_i64(), Some(0));
    assert_eq!(text(&pod["restartPolicy"]), "Never");
    assert_fenced(&cluster, pod);
    assert_eq!(
        query(dir, &database, "shop", "select token > 0 from runs"),
        "t\nt\n"
    );
}

/// Runs the page's commands, and returns the objects that they create, except the secrets.
fn run_commands(dir: &Path, render: &str) -> Vec<Yaml> {
    let mut config = documented("toml").next().unwrap().to_owned();
    if !Path::new("/proc/net/if_inet6").exists() {
        config = config.replace("[::]", "0.0.0.0");
    }
    fs::write(dir.join("gateway.toml"), config).unwrap();
    let helm = format!("helm() {{ {render} >>objects.yaml; }}");
    shell(dir, &[KUBECTL, &helm, &documented_commands()].join("\n"));
    let read = |name| fs::read_to_string(dir.join(name)).unwrap();
    store_secrets(dir, &read("secrets.yaml"));
    YamlLoader::load_from_str(&read("objects.yaml")).unwrap()
}

fn start_gateway(cluster: &Cluster, deployment: &Yaml) -> Process {
    let pod = &deployment["template"]["spec"];
    let container = &pod["containers"][0];
    let mut mounts = mount(cluster.dir.path(), "gateway", pod);
    // The test's own directory may be below `/tmp`, so that path cannot be replaced.
    mounts.retain(|(there, _)| there != "/tmp");
    let mut gateway = Process::start(contained(cluster, GATEWAY, container, &mounts));
    assert!(gateway.line().starts_with("listening on "));
    let port = container["ports"][1]["containerPort"].as_i64().unwrap();
    let address = format!("{NETWORK}.{GATEWAY}:{port}");
    wait_until("the gateway is ready", || {
        cluster.probe_at(&address, &container["readinessProbe"])
    });
    gateway
}

/// Runs the CronJob's pod twice, and repeats its run. Then runs its program with an ended login and
/// without a lock.
fn assert_fenced(cluster: &Cluster, pod: &Yaml) {
    let dir = cluster.dir.path();
    let program = dir.join("program");
    // A shell writes the script: a file that this process has had open could still be busy.
    shell(dir, &format!("cat >program <<'END'\n{JOB}END"));
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let (init, container) = (&pod["initContainers"][0], &pod["containers"][0]);
    let source = text(&init["command"][1]);
    assert!(include_str!("../../../../../deploy/Containerfile").contains(&format!(" {source}\n")));
    let mut paths = mount(dir, "nightly", pod);
    paths.push(("/app/nightly".into(), program.display().to_string()));
    paths.push((source.into(), env!("CARGO_BIN_EXE_lockd").into()));
    // No tick may begin between the starts below.
    let far_hour = (jiff::Timestamp::now().as_second() / 3600 + 12) % 24;
    paths.push(("0 3 * * *".into(), format!("0 {far_hour} * * *")));

    let repeated = repeated(dir, pod);
    let run = |container| succeed(contained(cluster, CLIENT, container, &paths));
    run(init);
    let first = run(container);
    assert!(first.out.starts_with("postgres://lk~"), "{}", first.out);
    assert_eq!(run(container).out, "", "the tick is served");
    let again = run(&repeated["containers"][0]);
    assert!(again.out.starts_with("postgres://lk~"), "{}", again.err);

    let plain = variable(dir, &container["env"][1], &paths);
    for (url, refusal) in [(first.out, "FN001"), (plain, "FN002")] {
        let mut job = Command::new(&program);
        job.env("DATABASE_URL", url).env("PATH", path_with_psql());
        let said = Said::of(Process::start(cluster.within(CLIENT, &job)).wait());
        assert!(said.err.contains(refusal), "{}", said.err);
    }
}

/// Returns the pod that the page's recipe for repeating a run creates.
fn repeated(dir: &Path, pod: &Yaml) -> Yaml {
    let job = json!({ "spec": { "template": { "spec": to_json(pod) } } });
    fs::write(dir.join("job.json"), format!("{job:#}")).unwrap();
    let recipe = documented("console").find(|it| it.contains("--again"));
    let recipe = recipe.unwrap().trim_start_matches("$ ");
    let created = shell(dir, &format!("{KUBECTL}{recipe}"));
    YamlLoader::load_from_str(&created).unwrap()[0]["spec"]["template"]["spec"].clone()
}

fn to_json(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::Hash(map) => map
            .iter()
            .map(|(key, it)| (text(key), to_json(it)))
            .collect(),
        Yaml::Array(items) => items.iter().map(to_json).collect(),
        Yaml::Integer(number) => json!(number),
        Yaml::Boolean(flag) => json!(flag),
        other => json!(text(other)),
    }
}

/// Builds a container's command on a host of the cluster, with its variables.
fn contained(cluster: &Cluster, host: u8, container: &Yaml, paths: &[(String, String)]) -> Command {
    let mut replacements = paths.to_vec();
    let mut process = Command::new("env");
    process
        .env("PATH", path_with_psql())
        .env_remove("LOCKD_CONFIG");
    for entry in list(&container["env"]) {
        let (name, value) = (
            text(&entry["name"]),
            variable(cluster.dir.path(), entry, paths),
        );
        process.env(name, &value);
        replacements.push((format!("$({name})"), value));
    }
    process.args(command(container, &replacements));
    cluster.within(host, &process)
}

/// Reads a container's variable from its secret, with its paths mapped to local ones.
fn variable(dir: &Path, entry: &Yaml, paths: &[(String, String)]) -> String {
    let from = &entry["valueFrom"]["secretKeyRef"];
    let file = format!("secrets/{}/{}", text(&from["name"]), text(&from["key"]));
    let value = fs::read_to_string(dir.join(&file)).expect(&file);
    paths
        .iter()
        .fold(value, |value, (there, here)| value.replace(there, here))
}

/// Starts a server that requires TLS and passwords, and writes `database-ca.pem`.
fn start_database(dir: &Path) -> Server {
    let certified = rcgen::generate_simple_self_signed(["db.example".to_owned()]).unwrap();
    fs::write(dir.join("database-ca.pem"), certified.cert.pem()).unwrap();
    let users = "fence_admin,fence_gateway,nightly";
    let options = postgres::Options {
        settings: vec!["ssl = on".into(), "shared_buffers = 16MB".into()],
        access: vec![
            format!("hostssl shop {users} all scram-sha-256"),
            format!("host all {users} all reject"),
        ],
        files: vec![
            ("server.crt", certified.cert.pem().into()),
            ("server.key", certified.signing_key.serialize_pem().into()),
        ],
        ..Default::default()
    };
    let server = postgres::start(&options).unwrap();
    query(dir, &server, "postgres", DATABASE);
    server
}

/// Forwards `db.example:5432` to the server, which is outside the cluster's network namespace.
fn route_to(cluster: &Cluster, server: &Server) -> [Process; 2] {
    let dir = cluster.dir.path();
    let forward = |name: &str, from: &str, to: &str| {
        let config = format!("listen db\n bind {from}\n server db {to}\n");
        fs::write(dir.join(name), config).unwrap();
        let mut haproxy = Command::new("haproxy");
        haproxy
            .args(["-db", "-q", "-n", "100", "-f"])
            .arg(dir.join(name));
        haproxy.env("PATH", format!("{}:/usr/sbin", search_path()));
        haproxy
    };
    let socket = format!("unix@{}", dir.join("database").display());
    let inside = forward("inside.cfg", "db.example:5432", &socket);
    let outside = forward(
        "outside.cfg",
        &socket,
        &format!("127.0.0.1:{}", server.port()),
    );
    let route = [cluster.machine.enter(&inside), outside].map(Process::start);
    let mut ready = Command::new(postgres::programs().unwrap().join("pg_isready"));
    ready.args(["--host=db.example", "--port=5432"]);
    wait_until("the pods reach the database", || {
        Process::start(cluster.within(CLIENT, &ready))
            .wait()
            .status
            .success()
    });
    route
}

fn query(dir: &Path, server: &Server, database: &str, sql: &str) -> String {
    let url = server.url("postgres", database);
    shell(
        dir,
        &format!("psql -XqAt -v ON_ERROR_STOP=1 '{url}' <<'END'\n{sql}\nEND"),
    )
}

fn shell(dir: &Path, script: &str) -> String {
    let mut bash = Command::new("bash");
    bash.args(["-eo", "pipefail", "-c", script])
        .current_dir(dir);
    bash.env("PATH", path_with_psql()).env("HOME", dir);
    succeed(bash).out
}

#[track_caller]
fn succeed(mut command: Command) -> Said {
    let name = format!("{:?}", command.get_args());
    command.stdin(Stdio::null());
    let said = Said::of(Process::start(command).wait());
    assert_eq!(said.code, 0, "{name}: {}{}", said.out, said.err);
    said
}

fn path_with_psql() -> String {
    format!(
        "{}:{}",
        search_path(),
        postgres::programs().unwrap().display()
    )
}
