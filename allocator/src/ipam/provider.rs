//! A common interface for the gRPC and NetBox IPAM providers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::ServiceKey;
use crds::servicegroup::Source;
use tokio::sync::Semaphore;

use super::grpc::GrpcClient;
use super::netbox::NetboxClient;
use super::{
    IpamError, IpamQuery, IpamResponse, IpamStats, NetboxCredentials, REQUEST_TIMEOUT, ReleaseTarget,
    RequestedAddresses, RpcMetrics, provider_name,
};

const MAX_CONCURRENT_REQUESTS: usize = 8;

#[derive(Debug)]
pub struct IpamProvider {
    client: ProviderClient,
    /// Limits concurrency, so that requests don't pile up at a slow provider.
    permits: Semaphore,
    /// The provider's name, for use in log messages.
    name: String,
}

#[derive(Debug)]
enum ProviderClient {
    Grpc(Box<GrpcClient>),
    Netbox(Box<NetboxClient>),
}

impl IpamProvider {
    /// Returns `None` for a ServiceGroup that has its own pools rather than a provider. `credentials` are only used for
    /// NetBox, and `rpc_metrics` only for gRPC providers.
    pub fn new(source: &Source, credentials: &NetboxCredentials, rpc_metrics: &RpcMetrics) -> Option<Self> {
        let (client, max_concurrent) = match source {
            Source::Pools(_) => return None,
            Source::External(external) => {
                let socket = external.socket.as_deref().unwrap_or(::ipam::SOCKET);
                let client = GrpcClient::new(socket, rpc_metrics.clone());
                (ProviderClient::Grpc(Box::new(client)), MAX_CONCURRENT_REQUESTS)
            }
            // NetBox can't allocate atomically, so send it only one request at a time.
            Source::Netbox(netbox) => {
                let client = NetboxClient::new(&netbox.url, &netbox.tenant, credentials);
                (ProviderClient::Netbox(Box::new(client)), 1)
            }
        };

        Some(Self {
            client,
            permits: Semaphore::new(max_concurrent),
            name: provider_name(source).to_owned(),
        })
    }

    /// Requests addresses from the provider. If the response is invalid, its addresses are released before this
    /// returns, except for those in `in_use`, which the Service already has.
    ///
    /// # Errors
    /// Fails if the request fails or the response is invalid.
    pub async fn allocate(&self, query: &IpamQuery, in_use: &[IpAddr]) -> Result<IpamResponse, IpamError> {
        let _permit = self.permits.acquire().await;
        let full_result = self.allocate_and_validate(query, in_use).await;
        let families = match (&query.requested, &full_result) {
            (RequestedAddresses::Families(families), Err(problem))
                if query.may_degrade && families.len() > 1 && !problem.is_unanswered() =>
            {
                families
            }
            _ => return full_result,
        };

        // The provider couldn't allocate both IP families together, so try each one separately.
        let mut partial = IpamResponse::default();
        for family in families {
            let query = IpamQuery {
                requested: RequestedAddresses::Families(vec![*family]),
                ..query.clone()
            };
            match self.allocate_and_validate(&query, in_use).await {
                Ok(response) => partial.addresses.extend(response.addresses),
                Err(problem) => partial.missing = Some(problem),
            }
        }

        if partial.addresses.is_empty() {
            full_result
        } else {
            Ok(partial)
        }
    }

    async fn allocate_and_validate(&self, query: &IpamQuery, in_use: &[IpAddr]) -> Result<IpamResponse, IpamError> {
        let addresses = match &self.client {
            ProviderClient::Grpc(client) => client.allocate(query).await?,
            ProviderClient::Netbox(client) => with_timeout(client.allocate(query)).await?,
        };

        let result = query.validate_response(&addresses);
        if let Err(problem) = &result {
            let pool = &query.pool;
            let service = &query.service;
            tracing::warn!(pool, %service, provider = self.name, %problem, "the provider's response is invalid");
            for scope in addresses_to_release(&addresses, in_use) {
                if let Err(problem) = self.send_release(pool, service, &scope).await {
                    tracing::warn!(pool, %service, %problem, "cannot return an address to its provider");
                }
            }
        }
        result
    }

    pub async fn release(&self, pool: &str, service: &ServiceKey, scope: &ReleaseTarget) -> Result<(), IpamError> {
        let _permit = self.permits.acquire().await;
        self.send_release(pool, service, scope).await
    }

    async fn send_release(&self, pool: &str, service: &ServiceKey, scope: &ReleaseTarget) -> Result<(), IpamError> {
        match &self.client {
            ProviderClient::Grpc(client) => client.release(pool, service, scope).await,
            ProviderClient::Netbox(client) => with_timeout(client.release(service, scope)).await,
        }
    }

    /// Fetches a pool's usage. Returns `None` if the provider doesn't support that.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn fetch_stats(&self, pool: &str) -> Result<Option<IpamStats>, IpamError> {
        match &self.client {
            ProviderClient::Grpc(client) => client.fetch_stats(pool).await.map(Some),
            ProviderClient::Netbox(_) => Ok(None),
        }
    }
}

/// Decides what to release after an invalid response. If the Service uses none of the provider's addresses, everything
/// that the provider holds for it is released. Otherwise only the unused addresses in the response are released.
fn addresses_to_release(addresses: &[String], in_use: &[IpAddr]) -> Vec<ReleaseTarget> {
    if in_use.is_empty() {
        return vec![ReleaseTarget::All];
    }

    let mut unwanted: BTreeSet<&String> = addresses.iter().take(4 * ::ipam::MOST_ADDRESSES).collect();
    unwanted.retain(|text| !text.parse::<IpAddr>().is_ok_and(|ip| in_use.contains(&ip)));
    unwanted.into_iter().cloned().map(ReleaseTarget::One).collect()
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, IpamError>>) -> Result<T, IpamError> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, work).await;
    result.unwrap_or(Err(IpamError::Timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_response_releases_only_unused() {
        let addresses = ["10.0.0.1".to_owned(), "nonsense".to_owned()];
        assert_eq!(addresses_to_release(&addresses, &[]), [ReleaseTarget::All]);
        assert_eq!(
            addresses_to_release(&addresses, &[[10, 0, 0, 1].into()]),
            [ReleaseTarget::One("nonsense".into())]
        );
    }
}
