//! Error and finding codes of the local API, together with those of the crates it depends on.

pub use landfall_vm::codes::*;

landfall_proto::declare_codes! {
    BEHIND_REPLICA = "behind_replica", Stays, "The VM's disks are older than its replica, as after its host was restored from a backup. Replication waits for `vm restore` or `vm resync`.", AlertsAtOnce;
    ALREADY_MEMBER = "already_member", Stays, "The host already belongs to a site.";
    AMBIGUOUS_NAME = "ambiguous_name", Stays, "Several VMs have that name. Specify SITE/NAME or the UUID.";
    AMBIGUOUS_PEER = "ambiguous_peer", Stays, "Several paired sites have that name, or fit the command. Specify the site's DNS name (CAP).";
    ANSWER_NOT_UNDERSTOOD = "answer_not_understood", Stays, "The command cannot parse the agent's response. Use the same version of `landfall` as the agent.";
    ANSWER_TOO_LARGE = "answer_too_large", Stays, "The agent's response exceeds the command's size limit.";
    BODY_TOO_LARGE = "body_too_large", Stays, "The size of the request body exceeds the limit.";
    BODY_TOO_SLOW = "body_too_slow", Stays, "The request body did not arrive in time. Send the request again.";
    CLAIMED_ELSEWHERE = "claimed_elsewhere", Stays, "Another site runs the VM or has failed it over.", AlertsAtOnce;
    COPIES_MISSING = "copies_missing", Stays, "The replica is stored on fewer hosts than the `copies` setting requires.";
    INVALID_PATH = "invalid_path", Stays, "A name in the request's path is not UTF-8.";
    INVALID_QUERY = "invalid_query", Stays, "The request's query parameters are invalid.";
    NO_REQUEST = "no_request", Stays, "The command could not build its request.";
    NO_RUNTIME = "no_runtime", Stays, "The program cannot start its threads.";
    NO_SUCH_ROUTE = "no_such_route", Stays, "The API has no such path.";
    NO_TOKEN = "no_token", Stays, "The request lacks the page's access token. Open the full URL that `landfall web` printed.";
    NOT_A_SOCKET = "not_a_socket", Stays, "A file that is not a socket exists at the agent's socket path. Move the file away.";
    NOT_CONFIRMED = "not_confirmed", Stays, "The command must be confirmed with `--yes` or a name. Nothing was changed.";
    PAUSED = "paused", Stays, "The replication is paused at the VM's site.";
    PORT_IN_USE = "port_in_use", Stays, "The web page's port is already in use. Choose another with `--port`.";
    RESTARTING = "restarting", Stays, "A failed-over VM is shutting down to restart on another host.";
    SOCKET_FAILED = "socket_failed", Stays, "The agent's socket cannot be created.";
    SOCKET_IN_USE = "socket_in_use", Stays, "Another agent is using the socket.";
    TIMED_OUT = "timed_out", Stays, "The command timed out while waiting. The operation continues in the background.";
    UNKNOWN_PARAMETER = "unknown_parameter", Stays, "The route has no such parameter.";
    WRONG_METHOD = "wrong_method", Stays, "The API path does not support that HTTP method.";
    ZEROES_PENDING = "zeroes_pending", Passes, "A host is still preparing for a disk of this size by hashing empty space. Wait for this one-time step to finish.";
}
