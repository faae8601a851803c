//! The Helm chart, checked by `helm` and by a real API server. conda-forge has the programs, in
//! `kubernetes-helm`, `kubernetes-server` and `kubernetes-client`.

mod restart_guard;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use yaml_rust2::YamlLoader;

use crate::cli_support::{Process, Said, wait_until};
use crate::deploy::kubernetes::{
    documented, documented_commands, drain_and_grace, initial_config, search_path,
};

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

fn shell(dir: &Path, script: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-ec", script])
        .current_dir(dir)
        .stdin(Stdio::null());
    command.env("DEPLOY", deploy()).env("PATH", search_path());
    // Never use the Kubernetes cluster or the caches of the person who runs the tests.
    command
        .env("KUBECONFIG", dir.join("kubeconfig"))
        .env("HOME", dir);
    command
}

fn run(dir: &Path, script: &str) -> Said {
    Said::of(Process::start(shell(dir, script)).wait())
}

fn succeed(dir: &Path, script: &str) -> Said {
    let said = run(dir, script);
    assert_eq!(said.code, 0, "{script}: {}{}", said.out, said.err);
    said
}

#[test]
#[ignore = "needs helm on the PATH"]
fn the_chart_lints_and_its_rendered_copy_is_current() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let all = "--set certManager.enabled=true,serviceMonitor.enabled=true,nodes.ids={1,4,3}";
    succeed(dir, &format!("helm lint --strict $DEPLOY/helm/lockd {all}"));
    let rendered = succeed(
        dir,
        &format!("helm template lockd $DEPLOY/helm/lockd {all}"),
    )
    .out;
    assert_eq!(rendered.matches("kind: Certificate\n").count(), 4);
    assert_eq!(rendered.matches("kind: ServiceMonitor\n").count(), 2);
    assert!(
        !rendered.contains("kind: Job\n"),
        "the installation is optional"
    );
    assert!(rendered.contains(" 4.node.lockd.internal]"), "{rendered}");
    for (setting, typo) in [
        ("nodes.storag=1Gi", "storag"),
        ("nodes.resources.limts.cpu=1", "limts"),
        ("certManager.issuerRef.nmae=own", "nmae"),
        ("gateway.drainSeconds=2h", "drainSeconds"),
        ("gateway.drainSeconds=0", "drainSeconds"),
    ] {
        let template = format!("helm template $DEPLOY/helm/lockd --set {setting}");
        let misspelt = run(dir, &template);
        assert!(misspelt.err.contains(typo), "{}", misspelt.err);
    }
    succeed(dir, "$DEPLOY/helm/render.sh .");
    succeed(
        dir,
        "for file in *.yaml */*.yaml; do diff $file $DEPLOY/kubernetes/$file; done",
    );
}

#[test]
#[ignore = "needs helm on the PATH"]
fn a_component_overrides_the_annotations_and_priority_of_all_pods() {
    let dir = tempfile::tempdir().unwrap();
    for (template, expected) in [
        ("nodes", "own"),
        ("gateway", "all"),
        ("install", "all"),
        ("backup", "all"),
    ] {
        let render = format!(
            "helm template $DEPLOY/helm/lockd --show-only templates/{template}.yaml \
             --set priorityClassName=all,podAnnotations.team=all,podAnnotations.inject=false \
             --set nodes.priorityClassName=own,nodes.podAnnotations.team=own \
             --set gateway.adminSecretName=admin"
        );
        let objects = YamlLoader::load_from_str(&succeed(dir.path(), &render).out).unwrap();
        let spec = &objects.last().unwrap()["spec"];
        let pod = match template {
            "backup" => &spec["jobTemplate"]["spec"]["template"],
            _ => &spec["template"],
        };
        let annotations = &pod["metadata"]["annotations"];
        assert_eq!(annotations["inject"].as_str(), Some("false"));
        assert_eq!(annotations["team"].as_str(), Some(expected));
        assert_eq!(pod["spec"]["priorityClassName"].as_str(), Some(expected));
    }
}

#[test]
#[ignore = "needs helm on the PATH"]
fn documented_values_set_memory_and_merge_the_quota_into_the_secret() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(
        dir.path().join("values"),
        documented("yaml").next().unwrap(),
    )
    .unwrap();
    let render = "helm template lockd $DEPLOY/helm/lockd --show-only templates/nodes.yaml \
                  -f values --set nodes.quota.bytes_per_identity=1048576";
    let objects = YamlLoader::load_from_str(&succeed(dir.path(), render).out).unwrap();
    let spec = &objects.last().unwrap()["spec"]["template"]["spec"];
    let limits = &spec["containers"][0]["resources"]["limits"];
    assert_eq!(limits["memory"].as_str(), Some("1Gi"));
    let own = "[quota] # ours\n  bytes_per_cell = 999999\nwaiters_per_lock = 7\n[scrub]";
    for (secret, waiters) in [("", 100_000), (own, 7)] {
        let quota = initial_config(spec, secret).quota;
        assert_eq!(quota.bytes_per_cell, Some(256 << 20));
        assert_eq!(quota.bytes_per_identity, Some(1 << 20));
        assert_eq!(quota.waiters_per_lock, waiters);
    }
}

#[test]
#[ignore = "needs helm on the PATH"]
fn the_installation_confirms_backups_and_replicas_only_with_their_values() {
    let dir = tempfile::tempdir().unwrap();
    for (more, expected) in [
        ("", "$(ADMIN_URL)"),
        (",gateway.backupsPrepared=true", "--backups-prepared"),
        (",gateway.replicasPrepared=true", "--replicas-prepared"),
    ] {
        let render = format!(
            "helm template $DEPLOY/helm/lockd --show-only templates/install.yaml \
             --set gateway.adminSecretName=admin{more}"
        );
        let objects = YamlLoader::load_from_str(&succeed(dir.path(), &render).out).unwrap();
        let command = &objects[0]["spec"]["template"]["spec"]["containers"][0]["command"];
        let last = command.as_vec().unwrap().last().unwrap().as_str();
        assert_eq!(last, Some(expected));
    }
}

#[test]
#[ignore = "needs helm on the PATH"]
fn the_grace_period_follows_the_time_of_draining() {
    let dir = tempfile::tempdir().unwrap();
    // Helm reads a file's numbers as floats, and prints large ones with an exponent. `null` removes
    // the value, which is also absent under `--reuse-values` after an earlier chart.
    for (value, seconds) in [("7200", 7200), ("2592000", 2_592_000), ("null", 15)] {
        let render = format!(
            "echo 'gateway: {{ drainSeconds: {value} }}' |
             helm template $DEPLOY/helm/lockd --show-only templates/gateway.yaml -f -"
        );
        let objects = YamlLoader::load_from_str(&succeed(dir.path(), &render).out).unwrap();
        let pod = &objects[1]["spec"]["template"]["spec"];
        assert_eq!(drain_and_grace(pod), (format!("{seconds}s"), seconds + 15));
    }
}

/// Starts a Kubernetes API server and its etcd, without controllers or kubelets. Commands that run
/// in `dir` then use its namespace `locks`.
fn start_api_server(dir: &Path) -> [Process; 2] {
    let [store, peer, api] = [(); 3].map(|()| lockd_testbed::free_address().unwrap().port());
    fs::write(dir.join("tokens"), "token,admin,1,system:masters\n").unwrap();
    succeed(dir, "openssl genrsa -out accounts.key 2048");
    let etcd = format!(
        "exec etcd --listen-client-urls http://127.0.0.1:{store} --advertise-client-urls \
         http://127.0.0.1:{store} --listen-peer-urls http://127.0.0.1:{peer} >etcd.log 2>&1"
    );
    let etcd = Process::start(shell(dir, &etcd));
    let server = format!(
        "exec kube-apiserver --etcd-servers http://127.0.0.1:{store} --cert-dir . \
         --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port {api} \
         --endpoint-reconciler-type none --service-cluster-ip-range 10.96.0.0/24 \
         --token-auth-file tokens --service-account-issuer https://lockd.invalid \
         --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
         >server.log 2>&1"
    );
    let server = Process::start(shell(dir, &server));
    let login = format!(
        "kubectl config set-cluster c --server https://127.0.0.1:{api} --insecure-skip-tls-verify
         kubectl config set-credentials u --token token
         kubectl config set-context x --cluster c --user u --namespace locks
         kubectl config use-context x"
    );
    succeed(dir, &login);
    wait_until("the API server is ready", || {
        std::thread::sleep(std::time::Duration::from_secs(1));
        run(dir, "kubectl get --raw /readyz").code == 0
    });
    succeed(dir, "kubectl create namespace locks");
    [server, etcd]
}

#[test]
#[ignore = "needs helm, kubectl and kube-apiserver on the PATH"]
fn a_restricted_namespace_admits_the_chart() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let _server = start_api_server(dir);
    succeed(
        dir,
        "kubectl label namespace locks pod-security.kubernetes.io/enforce=restricted \
             pod-security.kubernetes.io/warn=restricted",
    );
    // The Kubernetes API server warns about each workload whose pods it would refuse.
    let open = succeed(
        dir,
        "kubectl create deployment open --image x --dry-run=server",
    );
    assert!(
        open.err.contains("would violate PodSecurity"),
        "{}",
        open.err
    );
    let applied = succeed(dir, "kubectl apply --dry-run=server -Rf $DEPLOY/kubernetes");
    assert!(!applied.err.contains("Warning"), "{}", applied.err);
    fs::write(dir.join("gateway.toml"), documented("toml").next().unwrap()).unwrap();
    fs::write(dir.join("database-ca.pem"), "").unwrap();
    // No pod runs here, so nothing may wait for one.
    let commands = documented_commands()
        .replace("helm install", "helm install --no-hooks")
        .replace("rollout status", "get");
    let installed = succeed(dir, &commands);
    assert!(!installed.err.contains("PodSecurity"), "{}", installed.err);
    succeed(
        dir,
        "helm upgrade lockd $DEPLOY/helm/lockd --set image.tag=next,nodes.forceRestartAtRevision=2",
    );
}
