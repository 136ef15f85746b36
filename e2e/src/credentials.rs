//! The certificates, keys and kubeconfigs of a cluster.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde_json::{Value, json};

use crate::audit_log;
use crate::names::{LAB_DIR, METRICS_TOKEN};
use crate::pki::{CertificateAuthority, generate_key_pair};

/// Address and credentials for the API server.
#[derive(Clone)]
pub(crate) struct ClusterAccess {
    /// The certificate authority's certificate, in PEM.
    ca_certificate: String,
    server_ip: IpAddr,
    /// The administrator's kubeconfig, inside the lab's mount namespace.
    pub(crate) admin_kubeconfig: String,
    /// A client with the administrator's rights.
    pub(crate) client: Client,
}

impl ClusterAccess {
    /// A kubeconfig for the holder of a bearer token.
    pub(crate) fn token_kubeconfig(&self, user: &str, token: &str) -> Value {
        kubeconfig(self.server_ip, &self.ca_certificate, user, &json!({ "token": token }))
    }
}

/// Certificates and keys of a cluster's API server.
pub(crate) struct ServerCredentials {
    server_ip: IpAddr,
    authority: CertificateAuthority,
    /// The key pair of ServiceAccounts' tokens, private and public.
    service_account_keys: (String, String),
}

impl ServerCredentials {
    pub(crate) fn new(server_ip: IpAddr) -> Result<Self> {
        Ok(Self {
            server_ip,
            authority: CertificateAuthority::new()?,
            service_account_keys: generate_key_pair()?,
        })
    }

    /// Connects to the API server as the administrator, whose kubeconfig has this path in the lab and this text.
    pub(crate) async fn connect(&self, admin_kubeconfig: String, text: &str) -> Result<ClusterAccess> {
        Ok(ClusterAccess {
            ca_certificate: self.authority.certificate(),
            server_ip: self.server_ip,
            admin_kubeconfig,
            client: client_from_kubeconfig(text).await?,
        })
    }

    /// Writes what the API server and the controllers need, and what a lab's other programs have in common with them.
    pub(crate) fn write_files(&self, to_host_path: impl Fn(&str) -> PathBuf) -> Result<()> {
        let names = [
            &self.server_ip.to_string(),
            "127.0.0.1",
            "10.188.0.1",
            "kubernetes",
            "kubernetes.default.svc",
        ];
        let server = self.authority.issue_server("kube-apiserver", &names)?;
        // All controllers with one credential, rather than a ServiceAccount each, which would cost start-up time.
        let controllers = certificate_kubeconfig(self, "system:kube-controller-manager", Some("system:masters"))?;

        for (name, text) in [
            ("ca.crt", &self.authority.certificate()),
            ("ca.key", &self.authority.key()),
            ("server.crt", &server.certificate),
            ("server.key", &server.key),
            ("service-accounts.key", &self.service_account_keys.0),
            ("service-accounts.pub", &self.service_account_keys.1),
            (
                "tokens.csv",
                &format!("{METRICS_TOKEN},scraper,scraper,system:monitoring\n"),
            ),
            ("audit.json", &audit_log::audit_policy().to_string()),
            ("kube-controller-manager.kubeconfig", &controllers),
        ] {
            let path = to_host_path(&format!("{LAB_DIR}/{name}"));
            std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        }
        Ok(())
    }
}

/// A client of the API server with the identity of this kubeconfig, in YAML or JSON.
pub(crate) async fn client_from_kubeconfig(kubeconfig: &str) -> Result<Client> {
    let kubeconfig = Kubeconfig::from_yaml(kubeconfig)?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    config.proxy_url = None; // whatever proxy the machine has, it is not in the lab
    Client::try_from(config).context("a client of the API server")
}

/// A kubeconfig with a new certificate for a user.
pub(crate) fn certificate_kubeconfig(server: &ServerCredentials, user: &str, group: Option<&str>) -> Result<String> {
    let identity = server.authority.issue_client(user, group)?;
    let credentials = json!({
        "client-certificate-data": base64(&identity.certificate),
        "client-key-data": base64(&identity.key),
    });
    Ok(kubeconfig(server.server_ip, &server.authority.certificate(), user, &credentials).to_string())
}

/// A kubeconfig of one cluster, one user and one context. JSON is YAML.
fn kubeconfig(server_ip: IpAddr, ca_certificate: &str, user: &str, credentials: &Value) -> Value {
    let url = format!("https://{}", SocketAddr::new(server_ip, 6443));
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{
            "name": "lab",
            "cluster": {"server": url, "certificate-authority-data": base64(ca_certificate)},
        }],
        "users": [{"name": user, "user": credentials}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": user}}],
        "current-context": "lab",
    })
}

/// Kubernetes' own type for bytes in JSON does the encoding.
fn base64(text: &str) -> Value {
    json!(k8s_openapi::ByteString(text.as_bytes().to_vec()))
}
