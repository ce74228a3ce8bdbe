//! Loads certificate chains and private keys from PEM files.
//!
//! Problems that clients would see only as obscure handshake failures are reported at startup.

use std::fs;
use std::path::Path;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tidemark_runtime::{ErrorContext, PlainError};

/// A file, and the configuration key that names it.
#[derive(Clone, Copy)]
pub(crate) struct ConfiguredFile<'a> {
    pub setting: &'a str,
    pub path: &'a Path,
}

/// Loads a certificate chain and its key. If the path of `key` is empty, the key is read from the certificate
/// file. An error starts with the setting of the file that caused it.
pub(crate) fn read(
    provider: &CryptoProvider,
    certificate: ConfiguredFile<'_>,
    key: ConfiguredFile<'_>,
) -> Result<SingleCertAndKey, PlainError> {
    let key = if key.path.as_os_str().is_empty() { certificate } else { key };
    let invalid = |file: ConfiguredFile<'_>, cause: &str| {
        PlainError::from(format!("{}: {}: {cause}", file.setting, file.path.display()))
    };
    let chain = certificates(certificate.path).context(certificate.setting)?;
    let private = private_key(key.path).context(key.setting)?;
    let key = provider.key_provider.load_private_key(private).map_err(|_| {
        invalid(
            key,
            "unsupported private key; use RSA (2048, 3072 or 4096 bits), ECDSA (P-256, P-384) or Ed25519",
        )
    })?;
    // Compare the keys here, because rustls's own check rejects X.509 v1 certificates that clients accept.
    let public = key.public_key();
    if public.is_some_and(|public| !contains(&chain[0], &public)) {
        return Err(invalid(certificate, "the certificate does not match the private key"));
    }
    Ok(CertifiedKey::new(chain, key).into())
}

/// Returns the first private key in a PEM file.
pub(crate) fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, PlainError> {
    let text = read_file(file)?;
    PrivateKeyDer::from_pem_slice(&text).map_err(|error| {
        let cause = match error {
            _ if contains(&text, b"ENCRYPTED") => {
                "the private key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW`".to_owned()
            }
            pem::Error::NoItemsFound => "no private key found".to_owned(),
            error => describe(&error),
        };
        format!("{}: {cause}", file.display()).into()
    })
}

/// Describes a PEM parse error, because rustls's own messages print the offending line as a list of byte
/// values.
fn describe(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => "invalid PEM: the -----END line is missing".to_owned(),
        pem::Error::IllegalSectionStart { .. } => "invalid PEM: malformed -----BEGIN line".to_owned(),
        error => format!("invalid PEM: {error}"),
    }
}

/// Returns all certificates in a PEM file. Fails if there are none.
pub(crate) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, PlainError> {
    let with_path = |message: &str| PlainError::from(format!("{}: {message}", file.display()));
    let text = read_file(file)?;
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match parsed {
        Ok(parsed) if parsed.is_empty() => {
            Err(with_path("no certificate found; expected PEM format (-----BEGIN CERTIFICATE-----)"))
        }
        Ok(parsed) => Ok(parsed),
        Err(error) => Err(with_path(&describe(&error))),
    }
}

fn read_file(file: &Path) -> Result<Vec<u8>, PlainError> {
    match file.as_os_str().is_empty() {
        true => Err("TLS is enabled but no certificate is configured".into()),
        false => fs::read(file).context(file.display()),
    }
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len().max(1)).any(|window| window == part)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An X.509 v1 certificate, as produced by `openssl x509 -req`. `KEY` is its key.
    const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBJDCBywIUdJA3ZMGZnq69PLPEEWC3PqiwmP0wCgYIKoZIzj0EAwIwFDESMBAG
A1UEAwwJbG9jYWxob3N0MCAXDTI2MTIyMjA5MTUyM1oYDzIxMjYxMTI4MDkxNTIz
WjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNC
AARNeNT8vMV3QGRnyoUrUX+U2bg62x9/OffHCU1cmc4LJN1qK3LoG45P/vRxR9rG
QVHsh6i7WNsIqJImkTdantzbMAoGCCqGSM49BAMCA0gAMEUCIDFYP122Cqeec8Io
svYaVQt1mrumjmdfgqkzPWzUi0VAAiEA4f1ww++Dyf6bwdjKeuCHca4oG0VfhtI7
UsD84Wm+95U=
-----END CERTIFICATE-----
";
    const KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgVZZrCHPundFh9Q7T
NQp6e4H02QN5iwqFDASi5ZiFjKuhRANCAARNeNT8vMV3QGRnyoUrUX+U2bg62x9/
OffHCU1cmc4LJN1qK3LoG45P/vRxR9rGQVHsh6i7WNsIqJImkTdantzb
-----END PRIVATE KEY-----
";
    /// A key on the unsupported curve P-521.
    const OTHER_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIHuAgEAMBAGByqGSM49AgEGBSuBBAAjBIHWMIHTAgEBBEIAaCWIZkWf2vJQ4C+G
z72P3ZJUJd8kspn1cpfO7iESaDot+BEjnojtMgkDpog+1MurczWuUybp4vz0GxkO
JfLp/G2hgYkDgYYABAHgaAjWaSMCcjtfhiqMmod8zcRofUiCS6X3EVu2CdSoI80Y
rNR09IJzgO8oii3QdqUBlzRu6xrK4cdjcEE4EoKSHgFt9ms+DrW/UGPuAICjUoJh
1/KpO2MaQE8STbbr0PJSl2WP7s38u1/YEwGFuiMU9oDk140NXuG+IpP/o7/DlMTO
VA==
-----END PRIVATE KEY-----
";

    const ENCRYPTED: &str =
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";

    fn check(certificate: &str, key: &str, expected: Result<(), &str>) {
        let dir = tempfile::tempdir().unwrap();
        let (certificate_path, key_path) = (dir.path().join("certificate"), dir.path().join("key"));
        fs::write(&certificate_path, certificate).unwrap();
        fs::write(&key_path, key).unwrap();
        let key_path = if key.is_empty() { Path::new("") } else { &key_path };
        let certificate = ConfiguredFile { setting: "tls-certificate", path: &certificate_path };
        let key = ConfiguredFile { setting: "tls-key", path: key_path };
        let actual = read(&tidemark_trust::crypto_provider(), certificate, key);
        match (actual, expected) {
            (Ok(_), Ok(())) => {}
            (Err(error), Err(expected)) => assert!(error.to_string().contains(expected), "{error}"),
            (actual, expected) => panic!("got error {:?}, expected {expected:?}", actual.err()),
        }
    }

    #[test]
    fn error_names_the_setting_of_the_faulty_file() {
        check(KEY, KEY, Err("tls-certificate: "));
        check(VERSION_1, "", Err("tls-certificate: "));
        check(VERSION_1, ENCRYPTED, Err("tls-key: "));
        check(VERSION_1, OTHER_KEY, Err("tls-key: "));
    }

    #[test]
    fn unusable_certificates_and_keys_are_rejected() {
        check(VERSION_1, KEY, Ok(()));
        check(&format!("{KEY}{VERSION_1}"), "", Ok(()));
        check(KEY, "", Err("no certificate found"));
        check(VERSION_1, "", Err("no private key found"));
        check(VERSION_1, OTHER_KEY, Err("unsupported private key; use RSA (2048, 3072 or 4096 bits)"));
        check(VERSION_1, ENCRYPTED, Err("the private key is encrypted"));
        check(&VERSION_1[..200], KEY, Err("invalid PEM: the -----END line is missing"));
        check(&VERSION_1.replace('\n', "\r\n"), &KEY.replace('\n', "\r\n"), Ok(()));
        let localhost = include_str!("../../../../tests/integration/support/localhost.pem");
        check(VERSION_1, localhost, Err("the certificate does not match the private key"));
    }
}
