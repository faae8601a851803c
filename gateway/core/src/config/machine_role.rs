//! The names of the database roles that `gateway setup` creates, one for each machine. `install`
//! and `uninstall` recognise these roles by name, because MariaDB cannot label an account.

/// Matches the names, as a regular expression for the servers.
pub const PATTERN: &str = "^fence_gateway_[0-9]+_[0-9a-f]{8}$";

const PREFIX: &str = "fence_gateway_";

/// PostgreSQL truncates longer names.
const NAME_BYTES_MAX: usize = 63;

/// Returns a new name for the machine of this node. The random part keeps a rebuilt machine, or
/// one of another cell, from changing the password of a role that is in use.
pub fn generate(node: u16) -> String {
    format!("{PREFIX}{node}_{:08x}", rand::random::<u32>())
}

/// Returns whether a name matches [`PATTERN`].
pub fn matches(name: &str) -> bool {
    let parts = name.strip_prefix(PREFIX).and_then(|it| it.split_once('_'));
    parts.is_some_and(|(node, random)| {
        let is_hex = random.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f'));
        let is_number = !node.is_empty() && node.chars().all(|c| c.is_ascii_digit());
        is_number && is_hex && random.len() == 8
    })
}

/// Returns the hint for a refused login, if the user is a machine's role. Servers hide that a role
/// is missing, and blame the password or `pg_hba.conf`.
pub fn refusal_hint(user: &str) -> Option<&'static str> {
    matches(user).then_some(
        "if the role is gone, as after `gateway uninstall`, or has another password, repeat \
         `gateway setup` on the gateway's machine",
    )
}

/// Returns the PostgreSQL group of one database's roles, as `machine_roles.sql` names it.
pub fn group(database: &str) -> String {
    let mut name = format!("fence_gateways_{database}");
    while name.len() > NAME_BYTES_MAX {
        name.pop();
    }
    name
}
