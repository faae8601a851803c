//! Which package of the workspace may depend on which: `paxos` knows nothing of locks, `lockd`
//! nothing of the gateway, the gateway's core nothing of its backends, and nothing but the load
//! test knows them all.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::Finding;
use crate::Failure;

/// A package, and the packages of this workspace that it may depend on.
struct Allowed {
    package: &'static str,
    on: &'static [&'static str],
    /// Additional workspace packages that this package's tests and documentation examples may
    /// depend on.
    tests_on: &'static [&'static str],
}

const ALLOWED: &[Allowed] = &[
    allowed("planted", &[]),
    Allowed {
        package: "paxos",
        on: &["planted"],
        // The model check of the replica shares its harness with that of leases.
        tests_on: &["lockd-models"],
    },
    allowed("lockd-commit", &[]),
    allowed("lockd-protocol", &["planted"]),
    allowed("lockd-session", &["planted", "lockd-protocol"]),
    Allowed {
        package: "lockd-client",
        on: &["lockd-protocol", "lockd-runtime", "lockd-session"],
        // The client's examples need a cell to talk to.
        tests_on: &["lockd", "lockd-features", "lockd-testbed"],
    },
    Allowed {
        package: "lockd-client-tests",
        on: &["lockd-client"],
        tests_on: &["lockd", "lockd-features", "lockd-testbed", "lockd-testkit"],
    },
    Allowed {
        package: "lockd-core",
        on: &["planted", "paxos", "lockd-protocol"],
        // The models of leases need the client's side of a session as well as the node's.
        tests_on: &["lockd-session", "lockd-models"],
    },
    Allowed {
        package: "lockd",
        on: &[
            "paxos",
            "lockd-protocol",
            "lockd-client",
            "lockd-commit",
            "lockd-core",
            "lockd-otlp",
            "lockd-runtime",
            "lockd-server",
        ],
        // Some tests use the session state machine to stop a client at any moment.
        tests_on: &["lockd-session", "lockd-testbed"],
    },
    Allowed {
        package: "lockd-otlp",
        on: &["lockd-protocol"],
        // The tests of tracing need the packages that emit spans.
        tests_on: &["lockd", "lockd-client", "gateway-core"],
    },
    allowed(
        "lockd-testkit",
        &["paxos", "lockd-protocol", "lockd-client", "lockd-core"],
    ),
    allowed("lockd-runtime", &["lockd-protocol"]),
    allowed(
        "lockd-server",
        &[
            "paxos",
            "lockd-protocol",
            "lockd-runtime",
            "lockd-client",
            "lockd-core",
        ],
    ),
    allowed("lockd-origin", &["lockd-protocol"]),
    allowed("lockd-fence", &["planted", "lockd-protocol"]),
    Allowed {
        package: "gateway-core",
        on: &[
            "lockd-client",
            "lockd-fence",
            "lockd-origin",
            "lockd-protocol",
            "lockd-runtime",
            "lockd-server",
        ],
        tests_on: &["lockd-testbed"],
    },
    Allowed {
        package: "gateway-redis",
        on: &[
            "gateway-core",
            "lockd-client",
            "lockd-fence",
            "lockd-protocol",
        ],
        tests_on: &["lockd-testbed"],
    },
    Allowed {
        package: "gateway-http",
        on: &[
            "gateway-core",
            "lockd-fence",
            "lockd-origin",
            "lockd-protocol",
            "lockd-runtime",
        ],
        tests_on: &["lockd-testbed"],
    },
    Allowed {
        package: "gateway-mysql",
        on: &[
            "gateway-core",
            "lockd-fence",
            "lockd-protocol",
            "lockd-runtime",
        ],
        tests_on: &["lockd-testbed"],
    },
    Allowed {
        package: "gateway-postgres",
        on: &[
            "gateway-core",
            "lockd-client",
            "lockd-fence",
            "lockd-protocol",
            "lockd-runtime",
        ],
        tests_on: &["lockd-testbed"],
    },
    Allowed {
        package: "gateway-fixtures",
        on: &[
            "gateway",
            "gateway-core",
            "gateway-http",
            "gateway-mysql",
            "gateway-postgres",
            "gateway-redis",
            "lockd",
            "lockd-client",
            "lockd-protocol",
            "lockd-testbed",
        ],
        tests_on: &[],
    },
    Allowed {
        package: "gateway",
        on: &[
            "lockd-protocol",
            "lockd-client",
            "lockd-commit",
            "lockd-otlp",
            "lockd-runtime",
            "lockd-server",
            "gateway-core",
            "gateway-redis",
            "gateway-http",
            "gateway-mysql",
            "gateway-postgres",
            "lockd-fence",
            "lockd-origin",
        ],
        // The gateway's tests need these packages to start cells and databases.
        tests_on: &[
            "gateway-fixtures",
            "lockd",
            "lockd-features",
            "lockd-testbed",
        ],
    },
    allowed(
        "lockd-features",
        &["lockd", "lockd-client", "lockd-session", "lockd-testbed"],
    ),
    allowed("lockd-models", &["paxos"]),
    allowed(
        "lockd-testbed",
        &["lockd-client", "lockd-protocol", "lockd-server"],
    ),
    allowed(
        "lockd-sim",
        &[
            "paxos",
            "lockd-protocol",
            "lockd-session",
            "lockd-core",
            "lockd-fence",
            "lockd-models",
        ],
    ),
    allowed("lockd-harness", &["lockd-testbed"]),
    allowed(
        "demo",
        &[
            "lockd-client",
            "lockd-server",
            "gateway-core",
            "lockd-features",
            "lockd-harness",
            "lockd-testbed",
        ],
    ),
    allowed(
        "loadtest",
        &[
            "demo",
            "paxos",
            "lockd-protocol",
            "lockd-client",
            "lockd-runtime",
            "lockd",
            "gateway",
            "gateway-core",
            "gateway-redis",
            "gateway-mysql",
            "gateway-postgres",
            "lockd-features",
            "lockd-harness",
            "lockd-models",
            "lockd-testbed",
            "lockd-sim",
        ],
    ),
    Allowed {
        package: "xtask",
        on: &["lockd-features"],
        // The test of the release packages and the benchmark of pools need databases.
        tests_on: &["lockd-testbed"],
    },
];

const fn allowed(package: &'static str, on: &'static [&'static str]) -> Allowed {
    Allowed {
        package,
        on,
        tests_on: &[],
    }
}

/// Checks the manifests of the workspace at `root`.
pub(super) fn check(root: &Path) -> Result<Vec<Finding>, Failure> {
    let failed = |what: String| Failure(format!("`cargo metadata` {what}"));
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version", "1"])
        .current_dir(root)
        .output()
        .map_err(|error| failed(format!("did not start: {error}")))?;
    if !output.status.success() {
        return Err(failed(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    let metadata: Value = serde_json::from_slice(&output.stdout)
        .map_err(|error| failed(format!("printed no JSON: {error}")))?;
    Ok(check_metadata(root, &metadata))
}

fn check_metadata(root: &Path, metadata: &Value) -> Vec<Finding> {
    let packages = list(metadata, "packages");
    let ours: Vec<&str> = packages
        .iter()
        .map(|package| text(package, "name"))
        .collect();
    let mut findings = Vec::new();
    for package in packages {
        let name = text(package, "name");
        let manifest = Path::new(text(package, "manifest_path"));
        let manifest = manifest.strip_prefix(root).unwrap_or(manifest);
        let mut report = |what: String| {
            findings.push(Finding {
                path: manifest.to_string_lossy().into_owned(),
                line: 1,
                what,
            });
        };
        let Some(rule) = ALLOWED.iter().find(|allowed| allowed.package == name) else {
            report(format!(
                "the package `{name}` has no rule: say in xtask's tidy/dependencies.rs what it \
                 may depend on"
            ));
            continue;
        };
        for dependency in list(package, "dependencies") {
            let on = text(dependency, "name");
            let for_tests = text(dependency, "kind") == "dev";
            let is_allowed = rule.on.contains(&on) || (for_tests && rule.tests_on.contains(&on));
            // A package that names itself switches features on for its own tests.
            if ours.contains(&on) && on != name && !is_allowed {
                report(format!(
                    "`{name}` must not depend on `{on}`: move what it needs below both, or pass \
                     it in as an argument"
                ));
            }
        }
    }
    findings
}

fn list<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value[field].as_array().map_or(&[], Vec::as_slice)
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A package's name, and its dependencies with their kinds.
    type Package<'a> = (&'a str, &'a [(&'a str, Option<&'a str>)]);

    fn findings(packages: &[Package<'_>]) -> Vec<String> {
        let package = |(name, dependencies): &Package<'_>| {
            let dependencies: Vec<Value> = dependencies
                .iter()
                .map(|(name, kind)| json!({"name": name, "kind": kind}))
                .collect();
            json!({
                "name": name,
                "manifest_path": format!("/root/{name}/Cargo.toml"),
                "dependencies": dependencies,
            })
        };
        let packages: Vec<Value> = packages.iter().map(package).collect();
        let found = check_metadata(Path::new("/root"), &json!({"packages": packages}));
        found.iter().map(Finding::to_string).collect()
    }

    #[test]
    fn a_dependency_against_the_direction_is_found() {
        let found = findings(&[
            ("paxos", &[("lockd", None), ("redb", None)]),
            ("lockd", &[]),
        ]);
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].starts_with("paxos/Cargo.toml:1: `paxos` must not depend on `lockd`"));
    }

    #[test]
    fn allowed_and_external_dependencies_pass() {
        let found = findings(&[
            ("paxos", &[("redb", None), ("paxos", Some("dev"))]),
            ("lockd", &[("paxos", None), ("tokio", None)]),
            ("gateway", &[("lockd-protocol", None)]),
        ]);
        assert_eq!(found, Vec::<String>::new());
    }

    #[test]
    fn only_the_client_s_tests_may_use_the_server() {
        let with = |kind| findings(&[("lockd-client", &[("lockd", kind)]), ("lockd", &[])]);
        assert_eq!(with(Some("dev")), Vec::<String>::new());
        assert_eq!(with(None).len(), 1);
        let paxos = findings(&[("paxos", &[("lockd", Some("dev"))]), ("lockd", &[])]);
        assert_eq!(paxos.len(), 1);
    }

    #[test]
    fn neither_the_core_nor_a_backend_may_use_another_backend() {
        let backends = ["http", "mysql", "postgres", "redis"].map(|it| format!("gateway-{it}"));
        for user in backends.iter().map(String::as_str).chain(["gateway-core"]) {
            for backend in backends.iter().filter(|it| *it != user) {
                for kind in [None, Some("dev")] {
                    let found = findings(&[(user, &[(backend, kind)]), (backend, &[])]);
                    assert_eq!(found.len(), 1, "{user} on {backend}");
                }
            }
        }
    }

    #[test]
    fn a_package_without_a_rule_is_found() {
        let found = findings(&[("novelty", &[])]);
        assert!(found[0].contains("`novelty` has no rule"), "{found:?}");
    }
}
