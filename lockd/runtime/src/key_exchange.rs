//! The TLS key exchange between clients and nodes.
//!
//! After a failover, the new leader makes one key exchange for each client before that client's
//! lease ends. Of ring's groups, rustls insists on P-384, which is too slow for thousands of
//! clients. Graviola's X25519MLKEM768 takes a sixth of that time, and its P-384 less than half.

use rustls::crypto::{CryptoProvider, SupportedKxGroup};

/// Makes a provider prefer graviola's groups, if this CPU can run them. The provider keeps its
/// other groups, its ciphers and its signatures.
#[must_use]
pub fn with_fast_groups(mut provider: CryptoProvider) -> CryptoProvider {
    let fast = fast_groups();
    let groups = &mut provider.kx_groups;
    groups.retain(|own| fast.iter().all(|it| it.name() != own.name()));
    groups.splice(..0, fast);
    provider
}

fn fast_groups() -> Vec<&'static dyn SupportedKxGroup> {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if graviola::util::is_cpu_supported() {
        use rustls_graviola::kx::{P384, X25519MLKEM768};
        return vec![X25519MLKEM768, &P384];
    }
    Vec::new()
}
