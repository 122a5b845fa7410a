//! `evenkeel version`: the version of this program.

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use serde_json::json;

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub fn run(shown: PrintArgs) -> Result<(), Failure> {
    shown.output.show(|| format!("evenkeel {VERSION}"), || json!({"version": VERSION}))
}
