//! The user in Redis's access list that stores the fence's seal and the digest of the installed
//! rules. Builds commands and parses replies; does no I/O.

use crate::rules::FENCE_KEY;
use crate::wire::link::Batch;
use crate::wire::resp::Value;

/// A disabled user that stores the seal as a key pattern, and the digest of the installed rules as
/// a channel pattern.
pub(crate) const SEAL_USER: &str = FENCE_KEY;

/// The value that invalidates the seal in the access list: it never equals the seal in the fence's
/// hash.
pub(crate) const REVOKED_SEAL: &str = "revoked";

/// Prefix of the channel pattern that records the installed rules.
const RULES: &str = "&rules:";

/// Extracts the seal from the reply to `ACL GETUSER`.
pub(crate) fn sealed(user: &Value) -> Option<String> {
    let keys = user.member("keys")?.text()?;
    Some(keys.strip_prefix('~')?.to_owned())
}

/// Builds the command that records which rules are installed.
pub(crate) fn note_rules(rules: &str) -> Vec<String> {
    let channel = format!("{RULES}{rules}");
    ["ACL", "SETUSER", SEAL_USER, "resetchannels", &channel]
        .map(str::to_owned)
        .to_vec()
}

/// Extracts the rules' digest from the reply to `ACL GETUSER`. The first release stored none.
pub(crate) fn installed_rules(user: &Value) -> Option<String> {
    let channels = user.member("channels")?.text()?;
    Some(channels.strip_prefix(RULES)?.to_owned())
}

/// Builds commands that delete these holders' users and invalidate the seal, so the next admission
/// begins an era.
pub(crate) fn revocation(names: &[String]) -> Batch {
    let mut batch = Batch::default();
    for name in names {
        batch.add(&["ACL", "DELUSER", name]);
    }
    let seal = format!("~{REVOKED_SEAL}");
    batch.add(&["ACL", "SETUSER", SEAL_USER, "resetkeys", &seal]);
    batch
}
