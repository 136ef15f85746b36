//! `top` on a terminal that is a value: what it shows, and what its keys do.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test may panic"
)]

mod world;

use kubectl_purelb::page::page;
use kubectl_purelb::top::{Asked, Top, said};
use kubectl_purelb::view::View;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use world::{NOW, healthy, large, with};

fn screen(top: &mut Top, width: u16, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| top.draw(frame)).unwrap();
    terminal.backend().to_string()
}

fn press(top: &mut Top, code: KeyCode) -> Option<Asked> {
    top.key(KeyEvent::new(code, KeyModifiers::NONE))
}

fn type_text(top: &mut Top, text: &str) {
    for letter in text.chars() {
        press(top, KeyCode::Char(letter));
    }
}

#[test]
fn one_screen_has_all_of_it() {
    let typo = "{kind: Service, metadata: {name: typo, annotations: {purelb.io/service-group: defualt}}, spec: {type: LoadBalancer, clusterIP: 10.96.0.2, ports: [{port: 80}]}}";
    let mut top = Top::default();
    assert!(screen(&mut top, 120, 20).contains("reading the cluster"));
    top.show(page(&View::of(&with(&[typo])), "prod-7"));
    let shown = screen(&mut top, 140, 20);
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
        "11:58:50 10.0.0.1 c → a, silent, 101 ms away",
        "q quit",
    ] {
        assert!(shown.contains(part), "{part:?} is missing:\n{shown}");
    }
    // A read error is shown, and the last data stays.
    top.fail("the API server does not answer".to_owned());
    let shown = screen(&mut top, 140, 20);
    assert!(
        shown.contains("as of 12:00:00: the API server does not answer") && shown.contains("default/web"),
        "{shown}"
    );
    assert_eq!(View::of(&healthy()).cluster.now.to_string(), NOW);
}

#[test]
fn keys_choose_filter_ask_and_quit() {
    let cluster = large(40, 4);
    let view = View::of(&cluster);
    let mut top = Top::default();
    top.show(page(&view, "prod-7"));
    assert_eq!(
        press(&mut top, KeyCode::Char('e')),
        Some(Asked::Explain("10.1.0.0".to_owned()))
    );
    press(&mut top, KeyCode::Down);
    assert_eq!(press(&mut top, KeyCode::Char('d')), Some(Asked::Drain("n1".to_owned())));
    press(&mut top, KeyCode::End);
    assert_eq!(
        press(&mut top, KeyCode::Enter),
        Some(Asked::Explain("10.1.0.39".to_owned()))
    );
    // The selection survives an update.
    top.show(page(&view, "prod-7"));
    assert_eq!(
        press(&mut top, KeyCode::Enter),
        Some(Asked::Explain("10.1.0.39".to_owned()))
    );
    press(&mut top, KeyCode::Char('/'));
    // q is a letter like others here.
    type_text(&mut top, "qs17");
    for _ in 0..3 {
        press(&mut top, KeyCode::Backspace);
    }
    press(&mut top, KeyCode::Backspace);
    type_text(&mut top, "s17");
    press(&mut top, KeyCode::Enter);
    let shown = screen(&mut top, 120, 20);
    assert!(shown.contains("10.1.0.17") && !shown.contains("10.1.0.18"), "{shown}");
    assert_eq!(
        press(&mut top, KeyCode::Char('e')),
        Some(Asked::Explain("10.1.0.17".to_owned()))
    );
    press(&mut top, KeyCode::Esc);
    assert!(screen(&mut top, 120, 20).contains("10.1.0.3"));
    assert_eq!(press(&mut top, KeyCode::Char('q')), Some(Asked::Quit));
    let interrupt = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
    assert_eq!(top.key(interrupt), Some(Asked::Quit));
}

#[test]
fn an_answer_is_in_front_until_a_key_closes_it() {
    let cluster = healthy();
    let view = View::of(&cluster);
    let mut top = Top::default();
    top.show(page(&view, "prod-7"));
    let (title, text) = said(&view, &Asked::Explain("10.0.0.1".to_owned()), "default");
    top.answer(&title, text);
    let shown = screen(&mut top, 120, 24);
    assert!(
        shown.contains("explain 10.0.0.1") && shown.contains("and it is announced"),
        "{shown}"
    );
    assert_eq!(press(&mut top, KeyCode::Down), None);
    assert!(!screen(&mut top, 120, 24).contains("and it is announced"));
    // The key closes the answer, not the program.
    assert_eq!(press(&mut top, KeyCode::Char('q')), None);
    assert!(!screen(&mut top, 120, 24).contains("explain 10.0.0.1"));
    let (_, text) = said(&view, &Asked::Drain("a".to_owned()), "default");
    assert!(
        text.contains("if a fails:") && text.contains("all its addresses remain announced"),
        "{text}"
    );
    let (_, text) = said(&view, &Asked::Explain("nothing".to_owned()), "default");
    assert!(text.contains("there is no Service"), "{text}");
}

#[test]
fn a_small_terminal_breaks_nothing() {
    let cluster = large(200, 4);
    let mut top = Top::default();
    top.show(page(&View::of(&cluster), "prod-7"));
    for (width, height) in [(1, 1), (10, 3), (40, 8), (300, 100)] {
        screen(&mut top, width, height);
    }
    top.answer("explain", "text\n".repeat(100));
    for (width, height) in [(1, 1), (4, 2), (40, 8)] {
        screen(&mut top, width, height);
    }
}
