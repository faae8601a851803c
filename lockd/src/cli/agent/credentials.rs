//! Reloads the agent's configuration and certificate, and reports when the certificate expires.

use std::convert::Infallible;
use std::time::Duration;

use lockd_client::{Client, ClientConfig};
use lockd_runtime::reload::Reloads;
use lockd_runtime::validity::Validity;

use super::metrics::Metrics;
use crate::cli::config::ConfigArgs;
use crate::cli::exit::Failure;

/// How often the warning about the certificate's expiry is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The credentials that the agent uses, and where newer ones come from.
pub(super) struct Credentials<'a> {
    pub(super) source: &'a ConfigArgs,
    pub(super) reloads: Reloads,
    pub(super) current: ClientConfig,
}

impl Credentials<'_> {
    /// Applies each valid new configuration to the client.
    pub(super) async fn keep_current(mut self, client: &Client, metrics: &Metrics) -> Infallible {
        loop {
            let due = tokio::time::timeout(WARNING_INTERVAL, self.reloads.next()).await;
            if due.is_ok() {
                match self.reload(client) {
                    Ok(()) => tracing::info!("the agent has read the configuration again"),
                    Err(Failure { message: error, .. }) => {
                        tracing::error!(
                            error,
                            "cannot reload: the configuration stays as it was; correct the agent's \
                             client configuration"
                        );
                    }
                }
            }
            self.report_expiry(metrics);
        }
    }

    fn reload(&mut self, client: &Client) -> Result<(), Failure> {
        let cells = self.source.load_cells()?;
        let own = cells.own().clone();
        client.reload_cells(cells).map_err(Failure::usage)?;
        self.current = own;
        Ok(())
    }

    pub(super) fn report_expiry(&self, metrics: &Metrics) {
        let ClientConfig {
            certificate, ca, ..
        } = &self.current;
        for (label, whose, pem) in [
            ("client", "the agent's certificate", certificate),
            ("authority", "the authority's certificate", ca),
        ] {
            if let Some(validity) = Validity::of_pem(pem) {
                metrics.certificate_expires(label, validity.timestamp());
                validity.log(whose);
            }
        }
    }
}
