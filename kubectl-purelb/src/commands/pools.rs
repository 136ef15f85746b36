//! `pools`: the ranges of each ServiceGroup, their usage, and the nodes that can announce them.

use std::net::IpAddr;

use crds::pool::{AddressRange, address, number};
use crds::servicegroup::{Group, Source};
use crds::{Announce, Family};
use decisions::allocation::groups::GroupValidity;
use serde::Serialize;

use crate::finding;
use crate::render::{Report, TextColor, TextStyle, TextTable, add_line, join_first, or_dash, pluralize, usage_bar};
use crate::view::ClusterView;

/// Options of `pools`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct PoolsArgs {
    /// Only this group
    pub group: Option<String>,
    /// Only this group (the flag of PureLB's plugin)
    #[arg(long = "service-group", value_name = "GROUP", hide = true, conflicts_with = "group")]
    pub group_option: Option<String>,
    /// Draw a map of all addresses
    #[arg(long)]
    pub map: bool,
    /// List the next free addresses
    #[arg(long)]
    pub free: bool,
    /// List the Services of each address
    #[arg(long, alias = "show-services")]
    pub services: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PoolsReport {
    pub(crate) groups: Vec<GroupRow>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) left_over: Vec<OutOfRangeVip>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GroupRow {
    pub(crate) name: String,
    pub(crate) namespace: String,
    /// `local`, `remote` or `auto`; how it announces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) announce: Option<String>,
    pub(crate) source: String,
    pub(crate) families: Vec<FamilyRow>,
    pub(crate) waiting: Vec<String>,
    pub(crate) served_by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) holders: Vec<AddressHolders>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) free: Vec<String>,
    #[serde(skip)]
    pub(crate) maps: Vec<AddressMap>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FamilyRow {
    pub(crate) family: String,
    pub(crate) ranges: Vec<String>,
    pub(crate) used: u64,
    pub(crate) free: u64,
    pub(crate) left_out: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct AddressHolders {
    address: IpAddr,
    services: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(crate) struct OutOfRangeVip {
    group: String,
    address: IpAddr,
    service: String,
}

#[derive(Debug)]
pub(crate) struct AddressMap {
    range: String,
    rows: Vec<(IpAddr, String)>,
    is_cut: bool,
}

const MAP_COLUMNS: u128 = 64;
const MAX_MAP_ROWS: u128 = 16;
/// For each range.
const MAX_LISTED_FREE: usize = 8;

/// All groups, or the selected one.
pub fn list_pools(view: &ClusterView<'_>, options: &PoolsArgs) -> PoolsReport {
    let by_address = view.services_by_address();
    let selected = options.group.as_ref().or(options.group_option.as_ref());
    let mut groups = Vec::new();
    for ((namespace, name), validity) in &view.group_validity {
        if selected.is_some_and(|selected| selected != name) {
            continue;
        }

        let waiting = view.services.iter().filter(|(_, managed)| {
            managed
                .pending
                .as_ref()
                .is_some_and(|pending| !pending.is_partial && pending.group.as_deref() == Some(name))
        });

        let mut row = GroupRow {
            name: name.to_string(),
            namespace: namespace.to_string(),
            announce: None,
            source: "pools".to_owned(),
            families: Vec::new(),
            waiting: waiting.map(|(key, _)| key.to_string()).collect(),
            served_by: "–".to_owned(),
            problem: validity.problem(namespace),
            holders: Vec::new(),
            free: Vec::new(),
            maps: Vec::new(),
        };
        if let GroupValidity::Valid(group) = validity {
            fill_group_row(&mut row, view, group, options, &by_address);
        }
        groups.push(row);
    }

    let left_over = finding::out_of_range_vips(view).into_iter();
    let left_over = left_over.filter(|(group, _)| selected.is_none_or(|selected| selected == group));
    let left_over = left_over.flat_map(|(group, vips)| {
        let in_group = vips
            .into_iter()
            .map(move |(address, service)| (group.clone(), address, service));
        in_group.map(|(group, address, service)| OutOfRangeVip {
            group,
            address,
            service,
        })
    });

    PoolsReport {
        groups,
        left_over: left_over.collect(),
        not_asked: super::check::failed_read_messages(view.cluster),
    }
}

pub(crate) type ServicesByAddress<'a> =
    std::collections::BTreeMap<IpAddr, Vec<(&'a crds::ServiceKey, &'a crate::view::AssignedVip)>>;

fn fill_group_row(
    row: &mut GroupRow,
    view: &ClusterView<'_>,
    group: &Group,
    options: &PoolsArgs,
    by_address: &ServicesByAddress<'_>,
) {
    row.announce = Some(group.announce.word().to_lowercase());
    row.source = match &group.source {
        Source::Pools(_) => "pools".to_owned(),
        Source::External(external) => external.provider.clone(),
        Source::Netbox(_) => "Netbox".to_owned(),
    };

    for family in [Family::V4, Family::V6] {
        let ranges: Vec<String> = group
            .pools()
            .iter()
            .filter(|pool| pool.range.family() == family)
            .map(|pool| pool.text.clone())
            .collect();
        if ranges.is_empty() {
            continue;
        }

        let usage = view.ledger.usage(&row.name, family);
        row.families.push(FamilyRow {
            family: family.to_string(),
            ranges,
            used: usage.used,
            free: usage.free,
            left_out: usage.excluded,
        });
    }

    row.served_by = describe_serving_nodes(view, group);
    let off_link = group.pools().iter().find(|pool| !finding::is_pool_on_link(view, pool));
    if let Some(pool) = off_link.filter(|_| group.announce == Announce::Local && view.cluster.was_read("lbnodes")) {
        row.problem = Some(format!("no node has {}", pool.subnet.trunc()));
    }
    if let Some(pool) = group
        .following
        .pools
        .first()
        .filter(|_| group.following.prefix.is_none())
    {
        row.problem = Some(format!("no prefix for {}", pool.text));
    }

    for pool in group.pools() {
        let inside = by_address.range(pool.range.first()..=pool.range.last());
        if options.services {
            row.holders.extend(inside.map(|(ip, services)| AddressHolders {
                address: *ip,
                services: services.iter().map(|(key, _)| key.to_string()).collect(),
            }));
        }
        if options.free {
            row.free.extend(next_free_addresses(view, &row.name, &pool.range));
        }
        if options.map {
            row.maps.push(build_map(view, &row.name, &pool.range, &pool.text));
        }
    }
}

fn describe_serving_nodes(view: &ClusterView<'_>, group: &Group) -> String {
    let active = || view.agents.values().filter(|agent| agent.can_announce());
    let on_link = active().filter(|agent| {
        group
            .pools()
            .iter()
            .any(|pool| agent.has_subnet_for(pool.range.first()))
    });
    let on_link = on_link.count();
    if on_link > 0 || group.announce == Announce::Local {
        pluralize(on_link, "node")
    } else {
        format!("{}, routed", pluralize(active().count(), "node"))
    }
}

fn address_symbol(view: &ClusterView<'_>, group: &str, ip: IpAddr) -> char {
    if view.ledger.foreign_hosts().by_address().contains_key(&ip) {
        '▒'
    } else if view.ledger.holder_count(ip) > 0 {
        '█'
    } else if view.ledger.excluded_ranges(group).any(|(range, _)| range.contains(ip)) {
        'x'
    } else {
        '·'
    }
}

/// The first free addresses of a range.
fn next_free_addresses(view: &ClusterView<'_>, group: &str, range: &AddressRange) -> Vec<String> {
    let numbers = number(range.first())..=number(range.last());
    let addresses = numbers
        .take(1 << 16)
        .filter_map(|number| address(range.family(), number));
    let free = addresses
        .filter(|ip| address_symbol(view, group, *ip) == '·')
        .take(MAX_LISTED_FREE);
    free.map(|ip| ip.to_string()).collect()
}

fn build_map(view: &ClusterView<'_>, group: &str, range: &AddressRange, text: &str) -> AddressMap {
    let (first, last) = (number(range.first()), number(range.last()));
    let mut rows = Vec::new();
    for row in 0..MAX_MAP_ROWS {
        let start = first.saturating_add(row * MAP_COLUMNS);
        if start > last {
            break;
        }

        let cells = start..=last.min(start.saturating_add(MAP_COLUMNS - 1));
        let symbols = cells
            .filter_map(|number| address(range.family(), number))
            .map(|ip| address_symbol(view, group, ip));
        if let Some(ip) = address(range.family(), start) {
            rows.push((ip, symbols.collect()));
        }
    }

    AddressMap {
        range: text.to_owned(),
        rows,
        is_cut: last - first >= MAX_MAP_ROWS * MAP_COLUMNS,
    }
}

/// A range as cells, each of them an address, or several of a large range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RangeCells {
    /// The range, as its group has it.
    pub range: String,
    /// The first address.
    pub first: IpAddr,
    /// How many addresses a cell stands for.
    pub each: u64,
    /// A letter for each: `u` used, `p` used in part, `h` a foreign host's, `x` not for Services, `f` free.
    pub cells: String,
    /// There are more addresses than cells.
    pub is_cut: bool,
}

pub(crate) const MAX_RANGE_CELLS: usize = 1024;
/// If a range needs more, only its beginning is shown.
const MAX_ADDRESSES_PER_CELL: u128 = 1024;

pub(crate) fn build_cells(
    view: &ClusterView<'_>,
    group: &str,
    pool: &crds::Pool,
    by_address: &ServicesByAddress<'_>,
) -> RangeCells {
    let (family, range) = (pool.range.family(), &pool.range);
    let (first, last) = (number(range.first()), number(range.last()));
    let max_cells = MAX_RANGE_CELLS as u128;
    let needed = (last - first) / max_cells + 1;
    let each = if needed > MAX_ADDRESSES_PER_CELL { 1 } else { needed };

    let mut cells = String::new();
    for cell in 0..max_cells {
        let start = first.saturating_add(cell * each);
        if start > last {
            break;
        }
        let end = last.min(start.saturating_add(each - 1));
        let (Some(from), Some(to)) = (address(family, start), address(family, end)) else {
            break;
        };

        let used = by_address.range(from..=to).count() as u128;
        let is_foreign = view
            .ledger
            .foreign_hosts()
            .by_address()
            .range(from..=to)
            .next()
            .is_some();
        cells.push(match address_symbol(view, group, from) {
            _ if is_foreign => 'h',
            '█' if each == 1 => 'u',
            'x' if used == 0 => 'x',
            _ if used > end - start => 'u',
            _ if used > 0 => 'p',
            _ => 'f',
        });
    }

    RangeCells {
        range: pool.text.clone(),
        first: range.first(),
        each: u64::try_from(each).unwrap_or(u64::MAX),
        cells,
        is_cut: (last - first) / each >= max_cells,
    }
}

impl PoolsReport {
    /// For each group: its name, the used and the free addresses, the number of waiting Services, and whether it is
    /// invalid.
    pub(super) fn group_totals(&self) -> impl Iterator<Item = (&str, u64, u64, usize, bool)> {
        self.groups.iter().map(|group| {
            let used = group
                .families
                .iter()
                .fold(0, |sum: u64, family| sum.saturating_add(family.used));
            let free = group
                .families
                .iter()
                .fold(0, |sum: u64, family| sum.saturating_add(family.free));
            (
                group.name.as_str(),
                used,
                free,
                group.waiting.len(),
                group.announce.is_none(),
            )
        })
    }

    /// Text below the table.
    fn render_details(&self, style: TextStyle) -> String {
        let mut text = String::new();
        for group in &self.groups {
            for map in &group.maps {
                text.push('\n');
                add_line!(
                    text,
                    "{} {}   █ used  ▒ another host's  x not for Services  · free",
                    group.name,
                    map.range
                );

                let width = map
                    .rows
                    .iter()
                    .map(|(ip, _)| ip.to_string().len())
                    .max()
                    .unwrap_or_default();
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
                    add_line!(text, "  {}  {}", entry.address, entry.services.join(", "));
                }
            }
        }

        if !self.left_over.is_empty() {
            let entries = self
                .left_over
                .iter()
                .map(|vip| format!("{} {} of {}", vip.address, vip.service, vip.group));
            add_line!(
                text,
                "in use, but outside of the ranges of their group: {}",
                join_first(entries, 8, ", ")
            );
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

        let mut table = TextTable::new(&[
            "GROUP",
            "KIND",
            "RANGE",
            "USED",
            "FREE",
            "FULL",
            "WAIT",
            "SERVED BY",
            "PROBLEM",
        ]);

        for group in &self.groups {
            let kind = match (&group.announce, group.source.as_str()) {
                (Some(announce), "pools") => announce.clone(),
                (Some(announce), source) => format!("{announce}, {source}"),
                (None, _) => "–".to_owned(),
            };
            let problem = group.problem.clone().unwrap_or_default();
            let color = (!problem.is_empty()).then_some(TextColor::Red);

            if group.families.is_empty() {
                let cells = [
                    group.name.clone(),
                    kind,
                    "–".to_owned(),
                    "–".to_owned(),
                    "–".to_owned(),
                    "–".to_owned(),
                ];
                let rest = [group.waiting.len().to_string(), group.served_by.clone(), problem];
                table.add_colored_row(cells.into_iter().chain(rest), color);
                continue;
            }

            for (index, family) in group.families.iter().enumerate() {
                let total = family.used.saturating_add(family.free);
                let percent = if total == 0 {
                    0
                } else {
                    u128::from(family.used) * 100 / u128::from(total)
                };
                let is_first = index == 0;
                let first_row_only = |text: String| if is_first { text } else { String::new() };
                let max_ranges = if style.is_wide { usize::MAX } else { 1 };

                let cells = [
                    first_row_only(group.name.clone()),
                    first_row_only(kind.clone()),
                    join_first(&family.ranges, max_ranges, " "),
                    family.used.to_string(),
                    if family.free == u64::MAX {
                        "many".to_owned()
                    } else {
                        family.free.to_string()
                    },
                    format!("{} {percent}%", usage_bar(family.used, total)),
                    first_row_only(group.waiting.len().to_string()),
                    first_row_only(group.served_by.clone()),
                    first_row_only(problem.clone()),
                ];
                table.add_colored_row(cells, color);
            }
        }

        table.to_text(style) + &self.render_details(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.groups
            .iter()
            .map(|group| format!("servicegroup.purelb.io/{}", or_dash(Some(group.name.as_str()))))
            .collect()
    }
}
