//! Keeps the servers that the tests install from starting at the next boot.
//!
//! Debian's packages enable their services. Only the links that an installation has added are
//! undone, so a service that was enabled before stays enabled.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The directory of the scripts that System V init runs in the default runlevel, below `/etc`.
const RUNLEVEL: &str = "rc2.d";

/// Returns the links below `etc` that start a service at boot.
pub(crate) fn enabled(etc: &Path) -> BTreeSet<PathBuf> {
    let targets = entries(&etc.join("systemd/system"));
    let wants = targets.filter(|it| it.extension().is_some_and(|end| end == "wants"));
    let scripts = entries(&etc.join(RUNLEVEL)).filter(|it| script_name(it).is_some());
    wants.flat_map(|it| entries(&it)).chain(scripts).collect()
}

/// Returns the command that disables the service of one link.
pub(crate) fn disabling(link: &Path) -> Vec<String> {
    match script_name(link) {
        Some(name) => vec!["update-rc.d".into(), name.into(), "disable".into()],
        // This is what `systemctl disable` does, and it works in a container without systemd.
        None => vec!["rm".into(), link.display().to_string()],
    }
}

/// Returns `redis-server` for `rc2.d/S01redis-server`.
fn script_name(link: &Path) -> Option<&str> {
    link.parent().filter(|it| it.ends_with(RUNLEVEL))?;
    link.file_name()?.to_str()?.strip_prefix('S')?.get(2..)
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newly_enabled_services_are_disabled() {
        let etc = std::env::temp_dir().join(format!("boot-{}", std::process::id()));
        let add = |name: &str| {
            let path = etc.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, "").unwrap();
            path.display().to_string()
        };
        add("systemd/system/multi-user.target.wants/ssh.service");
        add("rc2.d/S01ssh");
        let before = enabled(&etc);
        let unit = add("systemd/system/multi-user.target.wants/mariadb.service");
        add("systemd/system/mariadb.service.d/limits.conf");
        add("rc2.d/S01mariadb");
        add("rc2.d/K01nginx");
        let after = enabled(&etc);
        std::fs::remove_dir_all(&etc).unwrap();
        let new = after.difference(&before);
        let commands: Vec<_> = new.map(|link| disabling(link).join(" ")).collect();
        assert_eq!(
            commands,
            ["update-rc.d mariadb disable", &format!("rm {unit}")]
        );
    }
}
