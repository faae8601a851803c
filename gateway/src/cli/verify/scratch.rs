//! Chooses a lock that no job uses, and that the client's certificate allows it to take.

use lockd_client::Cells;
use lockd_protocol::pattern::LockPattern;
use lockd_protocol::rights::LockRights;
use lockd_protocol::types::LockName;

use crate::cli::rights;

/// Returns a lock with a random name, which no other cell can have granted by coincidence.
pub(super) fn lock(cells: &Cells) -> Result<LockName, String> {
    let suffix = format!("verify-{:08x}", rand::random::<u32>());
    let mut example = "NAME".to_owned();
    for config in cells.configs() {
        let rights = rights::of(&config.certificate).unwrap_or_default().take;
        let mut prefixes = vec![""];
        prefixes.extend(cells.map().prefixes().map(|(prefix, _)| prefix));
        if let LockRights::Only(patterns) = &rights {
            for pattern in patterns {
                match pattern {
                    LockPattern::Prefix(prefix) => prefixes.push(prefix),
                    LockPattern::Exact(name) => example = name.to_string(),
                }
            }
        }
        // The lock has to fit into a user name.
        prefixes.sort_by_key(|prefix| prefix.len());
        let names = prefixes.iter().map(|prefix| format!("{prefix}{suffix}"));
        let names = names.filter(|name| cells.map().cell_of(name) == config.cell);
        let mut locks = names.filter_map(|name| LockName::new(name.as_str()).ok());
        if let Some(lock) = locks.find(|lock| rights.cover(lock)) {
            return Ok(lock);
        }
    }
    let example = lockd_runtime::machine::quoted(&example);
    // A job that does not wait for its lock would miss a run, so the user has to choose the time.
    Err(format!(
        "this client's certificate allows no scratch lock. Add `--lock {example}` at a time when \
         that job is not due: the check holds its lock for a few seconds"
    ))
}
