//! Subnet mapping rules, which translate the addresses of a peer's VMs when this site starts them.

use landfall_proto::id::Fqdn;
use landfall_proto::model::{Addresses, Answer, Family, IpAddr, NetworkRule, Outcome, RuleServers, Subnet, unusable};
use landfall_proto::{Class, Refusal};

use crate::state::peers::Peers;
use crate::state::table::check_limit;
use crate::{codes, limits};

impl Peers {
    pub(crate) fn add_network_rule(&mut self, rule: &NetworkRule) -> Answer {
        let NetworkRule { peer, from, to } = rule;
        self.require_peer(peer)
            .map_err(|unknown| unknown.remedy("run `landfall peer list` to see the paired sites"))?;
        if from.family() != to.family() || from.length() != to.length() {
            let remedy =
                format!("specify an {} subnet with a mask of {} bits, to match {from}", from.family(), from.length());
            return Err(Refusal::invalid("to", &to.to_string(), &remedy));
        }
        if let Some(existing_target) = self.network_rules.get(&(peer.clone(), *from)) {
            let message = format!("{from} of {peer} already has a rule, which maps it to {existing_target}");
            return Err(Refusal::new(Class::Refused, codes::RULE_EXISTS, message)
                .field("from")
                .remedy(format!("first remove that rule with `landfall network map remove {from} --peer {peer}`")));
        }
        let overlaps = |((rule_peer, _), target): &(&(Fqdn, Subnet), &Subnet)| rule_peer == peer && target.overlaps(to);
        if let Some(((_, other), target)) = self.network_rules.iter().find(overlaps) {
            let message =
                format!("{to} overlaps {target}, to which {other} is mapped: two VMs could get the same address");
            return Err(Refusal::new(Class::Refused, codes::RULES_OVERLAP, message)
                .field("to")
                .remedy("choose a target subnet that no other rule for this site uses"));
        }
        check_limit(self.network_rules.len(), limits::NETWORK_RULES, "subnet mapping rules")?;
        self.network_rules.put((peer.clone(), *from), *to);
        Ok(Outcome::Done)
    }

    pub(crate) fn add_rule_with_servers(&mut self, rule: &NetworkRule, servers: &RuleServers) -> Answer {
        let (to, family) = (rule.to, rule.to.family());
        let lists = [("gateway", &servers.gateways, limits::RULE_GATEWAYS), ("dns", &servers.dns, Addresses::DNS_MAX)];
        for (field, values, limit) in lists {
            if values.len() > limit {
                return Err(Refusal::invalid(
                    field,
                    &format!("{} values", values.len()),
                    &format!("give at most {limit}"),
                ));
            }
            if let Some(wrong) = values.iter().find(|value| Family::of(value) != family || unusable(value).is_some()) {
                return Err(Refusal::invalid(
                    field,
                    &wrong.to_string(),
                    &format!("give the {family} address of a host"),
                ));
            }
        }
        let is_link_local = |gateway: &IpAddr| matches!(gateway, IpAddr::V6(v6) if v6.is_unicast_link_local());
        if let Some(wrong) = servers.gateways.iter().find(|gateway| !to.contains(gateway) && !is_link_local(gateway)) {
            return Err(Refusal::invalid(
                "gateway",
                &wrong.to_string(),
                &format!("give the address of a router in {to}"),
            ));
        }
        self.add_network_rule(rule)?;
        self.rule_servers.put((rule.peer.clone(), rule.from), servers.clone());
        Ok(Outcome::Done)
    }

    pub(crate) fn remove_network_rule(&mut self, peer: &Fqdn, from: Subnet) -> Answer {
        self.rule_servers.take(&(peer.clone(), from));
        if self.network_rules.take(&(peer.clone(), from)).is_none() {
            let remedy = "run `landfall network map list`, and specify FROM exactly as it is listed";
            return Err(Refusal::not_found("rule", &format!("{from} of {peer}")).field("from").remedy(remedy));
        }
        Ok(Outcome::Done)
    }

    /// Returns the subnet mappings for `peer` as `(remote, local)`, sorted by remote subnet.
    pub fn rules_for(&self, peer: &Fqdn) -> Vec<(Subnet, Subnet)> {
        self.network_rules
            .iter()
            .filter(|((rule_peer, _), _)| rule_peer == peer)
            .map(|((_, from), to)| (*from, *to))
            .collect()
    }
}
