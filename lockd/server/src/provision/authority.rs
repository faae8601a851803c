//! The cell's certificate authority.

use std::path::Path;
use std::time::SystemTime;

use lockd_protocol::CellId;
use lockd_protocol::rights::Rights;
use lockd_protocol::roles::Role;
use lockd_runtime::files;
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer};
use rcgen::{CertificateRevocationListParams, KeyIdMethod, KeyPair, KeyUsagePurpose};
use rcgen::{PublicKeyData, RevokedCertParams, SanType, SerialNumber, date_time_ymd};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Name};

use crate::provision::error::InitError;
use crate::provision::storage::{
    AUTHORITY_FILE, AUTHORITY_KEY_FILE, read_pem, unusable, write, write_secret,
};
use crate::revoked_names::generation_uri;

pub(crate) struct Authority {
    cell: CellId,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    pub(crate) fn new(cell: CellId) -> Result<Authority, rcgen::Error> {
        let (params, key) = (params(cell)?, crate::crypto::generate_key()?);
        let pem = params.self_signed(&key)?.pem();
        Ok(Authority {
            cell,
            issuer: Issuer::new(params, key),
            pem,
        })
    }

    /// Loads the cell's certificate authority from its files in `dir`.
    pub(crate) fn load(dir: &Path, cell: CellId) -> Result<Authority, InitError> {
        let path = dir.join(AUTHORITY_KEY_FILE);
        let key = read_pem(&path)?;
        files::private_key(key.as_bytes()).map_err(|problem| InitError::Unusable {
            path,
            reason: format!("it {problem}"),
        })?;
        let key = KeyPair::from_pem(&key)?;
        let pem = read_pem(&dir.join(AUTHORITY_FILE))?;
        Ok(Authority {
            cell,
            issuer: Issuer::new(params(cell)?, key),
            pem,
        })
    }

    pub(crate) fn save(&self, dir: &Path) -> Result<(), InitError> {
        write(&dir.join(AUTHORITY_FILE), &self.pem)?;
        write_secret(
            &dir.join(AUTHORITY_KEY_FILE),
            &self.issuer.key().serialize_pem(),
        )
    }

    /// Signs the list of all revoked certificates, PEM.
    pub(crate) fn list_revoked(
        &self,
        revoked: Vec<RevokedCertParams>,
    ) -> Result<String, rcgen::Error> {
        let list = CertificateRevocationListParams {
            this_update: SystemTime::now().into(),
            // Set the revocation list's next update far in the future, because a list is valid
            // until a new one is made.
            next_update: date_time_ymd(4096, 1, 1),
            // Use the count of revoked certificates as the CRL number. Entries are never removed,
            // so it never decreases.
            crl_number: SerialNumber::from(revoked.len() as u64),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer)?.pem()
    }

    pub(crate) fn cell(&self) -> CellId {
        self.cell
    }

    /// Returns the authority's certificate, PEM.
    pub(crate) fn certificate(&self) -> &str {
        &self.pem
    }

    /// Signs a certificate for `key`, and returns it as PEM. Without `until`, it never expires.
    pub(crate) fn certify(
        &self,
        role: &Role,
        rights: &Rights,
        key: &impl PublicKeyData,
        until: Option<SystemTime>,
    ) -> Result<String, rcgen::Error> {
        self.certify_generation(role, rights, 0, key, until)
    }

    /// Signs a certificate like [`Authority::certify`], for a name that may have been revoked
    /// before.
    pub(crate) fn certify_generation(
        &self,
        role: &Role,
        rights: &Rights,
        generation: u32,
        key: &impl PublicKeyData,
        until: Option<SystemTime>,
    ) -> Result<String, rcgen::Error> {
        let mut params = CertificateParams::new(role.dns_names())?;
        for uri in rights.uris().into_iter().chain(generation_uri(generation)) {
            let uri = SanType::URI(uri.try_into()?);
            params.subject_alt_names.push(uri);
        }
        let (name, usages) = match role {
            Role::Node(id) => (
                format!("node {id}"),
                vec![
                    ExtendedKeyUsagePurpose::ServerAuth,
                    ExtendedKeyUsagePurpose::ClientAuth,
                ],
            ),
            Role::Client(name) | Role::Operator(name) => {
                (name.clone(), vec![ExtendedKeyUsagePurpose::ClientAuth])
            }
        };
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = usages;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if let Some(until) = until {
            params.not_after = until.into();
        }
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

/// Returns the issuer name of a cell's authority.
pub(crate) fn authority_name(cell: CellId) -> String {
    format!("lockd cell {cell}")
}

/// Builds the contents of the CA's certificate. These contents and the key determine the CA's
/// signatures.
fn params(cell: CellId) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    params
        .distinguished_name
        .push(DnType::CommonName, authority_name(cell));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

pub(crate) struct Certificate {
    /// Whether the certificate's issuer is the authority that `lockd init` created for the cell.
    pub(crate) is_of_cell: bool,
    pub(crate) public_key: Vec<u8>,
}

pub(crate) fn certificates(path: &Path, cell: CellId) -> Result<Vec<Certificate>, InitError> {
    let chain = files::certificates(read_pem(path)?.as_bytes());
    let chain = chain.map_err(|problem| unusable(path, format!("it {problem}")))?;
    let parsed = chain.iter().map(|der| {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|error| unusable(path, error))?;
        Ok(Certificate {
            is_of_cell: names_cell(parsed.issuer(), cell),
            public_key: parsed.public_key().raw.to_vec(),
        })
    });
    parsed.collect()
}

pub(crate) fn names_cell(issuer: &X509Name<'_>, cell: CellId) -> bool {
    let mut names = issuer.iter_common_name();
    names.any(|name| name.as_str().is_ok_and(|name| name == authority_name(cell)))
}
