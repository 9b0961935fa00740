// Sends requests to the agent: through Cockpit if the page runs there, otherwise through `landfall web` with its token.

// tests/operations generates the module "Api" from docs/openapi.json, and checks the page against it.
/** @import {ErrorBody} from "Api" */
/** An error that the page creates has no code. @typedef {Pick<ErrorBody, "message"> & Partial<ErrorBody>} Refusal */
/** @typedef {{stream: (take: (piece: string) => void) => {then: (done: (value: unknown) => void, failed: (cause: unknown, text?: string) => void) => void}}} Request */
/** @typedef {{http: (socket: string, options: object) => {request: (options: object) => Request}}} Cockpit */

const { cockpit } = /** @type {{cockpit?: Cockpit}} */ (window);
const channel = cockpit?.http("/run/landfall/landfall.sock", { superuser: "try" });

/** Reaches only the tabs of this origin, which includes the port. An empty message asks for the token. */
const tabs = new BroadcastChannel("token");
const TAB_ANSWER_MS = 300;
/** A tab of an earlier `landfall web` must not hand out its dead token. */
let isTokenValid = false;

tabs.onmessage = ({ data }) => {
  if (!data && isTokenValid) tabs.postMessage(token());
  if (data && !token()) sessionStorage.setItem("token", data);
};

/** Moves the token out of the address, which the page needs for its views. */
export function token() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (given) {
    sessionStorage.setItem("token", given);
    history.replaceState(null, "", location.pathname);
  }
  return sessionStorage.getItem("token");
}

/** @param {string} body @param {unknown} cause @returns {Refusal} */
function refusal(body, cause) {
  try {
    const { error } = JSON.parse(body);
    if (error) return error;
  } catch {
    // The response is not from the agent.
  }
  const problem = cause instanceof Object && "problem" in cause && cause.problem;
  const access = "click “Limited access” at the top, or join the group `landfall`";
  if (problem === "access-denied") return { message: "you do not have permission to access the agent", remedy: access };
  // Cockpit's newer bridge says this of a socket that is denied, too.
  if (problem === "not-found") {
    return {
      message: "the agent is not running, or you do not have permission to access it",
      remedy: `${access}; otherwise run \`systemctl status landfall\``,
    };
  }
  const remedy = channel ? "run `systemctl status landfall` to check the agent" : "check that `landfall web` is still running";
  return { message: "the agent is not responding", remedy };
}

/**
 * Sends a request, and passes its answer on piece by piece.
 * @param {string} method @param {string} path @param {string} body @param {(piece: string) => void} take
 */
async function exchange(method, path, body, take) {
  const headers = { "Content-Type": "application/json" };
  if (channel) {
    const request = channel.request({ method, path, body, headers }).stream((/** @type {string} */ piece) => void take(piece));
    // Cockpit does not stream the body of a failure: it is a second argument, which `await` would drop.
    return new Promise((done, failed) =>
      request.then(done, (/** @type {unknown} */ cause, text = "") => {
        take(text);
        failed(cause);
      }),
    );
  }
  // A link that opens in a new tab has no token. Asking the other tabs keeps it out of links and of lasting storage.
  if (!token()) {
    tabs.postMessage("");
    await new Promise(resolve => setTimeout(resolve, TAB_ANSWER_MS));
  }
  const response = await fetch(path, { method, body: body || null, headers: { ...headers, Authorization: `Bearer ${token()}` } });
  isTokenValid = response.status !== 403;
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let piece; (piece = await reader?.read())?.value;) take(piece.value);
  if (!response.ok) throw response;
}

/**
 * Returns the response to a request of docs/api.md, or throws a Refusal.
 * @template T @param {string} path @param {object} [body] @returns {Promise<T>}
 */
export async function ask(path, method = "GET", body = undefined) {
  let text = "";
  try {
    await exchange(method, `/v1/${path}`, body ? JSON.stringify(body) : "", piece => (text += piece));
    return JSON.parse(text);
  } catch (cause) {
    throw refusal(text, cause);
  }
}
