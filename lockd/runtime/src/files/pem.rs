//! Certificates, revocation lists and private keys from PEM files.

use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::redact;

/// The certificates of a PEM file, in its order.
///
/// # Errors
/// A description of the problem, phrased to follow the file's name.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    sections(pem, "certificate")
}

/// The certificate revocation lists of a PEM file, in its order.
///
/// # Errors
/// A description of the problem, phrased to follow the file's name.
pub fn revocation_lists(pem: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    sections(pem, "revocation list")
}

/// Returns all sections of one kind, and fails if there is none.
fn sections<T: PemObject>(pem: &[u8], kind: &str) -> Result<Vec<T>, String> {
    let text = plain(pem)?;
    let all = T::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| damaged(&error))?;
    match all.is_empty() {
        true => Err(format!("has no {kind} in it{}", found(&text))),
        false => Ok(all),
    }
}

/// The first private key of a PEM file.
///
/// # Errors
/// A description of the problem, phrased to follow the file's name.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = plain(pem)?;
    if text.contains("-----BEGIN ENCRYPTED PRIVATE KEY-----") || text.contains("4,ENCRYPTED") {
        return Err(
            "is encrypted, and lockd cannot ask for the passphrase: write the key without one, by \
             `openssl pkey -in OLD -out NEW`, to a file that only its owner may read"
                .to_owned(),
        );
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        Error::NoItemsFound => {
            format!("has no private key in it{}", found(&text))
        }
        error => damaged(&error),
    })
}

/// Describes a syntax error in a PEM file. The parser's own message quotes the line, which may be
/// the private key.
fn damaged(error: &Error) -> String {
    let problem = match error {
        Error::MissingSectionEnd { .. } => "an END line is missing, or the line breaks were lost",
        Error::IllegalSectionStart { .. } => "a BEGIN line is malformed",
        Error::Base64Decode(_) => "the text between BEGIN and END is not base64",
        _ => "it is not PEM",
    };
    format!("has a damaged part: {problem}")
}

/// Decodes a PEM file's text, and trims the whitespace that editors and mail programs add to lines.
pub(super) fn plain(pem: &[u8]) -> Result<String, String> {
    // Ignore invalid bytes, because certificate bundles may contain old comments in any encoding.
    let (text, _, _) = encoding_rs::UTF_8.decode(pem);
    // MySQL ends the certificates and keys that it generates with a NUL byte.
    let text = text.replace("-----\n\0", "-----\n");
    // PEM has no other NUL bytes. They indicate a binary format such as DER, or UTF-16 text
    // appended to a UTF-8 file, whose sections the parser would silently skip.
    if text.contains('\0') {
        let error = "is not PEM, which is text that begins with -----BEGIN: `openssl x509`, `pkey` \
                     and `pkcs12` convert other formats";
        return Err(error.to_owned());
    }
    // Concatenated files have byte order marks in the middle, which would hide a section.
    let text = text.replace('\u{feff}', "");
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

/// Lists the sections that a PEM file has, for the end of an error message about a missing section.
fn found(text: &str) -> String {
    let parts = text.lines().filter_map(|line| {
        let part = line.strip_prefix("-----BEGIN ")?;
        part.strip_suffix("-----")
    });
    match parts.take(3).collect::<Vec<_>>().as_slice() {
        [] => ", nor anything else in PEM".to_owned(),
        parts => format!(", but {}", redact(&parts.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n";

    #[test]
    fn certificates_are_read_however_their_file_was_saved() {
        let chain = format!("{CERTIFICATE}\nsubject=CN = client\n{CERTIFICATE}");
        let old = [b"# Soci\xe9t\xe9\n", chain.as_bytes()].concat();
        let indented = chain.replace("\n", "  \r\n  ");
        let wide: Vec<u8> = chain.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for pem in [
            chain.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", chain.as_bytes()].concat(),
            indented.into_bytes(),
            old,
            format!("\u{feff}{CERTIFICATE}").repeat(2).into_bytes(),
            format!("{CERTIFICATE}\0").repeat(2).into_bytes(),
            [&b"\xff\xfe"[..], &wide].concat(),
        ] {
            assert_eq!(certificates(&pem).map(|all| all.len()), Ok(2));
        }
    }

    #[test]
    fn error_names_the_sections_found_instead() {
        let swapped = certificates(KEY.as_bytes()).expect_err("a key");
        assert_eq!(swapped, "has no certificate in it, but PRIVATE KEY");
        let swapped = private_key(CERTIFICATE.as_bytes()).expect_err("a certificate");
        assert_eq!(swapped, "has no private key in it, but CERTIFICATE");
        let nothing = private_key(b"").expect_err("empty");
        assert!(nothing.contains("nor anything else"), "{nothing}");
        let binary = certificates(b"0\x82\x01\x0a\x00\xff").expect_err("DER");
        assert!(binary.contains("openssl"), "{binary}");
        assert!(private_key(KEY.as_bytes()).is_ok());
    }

    #[test]
    fn a_section_in_another_encoding_is_not_skipped() {
        let wide = CERTIFICATE.encode_utf16().flat_map(u16::to_le_bytes);
        let mixed = Vec::from_iter(CERTIFICATE.bytes().chain(wide));
        assert!(certificates(&mixed).is_err_and(|error| error.contains("is not PEM")));
    }

    #[test]
    fn encrypted_key_is_reported_as_encrypted() {
        for key in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES\n\nAAAA\n",
        ] {
            let error = private_key(key.as_bytes()).expect_err("encrypted");
            assert!(error.contains("passphrase"), "{error}");
        }
    }
}
