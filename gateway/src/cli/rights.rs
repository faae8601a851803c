//! Reads the limits of a client's certificate. A check with one lock says nothing about the locks
//! outside them, so `setup` and `verify` name them.

use lockd_client::Cells;
use lockd_protocol::client::Scope;
use lockd_protocol::rights::{LockRights, Rights};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;

/// Returns the rights of the first certificate in a PEM file.
pub(super) fn of(chain: &[u8]) -> Option<Rights> {
    let mut blocks = Pem::iter_from_buffer(chain).map_while(Result::ok);
    let first = blocks.find(|block| block.label == "CERTIFICATE")?;
    let certificate = first.parse_x509().ok()?;
    let names = certificate.subject_alternative_name().ok()??;
    let uris = names.value.general_names.iter().filter_map(|it| match it {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    Some(Rights::from_uris(uris))
}

/// Returns a warning for each limit that can stop a job with this identity.
pub(super) fn of_job(cells: &Cells) -> Vec<String> {
    let limits = all(cells).flat_map(|it| [("take", it.take), ("see", it.read)]);
    Vec::from_iter(limits.filter_map(|(verb, locks)| warning("job", verb, &locks)))
}

/// Returns a warning for each limit that can stop a job behind a gateway with this identity.
pub(super) fn of_gateway(cells: &Cells) -> Vec<String> {
    Vec::from_iter(all(cells).filter_map(|it| warning("gateway", "see", &it.read)))
}

fn all(cells: &Cells) -> impl Iterator<Item = Rights> {
    cells.configs().iter().filter_map(|it| of(&it.certificate))
}

fn warning(owner: &str, verb: &str, locks: &LockRights) -> Option<String> {
    match locks {
        LockRights::Only(patterns) if !locks.cover_all(&Scope::Prefix(String::new())) => {
            let patterns = Vec::from_iter(patterns.iter().map(ToString::to_string));
            Some(format!(
                "the {owner}'s identity may {verb} only the locks {patterns:?}. Check that these \
                 cover the names of your jobs"
            ))
        }
        _ => None,
    }
}
