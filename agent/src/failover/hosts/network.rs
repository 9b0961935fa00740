//! Chooses the network addresses of a failed-over VM once, and stores them next to its images.
//!
//! The VM keeps these addresses even if it is restarted after a crash. Changed settings apply to the next failover.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::model::{Adapter, FailoverId, Replica};
use landfall_store::State;
use serde::{Deserialize, Serialize};

use super::seed_image;
use crate::decide::failover::network::AdapterPlan;
use crate::decide::failover::network::plan_for_replica;
use crate::decide::failover::seed::build_seed;
use landfall_replica::folder::NetworkPlaces;
use landfall_replica::image::durable::{self, fault};

/// The network configuration of a failed-over or test VM.
#[derive(Debug)]
pub(in crate::failover) struct NetworkConfig {
    /// The VM's network adapters, with their addresses.
    pub adapters: Vec<Adapter>,
    /// The cloud-init seed image that sets the guest's addresses, or `None` if they do not change.
    pub seed: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct StoredConfig {
    adapters: Vec<Adapter>,
    seeded: bool,
}

/// Loads the stored network configuration, or creates it. The seed image is written first, as the file refers to it.
pub(in crate::failover) fn load_or_create(
    state: &State,
    replica: &Replica,
    id: FailoverId,
    paths: &NetworkPlaces,
) -> Result<NetworkConfig, Refusal> {
    let read_error = |error| fault("read", &paths.network, &error);
    let stored = match fs::read(&paths.network) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| read_error(error.into()))?,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let plans = plan_for_replica(state, replica);
            let seeded = plans.iter().any(AdapterPlan::has_changes);
            if seeded {
                seed_image::write(&paths.seed, &build_seed(id, &plans))?;
            }
            let stored = StoredConfig { adapters: plans.iter().map(AdapterPlan::planned_adapter).collect(), seeded };
            let bytes = serde_json::to_vec(&stored).map_err(|error| read_error(error.into()))?;
            durable::replace(&paths.network, &bytes)?;
            stored
        }
        Err(error) => return Err(read_error(error)),
    };
    let StoredConfig { adapters, seeded } = stored;
    Ok(NetworkConfig { adapters, seed: seeded.then(|| paths.seed.clone()) })
}
