//! Tickets: join tokens and pairing codes. Each can be redeemed by only one key.

use landfall_proto::id::Fingerprint;
use landfall_proto::model::{Answer, Outcome, Ticket, TicketKind};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::state::cluster::{Cluster, Entry};
use crate::state::table::check_limit;
use crate::{codes, limits};

/// The operation for which a ticket is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Join,
    Pair,
}

impl Cluster {
    pub(crate) fn add_ticket(&mut self, entry: Entry, ticket: &Ticket) -> Answer {
        if ticket.expires_at <= entry.wall {
            return Err(Refusal::invalid("ttl", "0", "give a time to live such as 1h"));
        }
        if ticket.used_by.is_some() {
            return Err(Refusal::new(Class::Usage, codes::INVALID_VALUE, "a new token must be unused").field("used_by"));
        }
        if let TicketKind::Join { replaces: Some(node), .. } = &ticket.kind
            && self.member_named(node).is_none()
        {
            return Err(
                Refusal::not_found("node", node.as_str()).remedy("omit --replaces to add a host with a new name")
            );
        }
        let unexpired = self.tickets.values().filter(|stored| stored.expires_at > entry.wall);
        check_limit(unexpired.count(), limits::TICKETS, "tickets")?;
        if self.tickets.get(&ticket.id).is_some_and(|stored| stored.expires_at > entry.wall) {
            return Err(Refusal::new(Class::Failed, codes::TICKET_EXISTS, "a token with this number already exists")
                .remedy("repeat the command"));
        }
        self.tickets.remove_where(|_, stored| stored.expires_at <= entry.wall);
        self.tickets.put(ticket.id, ticket.clone());
        Ok(Outcome::Done)
    }

    pub(crate) fn revoke_ticket(&mut self, id: u64) -> Answer {
        match self.tickets.take(&id) {
            Some(_) => Ok(Outcome::Done),
            None => {
                Err(Refusal::not_found("ticket", &id.to_string())
                    .remedy("run `landfall token list` to see the token IDs"))
            }
        }
    }

    /// Returns ticket `id`. Fails unless `key` may use it for `purpose` now.
    pub(crate) fn usable_ticket(
        &self,
        entry: Entry,
        id: u64,
        key: &Fingerprint,
        purpose: Purpose,
    ) -> Result<&Ticket, Refusal> {
        let refuse = |code, message: &str| {
            Refusal::new(Class::Refused, code, message).field("token").remedy(match purpose {
                Purpose::Join => "create a new token with `landfall token create`",
                Purpose::Pair => "create a new pairing code with `landfall peer invite`",
            })
        };
        let stored = self.tickets.get(&id).filter(|ticket| ticket.kind.pairs() == (purpose == Purpose::Pair));
        let ticket = stored.ok_or_else(|| {
            refuse(codes::UNKNOWN_TICKET, "this token is unknown: it was used or revoked, or it has expired")
        })?;
        if ticket.expires_at <= entry.wall {
            return Err(refuse(codes::TICKET_EXPIRED, "this token has expired"));
        }
        if ticket.used_by.is_some_and(|user| user != *key) && !planted::is(Bug::TokenTakesSecondKey) {
            return Err(refuse(codes::TICKET_USED, "this token has been used"));
        }
        Ok(ticket)
    }

    pub(crate) fn use_ticket(&mut self, id: u64, key: Fingerprint) {
        if let Some(ticket) = self.tickets.edit(&id) {
            ticket.used_by = Some(key);
        }
    }
}
