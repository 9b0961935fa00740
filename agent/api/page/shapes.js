// The shapes that the page reads, from docs/openapi.json. tests/operations generates the module "Api", and checks the page against it.

/** @import * as Api from "Api" */

/** One that the page makes has no code. @typedef {Pick<Api.ErrorBody, "message"> & Partial<Api.ErrorBody>} Refusal */
/** So has an event that it makes no time. @typedef {Pick<Api.Event, "message" | "severity"> & Partial<Api.Event>} AgentEvent */
/** @typedef {Api.LossIfDied} LossIfDied */
/** @typedef {Api.NextStep} NextStep */
/** @typedef {Api.ClusterStatus} Cluster */
/** @typedef {Api.PeerStatus} Peer */
/** @typedef {Api.DoctorReport["findings"][number]} Finding */
/** @typedef {Api.DoctorReport} Doctor */
/** @typedef {Api.VmStatus} Vm */
/** @typedef {Api.VmDetail} VmDetail */
/** @typedef {Api.FailoverStatus} FailoverStatus */
/** @typedef {Api.FailoverPlan} FailoverPlan */
/** @typedef {Api.PointStatus} Point */
/** @typedef {Api.HistorySample} Sample */
/** @typedef {Api.TrailStatus} Trail */
/** @typedef {Api.GuestFiles} GuestFiles */
/** @typedef {Api.Screenshot} Screenshot */
/** @typedef {Api.Addresses} Addresses */
/** @typedef {Api.NetworkStatus} Network */
/** @typedef {Api.RunVmStatus} RunVm */
/** @typedef {Api.NodeMemory} NodeMemory */
/** @typedef {Api.RunStatus} Run */
/** @typedef {Api.SiteStep} SiteStep */
/** @typedef {Api.SitePeer} SitePeer */
/** @typedef {Api.UnprotectedVm} UnprotectedVm */
/** @typedef {Api.Readiness} Readiness */
/** @typedef {Api.SiteOverview} Site */
/** @typedef {Api.SiteProtected} Protected */
/** @typedef {Api.Settings} Settings */
/** @typedef {Api.SettingsRevision} Revision */

/** The agent's last answers; each is missing until it has come. @typedef {{cluster?: Cluster, peers?: Peer[], vms?: Vm[], doctor?: Doctor, site?: Site}} Known */

export {};
