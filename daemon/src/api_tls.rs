//! Builds the TLS settings for connecting to the API server, with support for the X.509 v1 client certificates that
//! `MicroK8s` issues.

use std::sync::Arc;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kube::Config;
use kube::client::{ConfigExt, RustlsTlsError};
use kube::config::AuthInfo;
use secrecy::ExposeSecret;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

pub(crate) fn build_tls_config(config: &Config) -> Result<ClientConfig> {
    match config.rustls_client_config() {
        Err(kube::Error::RustlsTls(RustlsTlsError::InvalidPrivateKey(error)))
            if error.to_string().contains("UnsupportedCertVersion") =>
        {
            build_with_v1_certificate(config)
        }
        result => Ok(result?),
    }
}

/// Builds TLS settings with an X.509 v1 client certificate. rustls can't parse v1 certificates, but it only parses a
/// client certificate to check that it matches the key. This function skips that check. The server still verifies both.
fn build_with_v1_certificate(config: &Config) -> Result<ClientConfig> {
    let user = &config.auth_info;
    let key_data = user.client_key_data.as_ref().map(ExposeSecret::expose_secret);
    let chain = read_pem(
        user.client_certificate_data.as_deref(),
        user.client_certificate.as_deref(),
    )?;
    let key = read_pem(key_data, user.client_key.as_deref())?;
    let (chain, key) = chain.zip(key).context(
        "the credential plugin returned an X.509 v1 client certificate, which works only as the kubeconfig's \
         client-certificate. Store it there with its key, or use a token",
    )?;

    let mut anonymous = config.clone();
    anonymous.auth_info = AuthInfo::default();
    let mut tls = anonymous.rustls_client_config()?;

    let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(&key)?;
    let key = tls.crypto_provider().key_provider.load_private_key(key)?;
    tls.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
    Ok(tls)
}

/// Inline data takes precedence over a file, as in kubectl.
fn read_pem(base64_data: Option<&str>, path: Option<&str>) -> Result<Option<Vec<u8>>> {
    Ok(match (base64_data, path) {
        (Some(data), _) => Some(STANDARD.decode(data)?),
        (None, Some(path)) => Some(std::fs::read(path).with_context(|| format!("reading {path}"))?),
        (None, None) => None,
    })
}
