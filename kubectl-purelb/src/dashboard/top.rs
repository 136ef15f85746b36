//! `top`: the dashboard in a terminal.
//!
//! [`TopScreen`] is a plain value: it takes data and keys, returns actions, and draws itself. `run_top` owns the
//! terminal, the clock and the connection.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use crds::event::sanitize_line;
use kube::Client;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length, Min};
use ratatui::layout::{Layout, Margin, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Paragraph, Row, Table, TableState, Wrap};
use tokio::sync::mpsc;

use super::data::{DashboardData, GroupCard, SummaryPart};
use super::server::{CacheState, SnapshotCache};
use super::traffic::{DashboardTraffic, TrafficRates};
use super::ui;
use super::ui::DashboardOptions;
use crate::commands::vips::VipRow;
use crate::commands::{explain, nodes};
use crate::finding::{Severity, describe_failing_services, describe_missing_endpoints};
use crate::output::render::{
    DASH, Report, TextStyle, describe_error, describe_move_cause, format_count, format_rate, join_all, or_dash,
    outage_note, pluralize, text_if, usage_bar,
};
use crate::view::ClusterView;
use crate::view::verdict::Health;

/// The maximum number of lines in each of the sections for findings, moves and groups.
const MAX_SECTION_LINES: usize = 5;
/// The state column must be wide enough for `no reply`.
const MIN_STATE_WIDTH: usize = 8;
/// The bandwidth is omitted on terminals with fewer columns than this.
const WIDE_SCREEN: usize = 100;

const ERROR_STYLE: Style = Style::new().fg(Color::Red);
const DIM_STYLE: Style = Style::new().fg(Color::DarkGray);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyAction {
    Explain(String),
    /// Simulates the loss of a node.
    SimulateDrain(String),
    Quit,
}

/// State of the screen.
#[derive(Debug, Default)]
pub struct TopScreen {
    data: Option<DashboardData>,
    /// Why the last read failed.
    error: Option<String>,
    filter: String,
    is_typing: bool,
    /// The name of the selected row.
    selected: Option<String>,
    table: TableState,
    popup: Option<TextPopup>,
}

#[derive(Debug)]
struct TextPopup {
    title: String,
    text: String,
    scroll: u16,
}

/// Returns the address that a word of the filter names, with or without a port. An IPv6 address that no VIP has may be
/// the beginning of a longer one, so it counts as text.
fn parse_filter_address(word: &str, vips: &[VipRow]) -> Option<IpAddr> {
    let with_port = word.parse::<SocketAddr>().ok().map(|socket| socket.ip());
    let is_complete = |ip: &IpAddr| ip.is_ipv4() || vips.iter().any(|vip| vip.address == Some(*ip));
    with_port.or_else(|| word.parse().ok().filter(is_complete))
}

/// Whether a row has this address, or otherwise has the lower-case word in its name, Services, group or nodes.
fn matches_word(vip: &VipRow, word: &str, address: Option<IpAddr>) -> bool {
    if address.is_some() {
        return vip.address == address;
    }
    let mut texts = [&vip.group, &vip.owner, &vip.standby]
        .into_iter()
        .flatten()
        .chain(&vip.services);
    vip.name().contains(word) || texts.any(|text| text.to_lowercase().contains(word))
}

impl TopScreen {
    pub fn set_data(&mut self, mut data: DashboardData) {
        data.vips.sort_by_key(|vip| {
            Reverse((
                vip.health.max(Health::Unknown),
                !vip.is_healthy,
                vip.failed_percent.unwrap_or(0) / 10,
            ))
        });
        self.data = Some(data);
        self.error = None;
    }

    pub fn set_error(&mut self, reason: String) {
        self.error = Some(reason);
    }

    pub fn show_popup(&mut self, title: &str, text: String) {
        self.popup = Some(TextPopup {
            title: title.to_owned(),
            text,
            scroll: 0,
        });
    }

    /// Replaces the popup's contents, if it is still open.
    fn refresh_popup(&mut self, contents: impl FnOnce() -> (String, String)) {
        if let Some(popup) = &mut self.popup {
            (popup.title, popup.text) = contents();
        }
    }

    fn filtered_rows(&self) -> Vec<&VipRow> {
        let vips = self.data.as_ref().map(|data| data.vips.as_slice()).unwrap_or_default();
        let mut rows: Vec<&VipRow> = vips.iter().collect();
        for word in self.filter.to_lowercase().split_whitespace() {
            let address = parse_filter_address(word, vips);
            rows.retain(|vip| matches_word(vip, word, address));
        }
        rows
    }

    /// The index of the selected row; 0 if that row is gone.
    fn selected_index(&self, rows: &[&VipRow]) -> usize {
        let selected = self.selected.as_ref();
        let index = rows.iter().position(|vip| Some(&vip.name()) == selected);
        index.unwrap_or_default()
    }

    fn selected_row(&self) -> Option<&VipRow> {
        let rows = self.filtered_rows();
        rows.get(self.selected_index(&rows)).copied()
    }

    fn move_selection(&mut self, offset: isize) {
        let rows = self.filtered_rows();
        let index = self.selected_index(&rows).saturating_add_signed(offset);
        self.selected = rows.get(index).or(rows.last()).copied().map(VipRow::name);
    }

    pub fn handle_key(&mut self, key: KeyEvent) -> Option<KeyAction> {
        if key.kind == KeyEventKind::Release {
            return None;
        }
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return Some(KeyAction::Quit);
        }

        if let Some(popup) = &mut self.popup {
            match key.code {
                KeyCode::Down | KeyCode::Char('j') => popup.scroll = popup.scroll.saturating_add(1),
                KeyCode::Up | KeyCode::Char('k') => popup.scroll = popup.scroll.saturating_sub(1),
                KeyCode::PageDown | KeyCode::Char(' ') => popup.scroll = popup.scroll.saturating_add(10),
                KeyCode::PageUp => popup.scroll = popup.scroll.saturating_sub(10),
                _ => self.popup = None,
            }
            return None;
        }

        if self.is_typing {
            match key.code {
                KeyCode::Enter => self.is_typing = false,
                KeyCode::Esc => {
                    self.is_typing = false;
                    self.filter.clear();
                }
                KeyCode::Backspace => _ = self.filter.pop(),
                KeyCode::Char(c) => self.filter.push(c),
                _ => {}
            }
            return None;
        }

        match key.code {
            KeyCode::Char('q') => return Some(KeyAction::Quit),
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Down | KeyCode::Char('j') => self.move_selection(1),
            KeyCode::Up | KeyCode::Char('k') => self.move_selection(-1),
            KeyCode::PageDown => self.move_selection(10),
            KeyCode::PageUp => self.move_selection(-10),
            KeyCode::Home => self.move_selection(isize::MIN),
            KeyCode::End => self.move_selection(isize::MAX),
            KeyCode::Char('e') | KeyCode::Enter => {
                return self.selected_row().map(VipRow::name).map(KeyAction::Explain);
            }
            KeyCode::Char('d') => return self.selected_row()?.owner.clone().map(KeyAction::SimulateDrain),
            _ => {}
        }
        None
    }

    /// Draws the screen, and removes any control characters, because text from cluster objects is untrusted.
    pub fn draw(&mut self, frame: &mut Frame<'_>) {
        self.draw_sections(frame);
        for cell in &mut frame.buffer_mut().content {
            if let Cow::Owned(safe) = sanitize_line(cell.symbol()) {
                cell.set_symbol(&safe);
            }
        }
    }

    fn draw_sections(&mut self, frame: &mut Frame<'_>) {
        let Some(data) = &self.data else {
            let text = self.error.as_deref().unwrap_or("reading the cluster…");
            frame.render_widget(Paragraph::new(text), frame.area());
            return;
        };

        let headline = match &self.error {
            Some(reason) => Line::styled(format!("as of {}: {reason}", format_time(data.time)), ERROR_STYLE),
            None => summary_line(data),
        };
        let key_help = match self.filter.as_str() {
            filter if self.is_typing => format!("/{filter}▏"),
            "" => "/ filter  e explain  d simulate a drain  ↑↓ select  q quit".to_owned(),
            filter => format!("/{filter}   Esc clears the filter  e explain  d simulate a drain  q quit"),
        };
        let above = [vec![headline], finding_lines(data)].concat();
        let below = [group_lines(data), move_lines(data)].concat();

        let height = |lines: &[Line<'_>]| Length(u16::try_from(lines.len()).unwrap_or(u16::MAX));
        let layout = Layout::vertical([height(&above), Min(3), height(&below), Length(1)]);
        let [above_area, vips_area, below_area, footer_area] = layout.areas(frame.area());
        frame.render_widget(Paragraph::new(above), above_area);
        frame.render_widget(Paragraph::new(below), below_area);
        frame.render_widget(Line::styled(key_help, DIM_STYLE), footer_area);

        let rows = self.filtered_rows();
        let mut state = self.table;
        state.select((!rows.is_empty()).then(|| self.selected_index(&rows)));
        frame.render_stateful_widget(vip_table(data, &rows, vips_area.width.into()), vips_area, &mut state);
        self.table = state;

        if let Some(popup) = &self.popup {
            let area = frame.area().inner(Margin::new(2, 1));
            draw_popup(frame, area, popup);
        }
    }
}

fn health_style(is_healthy: bool) -> Style {
    if is_healthy { Style::new() } else { ERROR_STYLE }
}

fn format_time(time: k8s_openapi::jiff::Timestamp) -> String {
    time.strftime("%H:%M:%S").to_string()
}

fn draw_popup(frame: &mut Frame<'_>, area: Rect, popup: &TextPopup) {
    let block = Block::bordered().title(format!(" {} ", popup.title));
    let text = Paragraph::new(popup.text.as_str())
        .block(block.title_bottom(" ↑↓ scroll, any other key closes "))
        .wrap(Wrap { trim: false })
        .scroll((popup.scroll, 0));
    frame.render_widget(Clear, area);
    frame.render_widget(text, area);
}

fn summary_line(data: &DashboardData) -> Line<'_> {
    let header = &data.header;
    let title = format!("purelb {}", header.cluster);
    let mut line = Line::from(Span::styled(title, Style::new().add_modifier(Modifier::BOLD)));
    let mut add = |text: String, style: Style| line.extend([Span::raw(" · "), Span::styled(text, style)]);

    if header.waiting > 0 {
        let waiting = pluralize(header.waiting, "Service");
        add(format!("{waiting} without address"), ERROR_STYLE);
    }
    if header.failing_services > 0 {
        add(describe_failing_services(header.failing_services), ERROR_STYLE);
    }
    if header.services_without_endpoints > 0 {
        let services = describe_missing_endpoints(header.services_without_endpoints);
        add(services, Style::new().fg(Color::Yellow));
    }

    let mut add_part = |part: SummaryPart, name: &str, text: String, is_healthy: bool| {
        if header.unknown.contains(&part) {
            add(format!("{name} not checked"), DIM_STYLE);
        } else {
            add(text, health_style(is_healthy));
        }
    };
    let agents = format!("{}/{} agents", header.agents, header.agents_expected);
    add_part(
        SummaryPart::Agents,
        "agents",
        agents,
        header.agents >= header.agents_expected,
    );
    let leader = header.allocator.as_deref().filter(|_| header.allocator_alive);
    let leader = format!("{} is active", leader.unwrap_or("no allocator"));
    add_part(SummaryPart::Allocator, "allocator", leader, header.allocator_alive);
    let addresses = pluralize(header.addresses, "address");
    let announced = format!("{} of {addresses} announced", header.announced);
    add_part(
        SummaryPart::Announcements,
        "announcements",
        announced,
        header.announced >= header.addresses,
    );

    add(format!("{} UTC", format_time(data.time)), DIM_STYLE);
    line
}

/// Returns the lines for the first findings, and for what wasn't checked.
fn finding_lines(data: &DashboardData) -> Vec<Line<'_>> {
    let mut lines = Vec::new();
    for finding in data.findings.iter().take(MAX_SECTION_LINES) {
        let style = match finding.severity {
            Severity::Error => ERROR_STYLE,
            Severity::Warning => Style::new().fg(Color::Yellow),
            Severity::Note => DIM_STYLE,
        };
        lines.push(Line::from(vec![
            Span::styled(format!("{} {} ", finding.severity.symbol(), finding.code), style),
            Span::raw(format!("{}: {}", finding.object, finding.message)),
        ]));
    }

    let more = data.findings.len().saturating_sub(MAX_SECTION_LINES) + data.left_out.findings;
    if more > 0 {
        lines.push(Line::styled(format!("{more} more: kubectl purelb check"), DIM_STYLE));
    }
    if !data.failed_reads.is_empty() {
        lines.push(Line::styled(
            format!("not checked: {}", data.failed_reads.join("; ")),
            DIM_STYLE,
        ));
    }
    if let Some(gap) = data.traffic.gaps.first() {
        lines.push(Line::styled(format!("traffic counters are {gap}"), DIM_STYLE));
    }
    lines
}

fn group_lines(data: &DashboardData) -> Vec<Line<'_>> {
    // Groups that need attention come first.
    let mut groups: Vec<&GroupCard> = data.groups.iter().collect();
    groups.sort_by_key(|group| group.is_healthy());
    groups.into_iter().take(MAX_SECTION_LINES).map(group_line).collect()
}

fn group_line(group: &GroupCard) -> Line<'_> {
    let families = group.families.iter().map(|usage| {
        let size = usage.free.map_or(u64::MAX, |free| usage.used.saturating_add(free));
        format!("{} {}/{}", usage_bar(usage.used, size), usage.used, format_count(size))
    });
    let waiting = format!("  {} without address", pluralize(group.waiting, "Service"));

    let mut text = format!("{:<16} {}", group.name, join_all(families, "  ")) + &text_if(group.waiting > 0, waiting);
    text.extend(group.namespace_limit.iter().map(|limit| format!("  {limit}")));
    text.extend(group.problem.iter().map(|problem| format!("  {problem}")));
    Line::styled(text, health_style(group.is_healthy()))
}

fn move_lines(data: &DashboardData) -> Vec<Line<'_>> {
    let moves = data.recent_events.iter().filter(|event| event.what == "moved");
    let lines = moves.take(MAX_SECTION_LINES).map(|event| {
        let [from, to] = [&event.from, &event.to].map(|node| short_name(data, node.as_deref().unwrap_or(DASH)));
        let time = format_time(event.time);
        let cause = event.cause.as_deref().map_or("moved", describe_move_cause);
        let outage = outage_note(event.milliseconds);
        let text = format!("{time} {} {from} → {to}, {cause}{outage}", event.address);
        Line::styled(text, DIM_STYLE)
    });
    lines.collect()
}

/// Returns the cells for the total connections and bits per second of a row's Services.
fn traffic_cells(traffic: &DashboardTraffic, vip: &VipRow) -> [String; 2] {
    let services = || vip.services.iter().filter_map(|name| traffic.services.get(name));
    let rates: TrafficRates = services().filter_map(|service| service.rates).sum();
    let is_partial =
        vip.more_services.is_some() || services().next().is_none() || services().any(|service| service.is_partial);
    [rates.connections_per_second, rates.bits_per_second()].map(|rate| match is_partial {
        true if rate > 0.0 => format!("≥{}", format_rate(rate)),
        true => "n/a".to_owned(),
        false => format_rate(rate),
    })
}

fn short_name<'a>(data: &'a DashboardData, node: &'a str) -> &'a str {
    data.short_node_names.get(node).map_or(node, String::as_str)
}

/// Shortens a column's long cells by cutting out the middle, at the position that keeps the most cells distinct.
/// Returns the column's width.
fn fit_column(rows: &mut [Vec<String>], column: usize, limit: usize) -> usize {
    let elide = |text: &String, head: usize| {
        let excess = text.chars().count().saturating_sub(limit);
        let tail = ['…'].into_iter().chain(text.chars().skip(head + excess + 1));
        let short = text.chars().take(head).chain(tail);
        if excess == 0 { text.clone() } else { short.collect() }
    };
    let cells = rows.iter().filter_map(|row| row.get(column));
    let width = cells.clone().map(|cell| cell.chars().count()).fold(7, usize::max);
    let long: BTreeSet<_> = cells.filter(|cell| cell.len() > limit).collect();
    let distinct = |head| long.iter().map(|cell| elide(cell, head)).collect::<BTreeSet<_>>().len();
    let head = (0..limit).max_by_key(|head| (distinct(*head), Reverse(head.abs_diff(limit / 3))));

    for cell in rows.iter_mut().filter_map(|row| row.get_mut(column)) {
        *cell = elide(cell, head.unwrap_or_default());
    }
    width.min(limit)
}

fn vip_table(data: &DashboardData, vips: &[&VipRow], width: usize) -> Table<'static> {
    let numbers = match width {
        _ if data.traffic.services.is_empty() => &[][..],
        ..WIDE_SCREEN => &["FAILED", "CONN/S"],
        _ => &["FAILED", "CONN/S", "BIT/S"],
    };
    let mut rows = Vec::new();
    for vip in vips {
        let [address, service, _, owner, _] = vip.main_cells();
        let owner = short_name(data, &owner).to_owned();
        let failed = or_dash(vip.failed_percent.map(|percent| format!("{percent}%")));
        let mut cells = vec![address, service, owner, vip.state.clone(), failed];
        cells.extend(traffic_cells(&data.traffic, vip));
        cells.truncate(4 + numbers.len());
        rows.push(cells);
    }

    let (address, node) = (fit_column(&mut rows, 0, width / 4), fit_column(&mut rows, 2, width / 6));
    let taken = address + node + MIN_STATE_WIDTH + 3 + 7 * numbers.len();
    let service = fit_column(&mut rows, 1, width.saturating_sub(taken));
    let names = [address, service, node].map(|width| Length(u16::try_from(width).unwrap_or(u16::MAX)));
    let widths = [&names[..], &[Fill(1)], &vec![Length(6); numbers.len()]].concat();
    let heading = [&["ADDRESS", "SERVICE", "OWNER", "STATE"], numbers].concat();

    let rows = rows.into_iter().zip(vips).map(|(cells, vip)| match vip.health {
        Health::Degraded => Row::new(cells).style(Color::Yellow),
        health => Row::new(cells).style(health_style(health != Health::Failing)),
    });
    Table::new(rows, widths)
        .header(Row::new(heading).style(Style::new().add_modifier(Modifier::BOLD)))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED))
}

/// Shows the cluster until `q` is pressed.
///
/// # Errors
/// If there is no terminal.
pub(crate) async fn run_top(client: Client, options: DashboardOptions) -> Result<()> {
    if !std::io::stdout().is_terminal() {
        bail!("top needs a terminal. Use kubectl purelb status --watch instead");
    }

    let (key_tx, mut key_rx) = mpsc::unbounded_channel();
    let namespace = options.namespace.clone();
    let cache = Arc::new(SnapshotCache::new(&options.cluster_name, &namespace));
    let mut state = cache.subscribe();
    let reader = tokio::spawn(ui::refresh_loop(client, options, Arc::clone(&cache)));

    let mut terminal = ratatui::try_init().context("the terminal")?;
    // This thread blocks in a system call, so it isn't joined and simply ends with the process.
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if key_tx.send(event).is_err() {
                return;
            }
        }
    });

    let mut screen = TopScreen::default();
    let mut popup_action = None;
    let outcome = loop {
        if let Err(error) = terminal.draw(|frame| screen.draw(frame)) {
            break Err(error).context("the terminal");
        }
        tokio::select! {
            Ok(()) = state.changed() => {
                let state = state.borrow_and_update();
                match (&state.error, &state.latest) {
                    (Some(reason), _) => screen.set_error(reason.to_string()),
                    (None, Some(latest)) => screen.set_data(latest.dashboard.clone()),
                    (None, None) => {}
                }
                if let Some(action) = &popup_action {
                    screen.refresh_popup(|| popup_contents(&state, action, &namespace));
                }
            }
            event = key_rx.recv() => match event {
                Some(Event::Key(key)) => match screen.handle_key(key) {
                    Some(KeyAction::Quit) => break Ok(()),
                    Some(action) => {
                        if let KeyAction::Explain(target) = &action {
                            cache.request_pod_samples(target);
                        }
                        let (title, text) = popup_contents(&state.borrow(), &action, &namespace);
                        screen.show_popup(&title, text);
                        popup_action = Some(action);
                    }
                    None => {}
                },
                Some(_) => {}
                None => break Err(anyhow!("the terminal was closed")),
            },
            _ = tokio::signal::ctrl_c() => break Ok(()),
        }
    };

    ratatui::restore();
    reader.abort();
    outcome
}

/// The title and text of an action's popup. While the cluster can't be read, it explains nothing from older data.
fn popup_contents(state: &CacheState, action: &KeyAction, namespace: &str) -> (String, String) {
    match (&state.error, &state.latest) {
        (None, Some(latest)) => {
            let (title, text) = run_key_action(&ClusterView::new(&latest.cluster), action, namespace);
            (format!("{title} · {} UTC", format_time(latest.dashboard.time)), text)
        }
        (error, _) => (
            "the cluster cannot be read".to_owned(),
            error.as_deref().unwrap_or_default().to_owned(),
        ),
    }
}

/// Runs the command for an action. Returns a title and a text.
pub fn run_key_action(view: &ClusterView<'_>, action: &KeyAction, namespace: &str) -> (String, String) {
    let (title, text) = match action {
        KeyAction::Explain(target) => (
            format!("explain {target}"),
            explain::explain_target(view, target, namespace).map(|report| report.to_text(TextStyle::default())),
        ),
        KeyAction::SimulateDrain(node) => (
            format!("without {node}"),
            nodes::simulate_drain(view, node).map(|drain| nodes::render_simulation(&drain, TextStyle::default())),
        ),
        KeyAction::Quit => (String::new(), Ok(String::new())),
    };
    (title, text.unwrap_or_else(|error| describe_error(&error)))
}
