//! `top`: the page of `ui` on a whole terminal.
//!
//! [`Top`] is a value: it takes in pages and keys, says what is asked for, and draws itself. [`run`] has the terminal, the clock and the
//! connection.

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

use crate::finding::Severity;
use crate::page::{self, Page};
use crate::render::{Ink, Report, age, bar, count};
use crate::serve::Desk;
use crate::ui::{self, Start};
use crate::verb::vips::Row as Vip;
use crate::verb::{explain, nodes};
use crate::view::View;

/// Lines of what is wrong, of moves, and of groups at most.
const MOST_LINES: usize = 5;

/// Action of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    /// All about a Service or an address.
    Explain(String),
    /// Simulates the loss of a node.
    Drain(String),
    /// The end.
    Quit,
}

/// State of the screen.
#[derive(Debug, Default)]
pub struct Top {
    page: Option<Page>,
    /// Why what is shown is not newer.
    trouble: Option<String>,
    filter: String,
    is_typing: bool,
    /// The row that is chosen, by what names it.
    chosen: Option<String>,
    table: TableState,
    answer: Option<Answer>,
}

/// A text in front of everything.
#[derive(Debug)]
struct Answer {
    title: String,
    text: String,
    scroll: u16,
}

/// Name of a row: its address, or the Service that has none.
fn name(vip: &Vip) -> String {
    vip.address
        .map(|ip| ip.to_string())
        .or_else(|| vip.services.first().cloned())
        .unwrap_or_default()
}

impl Top {
    /// Shows another page.
    pub fn show(&mut self, page: Page) {
        self.page = Some(page);
        self.trouble = None;
    }

    /// Says why there is none.
    pub fn fail(&mut self, why: String) {
        self.trouble = Some(why);
    }

    /// Shows an answer.
    pub fn answer(&mut self, title: &str, text: String) {
        self.answer = Some(Answer {
            title: title.to_owned(),
            text,
            scroll: 0,
        });
    }

    /// The addresses that fit the filter.
    fn rows(&self) -> Vec<&Vip> {
        let filter = self.filter.to_lowercase();
        let fits = |vip: &&Vip| {
            let texts = [&vip.group, &vip.owner, &vip.standby];
            let texts = texts.into_iter().flatten().chain(&vip.services);
            let mut texts = texts.map(|text| text.to_lowercase());
            filter.is_empty() || name(vip).contains(&filter) || texts.any(|text| text.contains(&filter))
        };
        self.page.iter().flat_map(|page| &page.vips).filter(fits).collect()
    }

    /// The place of the row that is chosen; the first where that one is gone.
    fn place(&self, rows: &[&Vip]) -> usize {
        let chosen = self.chosen.as_ref();
        let place = rows.iter().position(|vip| Some(&name(vip)) == chosen);
        place.unwrap_or_default()
    }

    fn choose(&mut self, by: isize) {
        let rows = self.rows();
        let place = self.place(&rows).saturating_add_signed(by);
        let chosen = rows.get(place.min(rows.len().saturating_sub(1))).map(|vip| name(vip));
        self.chosen = chosen;
    }

    /// Takes in a key.
    pub fn key(&mut self, key: KeyEvent) -> Option<Asked> {
        if key.kind == KeyEventKind::Release {
            return None;
        }
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return Some(Asked::Quit);
        }
        if let Some(answer) = &mut self.answer {
            match key.code {
                KeyCode::Down | KeyCode::Char('j') => answer.scroll = answer.scroll.saturating_add(1),
                KeyCode::Up | KeyCode::Char('k') => answer.scroll = answer.scroll.saturating_sub(1),
                KeyCode::PageDown | KeyCode::Char(' ') => answer.scroll = answer.scroll.saturating_add(10),
                KeyCode::PageUp => answer.scroll = answer.scroll.saturating_sub(10),
                _ => self.answer = None,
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
                KeyCode::Char(letter) => self.filter.push(letter),
                _ => {}
            }
            return None;
        }
        match key.code {
            KeyCode::Char('q') => return Some(Asked::Quit),
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Down | KeyCode::Char('j') => self.choose(1),
            KeyCode::Up | KeyCode::Char('k') => self.choose(-1),
            KeyCode::PageDown => self.choose(10),
            KeyCode::PageUp => self.choose(-10),
            KeyCode::Home => self.choose(isize::MIN),
            KeyCode::End => self.choose(isize::MAX),
            KeyCode::Char('e') | KeyCode::Enter => {
                let rows = self.rows();
                return rows.get(self.place(&rows)).map(|vip| Asked::Explain(name(vip)));
            }
            KeyCode::Char('d') => {
                let rows = self.rows();
                let owner = rows.get(self.place(&rows)).and_then(|vip| vip.owner.clone());
                return owner.map(Asked::Drain);
            }
            _ => {}
        }
        None
    }

    /// Draws all of it, without what others wrote to act on the terminal.
    pub fn draw(&mut self, frame: &mut Frame<'_>) {
        self.fill(frame);
        for cell in &mut frame.buffer_mut().content {
            if let Cow::Owned(safe) = line(cell.symbol()) {
                cell.set_symbol(&safe);
            }
        }
    }

    fn fill(&mut self, frame: &mut Frame<'_>) {
        let Some(page) = &self.page else {
            let text = self.trouble.as_deref().unwrap_or("reading the cluster…");
            frame.render_widget(Paragraph::new(text), frame.area());
            return;
        };
        let (found, groups, moved) = (found(page), groups(page), moved(page));
        let height = |lines: &[Line<'_>]| u16::try_from(lines.len()).unwrap_or(u16::MAX);
        let parts = [
            Constraint::Length(1),
            Constraint::Length(height(&found)),
            Constraint::Min(3),
            Constraint::Length(height(&groups)),
            Constraint::Length(height(&moved)),
            Constraint::Length(1),
        ];
        let [head, needs, vips, full, below, foot] = Layout::vertical(parts).areas(frame.area());
        let headline = match &self.trouble {
            Some(why) => Line::styled(format!("as of {}: {why}", clock(page.time)), bad()),
            None => headline(page),
        };
        frame.render_widget(Paragraph::new(headline), head);
        frame.render_widget(Paragraph::new(found), needs);
        frame.render_widget(Paragraph::new(groups), full);
        frame.render_widget(Paragraph::new(moved), below);
        let keys = if self.is_typing {
            format!("/{}▏", self.filter)
        } else if self.filter.is_empty() {
            "/ filter  e explain  d simulate a drain  ↑↓ select  q quit".to_owned()
        } else {
            format!(
                "/{}   Esc clears the filter  e explain  d simulate a drain  q quit",
                self.filter
            )
        };
        frame.render_widget(Paragraph::new(Line::styled(keys, quiet())), foot);
        let rows = self.rows();
        let mut state = self.table;
        state.select((!rows.is_empty()).then(|| self.place(&rows)));
        frame.render_stateful_widget(table(page, &rows), vips, &mut state);
        self.table = state;
        if let Some(answer) = &self.answer {
            let area = frame.area().inner(Margin::new(2, 1));
            draw_answer(frame, area, answer);
        }
    }
}

fn bad() -> Style {
    Style::new().fg(Color::Red)
}

fn quiet() -> Style {
    Style::new().fg(Color::DarkGray)
}

fn clock(time: k8s_openapi::jiff::Timestamp) -> String {
    time.strftime("%H:%M:%S").to_string()
}

fn draw_answer(frame: &mut Frame<'_>, area: Rect, answer: &Answer) {
    let block = Block::bordered().title(format!(" {} ", answer.title));
    let text = Paragraph::new(answer.text.as_str())
        .block(block.title_bottom(" ↑↓ scroll, any other key closes "))
        .wrap(Wrap { trim: false })
        .scroll((answer.scroll, 0));
    frame.render_widget(Clear, area);
    frame.render_widget(text, area);
}

fn headline(page: &Page) -> Line<'_> {
    let header = &page.header;
    let of = |is_well: bool, text: String| Span::styled(text, if is_well { Style::new() } else { bad() });
    let decides = match &header.allocator {
        Some(who) if header.allocator_alive => format!("{who} is active"),
        _ => "no allocator is active".to_owned(),
    };
    let addresses = format!(
        "{} of {} announced",
        header.announced,
        count(header.addresses, "address")
    );
    let mut spans = vec![
        Span::styled(
            format!("purelb {}", header.cluster),
            Style::new().add_modifier(Modifier::BOLD),
        ),
        of(
            header.agents >= header.agents_expected,
            format!("{}/{} agents", header.agents, header.agents_expected),
        ),
        of(header.allocator_alive, decides),
        of(header.announced >= header.addresses, addresses),
    ];
    if header.waiting > 0 {
        spans.push(of(
            false,
            format!("{} without address", count(header.waiting, "Service")),
        ));
    }
    spans.push(Span::styled(format!("{} UTC", clock(page.time)), quiet()));
    let mut line = Line::default();
    for (number, span) in spans.into_iter().enumerate() {
        if number > 0 {
            line.push_span(" · ");
        }
        line.push_span(span);
    }
    line
}

/// The first of what is wrong.
fn found(page: &Page) -> Vec<Line<'_>> {
    let mut lines: Vec<Line<'_>> = page
        .findings
        .iter()
        .take(MOST_LINES)
        .map(|finding| {
            let style = match finding.severity {
                Severity::Error => bad(),
                Severity::Warning => Style::new().fg(Color::Yellow),
                Severity::Note => quiet(),
            };
            let sign = format!("{} {} ", finding.severity.sign(), finding.code);
            Line::from(vec![
                Span::styled(sign, style),
                Span::raw(format!("{}: {}", finding.object, finding.message)),
            ])
        })
        .collect();
    let more = page.findings.len().saturating_sub(MOST_LINES) + page.left_out.findings;
    if more > 0 {
        lines.push(Line::styled(format!("{more} more: kubectl purelb check"), quiet()));
    }
    lines
}

fn groups(page: &Page) -> Vec<Line<'_>> {
    let line = |group: &page::Group| {
        let families = group.families.iter().map(|of| {
            let size = of.free.map(|free| of.used.saturating_add(free));
            let all = size.map_or_else(|| "many".to_owned(), |size| size.to_string());
            format!("{} {}/{all}", bar(of.used, size.unwrap_or(u64::MAX)), of.used)
        });
        let families: Vec<String> = families.collect();
        let mut text = format!("{:<16} {}", group.name, families.join("  "));
        if group.waiting > 0 {
            let _ = write!(text, "  {} without address", count(group.waiting, "Service"));
        }
        if let Some(problem) = &group.problem {
            let _ = write!(text, "  {problem}");
        }
        let is_well = group.waiting == 0 && group.problem.is_none();
        Line::styled(text, if is_well { Style::new() } else { bad() })
    };
    let mut all: Vec<&page::Group> = page.groups.iter().collect();
    // Groups that need attention come first.
    all.sort_by_key(|group| group.waiting == 0 && group.problem.is_none());
    all.into_iter().take(MOST_LINES).map(line).collect()
}

fn moved(page: &Page) -> Vec<Line<'_>> {
    let moves = page.happened.iter().filter(|one| one.what == "moved").take(MOST_LINES);
    let line = |one: &page::Happened| {
        let gap = one
            .milliseconds
            .map(|gap| format!(", {gap} ms away"))
            .unwrap_or_default();
        let text = format!(
            "{} {} {} → {}, {}{gap}",
            clock(one.time),
            one.address,
            one.from.as_deref().unwrap_or("–"),
            one.to.as_deref().unwrap_or("–"),
            one.cause.as_deref().unwrap_or("moved"),
        );
        Line::styled(text, quiet())
    };
    moves.map(line).collect()
}

fn table<'a>(page: &Page, rows: &[&'a Vip]) -> Table<'a> {
    let dash = |text: Option<&str>| text.unwrap_or("–").to_owned();
    let row = |vip: &&Vip| {
        let more = vip.services.len().saturating_sub(1) + vip.more_services.unwrap_or_default();
        let first = vip.services.first().cloned().unwrap_or_default();
        let service = if more > 0 { format!("{first} +{more}") } else { first };
        let owner = match vip.routed_by {
            Some(nodes) => count(nodes, "node"),
            None => dash(vip.owner.as_deref()),
        };
        let since = vip.since.as_ref().and_then(|since| since.parse().ok());
        let since = since.map(|since| age(page.time.duration_since(since).as_secs()));
        let cells = [
            vip.address.map_or_else(|| "<pending>".to_owned(), |ip| ip.to_string()),
            service,
            dash(vip.group.as_deref()),
            owner,
            dash(vip.standby.as_deref()),
            dash(since.as_deref()),
            vip.state.clone(),
        ];
        Row::new(cells).style(if vip.well { Style::new() } else { bad() })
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
pub(crate) async fn run(client: Client, start: Start) -> Result<()> {
    if !std::io::stdout().is_terminal() {
        bail!("top needs a terminal. Use kubectl purelb status --watch instead");
    }
    let (keys_in, mut keys) = mpsc::unbounded_channel();
    let namespace = start.namespace.clone();
    let desk = Arc::new(Desk::new(&start.name, &namespace));
    let mut seen = desk.watch();
    let reader = tokio::spawn(ui::read_on(client, start, desk));
    let mut terminal = ratatui::try_init().context("the terminal")?;
    // The thread waits in a system call, and ends with the process.
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if keys_in.send(event).is_err() {
                return;
            }
        }
    });
    let mut top = Top::default();
    let outcome = loop {
        if let Err(error) = terminal.draw(|frame| top.draw(frame)) {
            break Err(error).context("the terminal");
        }
        tokio::select! {
            Ok(()) = seen.changed() => {
                let seen = seen.borrow_and_update();
                match (&seen.trouble, &seen.reading) {
                    (Some(why), _) => top.fail(why.to_string()),
                    (None, Some(reading)) => top.show(reading.page.clone()),
                    (None, None) => {}
                }
            }
            event = keys.recv() => match event {
                Some(Event::Key(key)) => match (top.key(key), &seen.borrow().reading) {
                    (Some(Asked::Quit), _) => break Ok(()),
                    (Some(asked), Some(reading)) => {
                        let (title, text) = said(&View::of(&reading.cluster), &asked, &namespace);
                        top.answer(&title, text);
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

/// Runs the verb for an action. Returns a title and a text.
pub fn said(view: &View<'_>, asked: &Asked, namespace: &str) -> (String, String) {
    let (title, text) = match asked {
        Asked::Explain(what) => (
            format!("explain {what}"),
            explain::explain(view, what, namespace).map(|all| explain::All::from(all).text(Ink::default())),
        ),
        Asked::Drain(node) => (
            format!("without {node}"),
            nodes::drain(view, node).map(|drain| nodes::said(&drain, Ink::default())),
        ),
        Asked::Quit => (String::new(), Ok(String::new())),
    };
    (title, text.unwrap_or_else(|error| format!("{error:#}")))
}
