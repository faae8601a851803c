//! Reloads a running node's certificates, revocation lists and ticket key when their files change,
//! and on SIGHUP.

use std::rc::Rc;
use std::sync::Arc;

use lockd_runtime::reload::Reloads;
use lockd_runtime::version;
use quinn::Endpoint;
use rustls::ServerConfig;
use tokio::sync::watch::Sender;
use tokio::task::spawn_blocking;

use super::config::NodeConfig;
use super::shell::Shell;
use super::tls::NodeTls;
use super::{expiry, load_signer, peers, transport};

/// Starts to watch the node's credentials. A node inside another program leaves SIGHUP to that
/// program. Needs a runtime.
pub(super) fn watch(config: &NodeConfig, on_hangup: bool) -> Reloads {
    let files = [
        &config.ca,
        &config.certificate,
        &config.key,
        &config.ticket_key,
    ];
    let files = files.into_iter().chain(&config.crl).cloned().collect();
    match on_hangup {
        true => Reloads::of_files(files),
        false => Reloads::without_hangups(files),
    }
}

/// Reloads the credentials on each file change or SIGHUP. Unusable files change nothing.
pub(super) async fn keep_current(
    mut reloads: Reloads,
    config: NodeConfig,
    shell: Rc<Shell>,
    endpoint: Endpoint,
    tcp: Sender<Arc<ServerConfig>>,
) {
    if config.crl.is_none() {
        tracing::warn!(
            "node.toml has no line `crl`, so this node accepts revoked certificates; to refuse \
             them, add `crl = \"crl.pem\"` and restart the node"
        );
        shell.core().report_fact("crl", "off".to_owned());
    }
    if let Some(commit) = version::commit() {
        let commit = commit.to_owned();
        shell.core().report_fact(version::REPORT_COMMIT, commit);
    }
    report_revocations(&shell);
    loop {
        reloads.next().await;
        let (config, monitoring) = (config.clone(), shell.monitoring().clone());
        // Load the credentials on another thread, because the node's event loop must not do file
        // I/O.
        let loaded = spawn_blocking(move || {
            let tls = NodeTls::load(&config);
            let tls = tls.inspect(|_| monitoring.uses_certificates_of(&config));
            expiry::warn_now(&config);
            (tls, load_signer(&config))
        });
        let (tls, signer) = match loaded.await {
            Ok(loaded) => loaded,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot reload the certificates; the previous ones stay in use"
                );
                continue;
            }
        };
        match signer {
            Ok(signer) => shell.core().sign_with(signer),
            Err(error) => tracing::error!(
                %error,
                "cannot reload the ticket key; the previous one stays in use"
            ),
        }
        let tls = match tls {
            Ok(tls) => tls,
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot reload: the certificates stay as they were; correct the file that the \
                     error names"
                );
                continue;
            }
        };
        endpoint.set_server_config(Some(transport::server_config(tls.server)));
        tcp.send_replace(tls.tcp);
        shell.links().dial_with(peers::client_config(tls.peer));
        let revoked = tls.revoked.len();
        tracing::info!(revoked, "this node has read the certificates again");
        shell.revoke(tls.revoked);
        report_revocations(&shell);
    }
}

/// Publishes a summary of this node's revoked certificates, so that `lockd status` can compare the
/// revocation lists of the nodes.
fn report_revocations(shell: &Shell) {
    let revoked = shell.revoked();
    let revoked = revoked.borrow();
    let mut core = shell.core();
    core.report_fact("revoked", revoked.len().to_string());
    core.report_fact("revocation_list", revoked.fingerprint());
}
