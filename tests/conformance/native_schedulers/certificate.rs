//! The certificate that a master shows to a native driver.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use mesarch_client::MachineRole;
use mesarch_testkit::{Cluster, DEADLINE, Settings};
use rustls::client::verify_server_name;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::{driver::Driver, native};

#[expect(deprecated, reason = "masters use the same provider")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

async fn without_rights() -> Result<()> {
    let cluster = Cluster::start(1, 0, Settings { secure: true, ..native(&[]) }).await?;
    let dir = cluster.data_dir(0).join("security");
    let of_master = CertificateDer::from_pem_file(dir.join("certificate.pem"))?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.pem"))?)?;
    // Like a driver with LIBPROCESS_SSL_REQUIRE_CLIENT_CERT. Its own certificate does not matter.
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build()?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![of_master.clone()], PrivateKeyDer::from_pem_file(dir.join("key.pem"))?)?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let connector = cluster.access().connector(MachineRole::Master);
    let mut driver = Driver::connect_with(&connector, cluster.masters[0].address).await?;
    driver.pid = format!("scheduler-1@{}", listener.local_addr()?);
    driver.begin_authentication().await?;
    let (socket, _) = timeout(DEADLINE, listener.accept()).await.context("the master does not connect")??;
    let stream = timeout(DEADLINE, TlsAcceptor::from(Arc::new(config)).accept(socket)).await??;

    let (_, connection) = stream.get_ref();
    let shown = connection.peer_certificates().and_then(|chain| chain.first()).context("no certificate")?;
    let shown = ParsedCertificate::try_from(shown)?;
    let master_key = ParsedCertificate::try_from(&of_master)?.subject_public_key_info();
    ensure!(shown.subject_public_key_info() != master_key, "the master uses its own key");
    for (name, is_expected) in
        [(MachineRole::Master.dns_name(), false), (MachineRole::Agent.dns_name(), false), ("127.0.0.1", true)]
    {
        let has_name = verify_server_name(&shown, &ServerName::try_from(name)?).is_ok();
        ensure!(has_name == is_expected, "the certificate has the name {name}: {has_name}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn a_driver_sees_a_certificate_of_the_ca_that_has_no_rights() {
    without_rights().await.unwrap();
}
