//! The routes of [`SiteOperations`](crate::shapes::site::SiteOperations).

use axum::Router;
use axum::extract::{Extension, State};
use axum::routing::{get, patch, post, put};
use landfall_proto::Refusal;
use serde_json::{Map, Value};

use super::{Answer, Api};
use crate::server::ask::{Ask, Named, parse};
use crate::shapes::Caller;
use crate::shapes::branch::BranchExport;
use crate::shapes::point::PointRemove;
use crate::shapes::run::{RunCancel, RunStart};
use crate::shapes::site::{BootSet, PointFiles, SiteProtect};

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/v1/site", get(site_status))
        .route("/v1/site/protection", put(site_protect).delete(site_unprotect))
        .route("/v1/site/runs", post(run_begin))
        .route("/v1/site/runs/{run}", get(run_status))
        .route("/v1/site/runs/{run}/cancel", post(run_cancel))
        .route("/v1/site/runs/{run}/report", get(run_report))
        .route("/v1/vms/{vm}/boot", patch(vm_boot))
        .route("/v1/vms/{vm}/guest", get(vm_guest))
        .route("/v1/vms/{vm}/screenshot", get(vm_screenshot))
        .route("/v1/vms/{vm}/history", get(vm_history))
        .route("/v1/vms/{vm}/branches", get(vm_branches))
        .route("/v1/vms/{vm}/branches/export", post(branch_export))
        .route("/v1/vms/{vm}/points/files", post(point_files))
        .route("/v1/vms/{vm}/points/remove", post(point_remove))
}

/// Each line is an operation, with the name in its path and its body if it has them.
macro_rules! operations {
    ($($operation:ident($($name:ident)?; $($request:ident: $shape:ty)?);)*) => {$(
        async fn $operation(
            State(api): State<Api>,
            $(Named($name): Named,)?
            $(Ask($request): Ask<$shape>,)?
        ) -> Answer {
            $(let $name = $name.parse()?;)?
            api.run(|operations| async move { operations.site()?.$operation($($name,)? $($request)?).await }).await
        }
    )*};
}

operations! {
    site_status(;);
    site_protect(; request: SiteProtect);
    site_unprotect(;);
    run_status(run;);
    run_cancel(run; request: RunCancel);
    run_report(run;);
    vm_boot(vm; request: BootSet);
    vm_guest(vm;);
    vm_screenshot(vm;);
    vm_history(vm;);
    vm_branches(vm;);
    branch_export(vm; request: BranchExport);
    point_files(vm; request: PointFiles);
    point_remove(vm; request: PointRemove);
}

async fn run_begin(
    State(api): State<Api>,
    Extension(caller): Extension<Caller>,
    Ask(mut fields): Ask<Map<String, Value>>,
) -> Answer {
    // Apart, because serde's `flatten` would let unknown fields pass.
    let overcommit = fields.remove("overcommit").unwrap_or(Value::Bool(false));
    let wrong = || Refusal::invalid("overcommit", &overcommit.to_string(), "give true or false");
    let overcommit = overcommit.as_bool().ok_or_else(wrong)?;
    let start = RunStart { request: parse(Value::Object(fields).to_string().as_bytes())?, overcommit };
    api.run(|operations| async move { operations.site()?.run_start(start, caller).await }).await
}
