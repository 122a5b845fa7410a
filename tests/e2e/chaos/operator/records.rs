//! Actions that change where records go.

use evenkeel_client::{ClientError, Operation};
use evenkeel_protocol::v1::Consistency;
use rand::RngExt;
use rand::rngs::StdRng;

use super::Outcome;
use crate::chaos::site::Site;

/// Once a rule is declared, any gateway takes a batch under it, and any other finds its records.
pub async fn colocate(site: &Site, random: &mut StdRng) -> Outcome {
    let prefix = format!("rule-{:08x}/", random.random::<u32>());
    site.cli(&format!("colocate add {prefix}")).await.output()?;
    let keys = ["a", "b", "c"].map(|name| format!("{prefix}1/{name}"));
    let mut any_gateway = || site.client_of(random.random_range(0..site.shape.machines()));
    let checked = async {
        any_gateway().write(keys.clone().map(|key| Operation::put(key, "", None))).await?;
        for key in keys {
            let record = any_gateway().get(key.clone(), Consistency::Linearizable).await?;
            assert!(record.is_some(), "{key} was written, and cannot be read");
        }
        Ok(())
    };
    checked.await.map_err(|error: ClientError| {
        assert!(error.may_pass(), "a valid request was refused for good: {error:?}");
        error.to_string()
    })
}
