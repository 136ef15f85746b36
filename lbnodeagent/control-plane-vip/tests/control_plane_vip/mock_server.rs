//! An HTTPS server that responds like the API server's `/readyz`.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use rustls::crypto::ring::default_provider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::server::{NoClientAuth, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};

use crate::network::Host;

pub(crate) const API_PORT: u16 = 6443;

/// Status and body.
pub(crate) type Answer = (u16, &'static str);
pub(crate) const READY: Answer = (200, "ok");
pub(crate) const ETCD_FAILED: Answer = (500, "[-]etcd failed: reason withheld\n[+]shutdown ok\n");
pub(crate) const SHUTTING_DOWN: Answer = (500, "[+]etcd ok\n[-]shutdown failed: reason withheld\n");
pub(crate) const UNAUTHORIZED: Answer = (401, "Unauthorized");

/// Listens in both families. Dropping it closes the port.
pub(crate) struct MockServer {
    listener: TcpListener,
    /// `None` ends the connections.
    answer: Arc<Mutex<Option<Answer>>>,
}

impl MockServer {
    /// With `client_certificate`, it responds with 401 to clients that do not present it.
    pub(crate) fn start(host: &Host, port: u16, client_certificate: Option<&CertificateDer<'static>>) -> Self {
        Self::start_on(host, (Ipv6Addr::UNSPECIFIED, port).into(), client_certificate)
    }

    pub(crate) fn start_on(
        host: &Host,
        address: SocketAddr,
        client_certificate: Option<&CertificateDer<'static>>,
    ) -> Self {
        let listener = host.enter(|| TcpListener::bind(address).unwrap());
        let answer = Arc::new(Mutex::new(Some(READY)));
        let server = Self {
            listener: listener.try_clone().unwrap(),
            answer: Arc::clone(&answer),
        };

        let config = tls_config(client_certificate);
        let allows_anonymous = client_certificate.is_none();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), stream);
                let answer = Arc::clone(&answer);
                thread::spawn(move || serve_connection(stream, &answer, allows_anonymous));
            }
        });
        server
    }

    pub(crate) fn set_answer(&self, answer: Answer) {
        *self.answer.lock().unwrap() = Some(answer);
    }
}

impl Drop for MockServer {
    fn drop(&mut self) {
        let _ = socket2::SockRef::from(&self.listener).shutdown(Shutdown::Both);
        *self.answer.lock().unwrap() = None;
    }
}

fn tls_config(client_certificate: Option<&CertificateDer<'static>>) -> Arc<ServerConfig> {
    let provider = Arc::new(default_provider());
    let verifier = match client_certificate {
        Some(certificate) => {
            let mut roots = RootCertStore::empty();
            roots.add(certificate.clone()).unwrap();
            let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
            builder.allow_unauthenticated().build().unwrap()
        }
        None => Arc::new(NoClientAuth),
    };

    let identity = rcgen::generate_simple_self_signed(["kubernetes".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![identity.cert.der().clone()], key.into());
    Arc::new(config.unwrap())
}

fn serve_connection(
    stream: StreamOwned<ServerConnection, TcpStream>,
    answer: &Mutex<Option<Answer>>,
    allows_anonymous: bool,
) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            if reader.read_line(&mut request)? == 0 {
                return Ok(());
            }
        }

        let stream = reader.get_mut();
        let (status, body) = match *answer.lock().unwrap() {
            None => return Ok(()),
            Some(_) if !request.starts_with("GET /readyz ") => (404, "not found"),
            Some(answer) if allows_anonymous || stream.conn.peer_certificates().is_some() => answer,
            Some(_) => UNAUTHORIZED,
        };
        let response = format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes())?;
        stream.flush()?;
    }
}
