//! The primary site's steps of a planned failover, which it records as a [`Departure`].

use landfall_proto::id::VmId;
use landfall_proto::model::{Answer, Departure, DepartureState, Outcome, PointName, PromotionId};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::primary::unreplicated_error;
use crate::state::{Entry, State};

impl State {
    pub(super) fn begin_departure(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Answer {
        if self.departures.get(&vm).is_some_and(|departure| departure.id == id) {
            return Ok(Outcome::Done);
        }
        self.refuse_departing(vm)?;
        self.refuse_branched(vm)?;
        let primary = self.primaries.get(&vm).ok_or_else(|| {
            unreplicated_error(vm).remedy("first enable its replication with `landfall vm enable VM --to SITE`")
        })?;
        if !self.vm(vm).is_sent() || self.site.inbound.contains(&vm) {
            let message = format!("{} is not being replicated now", primary.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_REPLICATING, message)
                .field("vm")
                .remedy(format!("run `landfall vm show {vm}` to see why")));
        }
        let state = DepartureState::Preparing;
        self.departures.put(vm, Departure { id, order: entry.position, state, started_at: entry.wall });
        self.note_bar(vm, id);
        Ok(Outcome::Done)
    }

    fn require_departure(&self, vm: VmId, id: PromotionId) -> Result<&Departure, Refusal> {
        self.departures.get(&vm).filter(|departure| departure.id == id).ok_or_else(|| {
            Refusal::new(Class::NotFound, codes::NO_FAILOVER, format!("there is no planned failover {id} of VM {vm}"))
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to see the VM's current failover"))
        })
    }

    fn set_departure(&mut self, vm: VmId, state: DepartureState) -> Answer {
        if let Some(departure) = self.departures.edit(&vm) {
            departure.state = state;
        }
        Ok(Outcome::Done)
    }

    pub(super) fn release_departure(&mut self, vm: VmId, id: PromotionId, point: PointName) -> Answer {
        match self.require_departure(vm, id)?.state {
            DepartureState::Preparing => self.set_departure(vm, DepartureState::Released(point)),
            // A retry after a lost response. The departure may have advanced since.
            _ => Ok(Outcome::Done),
        }
    }

    pub(super) fn recall_departure(&mut self, vm: VmId, id: PromotionId) -> Answer {
        match self.require_departure(vm, id)?.state {
            DepartureState::Preparing => {
                self.departures.take(&vm);
                Ok(Outcome::Done)
            }
            DepartureState::Released(point) | DepartureState::Recalling(point) => {
                self.set_departure(vm, DepartureState::Recalling(point))
            }
            DepartureState::Departed(_) => Err(Refusal::new(
                Class::Refused,
                codes::DEPARTED,
                format!("the other site has already taken over VM {vm}"),
            )
            .field("vm")
            .remedy(
                "at that site: to move the VM back with all its changes, run `landfall failover reverse VM`, \
                 then `landfall failover planned VM`; to set its changes aside, run `landfall failover cancel VM`",
            )),
        }
    }

    pub(super) fn confirm_departure(&mut self, vm: VmId, id: PromotionId) -> Answer {
        match self.require_departure(vm, id)?.state.released() {
            Some(point) => self.set_departure(vm, DepartureState::Departed(point)),
            None => Err(Refusal::new(
                Class::Refused,
                codes::NOT_RELEASED,
                format!("VM {vm} was not handed over to the other site"),
            )
            .field("vm")),
        }
    }

    pub(super) fn remove_departure(&mut self, vm: VmId, id: PromotionId) -> Answer {
        if self.departures.take_if(&vm, |departure| departure.id == id).is_some() {
            self.site.consents.take(&vm);
        }
        Ok(Outcome::Done)
    }
}
