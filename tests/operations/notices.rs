//! Notifications from a site of three hosts, each of which runs `landfall notify`.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use landfall_api::shapes::doctor::Problem;
use landfall_decide::operations::notice::AlertUpdate;
use landfall_decide::operations::notice_text::{Origin, alert_notice};
use landfall_kit::process::{Node, eventually};

use crate::stage::{LANDFALL, LONG, R_CAP, WORK, replicated};

#[test]
#[allow(clippy::zombie_processes, reason = "they end with their hosts")]
fn unreachable_site_triggers_one_alert_mail_with_a_fix_and_another_mail_on_recovery() {
    let (r, p, _) = replicated(&["r1", "r2", "r3"]);
    let (r1, sendmail) = (r.first(), r.folder().join("sendmail"));
    fs::write(&sendmail, "#!/bin/sh\n/bin/cat >>\"$0.box\"\n").unwrap();
    fs::set_permissions(&sendmail, fs::Permissions::from_mode(0o755)).unwrap();
    let notify = |node: &Node, hook: &str| {
        let mut command = Command::new(LANDFALL);
        command.args(["notify", "--hook", hook, "--socket"]).arg(node.socket()).stdout(Stdio::null());
        command.env("PATH", r.folder()).envs([node.family().variable()]);
        command
    };
    let mails =
        |words: &str| fs::read_to_string(r.folder().join("sendmail.box")).unwrap_or_default().matches(words).count();
    let test_hook = |hook| notify(r1, hook).arg("--test").status().unwrap().success();
    assert_eq!([test_hook("/none"), test_hook("/bin/false"), test_hook("/bin/true")], [true, false, true]);
    assert_eq!(mails("To: root\n"), 1, "root gets only the alerts that have no other recipient");
    assert_eq!(r1.try_cli(["settings", "set", "notify_mail=-oQ/tmp"]).unwrap_err().exit, 2);
    r1.cli(["settings", "set", "notify_mail=a@example.com; b@example.com", "notify_after=2s", "--wait"]);
    assert!(
        test_hook("/none")
            && mails("To: a@example.com, b@example.com\nSubject: [Cluster-R] test notification from r1\n") == 1
    );

    p.first().lose();
    for node in r.nodes() {
        eventually(LONG, "each host to detect the loss of the site", || {
            node.cli(["peer", "list"])[0]["silent_since"].is_string()
        });
    }
    r.nodes().iter().for_each(|node| drop(notify(node, "/none").spawn().unwrap()));
    let command = format!("`landfall failover unplanned {WORK} --wait`");
    eventually(LONG, "the mail", || mails(&command) > 0 && mails(R_CAP) > 0);

    // The next leader can learn only from the committed record which alerts to resolve.
    let owner = r.owner_seen_by("r1").unwrap();
    eventually(LONG, "the record", || r.node(&owner).events().iter().any(|event| event["kind"] == "notified"));
    r1.cli(["broker", "move", if owner == "r1" { "r2" } else { "r1" }]);
    p.first().start();
    eventually(LONG, "the notice that it has ended", || mails("the alert primary_silent is resolved") > 0);
    assert_eq!(mails(&command), 1);

    ["r2", "r3"].iter().for_each(|node| r.node(node).lose());
    eventually(LONG, "the last host to speak for itself", || mails("1 of 3 voting hosts are reachable") > 0);
}

#[test]
#[allow(clippy::zombie_processes, reason = "it ends with its host")]
fn failing_notification_hook_is_reported_and_retried_without_resending_mail() {
    let (r, p, _) = replicated(&["r1"]);
    let r1 = r.first();
    let hook = "#!/bin/sh\n[ -e \"$0.works\" ] && echo \"$LANDFALL_KIND $LANDFALL_VERDICT $1\" >>\"$0.box\"\n";
    for (name, script) in [("sendmail", "#!/bin/sh\n/bin/cat >>\"$0.box\"\n"), ("hook", hook)] {
        fs::write(r.folder().join(name), script).unwrap();
        fs::set_permissions(r.folder().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let inbox = |name: &str| fs::read_to_string(r.folder().join(name)).unwrap_or_default();
    let doctor = |part: &str| {
        serde_json::from_str::<serde_json::Value>(&r1.call(["doctor", "-o", "json"]).stdout).unwrap()[part].to_string()
    };
    assert!(doctor("advice").contains("no_recipient") && !doctor("findings").contains("no_recipient"));
    r1.cli(["settings", "set", "notify_mail=a@example.com", "notify_after=2s", "--wait"]);
    assert!(!doctor("advice").contains("no_recipient"));

    p.first().lose();
    let mut notify = Command::new(LANDFALL);
    notify.args(["notify", "--hook"]).arg(r.folder().join("hook")).arg("--socket").arg(r1.socket());
    notify.env("PATH", r.folder()).envs([r1.family().variable()]).stdout(Stdio::null());
    drop(notify.spawn().unwrap());
    eventually(LONG, "the mail", || inbox("sendmail.box").contains("unreachable"));
    eventually(LONG, "the finding", || doctor("findings").contains("delivery_failed"));
    assert!(r1.events().iter().any(|event| event["kind"] == "delivery_failed"));
    assert!(r1.call(["metrics"]).stdout.contains("landfall_delivery_failed{channel=\"hook\"} 1"));

    fs::write(r.folder().join("hook.works"), "").unwrap();
    eventually(LONG, "the retry", || inbox("hook.box").contains("alert "));
    eventually(LONG, "the end of the finding", || !doctor("findings").contains("delivery_failed"));

    assert!(!inbox("hook.box").contains("heartbeat"));
    r1.cli(["settings", "set", "heartbeat=1m"]);
    eventually(LONG, "a heartbeat", || inbox("hook.box").contains("] heartbeat: "));
    assert!(!inbox("sendmail.box").contains("] heartbeat: "));
}

#[test]
#[allow(clippy::zombie_processes, reason = "it ends with its host")]
fn alerts_without_a_recipient_go_to_root_and_doctor_says_so() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, sendmail) = (r.first(), r.folder().join("sendmail"));
    fs::write(&sendmail, "#!/bin/sh\n/bin/cat >>\"$0.box\"\n").unwrap();
    fs::set_permissions(&sendmail, fs::Permissions::from_mode(0o755)).unwrap();
    let advises = |words: &str| r1.call(["doctor", "-o", "json"]).stdout.contains(words);
    assert!(advises("nobody receives this site's alerts"));
    r1.cli(["settings", "set", "notify_after=2s"]);

    let mut notify = Command::new(LANDFALL);
    notify.args(["notify", "--hook", "/none", "--socket"]).arg(r1.socket()).stdout(Stdio::null());
    drop(notify.env("PATH", r.folder()).envs([r1.family().variable()]).spawn().unwrap());
    eventually(LONG, "the advice", || advises("only root receives this site's alerts"));
    let inbox = || fs::read_to_string(r.folder().join("sendmail.box")).unwrap_or_default();

    // As the web interface asks for it.
    let (body, mut agent) = (r#"{"test":true,"queue":true}"#, UnixStream::connect(r1.socket()).unwrap());
    let headers = format!("host: localhost\r\ncontent-type: application/json\r\ncontent-length: {}", body.len());
    write!(agent, "POST /v1/notices HTTP/1.1\r\n{headers}\r\n\r\n{body}").unwrap();
    eventually(LONG, "the test alert", || inbox().contains("test notification from r1"));

    p.first().lose();
    eventually(LONG, "the mail", || inbox().starts_with("To: root\n") && inbox().contains("unreachable"));
    assert_eq!(inbox().matches("test notification").count(), 1);
}

/// Answers one request like an ntfy server with default settings, and returns its body.
fn serve_like_ntfy(listener: &TcpListener) -> String {
    let mut stream = BufReader::new(listener.accept().unwrap().0);
    let headers: Vec<String> = (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let length = headers.iter().find_map(|line| line.strip_prefix("Content-Length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    stream.read_exact(&mut body).unwrap();
    let status = if body.len() < 4096 { "200 OK" } else { "400 Bad Request" };
    write!(stream.get_mut(), "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").unwrap();
    String::from_utf8(body).unwrap()
}

#[test]
fn example_hook_delivers_an_alert_about_500_vms_to_ntfy() {
    if Command::new("curl").arg("--version").output().is_err() {
        eprintln!("skipped: curl is not installed");
        return;
    }
    let finding = |code: &str, about: &str| {
        Problem::critical(
            code,
            about,
            "the primary site is unreachable. ".repeat(5),
            "run `landfall site failover home`",
        )
    };
    let vms: std::collections::BTreeSet<String> = (0..500).map(|number| format!("server-{number}")).collect();
    let mut open = vec![finding("peer_silent", "home")];
    open.extend(vms.iter().map(|vm| finding("primary_silent", vm)));
    let origin = Origin { cluster: "away".into(), node: "r1".into() };
    let notice = alert_notice(&origin, AlertUpdate { new: open.len(), open, resolved: Vec::new() }, &vms);

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let example = include_str!("../../packaging/files/usr/share/doc/landfall/examples/notify")
        .replace("https://ntfy.example.com", &address)
        .replace("https://heartbeat.example.com", &address);
    let server = std::thread::spawn(move || [serve_like_ntfy(&listener), serve_like_ntfy(&listener)]);
    for kind in ["alert", "heartbeat"] {
        let mut hook = Command::new("sh");
        hook.args(["-c", example.as_str(), "notify", notice.subject.as_str()]).env("no_proxy", "127.0.0.1");
        hook.env("LANDFALL_KIND", kind).env("LANDFALL_VERDICT", "not_ready").stdin(Stdio::piped());
        let mut child = hook.spawn().unwrap();
        _ = child.stdin.take().unwrap().write_all(notice.text.as_bytes());
        assert!(child.wait().unwrap().success(), "{kind}");
    }
    let [alert, heartbeat] = server.join().unwrap();
    assert!(alert.starts_with("home (500 VMs): "), "{alert}");
    assert_eq!(heartbeat, "not_ready");
}
