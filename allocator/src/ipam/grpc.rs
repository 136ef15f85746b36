//! A client for IPAM providers that implement the `purelb.ipam.v1` gRPC protocol on a Unix socket.
//!
//! The protocol has no way to ask for a different address. A provider returns the address that the Service already has,
//! and most providers choose the lowest free one. To replace an address that is in use elsewhere, the client therefore
//! allocates it to a placeholder Service while it requests another. It releases the placeholder's addresses afterwards,
//! and also before the first `Stats` call, in case an earlier allocator crashed.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;

use crds::{Family, ServiceKey};
use hyper_util::rt::TokioIo;
use ipam::allocate_request::Want;
use ipam::ipam_client::IpamClient;
use ipam::release_request::What;
use ipam::{AllocateRequest, Explicit, Families, ReleaseRequest, StatsRequest};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Response, Status};

use super::{
    IpamError, IpamQuery, IpamStats, REQUEST_TIMEOUT, ReleaseTarget, RequestedAddresses, RpcMetrics, root_cause,
    sanitize_provider_text,
};

/// How many conflicting addresses to skip before the pool counts as exhausted. This is high because a pool may start
/// with the IPs of all nodes.
const MAX_CONFLICT_SWAPS: usize = 256;

/// A fake Service to which unwanted addresses are temporarily allocated, so that the provider offers different ones.
/// Its name contains a dot, so it can't match a real Service.
fn placeholder_service() -> ServiceKey {
    ServiceKey::new("host", "outside.cluster")
}

/// A gRPC client that connects on first use, and reconnects if the connection breaks.
#[derive(Debug)]
pub struct GrpcClient {
    socket: String,
    channel: IpamClient<Channel>,
    metrics: RpcMetrics,
    /// The pools in which [`placeholder_service`] is known to hold no addresses. The lock must be held while the
    /// placeholder is used.
    clean_pools: Mutex<BTreeSet<String>>,
}

impl GrpcClient {
    pub fn new(socket: &str, metrics: RpcMetrics) -> Self {
        metrics.create_series(socket);
        let path = PathBuf::from(socket);
        let connector = tower::service_fn(move |_: Uri| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        // This URL is only used for the request's `:authority` header.
        let channel = Endpoint::from_static("http://localhost")
            .connect_timeout(REQUEST_TIMEOUT)
            .connect_with_connector_lazy(connector);

        Self {
            socket: socket.to_owned(),
            channel: IpamClient::new(channel),
            metrics,
            clean_pools: Mutex::default(),
        }
    }

    /// Requests addresses, and returns them as unparsed strings.
    ///
    /// # Errors
    /// Fails if the gRPC call fails.
    pub async fn allocate(&self, query: &IpamQuery) -> Result<Vec<String>, IpamError> {
        let addresses = self.send_allocate(query).await?;
        let conflicting = conflicting_addresses(query, &addresses);
        if conflicting.is_empty() {
            return Ok(addresses);
        }

        let mut clean_pools = self.clean_pools.lock().await;
        clean_pools.remove(&query.pool);
        let swapped = self.swap_conflicting(query, conflicting).await;
        self.release_placeholder(&mut clean_pools, &query.pool).await;

        // If no replacement is available, allocate the original address again, because it may still be in the Service's
        // status.
        match swapped {
            Err(_) => self.send_allocate(query).await,
            addresses => addresses,
        }
    }

    /// Replaces the addresses that the query says to avoid.
    async fn swap_conflicting(
        &self,
        query: &IpamQuery,
        mut conflicting: Vec<IpAddr>,
    ) -> Result<Vec<String>, IpamError> {
        let mut skipped = BTreeSet::new();
        for _ in 0..MAX_CONFLICT_SWAPS {
            // Give up if the provider keeps returning the same address.
            if conflicting.iter().any(|ip| skipped.contains(ip)) {
                break;
            }

            for ip in conflicting {
                tracing::debug!(pool = query.pool, service = %query.service, %ip, "requesting another address");
                let scope = ReleaseTarget::One(ip.to_string());
                self.release(&query.pool, &query.service, &scope).await?;
                let placeholder_query = IpamQuery {
                    service: placeholder_service(),
                    sharing_key: None,
                    requested: RequestedAddresses::Explicit(vec![ip]),
                    ..query.clone()
                };
                match self.send_allocate(&placeholder_query).await {
                    Err(error) if error.is_unanswered() => return Err(error),
                    // If the provider refuses, a concurrent request has probably taken the address. Either way, it
                    // shouldn't be offered again.
                    _ => skipped.insert(ip),
                };
            }

            let addresses = self.send_allocate(query).await?;
            conflicting = conflicting_addresses(query, &addresses);
            if conflicting.is_empty() {
                return Ok(addresses);
            }
        }

        Err(IpamError::Exhausted(
            "all offered addresses are reserved or in use".into(),
        ))
    }

    async fn send_allocate(&self, query: &IpamQuery) -> Result<Vec<String>, IpamError> {
        let want = match &query.requested {
            RequestedAddresses::Explicit(addresses) => Want::Explicit(Explicit {
                ips: addresses.iter().map(ToString::to_string).collect(),
            }),
            RequestedAddresses::Families(families) => Want::Families(Families {
                want_ipv4: families.contains(&Family::V4),
                want_ipv6: families.contains(&Family::V6),
            }),
        };
        let request = AllocateRequest {
            pool: query.pool.clone(),
            service: query.service.to_string(),
            sharing_key: query.sharing_key.clone().unwrap_or_default(),
            want: Some(want),
        };

        let mut client = self.channel.clone();
        let result = self.timed_call("Allocate", client.allocate(request)).await;
        let response = result.map_err(|status| self.classify_status(&status))?;
        Ok(response.ips.into_iter().map(|address| address.ip).collect())
    }

    pub async fn release(&self, pool: &str, service: &ServiceKey, scope: &ReleaseTarget) -> Result<(), IpamError> {
        let request = ReleaseRequest {
            pool: pool.to_owned(),
            service: service.to_string(),
            what: Some(match scope {
                ReleaseTarget::All => What::All(true),
                ReleaseTarget::One(ip) => What::Ip(ip.clone()),
            }),
        };

        let mut client = self.channel.clone();
        match self.timed_call("Release", client.release(request)).await {
            Ok(_) => Ok(()),
            // The provider doesn't know the address, so there is nothing to release.
            Err(status) if status.code() == Code::NotFound => Ok(()),
            Err(status) => Err(self.classify_status(&status)),
        }
    }

    pub async fn fetch_stats(&self, pool: &str) -> Result<IpamStats, IpamError> {
        // Release the placeholder Service's addresses, in case a previous allocator crashed before it could do so.
        self.release_placeholder(&mut *self.clean_pools.lock().await, pool)
            .await;

        let request = StatsRequest { pool: pool.to_owned() };
        let mut client = self.channel.clone();
        let result = self.timed_call("Stats", client.stats(request)).await;
        let stats = result.map_err(|status| self.classify_status(&status))?;

        let ranges = stats.display_addresses.iter().take(64);
        Ok(IpamStats {
            in_use: [stats.in_use_v4, stats.in_use_v6],
            size: stats.has_known_capacity.then_some([stats.size_v4, stats.size_v6]),
            ranges: ranges.map(|text| sanitize_provider_text(text)).collect(),
        })
    }

    async fn release_placeholder(&self, clean_pools: &mut BTreeSet<String>, pool: &str) {
        let placeholder = placeholder_service();
        if !clean_pools.contains(pool) && self.release(pool, &placeholder, &ReleaseTarget::All).await.is_ok() {
            clean_pools.insert(pool.to_owned());
        }
    }

    /// Runs a call with a timeout, and records its metrics.
    async fn timed_call<T>(
        &self,
        method: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let started_at = Instant::now();
        let result = tokio::time::timeout(REQUEST_TIMEOUT, call).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded("")));

        let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
        self.metrics
            .record_call(&self.socket, method, code, started_at.elapsed());
        result.map(Response::into_inner)
    }

    fn classify_status(&self, status: &Status) -> IpamError {
        let text = if status.message().is_empty() {
            status.code().description().to_owned()
        } else {
            sanitize_provider_text(status.message())
        };

        match status.code() {
            Code::ResourceExhausted => IpamError::Exhausted(text),
            Code::DeadlineExceeded => IpamError::Timeout,
            Code::Unavailable => IpamError::Unreachable {
                endpoint: self.socket.clone(),
                cause: status.source().map_or(text, root_cause),
                field: "spec.external.socket",
            },
            // A status with a source error was generated by tonic itself, which means that the peer doesn't speak the
            // protocol.
            Code::Internal | Code::Unimplemented | Code::Unknown if status.source().is_some() => {
                IpamError::MalformedResponse(status.source().map_or(text, root_cause))
            }
            _ => IpamError::Refused(text),
        }
    }
}

/// Returns the addresses in a response that the query says to avoid. Explicitly requested addresses never conflict.
fn conflicting_addresses(query: &IpamQuery, addresses: &[String]) -> Vec<IpAddr> {
    if matches!(query.requested, RequestedAddresses::Explicit(_)) {
        return Vec::new();
    }
    addresses
        .iter()
        .filter_map(|text| text.parse().ok())
        .filter(|ip| query.avoid.contains(ip))
        .collect()
}
