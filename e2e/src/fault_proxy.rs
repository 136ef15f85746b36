//! A proxy in front of the API server that counts what a client sends and cuts it off at a chosen point.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Whether the connection is cut before or after the request reaches the API server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutPoint {
    /// The request did not arrive.
    Before,
    /// The request arrived; the response did not.
    After,
}

/// A running proxy. It splits TLS into records without decrypting them. A request is one or two records.
#[derive(Debug, Clone)]
pub struct FaultProxy {
    address: SocketAddr,
    plan: Arc<Mutex<CutState>>,
    is_cut: watch::Sender<bool>,
}

#[derive(Debug)]
struct CutState {
    sent: usize,
    cut: Option<(usize, CutPoint)>,
}

enum TlsRecordAction {
    Forward,
    ForwardAndCut,
    Cut,
}

impl FaultProxy {
    /// Serves `listener`, which may be of any network namespace, in front of `server`.
    pub fn start(listener: std::net::TcpListener, server: SocketAddr) -> Result<Self> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let proxy = Self {
            address: listener.local_addr()?,
            plan: Arc::new(Mutex::new(CutState { sent: 0, cut: None })),
            is_cut: watch::Sender::new(false),
        };

        let proxy_handle = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let proxy_handle = proxy_handle.clone();
                tokio::spawn(async move { proxy_handle.serve(client, server).await });
            }
        });
        Ok(proxy)
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Lets everything through again, up to the record `cut` counted from now.
    pub fn arm(&self, cut: Option<(usize, CutPoint)>) {
        *self.lock_plan() = CutState { sent: 0, cut };
        self.is_cut.send_replace(false);
    }

    /// Cuts the client off now, until [`FaultProxy::arm`].
    pub fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    /// Waits until the client has been cut off.
    pub async fn wait_for_cut(&self) {
        let _ = self.is_cut.subscribe().wait_for(|is_cut| *is_cut).await;
    }

    /// How many records the client has sent since [`FaultProxy::arm`].
    pub fn records_sent(&self) -> usize {
        self.lock_plan().sent
    }

    fn lock_plan(&self) -> std::sync::MutexGuard<'_, CutState> {
        self.plan.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count_record(&self) -> TlsRecordAction {
        let mut plan = self.lock_plan();
        plan.sent += 1;
        match plan.cut {
            Some((index, CutPoint::Before)) if plan.sent >= index => TlsRecordAction::Cut,
            Some((index, CutPoint::After)) if plan.sent == index => TlsRecordAction::ForwardAndCut,
            Some((index, CutPoint::After)) if plan.sent > index => TlsRecordAction::Cut,
            _ => TlsRecordAction::Forward,
        }
    }

    async fn serve(&self, client: TcpStream, server: SocketAddr) {
        if *self.is_cut.borrow() {
            return;
        }
        let Ok(server) = TcpStream::connect(server).await else {
            return;
        };

        let _ = (client.set_nodelay(true), server.set_nodelay(true));
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_server, mut to_server) = server.into_split();

        let forward = async {
            loop {
                let mut record = vec![0; 5];
                from_client.read_exact(&mut record).await?;
                let [record_type, _, _, high, low] = record[..] else {
                    break;
                };
                let length = usize::from(u16::from_be_bytes([high, low]));
                record.resize(5 + length, 0);
                from_client.read_exact(&mut record[5..]).await?;

                // 23: application data.
                let action = if record_type == 23 {
                    self.count_record()
                } else {
                    TlsRecordAction::Forward
                };
                if !matches!(action, TlsRecordAction::Cut) {
                    to_server.write_all(&record).await?;
                }
                if !matches!(action, TlsRecordAction::Forward) {
                    self.is_cut.send_replace(true);
                    break;
                }
            }
            std::io::Result::Ok(())
        };

        let mut is_cut = self.is_cut.subscribe();
        tokio::select! {
            _ = forward => {}
            _ = copy(&mut from_server, &mut to_client) => {}
            _ = is_cut.wait_for(|is_cut| *is_cut) => {}
        }
    }
}
