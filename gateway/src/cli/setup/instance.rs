//! The names of a gateway's files and unit, and its conflicts with the machine's other gateways.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use lockd_runtime::files;
use lockd_runtime::listen::Address;

use crate::cli::running::resolve;

const NAME_BYTES_MAX: usize = 32;

/// One of a machine's gateways. The three files of a named one have different endings, so no two
/// names share a file.
#[derive(Clone)]
pub(super) struct Instance {
    pub(super) unit: String,
    pub(super) config: String,
    pub(super) password: String,
    pub(super) authorities: String,
}

impl Default for Instance {
    fn default() -> Instance {
        Instance {
            unit: "lockd-gateway".into(),
            config: "gateway.toml".into(),
            password: "gateway-password".into(),
            authorities: "database-ca.pem".into(),
        }
    }
}

impl Instance {
    /// Accepts a name that needs no escaping in a path, a unit's name or a shell.
    pub(super) fn named(name: &str) -> Result<Instance, String> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_plain) {
            return Err(format!(
                "write 1 to {NAME_BYTES_MAX} ASCII letters, digits, `-` or `_`"
            ));
        }
        Ok(Instance {
            unit: format!("lockd-gateway@{name}"),
            config: format!("gateway-{name}.toml"),
            password: format!("gateway-{name}-password"),
            authorities: format!("gateway-{name}-ca.pem"),
        })
    }

    /// Lists the configuration files of the other gateways, whether they run or not.
    pub(super) fn neighbours(&self, directory: &Path) -> Vec<PathBuf> {
        let entries = directory.read_dir().into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let others = names.filter(|name| {
            let is_named = name.starts_with("gateway-") && name.ends_with(".toml");
            *name != self.config && (is_named || *name == Instance::default().config)
        });
        others.map(|name| directory.join(name)).collect()
    }
}

/// Returns whether the gateway of this file would compete for an address. Reads only two keys,
/// because that gateway's other files may be missing.
pub(super) fn claims(file: &Path, address: &Address) -> bool {
    let text = files::read(file).unwrap_or_default();
    let keys: toml::Table = files::parse(&text).unwrap_or_default();
    let parse = |key: &str| Address::parse(Path::new(""), keys.get(key)?.as_str()?).ok();
    let claimed = ["listen", "metrics"].into_iter().filter_map(parse);
    let (mut claimed, wanted) = (claimed.flat_map(|it| resolve(&it)), resolve(address));
    claimed.any(|one| wanted.iter().any(|other| overlap(one, *other)))
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let has_wildcard = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0 && one.port() == other.port() && (has_wildcard || one.ip() == other.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_needs_escaping_or_is_too_long_is_refused() {
        let longest = "x".repeat(NAME_BYTES_MAX);
        assert!(Instance::named(&longest).is_ok());
        for name in ["", "../x", "a b", "a.socket", "a@b", "é", &(longest + "x")] {
            assert!(Instance::named(name).is_err(), "{name}");
        }
    }

    #[test]
    fn the_template_unit_differs_from_the_plain_one_only_in_its_file() {
        let plain = include_str!("../../../../deploy/lockd-gateway.service");
        let template = include_str!("../../../../deploy/lockd-gateway@.service");
        let plain = plain.replace("gateway.toml", &Instance::named("crm").unwrap().config);
        let instance = template.replace("%i", "crm");
        let [plain, instance] = [&plain, &instance].map(|it| it.split_once("Wants=").unwrap().1);
        assert_eq!(plain, instance);
        assert!(plain.contains("\nStartLimitIntervalSec=0\n"));
        assert!(plain.contains("\nRestartPreventExitStatus=2\n"));
    }
}
