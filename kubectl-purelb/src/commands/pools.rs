//! `pools`: the ranges of each ServiceGroup, their usage, and the nodes that can announce them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::IpAddr;

use crds::pool::{AddressRange, ip_from_u128, ip_to_u128};
use crds::servicegroup::{Group, Source};
use crds::{Announce, Family, ServiceKey};
use decisions::allocation::groups::validation::GroupValidity;
use serde::Serialize;
use serde_with::skip_serializing_none;

use crate::output::render::{
    DASH, Report, TextColor, TextStyle, TextTable, add_line, format_count, join_all, join_first, or_dash, pluralize,
    usage_bar,
};
use crate::view::{AgentView, ClusterView, ServicesByAddress};

/// Options of `pools`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct PoolsArgs {
    /// Only this group
    pub group: Option<String>,
    /// Only this group (for compatibility with PureLB's plugin)
    #[arg(long = "service-group", value_name = "GROUP", hide = true, conflicts_with = "group")]
    pub group_option: Option<String>,
    /// Draw a map of all addresses
    #[arg(long)]
    pub map: bool,
    /// List the next free addresses
    #[arg(long)]
    pub free: bool,
    /// List the Services that use each address
    #[arg(long, alias = "show-services")]
    pub services: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PoolsReport {
    pub(crate) groups: Vec<GroupRow>,
    #[serde(rename = "leftOver", skip_serializing_if = "Vec::is_empty")]
    pub(crate) out_of_range: Vec<OutOfRangeVip>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_reads: Vec<String>,
}

#[skip_serializing_none]
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupRow {
    pub(crate) name: String,
    pub(crate) namespace: String,
    /// How the group's addresses are announced: `local`, `remote` or `auto`.
    pub(crate) announce: Option<String>,
    pub(crate) source: String,
    pub(crate) families: Vec<FamilyRow>,
    pub(crate) max_addresses_per_namespace: Option<u32>,
    /// The namespaces that use the group, with the highest usage first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) namespaces: Vec<NamespaceRow>,
    pub(crate) waiting: Vec<String>,
    pub(crate) served_by: String,
    pub(crate) problem: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) holders: Vec<AddressHolders>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) free: Vec<String>,
    #[serde(skip)]
    pub(crate) maps: Vec<RangeUsageGrid>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FamilyRow {
    pub(crate) family: String,
    pub(crate) ranges: Vec<String>,
    pub(crate) used: u64,
    pub(crate) free: u64,
    pub(crate) left_out: u64,
    /// Addresses that reservations keep for Services that don't have them yet.
    reserved: u64,
}

/// The number of a group's addresses that one namespace holds.
#[derive(Debug, Serialize)]
pub(crate) struct NamespaceRow {
    namespace: String,
    ipv4: usize,
    ipv6: usize,
}

#[derive(Debug, Serialize)]
pub(crate) struct AddressHolders {
    address: IpAddr,
    services: Vec<String>,
    #[serde(rename = "reservedFor", skip_serializing_if = "Option::is_none")]
    reserved_for: Option<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct OutOfRangeVip {
    group: String,
    address: IpAddr,
    service: String,
}

#[derive(Debug)]
pub(crate) struct RangeUsageGrid {
    range: String,
    rows: Vec<(IpAddr, String)>,
    is_cut: bool,
}

const MAP_COLUMNS: usize = 64;
const MAX_MAP_ROWS: usize = 16;
/// The number of free addresses that are listed for each range.
const MAX_LISTED_FREE: usize = 8;
/// The number of namespaces that are listed for each group, except with `-o wide`.
const MAX_LISTED_NAMESPACES: usize = 8;

/// Lists all groups, or only the selected one.
pub fn list_pools(view: &ClusterView<'_>, options: &PoolsArgs) -> PoolsReport {
    let by_address = view.services_by_address();
    let selected = options.group.as_ref().or(options.group_option.as_ref());
    let is_selected = |name: &str| selected.is_none_or(|selected| selected == name);

    let mut by_namespace = usage_by_namespace(view);
    let mut groups = Vec::new();
    for ((namespace, name), validity) in view.group_validity.iter().filter(|((_, name), _)| is_selected(name)) {
        let refused = view
            .services
            .iter()
            .filter_map(|(key, managed)| Some((key, managed.refusal()?)));
        let waiting = refused.filter(|(_, refusal)| refusal.group.as_deref() == Some(name));
        let mut row = GroupRow {
            name: name.to_string(),
            namespace: namespace.to_string(),
            source: "pools".to_owned(),
            waiting: waiting.map(|(key, _)| key.to_string()).collect(),
            served_by: DASH.to_owned(),
            problem: validity.problem(namespace),
            ..GroupRow::default()
        };
        if let GroupValidity::Valid(group) = validity {
            row.add_usage(view, group);
            row.max_addresses_per_namespace = group.namespace_limit;
            row.namespaces = by_namespace.remove(name.as_str()).unwrap_or_default();
            row.add_details(view, group, options, &by_address);
        }
        groups.push(row);
    }

    let mut left_over = Vec::new();
    let by_group = view.out_of_range_vips();
    for (group, vips) in by_group.into_iter().filter(|(group, _)| is_selected(group)) {
        left_over.extend(vips.into_iter().map(|(address, key)| OutOfRangeVip {
            group: group.to_owned(),
            address,
            service: key.to_string(),
        }));
    }

    PoolsReport {
        groups,
        out_of_range: left_over,
        failed_reads: view.cluster.failed_read_messages(),
    }
}

/// Each group's usage by namespace, counted as `maxAddressesPerNamespace` counts it.
fn usage_by_namespace<'a>(view: &'a ClusterView<'_>) -> BTreeMap<&'a str, Vec<NamespaceRow>> {
    let mut held: BTreeMap<(&str, String), BTreeSet<IpAddr>> = BTreeMap::new();
    for key in view.cluster.services.iter().map(ServiceKey::of) {
        // Only the allocation record on the Service shows which IPAM provider an address came from.
        let provider_of = |ip: IpAddr| {
            let vip = view.services.get(&key)?.vips.iter().find(|vip| vip.ip == ip)?;
            let group = vip.group.as_deref()?;
            view.ledger.group(group)?.is_external().then_some(group)
        };
        for &ip in view.ledger.addresses_of(&key) {
            if let Some(group) = provider_of(ip).or_else(|| view.ledger.group_of(ip)) {
                let addresses = held.entry((group, key.namespace.to_string())).or_default();
                addresses.insert(view.ledger.counted_as(ip));
            }
        }
    }

    let mut by_group: BTreeMap<&str, Vec<NamespaceRow>> = BTreeMap::new();
    for ((group, namespace), addresses) in held {
        let ipv4 = addresses.iter().filter(|ip| ip.is_ipv4()).count();
        let ipv6 = addresses.len() - ipv4;
        by_group
            .entry(group)
            .or_default()
            .push(NamespaceRow { namespace, ipv4, ipv6 });
    }
    for rows in by_group.values_mut() {
        rows.sort_by_key(|row| std::cmp::Reverse(row.ipv4.max(row.ipv6)));
    }
    by_group
}

impl GroupRow {
    /// The namespaces that have reached `maxAddressesPerNamespace` in one IP family.
    pub(crate) fn namespaces_at_limit(&self) -> impl Iterator<Item = &str> {
        let limit = self
            .max_addresses_per_namespace
            .map_or(usize::MAX, |limit| limit as usize);
        let at_limit = self
            .namespaces
            .iter()
            .filter(move |row| row.ipv4.max(row.ipv6) >= limit);
        at_limit.map(|row| row.namespace.as_str())
    }

    /// Renders the usage by namespace, with one line per IP family. The result is empty unless the group has a limit or
    /// several namespaces use it.
    fn render_namespaces(&self, style: TextStyle) -> String {
        let mut text = String::new();
        let limit = self.max_addresses_per_namespace;
        if limit.is_none() && self.namespaces.len() < 2 {
            return text;
        }

        let limit = limit.map(|limit| format!(" (limit {limit})")).unwrap_or_default();
        let max_listed = if style.is_wide {
            usize::MAX
        } else {
            MAX_LISTED_NAMESPACES
        };
        for family in [Family::V4, Family::V6] {
            let counts = self.namespaces.iter().filter_map(|row| {
                let used = if family == Family::V4 { row.ipv4 } else { row.ipv6 };
                (used > 0).then(|| format!("{} {used}", row.namespace))
            });
            let counts = join_first(counts, max_listed, ", ");
            if !counts.is_empty() {
                add_line!(text, "{} {family} by namespace{limit}: {counts}", self.name);
            }
        }
        text
    }

    fn add_usage(&mut self, view: &ClusterView<'_>, group: &Group) {
        self.announce = Some(group.announce.as_str().to_lowercase());
        self.served_by = describe_serving_nodes(view, group);
        self.source = match &group.source {
            Source::Pools(_) => "pools".to_owned(),
            Source::External(external) => external.provider.clone(),
            Source::Netbox(_) => "Netbox".to_owned(),
        };

        for family in [Family::V4, Family::V6] {
            let pools = group.pools().iter().filter(|pool| pool.range.family() == family);
            let usage = view.ledger.usage(&self.name, family);
            self.families.push(FamilyRow {
                family: family.to_string(),
                ranges: pools.map(|pool| pool.text.clone()).collect(),
                used: usage.used,
                free: usage.free,
                left_out: usage.excluded,
                reserved: view.ledger.unused_reservations(&self.name, family),
            });
        }
        self.families.retain(|family| !family.ranges.is_empty());

        let following = &group.following;
        let off_link = group.pools().iter().find(|pool| !view.is_pool_on_link(pool));
        if let Some(pool) = following.pools.first().filter(|_| following.prefix.is_none()) {
            self.problem = Some(format!("no prefix for {}", pool.text));
        } else if let Some(pool) = off_link
            && group.announce == Announce::Local
            && view.cluster.was_read("lbnodes")
        {
            self.problem = Some(format!("no node has {}", pool.subnet.trunc()));
        }
    }

    /// Adds the lists and maps that the options request.
    fn add_details(
        &mut self,
        view: &ClusterView<'_>,
        group: &Group,
        options: &PoolsArgs,
        by_address: &ServicesByAddress<'_>,
    ) {
        if options.services {
            self.holders = list_holders(view, group, by_address);
        }
        for pool in group.pools() {
            if options.free {
                self.free.extend(next_free_addresses(view, &self.name, pool.range));
            }
            if options.map {
                self.maps.push(build_address_map(view, &self.name, pool));
            }
        }
    }

    /// Adds one table row for each address family.
    fn add_to_table(&self, table: &mut TextTable, style: TextStyle) {
        let kind = match (&self.announce, self.source.as_str()) {
            (Some(announce), "pools") => announce.clone(),
            (Some(announce), source) => format!("{announce}, {source}"),
            (None, _) => DASH.to_owned(),
        };
        let problem = self.problem.clone().unwrap_or_default();
        let color = (!problem.is_empty()).then_some(TextColor::Red);

        let mut usages: Vec<[String; 4]> = self.families.iter().map(|family| family.cells(style)).collect();
        if usages.is_empty() {
            usages.push([DASH; 4].map(ToOwned::to_owned));
        }

        // Only the first row shows the values that apply to the whole group.
        let mut before = [self.name.clone(), kind];
        let mut after = [self.waiting.len().to_string(), self.served_by.clone(), problem];
        for usage in usages {
            let cells = take(&mut before).into_iter().chain(usage).chain(take(&mut after));
            table.add_colored_row(cells, color);
        }
    }
}

impl FamilyRow {
    /// Returns the cells of the RANGE, USED, FREE and FULL columns.
    fn cells(&self, style: TextStyle) -> [String; 4] {
        let taken = self.used.saturating_add(self.reserved);
        let total = taken.saturating_add(self.free);
        let percent = u128::from(taken) * 100 / u128::from(total.max(1));
        [
            join_first(&self.ranges, if style.is_wide { usize::MAX } else { 1 }, " "),
            self.used.to_string(),
            format_count(self.free),
            format!("{} {percent}%", usage_bar(taken, total)),
        ]
    }
}

/// A group's used and reserved addresses, in order.
fn list_holders(view: &ClusterView<'_>, group: &Group, by_address: &ServicesByAddress<'_>) -> Vec<AddressHolders> {
    let reservations = view.ledger.reservations();
    let used = group
        .pools()
        .iter()
        .flat_map(|pool| by_address.range(pool.range.first()..=pool.range.last()));
    let mut addresses: BTreeSet<IpAddr> = used.map(|(ip, _)| *ip).collect();
    addresses.extend(reservations.in_group(group).map(|(ip, _)| ip));

    let to_entry = |address| AddressHolders {
        address,
        services: by_address
            .get(&address)
            .into_iter()
            .flatten()
            .map(|(key, _)| key.to_string())
            .collect(),
        reserved_for: reservations.owner_of(address).map(ToString::to_string),
    };
    addresses.into_iter().map(to_entry).collect()
}

fn describe_serving_nodes(view: &ClusterView<'_>, group: &Group) -> String {
    let pools = group.pools();
    let is_on_link = |agent: &AgentView<'_>| pools.iter().any(|pool| view.has_subnet_for(agent, pool.range.first()));
    let on_link = view.active_agents().filter(|(_, agent)| is_on_link(agent)).count();
    if on_link > 0 || group.announce == Announce::Local {
        pluralize(on_link, "node")
    } else {
        format!("{}, routed", pluralize(view.active_agents().count(), "node"))
    }
}

fn address_symbol(view: &ClusterView<'_>, group: &str, ip: IpAddr) -> char {
    if view.ledger.foreign_hosts().by_address().contains_key(&ip) {
        '▒'
    } else if view.ledger.holder_count(ip) > 0 {
        '█'
    } else if view.ledger.reservations().owner_of(ip).is_some() {
        'r'
    } else if view.ledger.excluded_ranges(group).any(|(range, _)| range.contains(ip)) {
        'x'
    } else {
        '·'
    }
}

fn range_addresses(range: AddressRange) -> impl Iterator<Item = IpAddr> {
    let numbers = ip_to_u128(range.first())..=ip_to_u128(range.last());
    numbers.filter_map(move |number| ip_from_u128(range.family(), number))
}

/// The first free addresses of a range.
fn next_free_addresses(view: &ClusterView<'_>, group: &str, range: AddressRange) -> Vec<String> {
    let candidates = range_addresses(range).take(1 << 16);
    let free = candidates.filter(|ip| address_symbol(view, group, *ip) == '·');
    free.take(MAX_LISTED_FREE).map(|ip| ip.to_string()).collect()
}

fn build_address_map(view: &ClusterView<'_>, group: &str, pool: &crds::Pool) -> RangeUsageGrid {
    let mut remaining = range_addresses(pool.range);
    let shown: Vec<IpAddr> = remaining.by_ref().take(MAX_MAP_ROWS * MAP_COLUMNS).collect();
    let rows = shown.chunks(MAP_COLUMNS).filter_map(|row| {
        let symbols = row.iter().map(|ip| address_symbol(view, group, *ip));
        Some((*row.first()?, symbols.collect()))
    });

    RangeUsageGrid {
        range: pool.text.clone(),
        rows: rows.collect(),
        is_cut: remaining.next().is_some(),
    }
}

/// A usage map of an address range. Each cell represents one address, or several addresses if the range is large.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageCells {
    /// The range as it is written in the ServiceGroup.
    pub range: String,
    /// The first address.
    pub first: IpAddr,
    /// How many addresses a cell stands for.
    #[serde(rename = "each")]
    pub addresses_per_cell: u64,
    /// One letter per cell: `u` is used, `p` is partly used, `h` is used by another host, `x` is reserved, and `f` is
    /// free.
    pub cells: String,
    /// Whether the cells cover only the start of the range.
    pub is_cut: bool,
}

pub(crate) const MAX_RANGE_CELLS: usize = 1024;
/// If a range would need more addresses per cell than this, the map shows only the start of the range, with one address
/// per cell.
const MAX_ADDRESSES_PER_CELL: u128 = 1024;

pub(crate) fn build_usage_cells(
    view: &ClusterView<'_>,
    group: &str,
    pool: &crds::Pool,
    by_address: &ServicesByAddress<'_>,
) -> UsageCells {
    let family = pool.range.family();
    let range = &pool.range;
    let first = ip_to_u128(range.first());
    let last = ip_to_u128(range.last());
    let max_cells = MAX_RANGE_CELLS as u128;
    let needed = (last - first) / max_cells + 1;
    let each = if needed > MAX_ADDRESSES_PER_CELL { 1 } else { needed };

    let foreign_hosts = view.ledger.foreign_hosts().by_address();
    let mut cells = String::new();
    for cell in 0..max_cells {
        let start = first.saturating_add(cell * each);
        if start > last {
            break;
        }
        let end = last.min(start.saturating_add(each - 1));
        let (Some(from), Some(to)) = (ip_from_u128(family, start), ip_from_u128(family, end)) else {
            break;
        };

        let used = by_address.range(from..=to).count() as u128;
        let is_foreign = foreign_hosts.range(from..=to).next().is_some();
        cells.push(match address_symbol(view, group, from) {
            _ if is_foreign => 'h',
            '█' if each == 1 => 'u',
            'x' if used == 0 => 'x',
            'r' if each == 1 => 'x',
            _ if used > end - start => 'u',
            _ if used > 0 => 'p',
            _ => 'f',
        });
    }

    UsageCells {
        range: pool.text.clone(),
        first: range.first(),
        addresses_per_cell: u64::try_from(each).unwrap_or(u64::MAX),
        cells,
        is_cut: (last - first) / each >= max_cells,
    }
}

impl PoolsReport {
    /// Renders the text that follows the table.
    fn render_details(&self, style: TextStyle) -> String {
        let mut text: String = self.groups.iter().map(|group| group.render_namespaces(style)).collect();
        for group in &self.groups {
            for FamilyRow { family, reserved, .. } in group.families.iter().filter(|row| row.reserved > 0) {
                add_line!(text, "{} {family} reserved and not yet in use: {reserved}", group.name);
            }
        }
        if !text.is_empty() {
            text.insert(0, '\n');
        }

        for group in &self.groups {
            for map in &group.maps {
                text.push('\n');
                let legend = "█ used  ▒ another host's  r reserved  x not for Services  · free";
                add_line!(text, "{} {}   {legend}", group.name, map.range);
                let widths = map.rows.iter().map(|(ip, _)| ip.to_string().len());
                let width = widths.max().unwrap_or_default();
                for (ip, symbols) in &map.rows {
                    add_line!(text, "{:<width$}  {symbols}", ip.to_string());
                }
                if map.is_cut {
                    add_line!(text, "{:<width$}  and so on", "");
                }
            }

            if !group.free.is_empty() {
                text.push('\n');
                add_line!(text, "{} next free: {}", group.name, group.free.join(" "));
            }
            if !group.holders.is_empty() {
                text.push('\n');
                add_line!(text, "{}", style.paint(TextColor::Bold, &group.name));
                for entry in &group.holders {
                    let reserved = entry.reserved_for.as_ref().map(|owner| format!("reserved for {owner}"));
                    add_line!(
                        text,
                        "  {}  {}",
                        entry.address,
                        join_all(entry.services.iter().chain(&reserved), ", ")
                    );
                }
            }
        }

        if !self.out_of_range.is_empty() {
            let describe = |vip: &OutOfRangeVip| format!("{} {} of {}", vip.address, vip.service, vip.group);
            let vips = join_first(self.out_of_range.iter().map(describe), 8, ", ");
            add_line!(text, "in use, but outside of the ranges of their group: {vips}");
        }
        text
    }
}

impl Report for PoolsReport {
    const KIND: &'static str = "Pools";

    fn to_text(&self, style: TextStyle) -> String {
        if self.groups.is_empty() {
            return "no matching ServiceGroup\n".to_owned();
        }

        let mut table = TextTable::new("GROUP, KIND, RANGE, USED, FREE, FULL, PENDING, SERVED BY, PROBLEM");

        for group in &self.groups {
            group.add_to_table(&mut table, style);
        }
        table.to_text(style) + &self.render_details(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.groups
            .iter()
            .map(|group| or_dash(Some(&group.name)))
            .map(|name| format!("servicegroup.purelb.io/{name}"))
            .collect()
    }
}
