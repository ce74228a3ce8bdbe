//! Builds TLS configurations from PEM files and the versions and ciphers in `[tls]`.

pub(crate) mod certificates;
pub(crate) mod node;
pub(crate) mod pem;

use std::path::Path;
use std::sync::Arc;

use rustls::SupportedProtocolVersion;
use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use tidemark_config::{Config, Tls};
use tidemark_runtime::{ErrorContext, PlainError};
use tidemark_trust::Trust;

use pem::ConfiguredFile;

/// The validated `[tls]` settings.
struct TlsPolicy {
    provider: Arc<CryptoProvider>,
    versions: Vec<&'static SupportedProtocolVersion>,
}

/// Rejects unsupported TLS versions and ciphers.
pub(crate) fn validate_config(tls: &Tls) -> Result<(), PlainError> {
    TlsPolicy::new(tls).map(drop)
}

/// Returns the client TLS configuration for subscriptions, if they are enabled.
pub(crate) fn for_subscriber(config: &Config) -> Result<Option<Arc<rustls::ClientConfig>>, PlainError> {
    let section = &config.subscriber;
    section
        .enabled
        .then(|| TlsPolicy::new(&config.tls)?.client(&section.ca_certs, section.insecure_skip_verify))
        .transpose()
}

impl TlsPolicy {
    fn new(tls: &Tls) -> Result<Self, PlainError> {
        let min = parse_minor_version(&tls.min_version, "min-version")?.unwrap_or(2);
        let max = parse_minor_version(&tls.max_version, "max-version")?.unwrap_or(3);
        let versions: Vec<_> =
            [(2, &TLS12), (3, &TLS13)].iter().filter(|(n, _)| (min..=max).contains(n)).map(|v| v.1).collect();
        if versions.is_empty() {
            return Err("tls.min-version is above tls.max-version".into());
        }
        let mut provider = tidemark_trust::crypto_provider();
        if !tls.ciphers.is_empty() {
            let supported: Vec<String> =
                provider.cipher_suites.iter().map(|suite| format!("{:?}", suite.suite())).collect();
            for cipher in &tls.ciphers {
                if !supported.iter().any(|supported| is_same_cipher(supported, cipher)) {
                    return Err(format!(
                        "tls.ciphers: {cipher} is not supported; supported ciphers are {}",
                        supported.join(", ")
                    )
                    .into());
                }
            }
            // TLS 1.3 suites are not configurable, as in InfluxDB.
            provider.cipher_suites.retain(|suite| {
                let name = format!("{:?}", suite.suite());
                suite.tls13().is_some() || tls.ciphers.iter().any(|cipher| is_same_cipher(&name, cipher))
            });
        }
        Ok(Self { provider: Arc::new(provider), versions })
    }

    /// Builds a client configuration that trusts `ca_certs`, or the system CAs if it is empty. `skip_verify`
    /// disables certificate verification.
    fn client(&self, ca_certs: &str, skip_verify: bool) -> Result<Arc<rustls::ClientConfig>, PlainError> {
        let builder = rustls::ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&self.versions)
            .map_err(PlainError::new)?;
        if skip_verify {
            return Ok(Trust::insecure().configure(builder));
        }
        if ca_certs.is_empty() {
            return Ok(Trust::system_and_named().configure(builder));
        }
        let with_key = |error: PlainError| PlainError::from(format!("subscriber.ca-certs {error}"));
        let trust = Trust::only(pem::certificates(Path::new(ca_certs)).map_err(with_key)?);
        if trust.is_empty() {
            return Err(with_key(format!("{ca_certs}: no valid X.509 v3 certificate found").into()));
        }
        Ok(trust.configure(builder))
    }

    /// Builds a server configuration. If the path of `key` is empty, the certificate file holds the key.
    fn server(
        &self,
        certificate: ConfiguredFile<'_>,
        key: ConfiguredFile<'_>,
    ) -> Result<Arc<rustls::ServerConfig>, PlainError> {
        let identity = pem::read(&self.provider, certificate, key)?;
        rustls::ServerConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_protocol_versions(&self.versions)
            .map(|builder| builder.with_no_client_auth().with_cert_resolver(Arc::new(identity)))
            .map(Arc::new)
            .context(format_args!("failed to configure TLS with certificate {}", certificate.path.display()))
    }
}

/// Parses a TLS version into its minor number (2 for `tls1.2`). Older versions are unsupported.
fn parse_minor_version(text: &str, key: &str) -> Result<Option<u8>, PlainError> {
    match text.to_ascii_lowercase().as_str() {
        "" => Ok(None),
        "tls1.2" => Ok(Some(2)),
        "tls1.3" => Ok(Some(3)),
        _ => Err(format!("tls.{key} must be \"tls1.2\" or \"tls1.3\", got {text:?}").into()),
    }
}

/// Compares cipher suite names. Configurations write TLS 1.3 suites as `TLS_…`, and rustls as `TLS13_…`.
fn is_same_cipher(supported: &str, configured: &str) -> bool {
    supported.eq_ignore_ascii_case(configured)
        || supported
            .strip_prefix("TLS13_")
            .is_some_and(|supported| configured.strip_prefix("TLS_") == Some(supported))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(ciphers: &[&str], min: &str, max: &str) -> Result<TlsPolicy, PlainError> {
        let ciphers = ciphers.iter().map(|&cipher| cipher.to_owned()).collect();
        TlsPolicy::new(&Tls { ciphers, min_version: min.to_owned(), max_version: max.to_owned() })
    }

    #[test]
    fn versions_and_ciphers_are_applied_or_rejected() {
        assert_eq!(policy(&[], "", "").unwrap().versions.len(), 2);
        assert_eq!(policy(&[], "tls1.3", "").unwrap().versions, [&TLS13]);
        assert_eq!(policy(&[], "", "TLS1.2").unwrap().versions, [&TLS12]);
        assert!(policy(&[], "tls1.0", "").is_err());
        assert!(policy(&[], "tls1.3", "tls1.2").is_err());
        assert!(policy(&["TLS_RSA_WITH_RC4_128_SHA"], "", "").is_err());
        let chosen = policy(&["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"], "", "").unwrap();
        assert_eq!(chosen.provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()).count(), 1);
    }
}
