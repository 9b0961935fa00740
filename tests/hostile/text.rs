//! Text in a message is cut and stripped of control characters before anything can display it.

use landfall_proto::alpn::Alpn;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::reading::Note;
use landfall_proto::message::rewind::RewindAnswer;
use landfall_proto::{Class, Refusal, frame};
use tokio::net::{TcpListener, TcpStream};

/// Sends `$message` as a frame over loopback, and returns what the receiver decodes.
macro_rules! received {
    ($message:expr) => {{
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut sender = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut receiver, _) = listener.accept().await.unwrap();
        let (message, max) = ($message, Alpn::Control.frame_max());
        let (sent, received) =
            tokio::join!(frame::send(&mut sender, &message, max), frame::receive(&mut receiver, max));
        sent.unwrap();
        received.unwrap()
    }};
}

/// Clears the terminal, forges a line, and is far too long for a message.
fn hostile_text() -> String {
    format!("a\u{1b}[2J\0\u{9b}\nb{}", "é".repeat(5000))
}

fn assert_clean(text: &str) {
    assert!(!text.contains(char::is_control), "control characters in {:?}", text.chars().take(20).collect::<String>());
    assert!(text.len() <= 4096, "{} bytes", text.len());
    assert!(text.starts_with("a[2J bé") && text.ends_with("é..."), "{text}");
}

#[tokio::test]
async fn an_error_arrives_short_and_without_control_characters() {
    let text = hostile_text();
    let sent = Refusal::new(Class::Refused, &text, text.as_str()).field(&text).remedy(text.as_str());
    let answer: ControlAnswer = received!(ControlAnswer::Refused(sent));
    let ControlAnswer::Refused(refusal) = answer else { panic!("not an error") };
    for text in [refusal.code, refusal.message, refusal.field.unwrap(), refusal.remedy.unwrap()] {
        assert_clean(&text);
    }
}

#[tokio::test]
async fn notes_arrive_short_and_without_control_characters() {
    let sent = Note { vm: Note::HOST, code: hostile_text(), message: hostile_text(), remedy: hostile_text() };
    let note: Note = received!(sent);
    let answer: RewindAnswer = received!(RewindAnswer::Notes(vec![hostile_text()]));
    let RewindAnswer::Notes(notes) = answer else { panic!("no notes") };
    for text in [&note.code, &note.message, &note.remedy, &notes[0]] {
        assert_clean(text);
    }
}
