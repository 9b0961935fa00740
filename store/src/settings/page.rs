//! Generates the settings reference page from the declarations.

use std::fmt::Write;

use super::declaration::{DECLARATIONS, Declaration, Kind};

const HEAD: &str = "\
# Settings

The settings apply to the whole site: change them at any host, and every host uses them. A host that joins later uses
them too.

    landfall settings show
    landfall settings set replication_enabled=true --wait
    landfall settings set --expect 41 monitoring_interval=6h placement=random
    landfall settings history
    landfall settings watch

Several settings of one command change together or not at all. `--expect REV` refuses the change if the settings have
changed since revision REV. `--wait` returns once every live host's VM service has applied the change. An empty value
(`KEY=`) returns a setting to its default.

Times are whole numbers with a unit: `s`, `m`, `h` or `d`.

<!-- Written from the declarations in store/src/settings/declaration.rs; a test fails when the two differ. -->

| setting | values | default | in Hyper-V |
|---|---|---|---|
";

const TAIL: &str = "
## What is not a setting of the site

| in Hyper-V | in Landfall |
|---|---|
| CertificateAuthenticationPort, KerberosAuthenticationPort | `listen`, `data_listen` and `advertise` in the configuration file: every host has its own address, and clients learn all of them |
| CertificateAuthenticationPortMapping, KerberosAuthenticationPortMapping | not needed: a host announces its own ports, so nothing maps a host to a port |
| CertificateThumbprint | the site's CA: `cluster init` creates it, and each host gets its certificate when it joins |
| AllowedPrimaryServer, ReplicaStorageLocation, TrustGroup | the authorization table: `landfall authorization add` |
| DisableCertRevocationCheck | not needed: the member list cuts off a removed host immediately |
";

/// Returns true if the setting has only one possible value, or mirrors a value in Hyper-V's registry.
fn is_rarely_needed(declaration: &Declaration) -> bool {
    matches!(declaration.kind, Kind::Choice { allowed: [_], .. }) || declaration.hyper_v.ends_with("(registry)")
}

/// Returns the settings reference as Markdown. The settings that are rarely needed come last.
pub fn page() -> String {
    let mut declarations = DECLARATIONS.to_vec();
    declarations.sort_by_key(is_rarely_needed);
    let mut page = HEAD.to_owned();
    for declaration in &declarations {
        let default = declaration.default.map_or("none".to_owned(), |default| format!("`{default}`"));
        let hyper_v = if declaration.hyper_v.is_empty() { "-" } else { declaration.hyper_v };
        // Writing to a String cannot fail.
        let _ = writeln!(page, "| `{}` | {} | {default} | {hyper_v} |", declaration.key, declaration.kind.allowed());
    }
    for declaration in &declarations {
        let _ = write!(page, "\n## {}\n\n{}\n", declaration.key, declaration.prose);
    }
    page.push_str(TAIL);
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Set to anything, makes the test write the page instead of comparing it.
    const WRITE: &str = "LANDFALL_WRITE_DOCS";

    #[test]
    fn settings_documentation_matches_declarations() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/settings.md");
        if std::env::var_os(WRITE).is_some() {
            std::fs::write(path, page()).unwrap();
        }
        let on_disk = std::fs::read_to_string(path).unwrap_or_default();
        assert!(on_disk == page(), "docs/settings.md is not what the declarations say: run this test with {WRITE}=1");
    }
}
