//! The CAP address next to a node's own addresses: removing it removes no other, and it is not used as a source
//! address.

use landfall_kit::process::{Cluster, NodeSpec, eventually};

use crate::net::{CLIENTS, Net};
use crate::stage::{ADDRESS, ADDRESS_V6};
use crate::{LANDFALL, LONG, can_run};

const NODE: &str = "s1";
const CLIENT: &str = "c1";

/// The addresses of the clients' interface, as `ip address` lists them.
fn addresses(net: &Net) -> String {
    net.ip(NODE, &["addr", "show", "dev", CLIENTS])
}

fn holds(net: &Net, address: &str) -> Result<(), String> {
    let shown = addresses(net);
    if shown.contains(&format!(" {address} ")) { Ok(()) } else { Err(shown) }
}

/// Returns the source address that the node would use to reach `to`.
fn source(net: &Net, to: &str) -> String {
    let route = net.ip(NODE, &["route", "get", to]);
    let words = route.split_whitespace().skip_while(|word| *word != "src").nth(1);
    words.unwrap_or_else(|| panic!("no source: {route}")).to_owned()
}

#[test]
fn host_keeps_its_own_address_if_the_cap_address_was_added_first() {
    if !can_run("host_keeps_its_own_address_if_the_cap_address_was_added_first") {
        return;
    }
    let net = Net::new(&[NODE, CLIENT]);
    let (own, own_v6) = (net.client_address(NODE), net.client_address_v6(NODE));
    let (client, client_v6) = (net.client_address(CLIENT), net.client_address_v6(CLIENT));
    // Debian's default: deleting the first address of a subnet also deletes the others.
    for interface in ["all", CLIENTS] {
        net.set_kernel(NODE, &format!("net/ipv4/conf/{interface}/promote_secondaries"), "0");
    }
    net.claim(NODE, "del", &format!("{own}/24"));
    net.claim(NODE, "del", &format!("{own_v6}/64"));

    let mut spec = NodeSpec::new(NODE);
    spec.within = ["ip", "netns", "exec", &net.of(NODE)].map(str::to_owned).to_vec();
    spec.config.insert("listen".to_owned(), "[::]:7443".into());
    spec.config.insert("advertise".to_owned(), format!("{}:7443", net.address(NODE)).into());
    let both = format!("{ADDRESS},{ADDRESS_V6}/64");
    let s = Cluster::of(LANDFALL, "Cluster-S", "s-broker-cap.contoso.test").spec(spec);
    let s = s.init(["--cap-address", &both, "--cap-interface", CLIENTS]).start();
    let (cap, cap_v6) = ("10.78.0.50", ADDRESS_V6);
    eventually(LONG, "the CAP's address", || holds(&net, &format!("{cap}/32")));
    eventually(LONG, "the CAP's IPv6 address", || holds(&net, &format!("{cap_v6}/64")));
    // As the interface's only IPv4 address, it is the source address. For IPv6, another interface's address is
    // preferred.
    assert_eq!(source(&net, &client), cap);
    assert_ne!(source(&net, &client_v6), cap_v6);

    net.claim(NODE, "add", &format!("{own}/24"));
    net.claim(NODE, "add", &format!("{own_v6}/64"));
    assert_eq!((source(&net, &client), source(&net, &client_v6)), (own.clone(), own_v6.clone()), "{}", addresses(&net));

    let gone = || {
        let shown = addresses(&net);
        if shown.contains(&format!(" {cap}/")) || shown.contains(&format!(" {cap_v6}/")) { Err(shown) } else { Ok(()) }
    };
    let own_stand = || {
        for address in [format!("{own}/24"), format!("{own_v6}/64")] {
            assert_eq!(holds(&net, &address), Ok(()), "it was removed with the CAP's address");
        }
    };
    // The address is removed first by the agent, then by expiry in the kernel.
    assert!(s.first().end_agent().success());
    eventually(LONG, "the CAP's addresses to be gone", gone);
    own_stand();
    let routes = net.ip(NODE, &["route", "show", "dev", CLIENTS]);
    assert!(!routes.contains(cap), "its route was removed with it: {routes}");
    s.first().start();
    eventually(LONG, "the CAP's address", || holds(&net, &format!("{cap}/32")));
    s.first().kill_agent();
    eventually(LONG, "the CAP's addresses to be gone", gone);
    own_stand();

    // An address that an older version left behind.
    net.ip(NODE, &["addr", "add", ADDRESS, "dev", CLIENTS, "valid_lft", "600", "preferred_lft", "600"]);
    s.first().start();
    eventually(LONG, "the CAP's address", || holds(&net, &format!("{cap}/32")));
    assert!(holds(&net, ADDRESS).is_err(), "{}", addresses(&net));
    own_stand();
}
