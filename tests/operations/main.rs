//! Landfall as it is installed and watched: packages under systemd, metrics, notices, the terminal, the page.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod monitoring;
mod notices;
mod platforms;
#[allow(dead_code, reason = "the tests of failovers use more of it")]
#[path = "../failover/stage.rs"]
mod stage;
mod terminal;

use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::say_skipped;
use landfall_vm::config::NodeFile;
use stage::LANDFALL;

/// What `./test --all` has fetched.
const FETCHED: &str = env!("CARGO_TARGET_TMPDIR");

/// The path of a program. Reports the test as skipped if it is missing.
fn program(test: &str, name: &str) -> Option<PathBuf> {
    let found =
        std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(name)).find(|path| path.exists());
    if found.is_none() {
        say_skipped(test, &format!("it needs {name}"));
    }
    found
}

#[track_caller]
fn succeeds(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Generates a client of the API with its types, as `Api.js` and `Api.d.ts` in a new folder.
fn generated_client(test: &str) -> Option<tempfile::TempDir> {
    let generator = program(test, &format!("{FETCHED}/operations/node_modules/.bin/swagger-typescript-api"))?;
    let folder = tempfile::tempdir().unwrap();
    let options = ["generate", "--path", "docs/openapi.json", "--js", "--generate-union-enums", "--silent", "--output"];
    succeeds(Command::new(generator).args(options).arg(folder.path()));
    std::fs::write(folder.path().join("package.json"), r#"{"type": "module"}"#).unwrap();
    Some(folder)
}

#[test]
fn generated_api_client_lists_vms_and_the_web_ui_type_checks_against_it() {
    let Some(client) = generated_client("a generated client") else { return };
    let project = serde_json::json!({
        "compilerOptions": { "noEmit": true, "checkJs": true, "strict": true, "target": "es2022", "paths": { "Api": ["./Api"] } },
        "files": [concat!(env!("CARGO_MANIFEST_DIR"), "/agent/api/page/page.js")],
    });
    std::fs::write(client.path().join("tsconfig.json"), project.to_string()).unwrap();
    succeeds(Command::new(format!("{FETCHED}/operations/node_modules/.bin/tsc")).arg("--project").arg(client.path()));

    let (r, _p, _) = stage::replicated(&["r1"]);
    let mut node = Command::new("node");
    let listed = node.arg("tests/operations/client.mjs").arg(client.path().join("Api.js")).arg(r.first().socket());
    let listed = listed.output().unwrap();
    assert_eq!(String::from_utf8_lossy(&listed.stdout).trim(), stage::WORK, "{listed:?}");
}

#[test]
fn web_ui_guides_through_site_failover_and_failback() {
    let modules = format!("{FETCHED}/operations/node_modules");
    let found =
        program("the page", &format!("{modules}/playwright-core")).and_then(|_| program("the page", "chromium"));
    let Some(chromium) = found else { return };
    let mut node = Command::new("node");
    node.args(["tests/operations/page.cjs", LANDFALL]).arg(chromium).arg(format!("{FETCHED}/operations/pictures"));
    succeeds(node.env("NODE_PATH", modules));
}

#[test]
fn guest_keeps_running_through_all_operations_on_the_packages() {
    let (system, guest) = (format!("{FETCHED}/operations/system"), format!("{FETCHED}/libvirt/packages"));
    if !can_boot_boxes() || !Path::new(&system).exists() || !Path::new(&guest).exists() {
        return say_skipped(
            "the packages",
            "they need root, control groups, and the fresh system that ./test --all makes",
        );
    }
    let work = tempfile::Builder::new().prefix("landfall-boxes-").tempdir_in(FETCHED).unwrap();
    let mut script = Command::new("unshare");
    script.args(["--mount", "--net", "tests/operations/packages.sh", &system, &guest]).arg(work.path());
    succeeds(script.env("PROGRAM", packaged_program()));
}

#[test]
fn commands_of_the_tutorial_print_the_documented_output() {
    let (image, guest) = (format!("{FETCHED}/operations/hosts/root.raw"), format!("{FETCHED}/libvirt/packages"));
    if !can_boot_boxes() || !Path::new(&image).exists() || !Path::new(&guest).exists() {
        return say_skipped("the tutorial", "it needs root, control groups, and the image that ./test --slow makes");
    }
    let work = tempfile::Builder::new().prefix("landfall-boxes-").tempdir_in(FETCHED).unwrap();
    let mut script = Command::new("unshare");
    script.args(["--mount", "--net", "tests/operations/tutorial.sh", &image, &guest]).arg(work.path());
    succeeds(script.env("PROGRAM", LANDFALL));
}

fn packaged_program() -> String {
    std::env::var("LANDFALL_PACKAGED").unwrap_or_else(|_| LANDFALL.to_owned())
}

fn can_boot_boxes() -> bool {
    rustix::process::geteuid().is_root() && std::fs::read_to_string("/proc/mounts").unwrap().contains(" cgroup2 rw")
}

#[test]
fn hosts_with_own_kernels_recover_from_site_loss_under_apparmor() {
    run_on_emulated_hosts("story", "apparmor");
}

#[test]
fn hosts_with_own_kernels_recover_from_site_loss_under_selinux() {
    run_on_emulated_hosts("story", "selinux");
}

#[test]
fn hosts_with_own_kernels_track_a_volume_across_a_reboot_under_apparmor() {
    run_on_emulated_hosts("reboot", "apparmor");
}

#[test]
fn hosts_with_own_kernels_track_a_volume_across_a_reboot_under_selinux() {
    run_on_emulated_hosts("reboot", "selinux");
}

#[test]
fn hosts_with_own_kernels_keep_replicas_on_nfs() {
    run_on_emulated_hosts("nfs", "apparmor");
}

#[test]
fn hosts_with_different_cpus_keep_guest_writes_under_kvm() {
    let guest = format!("{FETCHED}/libvirt/packages");
    if !Path::new(&guest).exists() {
        return say_skipped("a guest under KVM", "it needs a kernel, which ./test --all fetches");
    }
    run_on_emulated_hosts("kvm", &guest);
}

/// Packages the program, and runs a script of `tests/operations/hosts` with `argument` as its last one.
fn run_on_emulated_hosts(script: &str, argument: &str) {
    let image = format!("{FETCHED}/operations/hosts");
    if !rustix::process::geteuid().is_root() || !Path::new(&image).join("root.raw").exists() {
        return say_skipped("hosts with their own kernels", "they need root, and the image that ./test --slow makes");
    }
    let work = tempfile::Builder::new().prefix("landfall-hosts-").tempdir_in(FETCHED).unwrap();
    let built =
        Command::new("packaging/build").env("PROGRAM", packaged_program()).env("OUT", work.path()).output().unwrap();
    assert!(built.status.success(), "{built:?}");
    let packages = String::from_utf8(built.stdout).unwrap();
    let mut story = Command::new("unshare");
    story.args(["--net", &format!("tests/operations/hosts/{script}"), &image]).arg(work.path());
    succeeds(story.args([packages.lines().next().unwrap(), argument]));
}

#[test]
fn sample_config_is_valid_with_all_keys_enabled_and_each_key_is_documented() {
    let file = Path::new("packaging/files/usr/share/doc/landfall/examples/landfall.toml");
    let (sample, manual) =
        (std::fs::read_to_string(file).unwrap(), include_str!("../../docs/reference/configuration.md"));
    let whole = sample.replace("\n#", "\n");
    assert!(NodeFile::parse(file, &sample).unwrap().metrics.is_none());
    assert!(NodeFile::parse(file, &whole).unwrap().metrics.is_some());
    for key in whole.parse::<toml::Table>().unwrap().keys() {
        assert!(manual.contains(&format!("| `{key}")), "{key}");
    }
}
