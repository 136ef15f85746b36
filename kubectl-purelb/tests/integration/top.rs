//! `top` on a test terminal: its screen and its keys.

use kubectl_purelb::dashboard::data::build_dashboard;
use kubectl_purelb::dashboard::top::{KeyAction, TopScreen, run_key_action};
use kubectl_purelb::view::ClusterView;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use crate::fixtures::{NOW, SERVICE_WITH_TYPO, cluster_with, healthy_cluster, large_cluster};

pub(crate) fn draw_screen(top: &mut TopScreen, width: u16, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| top.draw(frame)).unwrap();
    terminal.backend().to_string()
}

fn press_key(top: &mut TopScreen, code: KeyCode) -> Option<KeyAction> {
    top.handle_key(KeyEvent::new(code, KeyModifiers::NONE))
}

fn type_text(top: &mut TopScreen, text: &str) {
    for c in text.chars() {
        press_key(top, KeyCode::Char(c));
    }
}

#[test]
fn screen_shows_all_sections() {
    let mut top = TopScreen::default();
    assert!(draw_screen(&mut top, 120, 20).contains("reading the cluster"));

    top.set_data(build_dashboard(
        &ClusterView::new(&cluster_with(&[SERVICE_WITH_TYPO])),
        "prod-7",
    ));
    let output = draw_screen(&mut top, 140, 20);
    for part in [
        "purelb prod-7",
        "3/3 agents",
        "1 of 1 address announced",
        "12:00:00 UTC",
        "× PLB410 Service default/typo",
        "10.0.0.1",
        "default/web",
        "<pending>",
        "default          ▇▇░░░░░░░░ 1/9",
        "11:58:50 10.0.0.1 c → a, owner unresponsive, 101 ms outage",
        "q quit",
    ] {
        assert!(output.contains(part), "{part:?} is missing:\n{output}");
    }

    // A read error is shown, and the last data stays.
    top.set_error("the API server does not answer".to_owned());
    let output = draw_screen(&mut top, 140, 20);
    assert!(
        output.contains("as of 12:00:00: the API server does not answer") && output.contains("default/web"),
        "{output}"
    );
    assert_eq!(ClusterView::new(&healthy_cluster()).cluster.now.to_string(), NOW);
}

#[test]
fn keys_select_filter_explain_and_quit() {
    let cluster = large_cluster(40, 4);
    let view = ClusterView::new(&cluster);
    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&view, "prod-7"));

    assert_eq!(
        press_key(&mut top, KeyCode::Char('e')),
        Some(KeyAction::Explain("10.1.0.0".to_owned()))
    );
    press_key(&mut top, KeyCode::Down);
    assert_eq!(
        press_key(&mut top, KeyCode::Char('d')),
        Some(KeyAction::SimulateDrain("n1".to_owned()))
    );
    press_key(&mut top, KeyCode::End);
    assert_eq!(
        press_key(&mut top, KeyCode::Enter),
        Some(KeyAction::Explain("10.1.0.39".to_owned()))
    );

    // The selection survives an update.
    top.set_data(build_dashboard(&view, "prod-7"));
    assert_eq!(
        press_key(&mut top, KeyCode::Enter),
        Some(KeyAction::Explain("10.1.0.39".to_owned()))
    );

    press_key(&mut top, KeyCode::Char('/'));
    // While typing a filter, q does not quit.
    type_text(&mut top, "qs17");
    for _ in 0..3 {
        press_key(&mut top, KeyCode::Backspace);
    }
    press_key(&mut top, KeyCode::Backspace);
    type_text(&mut top, "s17");
    press_key(&mut top, KeyCode::Enter);
    let output = draw_screen(&mut top, 120, 20);
    assert!(
        output.contains("10.1.0.17") && !output.contains("10.1.0.18"),
        "{output}"
    );
    assert_eq!(
        press_key(&mut top, KeyCode::Char('e')),
        Some(KeyAction::Explain("10.1.0.17".to_owned()))
    );

    press_key(&mut top, KeyCode::Esc);
    assert!(draw_screen(&mut top, 120, 20).contains("10.1.0.3"));
    assert_eq!(press_key(&mut top, KeyCode::Char('q')), Some(KeyAction::Quit));
    let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    assert_eq!(top.handle_key(interrupt), Some(KeyAction::Quit));
}

#[test]
fn filter_takes_several_words_and_exact_addresses() {
    for filter in ["10.1.0.1", "10.1.0.1:80", "default s1 n1"] {
        let mut top = TopScreen::default();
        top.set_data(build_dashboard(&ClusterView::new(&large_cluster(12, 4)), "prod-7"));
        type_text(&mut top, &format!("/{filter}"));
        let output = draw_screen(&mut top, 120, 30);
        assert!(
            output.contains("default/s1 ") && !output.contains("default/s2 "),
            "{output}"
        );
        assert!(filter != "10.1.0.1" || !output.contains("default/s10"), "{output}");
    }
}

#[test]
fn unread_objects_are_shown_as_not_checked() {
    let mut cluster = healthy_cluster();
    cluster.lbnodes.clear();
    cluster.lease = None;
    cluster.slices.clear();
    cluster.failed_reads = ["lbnodes", "leases", "endpointslices"]
        .map(|resource| kubectl_purelb::cluster::snapshot::FailedRead {
            resource: resource.to_owned(),
            reason: "forbidden".to_owned(),
        })
        .into();

    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&ClusterView::new(&cluster), "prod-7"));
    let output = draw_screen(&mut top, 140, 20);
    let parts = [
        "agents not checked · allocator not checked · announcements not checked",
        "not checked: lbnodes",
    ];
    assert!(
        parts.iter().all(|part| output.contains(part)) && !output.contains(" ok"),
        "{output}"
    );
}

#[test]
fn popup_stays_until_key_closes_it() {
    let cluster = healthy_cluster();
    let view = ClusterView::new(&cluster);
    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&view, "prod-7"));

    let (title, text) = run_key_action(&view, &KeyAction::Explain("10.0.0.1".to_owned()), "default");
    top.show_popup(&title, text);
    let output = draw_screen(&mut top, 120, 24);
    assert!(
        output.contains("explain 10.0.0.1") && output.contains("is announced at"),
        "{output}"
    );

    assert_eq!(press_key(&mut top, KeyCode::Down), None);
    assert!(!draw_screen(&mut top, 120, 24).contains("is announced at"));
    // The key closes the popup, not the program.
    assert_eq!(press_key(&mut top, KeyCode::Char('q')), None);
    assert!(!draw_screen(&mut top, 120, 24).contains("explain 10.0.0.1"));

    let (_, text) = run_key_action(&view, &KeyAction::SimulateDrain("a".to_owned()), "default");
    assert!(
        text.contains("if a fails:") && text.contains("all its addresses remain announced"),
        "{text}"
    );
    let (_, text) = run_key_action(&view, &KeyAction::Explain("nothing".to_owned()), "default");
    assert!(text.contains("there is no Service"), "{text}");
}

#[test]
fn small_terminal_does_not_panic() {
    let cluster = large_cluster(200, 4);
    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&ClusterView::new(&cluster), "prod-7"));
    for (width, height) in [(1, 1), (10, 3), (40, 8), (300, 100)] {
        draw_screen(&mut top, width, height);
    }

    top.show_popup("explain", "text\n".repeat(100));
    for (width, height) in [(1, 1), (4, 2), (40, 8)] {
        draw_screen(&mut top, width, height);
    }
}
