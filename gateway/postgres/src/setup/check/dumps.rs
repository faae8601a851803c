//! Finds the roles whose backups the fence affects: `pg_dump` either fails on the fence's tables,
//! or can read the passes in them.

use gateway_core::net::upstream::InstallError;
use gateway_core::telemetry::findings::Finding;

use super::{Checked, Outcome};
use crate::config::PostgresConfig;
use crate::fence::admin::get;
use crate::install::administrator;
use crate::setup::backups::READERS;

/// Returns the notes on backups and schema tools that precede an installation. Only a failed login
/// is an error.
pub async fn before_install(
    config: &PostgresConfig,
    admin_url: Option<&str>,
) -> Result<Vec<Finding>, InstallError> {
    let mut checked = Checked::new(administrator(config, admin_url).await?, config);
    // Without a URL, the gateway's role is the administrator's, and may well make the backups.
    let exempt = admin_url.map_or("", |_| &config.user);
    if let Err(error) = checked.readers(exempt, true).await {
        checked.note(
            format!("cannot list the roles whose pg_dump will fail: {error}"),
            None,
        );
    }
    let remedy = "pg_dump needs --exclude-schema=fence --exclude-schema=fence_api, also in the \
                  schema dumps of Rails and dbmate\n\
                  Doctrine fails without schema_filter: ~^(?!fence\\.)~\n\
                  for other tools, see docs/gateway/migrations.md";
    checked.note(
        "tools that read the whole database must leave out the fence's schemas",
        Some(remedy.to_owned()),
    );
    Ok(checked.findings)
}

impl Checked {
    pub(super) async fn dumps(&mut self, gateway_role: &str) -> Outcome<()> {
        self.readers(gateway_role, false).await
    }

    async fn readers(&mut self, gateway_role: &str, is_planned: bool) -> Outcome<()> {
        for row in &self.rows(READERS, &[&gateway_role, &is_planned]).await? {
            let (what, remedy) = match get(row, 0)? {
                true => (
                    "these roles can read the fence's passes (secret values that stand for \
                     tickets), and so could write without a lock, as if they were a current \
                     holder",
                    "let no application log in as one of them, and add --exclude-schema=fence \
                     --exclude-schema=fence_api to their pg_dump",
                ),
                false => (
                    "pg_dump of the whole database fails for these roles, which can read every \
                     table except the fence's",
                    "if one of them makes backups, add --exclude-schema=fence \
                     --exclude-schema=fence_api to its pg_dump",
                ),
            };
            let roles: &str = get(row, 1)?;
            self.note(format!("{what}: {roles}"), Some(remedy.to_owned()));
        }
        Ok(())
    }
}
