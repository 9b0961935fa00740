//! What the sources of this repository keep to, beyond what the compiler and clippy see.
//!
//! Each rule is a function of the files, with a test of its own that plants a breach. Files that do not exist yet break no
//! rule.

mod codes;
mod imports;
mod limits;
mod metrics;
mod pages;
mod replica_folder;
mod replicas;
mod rules;
mod tree;

use tree::{Tree, Trespass};

/// Fails with every breach at once, one a line.
#[track_caller]
fn hold(breaches: &[Trespass]) {
    let lines: Vec<String> = breaches.iter().map(Trespass::to_string).collect();
    assert!(lines.is_empty(), "\n{}\n", lines.join("\n"));
}

/// A tree with one file.
fn planted(path: &str, text: &str) -> Tree {
    Tree::of([(path, text)])
}

#[test]
fn crates_import_only_lower_layers() {
    hold(&rules::imports(&Tree::here()));
    assert_eq!(rules::imports(&planted("proto/src/a.rs", "use landfall_store::kv;")).len(), 1);
    assert_eq!(rules::imports(&planted("store/src/a.rs", "fn f() { landfall_agent::run() }")).len(), 1);
    assert_eq!(
        rules::imports(&planted("store/Cargo.toml", "[dependencies]\nlandfall-agent.workspace = true")).len(),
        1
    );
    assert_eq!(rules::imports(&planted("agent/src/a.rs", "use landfall_kit::sim;")).len(), 1);
    assert!(rules::imports(&planted("agent/src/a.rs", "use landfall_store::kv;")).is_empty());
}

#[test]
fn agent_modules_import_only_lower_modules() {
    hold(&rules::agent_order(&Tree::here()));
    let breaches = |path, text| rules::agent_order(&planted(path, text)).len();
    for text in [
        "use crate::send::Senders;",
        "use crate::{\n    decide::{a, b},\n    send,\n};",
        "fn f() { crate::Agent::new() }",
        "use super::super::serve;",
    ] {
        assert_eq!(breaches("agent/src/replica_host/a.rs", text), 1, "{text}");
    }
    assert_eq!(
        breaches("agent/src/replica_host/a.rs", "use crate::node::{send, Node}; use super::send; // crate::send"),
        0
    );
    assert_eq!(breaches("agent/src/unlisted/a.rs", ""), 1);
}

#[test]
fn replication_sender_modules_import_only_lower_layers() {
    hold(&rules::send_order(&Tree::here()));
    let breaches = |path, text| rules::send_order(&planted(path, text)).len();
    assert_eq!(breaches("agent/src/send/spool/a.rs", "use crate::send::transport::Transport;"), 1);
    assert_eq!(breaches("agent/src/send/spool/mod.rs", "use super::schedule::Sender;"), 1);
    assert_eq!(breaches("agent/src/send/spool/a.rs", "use crate::{node::Node, send::statistics::Reporter};"), 0);
    assert_eq!(breaches("agent/src/send/unlisted.rs", ""), 1);
}

#[test]
fn parts_of_the_committed_state_import_only_lower_layers() {
    hold(&rules::state_order(&Tree::here()));
    let breaches = |path, text| rules::state_order(&planted(path, text)).len();
    assert_eq!(breaches("store/src/state/peers/a.rs", "use crate::state::vms::record::Vms;"), 1);
    assert_eq!(breaches("store/src/state/vms/origin/a.rs", "use crate::state::State;"), 1);
    assert_eq!(breaches("store/src/state/vms/history/a.rs", "use crate::state::vms::operation::a;"), 1);
    assert_eq!(breaches("store/src/state/vms/operation/a.rs", "use crate::state::runs::Runs;"), 0);
}

#[test]
fn vm_operation_modules_import_only_lower_layers() {
    hold(&rules::vms_order(&Tree::here()));
    let breaches = |path, text| rules::vms_order(&planted(path, text)).len();
    assert_eq!(breaches("agent/src/vms/status/a.rs", "use crate::vms::actions::verification;"), 1);
    assert_eq!(breaches("agent/src/vms/peer/mod.rs", "use super::status::show;"), 1);
    assert_eq!(breaches("agent/src/vms/status/a.rs", "use crate::vms::census::resolve;"), 0);
    assert_eq!(breaches("agent/src/vms/unlisted.rs", ""), 1);
}

#[test]
fn failover_modules_import_only_lower_layers() {
    hold(&rules::failover_order(&Tree::here()));
    let breaches = |path, text| rules::failover_order(&planted(path, text)).len();
    assert_eq!(breaches("agent/src/failover/hosts/a.rs", "use crate::failover::failed_over::FailedOverVms;"), 1);
    assert_eq!(breaches("agent/src/failover/cleanup/a.rs", "use crate::failover::Failover;"), 1);
    assert_eq!(breaches("agent/src/failover/context/mod.rs", "use super::hosts::LocalVms;"), 1);
    assert_eq!(breaches("agent/src/failover/hosts/a.rs", "use crate::failover::context::VmTasks;"), 0);
    assert_eq!(breaches("agent/src/failover/unlisted.rs", ""), 1);
}

#[test]
fn failover_module_adds_no_methods_to_a_type_of_another_failover_module() {
    hold(&rules::failover_extensions(&Tree::here()));
    let breaches = |path| {
        let files = [("agent/src/failover/hosts/mod.rs", "pub struct LocalVms {"), (path, "impl LocalVms {")];
        rules::failover_extensions(&Tree::of(files)).len()
    };
    assert_eq!(breaches("agent/src/failover/failed_over/a.rs"), 1);
    assert_eq!(breaches("agent/src/failover/hosts/a.rs"), 0);
}

#[test]
fn only_programs_that_start_a_hypervisor_backend_import_its_implementation() {
    hold(&rules::vm_services(&Tree::here()));
    let breaches = |path, text| rules::vm_services(&planted(path, text)).len();
    assert_eq!(breaches("agent/src/replica_host/a.rs", "use landfall_vm::libvirt::has_disk;"), 1);
    assert_eq!(breaches("agent/vm/src/libvirt/a.rs", "use crate::directory::HOLD_MAX;"), 1);
    assert_eq!(breaches("agent/vm/src/directory/a.rs", "use super::super::libvirt;"), 1);
    assert_eq!(breaches("agent/vm/src/libvirt/a.rs", "use crate::libvirt::virsh;"), 0);
}

#[test]
fn cli_modules_have_no_import_cycles() {
    hold(&rules::cli_circles(&Tree::here()));
    let with = |vm| {
        let command = ("agent/cli/src/command.rs", "use crate::noun::Noun;");
        let noun = ("agent/cli/src/noun/mod.rs", "mod vm;\npub struct Noun(vm::Verb);");
        rules::cli_circles(&Tree::of([command, noun, ("agent/cli/src/noun/vm.rs", vm), ("agent/cli/src/text.rs", "")]))
    };
    assert_eq!(with("use crate::command::Context;").len(), 3);
    assert_eq!(with("use super::Noun;").len(), 2);
    assert!(with("use crate::text::Table;").is_empty());
}

#[test]
fn no_source_file_is_longer_than_1000_lines_without_its_tests() {
    hold(&rules::lengths(&Tree::here()));
    let long = "//! A file.\n".repeat(1001);
    assert_eq!(rules::lengths(&planted("agent/src/a.rs", &long)).len(), 1);
    assert!(rules::lengths(&planted("agent/tests/a.rs", &long)).is_empty());
    let tested = format!("{}#[cfg(test)]\nmod tests {{\n{long}}}\n", "//! A file.\n".repeat(999));
    assert!(rules::lengths(&planted("agent/src/a.rs", &tested)).is_empty());
}

#[test]
fn no_folder_of_the_product_has_more_than_25_source_files() {
    hold(&rules::folder_sizes(&Tree::here()));
    let breaches = |last: &str| {
        let paths: [String; 26] =
            std::array::from_fn(|n| if n < 25 { format!("agent/src/a{n}.rs") } else { last.to_owned() });
        rules::folder_sizes(&Tree::of(paths.each_ref().map(|path| (path.as_str(), "")))).len()
    };
    assert_eq!(breaches("agent/src/b.rs"), 1);
    assert_eq!(breaches("agent/src/b_tests.rs"), 0);
    assert_eq!(breaches("agent/src/b/mod.rs"), 0);
}

#[test]
fn sources_contain_no_markers_of_unfinished_work() {
    hold(&rules::unfinished(&Tree::here()));
    for mark in ["TO\u{44}O", "FIX\u{4d}E", "unimple\u{6d}ented!()", "to\u{64}o!()"] {
        assert_eq!(rules::unfinished(&planted("agent/src/a.rs", mark)).len(), 1, "{mark}");
    }
}

#[test]
fn decision_logic_crate_uses_no_clock_io_tasks_or_hash_maps() {
    hold(&rules::decisions(&Tree::here()));
    for word in
        ["tokio::spawn(f)", "use std::time::Instant;", "HashMap::new()", "std::fs::read(p)", "SystemTime::now()"]
    {
        assert_eq!(rules::decisions(&planted("agent/decide/src/a.rs", word)).len(), 1, "{word}");
    }
    assert!(rules::decisions(&planted("agent/src/send/a.rs", "use tokio::spawn;")).is_empty());
    assert!(rules::decisions(&planted("agent/decide/src/a.rs", "// no tokio here")).is_empty());
}

#[test]
fn wrapped_dependencies_are_used_only_in_their_wrapper_modules() {
    hold(&rules::single_places(&Tree::here()));
    assert_eq!(rules::single_places(&planted("store/src/state/a.rs", "use openraft::Raft;")).len(), 1);
    assert_eq!(rules::single_places(&planted("agent/src/a.rs", "bincode::serde::encode()")).len(), 1);
    assert!(rules::single_places(&planted("store/src/consensus/a.rs", "use openraft::Raft;")).is_empty());
    assert!(rules::single_places(&planted("proto/src/codec.rs", "use bincode::config;")).is_empty());
}

#[test]
fn agent_source_code_never_holds_a_tokio_watch_channel_borrow() {
    hold(&rules::watch_guards(&Tree::here()));
    let breaches = |text| rules::watch_guards(&planted("agent/src/a.rs", text)).len();
    assert_eq!(breaches("let both = (states.borrow_and_update().clone(), node.state());"), 1);
    assert_eq!(breaches("let view = node.view.borrow();"), 1);
    assert_eq!(breaches("let view = node.view.latest();"), 0);
}

#[test]
fn only_one_source_file_writes_qcow2() {
    hold(&rules::qcow2_writers(&Tree::here()));
    let writer = "use imago::FormatCreateBuilder;";
    let two =
        Tree::of([("agent/src/a.rs", writer), ("agent/src/b.rs", writer), ("agent/src/c.rs", "use imago::Mapping;")]);
    assert_eq!(rules::qcow2_writers(&two).len(), 2);
    assert!(rules::qcow2_writers(&planted("agent/src/a.rs", writer)).is_empty());
}

#[test]
fn no_file_contains_a_path_on_a_developers_machine() {
    hold(&rules::machine_paths(&Tree::here()));
    assert_eq!(rules::machine_paths(&planted("README.md", concat!("see /wo", "rk/notes"))).len(), 1);
    assert_eq!(rules::machine_paths(&planted("a.rs", concat!("\"/ho", "me/me\""))).len(), 1);
    assert!(rules::machine_paths(&planted("a.rs", "join(\"net/work/x\")")).is_empty());
}

#[test]
fn readme_states_the_rust_version_of_the_workspace() {
    hold(&rules::rust_version(&Tree::here()));
    let manifest = ("Cargo.toml", "rust-version = \"1.89\"");
    assert_eq!(rules::rust_version(&Tree::of([manifest, ("README.md", "Needs Rust 1.88.")])).len(), 1);
    assert_eq!(rules::rust_version(&Tree::of([manifest, ("README.md", "Needs Rust.")])).len(), 1);
    assert!(
        rules::rust_version(&Tree::of([manifest, ("README.md", "Needs Rust (rustup, 1.89 or later).")])).is_empty()
    );
}

#[test]
fn every_package_inherits_workspace_lints_and_every_allow_has_a_reason() {
    hold(&rules::lints(&Tree::here()));
    assert_eq!(rules::lints(&planted("store/Cargo.toml", "[package]\nname = \"x\"")).len(), 1);
    assert_eq!(rules::lints(&planted("store/src/a.rs", "#[allow(clippy::panic)]\nfn f() {}")).len(), 1);
    assert!(rules::lints(&planted("a/src/b.rs", "#![allow(\n  clippy::panic,\n  reason = \"r\"\n)]")).is_empty());
    assert_eq!(rules::lints(&planted("clippy.toml", "too-many-lines-threshold = 100")).len(), 1);
}

#[test]
fn every_module_has_a_doc_comment_and_a_specific_name() {
    hold(&rules::modules(&Tree::here()));
    assert_eq!(rules::modules(&planted("agent/src/ut\u{69}l.rs", "//! Things.")).len(), 1);
    assert_eq!(rules::modules(&planted("agent/src/a.rs", "fn f() {}")).len(), 1);
    assert_eq!(rules::modules(&planted("agent/src/a_test.rs", "//! A.")).len(), 1);
    assert!(rules::modules(&planted("agent/src/a.rs", "//! A.\nfn f() {}")).is_empty());
}

#[test]
fn only_the_cluster_state_code_reads_the_failover_tables_directly() {
    hold(&rules::failover_tables(&Tree::here()));
    assert_eq!(rules::failover_tables(&planted("agent/src/a.rs", "state.failovers.get(&vm)")).len(), 1);
    assert!(rules::failover_tables(&planted("agent/src/a.rs", "primary.rivals.is_empty()")).is_empty());
}

#[test]
fn no_code_branches_on_the_text_of_a_message() {
    hold(&rules::decisions_by_text(&Tree::here()));
    assert_eq!(rules::decisions_by_text(&planted("agent/src/a.rs", "note.message.starts_with(DISK)")).len(), 1);
    assert_eq!(rules::decisions_by_text(&planted("agent/api/page/a.js", "one.remedy?.includes('x')")).len(), 1);
}

#[test]
fn error_code_reference_page_is_up_to_date() {
    let tree = Tree::here();
    let page = codes::page(&tree);
    if std::env::var_os("LANDFALL_WRITE_DOCS").is_some() {
        std::fs::write(codes::PAGE, &page).unwrap();
    }
    assert!(
        tree.text(codes::PAGE) == Some(&page),
        "{} is stale: run this test with LANDFALL_WRITE_DOCS=1",
        codes::PAGE
    );
}

#[test]
fn each_error_code_and_protocol_version_is_declared_exactly_once() {
    hold(&codes::undeclared(&Tree::here()));
    codes::declared().windows(2).for_each(|pair| assert_ne!(pair[0].word, pair[1].word));
    for text in [r#"Refusal::new(Class::Refused, "new_one", "why")"#, r#"if note.code == "typo""#, "level >= Level(7)"]
    {
        assert_eq!(codes::undeclared(&planted("agent/src/a.rs", text)).len(), 1, "{text}");
    }
}

#[test]
fn every_link_in_the_docs_points_to_an_existing_page_and_heading() {
    hold(&pages::links(&Tree::here()));
    let broken = |link| pages::links(&Tree::of([("docs/a.md", "# A VM's way"), ("docs/tasks/b.md", link)])).len();
    assert_eq!(broken("[a](../a.md#a-vms-way)"), 0);
    assert_eq!(broken("[a](a.md), [b](../a.md#way), [c](#way)"), 3);
}

#[test]
fn architecture_doc_names_only_existing_files_and_tests() {
    hold(&pages::architecture_paths(&Tree::here()));
    let missing =
        |text| pages::architecture_paths(&Tree::of([("ARCHITECTURE.md", text), ("agent/a/b.rs", "fn c() {}")])).len();
    assert_eq!(missing("`agent/a`, `agent/a/b.rs::c` and `cluster init`"), 0);
    assert_eq!(missing("`agent/b`, `agent/a/b` and `agent/a/b.rs::d`"), 3);
}

#[test]
fn manual_uses_user_terms_instead_of_code_terms() {
    hold(&pages::words(&Tree::here()));
    assert_eq!(pages::words(&planted("docs/a.md", "A node has a tick.")).len(), 2);
    assert!(pages::words(&planted("docs/a.md", "Run `landfall\nnode list`.\n```\nnode\n```")).is_empty());
}
