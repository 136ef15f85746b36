//! TLS for metrics, with a self-signed certificate.
//!
//! As with other Kubernetes controllers, scrapers don't verify the certificate. TLS therefore only protects the
//! scraper's token from passive eavesdroppers.

use std::sync::Arc;

use anyhow::Context;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

pub(crate) fn self_signed_acceptor() -> anyhow::Result<TlsAcceptor> {
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["purelb".to_owned()]).context("making a certificate for metrics")?;
    let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());

    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![cert.der().clone()], key.into())?;
    Ok(TlsAcceptor::from(Arc::new(config)))
}
