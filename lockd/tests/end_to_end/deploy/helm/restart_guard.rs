//! The chart's refusal to restart the nodes while one is missing. The API server has no
//! controllers, so the tests create the pods and set their readiness.

use std::path::Path;

use tempfile::TempDir;

use super::{run, start_api_server, succeed};
use crate::cli_support::Process;

const UPGRADE: &str = "helm upgrade lockd $DEPLOY/helm/lockd --reuse-values --set";

/// An installed chart with three ready pods.
struct Release {
    _server: [Process; 2],
    dir: TempDir,
}

impl Release {
    fn install() -> Release {
        let dir = tempfile::tempdir().unwrap();
        let release = Release {
            _server: start_api_server(dir.path()),
            dir,
        };
        release.succeed(
            "kubectl create serviceaccount default
             helm install lockd $DEPLOY/helm/lockd",
        );
        (1..=3).for_each(|pod| release.start_pod(pod));
        release
    }

    fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn succeed(&self, script: &str) {
        succeed(self.dir(), script);
    }

    fn start_pod(&self, pod: u8) {
        self.succeed(&format!("kubectl run lockd-{pod} --image lockd"));
        self.set_ready(pod, "True");
    }

    fn set_ready(&self, pod: u8, status: &str) {
        self.succeed(&format!(
            "kubectl patch pod lockd-{pod} --subresource status \
             -p 'status: {{ conditions: [{{ type: Ready, status: \"{status}\" }}] }}'"
        ));
    }

    fn assert_upgrades(&self, settings: &str) {
        self.succeed(&format!("{UPGRADE} '{settings}'"));
    }

    /// Asserts that the refusal names exactly these pods, and returns the override that it offers.
    #[track_caller]
    fn assert_refuses(&self, settings: &str, pods: &str) -> String {
        let said = run(self.dir(), &format!("{UPGRADE} '{settings}'"));
        let names_them = said.err.contains(&format!("not ready: {pods}. "));
        assert!(said.code != 0 && names_them, "{settings}: {}", said.err);
        let (_, offered) = said.err.rsplit_once("--set ").unwrap();
        offered.trim().to_owned()
    }
}

#[test]
#[ignore = "needs helm, kubectl and kube-apiserver on the PATH"]
fn nodes_restart_only_if_all_are_ready_or_one_upgrade_is_forced() {
    let release = Release::install();
    release.assert_upgrades("image.tag=second");

    release.set_ready(1, "False");
    release.assert_refuses("image.tag=third", "lockd-1");
    release.assert_refuses("podAnnotations.team=a", "lockd-1");
    release.assert_upgrades("gateway.podAnnotations.team=a,backup.keep=3");
    // A replaced volume changes only a certificate's name.
    release.assert_upgrades("nodes.ids={4,2,3}");
    release.succeed("helm template lockd $DEPLOY/helm/lockd --is-upgrade --set image.tag=third");

    let forced = release.assert_refuses("nodes.quota.bytes_per_cell=1048576", "lockd-1");
    release.assert_upgrades(&format!("nodes.quota.bytes_per_cell=1048576,{forced}"));
    release.assert_refuses("image.tag=third", "lockd-1");

    // The upgrade would undo this change, and so restart the nodes.
    release.succeed("kubectl set image statefulset/lockd node=lockd:by-hand");
    release.assert_refuses("backup.keep=4", "lockd-1");
    // Earlier charts recorded no checksum.
    release.succeed(
        "kubectl set image statefulset/lockd node=lockd:second
         kubectl annotate statefulset lockd checksum/pod-template-",
    );
    release.assert_refuses("backup.keep=4", "lockd-1");

    // Pod 2 is gone, and pod 3 is still ready while it terminates.
    release.set_ready(1, "True");
    release.succeed(
        "kubectl patch pod lockd-3 -p 'metadata: { finalizers: [example.com/keep] }'
         kubectl delete pod lockd-2 lockd-3 --wait=false",
    );
    release.assert_refuses("image.tag=third", "lockd-2, lockd-3");
}

#[test]
#[ignore = "needs helm, kubectl and kube-apiserver on the PATH"]
fn growing_and_shrinking_need_only_the_pods_that_remain() {
    let release = Release::install();
    release.set_ready(3, "False");
    release.assert_refuses("nodes.ids={1,2,3,4,5}", "lockd-3");
    release.set_ready(3, "True");
    release.assert_upgrades("nodes.ids={1,2,3,4,5}");

    release.start_pod(4);
    release.set_ready(4, "False");
    release.assert_refuses("image.tag=second", "lockd-4, lockd-5");
    release.set_ready(2, "False");
    release.assert_refuses("nodes.ids={1,2,3}", "lockd-2");
    release.set_ready(2, "True");
    release.assert_upgrades("nodes.ids={1,2,3}");
}
