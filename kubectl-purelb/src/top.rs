//! `top`: the dashboard in a terminal.
//!
//! [`TopScreen`] is a plain value: it takes data and keys, returns actions, and draws itself. [`run_top`] owns the
//! terminal, the clock and the connection.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use crds::event::line;
use kube::Client;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Margin, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Clear, Paragraph, Row, Table, TableState, Wrap};
use tokio::sync::mpsc;

use crate::commands::vips::VipRow as Vip;
use crate::commands::{explain, nodes};
use crate::dashboard::{self, DashboardData};
use crate::dashboard_server::SnapshotCache;
use crate::finding::Severity;
use crate::render::{Report, TextStyle, format_age, pluralize, usage_bar};
use crate::ui::{self, DashboardOptions};
use crate::view::ClusterView;

/// For the findings, the moves and the groups.
const MAX_SECTION_LINES: usize = 5;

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

/// Name of a row: its address, or the Service that has none.
fn row_name(vip: &Vip) -> String {
    vip.address
        .map(|ip| ip.to_string())
        .or_else(|| vip.services.first().cloned())
        .unwrap_or_default()
}

impl TopScreen {
    pub fn set_data(&mut self, data: DashboardData) {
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

    fn filtered_rows(&self) -> Vec<&Vip> {
        let filter = self.filter.to_lowercase();
        let matches_filter = |vip: &&Vip| {
            let texts = [&vip.group, &vip.owner, &vip.standby];
            let texts = texts.into_iter().flatten().chain(&vip.services);
            let mut texts = texts.map(|text| text.to_lowercase());
            filter.is_empty() || row_name(vip).contains(&filter) || texts.any(|text| text.contains(&filter))
        };
        self.data
            .iter()
            .flat_map(|data| &data.vips)
            .filter(matches_filter)
            .collect()
    }

    /// The index of the selected row; 0 if that row is gone.
    fn selected_index(&self, rows: &[&Vip]) -> usize {
        let selected = self.selected.as_ref();
        let index = rows.iter().position(|vip| Some(&row_name(vip)) == selected);
        index.unwrap_or_default()
    }

    fn move_selection(&mut self, offset: isize) {
        let rows = self.filtered_rows();
        let index = self.selected_index(&rows).saturating_add_signed(offset);
        let selected = rows
            .get(index.min(rows.len().saturating_sub(1)))
            .map(|vip| row_name(vip));
        self.selected = selected;
    }

    pub fn handle_key(&mut self, handle_key: KeyEvent) -> Option<KeyAction> {
        if handle_key.kind == KeyEventKind::Release {
            return None;
        }
        if handle_key.modifiers.contains(KeyModifiers::CONTROL) && handle_key.code == KeyCode::Char('c') {
            return Some(KeyAction::Quit);
        }

        if let Some(popup) = &mut self.popup {
            match handle_key.code {
                KeyCode::Down | KeyCode::Char('j') => popup.scroll = popup.scroll.saturating_add(1),
                KeyCode::Up | KeyCode::Char('k') => popup.scroll = popup.scroll.saturating_sub(1),
                KeyCode::PageDown | KeyCode::Char(' ') => popup.scroll = popup.scroll.saturating_add(10),
                KeyCode::PageUp => popup.scroll = popup.scroll.saturating_sub(10),
                _ => self.popup = None,
            }
            return None;
        }

        if self.is_typing {
            match handle_key.code {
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

        match handle_key.code {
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
                let rows = self.filtered_rows();
                return rows
                    .get(self.selected_index(&rows))
                    .map(|vip| KeyAction::Explain(row_name(vip)));
            }
            KeyCode::Char('d') => {
                let rows = self.filtered_rows();
                let owner = rows.get(self.selected_index(&rows)).and_then(|vip| vip.owner.clone());
                return owner.map(KeyAction::SimulateDrain);
            }
            _ => {}
        }
        None
    }

    /// Draws the screen, without control characters from objects.
    pub fn draw(&mut self, frame: &mut Frame<'_>) {
        self.draw_sections(frame);
        for cell in &mut frame.buffer_mut().content {
            if let Cow::Owned(safe) = line(cell.symbol()) {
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

        let (findings, groups, moves) = (finding_lines(data), group_lines(data), move_lines(data));
        let height = |lines: &[Line<'_>]| u16::try_from(lines.len()).unwrap_or(u16::MAX);
        let parts = [
            Constraint::Length(1),
            Constraint::Length(height(&findings)),
            Constraint::Min(3),
            Constraint::Length(height(&groups)),
            Constraint::Length(height(&moves)),
            Constraint::Length(1),
        ];
        let [
            header_area,
            findings_area,
            vips_area,
            groups_area,
            moves_area,
            footer_area,
        ] = Layout::vertical(parts).areas(frame.area());

        let headline = match &self.error {
            Some(reason) => Line::styled(format!("as of {}: {reason}", format_time(data.time)), error_style()),
            None => summary_line(data),
        };
        frame.render_widget(Paragraph::new(headline), header_area);
        frame.render_widget(Paragraph::new(findings), findings_area);
        frame.render_widget(Paragraph::new(groups), groups_area);
        frame.render_widget(Paragraph::new(moves), moves_area);

        let key_help = if self.is_typing {
            format!("/{}▏", self.filter)
        } else if self.filter.is_empty() {
            "/ filter  e explain  d simulate a drain  ↑↓ select  q quit".to_owned()
        } else {
            format!(
                "/{}   Esc clears the filter  e explain  d simulate a drain  q quit",
                self.filter
            )
        };
        frame.render_widget(Paragraph::new(Line::styled(key_help, dim_style())), footer_area);

        let rows = self.filtered_rows();
        let mut state = self.table;
        state.select((!rows.is_empty()).then(|| self.selected_index(&rows)));
        frame.render_stateful_widget(vip_table(data, &rows), vips_area, &mut state);
        self.table = state;

        if let Some(popup) = &self.popup {
            let area = frame.area().inner(Margin::new(2, 1));
            draw_popup(frame, area, popup);
        }
    }
}

fn error_style() -> Style {
    Style::new().fg(Color::Red)
}

fn dim_style() -> Style {
    Style::new().fg(Color::DarkGray)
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
    let health_span =
        |is_healthy: bool, text: String| Span::styled(text, if is_healthy { Style::new() } else { error_style() });
    let leader_text = match &header.allocator {
        Some(holder) if header.allocator_alive => format!("{holder} is active"),
        _ => "no allocator is active".to_owned(),
    };
    let addresses = format!(
        "{} of {} announced",
        header.announced,
        pluralize(header.addresses, "address")
    );

    let mut spans = vec![
        Span::styled(
            format!("purelb {}", header.cluster),
            Style::new().add_modifier(Modifier::BOLD),
        ),
        health_span(
            header.agents >= header.agents_expected,
            format!("{}/{} agents", header.agents, header.agents_expected),
        ),
        health_span(header.allocator_alive, leader_text),
        health_span(header.announced >= header.addresses, addresses),
    ];
    if header.waiting > 0 {
        spans.push(health_span(
            false,
            format!("{} without address", pluralize(header.waiting, "Service")),
        ));
    }
    spans.push(Span::styled(format!("{} UTC", format_time(data.time)), dim_style()));

    let mut line = Line::default();
    for (index, span) in spans.into_iter().enumerate() {
        if index > 0 {
            line.push_span(" · ");
        }
        line.push_span(span);
    }
    line
}

/// The first findings.
fn finding_lines(data: &DashboardData) -> Vec<Line<'_>> {
    let mut lines: Vec<Line<'_>> = data
        .findings
        .iter()
        .take(MAX_SECTION_LINES)
        .map(|finding| {
            let style = match finding.severity {
                Severity::Error => error_style(),
                Severity::Warning => Style::new().fg(Color::Yellow),
                Severity::Note => dim_style(),
            };
            let label = format!("{} {} ", finding.severity.symbol(), finding.code);
            Line::from(vec![
                Span::styled(label, style),
                Span::raw(format!("{}: {}", finding.object, finding.message)),
            ])
        })
        .collect();

    let more = data.findings.len().saturating_sub(MAX_SECTION_LINES) + data.left_out.findings;
    if more > 0 {
        lines.push(Line::styled(format!("{more} more: kubectl purelb check"), dim_style()));
    }
    lines
}

fn group_lines(data: &DashboardData) -> Vec<Line<'_>> {
    let line = |group: &dashboard::GroupCard| {
        let families = group.families.iter().map(|usage| {
            let size = usage.free.map(|free| usage.used.saturating_add(free));
            let total = size.map_or_else(|| "many".to_owned(), |size| size.to_string());
            format!(
                "{} {}/{total}",
                usage_bar(usage.used, size.unwrap_or(u64::MAX)),
                usage.used
            )
        });
        let families: Vec<String> = families.collect();

        let mut text = format!("{:<16} {}", group.name, families.join("  "));
        if group.waiting > 0 {
            let _ = write!(text, "  {} without address", pluralize(group.waiting, "Service"));
        }
        if let Some(problem) = &group.problem {
            let _ = write!(text, "  {problem}");
        }
        let is_healthy = group.waiting == 0 && group.problem.is_none();
        Line::styled(text, if is_healthy { Style::new() } else { error_style() })
    };

    let mut sorted: Vec<&dashboard::GroupCard> = data.groups.iter().collect();
    // Groups that need attention come first.
    sorted.sort_by_key(|group| group.waiting == 0 && group.problem.is_none());
    sorted.into_iter().take(MAX_SECTION_LINES).map(line).collect()
}

fn move_lines(data: &DashboardData) -> Vec<Line<'_>> {
    let moves = data
        .happened
        .iter()
        .filter(|event| event.what == "moved")
        .take(MAX_SECTION_LINES);
    let line = |event: &dashboard::RecentEvent| {
        let gap = event
            .milliseconds
            .map(|gap| format!(", {gap} ms away"))
            .unwrap_or_default();
        let text = format!(
            "{} {} {} → {}, {}{gap}",
            format_time(event.time),
            event.address,
            event.from.as_deref().unwrap_or("–"),
            event.to.as_deref().unwrap_or("–"),
            event.cause.as_deref().unwrap_or("moved"),
        );
        Line::styled(text, dim_style())
    };
    moves.map(line).collect()
}

fn vip_table<'a>(data: &DashboardData, rows: &[&'a Vip]) -> Table<'a> {
    let dash = |text: Option<&str>| text.unwrap_or("–").to_owned();
    let row = |vip: &&Vip| {
        let more = vip.services.len().saturating_sub(1) + vip.more_services.unwrap_or_default();
        let first = vip.services.first().cloned().unwrap_or_default();
        let service = if more > 0 { format!("{first} +{more}") } else { first };
        let owner = match vip.routed_by {
            Some(nodes) => pluralize(nodes, "node"),
            None => dash(vip.owner.as_deref()),
        };
        let since = vip.since.as_ref().and_then(|since| since.parse().ok());
        let since = since.map(|since| format_age(data.time.duration_since(since).as_secs()));

        let cells = [
            vip.address.map_or_else(|| "<pending>".to_owned(), |ip| ip.to_string()),
            service,
            dash(vip.group.as_deref()),
            owner,
            dash(vip.standby.as_deref()),
            dash(since.as_deref()),
            vip.state.clone(),
        ];
        Row::new(cells).style(if vip.well { Style::new() } else { error_style() })
    };

    let widths = [
        Constraint::Max(39),
        Constraint::Fill(3),
        Constraint::Fill(1),
        Constraint::Fill(2),
        Constraint::Fill(2),
        Constraint::Length(6),
        Constraint::Fill(3),
    ];
    let heading = ["ADDRESS", "SERVICE", "GROUP", "OWNER", "STANDBY", "SINCE", "STATE"];
    Table::new(rows.iter().map(row).collect::<Vec<_>>(), widths)
        .header(Row::new(heading).style(Style::new().add_modifier(Modifier::BOLD)))
        .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED))
}

/// Shows the cluster until `q` is pressed.
///
/// # Errors
/// When there is no terminal.
pub(crate) async fn run_top(client: Client, options: DashboardOptions) -> Result<()> {
    if !std::io::stdout().is_terminal() {
        bail!("top needs a terminal. Use kubectl purelb status --watch instead");
    }

    let (key_tx, mut key_rx) = mpsc::unbounded_channel();
    let namespace = options.namespace.clone();
    let cache = Arc::new(SnapshotCache::new(&options.cluster_name, &namespace));
    let mut state = cache.subscribe();
    let reader = tokio::spawn(ui::refresh_loop(client, options, cache));

    let mut terminal = ratatui::try_init().context("the terminal")?;
    // The thread waits in a system call, and ends with the process.
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if key_tx.send(event).is_err() {
                return;
            }
        }
    });

    let mut screen = TopScreen::default();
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
            }
            event = key_rx.recv() => match event {
                Some(Event::Key(key)) => match (screen.handle_key(key), &state.borrow().latest) {
                    (Some(KeyAction::Quit), _) => break Ok(()),
                    (Some(action), Some(latest)) => {
                        let (title, text) = run_action(&ClusterView::new(&latest.cluster), &action, &namespace);
                        screen.show_popup(&title, text);
                    }
                    _ => {}
                },
                Some(_) => {}
                None => break Err(anyhow!("the keyboard is gone")),
            },
            _ = tokio::signal::ctrl_c() => break Ok(()),
        }
    };

    ratatui::restore();
    reader.abort();
    outcome
}

/// Runs the command for an action. Returns a title and a text.
pub fn run_action(view: &ClusterView<'_>, action: &KeyAction, namespace: &str) -> (String, String) {
    let (title, text) = match action {
        KeyAction::Explain(target) => (
            format!("explain {target}"),
            explain::explain_target(view, target, namespace)
                .map(|explanations| explain::ExplainReport::from(explanations).to_text(TextStyle::default())),
        ),
        KeyAction::SimulateDrain(node) => (
            format!("without {node}"),
            nodes::simulate_drain(view, node).map(|drain| nodes::render_simulation(&drain, TextStyle::default())),
        ),
        KeyAction::Quit => (String::new(), Ok(String::new())),
    };
    (title, text.unwrap_or_else(|error| format!("{error:#}")))
}
