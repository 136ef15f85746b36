//! A reference implementation of `purelb.ipam.v1`, with a ledger in a file.
//!
//! It keeps the protocol's promises. A repeated request gets the same response. Two Services have one address only if
//! their sharing keys are equal. An allocation is on disk before its response is sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result};
use crds::{AddressRange, Family};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use ipam::allocate_request::Want;
use ipam::ipam_server::{Ipam, IpamServer};
use ipam::release_request::What;
use ipam::{Address, AllocateRequest, AllocateResponse, ReleaseRequest, ReleaseResponse, StatsRequest, StatsResponse};
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tonic::{Request, Response, Status};

/// Services that have an address.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The key its Services share it with; empty: there is one Service.
    pub sharing_key: String,
    /// The Services, as namespace/name.
    pub services: BTreeSet<String>,
}

/// Addresses in use, by pool.
pub type ProviderLedger = BTreeMap<String, BTreeMap<IpAddr, Allocation>>;

/// Reads a ledger; one that was never written is empty.
pub fn read_ledger(path: &Path) -> Result<ProviderLedger> {
    match std::fs::read(path) {
        Ok(text) => serde_json::from_slice(&text).with_context(|| format!("reading {}", path.display())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(ProviderLedger::new()),
        Err(error) => Err(error).with_context(|| format!("reading {}", path.display())),
    }
}

/// A provider of the addresses of some pools.
#[derive(Debug)]
pub struct ReferenceIpamProvider {
    pools: BTreeMap<String, Vec<AddressRange>>,
    path: PathBuf,
    ledger: Mutex<ProviderLedger>,
}

impl ReferenceIpamProvider {
    /// A provider whose ledger is kept in the file `path`.
    pub fn new(pools: BTreeMap<String, Vec<AddressRange>>, path: &Path) -> Result<Self> {
        Ok(Self {
            pools,
            path: path.to_owned(),
            ledger: Mutex::new(read_ledger(path)?),
        })
    }

    fn ranges(&self, pool: &str) -> Result<&[AddressRange], Status> {
        let ranges = self.pools.get(pool).map(Vec::as_slice);
        ranges.ok_or_else(|| Status::not_found(format!("there is no pool \"{pool}\" here")))
    }

    /// Updates a pool's ledger. If `change` fails, nothing changes.
    fn update_pool<T>(
        &self,
        pool: &str,
        change: impl FnOnce(&mut BTreeMap<IpAddr, Allocation>) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let mut ledger = self.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        let mut next = ledger.clone();
        let result = change(next.entry(pool.to_owned()).or_default())?;
        if next != *ledger {
            // A rename is all or nothing: a reader, or this program after a crash, sees one whole ledger.
            let text = serde_json::to_vec_pretty(&next).map_err(|error| Status::internal(error.to_string()))?;
            let temp_path = self.path.with_extension("draft");
            let written = std::fs::write(&temp_path, text).and_then(|()| std::fs::rename(&temp_path, &self.path));
            written.map_err(|error| Status::internal(format!("the ledger cannot be written: {error}")))?;
            *ledger = next;
        }
        Ok(result)
    }

    fn allocate_addresses(&self, request: &AllocateRequest) -> Result<Vec<IpAddr>, Status> {
        let ranges = self.ranges(&request.pool)?;
        let want = request.want.as_ref();
        let want = want.ok_or_else(|| Status::invalid_argument("neither addresses nor families are asked for"))?;

        self.update_pool(&request.pool, |allocations| {
            let allocated = match want {
                Want::Explicit(explicit) => {
                    let addresses = explicit.ips.iter().map(|text| {
                        let ip: Option<IpAddr> = text.parse().ok();
                        let ip = ip.filter(|ip| ranges.iter().any(|range| range.contains(*ip)));
                        ip.ok_or_else(|| Status::invalid_argument(format!("{text} is in no range of this pool")))
                    });
                    addresses.collect::<Result<Vec<_>, _>>()?
                }
                Want::Families(families) => {
                    let wanted = [(families.want_ipv4, Family::V4), (families.want_ipv6, Family::V6)];
                    let addresses = wanted
                        .into_iter()
                        .filter(|(is_wanted, _)| *is_wanted)
                        .map(|(_, family)| {
                            let found = choose_address(ranges, allocations, request, family);
                            found
                                .ok_or_else(|| Status::resource_exhausted(format!("all {family} addresses are in use")))
                        });
                    addresses.collect::<Result<Vec<_>, _>>()?
                }
            };

            for ip in &allocated {
                let allocation = allocations.entry(*ip).or_default();
                let is_shared = !request.sharing_key.is_empty() && allocation.sharing_key == request.sharing_key;
                let has_other_services = allocation.services.iter().any(|service| *service != request.service);
                if has_other_services && !is_shared {
                    return Err(Status::already_exists(format!("{ip} is in use")));
                }
                allocation.sharing_key.clone_from(&request.sharing_key);
                allocation.services.insert(request.service.clone());
            }
            Ok(allocated)
        })
    }
}

/// The Service's current address, or that of its sharing key, or the lowest free one.
fn choose_address(
    ranges: &[AddressRange],
    allocations: &BTreeMap<IpAddr, Allocation>,
    request: &AllocateRequest,
    family: Family,
) -> Option<IpAddr> {
    let in_family = || allocations.iter().filter(|(ip, _)| Family::of(**ip) == family);
    let existing = in_family().find(|(_, allocation)| allocation.services.contains(&request.service));
    let shared = || {
        in_family()
            .find(|(_, allocation)| !request.sharing_key.is_empty() && allocation.sharing_key == request.sharing_key)
    };
    if let Some((ip, _)) = existing.or_else(shared) {
        return Some(*ip);
    }

    ranges
        .iter()
        .filter(|range| range.family() == family)
        .flat_map(range_addresses)
        .find(|ip| !allocations.contains_key(ip))
}

fn range_addresses(range: &AddressRange) -> impl Iterator<Item = IpAddr> + use<> {
    let to_number = |ip| match ip {
        IpAddr::V4(ip) => u128::from(u32::from(ip)),
        IpAddr::V6(ip) => u128::from(ip),
    };
    let family = range.family();
    (to_number(range.first())..=to_number(range.last())).map(move |n| match family {
        Family::V4 => IpAddr::V4(u32::try_from(n).unwrap_or_default().into()),
        Family::V6 => IpAddr::V6(n.into()),
    })
}

#[tonic::async_trait]
impl Ipam for ReferenceIpamProvider {
    async fn allocate(&self, request: Request<AllocateRequest>) -> Result<Response<AllocateResponse>, Status> {
        let allocated = self.allocate_addresses(request.get_ref())?;
        let ips = allocated.into_iter().map(|ip| Address { ip: ip.to_string() }).collect();
        Ok(Response::new(AllocateResponse { ips }))
    }

    async fn release(&self, request: Request<ReleaseRequest>) -> Result<Response<ReleaseResponse>, Status> {
        let request = request.into_inner();
        self.update_pool(&request.pool, |allocations| {
            allocations.retain(|ip, allocation| {
                let is_released = match &request.what {
                    Some(What::All(all)) => *all,
                    Some(What::Ip(text)) => text.parse() == Ok(*ip),
                    None => false,
                };
                if is_released {
                    allocation.services.remove(&request.service);
                }
                !allocation.services.is_empty()
            });
            Ok(())
        })?;
        Ok(Response::new(ReleaseResponse {}))
    }

    async fn stats(&self, request: Request<StatsRequest>) -> Result<Response<StatsResponse>, Status> {
        let pool = &request.get_ref().pool;
        let ranges = self.ranges(pool)?;
        let ledger = self.ledger.lock().unwrap_or_else(PoisonError::into_inner);

        let in_use = |family| {
            ledger
                .get(pool)
                .into_iter()
                .flat_map(BTreeMap::keys)
                .filter(|ip| Family::of(**ip) == family)
                .count() as u64
        };
        let size = |family| {
            ranges
                .iter()
                .filter(|range| range.family() == family)
                .map(|range| range_addresses(range).count() as u64)
                .sum()
        };
        Ok(Response::new(StatsResponse {
            in_use_v4: in_use(Family::V4),
            in_use_v6: in_use(Family::V6),
            size_v4: size(Family::V4),
            size_v6: size(Family::V6),
            has_known_capacity: true,
            display_addresses: ranges.iter().map(ToString::to_string).collect(),
        }))
    }
}

/// Serves a provider on a Unix socket, which replaces an existing one.
pub async fn serve(provider: impl Ipam, socket: &Path) -> Result<()> {
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error)?,
        _ => {}
    }

    let listener = UnixListener::bind(socket).with_context(|| format!("listening on {}", socket.display()))?;
    let service = TowerToHyperService::new(IpamServer::new(provider));
    loop {
        let (connection, _) = listener.accept().await.context("accepting a connection")?;
        let connection =
            http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(connection), service.clone());
        // A client that leaves in the middle of a call asks again.
        tokio::spawn(async move { _ = connection.await });
    }
}
