//! Tests of the systemd units in `deploy/`.

use std::path::Path;
use std::process::Command;

/// The highest allowed exposure level of `systemd-analyze security`, in tenths (0 to 100).
const EXPOSURE_MAX: &str = "20";

#[test]
fn units_have_a_low_systemd_exposure_level() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy");
    for unit in ["lockd@", "lockd-agent", "lockd-gateway"] {
        let said = Command::new("systemd-analyze")
            .args(["security", "--offline=true", "--threshold", EXPOSURE_MAX])
            .arg(deploy.join(format!("{unit}.service")))
            .output()
            .expect("systemd-analyze, of Debian's package systemd");
        assert!(said.status.success(), "{unit}: {said:?}");
    }
}

#[test]
fn systemd_accepts_the_manuals_timer() {
    let directory = tempfile::tempdir().unwrap();
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--recursive-errors=no"]);
    for unit in crate::jobs::manual::blocks("ini") {
        let (_, name) = unit.lines().next().unwrap().rsplit_once('/').unwrap();
        let built = concat!("ExecStart=", env!("CARGO_BIN_EXE_lockd"));
        let path = directory.path().join(name);
        std::fs::write(&path, unit.replace("ExecStart=lockd", built)).unwrap();
        verify.arg(path);
    }
    let said = verify.output().unwrap();
    assert!(said.status.success(), "{said:?}");
}
