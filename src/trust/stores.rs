//! Reads the certificates of the system, and those that the environment names. Unreadable files are skipped.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls_native_certs::{load_certs_from_paths, load_native_certs};

type Certificates = Vec<CertificateDer<'static>>;

/// The system's bundle on Debian, Red Hat, SUSE and Alpine.
const BUNDLES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// The certificates in each place.
pub(crate) struct Stores {
    system: Certificates,
    /// Those in `SSL_CERT_FILE`.
    file: Certificates,
    /// Those in the directories of `SSL_CERT_DIR`.
    dirs: Certificates,
}

impl Stores {
    pub(crate) fn read() -> Self {
        match (env::var_os("SSL_CERT_FILE"), env::var_os("SSL_CERT_DIR")) {
            // The library searches more places, but only while neither variable is set.
            (None, None) => Self { system: load_native_certs().certs, file: Vec::new(), dirs: Vec::new() },
            (file, dirs) => Self::read_paths(&BUNDLES, file, dirs),
        }
    }

    fn read_paths(bundles: &[&str], file: Option<OsString>, dirs: Option<OsString>) -> Self {
        let read_file = |path: &Path| load_certs_from_paths(Some(path), None).certs;
        let mut bundles = bundles.iter().map(|path| read_file(Path::new(path)));
        let dirs = dirs.iter().flat_map(env::split_paths);
        Self {
            system: bundles.find(|certificates| !certificates.is_empty()).unwrap_or_default(),
            file: file.map(|path| read_file(Path::new(&path))).unwrap_or_default(),
            dirs: dirs.flat_map(|dir| load_certs_from_paths(None, Some(&dir)).certs).collect(),
        }
    }

    /// Returns the file's certificates, or the system's if it has none, and those of the directories.
    pub(crate) fn prefer_file(self) -> Certificates {
        [if self.file.is_empty() { self.system } else { self.file }, self.dirs].concat()
    }

    pub(crate) fn all(self) -> Certificates {
        [self.system, self.file, self.dirs].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_with_certificates_replaces_those_of_the_system() {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/integration/support");
        let (bundle, other) = (format!("{dir}/localhost.pem"), format!("{dir}/self_signed.pem"));
        let read = |file: Option<&str>, dirs: Option<&str>| {
            Stores::read_paths(&["/missing", &bundle], file.map(Into::into), dirs.map(Into::into))
        };
        let (system, named) = (read(None, None).system, read(Some(&other), None).file);
        assert!(!system.is_empty() && !named.is_empty() && system != named);

        assert_eq!(read(Some(&other), None).prefer_file(), named);
        assert_eq!(read(Some("/missing"), None).prefer_file(), system);
        assert_eq!(read(Some("/dev/null"), Some("/missing")).prefer_file(), system);
        let with_dirs = read(None, Some(&format!("/missing:{dir}"))).prefer_file();
        assert!(with_dirs.starts_with(&system) && with_dirs.contains(&named[0]));
        assert_eq!(read(Some(&other), None).all(), [system, named].concat());
    }
}
