//! `mesarch ca driver-files`: the files and variables with which Mesos' native driver uses TLS.

use std::path::Path;

use anyhow::Result;
use mesarch_security::{DriverKey, write_private};

use crate::exit_status::usage;
use crate::process::print;

const VARIABLES_FILE: &str = "driver.env";
/// The driver knows only a master's IP address, and its default ciphers have none for the masters' keys.
const FIXED_VARIABLES: &str = "\
LIBPROCESS_SSL_ENABLED=true
LIBPROCESS_SSL_VERIFY_SERVER_CERT=true
LIBPROCESS_SSL_VERIFY_IPADD=true
LIBPROCESS_SSL_HOSTNAME_VALIDATION_SCHEME=openssl
LIBPROCESS_SSL_CIPHERS=ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256
";

/// Writes a new key, its certificate, the CA in `roots`, and the variables that name these files.
pub(super) fn write(dir: &Path, roots: &str) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    // Shells, systemd and Spark read the variables, and have different rules for quotes.
    let is_plain = |character: char| character.is_alphanumeric() || "/._-+@".contains(character);
    if !dir.to_string_lossy().chars().all(is_plain) {
        return Err(usage(format!("the path {} may contain only letters, digits and /._-+@", dir.display())));
    }

    let driver_key = DriverKey::generate()?;
    let mut variables = FIXED_VARIABLES.to_owned();
    for (variable, name, content) in [
        ("KEY_FILE", "key.pem", driver_key.key.expose()),
        ("CERT_FILE", "certificate.pem", driver_key.certificate.as_str()),
        ("CA_FILE", "ca.pem", roots),
    ] {
        let path = dir.join(name);
        write_private(&path, content)?;
        variables += &format!("LIBPROCESS_SSL_{variable}={}\n", path.display());
    }

    let path = dir.join(VARIABLES_FILE);
    write_private(&path, &variables)?;
    print(&format!(
        "wrote the driver's files; load its variables with `set -a; . {}; set +a`\n",
        path.display()
    ))
}
