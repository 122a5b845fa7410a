//! `evenkeel pause` and `evenkeel resume`: disable and enable rebalancing.

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use serde_json::json;

pub async fn set_paused(paused: bool, shown: PrintArgs, connection: &Connection) -> Result<(), Failure> {
    let paused = connection.cluster_api()?.set_paused(paused).await?;
    shown.output.show(|| sentence(paused), || json!({"paused": paused}))
}

fn sentence(paused: bool) -> &'static str {
    match paused {
        true => "ownership is paused: every rebalance is refused until `evenkeel resume`",
        false => "ownership is not paused: rebalances are allowed again",
    }
}
