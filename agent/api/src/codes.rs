//! The codes of this crate's refusals and findings, and those of the crates below it.

pub use landfall_vm::codes::*;

landfall_proto::declare_codes! {
    ALREADY_MEMBER = "already_member", Stays, "The host belongs to a site already.";
    AMBIGUOUS_NAME = "ambiguous_name", Stays, "Several VMs have that name. Give the UUID.";
    AMBIGUOUS_PEER = "ambiguous_peer", Stays, "Several paired sites have that name. Give the CAP.";
    ANSWER_NOT_UNDERSTOOD = "answer_not_understood", Stays, "The command cannot read the agent's answer. Their versions differ.";
    ANSWER_TOO_LARGE = "answer_too_large", Stays, "The agent's answer is longer than the command reads.";
    BODY_TOO_LARGE = "body_too_large", Stays, "The request's body is over the limit.";
    BODY_TOO_SLOW = "body_too_slow", Stays, "The request's body did not arrive in time.";
    COPIES_MISSING = "copies_missing", Stays, "Fewer hosts have the replica than the setting `copies` asks for.";
    INVALID_PATH = "invalid_path", Stays, "A name in the request's path is not UTF-8.";
    INVALID_QUERY = "invalid_query", Stays, "The request's parameters cannot be read.";
    NO_REQUEST = "no_request", Stays, "The command could not build its request.";
    NO_RUNTIME = "no_runtime", Stays, "The program cannot start its threads.";
    NO_SUCH_ROUTE = "no_such_route", Stays, "The API has no such path.";
    NO_TOKEN = "no_token", Stays, "The request to the page lacks its token.";
    NOT_A_SOCKET = "not_a_socket", Stays, "Another kind of file is where the socket belongs.";
    NOT_CONFIRMED = "not_confirmed", Stays, "The command needs `--yes` or a name. Nothing was changed.";
    PORT_IN_USE = "port_in_use", Stays, "The page's port is taken.";
    RESTARTING = "restarting", Stays, "A failed-over VM shuts down, to start on another host.";
    SOCKET_FAILED = "socket_failed", Stays, "The agent's socket cannot be made.";
    SOCKET_IN_USE = "socket_in_use", Stays, "Another agent uses the socket.";
    TIMED_OUT = "timed_out", Stays, "The wait has ended. What was asked stands, and goes on.";
    UNKNOWN_PARAMETER = "unknown_parameter", Stays, "The route has no such parameter.";
    WRONG_METHOD = "wrong_method", Stays, "The path does not take that HTTP method.";
    ZEROES_PENDING = "zeroes_pending", Passes, "A host is still computing the hashes of empty space for so large a disk.";
}
