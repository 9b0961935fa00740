// The JSON of docs/api.md, as far as the page reads it.

/** @typedef {{code?: string, message: string, remedy?: string | null}} Refusal */
/** @typedef {{at: string, seconds: number}} LossIfDied */
/** @typedef {{need: string, sentence: string, site: string, action: string | null, alternatives: string[]}} NextStep */
/** @typedef {{cluster: string, cap: string, node: string, owner: string | null, quorate: boolean, members: {node: string, state: string, role: string}[]}} Cluster */
/** @typedef {{cluster: string, cap: string, silent_since: string | null, members: {node: string, fqdn: string}[]}} Peer */
/** @typedef {{level: string, code: string, about: string, message: string, remedy: string}} Finding */
/** @typedef {{at: string, findings: Finding[], causes: Finding[]}} Doctor */
/** @typedef {{at?: string, severity: string, message: string}} AgentEvent */

/**
 * @typedef {object} Vm
 * @property {string} uuid @property {string} name @property {string} role @property {string} phase @property {string} health
 * @property {{code: string, message: string}[]} health_details @property {NextStep | null} next
 * @property {string | null} connection_point @property {string | null} primary_host @property {string | null} replica_host
 * @property {string[]} in_sync @property {number | null} recoverable_rpo_seconds @property {LossIfDied | null} loss_if_died
 * @property {number | null} interval_seconds @property {{done_bytes: number, total_bytes: number, bytes_per_second: number} | null} copy
 * @property {number | null} order @property {number | null} port @property {string | null} proven_at
 */
/** @typedef {Vm & {fault: Refusal | null, paused_since: string | null, notes: string[]}} VmDetail */
/** @typedef {{fault: Refusal | null, next: NextStep | null}} FailoverStatus */
/** @typedef {{steps: string[], warnings: string[], blockers: Refusal[], taken_at: string | null, loss_seconds: number, loss_if_died: LossIfDied | null}} FailoverPlan */
/** @typedef {{point: number, taken_at: string, state: string, kept_at: string | null}} Point */
/** @typedef {{at: string, lag_seconds: number, bytes: number}} Sample */
/** @typedef {{run: number, started_at: string, png: string}} Screenshot */
/** @typedef {{addresses: string[], gateways: string[], dns: string[]}} Addresses */
/** @typedef {{adapters: {adapter: string, mac: string, set: Addresses}[]}} Network */

/**
 * @typedef {object} RunVm
 * @property {string} uuid @property {string} name @property {number} order @property {string} result @property {string} words
 * @property {string | null} node @property {number | null} loss_seconds @property {LossIfDied | null} loss_if_died
 * @property {string | null} proven_at @property {string[]} notes @property {Refusal | null} obstacle @property {Refusal | null} fault
 */
/** @typedef {{node: string, needed_bytes: number, offered_bytes: number}} NodeMemory */
/**
 * @typedef {object} Run
 * @property {number | null} id @property {string} goal @property {string} state @property {string} summary @property {string} begun_at
 * @property {string | null} ended_at @property {number | null} recovery_seconds @property {RunVm[]} vms @property {string[]} unprotected
 * @property {NodeMemory[]} memory @property {string[]} warnings @property {Refusal[]} blockers @property {string | null} confirm_with
 */
/** @typedef {{need: string, action: string, sentence: string}} SiteStep */
/**
 * @typedef {object} SitePeer
 * @property {string} cluster @property {string} cap @property {string | null} silent_since @property {number} sent
 * @property {number} received @property {number} failed_over @property {string[]} unprotected @property {NodeMemory[]} memory
 * @property {string[]} without_memory @property {Run | null} run @property {Run | null} drill @property {SiteStep | null} next
 */
/** @typedef {{name: string, is_exempt: boolean, fault: Refusal | null}} UnprotectedVm */
/** @typedef {{peers: SitePeer[], unprotected: UnprotectedVm[]}} Site */
/** @typedef {{protection: {to: string, frequency_seconds: number, recovery_points: number}, enabled: UnprotectedVm[], unprotected: UnprotectedVm[], warnings: string[]}} Protected */

/** @typedef {{revision: number, settings: Record<string, string | number | boolean | null>}} Settings */
/** @typedef {{revision: number, who: string, when: string, changes: {key: string}[]}} Revision */

/** The agent's last answers; each is missing until it has come. @typedef {{cluster?: Cluster, peers?: Peer[], vms?: Vm[], doctor?: Doctor, site?: Site}} Known */

export {};
