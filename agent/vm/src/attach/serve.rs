//! Serves any [`VmService`] as HTTP/JSON on a Unix socket that only the service's user can open.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path as Segment, RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::serve::Listener;
use futures_util::TryFutureExt;
use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::wire::{self, ErrorBody, FreezeBody, InstantBody, NoteList, RegisterBody, StorageList, ThawBody, VmList};
use crate::codes;
use crate::service::{FreezeId, KnownImage, VmService};
use crate::steps::HookRunner;

/// The maximum number of concurrent connections. Further clients wait.
const CONNECTIONS_MAX: usize = 64;

type Service = State<Arc<dyn VmService>>;

/// Binds `socket` with mode 0600. Replaces an existing socket, so the caller must own the path.
pub fn listen(socket: &Path) -> Result<UnixListener, Refusal> {
    let listen_error = |error: io::Error| {
        // `InvalidInput` means that the path does not fit into a socket address.
        let remedy = match error.kind() {
            io::ErrorKind::InvalidInput => "use a shorter path; Unix socket paths are limited to 107 bytes",
            _ => "make the socket's directory writable",
        };
        Refusal::new(Class::Failed, codes::CANNOT_LISTEN, format!("cannot listen on {}: {error}", socket.display()))
            .field("socket")
            .remedy(remedy)
    };
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(listen_error(error)),
        _ => {}
    }
    let listener = UnixListener::bind(socket).map_err(listen_error)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600)).map_err(listen_error)?;
    Ok(listener)
}

/// Serves requests for `service` until `stop` completes.
pub async fn serve(
    service: Arc<dyn VmService>,
    listener: UnixListener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    serve_with_hooks(service, None, listener, stop).await
}

/// Serves requests for `service` until `stop` completes, and runs hook scripts from `hooks` if given.
pub(super) async fn serve_with_hooks(
    service: Arc<dyn VmService>,
    hooks: Option<HookRunner>,
    listener: UnixListener,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Refusal> {
    let run_step = async move |State(service): Service, bytes: Bytes| {
        Reply(match (parse_body(&bytes), hooks) {
            (Ok(call), Some(hooks)) => Ok(hooks.run(&call).await),
            (Ok(call), None) => service.run_step(&call).await,
            (Err(refusal), _) => Err(refusal),
        })
    };
    let router = router().route(wire::STEP, post(run_step)).layer(DefaultBodyLimit::max(wire::BODY_MAX));
    let limited_listener = LimitedListener { listener, permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)) };
    let result = axum::serve(limited_listener, router.with_state(service)).with_graceful_shutdown(stop).await;
    result.map_err(|error| {
        Refusal::new(
            Class::Failed,
            codes::CANNOT_LISTEN,
            format!("the VM service cannot listen on its socket: {error}"),
        )
        .remedy("restart the VM service")
    })
}

/// Builds the handler of a route with a `{vm}` segment. The call gets the VM and, if it names a third parameter, the
/// JSON body.
macro_rules! on_vm {
    (|$service:ident, $vm:ident $(, $body:ident $(: $shape:ty)?)?| $call:expr) => {
        async |State($service): Service, Segment($vm): Segment<String> $(, $body: Bytes)?| {
            let answer = async {
                let $vm = $vm.parse::<VmId>()?;
                $(let $body $(: $shape)? = parse_body(&$body)?;)?
                $call.await
            };
            Reply(answer.await)
        }
    };
}

fn router() -> Router<Arc<dyn VmService>> {
    let retire = on_vm!(|service, vm, failover: String| service.retire(vm, failover.parse()?));
    let freeze = on_vm!(|service, vm, body: FreezeBody| service.freeze(vm, Duration::from_millis(body.hold_ms)));
    let instant =
        on_vm!(|service, vm, body: InstantBody| service.instant(vm, Duration::from_millis(body.hold_ms), &body.asked));
    Router::new()
        .route(wire::PROBE, post(async |State(service): Service| Reply(service.probe().await)))
        .route(wire::VMS, get(list).put(register))
        .route(wire::VM, delete(on_vm!(|service, vm| service.unregister(vm))))
        .route(wire::START, post(on_vm!(|service, vm| service.start(vm))))
        .route(wire::STOP, post(on_vm!(|service, vm| service.stop(vm))))
        .route(wire::ADMIT, post(on_vm!(|service, vm, candidate| service.admit(vm, &candidate))))
        .route(wire::FORMATS, put(on_vm!(|service, vm, images: Vec<KnownImage>| service.retain_formats(vm, &images))))
        .route(wire::SHUTDOWN, post(on_vm!(|service, vm| service.shut_down(vm))))
        .route(wire::MARKS, delete(on_vm!(|service, vm| service.forget_marks(vm))))
        .route(wire::LOCK, put(on_vm!(|service, vm| service.lock(vm, true))))
        .route(wire::LOCK, delete(on_vm!(|service, vm| service.lock(vm, false))))
        .route(wire::ADOPT, post(on_vm!(|service, vm| service.adopt(vm))))
        .route(wire::RETIRE, put(retire))
        .route(wire::FREEZE, post(freeze))
        .route(wire::ABILITIES, get(async |State(service): Service| Reply(service.abilities().await)))
        .route(wire::INSTANT, post(instant))
        .route(wire::NOTES, get(notes))
        .route(wire::OBSTACLES, get(on_vm!(|service, vm| service.obstacles(vm).map_ok(|notes| NoteList { notes }))))
        .route(wire::DISK_WAITS, get(on_vm!(|service, vm| service.disk_waits(vm))))
        .route(wire::DISK_WRITES, get(on_vm!(|service, vm| service.disk_writes(vm))))
        .route(wire::RUNNING, get(on_vm!(|service, vm| service.is_running(vm))))
        .route(wire::RELEASED, get(on_vm!(|service, vm| service.check_released(vm))))
        .route(wire::RESOURCES, get(async |State(service): Service| Reply(service.resources().await)))
        .route(wire::GUEST, post(on_vm!(|service, vm, question| service.guest(vm, &question))))
        .route(wire::NETWORK, get(on_vm!(|service, vm| service.guest_network(vm))))
        .route(wire::NETWORK, post(on_vm!(|service, vm| service.give_addresses(vm))))
        .route(wire::RESERVATION, put(on_vm!(|service, vm, reservation| service.reserve_images(vm, &reservation))))
        .route(wire::OPEN_IMAGES, put(on_vm!(|service, vm, opening| service.open_image(vm, &opening))))
        .route(wire::OPEN_IMAGES, delete(on_vm!(|service, vm| service.close_images(vm))))
        .route(wire::NEW_VM, post(on_vm!(|service, vm, new| service.define_new_vm(vm, &new))))
        .route(wire::GENERATION, put(on_vm!(|service, vm, generation| service.set_generation(vm, generation))))
        .route(wire::REPLACED_IMAGE, put(on_vm!(|service, vm, image| service.replace_image(vm, &image))))
        .route(wire::WRITE_MAP, post(on_vm!(|service, vm, asked: (_, _)| service.write_map(vm, &asked.0, &asked.1))))
        .route(wire::DISK_ORIGINS, get(on_vm!(|service, vm| service.disk_origins(vm))))
        .route(wire::BARS, get(async |State(service): Service| Reply(service.bars().await)))
        .route(wire::FILE_USES, get(async |State(service): Service| Reply(service.file_uses().await)))
        .route(wire::IMAGE_FOLDER, get(async |State(service): Service| Reply(service.image_folder().await)))
        .route(wire::FILES, post(files))
        .route(wire::THAW, post(thaw))
        .route(wire::SETTINGS, put(apply_settings))
        .route(wire::STORAGE, get(storage))
        .fallback(|| async { Reply::<()>(Err(Refusal::not_found("route", "of this path"))) })
}

/// A result that is sent as JSON. An error's class determines the HTTP status.
struct Reply<T>(Result<T, Refusal>);

impl<T: Serialize> IntoResponse for Reply<T> {
    fn into_response(self) -> Response {
        let (status, body) = match self.0 {
            Ok(value) => (StatusCode::OK, serde_json::to_vec(&value)),
            Err(refusal) => {
                let status = StatusCode::from_u16(wire::status_of(refusal.class));
                (status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), serde_json::to_vec(&ErrorBody::from(refusal)))
            }
        };
        match body {
            Ok(body) => (status, [(header::CONTENT_TYPE, "application/json")], body).into_response(),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        }
    }
}

fn parse_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(bytes).map_err(|error| {
        Refusal::new(Class::Usage, codes::INVALID_BODY, format!("invalid request body: {error}"))
            .field("body")
            .remedy("use an agent and a VM service of the same version")
    })
}

async fn list(State(service): Service, RawQuery(query): RawQuery) -> Reply<VmList> {
    let vms = match query.as_deref().and_then(|query| query.strip_prefix("vm=")) {
        Some(vm) => async { service.list_vm(vm.parse()?).await }.await,
        None => service.list().await,
    };
    Reply(vms.map(|vms| VmList { vms }))
}

async fn register(State(service): Service, bytes: Bytes) -> Reply<()> {
    match parse_body(&bytes) {
        Ok(RegisterBody { registration, terms }) => Reply(service.register_with(&registration, &terms).await),
        Err(refusal) => Reply(Err(refusal)),
    }
}

async fn files(State(service): Service, bytes: Bytes) -> impl IntoResponse {
    Reply(async { service.files(&parse_body(&bytes)?).await }.await)
}

async fn notes(State(service): Service) -> Reply<NoteList> {
    Reply(service.notes().await.map(|notes| NoteList { notes }))
}

async fn thaw(State(service): Service, Segment(freeze): Segment<String>, bytes: Bytes) -> impl IntoResponse {
    match freeze.parse() {
        Ok(number) if bytes.is_empty() => Reply(service.thaw(FreezeId(number)).await),
        Ok(number) => match parse_body::<ThawBody>(&bytes) {
            Ok(ThawBody { mark, keep }) => Reply(service.thaw_as(FreezeId(number), mark, keep).await),
            Err(refusal) => Reply(Err(refusal)),
        },
        Err(_) => Reply(Err(Refusal::invalid("freeze", &freeze, "use the ID that freeze returned"))),
    }
}

async fn apply_settings(State(service): Service, bytes: Bytes) -> Reply<()> {
    Reply(async { service.apply_settings(&parse_body(&bytes)?).await }.await)
}

async fn storage(State(service): Service) -> Reply<StorageList> {
    Reply(service.storage().await.map(|storage| StorageList { storage }))
}

/// A listener that limits the number of concurrent connections.
struct LimitedListener {
    listener: UnixListener,
    permits: Arc<Semaphore>,
}

/// A connection that holds a permit of the connection limit.
struct LimitedStream {
    stream: UnixStream,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Listener for LimitedListener {
    type Io = LimitedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        // The semaphore is never closed, so this always yields a permit.
        let permit = self.permits.clone().acquire_owned().await.ok();
        let (stream, address) = Listener::accept(&mut self.listener).await;
        (LimitedStream { stream, _permit: permit }, address)
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

impl AsyncRead for LimitedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for LimitedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
