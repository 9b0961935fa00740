//! Tests the ownership and permissions of the socket file.

use std::os::unix::net::UnixListener as StdListener;

use landfall_proto::Class;

use super::*;

#[tokio::test]
async fn socket_has_mode_0600_and_is_removed_on_shutdown() {
    let served = TestServer::start();
    assert_eq!(mode(&served.socket), 0o600);
    assert_eq!(served.ask("GET", "/v1/broker", "").await.0, 200);
    let socket = served.stop().await;
    assert!(!socket.exists());
}

#[tokio::test]
async fn missing_socket_directory_is_created_with_mode_0700() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("run/landfall.sock");
    let socket = LocalSocket::bind(&path).unwrap();
    assert_eq!((mode(path.parent().unwrap()), socket.path()), (0o700, path.as_path()));
}

#[tokio::test]
async fn stale_socket_file_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("landfall.sock");
    // Leave a stale socket file, as a killed agent does.
    drop(StdListener::bind(&path).unwrap());
    assert!(UnixStream::connect(&path).await.is_err());
    let socket = LocalSocket::bind(&path).unwrap();
    let (fake, (stop, stopped)) = (Arc::new(Fake::default()), oneshot::channel::<()>());
    let server = tokio::spawn(serve(socket, fake, async { drop(stopped.await) }));
    let mut stream = UnixStream::connect(&path).await.unwrap();
    assert_eq!(within_deadline(exchange(&mut stream, "GET", "/v1/broker", "")).await.0, 200);
    drop(stop);
    within_deadline(server).await.unwrap();
}

#[tokio::test]
async fn bind_fails_while_another_agent_uses_the_socket() {
    let served = TestServer::start();
    let refusal = LocalSocket::bind(&served.socket).unwrap_err();
    assert_eq!((refusal.class, refusal.code.as_str()), (Class::Refused, "socket_in_use"));
    assert!(refusal.message.contains(served.socket.to_str().unwrap()), "{refusal}");
    assert_eq!(served.ask("GET", "/v1/broker", "").await.0, 200, "the live one still answers");
    let socket = served.stop().await;
    LocalSocket::bind(&socket).expect("free once its agent is gone");
}

#[tokio::test]
async fn bind_does_not_replace_another_programs_socket_or_a_regular_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("landfall.sock");
    let foreign = StdListener::bind(&path).unwrap();
    assert_eq!(LocalSocket::bind(&path).unwrap_err().code, "socket_in_use");
    drop(foreign);
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "somebody's notes").unwrap();
    assert_eq!(LocalSocket::bind(&path).unwrap_err().code, "not_a_socket");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "somebody's notes");
}

#[tokio::test]
async fn overlong_socket_path_is_rejected_with_the_length_limit() {
    let refusal = LocalSocket::bind(Path::new(&format!("/tmp/{}", "x".repeat(200)))).unwrap_err();
    assert_eq!((refusal.class, refusal.field.as_deref()), (Class::Usage, Some("socket")));
    assert!(refusal.remedy.unwrap().contains("107"));
}

#[tokio::test]
async fn dropping_socket_does_not_unlink_its_replacement() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("landfall.sock");
    let socket = LocalSocket::bind(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let _other = StdListener::bind(&path).unwrap();
    drop(socket);
    assert!(path.exists());
}
