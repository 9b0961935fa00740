//! Two members' endpoints on a simulated network, without their agents.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use landfall_kit::sim::{SeededRandom, SimClock, SimNet, seeded_crypto};
use landfall_proto::alpn::Alpn;
use landfall_proto::authority::Authority;
use landfall_proto::calls::Calls;
use landfall_proto::certificate::NodeKey;
use landfall_proto::endpoint::tls::Identity;
use landfall_proto::endpoint::{Endpoint, Role, Target};
use landfall_proto::id::{Fqdn, MemberId, Position};
use landfall_proto::model::{Member, MemberList};
use landfall_proto::seam::Outside;
use landfall_proto::trust::{ClusterTrust, Trust, TrustView};

const PORT: u16 = 7443;

/// A member's endpoints. Their address is derived from the member's ID.
pub struct End {
    pub control: Endpoint,
    pub data: Endpoint,
    pub calls: Calls,
    cap: Fqdn,
    trust: Trust,
    member: Member,
}

impl End {
    /// Two members of one cluster that know each other.
    pub fn pair(seed: u64, net: &SimNet) -> [Self; 2] {
        let cap: Fqdn = "r-broker-cap.contoso.test".parse().unwrap();
        let random = SeededRandom::named(seed, "authority");
        let authority = Authority::found(&cap, &random, &SimClock::new()).unwrap();
        let ends = [1, 2].map(|id| Self::new(seed, net, &authority, &cap, id));
        let members = ends.iter().map(|end| end.member.clone()).collect();
        let list = MemberList {
            cap: cap.clone(),
            position: Position::new(0, 2),
            members,
            cap_addresses: Vec::new(),
            level: Default::default(),
        };
        let own = ClusterTrust { cap, cas: vec![authority.certificate().to_vec()], list };
        for end in &ends {
            end.trust.set(TrustView { own: Some(own.clone()), peers: Vec::new() });
        }
        ends
    }

    fn new(seed: u64, net: &SimNet, authority: &Authority, cap: &Fqdn, id: u8) -> Self {
        let (ip, name) = (IpAddr::V4(Ipv4Addr::new(10, 0, 0, id)), format!("r{id}"));
        let outside = Outside {
            clock: Arc::new(SimClock::new()),
            random: Arc::new(SeededRandom::named(seed, &name)),
            net: net.node(ip),
            crypto: seeded_crypto(seed ^ u64::from(id)),
        };
        let node = name.parse().unwrap();
        let (fqdn, key) = (cap.sibling(&node), Arc::new(NodeKey::generate(&*outside.random).unwrap()));
        let id = MemberId::from_number(id.into());
        let leaf = authority.issue(&fqdn, id, key.public_key(), &*outside.random, &*outside.clock).unwrap();
        let identity = Identity::member(Arc::clone(&key), &leaf, authority.certificate()).unwrap();
        let (trust, at) = (Trust::default(), |port| SocketAddr::new(ip, port));
        let bind = |role, port| Endpoint::bind(&outside, role, at(port), trust.clone(), identity.clone()).unwrap();
        let (control, data) = (bind(Role::Control, PORT), bind(Role::Data, PORT + 1));
        let key = key.fingerprint();
        let member = Member {
            id,
            node,
            fqdn,
            key,
            control: at(PORT),
            data: at(PORT + 1),
            witness: false,
            outside: Default::default(),
        };
        let calls = Calls::new(control.clone(), data.clone());
        Self { control, data, calls, cap: cap.clone(), trust, member }
    }

    /// The target with which the other member connects for `alpn`.
    pub fn target(&self, alpn: Alpn) -> Target {
        let address = if alpn == Alpn::Data { self.member.data } else { self.member.control };
        Target { cap: self.cap.clone(), address, key: Some(self.member.key) }
    }
}
