//! Finds the certificates on which a peer's verification depends. Decides no trust.
//!
//! A bundle of authorities has unused members, and a peer may send more than is needed, such as a
//! cross-signed root. Their expiry harms nobody, so it must raise no alarm.

use std::cell::RefCell;

use lockd_runtime::files;
use lockd_runtime::validity::Validity;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};

use super::{provider, read};

/// One certificate of a chain.
#[derive(Clone, Debug)]
pub struct Certificate {
    subject: String,
    /// The distance from the peer's own certificate, which has 0.
    pub depth: usize,
    /// The start of the validity period, in seconds since 1970.
    pub(crate) start: i64,
    pub(crate) validity: Validity,
}

impl Certificate {
    pub(crate) fn parse(depth: usize, der: &CertificateDer<'_>) -> Option<Certificate> {
        let parsed = read(der).ok()?;
        Some(Certificate {
            subject: parsed.subject().to_string(),
            depth,
            start: parsed.validity().not_before.timestamp(),
            validity: Validity::of(der)?,
        })
    }

    /// Returns a warning if this certificate in the chain of `owner` expires soon, or has expired.
    pub fn warning(&self, owner: &str) -> Option<String> {
        let kind = match self.depth {
            0 => "certificate",
            _ => "authority",
        };
        let name = format!("the {kind} {:?} of {owner}", self.subject);
        self.validity.warning(&name)
    }
}

/// Returns the path from the first presented certificate to one of the authorities in a PEM text,
/// including both ends. Without a valid path, returns the presented certificates, or only the first
/// if the text contains it.
pub fn in_use(
    presented: &[CertificateDer<'_>],
    authorities: &[u8],
    usage: KeyUsage,
) -> Vec<Certificate> {
    let authorities = files::certificates(authorities).unwrap_or_default();
    // Verification succeeds for as long as any path is valid.
    let expiries = |path: &Vec<Certificate>| {
        let mut all = Vec::from_iter(path.iter().map(|it| it.validity.timestamp()));
        all.sort_unstable();
        all
    };
    let paths = paths(presented, &authorities, usage).into_iter().flatten();
    let best = paths.max_by_key(expiries);
    best.unwrap_or_else(|| match presented {
        [own, ..] if authorities.contains(own) => parse_all(std::slice::from_ref(own)),
        _ => parse_all(presented),
    })
}

fn paths(
    presented: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    usage: KeyUsage,
) -> Option<Vec<Vec<Certificate>>> {
    let (own, intermediates) = presented.split_first()?;
    let usable = authorities
        .iter()
        .filter_map(|der| Some((anchor_from_trusted_cert(der).ok()?, der)));
    let (anchors, authorities): (Vec<_>, Vec<_>) = usable.unzip();
    let found = RefCell::new(Vec::new());
    let record = |path: &VerifiedPath<'_>| {
        // An authority that was renewed with its old key is in the bundle twice.
        let all = anchors.iter().zip(&authorities);
        for (_, authority) in all.filter(|(anchor, _)| *anchor == path.anchor()) {
            let mut chain = vec![own.clone()];
            chain.extend(path.intermediate_certificates().map(|it| it.der()));
            chain.push((*authority).clone());
            chain.dedup();
            found.borrow_mut().push(parse_all(&chain));
        }
        // Rejecting a path continues the search, which the library bounds.
        Err(webpki::Error::UnknownIssuer)
    };
    let _ = EndEntityCert::try_from(own).ok()?.verify_for_usage(
        provider().signature_verification_algorithms.all,
        &anchors,
        intermediates,
        UnixTime::now(),
        usage,
        None,
        Some(&record),
    );
    Some(found.into_inner())
}

fn parse_all(chain: &[CertificateDer<'_>]) -> Vec<Certificate> {
    let numbered = chain.iter().enumerate();
    Vec::from_iter(numbered.filter_map(|(depth, der)| Certificate::parse(depth, der)))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    struct Party(CertificateParams, KeyPair);

    impl Party {
        fn new(name: &str) -> Party {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            if name != "server" {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            }
            Party(params, KeyPair::generate().unwrap())
        }

        fn signed_by(&self, issuer: &Party, until: i32) -> rcgen::Certificate {
            let mut params = self.0.clone();
            params.not_after = rcgen::date_time_ymd(until, 1, 1);
            let issuer = Issuer::from_params(&issuer.0, &issuer.1);
            params.signed_by(&self.1, &issuer).unwrap()
        }
    }

    /// Returns the years in which the certificates in use expire.
    fn years(presented: &[&rcgen::Certificate], bundle: &[&rcgen::Certificate]) -> String {
        let presented = Vec::from_iter(presented.iter().map(|it| it.der().clone()));
        let bundle = String::from_iter(bundle.iter().map(|it| it.pem()));
        let chain = in_use(&presented, bundle.as_bytes(), KeyUsage::server_auth());
        let year = |it: &Certificate| it.validity.to_rfc3339()[..4].to_owned();
        Vec::from_iter(chain.iter().map(year)).join(" ")
    }

    #[test]
    fn only_the_longest_lasting_path_is_in_use() {
        let [server, middle, root, namesake, old] =
            ["server", "middle", "root", "root", "old"].map(Party::new);
        let (own, middle) = (
            server.signed_by(&middle, 3005),
            middle.signed_by(&root, 3006),
        );
        let (anchor, renewed) = (root.signed_by(&root, 3003), root.signed_by(&root, 3009));
        let (cross, old) = (root.signed_by(&old, 3001), old.signed_by(&old, 3002));
        let namesake = namesake.signed_by(&namesake, 3008);
        let sent = [&own, &cross, &middle];
        assert_eq!(years(&sent, &[&old, &namesake, &anchor]), "3005 3006 3003");
        assert_eq!(years(&sent, &[&anchor, &renewed]), "3005 3006 3009");
        assert_eq!(years(&sent, &[&old]), "3005 3006 3001 3002");
        assert_eq!(years(&[&own], &[&old]), "3005");
        assert_eq!(years(&sent, &[&own]), "3005");
        assert_eq!(years(&[], &[&old]), "");
    }

    #[test]
    fn a_self_signed_certificate_counts_once() {
        let server = Party::new("server");
        let own = server.signed_by(&server, 3000);
        assert_eq!(years(&[&own], &[&own]), "3000");
    }
}
