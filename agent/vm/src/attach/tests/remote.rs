//! Tests that every method round-trips through the socket.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::admission::{Candidate, Freshness};
use landfall_proto::Class;
use landfall_proto::id::{Epoch, Root};
use landfall_proto::message::control::Consistency;
use landfall_proto::model::{DiskSpec, VmSpec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::*;
use crate::attach::{Remote, Spawn, Spawned, listen, serve, wire};
use crate::directory::tests::vm_id;
use crate::service::{FreezeMethod, Image, ImageFormat, KnownImage, VmRole, VmState};
use crate::standstill::Standstill;
use crate::vm_path::service_socket;

fn served(service: Arc<FakeService>, folder: &Path) -> Remote {
    let socket = folder.join("s.sock");
    let listener = listen(&socket).unwrap();
    tokio::spawn(serve(service, listener, std::future::pending()));
    Remote::new(socket)
}

fn spec() -> VmSpec {
    let disks = vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 1 << 40 }];
    VmSpec {
        id: vm_id(7),
        name: "Ünï \"code\"".parse().unwrap(),
        disks,
        adapters: Vec::new(),
        launch: Default::default(),
    }
}

fn fake_service() -> FakeService {
    let image = Image {
        target: "vda".parse().unwrap(),
        path: "/vms/a/disk.raw".into(),
        format: ImageFormat::Qcow2,
        bytes: 1 << 40,
    };
    let report = VmReport {
        vm: spec(),
        role: VmRole::Primary,
        state: VmState::Running,
        run: 1 << 45,
        stopped_only: true,
        images: vec![image.clone()],
        fault: Some(Refusal::new(Class::Refused, "duplicate_vm", "twice").field("uuid").remedy("remove one")),
    };
    let storage = StorageReport {
        name: "default".parse().unwrap(),
        path: "/srv".into(),
        free_bytes: 5,
        fault: Some("slow".into()),
    };
    let frozen = Frozen {
        freeze: FreezeId(9),
        method: FreezeMethod::Stopped,
        consistency: Consistency::Crash,
        images: vec![image],
        run: 4,
    };
    FakeService { vms: vec![report], storage: vec![storage], frozen: Some(frozen), ..FakeService::default() }
}

#[tokio::test]
async fn vm_service_calls_and_results_round_trip_through_the_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let service = Arc::new(fake_service());
    let remote = served(service.clone(), folder.path());
    let registration = Registration {
        vm: spec(),
        primary: "p-cap.contoso.com".parse().unwrap(),
        epoch: Epoch::from_number(1 << 50),
        folder: "/srv/x".into(),
        run: None,
    };
    remote.probe().await.unwrap();
    assert_eq!(remote.list().await.unwrap(), service.vms);
    assert_eq!(remote.storage().await.unwrap(), service.storage);
    remote.apply_settings(&SettingsView::default()).await.unwrap();
    remote.register(&registration).await.unwrap();
    remote.unregister(vm_id(7)).await.unwrap();
    remote.start(vm_id(7)).await.unwrap();
    remote.stop(vm_id(7)).await.unwrap();
    let known = [KnownImage { target: "vda".parse().unwrap(), format: ImageFormat::Raw, bytes: 512 }];
    remote.retain_formats(vm_id(7), &known).await.unwrap();
    remote.lock(vm_id(7), true).await.unwrap();
    remote.lock(vm_id(7), false).await.unwrap();
    assert_eq!(remote.freeze(vm_id(7), Duration::from_millis(1500)).await.unwrap(), service.frozen.clone().unwrap());
    assert!(remote.thaw(FreezeId(9)).await.unwrap().held);
    let terms = Terms { trusted: true, retired: Some("<domain/>".to_owned()), ..Default::default() };
    remote.register_with(&registration, &terms).await.unwrap();
    let candidate = Candidate::new(vec!["a b".to_owned()], terms.clone(), "/r".into(), Freshness::Now);
    remote.admit(vm_id(7), &candidate).await.unwrap();
    let id = vm_id(7);
    let expected = [
        "probe".to_owned(),
        "list".to_owned(),
        "storage".to_owned(),
        "apply 0 {}".to_owned(),
        format!("register {registration:?}"),
        format!("unregister {id}"),
        format!("start {id}"),
        format!("stop {id}"),
        format!("retain {id} {known:?}"),
        format!("lock {id} true"),
        format!("lock {id} false"),
        format!("freeze {id} 1500"),
        "thaw 9".to_owned(),
        format!("{terms:?}"),
        format!("register {registration:?}"),
        format!("admit {id} {candidate:?}"),
    ];
    assert_eq!(service.calls(), expected);
}

#[tokio::test]
async fn disk_snapshot_and_checkpoint_calls_round_trip_through_the_vm_service_socket() {
    let folder = tempfile::tempdir().unwrap();
    let service = Arc::new(fake_service());
    let remote = served(service.clone(), folder.path());
    let (old, new) = (Mark(Root([1; 32])), Mark(Root([2; 32])));
    assert!(remote.abilities().await.unwrap().reads_by_instants);
    let asked = Asked { application: true, ..Asked::since(Some(old)) };
    let instant = remote.instant(vm_id(7), Duration::from_secs(10), &asked).await.unwrap();
    assert_eq!(instant, service.instant(vm_id(7), Duration::from_secs(10), &asked).await.unwrap());
    assert!(remote.thaw_as(instant.id(), new, Some(old)).await.unwrap().held);
    assert_eq!(remote.notes().await.unwrap(), service.notes().await.unwrap());
    let calls = service.calls();
    assert_eq!(calls[1], calls[2]);
    assert_eq!(calls[3], format!("thaw 9 as {new:?}, keep {:?}", Some(old)));
}

#[tokio::test]
async fn vm_is_thawed_if_caller_is_cancelled_during_freeze() {
    let freezing = Arc::new(Notify::new());
    let service = Arc::new(FakeService { freezing: Some(freezing.clone()), ..fake_service() });
    let asked: Arc<dyn VmService> = service.clone();
    let sender =
        tokio::spawn(async move { Standstill::begin(&asked, vm_id(7), &[], Asked::default()).await.map(drop) });
    let called = async |what: &str| {
        while !service.calls().iter().any(|call| call.starts_with(what)) {
            tokio::task::yield_now().await;
        }
    };
    called("instant").await;
    sender.abort();
    assert!(sender.await.unwrap_err().is_cancelled());
    freezing.notify_one();
    tokio::time::timeout(Duration::from_secs(20), called("thaw 9")).await.expect("a thaw");
}

#[tokio::test]
async fn vm_service_errors_round_trip_through_the_unix_socket_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let service = Arc::new(fake_service());
    let remote = served(service.clone(), folder.path());
    for class in [Class::Failed, Class::Usage, Class::Refused, Class::NotFound, Class::Unreachable] {
        let refusal = Refusal::new(class, "some_code", "it is 'so'").field("vm").remedy("do this");
        *service.refusal.lock().unwrap() = Some(refusal.clone());
        assert_eq!(remote.start(vm_id(7)).await.unwrap_err(), refusal);
        assert_eq!(remote.list().await.unwrap_err(), refusal);
        assert_eq!(remote.freeze(vm_id(7), Duration::from_secs(1)).await.unwrap_err(), refusal);
    }
}

#[tokio::test]
async fn no_second_vm_service_is_started_if_the_running_one_cannot_reach_libvirt() {
    let folder = tempfile::tempdir().unwrap();
    let socket = service_socket(folder.path());
    std::fs::create_dir(socket.parent().unwrap()).unwrap();
    let service = Arc::new(fake_service());
    *service.refusal.lock().unwrap() = Some(Refusal::new(Class::Unreachable, "libvirt_unreachable", "it is down"));
    tokio::spawn(serve(service, listen(&socket).unwrap(), std::future::pending()));
    let spawn = Spawn { program: "/bin/false".into(), arguments: Vec::new(), path: folder.path().to_owned() };
    assert_eq!(spawn.ensure().await, Ok(Spawned::Answers));
}

/// Sends a raw request, and reads the response until it contains `end`.
async fn raw(socket: &Path, request: &str, end: &str) -> String {
    let mut stream = UnixStream::connect(socket).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    while !String::from_utf8_lossy(&answer).contains(end) {
        let read = tokio::time::timeout(Duration::from_secs(30), stream.read_buf(&mut answer)).await;
        assert!(read.unwrap().unwrap() > 0, "closed after {:?}", String::from_utf8_lossy(&answer));
    }
    String::from_utf8(answer).unwrap()
}

#[tokio::test]
async fn listing_by_vm_id_returns_only_that_vm() {
    let folder = tempfile::tempdir().unwrap();
    let mut service = fake_service();
    let wanted = service.vms.clone();
    service.vms.push(VmReport { vm: VmSpec { id: vm_id(8), ..spec() }, ..wanted[0].clone() });
    let remote = served(Arc::new(service), folder.path());
    assert_eq!(remote.list_vm(vm_id(7)).await.unwrap(), wanted);
    assert_eq!(remote.list_vm(vm_id(9)).await.unwrap(), []);
    let request = format!("GET /v1/vms?vm={} HTTP/1.1\r\nhost: x\r\n\r\n", vm_id(9));
    raw(&folder.path().join("s.sock"), &request, r#"{"vms":[]}"#).await;
}

#[tokio::test]
async fn invalid_request_gets_json_error_naming_the_problem() {
    let folder = tempfile::tempdir().unwrap();
    let _remote = served(Arc::new(fake_service()), folder.path());
    let socket = folder.path().join("s.sock");
    let request = |line: &str, body: &str| {
        format!("{line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
    };
    for (line, body, status, word) in [
        ("PUT /v1/settings", "{", "400", "invalid_body"),
        ("POST /v1/vms/nonsense/start", "", "400", "uuid"),
        ("GET /v1/vms?vm=nonsense", "", "400", "uuid"),
        ("POST /v1/freezes/x/thaw", "", "400", "freeze"),
        ("POST /v1/vms/6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001/freeze", "{\"hold_ms\":-1}", "400", "invalid_body"),
        ("GET /v1/weather", "", "404", "not_found"),
    ] {
        let answer = raw(&socket, &request(line, body), "}}").await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")) && answer.contains(word), "{line}: {answer}");
        assert!(answer.contains("\"error\""), "{line}: {answer}");
    }
}

#[tokio::test]
async fn oversized_http_body_is_rejected_before_reaching_the_vm_service() {
    let folder = tempfile::tempdir().unwrap();
    let service = Arc::new(fake_service());
    let remote = served(service.clone(), folder.path());
    let settings = [("key".to_owned(), "x".repeat(wire::BODY_MAX))].into();
    remote.apply_settings(&SettingsView { settings, ..SettingsView::default() }).await.unwrap_err();
    assert_eq!(service.calls(), Vec::<String>::new());
    remote.probe().await.unwrap();
}

#[tokio::test]
async fn missing_silent_or_garbled_vm_service_is_reported_as_unreachable() {
    let folder = tempfile::tempdir().unwrap();
    let nobody = Remote::new(folder.path().join("none.sock"));
    assert_eq!(nobody.probe().await.unwrap_err().code, "vm_service_unreachable");
    let silent = UnixListener::bind(folder.path().join("silent.sock")).unwrap();
    let refusal = Remote::new(folder.path().join("silent.sock")).list().await.unwrap_err();
    assert_eq!((refusal.code.as_str(), refusal.class), ("vm_service_unreachable", Class::Unreachable));
    assert!(refusal.message.contains("silent.sock") && refusal.is_retryable(), "{refusal}");
    drop(silent);
    let babbling = UnixListener::bind(folder.path().join("babble.sock")).unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = babbling.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nabc").await.unwrap();
        std::future::pending::<()>().await;
    });
    let refusal = Remote::new(folder.path().join("babble.sock")).list().await.unwrap_err();
    assert_eq!(refusal.code, "vm_service_unreachable");
}

#[tokio::test]
async fn route_that_an_older_vm_service_lacks_is_refused_with_advice_to_restart_it() {
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("s.sock")).unwrap();
    tokio::spawn(async move {
        // What a service answers on a route that it does not have.
        let body = r#"{"error":{"code":"not_found","message":"there is no route 'of this path'","field":"route","remedy":null}}"#;
        let answer = format!("HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        while let Ok((mut stream, _)) = listener.accept().await {
            assert!(stream.read_buf(&mut Vec::new()).await.unwrap() > 0);
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    let remote = Remote::new(folder.path().join("s.sock"));
    let refusal = remote.is_running(vm_id(7)).await.unwrap_err();
    assert_eq!((refusal.class, refusal.code.as_str()), (Class::Refused, "older_version"));
    assert!(refusal.remedy.unwrap().contains("systemctl restart landfall-vms"));
}

#[tokio::test]
async fn connection_is_reused_and_reopened_after_server_closes_it() {
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("s.sock")).unwrap();
    let (accepted, mut connections) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        // Close each connection after two responses, as a restarting service would.
        while let Ok((mut stream, _)) = listener.accept().await {
            accepted.send(()).unwrap();
            for _ in 0..2 {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    assert!(stream.read_buf(&mut request).await.unwrap() > 0, "closed by the client");
                }
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nnull").await.unwrap();
            }
        }
    });
    let remote = Remote::new(folder.path().join("s.sock"));
    for _ in 0..6 {
        remote.unregister(vm_id(7)).await.unwrap();
    }
    let mut count = 0;
    while connections.try_recv().is_ok() {
        count += 1;
    }
    assert_eq!(count, 3, "two requests a connection");
}

#[tokio::test]
async fn vm_service_socket_has_mode_0600_and_replaces_stale_file() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("s.sock");
    drop(listen(&socket).unwrap());
    let _again = listen(&socket).unwrap();
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let long = folder.path().join("x".repeat(120));
    assert!(listen(&long).unwrap_err().remedy.unwrap().contains("shorter"));
}
