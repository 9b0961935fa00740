//! Chooses the network addresses of a failed-over VM once, and stores them next to its images.
//!
//! The VM keeps these addresses even if it is restarted after a crash. Changed settings apply to the next failover.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::model::{Adapter, PromotionId, Replica};
use landfall_store::State;
use serde::{Deserialize, Serialize};

use super::seed_image;
use crate::decide::failover::network::AdapterPlan;
use crate::decide::failover::network::planned;
use crate::decide::failover::seed::seed;
use landfall_replica::folder::NetworkPlaces;
use landfall_replica::image::durable::{self, fault};

/// The network configuration of a failed-over or test VM.
#[derive(Debug)]
pub(in crate::failover) struct Network {
    /// The VM's network adapters, with their addresses.
    pub adapters: Vec<Adapter>,
    /// The cloud-init seed image that sets the guest's addresses, or `None` if they do not change.
    pub seed: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct Decided {
    adapters: Vec<Adapter>,
    seeded: bool,
}

/// Loads the stored network configuration, or creates it. The seed image is written before the record that needs it.
pub(in crate::failover) fn decide(
    state: &State,
    replica: &Replica,
    id: PromotionId,
    at: &NetworkPlaces,
) -> Result<Network, Refusal> {
    let unreadable = |error| fault("read", &at.network, &error);
    let decided = match fs::read(&at.network) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| unreadable(error.into()))?,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let plans = planned(state, replica);
            let seeded = plans.iter().any(AdapterPlan::changes);
            if seeded {
                seed_image::write(&at.seed, &seed(id, &plans))?;
            }
            let decided = Decided { adapters: plans.iter().map(AdapterPlan::brought_up).collect(), seeded };
            let bytes = serde_json::to_vec(&decided).map_err(|error| unreadable(error.into()))?;
            durable::replace(&at.network, &bytes)?;
            decided
        }
        Err(error) => return Err(unreadable(error)),
    };
    let Decided { adapters, seeded } = decided;
    Ok(Network { adapters, seed: seeded.then(|| at.seed.clone()) })
}
