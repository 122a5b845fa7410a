//! Leader transfers: planned changes of leader that fail no request.
//!
//! [`targets`] chooses the candidates, and `step_down` tries them in turn. For each, [`machine`] decides the
//! steps and `attempt` carries them out. `shutdown` and `evacuate` transfer all leaderships of a broker that is
//! stopping, or whose disk is full or damaged. `after_election` passes a leadership on to a higher priority.

pub(crate) mod after_election;
mod attempt;
pub(crate) mod evacuate;
pub mod machine;
pub(crate) mod pauses;
mod response;
pub(crate) mod shutdown;
pub(crate) mod step_down;
pub mod targets;
