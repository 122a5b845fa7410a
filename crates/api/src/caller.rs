//! The sender of a request: `/cluster/v2/caller`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Who sent the request, and what they may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Caller {
    /// The name of the token or certificate, or `anonymous` without authentication.
    pub name: String,
    /// Of `read`, `write` and `operate`. Without authentication, all three.
    pub roles: Vec<String>,
    /// What a token is limited to, such as `write=orders/`, percent-encoded as in its line. Empty if it has no limit.
    #[serde(default)]
    pub prefixes: Vec<String>,
}
