//! Text in a message is truncated and stripped of control characters before anything can display it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use landfall_kit::process::{Node, VmFolder, eventually, pair_and_enable};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Link;
use landfall_proto::message::broker::BrokerAnswer;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::message::reading::Note;
use landfall_proto::message::rewind::RewindAnswer;
use landfall_proto::{Class, Refusal, frame};
use tokio::net::{TcpListener, TcpStream};

use crate::impostor::Double;
use crate::{LANDFALL, LONG, SOON, cluster};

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
async fn received_error_is_truncated_and_stripped_of_control_characters() {
    let text = hostile_text();
    let sent = Refusal::new(Class::Refused, &text, text.as_str()).field(&text).remedy(text.as_str());
    let answer: ControlAnswer = received!(ControlAnswer::Refused(sent));
    let ControlAnswer::Refused(refusal) = answer else { panic!("not an error") };
    for text in [refusal.code, refusal.message, refusal.field.unwrap(), refusal.remedy.unwrap()] {
        assert_clean(&text);
    }
}

#[tokio::test]
async fn status_messages_from_a_peer_are_truncated_and_stripped_of_control_characters() {
    let sent = Note { vm: Note::HOST, code: hostile_text(), message: hostile_text(), remedy: hostile_text() };
    let note: Note = received!(sent);
    let answer: RewindAnswer = received!(RewindAnswer::Notes(vec![hostile_text()]));
    let RewindAnswer::Notes(notes) = answer else { panic!("no notes") };
    for text in [&note.code, &note.message, &note.remedy, &notes[0]] {
        assert_clean(text);
    }
}

/// Answers every request on `link` with an error that consists of the hostile text.
async fn refuse_requests(link: Link) {
    let max = link.alpn().frame_max();
    while let Ok((mut send, mut receive)) = link.connection().accept_bi().await {
        let mut request = Vec::new();
        if frame::read(&mut receive, &mut request, max).await.is_err() {
            continue;
        }
        let text = hostile_text();
        let refusal = Refusal::new(Class::Refused, &text, text.as_str()).remedy(text.as_str());
        _ = match link.alpn() {
            Alpn::Broker => frame::send(&mut send, &BrokerAnswer::Refused(refusal), max).await,
            _ => frame::send(&mut send, &ControlAnswer::Refused(refusal), max).await,
        };
        _ = send.finish();
    }
}

/// Replaces the agent of `host` with a program that refuses the requests of `caller`.
fn replace_agent(host: &Node, caller: &Node) -> Double {
    host.kill_agent();
    let double = Double::of(host, caller, host.address().parse().unwrap());
    let endpoint = double.calls.endpoint(Alpn::Control).clone();
    double.runtime.spawn(async move {
        while let Ok(link) = endpoint.accept().await {
            tokio::spawn(refuse_requests(link));
        }
    });
    double
}

/// Waits until the hostile text appears in what `read` returns, and checks that only its harmless part has arrived.
fn assert_arrives_clean(place: &str, read: impl Fn() -> String) {
    let output = eventually(LONG, &format!("the other site's text in {place}"), || {
        let output = read();
        if output.contains("béé") { Ok(output) } else { Err(output) }
    });
    // JSON and the command line escape control characters, but a script that reads the JSON would get them back.
    let has_escapes = [r"\u001b", r"\u0000", r"\u{"].into_iter().any(|escape| output.contains(escape));
    let has_controls = output.contains(|letter: char| letter.is_control() && letter != '\n');
    assert!(!has_escapes && !has_controls, "control characters in {place}: {output:?}");
    assert!(!output.contains(&"é".repeat(4096 / "é".len())), "the text in {place} was not cut");
    assert!(output.contains("a[2J"), "the start of the text is missing in {place}: {output}");
}

#[test]
#[allow(clippy::zombie_processes, reason = "the notifier ends with its host")]
fn peer_text_is_sanitized_in_command_output_and_the_notify_hook() {
    let r = cluster("R", &["r1"]).start();
    let p = cluster("P", &["p1"]).start();
    pair_and_enable(&p, &r);
    let (r1, p1) = (r.first(), p.first());
    p1.cli(["settings", "set", "notify_after=2s"]);
    VmFolder::new("web").disk("vda", 1 << 20, 1).create_in(&p1.vm_path()).unwrap();
    eventually(SOON, "the VM to be found", || p1.try_cli(["vm", "show", "web"]).is_ok_and(|vm| vm["fault"].is_null()));
    p1.cli(["vm", "enable", "web", "--to", r.cap(), "--timeout", "120s"]);

    let _hostile_site = replace_agent(r1, p1);
    let check_command = |line: &str| {
        for line in [format!("{line} -o json"), line.to_owned()] {
            assert_arrives_clean(&line, || p1.call(line.split(' ')).stdout);
        }
    };
    // Other findings show only an excerpt. The sender's error has the whole text, so only the decoder cleans it.
    assert_arrives_clean("the sender's error", || {
        let report: serde_json::Value =
            serde_json::from_str(&p1.call(["doctor", "-o", "json"]).stdout).unwrap_or_default();
        let findings = report["findings"].as_array().into_iter().flatten();
        findings.filter(|finding| finding["code"] == "cannot_send").map(ToString::to_string).collect()
    });
    check_command("doctor");
    check_command("status");

    let hook = p.folder().join("hook");
    let script = r#"printf '%s\n' "$1" "$LANDFALL_NOTICE" >>"$0.environment"; cat >>"$0.input""#;
    fs::write(&hook, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&hook, fs::Permissions::from_mode(0o755)).unwrap();
    let mut notify = Command::new(LANDFALL);
    notify.args(["notify", "--hook"]).arg(&hook).arg("--socket").arg(p1.socket());
    drop(notify.envs([p1.family().variable()]).stdout(Stdio::null()).spawn().unwrap());
    for file in ["hook.environment", "hook.input"] {
        assert_arrives_clean(file, || fs::read_to_string(p.folder().join(file)).unwrap_or_default());
    }

    // The event `replica_left` quotes the other site's error.
    p1.cli(["vm", "disable", "web"]);
    check_command("event tail --recent 1000 --no-follow");
}
