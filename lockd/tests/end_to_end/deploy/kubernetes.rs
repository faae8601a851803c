//! Runs the pod commands of the Kubernetes manifests in `deploy/` in network namespaces, where a
//! restarted pod gets a new address.

mod cronjob;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use lockd::server::config::NodeConfig;
use lockd_testbed::cell::edit_config;
use lockd_testbed::manual::all_blocks;
use rustix::process::Signal;
use tempfile::TempDir;
use yaml_rust2::{Yaml, YamlLoader};

use crate::cli_support::{Process, Said, lockd, wait_until, with_config};
use crate::nodes::trouble::{Namespaces, wrap};

const PAGE: &str = include_str!("../../../../docs/operate/kubernetes.md");

/// Returns the Kubernetes page's code blocks in this language.
pub(crate) fn documented(language: &str) -> impl Iterator<Item = &'static str> {
    all_blocks(PAGE, language).into_iter()
}

/// Returns a script with the page's commands for the installation and the CronJob.
pub(crate) fn documented_commands() -> String {
    let (installation, _) = PAGE.split_once("### Long jobs").expect("a heading");
    let commands = all_blocks(installation, "console").concat();
    let link = concat!("ln -s '", env!("CARGO_MANIFEST_DIR"), "/../deploy' deploy");
    format!("{link}\n{commands}").replace("\n$ ", "\n")
}

/// Returns a `PATH` that begins with the programs under test.
pub(crate) fn search_path() -> String {
    let programs = Path::new(env!("CARGO_BIN_EXE_lockd")).parent();
    let programs = programs.expect("a directory").display();
    format!("{programs}:{}", std::env::var("PATH").unwrap_or_default())
}

/// Parses a Kubernetes manifest into its YAML documents.
fn manifest(name: &str) -> Vec<Yaml> {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/kubernetes");
    let text = std::fs::read_to_string(deploy.join(name)).expect("a manifest");
    YamlLoader::load_from_str(&text).expect("YAML")
}

/// Returns a container's command, with its paths mapped to local ones.
fn command(container: &Yaml, paths: &[(String, String)]) -> Vec<String> {
    let words = container["command"].as_vec().expect("a command").iter();
    let here = |word: &Yaml| {
        let word = word.as_str().expect("text").to_owned();
        let replaced = |word: String, (there, here): &(String, String)| word.replace(there, here);
        paths.iter().fold(word, replaced)
    };
    words.map(here).collect()
}

/// A network with three pods, a gateway and a client, each a separate host. Removed on drop.
struct Cluster {
    /// The namespaces of the simulated machine that hosts the pods.
    machine: Namespaces,
    dir: TempDir,
    /// The last byte of each pod's IP address.
    addresses: [u8; 3],
}

const NETWORK: &str = "10.244.0";

/// Sets up the network. `$1` is a hosts file that stands in for the cluster's DNS server.
const SET_UP: &str = r#"
    mount --bind "$1" /etc/hosts
    mount -t tmpfs lockd /run
    ip link add cluster type bridge
    ip link set cluster up
    ip address add 10.244.0.254/24 dev cluster
    for pod in 1 2 3 8 9; do
        ip netns add $pod
        ip link add pod$pod type veth peer name eth0 netns $pod
        ip link set pod$pod master cluster up
        ip -n $pod link set lo up
        ip -n $pod address add 10.244.0.$pod/24 dev eth0
        ip -n $pod link set eth0 up
    done
"#;

/// The number of the simulated host on which the client runs.
const CLIENT: u8 = 9;

/// The number of the simulated host on which the gateway runs.
const GATEWAY: u8 = 8;

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().expect("a directory");
        fs::write(dir.path().join("hosts"), "").expect("written");
        let hosts = dir.path().join("hosts");
        let hosts = hosts.to_str().expect("text");
        let cluster = Cluster {
            machine: Namespaces::set_up(&["--net", "--mount"], SET_UP, &[hosts]),
            dir,
            addresses: [1, 2, 3],
        };
        cluster.publish();
        cluster
    }

    /// Publishes the pods' names and addresses, as the headless service does.
    fn publish(&self) {
        let line = |(at, address)| format!("{NETWORK}.{address} lockd-{}.lockd\n", at + 1);
        let lines: String = self.addresses.iter().enumerate().map(line).collect();
        let lines = format!("{lines}{NETWORK}.{GATEWAY} lockd-gateway\n{NETWORK}.254 db.example\n");
        fs::write(self.dir.path().join("hosts"), lines).expect("written");
    }

    /// Wraps a command so that it runs in a pod.
    fn within(&self, pod: u8, command: &Command) -> Command {
        let mut entered = Command::new("ip");
        entered.args(["netns", "exec", &pod.to_string()]);
        self.machine.enter(&wrap(entered, command))
    }

    fn succeed(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]);
        let said = Said::of(Process::start(self.machine.enter(&shell)).wait());
        assert_eq!(said.code, 0, "{script}: {}", said.err);
    }

    /// Gives a stopped pod an address that was never used before.
    fn move_pod(&mut self, pod: u8) {
        let new = self.addresses.iter().max().expect("three") + 10;
        self.addresses[usize::from(pod) - 1] = new;
        self.succeed(&format!(
            "ip -n {pod} address flush dev eth0
             ip -n {pod} address add {NETWORK}.{new}/24 dev eth0"
        ));
        self.publish();
    }

    /// Whether a health probe of the manifest succeeds when sent as a kubelet sends it: from the
    /// machine, to the pod's address.
    fn probe(&self, pod: u8, probe: &Yaml) -> bool {
        let address = self.addresses[usize::from(pod) - 1];
        self.probe_at(&format!("{NETWORK}.{address}:9465"), probe)
    }

    fn probe_at(&self, address: &str, probe: &Yaml) -> bool {
        let path = probe["httpGet"]["path"].as_str().expect("a path");
        let url = format!("http://{address}{path}");
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--max-time", "5", &url]);
        Said::of(Process::start(self.machine.enter(&curl)).wait()).code == 0
    }
}

/// Runs `secrets.sh`, and applies its output.
fn apply_secrets(dir: &Path, arguments: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/kubernetes/secrets.sh");
    let mut command = Command::new(script);
    command.args(arguments.split(' ')).current_dir(dir);
    let said = Said::of(Process::start(command).wait());
    assert_eq!(said.code, 0, "{}", said.err);
    store_secrets(dir, &said.out);
}

/// Stores each item of these secrets as `secrets/NAME/KEY`, like `kubectl apply`.
fn store_secrets(dir: &Path, secrets: &str) {
    for secret in YamlLoader::load_from_str(secrets).expect("YAML") {
        let home = dir.join("secrets").join(text(&secret["metadata"]["name"]));
        fs::create_dir_all(&home).expect("a directory");
        for (key, value) in secret["data"].as_hash().expect("items") {
            let mut decode = Command::new("base64");
            decode.arg("-d").stdin(Stdio::piped());
            let mut decode = Process::start(decode);
            decode.write(text(value).as_bytes());
            fs::write(home.join(text(key)), decode.wait().stdout).expect("written");
        }
    }
}

fn text(value: &Yaml) -> &str {
    value.as_str().expect("text")
}

fn list(value: &Yaml) -> &[Yaml] {
    value.as_vec().map_or(&[], Vec::as_slice)
}

/// Makes a cell and its secrets as the documentation says.
fn make_cell(dir: &Path) {
    let names = [1, 2, 3].map(|node| format!("lockd-{node}.lockd:7400"));
    let mut init = lockd(&["init"]);
    init.arg(dir.join("cell"));
    names.iter().for_each(|name| {
        init.args(["--address", name]);
    });
    let said = Said::of(Process::start(init).wait());
    assert_eq!(said.code, 0, "{}", said.err);
    apply_secrets(dir, "credentials cell");
    apply_secrets(dir, "data cell/node-1 cell/node-2 cell/node-3");
}

/// Fills `place` with the files of a secret or a projected volume, like a kubelet.
fn project(dir: &Path, volume: &Yaml, place: &Path) {
    let _ = fs::remove_dir_all(place);
    fs::create_dir_all(place).expect("a directory");
    let sources = list(&volume["projected"]["sources"]).iter().chain([volume]);
    for secret in sources.map(|source| &source["secret"]) {
        let Some(name) = secret["name"].as_str().or(secret["secretName"].as_str()) else {
            continue;
        };
        let home = dir.join("secrets").join(name);
        for item in list(&secret["items"]) {
            let path = place.join(text(&item["path"]));
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::copy(home.join(text(&item["key"])), path).expect("an item of the secret");
        }
        if list(&secret["items"]).is_empty() {
            for file in fs::read_dir(home).into_iter().flatten().flatten() {
                fs::copy(file.path(), place.join(file.file_name())).expect("copied");
            }
        }
    }
}

/// Prepares the volumes of a pod. Returns each mount path with the directory that stands for it.
fn mount(dir: &Path, pod: &str, spec: &Yaml) -> Vec<(String, String)> {
    let place = |volume: &Yaml| dir.join(pod).join(text(&volume["name"]));
    for volume in list(&spec["volumes"]) {
        if volume["persistentVolumeClaim"].is_badvalue() {
            project(dir, volume, &place(volume));
        }
    }
    let mounts = containers(spec).flat_map(|container| list(&container["volumeMounts"]));
    let mounts = mounts.map(|mount| {
        let below = mount["subPathExpr"].as_str().unwrap_or_default();
        let here = place(mount).join(below.replace("$(POD)", pod));
        fs::create_dir_all(&here).expect("a directory");
        (
            text(&mount["mountPath"]).to_owned(),
            here.display().to_string(),
        )
    });
    BTreeMap::from_iter(mounts).into_iter().collect()
}

fn containers(spec: &Yaml) -> impl Iterator<Item = &Yaml> {
    list(&spec["initContainers"])
        .iter()
        .chain(list(&spec["containers"]))
}

/// Runs a container's script, and waits for it to exit.
fn run_script(container: &Yaml, pod: &str, mounts: &[(String, String)]) -> Said {
    let words = command(container, mounts);
    let mut script = Command::new(&words[0]);
    script.args(&words[1..]).env("POD", pod);
    script.env("PATH", search_path());
    Said::of(Process::start(script).wait())
}

/// Starts a pod: its init container, then its node. Returns the init container's error if it fails.
fn try_pod(cluster: &Cluster, node: u8, spec: &Yaml) -> Result<Process, String> {
    let pod = format!("lockd-{node}");
    let mounts = mount(cluster.dir.path(), &pod, spec);
    let made = run_script(&spec["initContainers"][0], &pod, &mounts);
    if made.code != 0 {
        return Err(made.err);
    }
    let words = command(&spec["containers"][0], &mounts);
    let words: Vec<&str> = words[1..].iter().map(String::as_str).collect();
    Ok(Process::start(cluster.within(node, &lockd(&words))))
}

fn start_pod(cluster: &Cluster, node: u8, spec: &Yaml) -> Process {
    try_pod(cluster, node, spec).expect("its volume is made")
}

#[test]
fn pods_come_back_with_other_addresses_and_no_lock_is_lost() {
    let mut cluster = Cluster::new();
    make_cell(cluster.dir.path());
    let documents = manifest("nodes.yaml");
    let spec = &documents[2]["spec"]["template"]["spec"];
    let ready = &spec["containers"][0]["readinessProbe"];
    let alive = &spec["containers"][0]["livenessProbe"];
    let client = cluster.dir.path().join("cell/client/client.toml");
    let lock = |cluster: &Cluster, name: &str, then: &[&str]| {
        let words = [&["lock", name, "--wait", "60s", "--"], then].concat();
        Process::start(cluster.within(CLIENT, &with_config(&client, &words)))
    };
    let token = |cluster: &Cluster| -> u64 {
        let said = Said::of(lock(cluster, "a", &["printenv", "LOCKD_TOKEN"]).wait());
        assert_eq!(said.code, 0, "{}", said.err);
        said.out.trim().parse().expect("a token")
    };

    let pods = [1, 2, 3].map(|node| start_pod(&cluster, node, spec));
    let mut holder = lock(&cluster, "held", &["sh", "-c", "echo held; exec sleep 600"]);
    assert_eq!(holder.line(), "held");
    let first = token(&cluster);

    // A rolling update: each pod restarts once the previous one is ready.
    let mut updated = Vec::new();
    for (node, pod) in (1..).zip(pods) {
        pod.signal(Signal::TERM);
        assert_eq!(Said::of(pod.wait()).code, 0);
        cluster.move_pod(node);
        updated.push(start_pod(&cluster, node, spec));
        wait_until("the pod is ready", || cluster.probe(node, ready));
        assert!(cluster.probe(node, alive));
    }
    let second = token(&cluster);
    assert!(first < second);
    holder.signal(Signal::TERM);
    assert_eq!(
        Said::of(holder.wait()).code,
        143,
        "the lock was held to the end"
    );

    // All machines are lost at once, and the pods come back on others.
    drop(updated);
    (1..=3).for_each(|node| cluster.move_pod(node));
    let mut pods = [1, 2, 3].map(|node| start_pod(&cluster, node, spec));
    let third = token(&cluster);
    assert!(second < third);

    // A volume is lost: the pod must not start empty, so a new node replaces it.
    let dir = cluster.dir.path().to_owned();
    fs::remove_dir_all(dir.join("secrets/lockd-data")).expect("deleted, as documented");
    pods[1].signal(Signal::KILL);
    fs::remove_dir_all(dir.join("lockd-2/node")).expect("a volume");
    let refused = try_pod(&cluster, 2, spec).map(drop);
    assert!(refused.expect_err("no data").contains("lost its volume"));
    let (cell, address) = (dir.join("cell"), "lockd-2.lockd:7400");
    let mut prepare = lockd(&["member", "prepare"]);
    prepare.arg(&cell).args(["--address", address]);
    let said = Said::of(Process::start(cluster.within(CLIENT, &prepare)).wait());
    assert_eq!(said.code, 0, "{}", said.err);
    fs::remove_dir_all(cell.join("node-2")).expect("the lost node");
    apply_secrets(&dir, "credentials cell");
    apply_secrets(&dir, "data cell/node-4");
    pods[1] = start_pod(&cluster, 2, spec);
    let replace = [
        "member",
        "replace",
        "2",
        "--with",
        "4",
        "--address",
        address,
    ];
    let replace = with_config(&cell.join("operator/client.toml"), &replace);
    let said = Said::of(Process::start(cluster.within(CLIENT, &replace)).wait());
    assert_eq!(said.code, 0, "{}", said.err);
    wait_until("the pod is ready", || cluster.probe(2, ready));
    assert!(third < token(&cluster));

    // Run the backup job beside pod 1. It deletes the oldest of 14 earlier backups.
    let job = &manifest("backup.yaml")[1]["spec"]["jobTemplate"]["spec"]["template"]["spec"];
    let backups = dir.join("lockd-1/backups");
    for day in 10..24 {
        fs::create_dir_all(backups.join(format!("backup-200001{day}"))).expect("made");
    }
    let volume = dir.join("lockd-1/node");
    let mounts = [("/backups", &backups), ("/var/lib/lockd", &volume)];
    let mounts = mounts.map(|(there, here)| (there.to_owned(), here.display().to_string()));
    fs::remove_file(dir.join("lockd-1/node/key.pem")).expect("the job has no key");
    let said = run_script(&job["containers"][0], "lockd-backup", &mounts);
    assert_eq!(said.code, 0, "{}", said.err);
    let kept = fs::read_dir(&backups).expect("a directory").flatten();
    let kept: Vec<_> = kept
        .map(|it| it.path().join("backup.toml").exists())
        .collect();
    assert_eq!((kept.len(), kept.contains(&true)), (14, true));
    assert!(!backups.join("backup-20000110").exists());
}

#[test]
fn a_rollout_outlasts_a_dns_cache_and_delays_no_start() {
    const DNS_CACHE_SECONDS: i64 = 30;
    const HELM_TIMEOUT_SECONDS: i64 = 300;
    let documents = manifest("nodes.yaml");
    let (service, set) = (&documents[1]["spec"], &documents[2]["spec"]);
    let probe = &set["template"]["spec"]["containers"][0]["readinessProbe"];
    let delay = probe["initialDelaySeconds"].as_i64().unwrap_or(0);
    assert!(delay > DNS_CACHE_SECONDS);
    let period = probe["periodSeconds"].as_i64().unwrap_or(10);
    assert!(5 * (delay + period) < HELM_TIMEOUT_SECONDS, "five nodes");
    assert_eq!(service["publishNotReadyAddresses"].as_bool(), Some(true));
    assert_eq!(text(&set["podManagementPolicy"]), "Parallel");
}

/// Runs the init container of the pod `spec`, with `more` at the end of the secret's `node.toml`.
/// Returns the configuration with which the node would start.
pub(crate) fn initial_config(spec: &Yaml, more: &str) -> NodeConfig {
    let dir = tempfile::tempdir().expect("a directory");
    make_cell(dir.path());
    let secret = dir.path().join("secrets/lockd-cell/lockd-1.toml");
    edit_config(&secret, |text| text + more).expect("edited");
    let mounts = mount(dir.path(), "lockd-1", spec);
    let said = run_script(&spec["initContainers"][0], "lockd-1", &mounts);
    assert_eq!(said.code, 0, "{}", said.err);
    NodeConfig::load(&dir.path().join("lockd-1/node/node.toml")).expect("a configuration")
}

#[test]
fn the_manifest_sets_no_quota_that_an_earlier_image_rejects() {
    let spec = &manifest("nodes.yaml")[2]["spec"]["template"]["spec"];
    assert!(initial_config(spec, "").quota.is_default());
}

#[test]
fn gateway_service_matches_its_container() {
    let documents = manifest("gateway.yaml");
    let container = &documents[1]["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(
        documents[0]["spec"]["ports"][0]["port"],
        container["ports"][0]["containerPort"]
    );
    assert_eq!(command(container, &[])[..2], ["gateway", "serve"]);
}

/// Returns a gateway pod's timeout for draining, and its grace period in seconds.
pub(crate) fn drain_and_grace(pod: &Yaml) -> (String, i64) {
    let words = command(&pod["containers"][0]["lifecycle"]["preStop"]["exec"], &[]);
    let mut timeout = words.into_iter().skip_while(|word| word != "--timeout");
    let grace = pod["terminationGracePeriodSeconds"].as_i64();
    (timeout.nth(1).expect("a timeout"), grace.expect("seconds"))
}

#[test]
fn a_gateway_drains_briefly_by_default() {
    let pod = &manifest("gateway.yaml")[1]["spec"]["template"]["spec"];
    assert_eq!(drain_and_grace(pod), ("15s".into(), 30));
}

/// Returns for how many seconds a probe must fail before Kubernetes acts on it.
fn tolerance_seconds(probe: &Yaml) -> i64 {
    probe["periodSeconds"].as_i64().unwrap_or(10) * probe["failureThreshold"].as_i64().unwrap_or(3)
}

#[test]
fn a_gateway_leaves_the_service_only_after_the_longest_default_stall() {
    let pod = &manifest("gateway.yaml")[1]["spec"]["template"]["spec"];
    let ready = &pod["containers"][0]["readinessProbe"];
    assert_eq!(text(&ready["httpGet"]["path"]), "/readyz");
    assert_eq!(tolerance_seconds(ready), 10 * 60);
}

#[test]
fn neither_a_slow_first_check_nor_a_stall_gets_a_gateway_killed() {
    let pod = &manifest("gateway.yaml")[1]["spec"]["template"]["spec"];
    let [started, alive] = ["startupProbe", "livenessProbe"].map(|it| &pod["containers"][0][it]);
    assert_eq!(tolerance_seconds(started), 30 * 60);
    assert_eq!(tolerance_seconds(alive), 60, "a hung gateway is restarted");
    for probe in [started, alive] {
        assert_eq!(text(&probe["httpGet"]["path"]), "/healthz");
        let grace = probe["terminationGracePeriodSeconds"].as_i64();
        assert_eq!(grace, Some(30), "a long drain delays no restart");
    }
}

#[test]
fn the_sidecar_example_runs_the_same_job_beside_the_same_gateway() {
    let [plain, own] = ["examples/cronjob.yaml", "examples/sidecar.yaml"].map(manifest);
    let [plain, own] =
        [&plain, &own].map(|it| &it[0]["spec"]["jobTemplate"]["spec"]["template"]["spec"]);
    assert_eq!(own["containers"], plain["containers"]);
    assert_eq!(own["initContainers"][0], plain["initContainers"][0]);

    let documents = manifest("gateway.yaml");
    let shared = &documents[1]["spec"]["template"]["spec"]["containers"][0];
    let sidecar = &own["initContainers"][1];
    assert_eq!(text(&sidecar["restartPolicy"]), "Always");
    assert_eq!(sidecar["image"], plain["initContainers"][0]["image"]);
    for key in ["command", "volumeMounts"] {
        assert_eq!(sidecar[key], shared[key]);
    }
    let probed = &sidecar["startupProbe"]["httpGet"]["port"];
    assert_eq!(*probed, shared["ports"][1]["containerPort"]);
    let alias = &own["hostAliases"][0];
    assert_eq!(text(&alias["ip"]), "127.0.0.1");
    assert_eq!(alias["hostnames"][0], documents[0]["metadata"]["name"]);
}

#[test]
fn a_pod_sees_only_its_own_private_key() {
    let dir = tempfile::tempdir().expect("a directory");
    make_cell(dir.path());
    let documents = manifest("nodes.yaml");
    let mounts = mount(
        dir.path(),
        "lockd-2",
        &documents[2]["spec"]["template"]["spec"],
    );
    let mut grep = Command::new("grep");
    grep.args(["-rl", "PRIVATE KEY"])
        .args(mounts.iter().map(|(_, here)| here));
    let found = Said::of(Process::start(grep).wait()).out;
    let keys: Vec<_> = found
        .lines()
        .map(|path| fs::read(path).expect("a key"))
        .collect();
    let own = fs::read(dir.path().join("cell/node-2/key.pem")).expect("a key");
    assert!(keys == [own], "{found}");
}

#[test]
fn all_pods_are_restricted_and_pin_this_version() {
    let image = concat!("lockd:", env!("CARGO_PKG_VERSION"));
    let [nodes, gateway, backup] = ["nodes.yaml", "gateway.yaml", "backup.yaml"].map(manifest);
    let install = manifest("examples/install.yaml");
    for owner in [
        &nodes[2],
        &gateway[1],
        &install[0],
        &backup[1]["spec"]["jobTemplate"],
    ] {
        let spec = &owner["spec"]["template"]["spec"];
        let context = &spec["securityContext"];
        assert_eq!(context["runAsNonRoot"].as_bool(), Some(true));
        assert_eq!(text(&context["seccompProfile"]["type"]), "RuntimeDefault");
        for container in containers(spec) {
            let context = &container["securityContext"];
            assert_eq!(context["allowPrivilegeEscalation"].as_bool(), Some(false));
            assert_eq!(text(&context["capabilities"]["drop"][0]), "ALL");
            assert_eq!(text(&container["image"]), image);
        }
    }
    assert!(include_str!("../../../../deploy/compose.yaml").contains(image));
    assert!(include_str!("../../../../deploy/kubernetes/examples/cronjob.yaml").contains(image));
}

#[test]
fn the_entry_point_runs_lockd_unless_told_otherwise() {
    let file = include_str!("../../../../deploy/Containerfile");
    let line = file
        .lines()
        .find_map(|line| line.strip_prefix("ENTRYPOINT "));
    let entry: Vec<String> = serde_json::from_str(line.expect("an entry point")).expect("JSON");
    let version = concat!("lockd ", env!("CARGO_PKG_VERSION"), "\n");
    for arguments in [
        &["--version"][..],
        &["lockd", "--version"],
        &["sh", "-c", "lockd -V"],
    ] {
        let words = entry.iter().map(String::as_str);
        let words: Vec<&str> = words.chain(arguments.iter().copied()).collect();
        let container = serde_json::json!({ "command": words });
        let container = YamlLoader::load_from_str(&container.to_string()).expect("YAML");
        let out = run_script(&container[0], "", &[]).out;
        assert!(out.starts_with(version), "{out}");
    }
}
